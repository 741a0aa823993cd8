//! What a connection has queued since MULTI, and the keys that it watches.

use super::Run;
use bytes::Bytes;
use haypile_base::resp::args::{Args, Span};
use haypile_base::slot::{ShardId, TableId};
use haypile_commands::program::block::{Block, Mark, WatchedKey};

/// A connection's transaction.
#[derive(Default)]
pub struct Transaction {
    /// `Some` from MULTI until EXEC or DISCARD.
    pub queue: Option<Queue>,
    pub watched: Vec<WatchedKey>,
    /// Cores have been asked to note changes of keys for this connection.
    pub watches: bool,
}

impl Transaction {
    /// It has commands, and none was refused.
    pub(crate) fn is_admitted(&self) -> bool {
        self.queue.as_ref().is_some_and(|queue| !queue.is_empty() && !queue.failed)
    }

    /// The keys of a WATCH that are not watched yet, each once.
    pub(crate) fn not_watched(&self, table: TableId, watch: &Args<'_>) -> Vec<Bytes> {
        let mut names: Vec<Bytes> = watch.iter(1).map(Bytes::copy_from_slice).collect();
        names.sort_unstable();
        names.dedup();
        names.retain(|name| !self.watched.iter().any(|key| key.table == table && key.name == *name));
        names
    }
}

/// No shard has this mark, so a key that has it counts as changed.
pub(crate) fn changed_mark() -> Mark {
    Mark { shard: ShardId(u16::MAX), ..Mark::default() }
}

/// The marks of `count` watched keys, from what each core has found. A key that none has found has moved meanwhile.
pub(crate) fn marks(count: usize, by_core: Vec<Vec<(usize, Mark)>>) -> Vec<Mark> {
    let mut marks = vec![changed_mark(); count];
    by_core.into_iter().flatten().for_each(|(at, mark)| marks[at] = mark);
    marks
}

/// Commands that wait for EXEC.
#[derive(Default)]
pub struct Queue {
    commands: Vec<(Run, usize)>,
    bytes: Vec<u8>,
    spans: Vec<Span>,
    /// A command was refused, and so EXEC will be.
    pub failed: bool,
    /// It has a SELECT, so only EXEC knows the table of the next command.
    pub(crate) selects: bool,
}

impl Queue {
    pub fn push(&mut self, run: Run, args: &Args<'_>) {
        for arg in args.iter(0) {
            self.spans.push(Span { start: self.bytes.len() as u32, len: arg.len() as u32 });
            self.bytes.extend_from_slice(arg);
        }
        self.commands.push((run, args.len()));
    }

    pub fn len(&self) -> usize {
        self.commands.len()
    }

    pub fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    /// How many bytes and arguments a block with these commands has.
    pub(crate) fn block_capacity(&self) -> (usize, usize) {
        let count = self.commands.len();
        (self.bytes.len() + count * Block::HEAD_BYTES, self.spans.len() + count)
    }

    /// The memory that it takes.
    pub fn size_bytes(&self) -> usize {
        self.bytes.len() + size_of_val(&self.spans[..]) + size_of_val(&self.commands[..])
    }

    pub fn iter(&self) -> impl Iterator<Item = (Run, Args<'_>)> {
        let mut from = 0;
        self.commands.iter().map(move |(run, count)| {
            let spans = &self.spans[from..from + count];
            from += count;
            (*run, Args::new(&self.bytes, spans))
        })
    }
}
