//! State that the cores and the replication thread share through atomics instead of messages: how far each log may be
//! sent to replicas, how far enough replicas have it, whether this node is a replica, and whether its disk is full.
//!
//! Each value is written by one side only.

use super::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering, fence};
use super::damage::SharedDamage;
use super::disk_use::DiskUse;
use super::incomplete::{SharedIncomplete, SharedSlots};
use crate::shard::state::{AcceptedWrites, Shard};
use haypile_base::clock::boot_ms;
use haypile_base::slot::{ShardId, TableId};
use haypile_storage::binlog::Lsn;
use haypile_storage::disks::Disks;
use smallvec::SmallVec;
use std::path::Path;
use std::sync::Arc;

/// An empty file in the data directory of a node that has ever been a replica. If the node is a primary now, it was
/// promoted.
pub const WAS_REPLICA_FILE: &str = "has-followed";

/// `async_tables` has a bit for each table that `databases` allows.
const TABLE_WORDS: u16 = 16384 / 64;

/// A value of `awaited`: the replication thread wants to be woken only for records that need replicas.
const IF_UNCONFIRMED: u64 = u64::MAX - 1;

/// Shared by all cores and the replication thread.
pub struct Published {
    /// Which disk has each shard, and which have failed. Any thread may find that one has.
    pub disks: Arc<Disks>,
    /// By shard: replicas may have its log up to here.
    upto: Box<[AtomicU64]>,
    /// By shard: the archive has links to the segments that it needs of the log up to here.
    linked: Box<[AtomicU64]>,
    /// By shard: the number of its records that came from other nodes.
    received: Box<[AtomicU64]>,
    /// The replication thread wants to be woken when a log grows and `own_records` is at least this. The maximum:
    /// never.
    awaited: AtomicU64,
    /// This node is a replica: it accepts no writes from clients, and deletes nothing by itself.
    is_replica: AtomicBool,
    /// Its cluster follows another one.
    is_standby: AtomicBool,
    /// This node was a replica and became a primary, perhaps before its last restart.
    promoted: AtomicBool,
    /// Codis migration: this node was sending keys to another node before it restarted, and has not yet read back
    /// which. Until it has, the other node may have a copy of any key.
    recalls: AtomicBool,
    /// Replicas want the messages that clients publish.
    relays: AtomicBool,
    /// This node is a primary that may have lost records in a power failure, and is recovering them from its replicas.
    loading: AtomicBool,
    pub incomplete: SharedIncomplete,
    /// A replica or a member of the cluster has a version whose compaction would remove unprepared elements.
    has_earlier_peers: AtomicBool,
    /// By shard: its `AcceptedWrites`. If its disk is full, clients' writes are refused, and those of a primary wait.
    accepted_writes: Box<[AtomicU8]>,
    /// By shard: see `Shard::takes_only_deletions`.
    takes_only_deletions: Box<[AtomicBool]>,
    /// The number of replicas that have acknowledged recently.
    good_replicas: AtomicU32,
    /// The `consensus-level` for which the next two fields were computed.
    quorum_level: AtomicU32,
    /// Fewer replicas are connected than the level asks for.
    lacks_quorum: AtomicBool,
    /// In a cluster: they would be enough together with those whose disks are full.
    has_quorum_for_deletions: AtomicBool,
    /// Internal: the slots whose records this node logs although its disk is full, in the space that it keeps for
    /// deletions. Their primaries have no majority without it, and take only deletions.
    #[doc(hidden)]
    pub needed_though_full: SharedSlots,
    /// Internal: the slots of `async` tables that full disks leave without the majority that distributed transactions
    /// wait for.
    #[doc(hidden)]
    pub with_full_replicas: SharedSlots,
    /// By shard: as many replicas as the level asks for have its log up to here.
    acknowledged: Box<[AtomicU64]>,
    /// In a cluster: replicas that must have acknowledged a write to any of the tables that were added to it.
    tables_level: AtomicU32,
    /// In a cluster: a bit for each added table whose writes need no replica, and whether any is set.
    async_tables: Box<[AtomicU64]>,
    has_async_tables: AtomicBool,
    /// In a cluster: the map says that writes to the first table need replicas.
    first_needs_replicas: AtomicBool,
    /// By shard: its last record for which clients wait until replicas have it.
    needs_replicas: Box<[AtomicU64]>,
    /// In a cluster, by shard: a majority of each replica group has its log up to here, whatever the consistency of the
    /// tables. Distributed transactions wait until that reaches `copies_wanted`.
    copied: Box<[AtomicU64]>,
    copies_wanted: Box<[AtomicU64]>,
    /// Internal: slots that are served, and for which `copied` does not hold, since their majority needs a full sync.
    #[doc(hidden)]
    pub without_majority: SharedSlots,
    /// Until when, by the monotonic clock, logs are synced without delay, and how many such syncs have ended.
    syncs_at_once_until_ms: AtomicU64,
    syncs: AtomicU64,
    /// In a cluster: all members have a version that takes part in distributed transactions.
    may_distribute: AtomicBool,
    /// In a cluster: until when this node may answer as a primary, by `boot_ms`. `u64::MAX`: always.
    lease_until_ms: AtomicU64,
    /// In a cluster: the high 32 bits are the epoch of the map, the low 32 bits the newest epoch in which slots were
    /// given to this node.
    epochs: AtomicU64,
    pub disk_use: DiskUse,
    pub damage: SharedDamage,
}

impl Published {
    /// For a node with one disk.
    pub fn new(shards: u16) -> Published {
        Published::with_disks(shards, Arc::new(Disks::single(Path::new("."), "", shards)))
    }

    pub fn with_disks(shards: u16, disks: Arc<Disks>) -> Published {
        Published {
            disks,
            upto: zeros(shards),
            linked: zeros(shards),
            received: zeros(shards),
            awaited: AtomicU64::new(u64::MAX),
            is_replica: AtomicBool::new(false),
            is_standby: AtomicBool::new(false),
            promoted: AtomicBool::new(false),
            recalls: AtomicBool::new(false),
            relays: AtomicBool::new(false),
            loading: AtomicBool::new(false),
            incomplete: SharedIncomplete::default(),
            has_earlier_peers: AtomicBool::new(false),
            takes_only_deletions: (0..shards).map(|_| AtomicBool::new(false)).collect(),
            accepted_writes: (0..shards).map(|_| AtomicU8::new(AcceptedWrites::Everything as u8)).collect(),
            good_replicas: AtomicU32::new(0),
            quorum_level: AtomicU32::new(0),
            lacks_quorum: AtomicBool::new(false),
            has_quorum_for_deletions: AtomicBool::new(false),
            with_full_replicas: SharedSlots::default(),
            needed_though_full: SharedSlots::default(),
            acknowledged: zeros(shards),
            tables_level: AtomicU32::new(0),
            async_tables: zeros(TABLE_WORDS),
            has_async_tables: AtomicBool::new(false),
            first_needs_replicas: AtomicBool::new(false),
            needs_replicas: zeros(shards),
            copied: zeros(shards),
            copies_wanted: zeros(shards),
            without_majority: SharedSlots::default(),
            syncs_at_once_until_ms: AtomicU64::new(0),
            syncs: AtomicU64::new(0),
            may_distribute: AtomicBool::new(false),
            lease_until_ms: AtomicU64::new(u64::MAX),
            epochs: AtomicU64::new(0),
            disk_use: DiskUse::new(shards),
            damage: SharedDamage::default(),
        }
    }

    pub fn set_lease(&self, until_ms: u64) {
        self.lease_until_ms.store(until_ms, Ordering::Release);
    }

    pub fn set_epochs(&self, map: u32, own: u32) {
        self.epochs.store(u64::from(map) << 32 | u64::from(own), Ordering::Relaxed);
    }

    pub fn epochs(&self) -> (u32, u32) {
        let both = self.epochs.load(Ordering::Relaxed);
        ((both >> 32) as u32, both as u32)
    }

    /// Whether other nodes of the cluster may have chosen another primary.
    pub fn is_lease_over(&self) -> bool {
        match self.lease_until_ms.load(Ordering::Acquire) {
            u64::MAX => false,
            until_ms => boot_ms() >= until_ms,
        }
    }

    /// Lets replicas have a shard's log up to `lsn`. `received`: this many records came from other nodes. True if the
    /// replication thread is to be woken for it.
    pub fn publish(&self, shard: ShardId, lsn: Lsn, received: u64) -> bool {
        let upto = &self.upto[usize::from(shard.0)];
        // What is replicable falls back when a sync is late, but replicas may have those records already.
        if upto.load(Ordering::Relaxed) >= lsn.0 {
            return false;
        }
        self.received[usize::from(shard.0)].store(received, Ordering::Relaxed);
        upto.store(lsn.0, Ordering::Release);
        // As with a doorbell: either the replication thread sees these records before it waits, or this core sees that
        // it waits.
        fence(Ordering::SeqCst);
        self.is_growth_awaited()
    }

    pub fn set_relays(&self, relays: bool) {
        self.relays.store(relays, Ordering::Release);
    }

    pub fn relays(&self) -> bool {
        self.relays.load(Ordering::Acquire)
    }

    pub fn upto(&self, shard: ShardId) -> Lsn {
        Lsn(self.upto[usize::from(shard.0)].load(Ordering::Acquire))
    }

    /// Internal: the log may retire its segments before this LSN without leaving a gap in the archive.
    #[doc(hidden)]
    pub fn note_linked(&self, shard: ShardId, upto: Lsn) {
        self.linked[usize::from(shard.0)].store(upto.0, Ordering::Release);
    }

    pub(super) fn linked(&self, shard: ShardId) -> Lsn {
        Lsn(self.linked[usize::from(shard.0)].load(Ordering::Acquire))
    }

    /// The number of records that replicas may have, of all shards together.
    pub fn records(&self) -> u64 {
        self.upto.iter().map(|upto| upto.load(Ordering::Acquire)).sum()
    }

    /// Like `records`, without those that came from other nodes. These may be counted before they are published, so the
    /// result can briefly go backwards, even below zero.
    pub fn own_records(&self) -> u64 {
        let received = self.received.iter().map(|received| received.load(Ordering::Relaxed));
        received.fold(self.records(), u64::wrapping_sub)
    }

    /// Asks for a wake-up of the replication thread when a log grows and there are at least `own_records`.
    pub fn await_growth(&self, own_records: u64) {
        self.awaited.store(own_records, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    /// Like `await_growth`, but only while `has_unconfirmed`.
    pub fn await_unconfirmed(&self) {
        self.await_growth(IF_UNCONFIRMED);
    }

    /// Must be called before `publish`, so that the replication thread never sees a record without knowing that a
    /// client waits for its replication.
    pub(crate) fn set_needs_replicas(&self, shard: ShardId, upto: Lsn) {
        self.needs_replicas[usize::from(shard.0)].store(upto.0, Ordering::Release);
    }

    /// Whether clients wait for replicas to acknowledge a record.
    pub fn has_unconfirmed(&self) -> bool {
        let mut shards = self.needs_replicas.iter().zip(&self.acknowledged);
        shards.any(|(needed, upto)| needed.load(Ordering::Acquire) > upto.load(Ordering::Acquire))
    }

    /// Whether the replication thread is to be woken, if a log has grown.
    pub fn is_growth_awaited(&self) -> bool {
        match self.awaited.load(Ordering::Relaxed) {
            0 => true,
            u64::MAX => false,
            IF_UNCONFIRMED => self.has_unconfirmed(),
            records => self.own_records() >= records,
        }
    }

    #[inline]
    pub fn is_replica(&self) -> bool {
        self.is_replica.load(Ordering::Acquire)
    }

    pub fn set_replica(&self, is_replica: bool) {
        self.is_replica.store(is_replica, Ordering::Release);
    }

    /// Internal.
    #[doc(hidden)]
    pub fn is_standby(&self) -> bool {
        self.is_standby.load(Ordering::Acquire)
    }

    /// Internal.
    #[doc(hidden)]
    pub fn set_standby(&self, is_standby: bool) {
        self.is_standby.store(is_standby, Ordering::Release);
    }

    /// Internal: whether this node accepts no writes from clients, and deletes no key by itself.
    #[doc(hidden)]
    #[inline]
    pub fn is_read_only(&self) -> bool {
        self.is_replica() || self.is_standby()
    }

    /// Whether this node was promoted. It then does not know which keys its former primary was migrating for Codis.
    pub fn was_promoted(&self) -> bool {
        self.promoted.load(Ordering::Acquire)
    }

    pub fn note_promotion(&self) {
        self.promoted.store(true, Ordering::Release);
    }

    pub fn set_recalls(&self, recalls: bool) {
        self.recalls.store(recalls, Ordering::Release);
    }

    /// Codis migration: whether this node cannot tell which of its keys have already been copied to the target node.
    pub fn doubts_copies(&self) -> bool {
        self.recalls.load(Ordering::Acquire) || self.was_promoted()
    }

    pub fn is_loading(&self) -> bool {
        self.loading.load(Ordering::Acquire)
    }

    /// While it is loading, the node writes nothing of its own, as if it were a replica.
    pub fn set_loading(&self, loading: bool) {
        self.set_replica(loading);
        self.loading.store(loading, Ordering::Release);
    }

    pub fn set_accepted_writes(&self, shard: ShardId, accepted: AcceptedWrites) {
        self.accepted_writes[usize::from(shard.0)].store(accepted as u8, Ordering::Relaxed);
    }

    pub fn accepted_writes(&self, shard: ShardId) -> AcceptedWrites {
        let accepted = self.accepted_writes[usize::from(shard.0)].load(Ordering::Relaxed);
        let of = [AcceptedWrites::Everything, AcceptedWrites::Deletions]
            .into_iter()
            .find(|of| *of as u8 == accepted);
        of.unwrap_or(AcceptedWrites::Nothing)
    }

    /// Publishes which writes a shard has space for.
    pub(crate) fn set_space(&self, shard: &Shard) {
        self.set_accepted_writes(shard.id, shard.accepted_writes());
        self.takes_only_deletions[usize::from(shard.id.0)]
            .store(shard.takes_only_deletions(), Ordering::Relaxed);
    }

    /// Internal: whether a shard's full disk has no space left for commands like LPOP and EXPIRE.
    #[doc(hidden)]
    pub fn takes_only_deletions(&self, shard: ShardId) -> bool {
        self.takes_only_deletions[usize::from(shard.0)].load(Ordering::Relaxed)
    }

    /// The disk of any shard is full.
    pub fn any_full(&self) -> bool {
        self.accepted_writes
            .iter()
            .any(|accepted| accepted.load(Ordering::Relaxed) != AcceptedWrites::Everything as u8)
    }

    #[inline]
    pub fn good_replicas(&self) -> u32 {
        self.good_replicas.load(Ordering::Acquire)
    }

    /// None: replicas are not being counted, so no write is refused for having too few.
    pub fn set_good_replicas(&self, count: Option<u32>) {
        self.good_replicas.store(count.unwrap_or(u32::MAX), Ordering::Release);
    }

    pub fn set_tables_level(&self, level: u32) {
        self.tables_level.store(level, Ordering::Release);
    }

    /// In a cluster: sets the added tables whose writes need no replica.
    pub fn set_async_tables(&self, tables: impl IntoIterator<Item = TableId>) {
        let mut words = [0; TABLE_WORDS as usize];
        for (word, bit) in tables.into_iter().map(bit_of) {
            words.get_mut(word).into_iter().for_each(|word| *word |= bit);
        }
        self.async_tables.iter().zip(words).for_each(|(of, word)| of.store(word, Ordering::Release));
        self.has_async_tables.store(words.iter().any(|word| *word != 0), Ordering::Release);
    }

    /// Whether the writes of a table need no replica. `configured`: `consensus-level`, which applies to the first table
    /// of a cluster, and to all tables of any other node.
    #[inline]
    pub fn is_async(&self, table: TableId, configured: u32) -> bool {
        let (word, bit) = bit_of(table);
        self.level(configured) == 0
            || table == TableId(0) && self.is_first_async(configured)
            || self.async_tables.get(word).is_some_and(|word| word.load(Ordering::Acquire) & bit != 0)
    }

    pub fn set_first_needs_replicas(&self, needs: bool) {
        self.first_needs_replicas.store(needs, Ordering::Release);
    }

    #[inline]
    fn is_first_async(&self, configured: u32) -> bool {
        configured == 0 && !self.first_needs_replicas.load(Ordering::Acquire)
    }

    /// Whether `is_async` is true for any table.
    pub fn has_async_tables(&self, configured: u32) -> bool {
        self.is_first_async(configured) || self.has_async_tables.load(Ordering::Acquire)
    }

    /// The level for which `acknowledged` is to be computed: the highest of any table. `configured`: `consensus-level`.
    #[inline]
    pub fn level(&self, configured: u32) -> u32 {
        configured.max(self.tables_level.load(Ordering::Acquire))
    }

    /// Whether fewer replicas are connected than a level asks for, or that is not known yet. A replica needs none. A
    /// primary that is still recovering records from its replicas cannot have any.
    #[inline]
    pub fn lacks_quorum(&self, level: u32) -> bool {
        if self.is_replica() {
            return self.is_loading();
        }
        level > 0
            && (self.quorum_level.load(Ordering::Acquire) != level
                || self.lacks_quorum.load(Ordering::Acquire))
    }

    /// The LSN up to which enough replicas have a shard's log for this `consensus-level`; None: none are needed.
    pub fn acknowledged(&self, shard: ShardId, level: u32) -> Option<Lsn> {
        // A loading node counts as a replica, but still needs acknowledgements: it may have more than its replicas. The
        // flags are read in this order because the end of loading stores them in the other.
        if level == 0 || !self.is_loading() && self.is_replica() {
            return None;
        }
        match self.quorum_level.load(Ordering::Acquire) == level {
            true => Some(Lsn(self.acknowledged[usize::from(shard.0)].load(Ordering::Acquire))),
            false => Some(Lsn::ZERO),
        }
    }

    /// `acknowledged` is by shard. Returns the shards whose LSN has changed, or None if the level or the quorum has
    /// changed, which concerns all cores.
    pub fn set_acknowledged(
        &self,
        level: u32,
        lacks: bool,
        acknowledged: &[u64],
    ) -> Option<SmallVec<[ShardId; 4]>> {
        let before = self.quorum_level.load(Ordering::Relaxed);
        let mut is_more = before != level;
        if is_more {
            // Numbers of another level must not be taken for those of the new one.
            self.quorum_level.store(0, Ordering::Release);
        }
        let mut changed = SmallVec::new();
        for (shard, (of, now)) in (0..).map(ShardId).zip(self.acknowledged.iter().zip(acknowledged)) {
            if of.swap(*now, Ordering::AcqRel) != *now {
                changed.push(shard);
            }
        }
        is_more |= self.lacks_quorum.swap(lacks, Ordering::AcqRel) != lacks;
        self.quorum_level.store(level, Ordering::Release);
        (!is_more).then_some(changed)
    }
}

/// When a majority needs a replica whose disk is full, the primary takes only deletions.
impl Published {
    /// Internal: whether deletions go on in spite of `lacks_quorum`.
    #[doc(hidden)]
    pub fn has_quorum_for_deletions(&self) -> bool {
        self.has_quorum_for_deletions.load(Ordering::Acquire)
    }

    /// Internal.
    #[doc(hidden)]
    pub fn set_quorum_for_deletions(&self, has: bool) {
        self.has_quorum_for_deletions.store(has, Ordering::Release);
    }
}

/// What distributed transactions need.
impl Published {
    pub fn set_may_distribute(&self, may: bool) {
        self.may_distribute.store(may, Ordering::Relaxed);
    }

    pub fn may_distribute(&self) -> bool {
        self.may_distribute.load(Ordering::Relaxed)
    }

    /// Internal: whether large values have to be logged in one record.
    #[doc(hidden)]
    pub fn has_earlier_peers(&self) -> bool {
        self.has_earlier_peers.load(Ordering::Acquire)
    }

    /// Internal: see `has_earlier_peers`.
    #[doc(hidden)]
    pub fn set_earlier_peers(&self, has_any: bool) {
        self.has_earlier_peers.store(has_any, Ordering::Release);
    }

    pub fn copied(&self, shard: ShardId) -> Lsn {
        Lsn(self.copied[usize::from(shard.0)].load(Ordering::Acquire))
    }

    /// Returns whether the shard's core is to be woken.
    pub fn set_copied(&self, shard: ShardId, upto: Lsn) -> bool {
        let before = self.copied[usize::from(shard.0)].swap(upto.0, Ordering::AcqRel);
        // As with a doorbell: either this thread sees what the core wants, or the core sees what is copied.
        fence(Ordering::SeqCst);
        before < upto.0 && before < self.copies_wanted[usize::from(shard.0)].load(Ordering::Acquire)
    }

    pub(crate) fn want_copies(&self, shard: ShardId, upto: Lsn) {
        self.copies_wanted[usize::from(shard.0)].store(upto.0, Ordering::Release);
        fence(Ordering::SeqCst);
    }

    pub fn awaits_copies(&self) -> bool {
        let mut shards = self.copies_wanted.iter().zip(&self.copied);
        shards.any(|(wanted, upto)| wanted.load(Ordering::Acquire) > upto.load(Ordering::Acquire))
    }

    pub(crate) fn sync_at_once_until(&self, monotonic_ms: u64) {
        self.syncs_at_once_until_ms.store(monotonic_ms, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn syncs_at_once(&self, monotonic_ms: u64) -> bool {
        monotonic_ms < self.syncs_at_once_until_ms.load(Ordering::Relaxed)
    }

    pub(crate) fn note_sync(&self) {
        self.syncs.fetch_add(1, Ordering::Release);
    }

    pub fn syncs(&self) -> u64 {
        self.syncs.load(Ordering::Acquire)
    }
}

/// A table's word and bit in `async_tables`.
fn bit_of(table: TableId) -> (usize, u64) {
    (table.0 as usize / 64, 1 << (table.0 % 64))
}

fn zeros(count: u16) -> Box<[AtomicU64]> {
    (0..count).map(|_| AtomicU64::new(0)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_acknowledgement_concerns_only_the_shards_that_it_moves() {
        let published = Published::new(3);
        let set = |level, lacks, acknowledged| published.set_acknowledged(level, lacks, acknowledged);
        assert!(set(1, false, &[0, 0, 0]).is_none(), "another level");
        assert_eq!(set(1, false, &[0, 7, 9]).as_deref(), Some(&[ShardId(1), ShardId(2)][..]));
        assert_eq!(set(1, false, &[0, 7, 9]).as_deref(), Some(&[][..]));
        assert!(set(1, true, &[0, 7, 9]).is_none(), "all cores refuse writes");
    }

    #[test]
    fn a_table_needs_replicas_unless_it_is_known_not_to() {
        let published = Published::new(1);
        let are_async =
            |configured| [0, 1, 65, 1 << 20].map(|of| published.is_async(TableId(of), configured));
        assert_eq!((are_async(0), are_async(1)), ([true; 4], [false; 4]), "outside a cluster");
        published.set_tables_level(1);
        published.set_async_tables([TableId(65)]);
        assert_eq!((are_async(0), are_async(1)), ([true, false, true, false], [false, false, true, false]));
        published.set_async_tables([]);
        assert_eq!((are_async(1), published.has_async_tables(1)), ([false; 4], false));
    }

    #[test]
    fn only_a_record_that_needs_replicas_wakes_a_thread_that_waits_for_one() {
        let (published, shard) = (Published::new(1), ShardId(0));
        published.await_unconfirmed();
        assert!(!published.publish(shard, Lsn(1), 0));
        published.set_needs_replicas(shard, Lsn(2));
        assert!(published.publish(shard, Lsn(2), 0));
        published.set_acknowledged(1, false, &[2]);
        assert!(!published.publish(shard, Lsn(3), 0));
    }
}
