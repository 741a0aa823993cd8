//! A command's arguments, as spans of a borrowed buffer.

/// Where an argument lies in the command's bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    pub start: u32,
    pub len: u32,
}

/// A command's arguments; number 0 is the command's name.
#[derive(Clone, Copy)]
pub struct Args<'a> {
    bytes: &'a [u8],
    spans: &'a [Span],
}

impl<'a> Args<'a> {
    /// Every span must lie inside `bytes`.
    pub fn new(bytes: &'a [u8], spans: &'a [Span]) -> Args<'a> {
        Args { bytes, spans }
    }

    #[expect(clippy::len_without_is_empty, reason = "a command has at least its name")]
    pub fn len(&self) -> usize {
        self.spans.len()
    }

    /// Argument `index`. Panics if there are fewer; for required arguments the check of the arity rules that
    /// out.
    #[inline(always)]
    pub fn get(&self, index: usize) -> &'a [u8] {
        let span = self.spans[index];
        &self.bytes[span.start as usize..][..span.len as usize]
    }

    /// The arguments from number `from` on.
    pub fn iter(&self, from: usize) -> impl ExactSizeIterator<Item = &'a [u8]> + '_ {
        (from..self.len()).map(|index| self.get(index))
    }

    /// `count` of the arguments, from number `from` on.
    #[inline]
    pub fn part(&self, from: usize, count: usize) -> Args<'a> {
        Args { bytes: self.bytes, spans: &self.spans[from..from + count] }
    }

    /// Whether argument `index` is this word, in any case.
    #[inline]
    pub fn is(&self, index: usize, word: &str) -> bool {
        self.get(index).eq_ignore_ascii_case(word.as_bytes())
    }
}
