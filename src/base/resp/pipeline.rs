//! Parses the next commands of a pipeline ahead of time, so that prefetching their keys does not parse them
//! twice.

use super::args::{Args, Span};
use super::parse::{ParseLimits, Parser, short_command};

#[derive(Default)]
pub struct Pipeline {
    parser: Parser,
    /// The length of each command, and where its arguments end in `spans`.
    commands: Vec<(usize, usize)>,
    spans: Vec<Span>,
    /// This many of the commands were taken.
    taken: usize,
}

impl Pipeline {
    /// Parses up to `most` complete commands. Inline commands are left out: their arguments are not in `bytes`. Returns the
    /// bytes that were parsed.
    pub fn read(&mut self, bytes: &[u8], most: usize, limits: &ParseLimits) -> usize {
        self.clear();
        let mut at = 0;
        while self.commands.len() < most && bytes.get(at) == Some(&b'*') {
            let (rest, begin) = (&bytes[at..], self.spans.len());
            let short = if limits.unauthenticated { None } else { short_command(rest, &mut self.spans) };
            let length = match short {
                Some(length) => length,
                None => {
                    self.spans.truncate(begin);
                    let Ok(Some(length)) = self.parser.parse(rest, limits) else { break };
                    self.spans.extend_from_slice(self.parser.spans());
                    self.parser.advance();
                    length
                }
            };
            self.commands.push((length, self.spans.len()));
            at += length;
        }
        self.parser.advance();
        at
    }

    /// The commands, of which `bytes` are those that were read.
    pub fn all<'a>(&'a self, bytes: &'a [u8]) -> impl Iterator<Item = Args<'a>> {
        let mut begin = (0, 0);
        self.commands.iter().map(move |(length, end)| {
            let args = Args::new(&bytes[begin.0..], &self.spans[begin.1..*end]);
            begin = (begin.0 + length, *end);
            args
        })
    }

    /// Takes the next command: its length and where its arguments are.
    #[inline]
    pub fn take(&mut self) -> Option<(usize, &[Span])> {
        let (length, end) = *self.commands.get(self.taken)?;
        let begin = self.taken.checked_sub(1).map_or(0, |before| self.commands[before].1);
        self.taken += 1;
        Some((length, &self.spans[begin..end]))
    }

    /// The number of commands that were read.
    pub fn count(&self) -> usize {
        self.commands.len()
    }

    /// The number of commands that were taken.
    pub fn taken(&self) -> usize {
        self.taken
    }

    /// All commands that were read are taken.
    pub fn is_over(&self) -> bool {
        self.taken == self.commands.len()
    }

    pub fn clear(&mut self) {
        self.commands.clear();
        self.spans.clear();
        self.taken = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_read_as_one_by_one() {
        let bytes = b"*1\r\n$4\r\nPING\r\n*0\r\n*2\r\n$3\r\nGET\r\n$1\r\nk\r\n*1\r\n$4\r\nQUIT\r\nPING\r\n";
        let mut pipeline = Pipeline::default();
        for (most, right) in [(3, 3), (9, 4)] {
            let read = pipeline.read(bytes, most, &ParseLimits::default());
            let text =
                |args: Args<'_>| args.iter(0).map(String::from_utf8_lossy).collect::<Vec<_>>().join(" ");
            let all: Vec<_> = pipeline.all(bytes).map(text).collect();
            let (mut at, mut taken) = (0, Vec::new());
            while let Some((length, spans)) = pipeline.take() {
                taken.push(text(Args::new(&bytes[at..], spans)));
                at += length;
            }
            assert_eq!((at, &taken), (read, &all));
            assert_eq!(all, ["PING", "", "GET k", "QUIT"][..right]);
        }
    }
}
