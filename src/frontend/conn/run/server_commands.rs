//! Runs a command about the connection or the server: decides whether it may start, calls its handler from
//! `admin`, and acts on the `Answer`.

use super::{codis_wrapper, missing_scripts};
use crate::conn::client::connection::{ConnIndex, Flow};
use crate::conn::client::counts;
use crate::conn::client::pending::ReplyOptions;
use crate::conn::core::Core;
use crate::conn::forward::server;
use crate::conn::stats::command_log::may_be_large;
use crate::request::session::ReplyMode;
use crate::request::{Answer, Ctx, FrontCommand, Run, redact};
use haypile_base::error::ClientError;
use haypile_base::metrics::recording::UsedKeys;
use haypile_base::metrics::slow::{LoggedArgs, Stage};
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_commands::command::{Keys, flag};
use haypile_engine::scheduler::messages::ClientId;

/// Starts a command, unless it has to wait.
pub(crate) fn start(
    core: &mut Core,
    index: ConnIndex,
    client: ClientId,
    command: &'static FrontCommand,
    args: &Args<'_>,
) -> Flow {
    if command.spec.name != "client" && core.holds_call(index, Run::Front(command), args) {
        return Flow::Blocked;
    }
    if command.spec.has(flag::WRITE) && core.gate(index).slots_paused {
        return Flow::Blocked;
    }
    if core.node.map.own().is_some()
        && let Some(outcome) = server::start(&mut core.forwarder(), index, &command.spec, args)
    {
        return core.take_outcome(outcome);
    }
    if command.spec.has(flag::WRITE) {
        core.connections[index].session.written.note_any();
    }
    let now_ms = core.owner.context.clock.now_ms();
    let connection = &core.connections[index];
    let waits = !connection.pending.is_empty();
    // WATCH sends requests to the cores of its keys, and must not overtake what the connection has
    // written there.
    let is_pure = command.spec.has(flag::LOOKS_ONLY)
        || command.spec.has(flag::FAST) && matches!(command.spec.keys, Keys::None);
    // A forwarded command may be retried, and would then run under the connection's new login.
    let logs_in = command.spec.has(flag::NO_AUTH) && !connection.forwarded.is_empty();
    if waits && (!is_pure || logs_in) {
        // The command may turn out to be a barrier. That is known only after it has run, and it must not
        // run twice.
        return Flow::Blocked;
    }
    if !core.node.config.cluster.is_empty()
        && missing_scripts::must_wait(&mut core.scripts, &mut core.tasks, connection, command.spec.name, args)
    {
        return Flow::Blocked;
    }
    let connection = &mut core.connections[index];
    let reply_mode = connection.session.reply_mode;
    let mut options = connection.take_reply_options();
    let heard = connection.session.hears();
    let mut ctx = Ctx { session: &mut connection.session, node: &mut core.node, now_ms };
    let answer = (command.run)(&mut ctx, args);
    if let Ok(Answer::Exec | Answer::Script(_) | Answer::Wrapped) = answer {
        connection.session.reply_mode = reply_mode;
    }
    match answer {
        Ok(Answer::Exec) => return core.exec(index, client),
        Ok(Answer::Script(called)) => return core.run_script(index, client, &called, args),
        Ok(Answer::Wrapped) => return codis_wrapper::run(core, index, client, args),
        _ => {}
    }
    // HELLO is answered in the protocol that it selects. CLIENT REPLY ON is answered, and RESET behind OFF.
    options.protocol = connection.session.protocol;
    let turns_on = match command.spec.name {
        "client" => args.is(1, "REPLY") && args.len() > 2 && args.is(2, "ON"),
        name => name == "reset" && reply_mode == ReplyMode::Off,
    };
    options.silent &= !turns_on;
    let (conn, hears) = (connection.id, connection.session.hears());
    core.stop_hearing(conn, heard, hears);
    // The handler has changed nothing yet, so it can run again when no slot is moving, or when the
    // commands before it are answered.
    let must_wait = match &answer {
        Ok(Answer::Publish(_)) => !core.pubsub.may_publish(&core.connections[index]),
        Ok(answer) => core.gate(index).slots_paused && answer.is_about_all_keys(),
        Err(_) => false,
    };
    if must_wait {
        // Restore the reply mode, so that a preceding CLIENT REPLY SKIP still applies when the command runs again.
        core.connections[index].session.reply_mode = reply_mode;
        return Flow::Blocked;
    }
    answered(core, index, command, args, options, answer)
}

/// Sends what a command about the connection or the server has answered, or continues it.
fn answered(
    core: &mut Core,
    index: ConnIndex,
    command: &'static FrontCommand,
    args: &Args<'_>,
    mut options: ReplyOptions,
    answer: Result<Answer, ClientError>,
) -> Flow {
    let word = |at| redact::shown(command.spec.name, args, at);
    let (reply, flow) = match answer {
        Err(error) => (Reply::Error(error), Flow::Next),
        Ok(Answer::Reply(reply)) => (reply, Flow::Next),
        Ok(Answer::Close(reply)) => (reply, Flow::Ends),
        Ok(Answer::Subscriptions(change)) => {
            // As in Redis, CLIENT REPLY OFF does not apply to messages and to confirmations of
            // subscriptions.
            options.silent = false;
            let notices = core.pubsub.change(&mut core.connections[index], change);
            if core.pubsub.has_unreported() {
                let timer = core.start_timer(command.spec.called(args), Stage::Hop, args.len(), word);
                let ticket = core.wait_behind_barrier(index, options, timer);
                core.pubsub.reports.hold(ticket, notices, core.owner.context.clock.monotonic_ms());
                return Flow::Next;
            }
            (notices, Flow::Next)
        }
        Ok(Answer::Subscribers(reported)) => {
            (core.pubsub.listeners.take_report(&core.connections[index], *reported), Flow::Next)
        }
        Ok(Answer::Distributed) => {
            let (conn, monotonic_ms) = (core.connections[index].id, core.owner.context.clock.monotonic_ms());
            match core.distributed.sessions.received(conn, args.get(1), monotonic_ms) {
                true => (Reply::Silent, Flow::Next),
                false => (
                    ClientError::fixed("ERR Protocol error: this is no message of a node").into(),
                    Flow::Ends,
                ),
            }
        }
        Ok(Answer::Publish(message)) => {
            core.relay(core.connections[index].id, &message);
            match core.publish_now(index, &message) {
                Some(receivers) => (Reply::count(u64::from(receivers)), Flow::Next),
                None => {
                    let timer = core.start_timer(command.spec.called(args), Stage::Hop, args.len(), word);
                    let ticket = core.reserve_reply(index, options, timer);
                    core.publish(message, ticket);
                    return Flow::Next;
                }
            }
        }
        Ok(later) => {
            let timer = core.start_timer(command.spec.called(args), Stage::Ask, args.len(), word);
            let ticket = core.wait_behind_barrier(index, options, timer);
            core.continue_command(ticket, Ok(later));
            return Flow::Next;
        }
    };
    let failed = counts::note_reply(&reply, &core.connections[index].session, &mut core.owner.context.stats);
    if may_be_large(&reply, &core.timing) {
        core.owner.context.recorders.core.note_time(&UsedKeys::default(), core.timing.running_nanos());
        let seq = core.connections[index].pending.next_seq();
        core.logger(index).reply(seq, &reply, || LoggedArgs::of(args.len(), word));
    }
    core.connections[index].pending.reply(options, reply, None);
    core.record_immediate(index, command.spec.called(args), failed, args.len(), word);
    flow
}
