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
}
