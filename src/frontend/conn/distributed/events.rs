//! Where the rest of a core calls the distributed transactions: in each turn, and with requests of other threads.

use super::{participant, prepared};
use crate::conn::core::Core;
use crate::conn::scope;
use crate::conn::tasks::Tasks;
use haypile_base::knobs::Knob;
use haypile_base::limits;
use haypile_base::slot::set::TableSlots;
use haypile_engine::scheduler::messages::{CoreResponse, Requester};
use std::sync::Arc;

/// Polls the tasks that have been woken, as far as they fit a turn.
pub(crate) fn run_tasks(core: &mut Core) {
    core.owner.end_batches();
    for _ in 0..Knob::MessagesPerTurn.lower(limits::MESSAGES_PER_TURN_MAX) {
        for session in std::mem::take(&mut core.distributed.sessions.unserved) {
            core.tasks.spawn(participant::serve(session));
        }
        if !scope::poll_next(core) {
            break;
        }
    }
}

/// Takes `CoreRequest::RecoverTransactions`.
pub(crate) fn recover(tasks: &mut Tasks, from: Requester, slots: Arc<TableSlots>) {
    scope::after(tasks, prepared::recover(slots), move |core, damaged| {
        core.owner.context.respond(from, CoreResponse::Unrecovered(damaged));
    });
}
