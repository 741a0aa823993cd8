//! Reads RESP2 replies and reduces each to success or error; an error in an array, as in the reply to EXEC, is one of
//! the whole reply. Knows no command.

use haypile_base::limits::REDIS_LINE_MAX_BYTES;

/// The server's bytes are not valid RESP.
#[derive(Debug, thiserror::Error)]
#[error("the reply is not valid RESP: {0}")]
pub struct Malformed(String);

/// Reads the replies of one connection. Holds at most one line of them.
#[derive(Default)]
pub struct Replies {
    line: Vec<u8>,
    /// Number of values of the current reply that are still to come. 0 between two replies.
    values: u64,
    /// Bytes that are still to come of a bulk string with its line end.
    skip: u64,
    /// The first error in the current reply.
    error: Option<String>,
}

impl Replies {
    /// Reports every reply that is completed by these bytes, in order. An error is reported without its `-`.
    pub fn feed(
        &mut self,
        mut bytes: &[u8],
        mut each: impl FnMut(Result<(), String>),
    ) -> Result<(), Malformed> {
        loop {
            let skipped = self.skip.min(bytes.len() as u64);
            self.skip -= skipped;
            bytes = &bytes[skipped as usize..];
            if self.skip > 0 || bytes.is_empty() {
                // The reply may end with a bulk string, which ends with these bytes.
                if skipped > 0 && self.skip == 0 && self.values == 0 {
                    each(self.outcome());
                }
                return Ok(());
            }
            if skipped > 0 && self.values == 0 {
                each(self.outcome());
            }
            let end = memchr::memchr(b'\n', bytes);
            let (taken, rest) = bytes.split_at(end.map_or(bytes.len(), |end| end + 1));
            self.line.extend_from_slice(taken);
            bytes = rest;
            if self.line.len() > REDIS_LINE_MAX_BYTES {
                return Err(self.malformed());
            }
            if end.is_some() {
                if self.ends_with_line()? {
                    each(self.outcome());
                }
                self.line.clear();
            }
        }
    }

    /// Of the reply that has just ended.
    fn outcome(&mut self) -> Result<(), String> {
        self.error.take().map_or(Ok(()), Err)
    }

    /// Whether the reply ends with this line.
    fn ends_with_line(&mut self) -> Result<bool, Malformed> {
        let Some((kind, text)) = self.line.strip_suffix(b"\r\n").and_then(<[u8]>::split_first) else {
            return Err(self.malformed());
        };
        self.values = self.values.saturating_sub(1);
        match kind {
            b'+' | b':' => {}
            b'-' => {
                let text = String::from_utf8_lossy(text).into_owned();
                self.error.get_or_insert(text);
            }
            b'$' | b'*' => {
                let length = haypile_base::resp::number::parse_i64(text).ok_or_else(|| self.malformed())?;
                // A negative length is a nil.
                if let Ok(length) = u64::try_from(length) {
                    match kind {
                        b'$' => self.skip = length + 2,
                        _ => self.values = self.values.checked_add(length).ok_or_else(|| self.malformed())?,
                    }
                }
            }
            _ => return Err(self.malformed()),
        }
        Ok(self.values == 0 && self.skip == 0)
    }

    fn malformed(&self) -> Malformed {
        Malformed(super::rdb::readable(&self.line))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const STREAM: &[u8] =
        b"+OK\r\n$3\r\na\r\n\r\n*2\r\n$-1\r\n*2\r\n-no\r\n:1\r\n-ERR what is this\r\n*0\r\n$0\r\n\r\n*-1\r\n\
        *1\r\n$1\r\n-\r\n";

    fn outcomes(chunks: impl Iterator<Item = usize>) -> Vec<Result<(), String>> {
        let (mut replies, mut outcomes, mut rest) = (Replies::default(), Vec::new(), STREAM);
        for chunk in chunks {
            let (chunk, after) = rest.split_at(chunk.min(rest.len()));
            replies.feed(chunk, |reply| outcomes.push(reply)).unwrap();
            rest = after;
        }
        assert!(rest.is_empty());
        outcomes
    }

    proptest! {
        #[test]
        fn replies_are_told_apart_however_they_come_in_pieces(
            sizes in prop::collection::vec(0..9_usize, 50),
        ) {
            let (error, inner) = (Err("ERR what is this".to_string()), Err("no".to_string()));
            let expected = [Ok(()), Ok(()), inner, error, Ok(()), Ok(()), Ok(()), Ok(())];
            prop_assert_eq!(outcomes(sizes.into_iter().chain([STREAM.len()])), expected);
        }

        #[test]
        fn no_bytes_panic(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
            let _either = Replies::default().feed(&bytes, |_| {});
        }
    }

    #[test]
    fn a_bulk_string_is_answered_when_its_last_byte_has_come() {
        let (mut replies, mut count) = (Replies::default(), 0);
        replies.feed(b"$2\r\nab\r", |_| count += 1).unwrap();
        assert_eq!(count, 0);
        let mut replies_more = |bytes| replies.feed(bytes, |_| count += 1).unwrap();
        replies_more(b"\n");
        assert_eq!(count, 1);
    }
}
