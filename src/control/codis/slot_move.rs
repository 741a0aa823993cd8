//! Moves a slot as a unit when both nodes are in sharding mode, which is much faster than key by key. The
//! Codis dashboard is told that keys are left until the slot has changed hands.

use super::own_keys::size_of;
use super::state::{MoveState, SlotMove, TableMoves};
use super::target::{MoveError, Target};
use crate::slots::orders::Refused;
use haypile_base::limits;
use haypile_base::slot::Slot;
use haypile_base::slot::assignment::Role;
use haypile_engine::scheduler::messages::{KeyMove, KeysToMove};
use haypile_io::peer::client::Value;
use std::time::Instant;
use tokio::time::timeout;

const NOT_SHARDED: &str = "slots of a node in sharding mode move only to nodes that are in it, too";

impl TableMoves {
    /// Returns the number of keys that have moved, and of those that are left. None if this node is not in
    /// sharding mode, so that keys must move one by one.
    pub(super) async fn move_slot(
        &self,
        state: &mut MoveState,
        plan: &KeyMove,
    ) -> Result<Option<(u64, u64)>, MoveError> {
        let Some(assigned) = self.cores.node.assigned() else { return Ok(None) };
        let names = match &plan.what {
            KeysToMove::Slot { slot, .. } => {
                return self.begin_or_wait(state, plan, *slot).await.map(Some);
            }
            KeysToMove::Keys(names) => names,
        };
        // The target can serve a key only once it has the entire slot, so the client waits until then.
        let began = Instant::now();
        let hash = assigned.hash_of(self.table, self.cores.node.hash);
        for name in names {
            loop {
                match self.begin_or_wait(state, plan, hash.slot_of(name)).await? {
                    (_, 0) => break,
                    _ if began.elapsed() >= plan.timeout => return Err(MoveError::Silent),
                    _ => {}
                }
            }
        }
        Ok(Some((names.len() as u64, 0)))
    }

    /// Begins to move a slot, or waits briefly for the move to end. Returns the number of keys that have
    /// moved, and of those that are left.
    async fn begin_or_wait(
        &self,
        state: &mut MoveState,
        plan: &KeyMove,
        slot: Slot,
    ) -> Result<(u64, u64), MoveError> {
        if state.slot_move.as_ref().is_none_or(|slot_move| slot_move.slot != slot) {
            let assigned = self.cores.node.assigned().expect("slots move as a whole in sharding mode");
            match assigned.role(self.table, slot) {
                Role::Primary => {}
                Role::Absent => return Ok((0, 0)),
                Role::Moved(to) if **to == plan.to => return Ok((0, 0)),
                Role::Moved(to) => return Err(MoveError::Here(format!("the slot has moved to {to}"))),
                Role::Follows(_) => {
                    return Err(MoveError::Here("this node is not the primary of the slot".into()));
                }
                Role::Leaving(peer) => {
                    return Err(MoveError::Here(format!(
                        "the slot is being moved to {peer}, which has not confirmed it"
                    )));
                }
            }
            self.connect(state, plan).await?;
            let there = state.there.as_mut().expect("it is connected");
            if !has_slots(there, self.table.0).await? {
                return Err(MoveError::Here(NOT_SHARDED.into()));
            }
            let keys = size_of(self, slot).await?;
            let (orders, table, peer, named) =
                (self.orders.clone(), self.table, plan.to.clone(), slot.0.to_string());
            let order = async move { orders.to_node(table, named.as_bytes(), peer).await };
            let done = tokio::task::spawn_local(order);
            state.slot_move = Some(SlotMove { slot, keys, done });
        }
        let SlotMove { keys, done, .. } = state.slot_move.as_mut().expect("begun above");
        let keys = *keys;
        let Ok(done) = timeout(limits::CODIS_CALL, done).await else {
            return Ok((0, keys.max(1)));
        };
        state.slot_move = None;
        match done {
            Ok(Ok(())) => Ok((keys, 0)),
            Ok(Err(refused)) => Err(MoveError::Here(describe(refused))),
            Err(error) => Err(MoveError::Here(error.to_string())),
        }
    }
}

/// The error text for the dashboard.
fn describe(refused: Refused) -> String {
    match refused {
        Refused::Busy => "other slots are being moved, retry later".into(),
        Refused::Unsettled(peer) => {
            format!("{peer} has not confirmed yet that it has taken over other slots")
        }
        Refused::NotMoved(why) | Refused::Failed(why) => format!("the slot has not moved: {why}"),
        _ => "this node is not the primary of the slot any more".into(),
    }
}

/// Whether the other node can take over a slot of this table.
async fn has_slots(there: &mut Target, table: u32) -> Result<bool, MoveError> {
    if !there.is_haypile {
        return Ok(false);
    }
    let reply = there.ask(&["PKCLUSTER", "INFO", "TABLE", &table.to_string()]).await?;
    Ok(matches!(reply, Value::Text(text) if !text.is_empty()))
}
