//! The commands about the connection or the server that a primary runs for the clients of other nodes: WATCH,
//! WAIT, and those about a table that has one primary.

use super::work::{EncodedCommands, ForwardedWork, Takes};
use super::{waiting, watching};
use crate::conn::client::connection::{ConnIndex, Flow};
use crate::conn::core::Core;
use haypile_base::resp::args::Args;
use haypile_base::slot::Slot;
use haypile_commands::command::{Spec, flag};
use haypile_commands::program::registry;
use haypile_commands::script::Sha;
use haypile_engine::routing::access::Verdict;

/// In a cluster: starts a command if a primary has to run it. `None`: this node runs the command.
pub(crate) fn start(core: &mut Core, index: ConnIndex, spec: &Spec, args: &Args<'_>) -> Option<Flow> {
    match spec.name {
        "watch" => watching::watch_at_primary(core, index, spec, args),
        // What the client has sent before may be a write that is forwarded later.
        "wait" | "waitaof" if !core.connections[index].pending.is_empty() => Some(Flow::Blocked),
        "wait" | "waitaof" => {
            let wanted = waiting::wait_for_others(core, index, spec, args)?;
            let ticket = core.wait_for_nodes(index, spec.called(args), args);
            waiting::ask_primaries(core, index, ticket, wanted);
            Some(Flow::Next)
        }
        "pkpatternmatchdel" => at_primary_of_table(core, index, spec, args),
        // No script runs here, so try the primary of the client's table, where its scripts run.
        "script" | "function" if args.is(1, "kill") && !registry::any_running() => {
            let is_client = !core.connections[index].session.is_forwarded;
            is_client.then(|| at_primary_of_table(core, index, spec, args)).flatten()
        }
        "evalsha" | "evalsha_ro" => unknown_script(core, index, spec, args),
        _ => None,
    }
}

/// Forwards a call of a script that this node does not know. The one primary of the table knows the scripts
/// that clients have sent with EVAL through any node.
fn unknown_script(core: &mut Core, index: ConnIndex, spec: &Spec, args: &Args<'_>) -> Option<Flow> {
    if registry::script(&Sha::parse(args.get(1))?).is_some() {
        return None;
    }
    let (table, writes) = (core.connections[index].session.table, spec.name == "evalsha");
    let Verdict::Forward(peer) = core.table_verdict(index, table, writes)? else { return None };
    if !core.connections[index].pending.is_empty() {
        return Some(Flow::Blocked);
    }
    let (ticket, mut encoded) = (core.wait_for_nodes(index, spec.called(args), args), Vec::new());
    core.pass_script_on(index, args, &mut encoded);
    let (encoded, slot) = (encoded.into(), Some(Slot(0)));
    let commands = EncodedCommands { table, encoded, count: 1, writes, peer: peer.clone(), slot };
    core.forward_for_ticket(ticket, ForwardedWork::Commands(commands), &peer, Takes::Long);
    Some(Flow::Next)
}

fn at_primary_of_table(core: &mut Core, index: ConnIndex, spec: &Spec, args: &Args<'_>) -> Option<Flow> {
    let (table, writes) = (core.connections[index].session.table, spec.has(flag::WRITE));
    match core.table_verdict(index, table, writes)? {
        Verdict::Serve | Verdict::Wait | Verdict::Distribute => return None,
        _ if !core.connections[index].pending.is_empty() => return Some(Flow::Blocked),
        Verdict::Refuse(error) => core.refuse(index, error, Some(spec.called(args))),
        Verdict::Forward(peer) => {
            let ticket = core.wait_for_nodes(index, spec.called(args), args);
            let commands = EncodedCommands::of(table, args.iter(0).collect(), &peer);
            let commands = EncodedCommands { writes, slot: Some(Slot(0)), ..commands };
            core.forward_for_ticket(ticket, ForwardedWork::Commands(commands), &peer, Takes::Long);
        }
    }
    Some(Flow::Next)
}
