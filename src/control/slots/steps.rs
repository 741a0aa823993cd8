//! The steps that every move of slots has: copy the slots while they are in use, compare the data of both
//! sides, and hand the slots over. The last two need a short pause each.

use super::progress::Progress;
use haypile_base::limits;
use std::time::Instant;

/// Why slots have not moved.
pub enum MoveFailure {
    /// The move failed before the slots changed hands.
    Before(String),
    /// The other side may own the slots now.
    Unknown(String),
}

impl From<String> for MoveFailure {
    fn from(why: String) -> MoveFailure {
        MoveFailure::Before(why)
    }
}

/// Slots on their way to another owner.
pub trait Move {
    /// Snapshots of both sides, from the same moment.
    type Snapshots;

    /// What, besides commands, may be too slow for a pause. It is named in the error.
    const SLOW: &'static str;

    /// Copies the slots while they are in use.
    async fn copy(&mut self) -> Result<(), String>;

    /// Waits until the other side lacks only the last records, and all shards respond. A shard that is
    /// ingesting a copy responds late, and during a pause clients would wait for it.
    async fn catch_up(&mut self) -> Result<(), String>;

    /// Lets no command begin on the slots, and waits until the other side has everything. Returns false if
    /// that takes too long.
    async fn pause(&mut self) -> Result<bool, String>;

    /// Lets commands on the slots continue here.
    async fn resume(&mut self);

    /// Called during a pause. None if a shard takes too long to provide its snapshot.
    async fn take_snapshots(&mut self) -> Option<Self::Snapshots>;

    /// Fails unless both sides have the same data. May take an hour, and is given up when the move is cancelled.
    async fn compare(&mut self, snapshots: Self::Snapshots) -> Result<(), String>;

    /// Makes the other side the owner, during a pause. The slots are not served here any more when this returns, unless
    /// it has failed before they changed hands.
    async fn hand_over(&mut self) -> Result<(), MoveFailure>;

    /// Removes what is left on the side that does not have the slots.
    ///
    /// # Errors
    /// Why they have not moved, or what could not be removed.
    async fn clean_up(&mut self, moved: Result<(), MoveFailure>) -> Result<(), String>;
}

/// Runs a move from its beginning to its clean-up.
pub async fn run(slots: &mut impl Move, progress: &Progress) -> Result<(), String> {
    let moved = copy_and_hand_over(slots, progress).await;
    // New roles end a pause, but a node of a cluster may have failed to write them. Then its lease keeps clients away.
    if moved.is_err() {
        slots.resume().await;
    }
    slots.clean_up(moved).await
}

async fn copy_and_hand_over(slots: &mut impl Move, progress: &Progress) -> Result<(), MoveFailure> {
    progress.note_stage("copy");
    slots.copy().await?;
    progress.note_stage("compare");
    let snapshots = snapshots(slots, progress).await?;
    tokio::select! {
        compared = slots.compare(snapshots) => compared?,
        () = cancelled(progress) => return Err("it was cancelled".to_owned().into()),
    }
    progress.note_stage("hand over");
    let began = pause(slots, progress).await?;
    let moved = slots.hand_over().await;
    progress.note_pause(began);
    moved
}

/// Completes when the move is cancelled.
pub async fn cancelled(progress: &Progress) {
    while !progress.is_cancelled() {
        tokio::time::sleep(limits::REPLICA_TICK).await;
    }
}

async fn snapshots<M: Move>(slots: &mut M, progress: &Progress) -> Result<M::Snapshots, String> {
    for _ in 0..limits::SLOT_HOLD_TRIES {
        let began = pause(slots, progress).await?;
        let taken = slots.take_snapshots().await;
        slots.resume().await;
        progress.note_pause(began);
        if let Some(snapshots) = taken {
            return Ok(snapshots);
        }
    }
    Err("a shard takes too long to be read".into())
}

/// Pauses the slots, with retries. Returns the time at which the pause began.
async fn pause<M: Move>(slots: &mut M, progress: &Progress) -> Result<Instant, String> {
    for _ in 0..limits::SLOT_HOLD_TRIES {
        slots.catch_up().await?;
        let began = Instant::now();
        let paused = slots.pause().await;
        if paused == Ok(true) {
            return Ok(began);
        }
        slots.resume().await;
        progress.note_pause(began);
        paused?;
        if tokio::time::timeout(limits::SLOT_HOLD_PAUSE, cancelled(progress)).await.is_ok() {
            return Err("it was cancelled".into());
        }
    }
    Err(format!("commands on these slots, or {}, take too long to end", M::SLOW))
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::slot::set::SlotSet;

    /// A move whose comparison is cancelled, or whose hand-over has an unknown outcome.
    struct Failing<'p> {
        progress: &'p Progress,
        resumed: u32,
        is_cancelled: bool,
    }

    impl Move for Failing<'_> {
        type Snapshots = ();

        const SLOW: &'static str = "nothing";

        async fn copy(&mut self) -> Result<(), String> {
            Ok(())
        }

        async fn catch_up(&mut self) -> Result<(), String> {
            Ok(())
        }

        async fn pause(&mut self) -> Result<bool, String> {
            Ok(true)
        }

        async fn resume(&mut self) {
            self.resumed += 1;
        }

        async fn take_snapshots(&mut self) -> Option<()> {
            Some(())
        }

        async fn compare(&mut self, (): ()) -> Result<(), String> {
            if !self.is_cancelled {
                return Ok(());
            }
            assert!(self.progress.cancel(), "it is under way");
            std::future::pending().await
        }

        async fn hand_over(&mut self) -> Result<(), MoveFailure> {
            Err(MoveFailure::Unknown("the disk fails".into()))
        }

        async fn clean_up(&mut self, moved: Result<(), MoveFailure>) -> Result<(), String> {
            moved.map_err(|(MoveFailure::Before(why) | MoveFailure::Unknown(why))| why)
        }
    }

    #[test]
    fn a_move_is_cancelled_while_data_is_compared() {
        let progress = Progress::default();
        progress.begin(None, SlotSet::new(), "there".into());
        let mut slots = Failing { progress: &progress, resumed: 0, is_cancelled: true };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("it is made");
        assert_eq!(runtime.block_on(run(&mut slots, &progress)), Err("it was cancelled".into()));
        assert_eq!(slots.resumed, 2, "after the snapshots, and at the end");
    }

    #[tokio::test]
    async fn slots_do_not_stay_paused_after_a_hand_over_with_an_unknown_outcome() {
        let progress = Progress::default();
        let mut slots = Failing { progress: &progress, resumed: 0, is_cancelled: false };
        assert_eq!(run(&mut slots, &progress).await, Err("the disk fails".into()));
        assert_eq!(slots.resumed, 2, "after the snapshots, and at the end");
    }
}
