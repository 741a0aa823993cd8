//! The commands about the connection or the server that a primary runs for the clients of other nodes: WATCH,
//! WAIT, and those about a table that has one primary.

use super::forwarder::{Forwarder, Outcome};
use super::work::{EncodedCommands, ForwardedWork, Takes};
use super::{waiting, watching};
use crate::conn::client::connection::ConnIndex;
use haypile_base::resp::args::Args;
use haypile_base::slot::Slot;
use haypile_commands::command::{Spec, flag};
use haypile_commands::program::registry;
use haypile_commands::script::Sha;
use haypile_engine::routing::access::Verdict;

/// In a cluster: starts a command if other nodes have to run it. `None`: this node runs the command.
pub(crate) fn start(
    forwarder: &mut Forwarder<'_>,
    index: ConnIndex,
    spec: &Spec,
    args: &Args<'_>,
) -> Option<Outcome> {
    let outcome = match spec.name {
        "watch" => watching::watch_at_primary(forwarder, index, spec, args),
        // What the client has sent before may be a write that is forwarded later.
        "wait" | "waitaof" if !forwarder.connections[index].pending.is_empty() => Some(Outcome::Blocked),
        "wait" | "waitaof" => {
            let wanted = waiting::wait_for_others(&forwarder.routing(index), spec, args)?;
            let ticket = forwarder.wait_for_nodes(index, spec.called(args), args);
            Some(waiting::ask_primaries(forwarder, index, ticket, wanted))
        }
        "pkpatternmatchdel" => at_primary_of_table(forwarder, index, spec, args),
        // No script runs here, so try the primary of the client's table, where its scripts run.
        "script" | "function" if args.is(1, "kill") && !registry::any_running() => {
            let is_client = !forwarder.connections[index].session.is_forwarded;
            is_client.then(|| at_primary_of_table(forwarder, index, spec, args)).flatten()
        }
        "evalsha" | "evalsha_ro" => unknown_script(forwarder, index, spec, args),
        _ => None,
    };
    outcome.or_else(|| forwarder.spread_over_nodes(index, spec, args))
}

/// Forwards a call of a script that this node does not know. The one primary of the table knows the scripts
/// that clients have sent with EVAL through any node.
fn unknown_script(
    forwarder: &mut Forwarder<'_>,
    index: ConnIndex,
    spec: &Spec,
    args: &Args<'_>,
) -> Option<Outcome> {
    if registry::script(&Sha::parse(args.get(1))?).is_some() {
        return None;
    }
    let (table, writes) = (forwarder.connections[index].session.table, spec.name == "evalsha");
    let Verdict::Forward(peer) = forwarder.routing(index).table_verdict(table, writes)? else { return None };
    if !forwarder.connections[index].pending.is_empty() {
        return Some(Outcome::Blocked);
    }
    let (ticket, mut encoded) = (forwarder.wait_for_nodes(index, spec.called(args), args), Vec::new());
    forwarder.pass_script_on(index, args, &mut encoded);
    let (encoded, slot) = (encoded.into(), Some(Slot(0)));
    let commands = EncodedCommands { table, encoded, count: 1, writes, peer: peer.clone(), slot };
    forwarder.forward_for_ticket(ticket, ForwardedWork::Commands(commands), &peer, Takes::Long);
    Some(Outcome::UnderWay)
}

fn at_primary_of_table(
    forwarder: &mut Forwarder<'_>,
    index: ConnIndex,
    spec: &Spec,
    args: &Args<'_>,
) -> Option<Outcome> {
    let (table, writes) = (forwarder.connections[index].session.table, spec.has(flag::WRITE));
    match forwarder.routing(index).table_verdict(table, writes)? {
        Verdict::Serve | Verdict::Wait | Verdict::Distribute => return None,
        _ if !forwarder.connections[index].pending.is_empty() => return Some(Outcome::Blocked),
        Verdict::Refuse(error) => forwarder.refuse(index, error, spec.called(args)),
        Verdict::Forward(peer) => {
            let ticket = forwarder.wait_for_nodes(index, spec.called(args), args);
            let commands = EncodedCommands::of(table, args.iter(0).collect(), &peer);
            let commands = EncodedCommands { writes, slot: Some(Slot(0)), ..commands };
            forwarder.forward_for_ticket(ticket, ForwardedWork::Commands(commands), &peer, Takes::Long);
        }
    }
    Some(Outcome::UnderWay)
}
