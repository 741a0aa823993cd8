//! Starts a command as a distributed transaction, and answers it. Some run in another way if that fails at a limit.

use crate::conn::client::connection::ConnIndex;
use crate::conn::client::pending::ReplyTicket;
use crate::conn::core::Core;
use crate::conn::distributed::coordinator::{coordinate, reply_without_running};
use crate::conn::distributed::latches;
use crate::conn::forward::routing::Routing;
use crate::conn::forward::spread;
use crate::conn::scope::with_core;
use crate::conn::transactions::messages::{too_large, too_slow};
use haypile_base::error::ClientError;
use haypile_base::resp::reply::Reply;
use haypile_commands::command::Group;
use haypile_commands::program;
use haypile_engine::routing::access::Verdict;
use haypile_engine::scheduler::messages::OwnedCall;

/// Starts a command whose reply has been reserved. No other command of its connection is under way.
pub(crate) fn start(core: &mut Core, ticket: ReplyTicket, mut call: OwnedCall) {
    core.connections.check_runs_alone(ticket);
    if may_find_keys(&call) {
        call = with_reach(&call, program::DISTRIBUTED);
        core.keep_script(ticket, &call);
    }
    if let Some(index) = core.connections.by_id(ticket.conn()) {
        // A pause waits for what the transaction writes on this node, not for the other nodes.
        core.connections[index].pending.note_runs_here(ticket.seq(), None);
    }
    core.owner.context.stats.distributed_transactions += 1;
    core.tasks.spawn(async move {
        let mut uses_others = false;
        let reply = coordinate(ticket, call.clone(), &mut uses_others).await;
        with_core(|core| match (reply, core.connections.by_id(ticket.conn())) {
            // Atomicity ends here. MSET, DEL and their like take any number of keys, so if one is too large for a
            // distributed transaction, each node runs its part by itself (`request/non_atomic.rs`).
            (Err(error), Some(index))
                if error == too_large() && spread::by_keys(call.command.spec.name).is_some() =>
            {
                match core.node.map.pause() {
                    None => core.plan_in_parts(index, ticket, call),
                    Some(_) => core.answer_ticket(ticket, ClientError::MOVING.into()),
                }
            }
            (Err(error), Some(index))
                if !uses_others
                    && may_run_here(&core.routing(index), &call, &error)
                    && latches::admit(core, &[], true, true).is_ok() =>
            {
                run_here(core, index, ticket, call);
            }
            (reply, _) => core.answer_ticket(ticket, reply.unwrap_or_else(Reply::Error)),
        });
    });
}

/// Whether this is a program that may use keys which it does not name.
fn may_find_keys(call: &OwnedCall) -> bool {
    let (args, spec) = (call.call().args, &call.command.spec);
    matches!(spec.group, Group::Scripting | Group::Transactions)
        && (program::may_run_again(&args, call.command) || spec.keys.go_beyond(&args))
}

/// The same program with another first byte of argument 1, such as `program::BEYOND`.
pub(crate) fn with_reach(call: &OwnedCall, reach: u8) -> OwnedCall {
    call.with(&[(1, [&[reach], &call.call().args.get(1)[1..]].concat().into())])
}

/// Whether a command was distributed only because its replicas differ, and has failed at a limit that commands with one
/// primary do not have.
fn may_run_here(routing: &Routing<'_>, call: &OwnedCall, error: &ClientError) -> bool {
    if routing.node.slot_copies.is_none()
        || ![too_large(), too_slow(), ClientError::NOT_LOCAL].contains(error)
    {
        return false;
    }
    let named = if may_find_keys(call) { with_reach(call, 0) } else { call.clone() };
    let judge = routing.judge().without_distributing();
    judge.verdict(&routing.node.map, call.table, &call.command.spec, &named.call().args) == Verdict::Serve
}

/// Runs a command without a two-phase commit.
fn run_here(core: &mut Core, index: ConnIndex, ticket: ReplyTicket, call: OwnedCall) {
    if let Some(reply) = reply_without_running(core, ticket, &call) {
        return core.answer_ticket(ticket, reply);
    }
    let connection = &mut core.connections[index];
    connection.pending.note_runs_here(ticket.seq(), Some(call.command.spec.name));
    connection.session.written.note_any();
    match may_find_keys(&call) {
        true => core.run_over_tables(index, ticket, with_reach(&call, program::BEYOND)),
        false => core.plan_in_parts(index, ticket, call),
    }
}
