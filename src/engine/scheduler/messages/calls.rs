//! Commands on one shard and their replies, as they hop between the core of a connection and the core that owns the
//! key. They own their data.

use crate::shard::call::{Call, ClientId};
use haypile_base::resp::args::{Args, Span};
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{ShardId, TableId};
use haypile_commands::command::KeyCommand;

/// The commands of one connection for one core that came with one read of its socket, in one allocation.
pub struct Calls {
    pub client: ClientId,
    bytes: Vec<u8>,
    spans: Vec<Span>,
    heads: Vec<CallHead>,
}

struct CallHead {
    command: &'static KeyCommand,
    table: TableId,
    shard: ShardId,
    seq: u64,
    spans: (u32, u32),
}

impl Calls {
    pub fn new(client: ClientId) -> Calls {
        Calls { client, bytes: Vec::new(), spans: Vec::new(), heads: Vec::new() }
    }

    pub fn push(&mut self, call: &Call<'_>, seq: u64) {
        let from = self.spans.len() as u32;
        for arg in call.args.iter(0) {
            self.spans.push(Span { start: self.bytes.len() as u32, len: arg.len() as u32 });
            self.bytes.extend_from_slice(arg);
        }
        let spans = (from, self.spans.len() as u32);
        self.heads.push(CallHead { command: call.command, table: call.table, shard: call.shard, seq, spans });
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
        self.heads.iter().map(|head| {
            let spans = &self.spans[head.spans.0 as usize..head.spans.1 as usize];
            let args = Args::new(&self.bytes, spans);
            (head.seq, Call { command: head.command, table: head.table, shard: head.shard, slot: None, args })
        })
    }
}

/// The reply to the command `seq` of a connection.
pub struct Answer {
    pub conn: u64,
    pub seq: u64,
    pub reply: Reply,
}
