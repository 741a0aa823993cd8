//! Forwards the commands that several nodes of a cluster run: those whose keys are on several nodes, those
//! about all keys, and PUBLISH.
//!
//! `spread.rs` splits such a command and merges the replies.

use super::forwarder::{Forwarder, Outcome};
use super::scans::Scan;
use super::spread::{self, Merge, Share};
use super::work::{EncodedCommands, Forwarded, ForwardedWork, Takes};
use crate::conn::client::connection::ConnIndex;
use crate::conn::client::pending::ReplyTicket;
use crate::request::node::Node;
use crate::request::non_atomic::{NOT_ATOMIC, slots_of};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::keyevent::Publication;
use haypile_base::limits;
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

/// Whether all slots of a table, or with None of all tables, have one primary and the same replicas.
fn is_one_group(node: &Node, table: Option<TableId>) -> bool {
    let (map, copies) = (&node.map, node.slot_copies.as_deref());
    map.is_on_one_node(table) && !copies.is_some_and(|copies| copies.differ(slots_of(map, table)))
}

/// Whether a later slot of the table has another primary than `slot` has.
fn is_followed_by_others(map: &SlotMap, table: TableId, slot: Slot) -> bool {
    let count = map.assigned().and_then(|assigned| assigned.slots(table)).unwrap_or(0);
    (slot.0..count).any(|later| map.role(table, Slot(later)) != map.role(table, slot))
}

impl Forwarder<'_> {
    /// Splits a command by the nodes that have its keys, and forwards the shares. `None`: this command cannot
    /// be split.
    pub fn spread_by_keys(&mut self, index: ConnIndex, call: &Call<'_>) -> Option<Outcome> {
        let spec = &call.command.spec;
        let (_, width) = spread::by_keys(spec.name).filter(|_| self.node.map.own().is_some())?;
        let words = call.args.len() - 1;
        if !words.is_multiple_of(width) {
            self.refuse(index, ClientError::wrong_arity(spec.name), spec.called(&call.args));
            return Some(Outcome::UnderWay);
        }
        if !self.connections[index].pending.is_empty() {
            return Some(Outcome::Blocked);
        }
        let ticket = self.wait_for_nodes(index, spec.called(&call.args), &call.args);
        let (call, hash) = (call.to_owned(), self.context.hash_of(call.table));
        let parts = spread::cut_by_node(&call, &self.node.map, hash, 0..words / width);
        self.send_parts(ticket, call, parts);
        Some(Outcome::UnderWay)
    }

    fn send_parts_of(
        &mut self,
        index: ConnIndex,
        of: u64,
        call: &OwnedCall,
        parts: Vec<NodeCommand>,
        reply_to: (ReplyTicket, u64),
    ) {
        let writes = call.call().writes();
        for NodeCommand { peer, keys, encoded, .. } in parts {
            let share = self.spreads.share(of, keys);
            let commands = EncodedCommands { table: call.table, encoded, count: 1, writes, peer, slot: None };
            self.send_share(index, share, commands, reply_to);
        }
    }

    /// Forwards the parts of a command. A large command for one node has a single part, which lists no keys.
    pub fn send_parts(&mut self, ticket: ReplyTicket, call: OwnedCall, mut parts: Vec<NodeCommand>) {
        let Some(index) = self.connections.by_id(ticket.conn()) else { return };
        if let Some(whole) = parts.pop_if(|part| part.keys.is_empty()) {
            let NodeCommand { peer, slot, encoded, .. } = whole;
            let (table, writes) = (call.table, call.call().writes());
            let commands = EncodedCommands { table, encoded, count: 1, writes, peer: peer.clone(), slot };
            self.retries.large.insert(ticket.conn(), call);
            return self.forward_for_ticket(ticket, ForwardedWork::Commands(commands), &peer, Takes::Long);
        }
        let (merge, _) = spread::by_keys(call.command.spec.name).expect("it has been cut");
        if call.call().writes() {
            self.node.non_atomic_writes.note(call.command.spec.name);
        }
        let keys = parts.iter().map(|part| part.keys.len()).sum();
        let of = self.spreads.begin(ticket, merge, Some(call.clone()), keys);
        let until_ms = self.context.clock.monotonic_ms() + limits::FORWARD_WAIT_MS;
        self.send_parts_of(index, of, &call, parts, (ticket, until_ms));
    }

    fn send_share(
        &mut self,
        index: ConnIndex,
        share: Share,
        commands: EncodedCommands,
        (ticket, until_ms): (ReplyTicket, u64),
    ) {
        let (protocol, peer) = (self.connections[index].session.protocol, commands.peer.clone());
        let forwarded =
            Forwarded::new(ticket, protocol, ForwardedWork::Commands(commands), Takes::Long, until_ms);
        self.pass(index, Forwarded { share: Some(share), ..forwarded }, &peer);
    }

    /// Whether this is the last reply of a round that has left out slots or counted some twice. Then the
    /// command starts again.
    pub(super) fn is_uneven(&mut self, forwarded: &mut Forwarded, last: &[u8]) -> bool {
        let (Some(share), table) = (&forwarded.share, forwarded.work.table()) else { return false };
        if !self.spreads.is_uneven(share, last, &self.node.map, table) {
            return false;
        }
        if self.spreads.note_uneven(share.of) {
            // Going through all keys may have taken longer than the time for retries.
            forwarded.until_ms = self.context.clock.monotonic_ms() + limits::FORWARD_WAIT_MS;
        }
        true
    }

    /// Retries a share that its node has not run.
    pub(super) fn share_again(&mut self, index: ConnIndex, share: &Share, forwarded: Forwarded) -> Outcome {
        let reply_to = (forwarded.ticket, forwarded.until_ms);
        match forwarded.work {
            _ if !self.spreads.withdraw(share) => Outcome::UnderWay,
            ForwardedWork::Commands(commands) if share.keys.is_empty() => {
                self.send_to_nodes(index, share.of, &commands, reply_to)
            }
            _ => {
                let Some(call) = self.spreads.call(share.of).cloned() else { return Outcome::UnderWay };
                let hash = self.context.hash_of(call.table);
                let parts = spread::cut_by_node(&call, &self.node.map, hash, share.keys.iter().copied());
                self.send_parts_of(index, share.of, &call, parts, reply_to);
                Outcome::UnderWay
            }
        }
    }

    /// Refuses a cluster client's command about all keys while this node may not serve its slots, whose keys the
    /// client would miss. After this error, such clients read the view again and retry.
    fn refuse_while_lapsed(&mut self, index: ConnIndex, spec: &Spec, args: &Args<'_>) -> Option<Outcome> {
        let is_about_all_keys = spec.name == "scan" || spread::over_nodes(spec.name, args).is_some();
        (is_about_all_keys
            && self.assigning.lacks_slots(&self.node.map, self.connections[index].session.table))
        .then(|| {
            self.refuse(index, ClientError::fixed("CLUSTERDOWN The cluster is down"), spec.called(args));
            Outcome::UnderWay
        })
    }

    /// Forwards a command about the whole cluster: to all nodes, or for SCAN to the one that has the next
    /// slot. `None`: this node alone runs it.
    pub fn spread_over_nodes(&mut self, index: ConnIndex, spec: &Spec, args: &Args<'_>) -> Option<Outcome> {
        let own = self.node.map.own()?.clone();
        let session = &self.connections[index].session;
        if session.is_forwarded || session.is_own {
            return None;
        }
        // Cluster clients ask each node themselves, but publish at one.
        if session.shard_aware && !spec.has(flag::PUBSUB) {
            return self.refuse_while_lapsed(index, spec, args);
        }
        let table = session.table;
        let next = (spec.name == "scan").then(|| ScanOptions::cursor(args.get(1)).ok()).flatten();
        let slot = next.map(|cursor| Slot(cursor as u16));
        // While this node has no lease, it forwards the command to itself, so that it is retried.
        let is_lapsed = self.assigning.lacks_slots(&self.node.map, table);
        let scan = slot
            .filter(|slot| is_followed_by_others(&self.node.map, table, *slot))
            .and_then(|_| Scan::new(args));
        let next = slot.map(|slot| self.node.map.node_of(table, slot));
        let next = next.filter(|peer| *peer != own || is_lapsed || scan.is_some());
        let merge = spread::over_nodes(spec.name, args);
        if next.is_none() && merge.is_none() {
            return None;
        }
        if !self.connections[index].pending.is_empty() {
            return Some(Outcome::Blocked);
        }
        if spec.has(flag::WRITE)
            && !is_one_group(self.node, (merge != Some(Merge::OkOfTables)).then_some(table))
        {
            if self.node.config.cluster_require_atomic_writes {
                self.refuse(index, NOT_ATOMIC, spec.called(args));
                return Some(Outcome::UnderWay);
            }
            self.node.non_atomic_writes.note(spec.name);
        }
        if spec.has(flag::WRITE) && flush_option(args).is_ok() {
            self.connections[index].session.audit_flush(spec.name, Some(table));
        }
        let commands = EncodedCommands::of(table, args.iter(0).collect(), next.as_ref().unwrap_or(&own));
        let commands = EncodedCommands { writes: spec.has(flag::WRITE), slot, ..commands };
        let ticket = self.wait_for_nodes(index, spec.called(args), args);
        if let Some(peer) = next {
            self.spreads.scans.extend(scan.map(|scan| (ticket.conn(), (ticket.seq(), scan))));
            self.forward_for_ticket(ticket, ForwardedWork::Commands(commands), &peer, Takes::Long);
        } else if let Some(merge) = merge {
            let of = self.spreads.begin(ticket, merge, None, 0);
            let until_ms = self.context.clock.monotonic_ms() + limits::FORWARD_WAIT_MS;
            return Some(self.send_to_nodes(index, of, &commands, (ticket, until_ms)));
        }
        Some(Outcome::UnderWay)
    }

    /// Takes the reply to a forwarded command, and returns the one for the client. None if it was a page of a SCAN
    /// that the next node continues.
    pub(super) fn continue_scan(&mut self, forwarded: &Forwarded, reply: Reply) -> Option<Reply> {
        let ticket = forwarded.ticket;
        let ForwardedWork::Commands(sent) = &forwarded.work else { return Some(reply) };
        let scan = self.spreads.scans.remove(&ticket.conn()).filter(|(seq, _)| *seq == ticket.seq());
        let Some((_, mut scan)) = scan else { return Some(reply) };
        // After an error the client still has its cursor, so the earlier pages are not lost.
        let Reply::Ready(page) = &reply else { return Some(reply) };
        let Some(cursor) = scan.add(page) else { return Some(reply) };
        let (table, slot) = (sent.table, Slot(cursor as u16));
        let peer = self.node.map.node_of(table, slot);
        let Some(encoded) = scan.rest(cursor).filter(|_| cursor != 0 && peer != sent.peer) else {
            return Some(scan.into_reply(cursor));
        };
        self.spreads.scans.insert(ticket.conn(), (ticket.seq(), scan));
        let rest =
            EncodedCommands { table, encoded, count: 1, writes: false, peer: peer.clone(), slot: Some(slot) };
        self.forward_for_ticket(ticket, ForwardedWork::Commands(rest), &peer, Takes::Long);
        None
    }

    /// Sends the messages of the program with this `number` to the other nodes of the cluster, after they were
    /// published here. The client is answered when these have them, too. Nodes that have stopped answering
    /// and have lost their slots are sent the messages, but are not waited for.
    pub fn publish_at_nodes(
        &mut self,
        ticket: ReplyTicket,
        messages: &[Publication],
        number: u64,
    ) -> Outcome {
        let (mut encoded, count) = (Vec::new(), messages.len());
        for message in messages {
            let name: &[u8] = if message.sharded { b"SPUBLISH" } else { b"PUBLISH" };
            encode::command([name, &message.channel, &message.payload].into_iter(), &mut encoded);
        }
        let (mut silent, there): (Vec<_>, Vec<_>) = {
            let status = self.node.status();
            let others = status.nodes.iter().filter(|peer| Some(*peer) != self.node.map.own());
            others.cloned().partition(|peer| status.silent.contains(peer) && !has_slots(&self.node.map, peer))
        };
        let encoded = Bytes::from(encoded);
        silent.retain(|peer| !self.forwarding.is_full(peer, TableId(0), &self.node.config));
        self.send_messages(silent, (&encoded, count), 0, Takes::Little);
        if there.is_empty() {
            return Outcome::Published(number);
        }
        if let Some(index) = self.connections.by_id(ticket.conn()) {
            self.connections[index].pending.note_runs_here(ticket.seq(), None);
        }
        self.send_messages(there, (&encoded, count), number, Takes::Long);
        Outcome::UnderWay
    }

    /// Sends PUBLISH commands to other nodes. `number` identifies the program that waits for them.
    fn send_messages(
        &mut self,
        to: Vec<Arc<Peer>>,
        (encoded, count): (&Bytes, usize),
        number: u64,
        takes: Takes,
    ) {
        if to.is_empty() {
            return;
        }
        let ticket = ReplyTicket::new(NO_CLIENT, number);
        let of = self.spreads.begin(ticket, Merge::SumOfThere, None, 0);
        for peer in to {
            let (table, encoded) = (TableId(0), encoded.clone());
            let commands =
                EncodedCommands { table, encoded, count, writes: false, peer: peer.clone(), slot: None };
            let (work, share) = (ForwardedWork::Commands(commands), Some(self.spreads.share(of, Vec::new())));
            let forwarded = Forwarded { share, ..Forwarded::new(ticket, Protocol::Resp2, work, takes, 0) };
            self.forwarding.pass(forwarded, &peer, None, &self.node.config, self.post);
        }
    }

    fn send_to_nodes(
        &mut self,
        index: ConnIndex,
        of: u64,
        commands: &EncodedCommands,
        reply_to: (ReplyTicket, u64),
    ) -> Outcome {
        let (map, of_all_tables) = (&self.node.map, self.spreads.is_for_all_tables(of));
        let nodes: BTreeSet<Arc<Peer>> = match self.spreads.is_for_all(of) {
            // This includes the nodes without slots.
            true => self.node.status().nodes.iter().chain(map.own()).cloned().collect(),
            false => {
                let slots = map.assigned().into_iter().flat_map(|assigned| assigned.iter());
                let slots = slots.filter(|(other, ..)| *other == commands.table || of_all_tables);
                slots.map(|(table, slot, _)| map.node_of(table, slot)).collect()
            }
        };
        if nodes.is_empty() {
            self.spreads.forget(reply_to.0.conn());
            let gone = ClientError::fixed("ERR DB index is out of range");
            return Outcome::reply(reply_to.0, Reply::Error(gone));
        }
        for peer in nodes {
            let share = self.spreads.share(of, Vec::new());
            self.send_share(index, share, EncodedCommands { peer, slot: None, ..commands.clone() }, reply_to);
        }
        Outcome::UnderWay
    }
}
