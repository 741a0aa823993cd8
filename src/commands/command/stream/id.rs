//! Parses ids of stream entries.

use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::resp::number::{parse_i64, parse_unsigned};
use haypile_base::resp::reply::Reply;
use haypile_base::util::until_zero;
use haypile_storage::store::row::StreamId;
use std::ops::Range;

const INVALID: ClientError = ClientError::fixed("ERR Invalid stream ID specified as stream command argument");
const ID_MAX_BYTES: usize = 127;

/// The id that XADD requests for a new entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewId {
    /// From the clock.
    Auto,
    /// The next sequence number of this millisecond.
    Next {
        ms: u64,
    },
    Given(StreamId),
}

/// Parses an id; `5` means `5-0`.
pub fn id(arg: &[u8]) -> Result<StreamId, ClientError> {
    parts(arg, 0)
}

/// Parses the id of XADD, except for `*`.
pub fn new_id(arg: &[u8]) -> Result<NewId, ClientError> {
    match text(arg)?.strip_suffix(b"-*") {
        Some(ms) if !ms.contains(&b'-') => Ok(NewId::Next { ms: unsigned(ms).ok_or(INVALID)? }),
        _ => id(arg).map(NewId::Given),
    }
}

/// Parses a bound of a range: `-` means the smallest id and `+` the greatest.
pub fn id_or_end(arg: &[u8], missing_seq: u64) -> Result<StreamId, ClientError> {
    match text(arg)? {
        b"-" => Ok(StreamId::MIN),
        b"+" => Ok(StreamId::MAX),
        _ => parts(arg, missing_seq),
    }
}

/// Parses the start of a range; `(` makes it exclusive.
pub fn start(arg: &[u8]) -> Result<StreamId, ClientError> {
    const LAST: ClientError = ClientError::fixed("ERR invalid start ID for the interval");
    match arg {
        [b'(', arg @ ..] if !arg.is_empty() => parts(arg, 0)?.next().ok_or(LAST),
        arg => id_or_end(arg, 0),
    }
}

/// Parses the end of a range; `(` makes it exclusive.
pub fn end(arg: &[u8]) -> Result<StreamId, ClientError> {
    const FIRST: ClientError = ClientError::fixed("ERR invalid end ID for the interval");
    match arg {
        [b'(', arg @ ..] if !arg.is_empty() => parts(arg, u64::MAX)?.previous().ok_or(FIRST),
        arg => id_or_end(arg, u64::MAX),
    }
}

pub fn reply(id: StreamId) -> Reply {
    let [mut ms, mut seq] = [itoa::Buffer::new(); 2];
    Reply::bulk([ms.format(id.ms), "-", seq.format(id.seq)].concat())
}

/// The argument up to its first zero byte, as C code reads it.
fn text(arg: &[u8]) -> Result<&[u8], ClientError> {
    if arg.len() <= ID_MAX_BYTES { Ok(until_zero(arg)) } else { Err(INVALID) }
}

fn parts(arg: &[u8], missing_seq: u64) -> Result<StreamId, ClientError> {
    let text = text(arg)?;
    let (ms, seq) = match text.iter().position(|byte| *byte == b'-') {
        Some(at) => (&text[..at], unsigned(&text[at + 1..])),
        None => (text, Some(missing_seq)),
    };
    match (unsigned(ms), seq) {
        (Some(ms), Some(seq)) => Ok(StreamId { ms, seq }),
        _ => Err(INVALID),
    }
}

/// Parses an unsigned number like Redis: by its own strict rules, or else like C's `strtoull`, which also
/// allows leading blanks, a sign and leading zeros.
fn unsigned(text: &[u8]) -> Option<u64> {
    if let Some(number) = parse_i64(text) {
        return u64::try_from(number).ok();
    }
    let spaces = text.iter().take_while(|byte| matches!(byte, b' ' | b'\t'..=b'\r')).count();
    parse_unsigned(&text[spaces..])
}

/// Parses `IDS count id...`, where `IDS` is argument `at` and not the last one. Returns the positions of the ids.
/// Each command has its own error texts for a count that is not between 1 and `most`, and for too few ids.
pub(super) fn list(
    args: &Args<'_>,
    at: usize,
    most: i64,
    bad_count: &'static str,
    too_few: &'static str,
) -> Result<Range<usize>, ClientError> {
    let count = parse_i64(args.get(at + 1)).filter(|count| (1..=most).contains(count));
    let count = count.ok_or(ClientError::fixed(bad_count))? as usize;
    let first = at + 2;
    if count > args.len() - first {
        return Err(ClientError::fixed(too_few));
    }
    Ok(first..first + count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_as_redis_server_reads_them() {
        for (arg, expected) in [
            ("5", "5-0"),
            ("5-3", "5-3"),
            ("18446744073709551615-18446744073709551615", "18446744073709551615-18446744073709551615"),
            (" 2-+3", "2-3"),
            ("007-00", "7-0"),
            ("1--05", "1-18446744073709551611"),
            ("5-5\0x", "5-5"),
        ] {
            assert_eq!(id(arg.as_bytes()).unwrap().to_string(), expected, "{arg}");
        }
        let long = "0".repeat(128);
        let bad = ["", "-", "+", "5-", "-5", "1--5", "5-*", "*", "a", "2- 4x", "18446744073709551616", "+-1"];
        for bad in bad.into_iter().chain([&long[..]]) {
            assert_eq!(id(bad.as_bytes()), Err(INVALID), "{bad}");
        }
        assert_eq!(new_id(b"7-*"), Ok(NewId::Next { ms: 7 }));
        assert_eq!(new_id(b"7-1-*"), Err(INVALID));
        assert_eq!(new_id(b"-*"), Err(INVALID));
    }

    #[test]
    fn ranges_may_leave_their_ends_out() {
        let told =
            |id: Result<StreamId, ClientError>| id.map_or_else(|e| e.0.into_owned(), |id| id.to_string());
        assert_eq!(told(start(b"(5")), "5-1");
        assert_eq!(told(end(b"(5")), "5-18446744073709551614");
        assert_eq!(told(end(b"(5-0")), "4-18446744073709551615");
        assert_eq!(told(end(b"(0-0")), "ERR invalid end ID for the interval");
        let last = b"(18446744073709551615-18446744073709551615";
        assert_eq!(told(start(last)), "ERR invalid start ID for the interval");
        for arg in [&b"(-"[..], b"(+", b"("] {
            assert_eq!(start(arg), Err(INVALID));
        }
    }
}
