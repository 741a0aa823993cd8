//! The file that says where to resume the stream of a Redis primary after a restart.
//!
//! It is valid only if all logs still end where they ended when it was written. So it is ignored after a
//! crash, after other writes, and in a restored backup.

use haypile_base::util::atomic_file;
use haypile_base::util::files::if_there;
use haypile_replication::from_redis::{Resume, StreamPosition};
use std::fs;
use std::io;
use std::path::Path;

const TITLE: &str = "haypile redis-stream 1";

/// The position, and the conditions under which it is valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedResume {
    pub host: String,
    pub port: u16,
    pub resume: Resume,
    /// By shard: the LSN of its log's last record.
    pub ends: Vec<u64>,
}

impl SavedResume {
    /// None if the values contain characters that would not be read back.
    fn text(&self) -> Option<String> {
        let SavedResume { host, port, resume, ends } = self;
        let Resume { replid, position: StreamPosition { offset, db }, done_behind } = resume;
        let ends: Vec<String> = ends.iter().map(u64::to_string).collect();
        let text = format!(
            "{TITLE}\nprimary {host} {port}\nstream {replid} {offset} {db} {done_behind}\nlogs {}\n",
            ends.join(" ")
        );
        SavedResume::parse(&text).filter(|read| read == self).map(|_| text)
    }

    fn parse(text: &str) -> Option<SavedResume> {
        let mut lines = text.lines().map(|line| line.split(' '));
        let mut line = |title: &str| {
            let mut words = lines.next()?;
            (words.next() == Some(title)).then(|| words.collect::<Vec<_>>())
        };
        let title = line("haypile")?;
        let [host, port] = line("primary")?[..] else { return None };
        let [replid, offset, db, behind] = line("stream")?[..] else { return None };
        let ends: Option<Vec<u64>> = line("logs")?.into_iter().map(|end| end.parse().ok()).collect();
        if title != ["redis-stream", "1"] {
            return None;
        }
        let position = StreamPosition { offset: offset.parse().ok()?, db: db.parse().ok()? };
        let resume = Resume { replid: replid.to_owned(), position, done_behind: behind.parse().ok()? };
        Some(SavedResume { host: host.to_owned(), port: port.parse().ok()?, resume, ends: ends? })
    }

    /// Replaces the file atomically. May block.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        let text = self.text().ok_or(io::Error::other("a name in it cannot be written"))?;
        atomic_file::replace(path, text.as_bytes())
    }

    /// None if the file does not exist, or its format is unknown.
    pub fn read(path: &Path) -> io::Result<Option<SavedResume>> {
        Ok(if_there(fs::read_to_string(path))?.and_then(|text| SavedResume::parse(&text)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resume_file(host: &str) -> SavedResume {
        let resume =
            Resume { replid: "abc".into(), position: StreamPosition { offset: 77, db: 3 }, done_behind: 2 };
        SavedResume { host: host.into(), port: 6379, resume, ends: vec![5, 0, u64::MAX] }
    }

    #[test]
    fn what_is_written_is_read_back_or_not_written() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("redis-stream");
        assert_eq!(SavedResume::read(&path).expect("no file is no error"), None);
        resume_file("redis.example").write(&path).expect("the directory is writable");
        assert_eq!(SavedResume::read(&path).expect("it was written"), Some(resume_file("redis.example")));
        for host in ["two words", "a line\nstream x 1 1"] {
            assert!(resume_file(host).write(&path).is_err(), "{host}");
        }
        for text in ["", "haypile redis-stream 2\n", "haypile redis-stream 1\nprimary a\n"] {
            fs::write(&path, text).expect("the directory is writable");
            assert_eq!(SavedResume::read(&path).expect("it is there"), None, "{text}");
        }
    }
}
