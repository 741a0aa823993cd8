//! A command on one shard (`Call`), and the ids of the clients and transactions that send commands.
//!
//! The engine only stores and compares these ids. It knows nothing of sockets or of the queues between cores.

use bytes::Bytes;
use haypile_base::resp::args::{Args, Span};
use haypile_base::slot::{CoreId, ShardId, Slot, TableId};
use haypile_commands::command::KeyCommand;

/// A client's connection: the core that serves it, and its number there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ClientId {
    pub core: CoreId,
    pub conn: u64,
}

impl ClientId {
    /// Connection numbers under which a core runs commands of its own (expiry, PKPATTERNMATCHDEL). No client gets them.
    pub const EXPIRY: u64 = u64::MAX;
    pub const SWEEP: u64 = u64::MAX - 1;
    /// Stands for the writer of the changes that a replica gets from its primary. It runs no commands.
    pub(crate) const PRIMARY: u64 = u64::MAX - 2;

    /// The numbers from here up to those above are the ids of distributed transactions, which stand in for their clients.
    pub const DISTRIBUTED: u64 = 1 << 63;

    pub fn is_distributed(conn: u64) -> bool {
        (ClientId::DISTRIBUTED..ClientId::PRIMARY).contains(&conn)
    }

    pub fn is_own(conn: u64) -> bool {
        conn >= ClientId::SWEEP
    }
}

/// A multi-shard transaction in progress: the core that drives it, and its number on that core.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct MultiShardId {
    pub core: CoreId,
    pub number: u64,
    /// The connection that sent the command; 0 if the node runs it on its own.
    pub conn: u64,
}

impl MultiShardId {
    pub fn client(self) -> ClientId {
        ClientId { core: self.core, conn: self.conn }
    }
}

/// A command on one shard. Its bytes are borrowed.
#[derive(Clone, Copy)]
pub struct Call<'a> {
    pub command: &'static KeyCommand,
    pub table: TableId,
    pub shard: ShardId,
    /// The slot of the first argument after the command name, if that is the only key and the caller has computed it.
    pub slot: Option<Slot>,
    pub args: Args<'a>,
}

impl Call<'_> {
    /// The length of its arguments.
    pub fn bytes(&self) -> usize {
        self.args.iter(0).map(<[u8]>::len).sum()
    }

    pub fn to_owned(&self) -> OwnedCall {
        let mut bytes = Vec::with_capacity(self.bytes());
        let mut spans = Vec::with_capacity(self.args.len());
        for arg in self.args.iter(0) {
            spans.push(Span { start: bytes.len() as u32, len: arg.len() as u32 });
            bytes.extend_from_slice(arg);
        }
        OwnedCall { command: self.command, table: self.table, shard: self.shard, bytes: bytes.into(), spans }
    }

    pub fn writes(&self) -> bool {
        self.command.spec.writes(&self.args)
    }

    /// The keys of a command whose arguments have been checked before, each with its table.
    pub fn key_names(&self) -> Vec<(TableId, Bytes)> {
        let keys = self.command.spec.keys.of(&self.args).expect("the planner has found the keys before");
        keys.iter()
            .map(|key| (key.table.unwrap_or(self.table), Bytes::copy_from_slice(self.args.get(key.arg))))
            .collect()
    }
}

/// Like `Call`, but owns its bytes: for a command that waits or runs on the pool.
#[derive(Clone)]
pub struct OwnedCall {
    pub command: &'static KeyCommand,
    pub table: TableId,
    pub shard: ShardId,
    pub bytes: Bytes,
    pub spans: Vec<Span>,
}

impl OwnedCall {
    /// A copy with some arguments replaced. `rewritten` holds their indexes, ascending, and their new values.
    pub fn with(&self, rewritten: &[(usize, Bytes)]) -> OwnedCall {
        let args = self.call().args;
        let (mut bytes, mut spans) = (Vec::new(), Vec::with_capacity(args.len()));
        let mut rewritten = rewritten.iter().peekable();
        for at in 0..args.len() {
            let other = rewritten.next_if(|(of, _)| *of == at);
            let arg = other.map_or(args.get(at), |(_, arg)| arg);
            spans.push(Span { start: bytes.len() as u32, len: arg.len() as u32 });
            bytes.extend_from_slice(arg);
        }
        OwnedCall { bytes: bytes.into(), spans, ..*self }
    }

    /// Moves the arguments out; command, table and shard stay readable here.
    pub fn take(&mut self) -> OwnedCall {
        let (bytes, spans) = (std::mem::take(&mut self.bytes), std::mem::take(&mut self.spans));
        OwnedCall { bytes, spans, ..*self }
    }

    pub fn call(&self) -> Call<'_> {
        let args = Args::new(&self.bytes, &self.spans);
        Call { command: self.command, table: self.table, shard: self.shard, slot: None, args }
    }
}
