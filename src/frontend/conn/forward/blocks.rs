//! Forwards a block, which is the part of a transaction that uses keys, as MULTI, its commands and EXEC.
//!
//! The other node's reply is made to look like that of a block that has run here. So the rest of the
//! transaction, the commands about the connection and the server, runs here as always.

use super::forwarder::Forwarder;
use super::work::{EncodedCommands, ForwardedWork, Takes};
use crate::conn::client::connection::ConnIndex;
use crate::conn::client::pending::ReplyTicket;
use haypile_base::resp::args::Args;
use haypile_base::resp::encode;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::{Slot, TableId};
use haypile_commands::command::{Group, Spec, flag};
use haypile_commands::program::block;
use haypile_commands::program::script::as_sent;
use haypile_engine::scheduler::context::Context;
use haypile_engine::scheduler::messages::Call;
use std::sync::Arc;

/// A transaction that is being encoded.
struct Encoder {
    bytes: Vec<u8>,
    /// The table of the link, and the one that the next command would use.
    main: TableId,
    table: TableId,
    /// How many commands stand behind MULTI, and which of them are SELECTs that the client has not sent.
    count: usize,
    selects: Vec<usize>,
}

impl Encoder {
    fn new(main: TableId) -> Encoder {
        let mut bytes = Vec::new();
        encode::command([&b"MULTI"[..]].into_iter(), &mut bytes);
        Encoder { bytes, main, table: main, count: 0, selects: Vec::new() }
    }

    fn select(&mut self, table: TableId) {
        if std::mem::replace(&mut self.table, table) != table {
            encode::command([&b"SELECT"[..], table.0.to_string().as_bytes()].into_iter(), &mut self.bytes);
            self.selects.push(self.count);
            self.count += 1;
        }
    }

    /// Where the next command is to be written, which runs in this table.
    fn next_in(&mut self, table: TableId) -> &mut Vec<u8> {
        self.select(table);
        self.count += 1;
        &mut self.bytes
    }

    fn finish(mut self, slot: Slot, writes: bool, peer: &Arc<Peer>) -> ForwardedWork {
        // End in the table in which the transaction began, because the link assumes that this one is still selected.
        self.select(self.main);
        encode::command([&b"EXEC"[..]].into_iter(), &mut self.bytes);
        let (table, encoded, count) = (self.main, self.bytes.into(), self.count + 2);
        let commands =
            EncodedCommands { table, encoded, count, writes, peer: peer.clone(), slot: Some(slot) };
        ForwardedWork::Block(commands, self.selects)
    }
}

/// Forwards a block whose reply has been reserved. The user's rights to its commands have been checked.
pub(crate) fn forward_block(
    forwarder: &mut Forwarder<'_>,
    index: ConnIndex,
    ticket: ReplyTicket,
    call: &Call<'_>,
    (peer, takes): (&Arc<Peer>, Takes),
) {
    let (main, slot) = slot_of_block(forwarder.context, call);
    let (mut encoder, mut writes) = (Encoder::new(main), false);
    for (command, table, args) in block::commands(&call.args) {
        let is_script = command.spec.group == Group::Scripting;
        match is_script {
            true => forwarder.pass_script_on(index, &as_sent(&args).args(), encoder.next_in(table)),
            false => encode::command(args.iter(0), encoder.next_in(table)),
        }
        // A transaction that publishes must not be sent twice, either.
        writes |= is_script || command.spec.writes(&args) || command.spec.has(flag::PUBSUB);
        if table != main && command.spec.writes(&args) && forwarder.node.map.own().is_some() {
            forwarder.connections[index].session.written.forwarded.at(peer, table).note_any();
        }
    }
    forwarder.forward_for_ticket(ticket, encoder.finish(slot, writes, peer), peer, takes);
}

/// A slot whose primary runs the block. Without keys it is about a whole table, which has one primary.
fn slot_of_block(context: &Context, call: &Call<'_>) -> (TableId, Slot) {
    if let Some(key) = call.command.spec.keys.of(&call.args).unwrap_or_default().first() {
        let table = key.table.unwrap_or(call.table);
        return (table, context.hash_of(table).slot_of(call.args.get(key.arg)));
    }
    let whole = block::commands(&call.args).find(|(command, _, args)| command.spec.keys.go_beyond(args));
    let table = whole.map(|(_, table, _)| table).or_else(|| block::table_of_script(&call.args));
    (table.unwrap_or(call.table), Slot(0))
}

/// Forwards a command about a whole table that runs after a block, as a transaction of its own. That way
/// the other node refuses it unless it has all slots.
pub(crate) fn forward_after_block(
    forwarder: &mut Forwarder<'_>,
    index: ConnIndex,
    ticket: ReplyTicket,
    (spec, args): (&Spec, &Args<'_>),
    peer: &Arc<Peer>,
) {
    let table = forwarder.connections[index].session.table;
    let mut encoder = Encoder::new(table);
    encode::command(args.iter(0), encoder.next_in(table));
    let work = encoder.finish(Slot(0), spec.has(flag::WRITE), peer);
    forwarder.forward_for_ticket(ticket, work, peer, Takes::Long);
}
