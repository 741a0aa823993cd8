//! Decodes the replies of a server, however they are cut into pieces. Does no I/O, and does not recurse.
//!
//! One scanner knows the protocol. Three readers use it, and differ in how much of a reply they keep:
//!
//! | reader | input | output |
//! |---|---|---|
//! | `ReplyEnds` | a buffer that grows until a reply is complete; RESP2 or RESP3 | where the reply ends, without allocating |
//! | `Tokenizer` | pieces that the caller does not keep; RESP2 | headers and pieces of bulk strings |
//! | `Decoder` | the same | each reply as a `Reply` |

/// The longest line that a `Tokenizer` accepts.
pub const LINE_MAX_BYTES: usize = 64 << 10;
/// The longest array that a `Decoder` accepts.
const ITEMS_MAX: u64 = 1 << 22;
/// How deep a `Decoder` lets arrays nest. Dropping or comparing a `Reply` recurses that deep.
const DEPTH_MAX: usize = 1_000;
const LINE_END_BYTES: usize = 2;

/// A reply in RESP2.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Nil,
    Int(i64),
    /// A status or a bulk string.
    Text(Vec<u8>),
    Error(String),
    Array(Vec<Reply>),
}

impl Reply {
    /// A text or a number as a string. Any other reply gives an empty one.
    pub fn text(&self) -> String {
        match self {
            Reply::Text(text) => String::from_utf8_lossy(text).into_owned(),
            Reply::Int(number) => number.to_string(),
            _ => String::new(),
        }
    }

    /// A number that is not negative. Any other reply gives 0.
    pub fn number(&self) -> u64 {
        match self {
            Reply::Int(number) => u64::try_from(*number).unwrap_or(0),
            _ => 0,
        }
    }

    /// The items of an array. Any other reply has none.
    pub fn items(&self) -> &[Reply] {
        match self {
            Reply::Array(items) => items,
            _ => &[],
        }
    }

    /// The text of an error reply.
    pub fn error(&self) -> Option<&str> {
        match self {
            Reply::Error(why) => Some(why),
            _ => None,
        }
    }

    /// Turns an error reply into `Err`.
    pub fn into_result(self) -> Result<Reply, String> {
        match self {
            Reply::Error(why) => Err(why),
            reply => Ok(reply),
        }
    }
}

/// The bytes are not valid RESP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoReply;

/// A line that is not valid RESP2, or that exceeds a limit.
#[derive(Debug, PartialEq, Eq)]
pub struct BadLine(pub Vec<u8>);

/// The type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Status,
    Error,
    Integer,
    Bulk,
    /// A missing bulk string or array.
    Nil,
    /// An array, set or map.
    Many,
    /// Doubles, booleans, pushes and other types of RESP3.
    Other,
}

/// The line with which a value begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header<'b> {
    pub kind: Kind,
    /// The line without its first byte and its end.
    pub text: &'b [u8],
    body: Body,
}

/// What follows a header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Body {
    None,
    /// So many bytes, and then a line end.
    Bytes(usize),
    Values(u64),
}

impl<'b> Header<'b> {
    /// `line` includes its end.
    #[inline]
    fn parse(line: &'b [u8]) -> Result<Header<'b>, NoReply> {
        let [marker, text @ .., b'\r', b'\n'] = line else { return Err(NoReply) };
        let kind = match marker {
            b'+' => Kind::Status,
            b'-' | b'!' => Kind::Error,
            b':' => Kind::Integer,
            b'_' => Kind::Nil,
            b'$' | b'=' => Kind::Bulk,
            b'*' | b'~' | b'%' => Kind::Many,
            b'#' | b',' | b'(' | b'>' => Kind::Other,
            _ => return Err(NoReply),
        };
        if !matches!(marker, b'$' | b'=' | b'!' | b'*' | b'~' | b'>' | b'%') {
            return Ok(Header { kind, text, body: Body::None });
        }
        let Ok(length) = u64::try_from(integer(text)?) else {
            return Ok(Header { kind: Kind::Nil, text: &[], body: Body::None });
        };
        let body = match marker {
            b'$' | b'=' | b'!' => Body::Bytes(usize::try_from(length).map_err(|_| NoReply)?),
            b'%' => Body::Values(2 * length),
            _ => Body::Values(length),
        };
        Ok(Header { kind, text, body })
    }
}

#[inline]
fn integer(text: &[u8]) -> Result<i64, NoReply> {
    // Most numbers are short lengths, which can neither overflow nor be invalid UTF-8.
    if (1..=9).contains(&text.len()) && text.iter().all(u8::is_ascii_digit) {
        return Ok(text.iter().fold(0, |number, digit| number * 10 + i64::from(digit - b'0')));
    }
    str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or(NoReply)
}

/// The length of the first line with its end, if it is complete.
#[inline]
fn line_length(bytes: &[u8]) -> Option<usize> {
    bytes.iter().position(|byte| *byte == b'\n').map(|end| end + 1)
}

/// What is still missing of the current reply. Both numbers are 0 between two replies.
#[derive(Default)]
struct Scanner {
    /// Values whose headers have not come yet.
    values: u64,
    /// Bytes of the current bulk string, including its line end.
    bulk_bytes: usize,
}

impl Scanner {
    /// Takes the header of the next value. After an error, the scanner is as it was.
    #[inline]
    fn header<'b>(&mut self, line: &'b [u8]) -> Result<Header<'b>, NoReply> {
        let header = Header::parse(line)?;
        let mut values = self.values.saturating_sub(1);
        match header.body {
            Body::None => {}
            Body::Bytes(length) => self.bulk_bytes = length.checked_add(LINE_END_BYTES).ok_or(NoReply)?,
            Body::Values(count) => values = values.checked_add(count).ok_or(NoReply)?,
        }
        self.values = values;
        Ok(header)
    }

    /// Takes as many of the available bytes as belong to the current bulk string, and returns their number.
    #[inline]
    fn bulk(&mut self, available: usize) -> usize {
        let taken = self.bulk_bytes.min(available);
        self.bulk_bytes -= taken;
        taken
    }

    #[inline]
    fn is_between_replies(&self) -> bool {
        self.values == 0 && self.bulk_bytes == 0
    }
}

/// A complete reply at the start of a buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    pub kind: Kind,
    /// The length of the encoded reply in bytes.
    pub length: usize,
    /// The offset of its text, or of its first item.
    pub content: usize,
}

/// Finds where replies end. It remembers how far it has come, so a long reply that arrives in pieces is scanned once.
#[derive(Default)]
pub struct ReplyEnds {
    scanner: Scanner,
    /// The part of the current reply that has been scanned.
    scanned: Option<Extent>,
}

impl ReplyEnds {
    /// The length of the reply with which `bytes` begins, once it is complete. Until then, `bytes` may only grow.
    #[inline]
    pub fn next(&mut self, bytes: &[u8]) -> Result<Option<usize>, NoReply> {
        Ok(self.next_extent(bytes)?.map(|reply| reply.length))
    }

    /// Like `next`, but also tells the type of the reply.
    #[inline]
    pub fn next_extent(&mut self, bytes: &[u8]) -> Result<Option<Extent>, NoReply> {
        loop {
            if let Some(scanned) = &mut self.scanned {
                scanned.length += self.scanner.bulk(bytes.len() - scanned.length);
                if self.scanner.is_between_replies() {
                    return Ok(self.scanned.take());
                }
            }
            // Nothing is left here while a bulk string is incomplete.
            let rest = &bytes[self.scanned.map_or(0, |scanned| scanned.length)..];
            let Some(length) = line_length(rest) else { return Ok(None) };
            let Header { kind, body, .. } = self.scanner.header(&rest[..length])?;
            let content = if body == Body::None && kind != Kind::Nil { 1 } else { length };
            self.scanned.get_or_insert(Extent { kind, length: 0, content }).length += length;
        }
    }
}

/// A part of a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Token<'b> {
    Header(Header<'b>),
    /// The next bytes of a bulk string. Its line end counts as part of it.
    Bulk {
        bytes: &'b [u8],
        is_last: bool,
    },
}

/// Cuts replies in RESP2 into tokens. It keeps at most one line, so a reply of any size passes in little memory.
#[derive(Default)]
pub struct Tokenizer {
    scanner: Scanner,
    /// The beginning of a line whose end has not come yet.
    line: Vec<u8>,
}

impl Tokenizer {
    /// Takes bytes off the front of `input` and passes their tokens to `each`. Returns true at the end of a reply, and false
    /// if `input` is used up before.
    ///
    /// # Errors
    /// A line is not valid, or `each` has rejected its header.
    pub fn feed(
        &mut self,
        input: &mut &[u8],
        mut each: impl FnMut(Token<'_>) -> Result<(), NoReply>,
    ) -> Result<bool, BadLine> {
        while !input.is_empty() {
            let in_bulk = self.scanner.bulk(input.len());
            let length = if in_bulk > 0 { in_bulk } else { line_length(input).unwrap_or(input.len()) };
            let bytes;
            (bytes, *input) = input.split_at(length);
            let passed = if in_bulk > 0 {
                each(Token::Bulk { bytes, is_last: self.scanner.bulk_bytes == 0 })
            } else {
                self.line.extend_from_slice(bytes);
                match self.line[..] {
                    _ if self.line.len() > LINE_MAX_BYTES => Err(NoReply),
                    [b'+' | b'-' | b':' | b'$' | b'*', .., b'\n'] => {
                        self.scanner.header(&self.line).and_then(|header| each(Token::Header(header)))
                    }
                    [.., b'\n'] => Err(NoReply),
                    _ => break,
                }
            };
            if passed.is_err() {
                return Err(BadLine(std::mem::take(self).line));
            }
            self.line.clear();
            if self.scanner.is_between_replies() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Builds replies in RESP2 from the bytes of a connection.
pub struct Decoder {
    tokenizer: Tokenizer,
    builder: Builder,
}

impl Decoder {
    /// `text_max_bytes` is the longest bulk string that it accepts.
    pub fn new(text_max_bytes: usize) -> Decoder {
        Decoder { tokenizer: Tokenizer::default(), builder: Builder { text_max_bytes, ..Builder::default() } }
    }

    /// Takes bytes off the front of `input`, up to the end of the next reply. None: `input` is used up before.
    ///
    /// # Errors
    /// A line is not valid, or announces more than the limits allow. The unfinished reply is dropped.
    pub fn feed(&mut self, input: &mut &[u8]) -> Result<Option<Reply>, BadLine> {
        match self.tokenizer.feed(input, |token| self.builder.add(token)) {
            Ok(_) => Ok(self.builder.complete.take()),
            Err(line) => {
                *self = Decoder::new(self.builder.text_max_bytes);
                Err(line)
            }
        }
    }

    /// To be called at the end of the input. Drops the unfinished reply, and returns its last line if that has no end. Such
    /// a line shows what a server has sent that speaks another protocol.
    pub fn finish(&mut self) -> Option<BadLine> {
        let line = std::mem::replace(self, Decoder::new(self.builder.text_max_bytes)).tokenizer.line;
        (!line.is_empty()).then_some(BadLine(line))
    }
}

/// The reply that is being built.
#[derive(Default)]
struct Builder {
    text_max_bytes: usize,
    /// The unfinished arrays, outermost first, each with its final length.
    arrays: Vec<(Vec<Reply>, u64)>,
    /// The unfinished bulk string.
    text: Vec<u8>,
    complete: Option<Reply>,
}

impl Builder {
    fn add(&mut self, token: Token<'_>) -> Result<(), NoReply> {
        match token {
            Token::Bulk { bytes, is_last } => {
                self.text.extend_from_slice(bytes);
                if is_last {
                    let mut text = std::mem::take(&mut self.text);
                    text.truncate(text.len() - LINE_END_BYTES);
                    self.push(Reply::Text(text));
                }
            }
            Token::Header(Header { kind, text, body }) => match (kind, body) {
                (Kind::Status, _) => self.push(Reply::Text(text.to_vec())),
                (Kind::Error, _) => self.push(Reply::Error(String::from_utf8_lossy(text).into_owned())),
                (Kind::Integer, _) => self.push(Reply::Int(integer(text)?)),
                (Kind::Nil, _) => self.push(Reply::Nil),
                (_, Body::Bytes(length)) if length <= self.text_max_bytes => {
                    self.text.reserve_exact(length + LINE_END_BYTES);
                }
                (_, Body::Values(0)) => self.push(Reply::Array(Vec::new())),
                (_, Body::Values(count @ ..=ITEMS_MAX)) if self.arrays.len() < DEPTH_MAX => {
                    self.arrays.push((Vec::new(), count));
                }
                _ => return Err(NoReply),
            },
        }
        Ok(())
    }

    /// Adds a complete value to the innermost array, which may complete that one in turn.
    fn push(&mut self, mut value: Reply) {
        while let Some((items, count)) = self.arrays.last_mut() {
            items.push(value);
            if (items.len() as u64) < *count {
                return;
            }
            value = Reply::Array(std::mem::take(items));
            self.arrays.pop();
        }
        self.complete = Some(value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPLIES: [&str; 8] = [
        "+OK\r\n",
        "$-1\r\n",
        "$5\r\na\r\nbc\r\n",
        "*-1\r\n",
        "*3\r\n:1\r\n*2\r\n$0\r\n\r\n_\r\n-ERR no\r\n",
        "%1\r\n+a\r\n~2\r\n#t\r\n,1.5\r\n",
        "=7\r\ntxt:abc\r\n",
        "*0\r\n",
    ];

    #[test]
    fn replies_end_where_they_end_however_they_arrive() {
        let all = REPLIES.concat();
        for step in 1..all.len() {
            let (mut ends, mut from, mut found) = (ReplyEnds::default(), 0, Vec::new());
            for upto in (step..=all.len()).step_by(step).chain([all.len()]) {
                while let Some(length) = ends.next(&all.as_bytes()[from..upto]).expect("they are replies") {
                    found.push(&all[from..from + length]);
                    from += length;
                }
            }
            assert_eq!(found, REPLIES, "{step} bytes at a time");
        }
    }

    #[test]
    fn other_bytes_are_refused() {
        for text in
            ["HTTP/1.1 200 OK\r\n", "\n", "$x\r\n", "*9999999999999999999\r\n", "%9223372036854775808\r\n"]
        {
            assert_eq!(ReplyEnds::default().next(text.as_bytes()), Err(NoReply), "{text:?}");
        }
    }

    /// Forwarding first hands on the replies before a bad one, and then asks again.
    #[test]
    fn a_bad_item_is_refused_each_time() {
        let mut ends = ReplyEnds::default();
        for _ in 0..3 {
            assert_eq!(ends.next(b"*2\r\n:1\r\n?\r\n+OK\r\n"), Err(NoReply));
        }
    }

    #[test]
    fn what_was_scanned_is_not_read_again() {
        let mut ends = ReplyEnds::default();
        assert_eq!(ends.next(b"*2\r\n$1\r\na\r\n:"), Ok(None));
        assert_eq!(ends.next(b"???????????:1\r\n"), Ok(Some(15)));
    }

    #[test]
    fn replies_are_built_however_they_arrive() {
        let all =
            b"+OK\r\n*3\r\n*2\r\n:-7\r\n*1\r\n$3\r\na\r\n\r\n*0\r\n*1\r\n$-1\r\n-ERR no\r\n$0\r\n\r\n*-1\r\n";
        let (text, array) = (|text: &str| Reply::Text(text.into()), Reply::Array);
        let first = array(vec![Reply::Int(-7), array(vec![text("a\r\n")])]);
        let nested = array(vec![first, array(vec![]), array(vec![Reply::Nil])]);
        let expected = [text("OK"), nested, Reply::Error("ERR no".into()), text(""), Reply::Nil];
        for step in 1..=all.len() {
            let (mut decoder, mut found) = (Decoder::new(3), Vec::new());
            for mut piece in all.chunks(step) {
                while let Some(reply) = decoder.feed(&mut piece).expect("they are replies") {
                    found.push(reply);
                }
                assert!(piece.is_empty());
            }
            assert_eq!(found, expected, "{step} bytes at a time");
            assert_eq!(decoder.finish(), None);
        }
    }

    #[test]
    fn a_decoder_keeps_its_limits() {
        let accepts = |text: &str| Decoder::new(10).feed(&mut text.as_bytes()).is_ok();
        let line = |length: usize| format!("+{}\r\n", "x".repeat(length - 3));
        for (most, too_much) in [
            ("$10\r\n".to_owned(), "$11\r\n".to_owned()),
            (format!("*{ITEMS_MAX}\r\n"), format!("*{}\r\n", ITEMS_MAX + 1)),
            ("*1\r\n".repeat(DEPTH_MAX) + ":1\r\n", "*1\r\n".repeat(DEPTH_MAX + 1)),
            (line(LINE_MAX_BYTES), line(LINE_MAX_BYTES + 1)),
            ("+".repeat(LINE_MAX_BYTES), "+".repeat(LINE_MAX_BYTES + 1)),
        ] {
            assert!(accepts(&most) && !accepts(&too_much), "{}", &too_much[..4]);
        }
        for invalid in [":x\r\n", "+OK\n", "_\r\n", "%0\r\n", "\r\n"] {
            assert!(!accepts(invalid), "{invalid:?}");
        }
    }
}
