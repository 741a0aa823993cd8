//! Commands on one shard and their replies, as they hop between the core of a connection and the core that owns the
//! key. They own their data.

use crate::shard::call::{Call, ClientId};
use haypile_base::resp::args::{Args, Span};
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{ShardId, Slot, SlotHash, TableId};
use haypile_commands::command::KeyCommand;

/// The commands that the connections of one core have for another core in one turn.
pub struct Calls {
    /// The client of the first command.
    pub client: ClientId,
    bytes: Vec<u8>,
    spans: Vec<Span>,
    heads: Vec<CallHead>,
}

pub(crate) struct CallHead {
    command: &'static KeyCommand,
    pub table: TableId,
    shard: ShardId,
    /// With the hash that has found it, since a table may have got another one meanwhile.
    slot: Option<(Slot, SlotHash)>,
    pub conn: u64,
    pub seq: u64,
    spans: (u32, u32),
}

impl Calls {
    pub fn new(client: ClientId) -> Calls {
        Calls { client, bytes: Vec::new(), spans: Vec::new(), heads: Vec::new() }
    }

    /// Internal: with room for some commands of this size.
    #[doc(hidden)]
    #[inline]
    pub fn with_room(client: ClientId, like: &Call<'_>) -> Calls {
        const COMMANDS: usize = 8;
        const BYTES_MAX: usize = 4096;
        let bytes = Vec::with_capacity(BYTES_MAX.min(COMMANDS * like.bytes()));
        let spans = Vec::with_capacity(COMMANDS * like.args.len().min(4));
        Calls { client, bytes, spans, heads: Vec::with_capacity(COMMANDS) }
    }

    pub fn push(&mut self, call: &Call<'_>, seq: u64) {
        self.push_of((self.client.conn, seq), call, None);
    }

    /// Internal: adds a command of any connection of the same core. `hash` is the one that `call.slot` is from.
    #[doc(hidden)]
    #[inline]
    pub fn push_of(&mut self, (conn, seq): (u64, u64), call: &Call<'_>, hash: Option<SlotHash>) {
        let from = self.spans.len() as u32;
        for arg in call.args.iter(0) {
            self.spans.push(Span { start: self.bytes.len() as u32, len: arg.len() as u32 });
            self.bytes.extend_from_slice(arg);
        }
        let (Call { command, table, shard, slot, .. }, spans) = (*call, (from, self.spans.len() as u32));
        self.heads.push(CallHead { command, table, shard, slot: slot.zip(hash), conn, seq, spans });
    }

    pub fn bytes_held(&self) -> usize {
        self.bytes.len()
    }

    pub fn len(&self) -> usize {
        self.heads.len()
    }

    pub fn is_empty(&self) -> bool {
        self.heads.is_empty()
    }

    /// The commands in order, each with the sequence number that its reply carries.
    pub fn iter(&self) -> impl Iterator<Item = (u64, Call<'_>)> {
        self.heads.iter().map(|head| (head.seq, self.call(head, None)))
    }

    pub(crate) fn heads(&self) -> &[CallHead] {
        &self.heads
    }

    /// The commands in order, in runs of one client.
    #[inline]
    pub(crate) fn by_client(&self) -> impl Iterator<Item = (ClientId, &[CallHead])> {
        let runs = self.heads.chunk_by(|one, next| one.conn == next.conn);
        runs.map(|run| (ClientId { conn: run[0].conn, ..self.client }, run))
    }

    /// `hash` is the one that the command's table has now.
    #[inline]
    pub(crate) fn call(&self, head: &CallHead, hash: Option<SlotHash>) -> Call<'_> {
        let args = Args::new(&self.bytes, &self.spans[head.spans.0 as usize..head.spans.1 as usize]);
        let slot = head.slot.filter(|(_, found_by)| Some(*found_by) == hash).map(|(slot, _)| slot);
        Call { command: head.command, table: head.table, shard: head.shard, slot, args }
    }
}

/// The reply to the command `seq` of a connection.
pub struct Answer {
    pub conn: u64,
    pub seq: u64,
    pub reply: Reply,
}
