//! Where the rest of a core calls the distributed transactions: in each turn, and with requests of other threads.

use super::{participant, prepared};
use crate::conn::core::Core;
use crate::conn::scope;
use haypile_base::knobs::Knob;
use haypile_base::limits;
use haypile_base::slot::set::TableSlots;
use haypile_engine::scheduler::messages::{CoreResponse, Requester};
use std::sync::Arc;

/// Polls the tasks that have been woken. Returns whether there were any.
#[inline]
pub(crate) fn run_tasks(core: &mut Core) -> bool {
    core.has_woken_tasks() && poll_all(core)
}

fn poll_all(core: &mut Core) -> bool {
    core.owner.end_batches();
    for _ in 0..Knob::MessagesPerTurn.lower(limits::MESSAGES_PER_TURN_MAX) {
        for session in std::mem::take(&mut core.distributed.sessions.unserved) {
            core.tasks.spawn(participant::serve(session));
        }
        if !scope::poll_next(core) {
            break;
        }
    }
    true
}

/// Takes `CoreRequest::RecoverTransactions`.
pub(crate) fn recover(core: &mut Core, from: Requester, slots: Arc<TableSlots>) {
    scope::after(core, prepared::recover(slots), move |core, damaged| {
        core.owner.context.respond(from, CoreResponse::Unrecovered(damaged));
    });
}
