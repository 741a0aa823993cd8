//! WAIT and WAITAOF in a cluster, for a client whose writes other nodes have run.
//!
//! Only a primary knows which replicas have its writes. So the primaries are asked one after the other, each
//! with the slots that were written there and with the time that is left. The lowest count is the reply.

use super::forwarder::{Forwarder, Outcome};
use super::replica_waits::{ReplicaWait, WrittenAt};
use super::routing::Routing;
use super::work::{EncodedCommands, ForwardedWork, Takes};
use crate::admin::replication::WaitFor;
use crate::conn::client::connection::{ConnIndex, Connections};
use crate::conn::client::pending::ReplyTicket;
use crate::request::forwarded_writes::ForwardedWrites;
use dial::refusal::Refusal;
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::{Slot, TableId, set};
use haypile_commands::command::Spec;
use haypile_engine::routing::access::Verdict;
use haypile_engine::routing::topology::SlotMap;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The slots of a table of which `peer` is the primary.
fn slots_at(map: &SlotMap, table: TableId, peer: &Arc<Peer>) -> impl Iterator<Item = Slot> {
    let count = map.assigned().and_then(|assigned| assigned.slots(table)).unwrap_or(0);
    (0..count).map(Slot).filter(move |slot| map.node_of(table, *slot) == *peer)
}

/// Forgets the slots that have another primary in this map. Returns whether a write there is unconfirmed.
fn forget_moved(writes: &mut ForwardedWrites, map: &SlotMap) -> bool {
    writes.forget_moved(
        |table, slot| map.node_of(table, slot),
        |peer, table| slots_at(map, table, peer).next().is_some(),
    )
}

/// After the map has changed: notes the written slots that have another primary. They may come back
/// before the next WAIT, and without the writes.
pub(crate) fn recheck_writes(connections: &mut Connections, before: &SlotMap, map: &SlotMap) {
    let (Some(was), Some(_), Some(_)) = (before.assigned(), before.own(), map.own()) else { return };
    let losers: BTreeSet<(Arc<Peer>, TableId)> = was
        .iter()
        .filter(|(table, slot, _)| before.node_of(*table, *slot) != map.node_of(*table, *slot))
        .map(|(table, slot, _)| (before.node_of(table, slot), table))
        .collect();
    if losers.is_empty() {
        return;
    }
    for index in connections.select(|_| true) {
        let written = &mut connections[index].session.written;
        written.forget_moved(|table, slot| map.role(table, slot).is_primary());
        written.has_moved |=
            written.forwarded.is_any_unconfirmed(|peer, table| losers.contains(&(peer.clone(), table)));
        written.has_moved |= forget_moved(&mut written.forwarded, map);
    }
}

/// What a command waits for, if it is a WAIT or WAITAOF that other nodes have to answer.
pub(crate) fn wait_for_others(routing: &Routing<'_>, spec: &Spec, args: &Args<'_>) -> Option<WaitFor> {
    if !matches!(spec.name, "wait" | "waitaof") || routing.node.map.own().is_none() {
        return None;
    }
    let written = &routing.session.written;
    let is_elsewhere =
        written.has_moved || !written.forwarded.0.is_empty() || asked_without_writes(routing).is_some();
    // Any node can report invalid arguments.
    is_elsewhere.then(|| WaitFor::parse(args).ok()).flatten()
}

/// The node that answers a client who has written nothing: the one primary of its table.
fn asked_without_writes(routing: &Routing<'_>) -> Option<Arc<Peer>> {
    let session = routing.session;
    let has_written = !session.written.forwarded.0.is_empty()
        || session.written.slots().is_none_or(|slots| set::count(slots) > 0);
    match (!has_written).then(|| routing.table_verdict(session.table, false)).flatten() {
        Some(Verdict::Forward(peer)) => Some(peer),
        _ => None,
    }
}

/// Starts a WAIT or WAITAOF that other nodes have to answer. Its reply has been reserved.
pub(crate) fn ask_primaries(
    forwarder: &mut Forwarder<'_>,
    index: ConnIndex,
    ticket: ReplyTicket,
    wanted: WaitFor,
) -> Outcome {
    let Some(left) = primaries_to_ask(forwarder, index) else {
        return Outcome::reply(ticket, ClientError::WRITTEN_ELSEWHERE.into());
    };
    let clock = &forwarder.context.clock;
    let until_ms = (wanted.timeout_ms > 0).then(|| clock.monotonic_after(wanted.timeout_ms));
    let wait = ReplicaWait { ticket, wanted, until_ms, left, lowest: [i64::MAX; 2] };
    forwarder.cluster.replica_waits.insert(ticket.conn(), wait);
    ask_next_primary(forwarder, ticket.conn())
}

/// Where a client has written. `None`: some of these slots have another primary by now, which may lack
/// the writes. The client is told that once.
fn primaries_to_ask(forwarder: &mut Forwarder<'_>, index: ConnIndex) -> Option<Vec<WrittenAt>> {
    let (unwritten, map) = (asked_without_writes(&forwarder.routing(index)), &forwarder.node.map);
    let (own, session) = (map.own()?, &mut forwarder.connections[index].session);
    let written = &mut session.written;
    written.elsewhere = false;
    let mut has_moved = written.forget_elsewhere(|table, slot| map.role(table, slot).is_primary());
    let here = written.slots().cloned().or_else(|| Some(map.assigned()?.own())).unwrap_or_default();
    let mut all: Vec<WrittenAt> =
        here.into_iter().map(|(table, slots)| (own.clone(), table, slots)).collect();
    has_moved |= forget_moved(&mut written.forwarded, map);
    for at in &written.forwarded.0 {
        let slots = if at.any { slots_at(map, at.table, &at.peer).collect() } else { at.slots() };
        all.push((at.peer.clone(), at.table, slots));
    }
    for &table in &written.by_scripts {
        all.retain(|(_, of, _)| *of != table);
        all.extend(map.primaries(table).into_iter().map(|(peer, slots)| (peer, table, slots)));
    }
    all.extend(
        unwritten.map(|peer| (peer.clone(), session.table, slots_at(map, session.table, &peer).collect())),
    );
    all.retain(|(.., slots)| !slots.is_empty());
    (!has_moved && !all.is_empty()).then_some(all)
}

fn ask_next_primary(forwarder: &mut Forwarder<'_>, conn: u64) -> Outcome {
    let wait = &forwarder.cluster.replica_waits[&conn];
    let Some((peer, table, slots)) = wait.left.last() else {
        let reply = wait.reply();
        return end_replica_wait(forwarder, conn, reply);
    };
    // A timeout of 0 would mean for ever.
    let now_ms = forwarder.context.clock.monotonic_ms();
    let timeout_ms = wait.until_ms.map_or(0, |until_ms| until_ms.saturating_sub(now_ms).max(1));
    let (slots, command) = (set::shown(slots), WaitFor { timeout_ms, ..wait.wanted }.words());
    let words = ["HAYPILE-WAIT", &slots].into_iter().chain(command.iter().map(String::as_str));
    let commands = EncodedCommands::of(*table, words.map(str::as_bytes).collect(), peer);
    let (ticket, peer) = (wait.ticket, peer.clone());
    // Within a transaction or a script WAIT does not block, and `UntilServed` would stop the timer of EXEC or EVAL.
    let takes = if wait.wanted.may_block() { Takes::UntilServed } else { Takes::Long };
    forwarder.forward_for_ticket(ticket, ForwardedWork::Commands(commands), &peer, takes);
    Outcome::UnderWay
}

/// Takes the reply to a forwarded command. It is for the client, unless it is a primary's part of a WAIT.
pub(super) fn primary_answered(forwarder: &mut Forwarder<'_>, ticket: ReplyTicket, reply: Reply) -> Outcome {
    let conn = ticket.conn();
    let Some(wait) = forwarder.cluster.replica_waits.get_mut(&conn).filter(|wait| wait.ticket == ticket)
    else {
        return Outcome::reply(ticket, reply);
    };
    let (peer, ..) = wait.left.pop().expect("the last one was asked");
    let bytes: &[u8] = if let Reply::Ready(bytes) = &reply { bytes } else { &[] };
    if wait.count(bytes).is_some() {
        ask_next_primary(forwarder, conn)
    } else if Refusal::of_encoded(bytes) == Some(Refusal::UnknownCommand) {
        let why =
            format!("ERR {peer} has run writes of this client, and its version cannot tell who has them");
        end_replica_wait(forwarder, conn, ClientError::new(why).into())
    } else {
        end_replica_wait(forwarder, conn, reply)
    }
}

fn end_replica_wait(forwarder: &mut Forwarder<'_>, conn: u64, mut reply: Reply) -> Outcome {
    let wait = forwarder.cluster.replica_waits.remove(&conn).expect("it is under way");
    if let Some((index, own)) = forwarder.connections.by_id(conn).zip(forwarder.node.map.own()) {
        let written = &mut forwarder.connections[index].session.written;
        // A slot may have moved while the primaries were asked.
        if std::mem::take(&mut written.has_moved) {
            reply = ClientError::WRITTEN_ELSEWHERE.into();
        } else if wait.is_satisfied() {
            written.confirm(own);
        }
    }
    Outcome::reply(wait.ticket, reply)
}
