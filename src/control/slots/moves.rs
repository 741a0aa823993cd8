//! The state of moves of slots, to other nodes and between the shards of this one. There is one move at a
//! time. `steps.rs` has its steps, and `to_node.rs` and `to_shard.rs` carry them out.

use super::change::{Change, Changes};
use super::digest::Digests;
use super::progress::Progress;
use super::roles::Roles;
use super::to_node::ToNode;
use super::to_shard::ToShard;
use crate::common::cores::Cores;
use crate::primary::replicas::Replicas;
use haypile_base::limits;
use haypile_base::node_id::NodeId;
use haypile_base::slot::assignment::{Assignment, Peer};
use haypile_base::slot::set::{self, SlotSet};
use haypile_base::slot::{ShardId, TableId};
use std::cell::{Cell, OnceCell};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Instant;

/// What a move needs from the cluster, whose map decides who owns slots. `cluster::Cluster` implements it.
pub trait ClusterControl {
    /// # Errors
    /// Why the other node cannot become the primary of these slots, if that is known in advance.
    fn may_hand_over(&self, slots: (TableId, &SlotSet), to: &NodeId) -> Result<(), String>;

    /// Whether this node has the only copy of one of these slots.
    fn has_only_copy(&self, slots: (TableId, &SlotSet)) -> bool;

    /// Moves slots by a placement request. The map then names the new copy before it is made, so the target
    /// keeps it whatever happens. No other change may be under way on this node.
    fn move_copies<'r>(
        self: Rc<Self>,
        slots: (TableId, &'r SlotSet),
        to: &'r Peer,
    ) -> Pin<Box<dyn Future<Output = Result<(), String>> + 'r>>;

    /// Cancels the request of `move_copies`.
    fn keep_copies<'r>(
        self: Rc<Self>,
        slots: (TableId, &'r SlotSet),
    ) -> Pin<Box<dyn Future<Output = Result<(), String>> + 'r>>;

    /// Makes another node the primary of slots that this node leads. They must be paused, and the other node
    /// must have caught up.
    fn hand_over<'r>(
        self: Rc<Self>,
        slots: (TableId, &'r SlotSet),
        to: &'r NodeId,
    ) -> Pin<Box<dyn Future<Output = Result<(), MoveFailure>> + 'r>>;

    /// Must be called after `hand_over`, before the slots are resumed. It recomputes the lease, in case this
    /// node still has them.
    fn end_hand_over(&self);

    /// Notes that an operator has chosen the shard of these slots, so the node no longer moves them by
    /// itself.
    fn leave_to_operator<'r>(
        self: Rc<Self>,
        slots: &'r SlotSet,
    ) -> Pin<Box<dyn Future<Output = Result<(), String>> + 'r>>;

    /// The roles of this node according to the newest map.
    fn roles(&self) -> Assignment;
}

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
pub(crate) trait Move {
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

async fn run(slots: &mut impl Move, progress: &Progress) -> Result<(), String> {
    let moved = copy_and_hand_over(slots, progress).await;
    if let Err(MoveFailure::Before(_)) = moved {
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

pub(crate) async fn cancelled(progress: &Progress) {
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

/// Moves of slots. There is only one at a time.
pub struct Moves {
    pub(crate) cores: Rc<Cores>,
    pub(crate) replicas: Rc<Replicas>,
    pub changes: Rc<Changes>,
    pub digests: Digests,
    pub(crate) progress: Progress,
    /// Slots are moving between shards.
    between_shards: Cell<bool>,
    /// In a cluster only.
    pub cluster: OnceCell<Rc<dyn ClusterControl>>,
}

impl Moves {
    pub fn new(cores: Rc<Cores>, followers: Rc<Replicas>, changes: Rc<Changes>) -> Moves {
        Moves {
            digests: Digests::new(cores.clone()),
            cores,
            replicas: followers,
            changes,
            progress: Progress::default(),
            between_shards: Cell::default(),
            cluster: OnceCell::new(),
        }
    }

    /// Whether slots are moving between shards. Meanwhile this node must not become a replica, and keys could
    /// be counted twice.
    pub fn are_between_shards(&self) -> bool {
        self.between_shards.get()
    }

    /// Requests that the current move be cancelled. False if there is none.
    pub fn cancel(&self) -> bool {
        self.progress.cancel()
    }

    /// Whether a move has begun and not ended. One that waits for copies at another node holds no `Change` meanwhile.
    pub fn is_running(&self) -> bool {
        self.progress.is_running()
    }

    /// The current or last move, as lines of `name:value`.
    pub fn shown(&self) -> String {
        self.progress.shown()
    }

    /// Moves slots, of which this node must be the primary, to another node.
    ///
    /// # Errors
    /// Why they could not be moved.
    pub async fn to_node(
        &self,
        change: &Change,
        roles: &Roles,
        (table, slots): (TableId, SlotSet),
        peer: Peer,
    ) -> Result<(), String> {
        self.begin(Some(table), &slots, peer.to_string());
        let moved = match ToNode::connect(self, change, roles, (table, slots.clone()), peer).await {
            Ok(mut moving) => run(&mut moving, &self.progress).await,
            Err(why) => Err(why),
        };
        self.end(&slots, moved)
    }

    /// Like `to_node`, for slots of which this node has the only copy in a cluster. No change may be under
    /// way.
    ///
    /// # Errors
    /// Why they could not be moved.
    pub async fn with_copies(
        &self,
        registry: &Rc<dyn ClusterControl>,
        (table, slots): (TableId, &SlotSet),
        to: &Peer,
    ) -> Result<(), String> {
        self.begin(Some(table), slots, to.to_string());
        self.progress.note_stage("copy");
        let moved = tokio::select! {
            moved = registry.clone().move_copies((table, slots), to) => moved,
            () = cancelled(&self.progress) => {
                let kept = registry.clone().keep_copies((table, slots)).await;
                kept.and_then(|()| Err("it was cancelled".into()))
            }
        };
        self.end(slots, moved)
    }

    /// Moves slots of every table to another shard, from one source shard at a time. `roles` is needed if
    /// this node is a replica of some of them.
    ///
    /// # Errors
    /// Why not all of them were moved.
    pub async fn to_shard(
        &self,
        change: &Change,
        roles: Option<&Roles>,
        slots: &SlotSet,
        to: ShardId,
    ) -> Result<(), String> {
        let map = self.cores.node.map();
        let mut by_shard: BTreeMap<ShardId, SlotSet> = BTreeMap::new();
        for slot in slots.iter().filter(|slot| map.shard_of(**slot) != to) {
            by_shard.entry(map.shard_of(*slot)).or_default().insert(*slot);
        }
        self.begin(None, slots, format!("shard {}", to.0));
        self.between_shards.set(true);
        let mut moved = Ok(());
        for (from, slots) in by_shard {
            moved = run(&mut ToShard::new(self, change, roles, (from, to), slots), &self.progress).await;
            if moved.is_err() {
                break;
            }
        }
        self.between_shards.set(false);
        self.end(slots, moved)
    }

    fn begin(&self, table: Option<TableId>, slots: &SlotSet, to: String) {
        tracing::info!(table = table.map(|table| table.0), slots = set::shown(slots), to, "moving slots");
        self.progress.begin(table, slots.clone(), to);
    }

    fn end(&self, slots: &SlotSet, moved: Result<(), String>) -> Result<(), String> {
        let slots = set::shown(slots);
        match &moved {
            Ok(()) => tracing::info!(slots, "slots moved"),
            Err(why) => tracing::warn!(slots, why, "slots not moved"),
        }
        self.progress.end(moved.as_ref().err());
        moved
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A move whose comparison never ends.
    struct Endless<'p> {
        progress: &'p Progress,
        resumed: u32,
    }

    impl Move for Endless<'_> {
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
            assert!(self.progress.cancel(), "it is under way");
            std::future::pending().await
        }

        async fn hand_over(&mut self) -> Result<(), MoveFailure> {
            unreachable!("it was cancelled before")
        }

        async fn clean_up(&mut self, moved: Result<(), MoveFailure>) -> Result<(), String> {
            moved.map_err(|(MoveFailure::Before(why) | MoveFailure::Unknown(why))| why)
        }
    }

    #[test]
    fn a_move_is_cancelled_while_data_is_compared() {
        let progress = Progress::default();
        progress.begin(None, SlotSet::new(), "there".into());
        let mut slots = Endless { progress: &progress, resumed: 0 };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("it is made");
        assert_eq!(runtime.block_on(run(&mut slots, &progress)), Err("it was cancelled".into()));
        assert_eq!(slots.resumed, 2, "after the snapshots, and at the end");
    }
}
