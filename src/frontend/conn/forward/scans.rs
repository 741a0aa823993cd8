//! SCAN in a cluster: a page that is not full where one node's slots end is continued at the next node. A small
//! table is then scanned in one call, as in Redis.
//!
//! This file does not know how the commands and their replies travel.

use bytes::Bytes;
use haypile_base::limits;
use haypile_base::resp::args::Args;
use haypile_base::resp::encode;
use haypile_base::resp::reply::Reply;
use haypile_commands::command::options::KeyScanOptions;

/// A SCAN, and what the nodes have found for it so far.
pub(super) struct Scan {
    /// The arguments after the cursor.
    options: Vec<Vec<u8>>,
    wanted: usize,
    found: usize,
    /// The names, as the nodes have encoded them.
    names: Vec<u8>,
    pages: usize,
}

impl Scan {
    /// None if the arguments are invalid, which any node can report.
    pub(super) fn new(args: &Args<'_>) -> Option<Scan> {
        let wanted = KeyScanOptions::parse(args).ok()?.count;
        let options = args.iter(2).map(<[u8]>::to_vec).collect();
        Some(Scan { options, wanted, found: 0, names: Vec::new(), pages: 0 })
    }

    /// Adds a node's page, and returns its cursor. None if the reply is an error.
    pub(super) fn add(&mut self, page: &Bytes) -> Option<u64> {
        let mut lines = page.strip_prefix(b"*2\r\n$")?.splitn(4, |byte| *byte == b'\n').skip(1);
        let number = |line: &[u8]| std::str::from_utf8(line).ok()?.trim_end().parse::<u64>().ok();
        let cursor = number(lines.next()?)?;
        self.found = self.found.checked_add(number(lines.next()?.strip_prefix(b"*")?)? as usize)?;
        self.names.extend_from_slice(lines.next()?);
        self.pages += 1;
        Some(cursor)
    }

    /// The command for the rest of the page. None if the page is full, or has taken enough nodes.
    pub(super) fn rest(&self, cursor: u64) -> Option<Bytes> {
        if self.found >= self.wanted || self.pages >= limits::SCAN_RUNS_MAX {
            return None;
        }
        let (cursor, count) = (cursor.to_string(), (self.wanted - self.found).to_string());
        let mut words: Vec<&[u8]> = vec![b"SCAN", cursor.as_bytes()];
        words.extend(self.options.iter().map(Vec::as_slice));
        // A later COUNT overrides an earlier one, so the client's may stay.
        words.extend([&b"COUNT"[..], count.as_bytes()]);
        let mut encoded = Vec::new();
        encode::command(words.into_iter(), &mut encoded);
        Some(encoded.into())
    }

    pub(super) fn into_reply(self, cursor: u64) -> Reply {
        let cursor = cursor.to_string();
        let mut reply = format!("*2\r\n${}\r\n{cursor}\r\n*{}\r\n", cursor.len(), self.found).into_bytes();
        reply.extend_from_slice(&self.names);
        Reply::Ready(reply.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_that_claims_too_many_names_is_not_added() {
        let mut scan = Scan { options: Vec::new(), wanted: 10, found: 1, names: Vec::new(), pages: 1 };
        let page = Bytes::from_static(b"*2\r\n$24\r\n0\r\n*18446744073709551615\r\n*0\r\n");
        assert_eq!(scan.add(&page), None);
    }
}
