//! Reduces each RESP2 reply to success or an error. An error inside an array, as in the reply to EXEC, fails the whole
//! reply. Knows no command.

use super::rdb::readable;
use dial::decode::{BadLine, Header, Kind, Token, Tokenizer};

/// The server's bytes are not valid RESP.
#[derive(Debug, thiserror::Error)]
#[error("the reply is not valid RESP: {0}")]
pub struct Malformed(String);

/// Reads the replies of one connection. Holds at most one line of them.
#[derive(Default)]
pub struct Replies {
    tokenizer: Tokenizer,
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
            let note_error = |token: Token<'_>| {
                if let Token::Header(Header { kind: Kind::Error, text, .. }) = token {
                    self.error.get_or_insert_with(|| String::from_utf8_lossy(text).into_owned());
                }
                Ok(())
            };
            match self.tokenizer.feed(&mut bytes, note_error) {
                Ok(true) => each(self.error.take().map_or(Ok(()), Err)),
                Ok(false) => return Ok(()),
                Err(BadLine(line)) => return Err(Malformed(readable(&line))),
            }
        }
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
