//! Items that haypile no longer uses, such as the earlier names of methods. They stay for programs that use the library.

use crate::scheduler::commit_records::CommitRecords;
use crate::scheduler::context::Context;
use crate::scheduler::held_messages::HeldMessages;
use crate::scheduler::jobs::{Background, Jobs, MaintenanceEvent};
use crate::scheduler::large_commits::{LargeCommit, LargeCommits};
use crate::scheduler::local::{LocalShard, LocalShards};
use crate::scheduler::maintenance::expiry::Expiry;
use crate::scheduler::maintenance::flush::Flusher;
use crate::scheduler::maintenance::ingest::Ingest;
use crate::scheduler::maintenance::space::Space;
use crate::scheduler::messages::waiting::BlockedUpdate;
use crate::scheduler::messages::{CoreRequest, CoreResponse, LinkId, Message, Requester, ShardBatch};
use crate::scheduler::owner::Owner;
use crate::scheduler::published::Published;
use crate::scheduler::replication::ShardReplication;
use crate::scheduler::scan::Scans;
use crate::scheduler::tracking::Tracking;
use crate::shard::call::{Call, ClientId};
use crate::shard::changed_keys::CurrentWriter;
use crate::shard::data::Data;
use crate::shard::flush_space::{FlushSpace, SpaceFound};
use crate::shard::garbage::Garbage;
use crate::shard::hot::{Hot, RowNameRef};
use crate::shard::slot_table::SlotTable;
use crate::shard::snapshot::SlotSnapshot;
use crate::shard::state::{AcceptedWrites, Shard, WriteKind};
use crate::shard::waiters::{Awaited, Waiters};
use crate::shard::write_batch::WriteBatch;
use bytes::Bytes;
use haypile_base::metrics::Tracked;
use haypile_base::slot::{CoreId, ShardId, Slot, SlotHash, TableId};
use haypile_storage::binlog::Lsn;
use haypile_storage::store::row::{Row, Version};
use haypile_storage::store::tx::Scope;
use haypile_storage::store::{Elements, Generation, NameTables, StoreError};
use rustc_hash::FxHashSet;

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

impl Context {
    #[deprecated(note = "use `scope_of_multi_shard`")]
    pub fn scope_of_gathers(&self, hash: SlotHash) -> Scope {
        self.scope_of_multi_shard(hash)
    }

    #[deprecated(note = "use `respond`")]
    pub fn tell(&mut self, (to, ticket): Requester, response: CoreResponse) {
        self.respond((to, ticket), response)
    }

    #[deprecated(note = "use `respond_from_pool`")]
    pub fn answer(
        &mut self,
        to: Requester,
        work: impl FnOnce() -> Result<CoreResponse, StoreError> + Send + 'static,
    ) {
        self.respond_from_pool(to, work)
    }

    #[deprecated(note = "use `generations_expired_elsewhere`")]
    pub fn followed_data(&self, slots: &SlotTable) -> FxHashSet<Generation> {
        self.generations_expired_elsewhere(slots)
    }
}

impl HeldMessages {
    #[deprecated(note = "use `send_when_replicable`")]
    pub fn send_released(
        &mut self,
        shard: &Shard,
        (to, message): (CoreId, Message),
        lsn: Lsn,
        context: &mut Context,
    ) {
        self.send_when_replicable(shard, (to, message), lsn, context)
    }

    #[deprecated(note = "use `send_when_acknowledgeable`")]
    pub fn send_answerable(
        &mut self,
        shard: &Shard,
        (to, message): (CoreId, Message),
        lsn: Lsn,
        context: &mut Context,
    ) {
        self.send_when_acknowledgeable(shard, (to, message), lsn, context)
    }
}

impl Jobs {
    #[deprecated(note = "use `maintenance`")]
    pub fn upkeep(
        &mut self,
        kind: Background,
        shard: ShardId,
        job: impl FnOnce() -> MaintenanceEvent + Send + 'static,
    ) {
        self.maintenance(kind, shard, job)
    }
}

impl LargeCommit {
    #[deprecated(note = "use `of_shard_batch`")]
    pub fn of_portion(batch: ShardBatch, from: LinkId) -> LargeCommit {
        Self::of_shard_batch(batch, from)
    }
}

impl LargeCommits {
    #[deprecated(note = "use `holds_back_participant_records`")]
    pub fn holds_back_parts(&self) -> bool {
        self.holds_back_participant_records()
    }
}

impl LocalShard {
    #[deprecated(note = "use `send_when_replicable`")]
    pub fn send_released(&mut self, message: (CoreId, Message), lsn: Lsn, context: &mut Context) {
        self.send_when_replicable(message, lsn, context)
    }

    #[deprecated(note = "use `send_when_acknowledgeable`")]
    pub fn send_answerable(&mut self, message: (CoreId, Message), lsn: Lsn, context: &mut Context) {
        self.send_when_acknowledgeable(message, lsn, context)
    }
}

impl Expiry {
    #[deprecated(note = "use `tick`")]
    pub fn look(&mut self, shard: &mut Shard, context: &mut Context) {
        self.tick(shard, context)
    }
}

impl Flusher {
    #[deprecated(note = "use `note_participant_record`")]
    pub fn note_part(&mut self, monotonic_ms: u64) {
        self.note_participant_record(monotonic_ms)
    }

    #[deprecated(note = "use `check_triggers`")]
    pub fn look(&mut self, shard: &Shard, commit_records: &CommitRecords, backlog: f64, monotonic_ms: u64) {
        self.check_triggers(shard, commit_records, backlog, monotonic_ms)
    }

    #[deprecated(note = "use `space_checked`")]
    pub fn room_looked_for(&mut self, shard: &mut Shard, space: SpaceFound, context: &Context) {
        self.space_checked(shard, space, context)
    }
}

impl Ingest {
    #[deprecated(note = "use `has_capacity`")]
    pub fn has_room(&self, file_bytes: usize) -> bool {
        self.has_capacity(file_bytes)
    }

    #[deprecated(note = "use `wants_flush`")]
    pub fn wants_seal(&self, file_bytes: usize) -> bool {
        self.wants_flush(file_bytes)
    }
}

impl Space {
    #[deprecated(note = "use `note_unused`")]
    pub fn is_free(&mut self, generations: Vec<Generation>, context: &mut Context) {
        self.note_unused(generations, context)
    }
}

impl Owner {
    #[deprecated(note = "use `end_batches`")]
    pub fn end_series(&mut self) {
        self.end_batches()
    }

    #[deprecated(note = "use `end_batches_if_tracked`")]
    pub fn end_series_if_tracked(&mut self) {
        self.end_batches_if_tracked()
    }

    #[deprecated(note = "use `request_about_keys`")]
    pub fn ask_keys(&mut self, from: Requester, request: CoreRequest) {
        self.request_about_keys(from, request)
    }

    #[deprecated(note = "use `update_waiters`")]
    pub fn tell_waiters(&mut self, client: ClientId, shard: ShardId, update: BlockedUpdate) {
        self.update_waiters(client, shard, update)
    }

    #[deprecated(note = "use `flush_all`")]
    pub fn seal_all(&mut self) {
        self.flush_all()
    }

    #[deprecated(note = "use `is_maintenance_idle`")]
    pub fn upkeep_idle(&self) -> bool {
        self.is_maintenance_idle()
    }
}

impl Published {
    #[deprecated(note = "use `is_replica`")]
    pub fn follows(&self) -> bool {
        self.is_replica()
    }

    #[deprecated(note = "use `set_replica`")]
    pub fn set_follows(&self, is_replica: bool) {
        self.set_replica(is_replica)
    }

    #[deprecated(note = "use `set_accepted_writes`")]
    pub fn set_takes(&self, shard: ShardId, accepted: AcceptedWrites) {
        self.set_accepted_writes(shard, accepted)
    }

    #[deprecated(note = "use `accepted_writes`")]
    pub fn takes(&self, shard: ShardId) -> AcceptedWrites {
        self.accepted_writes(shard)
    }

    #[deprecated(note = "use `good_replicas`")]
    pub fn good_followers(&self) -> u32 {
        self.good_replicas()
    }

    #[deprecated(note = "use `set_good_replicas`")]
    pub fn set_good_followers(&self, count: Option<u32>) {
        self.set_good_replicas(count)
    }
}

impl ShardReplication {
    #[deprecated(note = "use `give_snapshots`")]
    pub fn lend(&mut self, local: &LocalShard, context: &mut Context) {
        self.give_snapshots(local, context)
    }
}

impl Scans {
    #[deprecated(note = "use `request`")]
    pub fn ask(&mut self, from: Requester, request: CoreRequest, local: &LocalShards, context: &mut Context) {
        self.request(from, request, local, context)
    }
}

impl Tracking {
    #[deprecated(note = "use `send_invalidations`")]
    pub fn tell(&mut self, local: &mut LocalShards, context: &mut Context) {
        self.send_invalidations(local, context)
    }

    #[deprecated(note = "use `stats`")]
    pub fn figures(&self, core: CoreId) -> Tracked {
        self.stats(core)
    }
}

impl CurrentWriter {
    #[deprecated(note = "use `none`")]
    pub fn nobody() -> CurrentWriter {
        Self::none()
    }
}

impl Data {
    #[deprecated(note = "use `peek_row`, and `Hot::row` to count a use")]
    pub fn use_row(&mut self, generation: Generation, name: &Bytes, now_s: u32) -> Option<Option<Row>> {
        self.hot.row(RowNameRef { incarnation: generation, name }, now_s);
        self.peek_row(generation, name)
    }

    #[deprecated(note = "use `unflushed_effects`")]
    pub fn unfiled_effects(&self) -> u64 {
        self.unflushed_effects()
    }

    #[deprecated(note = "use `note_participant_record`")]
    pub fn note_part(&mut self, coordinator: ShardId, number: u64) {
        self.note_participant_record(coordinator, number)
    }

    #[deprecated(note = "use `forget_flushed`")]
    pub fn forget_filed(&mut self) {
        self.forget_flushed()
    }

    #[deprecated(note = "use `note_flushed`")]
    pub fn filed(&mut self, written: u64, name_tables: NameTables) {
        self.note_flushed(written, name_tables)
    }
}

impl FlushSpace {
    #[deprecated(note = "use `release_reserve`")]
    pub fn leave(&self) {
        self.release_reserve()
    }
}

impl Garbage {
    #[deprecated(note = "use `wants_flush`")]
    pub fn wants_seal(&self, persisted: u64) -> bool {
        self.wants_flush(persisted)
    }
}

impl Hot {
    #[deprecated(note = "use `row_in_memory`")]
    pub fn kept(&self, name: RowNameRef<'_>) -> Option<&Row> {
        self.row_in_memory(name)
    }

    #[deprecated(note = "use `complete_version`")]
    pub fn whole(&self, name: RowNameRef<'_>, version: Version) -> Option<&Elements> {
        self.complete_version(name, version)
    }

    #[deprecated(note = "use `note_flushed`")]
    pub fn filed(&mut self, name_tables: NameTables) {
        self.note_flushed(name_tables)
    }

    #[deprecated(note = "use `forget_flushed`")]
    pub fn forget_filed(&mut self) -> bool {
        self.forget_flushed()
    }
}

impl SlotTable {
    #[deprecated(note = "use `generations`")]
    pub fn incarnations(&self) -> Vec<Generation> {
        self.generations()
    }

    #[deprecated(note = "use `slot_of_generation`")]
    pub fn place_of(
        &self,
        generation: Generation,
        slot_of: impl Fn(TableId) -> Slot,
    ) -> Option<(TableId, Slot)> {
        self.slot_of_generation(generation, slot_of)
    }

    #[deprecated(note = "use `generations_and_indexes`")]
    pub fn places(&self, table: TableId) -> Vec<(Generation, u64)> {
        self.generations_and_indexes(table)
    }

    #[deprecated(note = "use `next_generation`")]
    pub fn next_incarnation(&self) -> Generation {
        self.next_generation()
    }
}

impl SlotSnapshot {
    #[deprecated(note = "use `generations`")]
    pub fn incarnations(&self) -> impl Iterator<Item = Generation> {
        self.generations()
    }
}

impl Shard {
    #[deprecated(note = "`Owner` decides when a write runs")]
    pub fn accepts_writes(&self) -> bool {
        self.may_write(WriteKind::Piece { deletes: false })
    }

    #[deprecated(note = "`Owner` decides when a write runs")]
    pub fn accepts(&self, deletes: bool) -> bool {
        self.may_write(WriteKind::Piece { deletes })
    }

    #[deprecated(note = "`Owner` decides when a write runs")]
    pub fn admits_writes(&self) -> bool {
        self.may_write(WriteKind::Commit { deletes_here: true, deletes: false })
    }

    #[deprecated(note = "`Owner` decides when a write runs")]
    pub fn admits(&self, deletes: bool) -> bool {
        self.may_write(WriteKind::Commit { deletes_here: true, deletes })
    }

    #[deprecated(note = "use `has_space_beside_deletions`")]
    pub fn has_room_beside_deletions(&self, bytes: u64) -> bool {
        self.has_space_beside_deletions(bytes)
    }

    #[deprecated(note = "use `accepted_writes`")]
    pub fn takes(&self) -> AcceptedWrites {
        self.accepted_writes()
    }

    #[deprecated(note = "use `lacks_flush_space`")]
    pub fn lacks_flush_room(&self) -> bool {
        self.lacks_flush_space()
    }

    #[deprecated(note = "use `set_lacks_flush_space`")]
    pub fn set_lacks_flush_room(&mut self, lacks: bool) {
        self.set_lacks_flush_space(lacks)
    }

    #[deprecated(note = "use `frees_space`")]
    pub fn makes_room(&self) -> bool {
        self.frees_space()
    }

    #[deprecated(note = "use `note_flush_begun`")]
    pub fn sealed(&mut self) {
        self.note_flush_begun()
    }

    #[deprecated(note = "use `end_batch`")]
    pub fn end_series(&mut self) {
        self.end_batch()
    }

    #[deprecated(note = "use `acknowledgeable`")]
    pub fn answerable(&self, monotonic_ms: u64) -> Lsn {
        self.acknowledgeable(monotonic_ms)
    }

    #[deprecated(note = "use `replicable`")]
    pub fn released(&self, monotonic_ms: u64) -> Lsn {
        self.replicable(monotonic_ms)
    }
}

impl WriteBatch {
    #[deprecated(note = "use `continues_with`")]
    pub fn goes_on_with(&self, call: &Call<'_>) -> bool {
        self.continues_with(call)
    }
}
