//! Methods that earlier releases of the library had, as thin wrappers around today's.

use crate::scheduler::messages::waiting::BlockedUpdate;
use crate::scheduler::owner::Owner;
use crate::shard::call::ClientId;
use crate::shard::waiters::{Awaited, Waiters};
use bytes::Bytes;
use haypile_base::slot::{ShardId, TableId};

impl Owner {
    #[deprecated(note = "use `update_waiters`")]
    pub fn await_values(
        &mut self,
        client: ClientId,
        shard: ShardId,
        awaited: Awaited,
        keys: Vec<(TableId, Bytes)>,
    ) {
        self.update_waiters(client, shard, BlockedUpdate::Blocked(awaited, keys));
    }

    #[deprecated(note = "use `update_waiters`")]
    pub fn keep_waiting(&mut self, client: ClientId, shard: ShardId) {
        self.update_waiters(client, shard, BlockedUpdate::FoundNothing(u64::MAX));
    }

    #[deprecated(note = "use `update_waiters`")]
    pub fn stop_waiting(&mut self, client: ClientId, shard: ShardId) {
        self.update_waiters(client, shard, BlockedUpdate::Ended);
    }
}

impl Waiters {
    #[deprecated(note = "use `written` with `None`")]
    pub fn deleted(&mut self, table: TableId, name: &[u8]) {
        self.written(table, name, None);
    }
}
