//! Decides which replicas are sent new records at once, and which get them in batches. Sending a message and
//! handling its acknowledgement costs this thread and the core as much as dozens of records.

use super::attached::AttachedReplicas;
use super::quorum::Quorum;
use haypile_base::invariant;
use haypile_base::limits;
use haypile_engine::scheduler::messages::LogEnd;
use std::time::Instant;

/// Whose acknowledgements clients are waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Awaited {
    NoReplica,
    /// Those of as many replicas as the consensus level asks for.
    Enough,
    All,
}

/// How far the logs are.
pub struct Ends<'l> {
    pub upto: &'l [LogEnd],
    /// `Published::own_records`.
    pub own: u64,
}

/// If this many records are written before an acknowledgement arrives, most clients are not waiting for it.
const SEVERAL: u64 = 3;

pub struct Sending {
    /// Where the logs ended when all links were last notified. `notified` is when that was.
    upto: Vec<LogEnd>,
    notified: Instant,
    under_way: Option<UnderWay>,
    /// When records that clients wait for were last sent, and the number of own records at that time.
    left: (Instant, u64),
    /// The batch size: this many records are sent together, or whatever has come within `REPLICA_ACK_WAIT`.
    /// It stays 1 unless more records are written while an acknowledgement is pending. With a few clients
    /// that write one command at a time, all of them wait for it, and no batch could fill up.
    together: u64,
    /// The batch is sent when the number of own records reaches this. 0 if no batch is filling up.
    batch_ends_at: u64,
    /// Links of replicas that were slow to acknowledge urgent records, the most recent one last.
    slow: Vec<u64>,
    load: Load,
}

/// Counts the own records of each `REPLICA_BATCH_INTERVAL`.
struct Load {
    /// When the interval began, and the number of own records then.
    since: (Instant, u64),
    is_high: bool,
}

impl Load {
    fn update(&mut self, now: Instant, own: u64) {
        let intervals = now.duration_since(self.since.0).div_duration_f64(limits::REPLICA_BATCH_INTERVAL);
        let records = own.wrapping_sub(self.since.1).cast_signed() as f64;
        let is_high = records > limits::REPLICA_AT_ONCE_RECORDS as f64 * intervals.max(1.0);
        self.is_high |= is_high;
        if intervals >= 1.0 {
            *self = Load { since: (now, own), is_high };
        }
    }
}

/// Records that a client waits for, and the links whose acknowledgements are missing.
struct UnderWay {
    since: Instant,
    upto: Vec<LogEnd>,
    tickets: Vec<u64>,
}

impl Sending {
    pub fn new(now: Instant) -> Sending {
        let (upto, slow) = (Vec::new(), Vec::new());
        let load = Load { since: (now, 0), is_high: false };
        Sending {
            upto,
            notified: now,
            under_way: None,
            left: (now, 0),
            together: 1,
            batch_ends_at: 0,
            slow,
            load,
        }
    }

    pub(super) fn check(&self) {
        invariant!(
            !self.is_under_way() || self.batch_ends_at == 0,
            "records wait for an acknowledgement or for a batch, not both"
        );
        invariant!(
            self.under_way.as_ref().is_none_or(|of| !of.tickets.is_empty()),
            "records wait only for an acknowledgement that some replica owes"
        );
    }

    /// The number of own records from which all replicas are sent them at once. None under load.
    pub(super) fn at_once_from(&self) -> Option<u64> {
        (!self.load.is_high).then(|| self.left.1.wrapping_add(1))
    }

    /// Whether some link has not been notified of the logs up to here.
    pub fn lacks(&self, upto: &[LogEnd]) -> bool {
        self.upto != upto
    }

    /// Whether records that a client waits for were sent and are not acknowledged yet. Whatever is written
    /// meanwhile is sent in one batch when the acknowledgement arrives.
    pub fn is_under_way(&self) -> bool {
        self.under_way.is_some()
    }

    /// Whether records are held back for an acknowledgement or for a fuller batch. The caller must then check
    /// again soon.
    pub fn holds(&self) -> bool {
        self.is_under_way() || self.batch_ends_at > 0
    }

    pub fn batch_ends_at(&self) -> u64 {
        self.batch_ends_at
    }

    /// The links that should send the new records now.
    pub fn links_to_notify(
        &mut self,
        now: Instant,
        &Ends { upto, own }: &Ends<'_>,
        awaited: Awaited,
        attached: &AttachedReplicas,
        quorum: &Quorum,
    ) -> Vec<u64> {
        let was_under_way = self.is_under_way();
        let is_late = self.is_late(now, attached);
        let pending = own.wrapping_sub(self.left.1);
        if was_under_way && !self.is_under_way() && pending >= SEVERAL {
            self.together = (self.together + 1).min(limits::REPLICA_BATCH_RECORDS);
        }
        if now.duration_since(self.left.0) >= limits::REPLICA_ACK_WAIT {
            self.together = pending.clamp(1, self.together);
        }
        self.batch_ends_at = 0;
        self.load.update(now, own);
        if !self.lacks(upto) {
            return Vec::new();
        }
        let mut first = match awaited {
            Awaited::Enough => quorum.enough(attached, &self.slow),
            _ => Vec::new(),
        };
        // Links send whatever they find in the logs, so some may already have an acknowledgement for all of
        // it, and would get no other.
        first.retain(|ticket| owes_answer(attached, *ticket, upto));
        let is_idle = !self.load.is_high && pending.cast_signed() > 0 && !self.is_under_way();
        if is_late
            || is_idle
            || awaited == Awaited::All
            || now.duration_since(self.notified) >= limits::REPLICA_BATCH_INTERVAL
        {
            (self.upto, self.notified, self.left) = (upto.to_vec(), now, (now, own));
            self.under_way = UnderWay::new(now, upto, first);
            return attached.iter().map(|(ticket, _)| ticket).collect();
        }
        if self.is_under_way() || first.is_empty() {
            return Vec::new();
        }
        if (1..self.together).contains(&pending) {
            self.batch_ends_at = self.left.1.wrapping_add(self.together);
            return Vec::new();
        }
        self.left = (now, own);
        self.under_way = UnderWay::new(now, upto, first.clone());
        first
    }

    /// Whether a replica is too slow to acknowledge. If so, the others are preferred from now on.
    fn is_late(&mut self, now: Instant, attached: &AttachedReplicas) -> bool {
        let Some(UnderWay { since, upto, tickets }) = &mut self.under_way else { return false };
        tickets.retain(|ticket| owes_answer(attached, *ticket, upto));
        let is_late = !tickets.is_empty() && now.duration_since(*since) >= limits::REPLICA_ACK_WAIT;
        if is_late {
            self.slow.retain(|ticket| !tickets.contains(ticket) && attached.get(*ticket).is_some());
            self.slow.append(tickets);
        }
        if tickets.is_empty() {
            self.under_way = None;
        }
        is_late
    }
}

impl UnderWay {
    fn new(since: Instant, upto: &[LogEnd], tickets: Vec<u64>) -> Option<UnderWay> {
        (!tickets.is_empty()).then(|| UnderWay { since, upto: upto.to_vec(), tickets })
    }
}

/// Whether the replica of this link has not acknowledged everything up to here.
fn owes_answer(attached: &AttachedReplicas, ticket: u64, upto: &[LogEnd]) -> bool {
    !attached.get(ticket).is_some_and(|of| of.has_applied(upto))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::primary::attached::AttachedReplica;
    use haypile_base::slot::ShardId;
    use haypile_replication::protocol::status::ReplicaStatus;
    use haypile_storage::binlog::Lsn;
    use std::collections::VecDeque;
    use std::time::Duration;

    /// Replicas of all slots, whose links have the tickets 1, 2 and so on. Clients wait for `level` of them.
    struct Node {
        sending: Sending,
        quorum: Quorum,
        attached: AttachedReplicas,
        now: Instant,
        /// It counts as being under load, whatever is written.
        is_loaded: bool,
    }

    impl Node {
        fn new(replicas: u64, level: u32) -> Node {
            let now = Instant::now();
            let (sending, quorum) = (Sending::new(now), Quorum::default());
            let mut node =
                Node { sending, quorum, attached: AttachedReplicas::default(), now, is_loaded: true };
            (1..=replicas).for_each(|ticket| node.acknowledge(ticket, 0));
            node.quorum.regroup(None, &node.attached, None);
            node.quorum.update(level, &node.attached, std::iter::once(ShardId(0)));
            node
        }

        fn acknowledge(&mut self, ticket: u64, lsn: u64) {
            let facts = ReplicaStatus { online: true, ..ReplicaStatus::default() };
            let applied = vec![Lsn(lsn)];
            self.attached
                .put(ticket, AttachedReplica { facts, applied, has_all: true, ..AttachedReplica::default() });
        }

        /// This many microseconds later, the log ends here. Returns the links that are notified.
        fn after(&mut self, micros: u64, lsn: u64, awaited: Awaited) -> Vec<u64> {
            self.now += Duration::from_micros(micros);
            if self.is_loaded {
                self.sending.load = Load { since: (self.now, lsn), is_high: true };
            }
            let upto = [LogEnd { shard: ShardId(0), lsn }];
            let ends = Ends { upto: &upto, own: lsn };
            let mut due =
                self.sending.links_to_notify(self.now, &ends, awaited, &self.attached, &self.quorum);
            due.sort_unstable();
            due
        }
    }

    #[test]
    fn records_leave_in_batches_only_under_load() {
        let (mut node, mut lsns) = (Node { is_loaded: false, ..Node::new(2, 0) }, 1..);
        let mut sends = |every_us| {
            let is_sent = |lsn: &u64| node.after(every_us, *lsn, Awaited::NoReplica) == [1, 2];
            lsns.by_ref().take(1000).filter(is_sent).count()
        };
        assert_eq!(sends(300), 1000);
        assert!(sends(20) < 80);
        assert_eq!(sends(20), 5);
        assert!(sends(300) > 970);
    }

    #[test]
    fn what_a_client_waits_for_leaves_at_once_to_as_many_as_must_have_it() {
        let mut node = Node::new(3, 2);
        for lsn in 1..=39 {
            assert_eq!(node.after(100, lsn, Awaited::Enough), [1, 2]);
            (1..=2).for_each(|ticket| node.acknowledge(ticket, lsn));
        }
        assert_eq!(node.after(100, 40, Awaited::Enough), [1, 2, 3], "with all of four milliseconds");
        assert!(node.after(100, 41, Awaited::NoReplica).is_empty());
        assert_eq!(node.after(100, 42, Awaited::All), [1, 2, 3], "WAIT may want every replica");
        assert!(node.after(9_000, 42, Awaited::Enough).is_empty(), "they have been sent that");
    }

    #[test]
    fn what_is_written_until_the_answer_leaves_together() {
        let mut node = Node::new(3, 2);
        assert_eq!(node.after(100, 1, Awaited::Enough), [1, 2]);
        assert!(node.after(100, 2, Awaited::Enough).is_empty());
        node.acknowledge(1, 1);
        assert!(node.after(100, 3, Awaited::Enough).is_empty(), "one answer is missing");
        node.acknowledge(2, 1);
        assert_eq!(node.after(100, 3, Awaited::Enough), [1, 2]);
        (1..=2).for_each(|ticket| node.acknowledge(ticket, 3));
        assert!(node.after(100, 3, Awaited::NoReplica).is_empty());
        assert!(!node.sending.is_under_way(), "the next write need not wait");
    }

    /// Writes this many records, one every 100 microseconds, while each acknowledgement takes 300. Returns
    /// how often something was sent.
    fn busy(node: &mut Node, records: std::ops::RangeInclusive<u64>) -> usize {
        let mut answers = VecDeque::from([None; 3]);
        let mut left = 0;
        for lsn in records {
            if let Some(Some(lsn)) = answers.pop_front() {
                node.acknowledge(1, lsn);
            }
            let is_sent = !node.after(100, lsn, Awaited::Enough).is_empty();
            answers.push_back(is_sent.then_some(lsn));
            left += usize::from(is_sent);
        }
        left
    }

    #[test]
    fn where_much_is_written_it_leaves_together() {
        let mut node = Node::new(1, 1);
        busy(&mut node, 1..=100);
        let rounds = 400 / limits::REPLICA_BATCH_RECORDS as usize;
        assert!((rounds - 1..=rounds * 5 / 4).contains(&busy(&mut node, 101..=500)));
        // From now on, a single client writes one command at a time.
        let wait = limits::REPLICA_ACK_WAIT.as_micros() as u64;
        let mut waited = Vec::new();
        for lsn in 501..600 {
            node.acknowledge(1, lsn - 1);
            if node.after(100, lsn, Awaited::Enough).is_empty() {
                assert!(
                    node.sending.holds() && node.sending.batch_ends_at() > lsn,
                    "the thread checks again"
                );
                assert_eq!(node.after(wait, lsn, Awaited::Enough), [1]);
                waited.push(lsn);
            }
        }
        assert!((1..=2).contains(&waited.len()), "it takes a moment to notice: {waited:?}");
    }

    #[test]
    fn no_record_waits_for_an_acknowledgement_that_has_come() {
        let mut node = Node::new(2, 1);
        assert_eq!(node.after(100, 1, Awaited::Enough), [1]);
        // The second record was written before the link looked at the log, and left with the first.
        node.acknowledge(1, 2);
        assert!(node.after(100, 2, Awaited::Enough).is_empty());
        assert!(!node.sending.is_under_way(), "the next write need not wait");
        assert_eq!(node.after(100, 3, Awaited::Enough), [1]);
    }

    #[test]
    fn a_replica_that_does_not_answer_delays_few_writes() {
        let mut node = Node::new(2, 1);
        assert_eq!(node.after(100, 1, Awaited::Enough), [1]);
        assert!(node.sending.is_under_way(), "the thread must check again soon");
        assert_eq!(node.after(1_000, 2, Awaited::Enough), [1, 2]);
        for lsn in 3..9 {
            node.acknowledge(2, lsn - 1);
            assert_eq!(node.after(100, lsn, Awaited::Enough), [2]);
        }
        assert_eq!(node.after(1_000, 9, Awaited::Enough), [1, 2], "now the other one is slow");
        node.acknowledge(1, 9);
        assert_eq!(node.after(100, 10, Awaited::Enough), [1], "which has come back");
        node.attached.remove(1);
        assert_eq!(node.after(1_000, 10, Awaited::NoReplica), [2], "its link has ended");
        node.after(1_000, 10, Awaited::NoReplica);
        assert!(!node.sending.is_under_way(), "a silent replica causes no polling");
    }
}
