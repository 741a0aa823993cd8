//! CLIENT TRACKING on the core of the connection: tells the owners of keys what a client reads, and takes their
//! invalidations. `state/tracking.rs` delivers these, and `forward/tracking.rs` has the keys of other nodes.

use super::client::connection::{ConnIndex, Connection, Flow};
use super::client::pending::ReplyTicket;
use super::core::Core;
use super::forward::spread;
use super::state::tracking::{Delivery, Invalidations};
use crate::request::tracking::Keeps;
use crate::request::{Run, route};
use bytes::Bytes;
use haypile_base::metrics::commands::CommandNames;
use haypile_base::resp::args::Args;
use haypile_base::slot::CoreId;
use haypile_commands::command::{Spec, flag};
use haypile_engine::scheduler::messages::{self, Call, ClientId, Message};
use std::collections::BTreeMap;

impl Core {
    /// As `note_reads`, if this command reads.
    pub fn note_reads_of(&mut self, index: ConnIndex, run: Run, args: &Args<'_>) {
        let Some(chosen) = self.connections[index].session.tracking.as_ref().map(|of| of.chosen) else {
            return;
        };
        if let Some(spec) = self.commands.spec_of(run, args).filter(|spec| spec.has(flag::READONLY)) {
            self.note_reads(index, spec, args, chosen);
        }
    }

    /// Tells the owners of a command's keys that this connection caches them, if it tracks keys. `chosen`:
    /// CLIENT CACHING applies to the command.
    pub fn note_reads(&mut self, index: ConnIndex, spec: &Spec, args: &Args<'_>, chosen: bool) {
        let Connection { id: conn, session, pending, .. } = &mut self.connections[index];
        let Some(tracking) = session.tracking.as_mut().filter(|of| of.notes_reads(chosen)) else { return };
        tracking.tracked_before = pending.next_seq() + 1;
        let client = ClientId { core: self.node.core, conn: *conn };
        let mut by_core = BTreeMap::<CoreId, Vec<Bytes>>::new();
        for key in spec.keys.of(args).unwrap_or_default() {
            let table = key.table.unwrap_or(session.table);
            let (hash, name) = (self.owner.context.hash_of(table), Bytes::copy_from_slice(args.get(key.arg)));
            if !self.node.has_read_elsewhere(table, hash.slot_of(&name), session.readonly) {
                let owner = self.node.map.owner(route::shard_of(&self.node.map, hash, &name));
                by_core.entry(owner).or_default().push(name);
            } else if spread::by_keys(spec.name).is_some() {
                // All shares of the command travel on links, also the one for this node, and are tracked there.
                return;
            }
        }
        for (core, names) in by_core {
            match core == self.node.core {
                true => self.owner.track_reads(client, names),
                false => self.post.send(core, Message::Tracking(messages::Tracking::Reads { client, names })),
            }
        }
    }

    /// As `note_reads_of`, for a forwarded command that runs here after all.
    pub(crate) fn note_reads_again(&mut self, index: ConnIndex, ticket: ReplyTicket, call: &Call<'_>) {
        let tracking = self.connections[index].session.tracking.as_ref();
        let Some(tracking) = tracking.filter(|of| of.tracks_command(ticket.seq())) else { return };
        let chosen = tracking.keeps == Keeps::Chosen;
        let spec = self.commands.spec_of(Run::Keys(call.command), &call.args);
        if let Some(spec) = spec.filter(|spec| spec.has(flag::READONLY)) {
            self.note_reads(index, spec, &call.args, chosen);
        }
    }

    /// Whether a client that tracks keys must wait. It waits while a lane is full, because each attempt would
    /// send the owners its reads again. With NOLOOP it waits for its earlier commands, because a write of its
    /// own would silently cancel the tracking of a later read.
    pub fn waits_to_note(&self, index: ConnIndex) -> Option<Flow> {
        let Connection { session, pending, .. } = &self.connections[index];
        if session.tracking.as_ref()?.noloop && !pending.is_empty() {
            return Some(Flow::Blocked);
        }
        self.post.is_any_congested().then_some(Flow::Starved)
    }

    /// As `note_command`, for a command that CLIENT CACHING may apply to.
    pub fn note_any_command(&mut self, index: ConnIndex, called: CommandNames) {
        self.note_command(index, called);
        let Connection { session, pending, .. } = &mut self.connections[index];
        if let Some(tracking) = &mut session.tracking {
            let is_queued = session.transaction.queue.is_some();
            if tracking.tracks_next() {
                tracking.tracked_before = tracking.tracked_before.max(pending.next_seq());
            }
            tracking.has_nothing = false;
            tracking.chosen &= called[0] == "client" || is_queued;
            tracking.chooses_in_queue =
                is_queued && (tracking.chooses_in_queue || called == ["client", "caching"]);
        }
    }

    pub fn handle_tracking(&mut self, message: messages::Tracking) {
        match message {
            messages::Tracking::Reads { client, names } => self.owner.track_reads(client, names),
            messages::Tracking::WritesFirst { client, names } => {
                self.owner.tracking.writes_first(client, names)
            }
            message => self.with_invalidations(|invalidations, around| invalidations.handle(message, around)),
        }
    }

    /// Tells a client that tracks keys to forget all values, behind the replies that it waits for.
    pub(crate) fn invalidate_all_of(&mut self, conn: u64) {
        if let Some(index) = self.connections.by_id(conn) {
            self.with_invalidations(|invalidations, around| invalidations.changed(index, None, around));
        }
    }

    pub(super) fn with_invalidations(&mut self, run: impl FnOnce(&mut Invalidations, &mut Delivery<'_>)) {
        let Core { node, invalidations, connections, post, waits, .. } = self;
        let waits = |of: &Connection| waits.sleeps(of.id) || of.may_wait_forever();
        run(invalidations, &mut Delivery { core: node.core, connections, post, waits: &waits });
    }
}
