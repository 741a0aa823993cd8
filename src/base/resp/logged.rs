//! What the slow log and COMMANDLOG keep of a command: its first arguments, and its size.

use smallvec::SmallVec;

/// How many arguments an entry keeps, and how many bytes of each; as in Redis.
const WORDS_MAX: usize = 32;
const WORD_MAX_BYTES: usize = 128;

/// The size of a command in RESP.
#[inline]
pub fn request_bytes<'a>(count: usize, word: impl Fn(usize) -> &'a [u8]) -> u64 {
    header_len(count) + (0..count).map(|at| bulk_len(word(at).len())).sum::<u64>()
}

/// The length of the line that begins an array or a bulk string.
#[inline]
pub fn header_len(count: usize) -> u64 {
    4 + u64::from(count.checked_ilog10().unwrap_or(0))
}

#[inline]
pub fn bulk_len(len: usize) -> u64 {
    header_len(len) + len as u64 + 2
}

/// A command's arguments, truncated to what an entry keeps, in one allocation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoggedArgs {
    bytes: Vec<u8>,
    ends: SmallVec<[u32; 4]>,
    /// The size of the whole command.
    pub request_bytes: u64,
}

impl LoggedArgs {
    /// The arguments of a command with `count` of them, the name included.
    pub fn of<'a>(count: usize, word: impl Fn(usize) -> &'a [u8]) -> LoggedArgs {
        let mut words = LoggedArgs::default();
        words.set(count, word);
        words
    }

    /// Internal: like `of`, in the memory of an earlier command.
    #[doc(hidden)]
    #[inline]
    pub fn set<'a>(&mut self, count: usize, word: impl Fn(usize) -> &'a [u8]) {
        let kept = if count > WORDS_MAX { WORDS_MAX - 1 } else { count };
        self.bytes.clear();
        self.ends.clear();
        self.request_bytes = request_bytes(count, &word);
        for at in 0..kept {
            let word = word(at);
            self.bytes.extend_from_slice(&word[..word.len().min(WORD_MAX_BYTES)]);
            if word.len() > WORD_MAX_BYTES {
                self.note_more(word.len() - WORD_MAX_BYTES, " more bytes)");
            }
            self.end();
        }
        if kept < count {
            self.note_more(count - kept, " more arguments)");
            self.end();
        }
    }

    fn note_more(&mut self, count: usize, what: &str) {
        for part in ["... (", itoa::Buffer::new().format(count), what] {
            self.bytes.extend_from_slice(part.as_bytes());
        }
    }

    #[inline]
    fn end(&mut self) {
        self.ends.push(self.bytes.len() as u32);
    }

    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let mut from = 0;
        self.ends
            .iter()
            .map(move |&end| &self.bytes[std::mem::replace(&mut from, end as usize)..end as usize])
    }
}
