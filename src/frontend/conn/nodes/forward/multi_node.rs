//! Forwards the commands that several nodes of a cluster run: those whose keys are on several nodes, those
//! about all keys, and PUBLISH.
//!
//! `spread.rs` splits such a command and merges the replies.

use super::scans::Scan;
use super::spread::{self, Merge, Share};
use super::work::{EncodedCommands, Forwarded, ForwardedWork, Takes};
use crate::conn::client::connection::{ConnIndex, Flow};
use crate::conn::client::pending::ReplyTicket;
use crate::conn::client::pubsub::PublishingProgram;
use crate::conn::core::Core;
use crate::request::node::Node;
use crate::request::non_atomic::{NOT_ATOMIC, slots_of};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::limits;
use haypile_base::metrics::slow::Stage;
use haypile_base::resp::args::Args;
use haypile_base::resp::encode::{self, Protocol};
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::{Peer, Role};
use haypile_base::slot::{Slot, TableId};
use haypile_commands::command::options::{ScanOptions, flush_option};
use haypile_commands::command::{Spec, flag};
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::messages::{Call, NodeCommand, OwnedCall};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The connection id in the tickets of pub/sub messages for other nodes. These are sent even if their client
/// disconnects.
pub(super) const NO_CLIENT: u64 = 0;

pub(super) fn has_slots(map: &SlotMap, peer: &Peer) -> bool {
    let is_its = |role: &Role| match role {
        Role::Moved(of) | Role::Follows(of) | Role::Leaving(of) => **of == *peer,
        Role::Primary | Role::Absent => false,
    };
    map.assigned().is_some_and(|all| all.iter().any(|(.., role)| is_its(role)))
}

/// Splits a command by the nodes that have its keys, and forwards the shares. `None`: this command cannot
/// be split.
pub(crate) fn spread_by_keys(core: &mut Core, index: ConnIndex, call: &Call<'_>) -> Option<Flow> {
    let spec = &call.command.spec;
    let (_, width) = spread::by_keys(spec.name).filter(|_| core.node.map.own().is_some())?;
    let words = call.args.len() - 1;
    if !words.is_multiple_of(width) {
        core.refuse(index, ClientError::wrong_arity(spec.name), Some(spec.called(&call.args)));
        return Some(Flow::Next);
    }
    if !core.connections[index].pending.is_empty() {
        return Some(Flow::Blocked);
    }
    let (call, hash) = (call.to_owned(), core.owner.context.hash_of(call.table));
    let ticket = core.wait_for_call(index, &call, Stage::Hop);
    let parts = spread::cut_by_node(&call, &core.node.map, hash, 0..words / width);
    send_parts(core, ticket, call, parts);

    Some(Flow::Next)
}

fn send_parts_of(
    core: &mut Core,
    index: ConnIndex,
    of: u64,
    call: &OwnedCall,
    parts: Vec<NodeCommand>,
    reply_to: (ReplyTicket, u64),
) {
    let writes = call.call().writes();
    for NodeCommand { peer, keys, encoded, .. } in parts {
        let share = core.spreads.share(of, keys);
        let commands = EncodedCommands { table: call.table, encoded, count: 1, writes, peer, slot: None };
        send_share(core, index, share, commands, reply_to);
    }
}

/// Forwards the parts of a command. A large command for one node has a single part, which lists no keys.
pub(crate) fn send_parts(core: &mut Core, ticket: ReplyTicket, call: OwnedCall, mut parts: Vec<NodeCommand>) {
    let Some(index) = core.connections.by_id(ticket.conn()) else { return };
    if let Some(whole) = parts.pop_if(|part| part.keys.is_empty()) {
        let NodeCommand { peer, slot, encoded, .. } = whole;
        let (table, writes) = (call.table, call.call().writes());
        let commands = EncodedCommands { table, encoded, count: 1, writes, peer: peer.clone(), slot };
        core.retries.large.insert(ticket.conn(), call);
        return core.forward_for_ticket(ticket, ForwardedWork::Commands(commands), &peer, Takes::Long);
    }
    let (merge, _) = spread::by_keys(call.command.spec.name).expect("it has been cut");
    if call.call().writes() {
        core.node.non_atomic_writes.note(call.command.spec.name);
    }
    let keys = parts.iter().map(|part| part.keys.len()).sum();
    let of = core.spreads.begin(ticket, merge, Some(call.clone()), keys);
    let until_ms = core.owner.context.clock.monotonic_ms() + limits::FORWARD_WAIT_MS;
    send_parts_of(core, index, of, &call, parts, (ticket, until_ms));
}

fn send_share(
    core: &mut Core,
    index: ConnIndex,
    share: Share,
    commands: EncodedCommands,
    (ticket, until_ms): (ReplyTicket, u64),
) {
    let (protocol, peer) = (core.connections[index].session.protocol, commands.peer.clone());
    let (work, takes, share) = (ForwardedWork::Commands(commands), Takes::Long, Some(share));
    let times_out_ms = None;
    let forwarded =
        Forwarded { ticket, protocol, work, takes, tries: 0, sent_ms: 0, until_ms, times_out_ms, share };
    core.pass(index, forwarded, &peer);
}

/// Whether this is the last reply of a round that has left out slots or counted some twice. Then the
/// command starts again.
pub(super) fn is_uneven(core: &mut Core, forwarded: &mut Forwarded, last: &[u8]) -> bool {
    let (Some(share), table) = (&forwarded.share, forwarded.work.table()) else { return false };
    if !core.spreads.is_uneven(share, last, &core.node.map, table) {
        return false;
    }
    if core.spreads.note_uneven(share.of) {
        // Going through all keys may have taken longer than the time for retries.
        forwarded.until_ms = core.owner.context.clock.monotonic_ms() + limits::FORWARD_WAIT_MS;
    }
    true
}

/// Retries a share that its node has not run.
pub(super) fn share_again(core: &mut Core, index: ConnIndex, share: &Share, forwarded: Forwarded) {
    let reply_to = (forwarded.ticket, forwarded.until_ms);
    match forwarded.work {
        _ if !core.spreads.withdraw(share) => {}
        ForwardedWork::Commands(commands) if share.keys.is_empty() => {
            send_to_nodes(core, index, share.of, &commands, reply_to);
        }
        _ => {
            let Some(call) = core.spreads.call(share.of).cloned() else { return };
            let hash = core.owner.context.hash_of(call.table);
            let parts = spread::cut_by_node(&call, &core.node.map, hash, share.keys.iter().copied());
            send_parts_of(core, index, share.of, &call, parts, reply_to);
        }
    }
}

/// Refuses a cluster client's command about all keys while this node may not serve its slots, whose keys the
/// client would miss. After this error, such clients read the view again and retry.
fn refuse_while_lapsed(core: &mut Core, index: ConnIndex, spec: &Spec, args: &Args<'_>) -> Option<Flow> {
    let is_about_all_keys = spec.name == "scan" || spread::over_nodes(spec.name, args).is_some();
    (is_about_all_keys && core.assigning.lacks_slots(&core.node.map, core.connections[index].session.table))
        .then(|| {
            core.refuse(
                index,
                ClientError::fixed("CLUSTERDOWN The cluster is down"),
                Some(spec.called(args)),
            );
            Flow::Next
        })
}

/// Whether all slots of a table, or with None of all tables, have one primary and the same replicas.
fn is_one_group(node: &Node, table: Option<TableId>) -> bool {
    let (map, copies) = (&node.map, node.slot_copies.as_deref());
    map.is_on_one_node(table) && !copies.is_some_and(|copies| copies.differ(slots_of(map, table)))
}

/// Forwards a command about the whole cluster: to all nodes, or for SCAN to the one that has the next
/// slot. `None`: this node alone runs it.
pub(crate) fn spread_over_nodes(
    core: &mut Core,
    index: ConnIndex,
    spec: &Spec,
    args: &Args<'_>,
) -> Option<Flow> {
    let own = core.node.map.own()?.clone();
    let session = &core.connections[index].session;
    if session.is_forwarded || session.is_own {
        return None;
    }
    // Cluster clients ask each node themselves, but publish at one.
    if session.shard_aware && !spec.has(flag::PUBSUB) {
        return refuse_while_lapsed(core, index, spec, args);
    }
    let table = session.table;
    let next = (spec.name == "scan").then(|| ScanOptions::cursor(args.get(1)).ok()).flatten();
    let slot = next.map(|cursor| Slot(cursor as u16));
    // While this node has no lease, it forwards the command to itself, so that it is retried.
    let is_lapsed = core.assigning.lacks_slots(&core.node.map, table);
    let scan =
        slot.filter(|slot| is_followed_by_others(&core.node.map, table, *slot)).and_then(|_| Scan::new(args));
    let next = slot.map(|slot| core.node.map.node_of(table, slot));
    let next = next.filter(|peer| *peer != own || is_lapsed || scan.is_some());
    let merge = spread::over_nodes(spec.name, args);
    if next.is_none() && merge.is_none() {
        return None;
    }
    if !core.connections[index].pending.is_empty() {
        return Some(Flow::Blocked);
    }
    if spec.has(flag::WRITE) && !is_one_group(&core.node, (merge != Some(Merge::OkOfTables)).then_some(table))
    {
        if core.node.config.cluster_require_atomic_writes {
            core.refuse(index, NOT_ATOMIC, Some(spec.called(args)));
            return Some(Flow::Next);
        }
        core.node.non_atomic_writes.note(spec.name);
    }
    if spec.has(flag::WRITE) && flush_option(args).is_ok() {
        core.connections[index].session.audit_flush(spec.name, Some(table));
    }
    let commands = EncodedCommands::of(table, args.iter(0).collect(), next.as_ref().unwrap_or(&own));
    let commands = EncodedCommands { writes: spec.has(flag::WRITE), slot, ..commands };
    let ticket = core.wait_for_nodes(index, spec.called(args), args);
    if let Some(peer) = next {
        core.spreads.scans.extend(scan.map(|scan| (ticket.conn(), (ticket.seq(), scan))));
        core.forward_for_ticket(ticket, ForwardedWork::Commands(commands), &peer, Takes::Long);
    } else if let Some(merge) = merge {
        let of = core.spreads.begin(ticket, merge, None, 0);
        let until_ms = core.owner.context.clock.monotonic_ms() + limits::FORWARD_WAIT_MS;
        send_to_nodes(core, index, of, &commands, (ticket, until_ms));
    }
    Some(Flow::Next)
}

/// Whether a later slot of the table has another primary than `slot` has.
fn is_followed_by_others(map: &SlotMap, table: TableId, slot: Slot) -> bool {
    let count = map.assigned().and_then(|assigned| assigned.slots(table)).unwrap_or(0);
    (slot.0..count).any(|later| map.role(table, Slot(later)) != map.role(table, slot))
}

/// Takes the reply to a forwarded command, and returns the one for the client. None if it was a page of a SCAN
/// that the next node continues.
pub(super) fn continue_scan(core: &mut Core, forwarded: &Forwarded, reply: Reply) -> Option<Reply> {
    let ticket = forwarded.ticket;
    let ForwardedWork::Commands(sent) = &forwarded.work else { return Some(reply) };
    let scan = core.spreads.scans.remove(&ticket.conn()).filter(|(seq, _)| *seq == ticket.seq());
    let Some((_, mut scan)) = scan else { return Some(reply) };
    // After an error the client still has its cursor, so the earlier pages are not lost.
    let Reply::Ready(page) = &reply else { return Some(reply) };
    let Some(cursor) = scan.add(page) else { return Some(reply) };
    let (table, slot) = (sent.table, Slot(cursor as u16));
    let peer = core.node.map.node_of(table, slot);
    let Some(encoded) = scan.rest(cursor).filter(|_| cursor != 0 && peer != sent.peer) else {
        return Some(scan.into_reply(cursor));
    };
    core.spreads.scans.insert(ticket.conn(), (ticket.seq(), scan));
    let rest =
        EncodedCommands { table, encoded, count: 1, writes: false, peer: peer.clone(), slot: Some(slot) };
    core.forward_for_ticket(ticket, ForwardedWork::Commands(rest), &peer, Takes::Long);
    None
}

/// Sends the messages of a script or transaction to the other nodes of the cluster, after they were
/// published here. The client is answered when these have them, too. Nodes that have stopped answering
/// and have lost their slots are sent the messages, but are not waited for.
pub(crate) fn publish_at_nodes(core: &mut Core, program: PublishingProgram) {
    if program.for_nodes.is_empty() {
        return core.answer(program.answer, program.log_wait);
    }
    let (mut encoded, count) = (Vec::new(), program.for_nodes.len());
    for message in &program.for_nodes {
        let name: &[u8] = if message.sharded { b"SPUBLISH" } else { b"PUBLISH" };
        encode::command([name, &message.channel, &message.payload].into_iter(), &mut encoded);
    }
    let (mut silent, there): (Vec<_>, Vec<_>) = {
        let status = core.node.status();
        let others = status.nodes.iter().filter(|peer| Some(*peer) != core.node.map.own());
        others.cloned().partition(|peer| status.silent.contains(peer) && !has_slots(&core.node.map, peer))
    };
    let encoded = Bytes::from(encoded);
    silent.retain(|peer| !core.forwarding.is_full(peer, TableId(0), &core.node.config));
    send_messages(core, silent, (&encoded, count), 0, Takes::Little);
    if there.is_empty() {
        return core.answer(program.answer, program.log_wait);
    }
    if let Some(index) = core.connections.by_id(program.answer.conn) {
        core.connections[index].pending.note_runs_here(program.answer.seq, None);
    }
    let number = core.pubsub.keep_program(program);
    send_messages(core, there, (&encoded, count), number, Takes::Long);
}

/// Sends PUBLISH commands to other nodes. `number` identifies the program that waits for them.
fn send_messages(
    core: &mut Core,
    to: Vec<Arc<Peer>>,
    (encoded, count): (&Bytes, usize),
    number: u64,
    takes: Takes,
) {
    if to.is_empty() {
        return;
    }
    let ticket = ReplyTicket::new(NO_CLIENT, number);
    let of = core.spreads.begin(ticket, Merge::SumOfThere, None, 0);
    for peer in to {
        let (table, encoded, share) = (TableId(0), encoded.clone(), Some(core.spreads.share(of, Vec::new())));
        let commands =
            EncodedCommands { table, encoded, count, writes: false, peer: peer.clone(), slot: None };
        let (work, protocol) = (ForwardedWork::Commands(commands), Protocol::Resp2);
        let forwarded = Forwarded {
            ticket,
            protocol,
            work,
            takes,
            tries: 0,
            sent_ms: 0,
            until_ms: 0,
            times_out_ms: None,
            share,
        };
        core.forwarding.pass(forwarded, &peer, None, &core.node.config, &mut core.post);
    }
}

fn send_to_nodes(
    core: &mut Core,
    index: ConnIndex,
    of: u64,
    commands: &EncodedCommands,
    reply_to: (ReplyTicket, u64),
) {
    let (map, of_all_tables) = (&core.node.map, core.spreads.is_for_all_tables(of));
    let nodes: BTreeSet<Arc<Peer>> = match core.spreads.is_for_all(of) {
        // This includes the nodes without slots.
        true => core.node.status().nodes.iter().chain(map.own()).cloned().collect(),
        false => {
            let slots = map.assigned().into_iter().flat_map(|assigned| assigned.iter());
            let slots = slots.filter(|(other, ..)| *other == commands.table || of_all_tables);
            slots.map(|(table, slot, _)| map.node_of(table, slot)).collect()
        }
    };
    if nodes.is_empty() {
        core.spreads.forget(reply_to.0.conn());
        let gone = ClientError::fixed("ERR DB index is out of range");
        return core.answer_ticket(reply_to.0, Reply::Error(gone));
    }
    for peer in nodes {
        let share = core.spreads.share(of, Vec::new());
        send_share(core, index, share, EncodedCommands { peer, slot: None, ..commands.clone() }, reply_to);
    }
}
