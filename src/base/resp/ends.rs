//! Finds where replies end in what another node sends, without reading what they say.

use super::number::parse_i64;

/// How far the reply is known that is being received.
#[derive(Default)]
pub struct ReplyEnds {
    /// Bytes of it that were looked at.
    at: usize,
    /// Values that are still missing behind them.
    missing: Option<u64>,
}

/// What is received is no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoReply;

impl ReplyEnds {
    /// The length of the reply with which `bytes` begins, once it is complete. Until then, `bytes` may only grow.
    pub fn next(&mut self, bytes: &[u8]) -> Result<Option<usize>, NoReply> {
        let mut missing = self.missing.unwrap_or(1);
        while missing > 0 {
            self.missing = Some(missing);
            let rest = &bytes[self.at..];
            let Some(end) = memchr::memchr(b'\n', rest) else { return Ok(None) };
            let (kind, line) = rest[..end].split_first().ok_or(NoReply)?;
            let count = || parse_i64(line.trim_ascii_end()).map(|count| count.max(0) as u64).ok_or(NoReply);
            let mut next = self.at + end + 1;
            missing -= 1;
            match kind {
                b'+' | b'-' | b':' | b'_' | b'#' | b',' | b'(' => {}
                b'$' | b'=' | b'!' if line.starts_with(b"-") => {}
                b'$' | b'=' | b'!' => {
                    let text = usize::try_from(count()?).map_err(|_| NoReply)?;
                    next = next.checked_add(text).and_then(|next| next.checked_add(2)).ok_or(NoReply)?;
                    if next > bytes.len() {
                        return Ok(None);
                    }
                }
                b'*' | b'~' | b'>' => missing = missing.checked_add(count()?).ok_or(NoReply)?,
                b'%' => {
                    missing =
                        count()?.checked_mul(2).and_then(|both| both.checked_add(missing)).ok_or(NoReply)?
                }
                _ => return Err(NoReply),
            }
            self.at = next;
        }
        let length = std::mem::take(self).at;
        Ok(Some(length))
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
}
