//! Messages that may leave their core only when a shard's log has got far enough: when it is replicable, or
//! acknowledgeable to clients, up to their LSN.

use super::context::Context;
use super::messages::Message;
use crate::shard::invariants::is_sampled;
use crate::shard::state::Shard;
use haypile_base::slot::CoreId;
use haypile_storage::binlog::Lsn;
use std::collections::VecDeque;

type Queue = VecDeque<(Lsn, CoreId, Message)>;

/// The messages that wait for one shard's log, each queue in the order of LSNs.
#[derive(Default)]
pub struct HeldMessages {
    /// Messages that wait until the log satisfies the `appendfsync` policy.
    replicable: Queue,
    /// Messages that wait until a write may be acknowledged to its client: with `consensus-level`, also for replicas.
    acknowledgeable: Queue,
    /// Messages that wait until the log is stable, and a majority of each replica group has it.
    copied: Queue,
}

impl HeldMessages {
    /// Ignores the messages in `copied`: their replicas may be gone for good, and the core could then never stop.
    pub fn is_empty(&self) -> bool {
        self.replicable.is_empty() && self.acknowledgeable.is_empty()
    }

    /// `end` is the last LSN of the log.
    pub(super) fn check(&self, end: Lsn) {
        for queue in [&self.replicable, &self.acknowledgeable, &self.copied] {
            let lsns = queue.iter().map(|(lsn, ..)| *lsn).chain([end]);
            assert!(
                !is_sampled(queue.len()) || lsns.is_sorted(),
                "messages wait in order, for records that exist"
            );
        }
    }

    /// Sends a message once the shard's log is replicable up to `lsn`.
    pub fn send_when_replicable(
        &mut self,
        shard: &Shard,
        (to, message): (CoreId, Message),
        lsn: Lsn,
        context: &mut Context,
    ) {
        let upto = shard.replicable(context.clock.monotonic_ms());
        send(&mut context.outgoing, &mut self.replicable, upto, (lsn, to, message));
    }

    /// Sends a message that leads to a client's reply, once the record at `lsn` is acknowledgeable.
    pub fn send_when_acknowledgeable(
        &mut self,
        shard: &Shard,
        (to, message): (CoreId, Message),
        lsn: Lsn,
        context: &mut Context,
    ) {
        let upto = shard.acknowledgeable(context.clock.monotonic_ms());
        send(&mut context.outgoing, &mut self.acknowledgeable, upto, (lsn, to, message));
    }

    /// Sends a message at the end of the first turn in which the log is stable up to `lsn`, its end, and in a
    /// cluster copied.
    pub fn send_when_copied(&mut self, (to, message): (CoreId, Message), lsn: Lsn) {
        self.copied.push_back((lsn, to, message));
    }

    pub fn has_copied(&self, shard: &Shard, context: &Context) -> bool {
        let copied =
            || if context.map.own().is_some() { context.published.copied(shard.id) } else { Lsn(u64::MAX) };
        let upto = || shard.stable.upto().min(copied());
        self.copied.front().is_some_and(|(lsn, ..)| *lsn <= upto())
    }

    /// Removes all messages, because the log will get no further.
    pub fn take_all(&mut self) -> impl Iterator<Item = (CoreId, Message)> {
        let all =
            self.replicable.drain(..).chain(self.acknowledgeable.drain(..)).chain(self.copied.drain(..));
        all.map(|(_, to, message)| (to, message))
    }

    /// Sends the messages whose LSN has been reached.
    pub fn send_ready(&mut self, shard: &Shard, context: &mut Context) {
        while self.has_copied(shard, context) {
            context.outgoing.extend(self.copied.pop_front().map(|(_, to, message)| (to, message)));
        }
        if self.is_empty() {
            return;
        }
        let monotonic_ms = context.clock.monotonic_ms();
        for (queue, upto) in [
            (&mut self.replicable, shard.replicable(monotonic_ms)),
            (&mut self.acknowledgeable, shard.acknowledgeable(monotonic_ms)),
        ] {
            let ready = queue.partition_point(|(lsn, ..)| *lsn <= upto);
            context.outgoing.extend(queue.drain(..ready).map(|(_, to, message)| (to, message)));
        }
    }
}

fn send(
    outgoing: &mut Vec<(CoreId, Message)>,
    queue: &mut Queue,
    upto: Lsn,
    (lsn, to, message): (Lsn, CoreId, Message),
) {
    if lsn <= upto {
        outgoing.push((to, message));
    } else {
        // The answer to a read waits for the last write of its key, which may be older than what already waits.
        let at = queue.partition_point(|(other, ..)| *other <= lsn);
        queue.insert(at, (lsn, to, message));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_waits_for_an_older_record_goes_first_and_takes_nothing_with_it() {
        let (mut outgoing, mut queue) = (Vec::new(), Queue::new());
        for (conn, lsn) in [(1, 7), (2, 9), (3, 5), (4, 9), (5, 4), (6, 7)] {
            send(&mut outgoing, &mut queue, Lsn(4), (Lsn(lsn), CoreId(0), Message::Barrier { ticket: conn }));
        }
        assert!(matches!(outgoing[..], [(_, Message::Barrier { ticket: 5 })]));
        let waiting = queue.iter().map(|(lsn, _, message)| match message {
            Message::Barrier { ticket } => (lsn.0, *ticket),
            _ => unreachable!("only these were sent"),
        });
        assert_eq!(waiting.collect::<Vec<_>>(), [(5, 3), (7, 1), (7, 6), (9, 2), (9, 4)]);
    }
}
