//! Lanes: the queues that carry owned messages from one core to another. There is one bounded, lock-free,
//! single-producer queue for every ordered pair of cores, and order is kept per pair.
//!
//! This module does not wake cores: `flush` reports which ones to wake. A receiver is only sure to see a message after
//! it has been woken (see `doorbell` for the protocol against lost wake-ups).
//!
//! When a lane is full, messages are queued in the sender's memory, so sending never blocks and two cores cannot wait
//! for each other. The sender must keep that queue bounded: while [`Lanes::congested`] is true for a core, it starts no
//! more work for that core. While [`Lanes::any_congested`] is true it must not sleep, because a receiver that drains a
//! lane does not wake the sender.

use rtrb::{Consumer, Producer, RingBuffer};
use std::collections::VecDeque;

/// Creates the lanes of all cores at once.
pub struct Mesh;

/// One core's ends of its lanes. Cores are numbered from 0.
pub struct Lanes<T> {
    core: usize,
    outgoing: Vec<Option<Outgoing<T>>>,
    incoming: Vec<Option<Consumer<T>>>,
    /// The outgoing lanes that `flush` has to look at. So it takes no time for the others.
    unflushed: Vec<usize>,
    /// The number of outgoing lanes that are congested.
    congested: usize,
    /// The incoming lanes from which `receive_counted` takes messages, and how many from each.
    counted: Vec<(usize, usize)>,
    /// The lane with which the next `receive` starts, so that a busy core does not starve the others.
    first: usize,
}

struct Outgoing<T> {
    lane: Producer<T>,
    overflow: VecDeque<T>,
    /// Messages were put into the lane since its receiver was last woken.
    unannounced: bool,
}

impl Mesh {
    /// Lanes for `cores` cores, each lane holding `capacity` messages; element `n` belongs to core `n`.
    #[allow(clippy::new_ret_no_self)]
    pub fn new<T: Send>(cores: usize, capacity: usize) -> Vec<Lanes<T>> {
        assert!(capacity > 0, "a lane holds at least one message");
        let mut all: Vec<Lanes<T>> = (0..cores)
            .map(|core| Lanes {
                core,
                outgoing: Vec::new(),
                incoming: Vec::new(),
                unflushed: Vec::new(),
                congested: 0,
                counted: Vec::new(),
                first: 0,
            })
            .collect();
        for from in 0..cores {
            for to in 0..cores {
                let (outgoing, incoming) = (from != to)
                    .then(|| RingBuffer::new(capacity))
                    .map(|(lane, end)| {
                        (Outgoing { lane, overflow: VecDeque::new(), unannounced: false }, end)
                    })
                    .unzip();
                all[from].outgoing.push(outgoing);
                all[to].incoming.push(incoming);
            }
        }
        all
    }
}

impl<T: Send> Lanes<T> {
    /// The core that these lanes belong to.
    pub fn core(&self) -> usize {
        self.core
    }

    /// Queues `message` for core `to`, which sees it after the next [`flush`](Self::flush) at the latest.
    #[inline]
    pub fn send(&mut self, to: usize, message: T) {
        let out = self.outgoing[to].as_mut().expect("a core does not send to itself");
        if !out.overflow.is_empty() {
            return out.overflow.push_back(message);
        }
        if !out.unannounced {
            self.unflushed.push(to);
        }
        if out.lane.is_full() {
            self.congested += 1;
            return out.overflow.push_back(message);
        }
        out.push(message);
    }

    /// Whether the lane to `to` is full and messages wait on this side. False for the core itself.
    pub fn congested(&self, to: usize) -> bool {
        self.outgoing[to].as_ref().is_some_and(|out| !out.overflow.is_empty())
    }

    /// Whether `to` has received all that was sent to it.
    pub fn is_empty(&self, to: usize) -> bool {
        let is_empty = |out: &Outgoing<T>| out.lane.slots() == out.lane.buffer().capacity();
        self.outgoing[to].as_ref().is_none_or(|out| out.overflow.is_empty() && is_empty(out))
    }

    pub fn any_congested(&self) -> bool {
        self.congested > 0
    }

    /// The number of messages that wait on this side for capacity in the lane to `to`.
    pub fn overflow_len(&self, to: usize) -> usize {
        self.outgoing[to].as_ref().map_or(0, |out| out.overflow.len())
    }

    /// Moves waiting messages into lanes that have capacity, then calls `wake` once for each core that has new messages
    /// since the last flush.
    pub fn flush(&mut self, mut wake: impl FnMut(usize)) {
        self.unflushed.retain(|&to| {
            let out = self.outgoing[to].as_mut().expect("something was sent on it");
            if !out.overflow.is_empty() {
                out.refill();
                self.congested -= usize::from(out.overflow.is_empty());
            }
            if std::mem::take(&mut out.unannounced) {
                wake(to);
            }
            !out.overflow.is_empty()
        });
    }

    /// Whether any message waits for this core. To be checked before it sleeps.
    pub fn waiting(&self) -> bool {
        self.incoming.iter().flatten().any(|lane| !lane.is_empty())
    }

    pub fn waiting_from(&self, from: usize) -> bool {
        self.incoming[from].as_ref().is_some_and(|lane| !lane.is_empty())
    }

    /// Passes up to `limit` messages of each lane to `take(from, message)`; returns their number.
    pub fn receive(&mut self, limit: usize, take: impl FnMut(usize, T)) -> usize {
        self.count_waiting(limit);
        self.receive_counted(take)
    }

    /// Counts up to `limit` messages of each lane; returns their number.
    pub fn count_waiting(&mut self, limit: usize) -> usize {
        self.counted.clear();
        for (from, lane) in self.incoming.iter().enumerate() {
            if let Some(lane) = lane.as_ref().filter(|lane| !lane.is_empty()) {
                self.counted.push((from, lane.slots().min(limit)));
            }
        }
        self.counted.iter().map(|(_, count)| count).sum()
    }

    /// Like `receive`, but leaves the messages that have come since `count_waiting`.
    pub fn receive_counted(&mut self, mut take: impl FnMut(usize, T)) -> usize {
        let (before, from_first) =
            self.counted.split_at(self.counted.partition_point(|of| of.0 < self.first));
        let mut taken = 0;
        for &(from, count) in from_first.iter().chain(before) {
            let lane = self.incoming[from].as_mut().expect("it has messages");
            for _ in 0..count {
                let Ok(message) = lane.pop() else { unreachable!("only this side takes from the lane") };
                take(from, message);
            }
            taken += count;
        }
        self.counted.clear();
        self.first = (self.first + 1) % self.incoming.len().max(1);
        taken
    }
}

impl<T> Outgoing<T> {
    #[inline]
    fn push(&mut self, message: T) {
        assert!(self.lane.push(message).is_ok(), "only this side fills the lane, and it was not full");
        self.unannounced = true;
    }

    fn refill(&mut self) {
        while !self.lane.is_full() {
            let Some(message) = self.overflow.pop_front() else { break };
            self.push(message);
        }
        if self.overflow.is_empty() {
            // There is one for each pair of cores, so none keeps what a burst has needed.
            self.overflow = VecDeque::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn one_wake_per_peer_and_flush() {
        let mut mesh = Mesh::new::<u32>(3, 4);
        for n in 0..3 {
            mesh[0].send(1, n);
        }
        mesh[0].send(2, 9);
        let mut woken = Vec::new();
        mesh[0].flush(|to| woken.push(to));
        mesh[0].flush(|to| woken.push(to));
        assert_eq!(woken, [1, 2]);
        assert!(mesh[1].waiting() && mesh[2].waiting() && !mesh[0].waiting());
    }

    #[test]
    fn receive_is_bounded_per_lane() {
        let mut mesh = Mesh::new::<u32>(3, 8);
        for n in 0..5 {
            mesh[1].send(0, n);
            mesh[2].send(0, 10 + n);
        }
        let mut got = Vec::new();
        assert_eq!(mesh[0].receive(2, |from, n| got.push((from, n))), 4);
        assert_eq!(got, [(1, 0), (1, 1), (2, 10), (2, 11)]);
    }

    #[test]
    #[should_panic(expected = "does not send to itself")]
    fn a_core_has_no_lane_to_itself() {
        Mesh::new::<u32>(2, 1)[0].send(0, 1);
    }

    proptest! {
        /// For any interleaving of sends, flushes and receives, nothing is lost, duplicated or reordered, and
        /// a core with unread messages has been woken since they entered the lane.
        #[test]
        fn order_is_kept_through_overflow(capacity in 1usize..5, steps in prop::collection::vec(0u8..4, 1..200)) {
            let mut mesh = Mesh::new::<u32>(2, capacity);
            let (mut sent, mut got, mut woken) = (0, Vec::new(), false);
            for step in steps {
                match step {
                    0 | 1 => {
                        mesh[0].send(1, sent);
                        sent += 1;
                    }
                    2 => {
                        mesh[0].flush(|_| woken = true);
                        prop_assert!(woken || !mesh[1].waiting());
                    }
                    _ => {
                        mesh[1].receive(2, |_, n| got.push(n));
                        woken = woken && mesh[1].waiting();
                    }
                }
            }
            while mesh[0].any_congested() || mesh[1].waiting() {
                mesh[0].flush(|_| {});
                mesh[1].receive(2, |_, n| got.push(n));
            }
            prop_assert_eq!(got, (0..sent).collect::<Vec<_>>());
        }
    }
}
