//! Looks into replies that are complete in a buffer, without copying them. Knows RESP2 and RESP3, not the requests.

use dial::decode::{Extent, Kind, NoReply, ReplyEnds};

/// The reply at the start of `bytes`; `None` if it is incomplete.
///
/// # Errors
/// The bytes are not valid RESP.
pub fn first(bytes: &[u8]) -> Result<Option<Extent>, NoReply> {
    ReplyEnds::default().next_extent(bytes)
}

/// Appends the bulk strings and lines of a reply in order, without its nesting.
pub fn flatten<'a>(bytes: &'a [u8], into: &mut Vec<&'a [u8]>) {
    let Ok(Some(reply)) = first(bytes) else { return };
    match reply.kind {
        Kind::Many => {
            let mut at = reply.content;
            while at < reply.length {
                let Ok(Some(element)) = first(&bytes[at..]) else { return };
                flatten(&bytes[at..at + element.length], into);
                at += element.length;
            }
        }
        _ => into.push(&bytes[reply.content..reply.length.saturating_sub(2).max(reply.content)]),
    }
}

/// Whether the reply at the start of `bytes` is nil or an empty array, or contains one.
pub fn has_miss(reply: &Extent, bytes: &[u8]) -> bool {
    let (mut value, mut at) = (*reply, 0);
    loop {
        at += match value.kind {
            Kind::Nil => return true,
            Kind::Many if value.content == value.length => return true,
            Kind::Many => value.content,
            _ => value.length,
        };
        let Ok(Some(next)) = first(&bytes[at..reply.length]) else { return false };
        value = next;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_ends_where_it_ends_and_no_earlier() {
        let cases: &[(&[u8], Kind)] = &[
            (b"+OK\r\n", Kind::Status),
            (b"-ERR no\r\n", Kind::Error),
            (b":12\r\n", Kind::Integer),
            (b"$5\r\na\r\nbc\r\n", Kind::Bulk),
            (b"$0\r\n\r\n", Kind::Bulk),
            (b"$-1\r\n", Kind::Nil),
            (b"*-1\r\n", Kind::Nil),
            (b"_\r\n", Kind::Nil),
            (b"*0\r\n", Kind::Many),
            (b"*2\r\n$1\r\na\r\n*1\r\n:1\r\n", Kind::Many),
            (b"%1\r\n$1\r\na\r\n#t\r\n", Kind::Many),
        ];
        for (bytes, kind) in cases {
            let mut followed = bytes.to_vec();
            followed.extend_from_slice(b"+next\r\n");
            let reply = first(&followed).unwrap().unwrap();
            assert_eq!((reply.kind, reply.length), (*kind, bytes.len()), "{bytes:?}");
            for cut in 0..bytes.len() {
                assert_eq!(first(&bytes[..cut]), Ok(None), "{bytes:?} cut at {cut}");
            }
        }
    }

    #[test]
    fn what_is_not_resp_is_refused() {
        assert_eq!(first(b"HTTP/1.1 400\r\n"), Err(NoReply));
        assert_eq!(first(b"$x\r\n"), Err(NoReply));
    }

    #[test]
    fn flattening_keeps_order() {
        let mut parts = Vec::new();
        flatten(b"*2\r\n*2\r\n:0\r\n:5\r\n$2\r\nab\r\n", &mut parts);
        assert_eq!(parts, [&b"0"[..], b"5", b"ab"]);
    }

    #[test]
    fn nil_and_empty_arrays_are_misses_at_any_depth() {
        let misses = |text: &str| {
            // The next reply is not part of this one.
            let bytes = format!("{text} $-1 ").replace(' ', "\r\n").into_bytes();
            has_miss(&first(&bytes).unwrap().unwrap(), &bytes)
        };
        for text in ["$-1", "*-1", "_", "*0", "%0", "*2 $1 a $-1", "*2 *1 :1 *1 _", "*2 :1 *0"] {
            assert!(misses(text), "{text}");
        }
        for text in ["+OK", ":0", "$0 ", "$3 $-1", "*2 $1 a *1 :1", "%1 $1 a ,1.5"] {
            assert!(!misses(text), "{text}");
        }
    }
}
