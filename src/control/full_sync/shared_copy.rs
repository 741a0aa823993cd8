//! Connects the thread that reads a snapshot with the replicas that receive it, through a shared
//! `CopySchedule`.
//!
//! The reading thread waits while one member's queue is full. Members do not wait for each other.

use super::schedule::{CopySchedule, MemberId, Taken};
use haypile_base::limits::REPLICA_TICK;
use haypile_base::util::locked;
use haypile_engine::scheduler::messages::SlotPosition;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Instant;
use tokio::sync::Notify;

/// State shared by both sides.
pub struct SharedCopy<P> {
    /// A panic cannot leave a half-made change.
    schedule: Mutex<CopySchedule<P>>,
    /// A member has taken a piece, or has left.
    taken: Condvar,
    /// A piece was added, or the copy has ended.
    came: Notify,
}

impl<P: Clone> SharedCopy<P> {
    /// `eviction`: the last piece for a member that held up others for too long.
    pub fn new(eviction: P) -> Arc<SharedCopy<P>> {
        let schedule = Mutex::new(CopySchedule::new(Instant::now(), eviction));
        Arc::new(SharedCopy { schedule, taken: Condvar::new(), came: Notify::new() })
    }

    /// Adds a member. Returns its slots in the order in which they are going to be read. None if the copy is
    /// over.
    pub fn join(self: &Arc<Self>, slots: Vec<SlotPosition>) -> Option<(Consumer<P>, Vec<SlotPosition>)> {
        let (id, slots) = locked(&self.schedule).join(slots)?;
        Some((Consumer { copy: self.clone(), id }, slots))
    }
}

/// The reading side. Dropping it ends the copy.
pub struct Producer<P: Clone>(pub Arc<SharedCopy<P>>);

impl<P: Clone> Producer<P> {
    /// Moves on to the next slot. None if no member wants another one.
    pub fn next_slot(&self) -> Option<SlotPosition> {
        locked(&self.0.schedule).next_slot()
    }

    /// Passes a piece of the slot to all members that want it, as soon as their queues have capacity. False
    /// if there are none.
    pub fn give(&self, piece: &P) -> bool {
        let mut schedule = locked(&self.0.schedule);
        schedule.update_held_up(Instant::now());
        while !schedule.has_capacity() {
            let waited = self.0.taken.wait_timeout(schedule, REPLICA_TICK);
            (schedule, _) = waited.unwrap_or_else(PoisonError::into_inner);
            schedule.update_held_up(Instant::now());
        }
        let given = schedule.give(piece);
        drop(schedule);
        self.0.came.notify_waiters();
        given
    }

    /// Ends the copy with an error: `last` is the last piece for all members that want more.
    pub fn fail(self, last: &P) {
        locked(&self.0.schedule).end(Some(last));
    }
}

impl<P: Clone> Drop for Producer<P> {
    fn drop(&mut self) {
        locked(&self.0.schedule).end(None);
        self.0.came.notify_waiters();
    }
}

/// The receiving side: one member.
pub struct Consumer<P: Clone> {
    copy: Arc<SharedCopy<P>>,
    id: MemberId,
}

impl<P: Clone> Consumer<P> {
    /// The next piece. None after the last one.
    pub async fn next(&mut self) -> Option<P> {
        loop {
            let came = self.copy.came.notified();
            let taken = locked(&self.copy.schedule).take(self.id);
            match taken {
                Taken::Piece(piece) => {
                    self.copy.taken.notify_one();
                    return Some(piece);
                }
                Taken::NotYet => came.await,
                Taken::End => return None,
            }
        }
    }
}

impl<P: Clone> Drop for Consumer<P> {
    fn drop(&mut self) {
        locked(&self.copy.schedule).leave(self.id);
        self.copy.taken.notify_one();
    }
}
