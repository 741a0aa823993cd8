//! The input buffer of a connection: what the client has sent and what has not run yet.

use bytes::Bytes;
use haypile_base::limits;
use haypile_io::runtime::reaper;
use std::ops::Deref;

/// Consumed bytes are removed lazily: moving the rest of a long pipeline to the front each time would take
/// longer than running it.
#[derive(Default)]
pub struct Input {
    bytes: Vec<u8>,
    /// This many bytes at the beginning are consumed.
    used: usize,
    /// The buffer may grow to this size whatever other clients hold. All of it already counts for `maxmemory-clients`.
    pub granted: usize,
}

impl Deref for Input {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[self.used..]
    }
}

impl Input {
    pub fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    /// The memory that it takes. A large capacity is only reserved, and takes none before it is written.
    pub fn held_bytes(&self) -> usize {
        self.bytes.capacity().min(self.bytes.len() + limits::INPUT_KEEP_BYTES).max(self.granted)
    }

    /// Frees the memory of an empty buffer.
    pub fn trim(&mut self) {
        if self.bytes.is_empty() {
            *self = Input::default();
        }
    }

    /// Adds bytes. `wanted`: how many bytes the buffer is expected to hold soon, including these.
    pub fn extend(&mut self, bytes: &[u8], wanted: usize) {
        if wanted > self.bytes.capacity() - self.used {
            self.move_up();
            self.bytes.reserve_exact(wanted.saturating_sub(self.bytes.len()));
        }
        self.bytes.extend_from_slice(bytes);
    }

    pub fn consume(&mut self, count: usize) {
        self.used += count;
        if self.used == self.bytes.len() {
            // The memory of a buffer that a large command has grown is not kept.
            self.bytes.clear();
            self.bytes.shrink_to(limits::INPUT_KEEP_BYTES);
            (self.used, self.granted) = (0, 0);
        } else if self.used > self.bytes.len() / 2 {
            self.move_up();
        }
    }

    /// Takes the bytes up to `end`, and returns those from `from` on. They are copied only if far more follow.
    pub fn split(&mut self, from: usize, end: usize) -> Bytes {
        self.granted = 0;
        if self.len() > 4 * end {
            let taken = Bytes::copy_from_slice(&self[from..end]);
            self.consume(end);
            return taken;
        }
        let rest = self.bytes.split_off(self.used + end);
        let first = std::mem::replace(&mut self.bytes, rest);
        Bytes::from(first).slice(std::mem::take(&mut self.used) + from..)
    }

    fn move_up(&mut self) {
        self.bytes.drain(..self.used);
        self.used = 0;
    }

    pub fn into_vec(mut self) -> Vec<u8> {
        self.move_up();
        self.bytes
    }

    /// Frees the memory without delaying the core.
    pub fn free(self) {
        reaper::free_buffer(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_there_until_they_are_used() {
        let mut input = Input::default();
        input.extend(b"0123456789", 0);
        input.consume(3);
        assert_eq!((&*input, input.used), (&b"3456789"[..], 3), "nothing has moved");
        input.consume(3);
        assert_eq!((&*input, input.used), (&b"6789"[..], 0));
        input.extend(b"abc", 100);
        assert!(input.capacity() >= 100);
        input.consume(1);
        assert_eq!((input.split(1, 4), &*input), (Bytes::from_static(b"89a"), &b"bc"[..]));
        input.consume(2);
        assert!(input.is_empty() && input.into_vec().is_empty());
    }

    #[test]
    fn a_long_rest_stays_where_it_is() {
        let mut input = Input::default();
        input.extend(b"0123456789", 0);
        let rest = input[2..].as_ptr();
        assert_eq!((input.split(1, 2), &*input), (Bytes::from_static(b"1"), &b"23456789"[..]));
        assert_eq!(input.as_ptr(), rest);
    }
}
