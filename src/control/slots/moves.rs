//! The state of moves of slots, to other nodes and between the shards of this one. There is one move at a
//! time. `steps.rs` has its steps, and `to_node.rs` and `to_shard.rs` carry them out.

use super::change::Changes;
use super::digest::Digests;
use super::progress::Progress;
use super::steps::{MoveFailure, cancelled};
use crate::common::cores::Cores;
use crate::primary::replicas::Replicas;
use haypile_base::node_id::NodeId;
use haypile_base::slot::TableId;
use haypile_base::slot::assignment::{Assignment, Peer};
use haypile_base::slot::set::{self, SlotSet};
use std::cell::{Cell, OnceCell};
use std::pin::Pin;
use std::rc::Rc;

pub type Outcome<'r, E> = Pin<Box<dyn Future<Output = Result<(), E>> + 'r>>;

/// What a move needs from the cluster, whose map decides who owns slots. `cluster::Cluster` implements it.
pub trait ClusterControl {
    /// # Errors
    /// Why the other node cannot become the primary of these slots, if that is known in advance.
    fn may_hand_over(&self, slots: (TableId, &SlotSet), to: &NodeId) -> Result<(), String>;

    /// Whether this node has the only copy of one of these slots.
    fn has_only_copy(&self, slots: (TableId, &SlotSet)) -> bool;

    /// Moves slots by a placement request. The map then names the new copy before it is made, so the target
    /// keeps it whatever happens. No other change may be under way on this node.
    fn move_copies<'r>(self: Rc<Self>, slots: (TableId, &'r SlotSet), to: &'r Peer) -> Outcome<'r, String>;

    /// Cancels the request of `move_copies`.
    fn keep_copies<'r>(self: Rc<Self>, slots: (TableId, &'r SlotSet)) -> Outcome<'r, String>;

    /// Makes another node the primary of slots that this node leads. They must be paused, and the other node
    /// must have caught up.
    fn hand_over<'r>(
        self: Rc<Self>,
        slots: (TableId, &'r SlotSet),
        to: &'r NodeId,
    ) -> Outcome<'r, MoveFailure>;

    /// Must be called after `hand_over`, before the slots are resumed. It recomputes the lease, in case this
    /// node still has them.
    fn end_hand_over(&self);

    /// Notes that an operator has chosen the shard of these slots, so the node no longer moves them by
    /// itself.
    fn leave_to_operator<'r>(self: Rc<Self>, slots: &'r SlotSet) -> Outcome<'r, String>;

    /// The roles of this node according to the newest map.
    fn roles(&self) -> Assignment;
}

/// Moves of slots. There is only one at a time.
pub struct Moves {
    pub(super) cores: Rc<Cores>,
    pub(super) replicas: Rc<Replicas>,
    pub changes: Rc<Changes>,
    pub digests: Digests,
    pub progress: Progress,
    /// Slots are moving between shards.
    pub(super) between_shards: Cell<bool>,
    /// In a cluster only.
    pub cluster: OnceCell<Rc<dyn ClusterControl>>,
}

impl Moves {
    pub fn new(cores: Rc<Cores>, replicas: Rc<Replicas>, changes: Rc<Changes>) -> Moves {
        Moves {
            digests: Digests::new(cores.clone()),
            cores,
            replicas,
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

    /// Like `to_node::run`, for slots of which this node has the only copy in a cluster. No change may be under
    /// way.
    ///
    /// # Errors
    /// Why they could not be moved.
    pub async fn with_copies(
        &self,
        cluster: &Rc<dyn ClusterControl>,
        (table, slots): (TableId, &SlotSet),
        to: &Peer,
    ) -> Result<(), String> {
        self.begin(Some(table), slots, to.to_string());
        self.progress.note_stage("copy");
        let moved = tokio::select! {
            moved = cluster.clone().move_copies((table, slots), to) => moved,
            () = cancelled(&self.progress) => {
                let kept = cluster.clone().keep_copies((table, slots)).await;
                kept.and_then(|()| Err("it was cancelled".into()))
            }
        };
        self.end(slots, moved)
    }

    pub(super) fn begin(&self, table: Option<TableId>, slots: &SlotSet, to: String) {
        tracing::info!(table = table.map(|table| table.0), slots = set::shown(slots), to, "moving slots");
        self.progress.begin(table, slots.clone(), to);
    }

    pub(super) fn end(&self, slots: &SlotSet, moved: Result<(), String>) -> Result<(), String> {
        let slots = set::shown(slots);
        match &moved {
            Ok(()) => tracing::info!(slots, "slots moved"),
            Err(why) => tracing::warn!(slots, why, "slots not moved"),
        }
        self.progress.end(moved.as_ref().err());
        moved
    }
}
