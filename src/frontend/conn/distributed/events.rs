//! Where the rest of a core calls the distributed transactions: in each turn, and with requests of other threads.

use super::{participant, prepared, scope};
use crate::conn::core::Core;
use haypile_base::knobs::Knob;
use haypile_base::limits;
use haypile_base::slot::set::TableSlots;
use haypile_engine::scheduler::messages::{CoreResponse, Requester};
use std::sync::Arc;

/// Polls the tasks that have been woken. Returns whether there were any.
#[inline]
pub(crate) fn run_tasks(core: &mut Core) -> bool {
    core.distributed.has_work() && poll_all(core)
}

fn poll_all(core: &mut Core) -> bool {
    core.owner.end_batches();
    for _ in 0..Knob::MessagesPerTurn.lower(limits::MESSAGES_PER_TURN_MAX) {
        for session in std::mem::take(&mut core.distributed.sessions.unserved) {
            core.distributed.tasks.spawn(participant::serve(session));
        }
        if !scope::poll_next(core) {
            break;
        }
    }
    true
}

/// Takes `CoreRequest::RecoverTransactions`.
pub(crate) fn recover(core: &mut Core, from: Requester, slots: Arc<TableSlots>) {
    core.distributed.tasks.spawn(async move {
        let damaged = prepared::recover(slots).await;
        scope::with_core(|core| core.owner.context.respond(from, CoreResponse::Unrecovered(damaged)));
    });
}

/// Takes `CoreRequest::AbortTransaction`.
pub(crate) fn abort(core: &Core, id: u64) -> CoreResponse {
    match core.distributed.sessions.get(id) {
        Some(session) if session.state.borrow().is_deciding => {
            CoreResponse::Failed("it is being decided".into())
        }
        session => {
            session.into_iter().for_each(|session| session.abandon());
            CoreResponse::Done
        }
    }
}
