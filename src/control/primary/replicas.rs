//! The attached replicas and change captures, and everything that depends on how far they are: WAIT,
//! `consensus-level`, and the retention of the logs.

use super::attached::{AttachedReplica, AttachedReplicas};
use super::audit::Unacknowledged;
use super::for_backups::ForBackups;
use super::log_tail::{LogTail, LogTails};
use super::log_times::LogTimes;
use super::lost_slots::LostSlots;
pub use super::quorum::ClusterCopies;
use super::quorum::Quorum;
use super::replica_list::ReplicaList;
use super::sending::{Awaited, Ends, Sending};
use super::waits::{Wait, Waits};
use crate::common::cores::Cores;
use crate::full_sync::copies::SharedCopies;
use haypile_base::clock::steady_ms;
use haypile_base::error::ClientError;
use haypile_base::invariant;
use haypile_base::knobs;
use haypile_base::limits;
use haypile_base::node_id::NodeId;
use haypile_base::slot::ShardId;
use haypile_base::slot::assignment::Assignment;
use haypile_base::slot::set::{self, TableSlots};
use haypile_cluster::map::FIRST;
use haypile_engine::scheduler::messages::{LogEnd, Replicate};
use haypile_storage::binlog::Lsn;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// How many replicas have subscribed since the start, and how many copies were begun for them.
#[derive(Default)]
pub struct Counts {
    full_syncs: Cell<u64>,
    partial_syncs: Cell<u64>,
    copies_begun: Cell<u64>,
    copies_joined: Cell<u64>,
}

impl Counts {
    /// Counts a replica that has subscribed.
    pub fn note_sync(&self, with_copies: bool) {
        let syncs = if with_copies { &self.full_syncs } else { &self.partial_syncs };
        syncs.update(|syncs| syncs + 1);
    }

    /// Counts a copy. `joined`: it joined a copy that was already being read.
    pub fn note_copy(&self, joined: bool) {
        self.copies_begun.update(|copies| copies + 1);
        self.copies_joined.update(|copies| copies + u64::from(joined));
    }
}

pub struct Replicas {
    cores: Rc<Cores>,
    attached: RefCell<AttachedReplicas>,
    quorum: RefCell<Quorum>,
    /// In a cluster: the quorum for distributed transactions.
    majority: RefCell<Quorum>,
    /// The slots that do not count for `majority`.
    without_majority: RefCell<TableSlots>,
    /// None if this node is in no cluster, or has no map yet.
    counted: RefCell<Option<ClusterCopies>>,
    /// In a cluster: since when too few replicas have been accepting this node's writes.
    lacks_since: Cell<Option<Instant>>,
    waits: RefCell<Waits>,
    sending: RefCell<Sending>,
    log_times: RefCell<LogTimes>,
    /// `Published::own_records` at the last check.
    written: Cell<u64>,
    /// `Cores::offset` at the last check.
    seen: Cell<u64>,
    /// How many more times the logs are checked by timer.
    timed_checks: Cell<u8>,
    /// By shard: the LSN from which its log is retained, and how much beyond the settings.
    retained: RefCell<Vec<(Option<Lsn>, u64)>>,
    /// By shard: the newest segment in which a link has found damage. No replica may begin with it or with an
    /// older one.
    pub damaged: RefCell<Vec<PathBuf>>,
    /// By replica: the damaged slots of which it has needed a copy (`link/offers.rs`).
    pub(super) uncopyable: RefCell<BTreeMap<NodeId, TableSlots>>,
    /// A move of slots to another shard needs this log from here on.
    needed_by_move: Cell<Option<(ShardId, Lsn)>>,
    pub(crate) for_backups: RefCell<ForBackups>,
    /// No link sends this log beyond this LSN (`hold.rs`).
    held: Cell<Option<(ShardId, Lsn)>>,
    /// The cached tails of the logs, by shard. They exist from when a second replica attaches until the last
    /// has left, since a single replica would gain nothing from them.
    pub log_tails: RefCell<Option<LogTails>>,
    /// Copies of shards that are being read for replicas.
    pub copies: SharedCopies,
    pub listed: ReplicaList,
    pub lost: LostSlots,
    pub counts: Counts,
    pub(super) unacknowledged: RefCell<Unacknowledged>,
}

impl Replicas {
    pub fn new(cores: Rc<Cores>) -> Replicas {
        let node = &cores.node;
        Replicas {
            retained: RefCell::new(vec![(None, 0); node.logs.len()]),
            uncopyable: RefCell::default(),
            damaged: RefCell::new(vec![PathBuf::new(); node.logs.len()]),
            listed: ReplicaList::new(&node.data_dir),
            lost: LostSlots::new(&node.data_dir, node.cluster.is_some()),
            attached: RefCell::default(),
            quorum: RefCell::default(),
            majority: RefCell::new(Quorum::of_majority()),
            without_majority: RefCell::default(),
            counted: RefCell::default(),
            lacks_since: Cell::default(),
            waits: RefCell::default(),
            sending: RefCell::new(Sending::new(Instant::now())),
            log_times: RefCell::default(),
            written: Cell::default(),
            seen: Cell::default(),
            timed_checks: Cell::default(),
            needed_by_move: Cell::default(),
            for_backups: RefCell::default(),
            held: Cell::default(),
            log_tails: RefCell::default(),
            copies: SharedCopies::default(),
            counts: Counts::default(),
            unacknowledged: RefCell::default(),
            cores,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.attached.borrow().is_empty()
    }

    pub fn count(&self) -> usize {
        self.attached.borrow().len()
    }

    /// The links may send the shard's log up to this LSN.
    pub fn sendable_upto(&self, shard: ShardId) -> Lsn {
        let published = self.cores.published_upto(shard);
        self.held.get().filter(|(held, _)| *held == shard).map_or(published, |(_, upto)| upto.min(published))
    }

    pub fn is_held(&self) -> bool {
        self.held.get().is_some()
    }

    pub(super) fn set_held(&self, held: Option<(ShardId, Lsn)>) {
        self.held.set(held);
        self.attached.borrow().iter().for_each(|(_, of)| of.growth.notify_one());
    }

    /// The attached haypile replicas, without change captures and Redis replicas.
    pub fn nodes(&self) -> Vec<AttachedReplica> {
        self.attached.borrow().nodes().map(|(_, attached)| attached.clone()).collect()
    }

    /// The replicas that are alive and have applied everything up to these LSNs.
    pub fn with(&self, upto: &[LogEnd]) -> Vec<AttachedReplica> {
        self.attached.borrow().with(upto)
    }

    /// Whether a link must end, because `end_links` was called or the same replica has a newer link, so that
    /// this one is half open.
    pub fn is_ended(&self, ticket: u64) -> bool {
        self.attached.borrow().get(ticket).is_none()
    }

    /// Forgets the earlier links of this replica.
    pub fn replace_older(&self, ticket: u64, attached: &AttachedReplica) {
        self.attached.borrow_mut().replace_older(ticket, attached);
    }

    /// Ends the links to all replicas, but not those to change captures. Returns how many there were.
    pub fn end_links(&self) -> u64 {
        let attached = self.attached.borrow();
        let links: Vec<u64> =
            attached.iter().filter(|(_, of)| !of.is_capture).map(|(ticket, _)| ticket).collect();
        drop(attached);
        links.iter().for_each(|ticket| self.forget(*ticket));
        links.len() as u64
    }

    /// Stores what a link reports about its replica.
    pub fn note(&self, ticket: u64, attached: AttachedReplica) {
        let (has_all, slots) = (attached.has_all, attached.slots.clone());
        let online = attached.facts.online;
        let before = self.attached.borrow_mut().put(ticket, attached);
        if self.attached.borrow().len() > 1 {
            let tails = || self.cores.node.logs.iter().map(|dir| LogTail::new(dir.clone()).into()).collect();
            self.log_tails.borrow_mut().get_or_insert_with(tails);
        }
        let has_changed = before.as_ref().is_none_or(|before| before.facts.online != online);
        if before.is_some_and(|before| (before.has_all, before.slots) == (has_all, slots)) {
            self.update_quorum();
        } else {
            self.regroup();
        }
        self.changed();
        if has_changed {
            self.show();
        }
    }

    pub fn forget(&self, ticket: u64) {
        self.attached.borrow_mut().remove(ticket);
        self.note_left();
        if self.is_empty() {
            *self.log_tails.borrow_mut() = None;
        }
        self.regroup();
        self.changed();
        self.show();
    }

    fn changed(&self) {
        let wants_side_messages =
            self.attached.borrow().iter().any(|(_, attached)| attached.wants_side_messages);
        self.cores.published.set_relays(wants_side_messages);
        if self.sending.borrow().is_under_way() {
            self.note_growth();
        } else {
            self.await_growth();
            self.check_waits();
        }
    }

    /// Must be called when the slots that this node writes, or those of a replica, have changed.
    pub fn regroup(&self) {
        if knobs::are_on() {
            self.unacknowledged.borrow_mut().restart(&self.cores);
        }
        // No replica has the slots of a failed disk, and the other slots must not wait for one.
        let own = self.cores.node.assigned().map(|assigned| self.cores.without_failed(assigned.own()));
        self.quorum.borrow_mut().first = Some(self.cores.config().consensus_level as usize);
        if let Some(copies) = &*self.counted.borrow() {
            let counted = own.as_ref().map(|own| set::without(own, &self.without_majority.borrow()));
            self.majority.borrow_mut().regroup(counted, &self.attached.borrow(), Some(copies));
        }
        self.quorum.borrow_mut().regroup(own, &self.attached.borrow(), self.counted.borrow().as_ref());
        self.update_quorum();
    }

    /// In a cluster: lets distributed transactions go on without these slots, and refuses those that use them.
    pub(crate) fn set_without_majority(&self, slots: TableSlots) {
        let before = self.without_majority.replace(slots.clone());
        if before == slots {
            return;
        }
        // The cores must know of a slot for as long as it does not count.
        let published = &self.cores.published.without_majority;
        published.set(set::union(&before, &slots).into());
        self.majority.borrow_mut().forget_reached();
        self.regroup();
        published.set(slots.into());
    }

    /// Slots that cores may write while roles change, whatever these say. Their copies count at once.
    pub fn expect_to_write(&self, slots: TableSlots) {
        self.majority.borrow_mut().expected.clone_from(&slots);
        self.quorum.borrow_mut().expected = slots;
        self.regroup();
    }

    /// In a cluster: sets which nodes have copies. `others` are the slots of other primaries. If this node
    /// still writes some of those, an old acknowledgement of a new member must not count, because that member
    /// may have rewound those records since.
    pub fn set_copies(&self, mut copies: ClusterCopies, others: &TableSlots) {
        if let Some(before) = &*self.counted.borrow() {
            let own = self.cores.node.assigned().as_deref().map(Assignment::own).unwrap_or_default();
            for written in [&own, &self.quorum.borrow().expected] {
                copies.keep(before, &set::common(written, others));
            }
        }
        self.cores
            .published
            .set_first_needs_replicas(copies.levels.get(&FIRST).is_some_and(|level| *level > 0));
        let levels = copies.levels.iter().filter(|(table, _)| **table != FIRST);
        self.cores.published.set_async_tables(levels.filter(|(_, level)| **level == 0).map(|(of, _)| *of));
        *self.counted.borrow_mut() = Some(copies);
        self.regroup();
    }

    /// In a cluster: notes the LSN of this node's first record as the primary of some slots.
    pub fn note_opened(&self, shard: ShardId, lsn: u64) {
        self.quorum.borrow_mut().open(shard, lsn);
        self.majority.borrow_mut().open(shard, lsn);
        self.update_quorum();
    }

    /// Computes the acknowledged LSNs, and wakes the cores for which they have changed.
    pub fn update_quorum(&self) {
        let level = self.cores.consensus_level();
        if self.counted.borrow().is_some() {
            self.update_majority(level == 0);
        }
        let reached = self.quorum.borrow_mut().update(level, &self.attached.borrow(), self.cores.shards());
        let Some((lacks, acknowledged)) = reached else { return };
        let is_written =
            |(shard, lsn): (_, &u64)| *lsn == u64::MAX || *lsn <= self.cores.published_upto(shard).0;
        invariant!(
            self.cores.shards().zip(&acknowledged).all(is_written),
            "a quorum does not count for records that are yet to be written: {acknowledged:?}"
        );
        // In a cluster, writes wait for replicas to come back or for a new primary. They are refused only
        // after a while, because no election happens while the replicas are alive but accept no records. Replicas
        // with full disks need their last space for deletions, so then other writes are refused at once.
        let is_in_cluster = self.counted.borrow().is_some();
        let counts = |link: &AttachedReplica| link.facts.online || link.takes_deletions();
        let takes_deletions =
            lacks && is_in_cluster && self.quorum.borrow().has_enough(&self.attached.borrow(), counts);
        self.cores.published.set_quorum_for_deletions(takes_deletions);
        let refuses = !is_in_cluster || self.has_lacked_for_long(lacks) || takes_deletions;
        match self.cores.published.set_acknowledged(level, lacks && refuses, &acknowledged) {
            Some(shards) => self.cores.ring_owners(&shards),
            None => self.cores.ring(),
        }
    }

    fn update_majority(&self, counts_durable: bool) {
        let (cores, mut majority) = (&self.cores, self.majority.borrow_mut());
        majority.counts_durable = counts_durable;
        let reached = majority.update(u32::MAX, &self.attached.borrow(), cores.shards());
        for (shard, upto) in cores.shards().zip(reached.into_iter().flat_map(|(_, all)| all)) {
            if cores.published.set_copied(shard, Lsn(upto)) {
                cores.ring_owners(&[shard]);
            }
        }
    }

    /// `lacks` says whether too few replicas are accepting this node's writes.
    fn has_lacked_for_long(&self, lacks: bool) -> bool {
        let since = lacks.then(|| self.lacks_since.get().unwrap_or_else(Instant::now));
        self.lacks_since.set(since);
        since.is_some_and(|since| since.elapsed() >= Duration::from_millis(limits::FORWARD_WAIT_MS))
    }

    /// Notifies the links that should send more now. Most records are sent at intervals. Those that a client
    /// waits for are sent at once, or as soon as the previous ones are acknowledged. Records that came from
    /// other nodes are never urgent: in a cluster each node tells all others how far its log is, although
    /// most of it does not concern them.
    pub fn note_growth(&self) {
        self.check_growth();
        // The cores do not signal what they wrote meanwhile, unless this thread had said that it waits. One
        // more check must be enough, because the links need to run. The main loop checks again before it
        // sleeps, or wakes soon.
        if self.has_unseen_growth() {
            self.check_growth();
        }
    }

    fn check_growth(&self) {
        // Read the offset first, so that anything written meanwhile is seen the next time.
        self.seen.set(self.cores.offset());
        let written = self.cores.published.own_records();
        let end = |shard| LogEnd { shard, lsn: self.cores.published_upto(shard).0 };
        let upto: Vec<LogEnd> = self.cores.shards().map(end).collect();
        self.check_waits();
        let awaits_copies = self.cores.published.awaits_copies();
        let awaited = match self.is_waited_for() {
            true => Awaited::All,
            false if awaits_copies => Awaited::Enough,
            false if self.written.get() != written && self.waits_for_own() => Awaited::Enough,
            false => Awaited::NoReplica,
        };
        let mut sending = self.sending.borrow_mut();
        let has_grown = sending.lacks(&upto);
        let attached = self.attached.borrow();
        let ends = Ends { upto: &upto, own: written };
        let quorum = if awaits_copies { &self.majority } else { &self.quorum };
        let due = sending.links_to_notify(Instant::now(), &ends, awaited, &attached, &quorum.borrow());
        due.iter().filter_map(|ticket| attached.get(*ticket)).for_each(|of| of.growth.notify_one());
        sending.check();
        invariant!(awaited != Awaited::All || !sending.lacks(&upto), "no record is held back from WAIT");
        let is_held = has_grown && due.is_empty() && sending.holds();
        if !is_held {
            self.written.set(written);
        }
        let is_urgent = awaited != Awaited::NoReplica && !sending.lacks(&upto);
        drop((sending, attached));
        // Once the logs have stopped growing, the cores wake this thread again, and one more timed check finds what they
        // wrote before they knew that.
        let timed_checks = match has_grown {
            _ if is_urgent || self.is_empty() => 0,
            true => 2,
            false => self.timed_checks.get().saturating_sub(1),
        };
        self.timed_checks.set(timed_checks);
        invariant!(
            timed_checks > 0 || self.is_empty() || !self.sending.borrow().lacks(&upto),
            "a timer sends the records that are held back"
        );
        self.await_growth();
    }

    /// Whether a log has grown since `note_growth`, for which the cores would have woken this thread if it had slept.
    pub fn has_unseen_growth(&self) -> bool {
        self.cores.published.is_growth_awaited() && self.cores.offset() != self.seen.get()
    }

    /// Whether clients that write here wait for replicas. Where some tables need none, the cores say whether any
    /// client does, so that the records of those tables are sent in batches.
    fn waits_for_own(&self) -> bool {
        let published = &self.cores.published;
        let has_async_tables = || published.has_async_tables(self.cores.config().consensus_level);
        self.cores.consensus_level() > 0 && (published.has_unconfirmed() || !has_async_tables())
    }

    /// Asks the cores to wake this thread when they write, unless it checks the logs on a timer or at the
    /// next acknowledgement.
    fn await_growth(&self) {
        let sending = self.sending.borrow();
        let published = &self.cores.published;
        if self.is_empty() || sending.is_under_way() {
            published.await_growth(u64::MAX);
        } else if self.timed_checks.get() < 2 || self.waits_for_own() {
            published.await_growth(sending.batch_ends_at());
        } else if let Some(own_records) = sending.at_once_from() {
            published.await_growth(own_records);
        } else if self.cores.consensus_level() > 0 {
            published.await_unconfirmed();
        } else {
            published.await_growth(u64::MAX);
        }
    }

    /// How long this thread may sleep, at most `usual`.
    pub fn idle_time(&self, usual: Duration) -> Duration {
        let sending = self.sending.borrow();
        if sending.is_under_way() {
            return limits::REPLICA_ACK_WAIT;
        }
        if sending.batch_ends_at() > 0 {
            // The runtime's timers end with its next millisecond.
            return Duration::from_micros(1);
        }
        if self.timed_checks.get() > 0 {
            return limits::REPLICA_BATCH_INTERVAL;
        }
        let soonest = self.waits.borrow().soonest_ms();
        let wait = soonest.map(|until_ms| Duration::from_millis(until_ms.saturating_sub(steady_ms())));
        wait.map_or(usual, |wait| wait.min(usual))
    }

    /// Answers a client in WAIT once enough replicas have its writes.
    pub fn wait(self: &Rc<Self>, wait: Wait) {
        self.waits.borrow_mut().add(&self.cores, &self.attached.borrow(), wait);
        self.sync_for_waits();
        // Some replicas may not have been sent the client's writes yet.
        self.note_growth();
    }

    /// Answers a client in WAIT at once.
    pub fn stop_waiting(&self, client: u64, error: Option<ClientError>) {
        self.waits.borrow_mut().stop(&self.cores, &self.attached.borrow(), client, error);
    }

    pub fn end_late_waits(&self) {
        self.waits.borrow_mut().end_late(&self.cores, &self.attached.borrow());
    }

    /// Lets all clients go without a reply, as the process stops.
    pub fn end_waits(&self) {
        self.waits.borrow_mut().end_all(&self.cores);
    }

    /// Whether a client waits for replicas.
    pub fn is_waited_for(&self) -> bool {
        !self.waits.borrow().is_empty()
    }

    pub fn check_waits(&self) {
        self.waits.borrow_mut().check(&self.cores, &self.attached.borrow());
    }

    /// Syncs the logs at once while a client in WAITAOF waits for that, instead of within a second.
    fn sync_for_waits(self: &Rc<Self>) {
        if !self.waits.borrow_mut().begins_to_sync(&self.cores) {
            return;
        }
        let replicas = self.clone();
        tokio::task::spawn_local(async move {
            loop {
                replicas.cores.sync_logs().await;
                replicas.check_waits();
                let mut waits = replicas.waits.borrow_mut();
                waits.syncs = false;
                if !waits.begins_to_sync(&replicas.cores) {
                    return;
                }
            }
        });
    }

    /// A move of slots to another shard needs this log from this LSN on. None ends that.
    pub fn keep_for_move(&self, from: Option<(ShardId, Lsn)>) {
        self.needed_by_move.set(from);
    }

    /// Tells the shards from which LSN on to retain their logs, for replicas, moves of slots and backups.
    pub fn retain_logs(&self) {
        for shard in self.cores.shards() {
            let by_move = self.needed_by_move.get().filter(|(of, _)| *of == shard).map(|(_, from)| from);
            let by_backup = self.for_backups.borrow().needs(shard);
            let backlog_bytes = by_backup.map_or(0, |_| self.cores.config().archive_backlog_bytes)
                / self.cores.shards().count() as u64;
            let from = self.attached.borrow().needs(shard).into_iter().chain(by_move).chain(by_backup).min();
            let wanted = (from, self.attached.borrow().extra_log_bytes().max(backlog_bytes));
            if std::mem::replace(&mut self.retained.borrow_mut()[usize::from(shard.0)], wanted) != wanted {
                let (from, room) = (from.map(|from| from.0), wanted.1);
                self.cores.ask(0, shard, Replicate::HoldLog { from, room });
            }
        }
    }

    /// A replica has left. It stays listed until this node has synced everything that the replica can have.
    pub fn note_left(&self) {
        let cores = &self.cores;
        self.listed.note_left(cores.shards().map(|shard| (shard, cores.published_upto(shard))).collect());
    }

    /// Takes replicas that have left off the list. After a disk has failed they stay, since only they may have its keys.
    /// They also stay while the node is loading: none is attached then, and the next start may have to ask them again.
    fn tidy_list(self: &Rc<Self>) {
        if self.cores.published.disks.failed_count() > 0
            || self.cores.published.is_loading()
            || !self.listed.may_tidy(|shard, end| self.cores.stable_lsns.upto(shard) >= end)
        {
            return;
        }
        let replicas = self.clone();
        tokio::task::spawn_local(async move {
            let attached =
                || replicas.nodes().iter().map(|of| crate::primary::replica_list::peer(&of.facts)).collect();
            replicas.listed.tidy(attached).await;
        });
    }

    /// Tells the cores how many replicas keep up, for `min-replicas-to-write`.
    pub fn count_good(&self) {
        let good = self.cores.config().max_lag_ms().map(|max_lag_ms| {
            let steady_ms = steady_ms();
            let is_good = |of: &AttachedReplica| of.has_all && of.facts.is_good(steady_ms, max_lag_ms);
            self.attached.borrow().iter().filter(|(_, attached)| is_good(attached)).count() as u32
        });
        self.cores.published.set_good_replicas(good);
    }

    pub fn tick(self: &Rc<Self>) {
        if knobs::are_on() {
            self.unacknowledged.borrow_mut().log_acknowledged(&self.cores);
        }
        self.count_good();
        if self.lacks_since.get().is_some() {
            self.update_quorum();
        }
        self.retain_logs();
        self.tidy_list();
        self.show();
    }

    fn show(&self) {
        let attached = self.attached.borrow();
        let (mut times, ends) = (
            self.log_times.borrow_mut(),
            self.cores.shards().map(|of| self.cores.published_upto(of)).collect(),
        );
        let now_ms = steady_ms();
        times.note(now_ms, ends);
        let lag_ms = |applied: &[Lsn]| times.lag_ms(now_ms, applied);
        let (replicas, captures) =
            (attached.facts_of(|of| !of.is_capture, lag_ms), attached.facts_of(|of| of.is_capture, lag_ms));
        times.forget_before(
            now_ms - replicas.iter().chain(&captures).map(|of| of.behind_ms).max().unwrap_or(0),
        );
        let Counts { full_syncs, partial_syncs, copies_begun, copies_joined } = &self.counts;
        self.cores.status.change(|status| {
            (status.followers, status.captures) = (replicas, captures);
            (status.full_syncs, status.partial_syncs) = (full_syncs.get(), partial_syncs.get());
            (status.copies_begun, status.copies_joined) = (copies_begun.get(), copies_joined.get());
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::testing::{cores, own_slots, write_slots};
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    #[test]
    fn a_node_that_joins_under_another_primary_acknowledges_nothing_here() {
        let dir = tempfile::tempdir().unwrap();
        let (replicas, joining) = (Replicas::new(cores(dir.path())), [b'd'; 40]);
        write_slots(&replicas.cores);
        replicas.cores.published.publish(ShardId(0), Lsn(50), 0);
        let copies = |node| ClusterCopies { nodes: [(node, own_slots())].into(), ..ClusterCopies::default() };
        replicas.set_copies(copies([b'b'; 40]), &TableSlots::new());
        let (node, slots) = (Some(joining), Some(Arc::new(own_slots())));
        replicas
            .note(1, AttachedReplica { node, slots, applied: vec![Lsn(50)], ..AttachedReplica::default() });
        let acknowledged = || replicas.cores.published.acknowledged(ShardId(0), 1);
        replicas.set_copies(copies(joining), &own_slots());
        assert_eq!(acknowledged(), Some(Lsn::ZERO));
        replicas.set_copies(copies(joining), &TableSlots::new());
        assert_eq!(acknowledged(), Some(Lsn(50)), "under this node it does");
    }

    #[test]
    fn logs_that_always_grow_do_not_keep_the_thread_from_its_links() {
        let dir = tempfile::tempdir().unwrap();
        let replicas = Replicas::new(cores(dir.path()));
        let published = replicas.cores.published.clone();
        // Clients wait for replicas, but there is only a capture, which never counts.
        published.set_tables_level(1);
        replicas.note(
            1,
            AttachedReplica { is_capture: true, applied: vec![Lsn::ZERO], ..AttachedReplica::default() },
        );
        let (began, ends) = (Instant::now(), Arc::new(AtomicBool::new(false)));
        let is_over = ends.clone();
        let writing = std::thread::spawn(move || {
            let goes_on = |_: &u64| !is_over.load(Ordering::Relaxed) && began.elapsed().as_secs() < 10;
            for lsn in (1..).take_while(goes_on) {
                published.publish(ShardId(0), Lsn(lsn), 0);
            }
        });
        // Another thread may take the writer's CPU, which would also end an endless check.
        (0..10_000).for_each(|_| replicas.note_growth());
        ends.store(true, Ordering::Relaxed);
        writing.join().unwrap();
        assert!(began.elapsed().as_secs() < 10);
    }
}
