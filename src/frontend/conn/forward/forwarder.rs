//! Sends commands to other nodes, singly or in batches. `links.rs` knows how they travel.

use super::batch::BatchCommand;
use super::cluster::ClusterState;
use super::judge::may_distribute;
use super::links::Forwarding;
use super::retries::Retries;
use super::routing::Routing;
use super::spread::{self, Spreads};
use super::work::{Forwarded, ForwardedWork, Takes, UNREACHABLE};
use crate::conn::client::connection::{ConnIndex, Connections, Flow};
use crate::conn::client::counts;
use crate::conn::client::pending::{LogWait, ReplyTicket};
use crate::conn::post::Post;
use crate::conn::state::assigning::Assigning;
use crate::conn::state::execs::Execs;
use crate::conn::state::holding::Holding;
use crate::conn::state::reruns::Scripts;
use crate::conn::stats::timing::Timing;
use crate::conn::transactions::messages::Key;
use crate::request::acl_log;
use crate::request::node::Node;
use haypile_base::error::ClientError;
use haypile_base::limits;
use haypile_base::metrics::commands::CommandNames;
use haypile_base::metrics::slow::Stage;
use haypile_base::resp::args::Args;
use haypile_base::resp::encode;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Peer;
use haypile_commands::command::{KeyCommand, flag};
use haypile_commands::program::{self, registry};
use haypile_commands::script::Sha;
use haypile_engine::scheduler::context::Context;
use haypile_engine::scheduler::messages::{Answer, Call, OwnedCall};
use std::sync::Arc;

/// The parts of a core that forwarding needs. It cannot run or answer a command, and returns an `Outcome` for that.
pub(crate) struct Forwarder<'c> {
    pub forwarding: &'c mut Forwarding,
    pub retries: &'c mut Retries,
    pub spreads: &'c mut Spreads,
    pub cluster: &'c mut ClusterState,
    pub connections: &'c mut Connections,
    pub post: &'c mut Post,
    pub timing: &'c mut Timing,
    pub scripts: &'c mut Scripts,
    pub context: &'c mut Context,
    pub node: &'c Node,
    pub assigning: &'c Assigning,
    pub holding: &'c Holding,
    pub execs: &'c Execs,
}

/// What the core has to do for a command after a step of its forwarding.
#[must_use]
pub(crate) enum Outcome {
    /// Nothing: the command waits for another node, or needs no further reply.
    UnderWay,
    /// It cannot start yet: see `Flow::Blocked`.
    Blocked,
    Answer(Answer, Option<LogWait>),
    /// The other nodes have the messages of the program with this number.
    Published(u64),
    /// Its slots have come to this node.
    RunHere(ConnIndex, ReplyTicket, OwnedCall),
    /// Its keys are on several nodes by now. It runs as a distributed transaction, or else is split.
    Distribute(ReplyTicket, OwnedCall),
    Split(ConnIndex, ReplyTicket, OwnedCall),
    /// A WATCH needs sessions on the primaries of these keys.
    Watch(ReplyTicket, Vec<Key>),
    /// CLIENT TRACKING has waited for the other nodes, and gets this reply when all cores know its settings.
    Track(ReplyTicket, Reply),
}

impl Outcome {
    pub fn reply(ticket: ReplyTicket, reply: Reply) -> Outcome {
        Outcome::Answer(Answer { conn: ticket.conn(), seq: ticket.seq(), reply }, None)
    }
}

impl Forwarder<'_> {
    pub fn routing(&self, index: ConnIndex) -> Routing<'_> {
        let Forwarder { connections, node, context, assigning, .. } = self;
        Routing { session: &connections[index].session, node, context, assigning }
    }

    /// Answers a command that is refused before it is forwarded.
    pub fn refuse(&mut self, index: ConnIndex, error: ClientError, called: CommandNames) {
        counts::refuse(&mut self.connections[index], error, &mut self.context.stats);
        self.timing.commands.rejected(called);
    }

    /// Reserves the reply of the command that starts now. `words`: what the slow log shows of it.
    fn reserve_reply<'a>(
        &mut self,
        index: ConnIndex,
        called: CommandNames,
        words: (usize, impl Fn(usize) -> &'a [u8]),
    ) -> ReplyTicket {
        let timer = self.timing.start_timer_with_words(&self.node.config, called, Stage::Hop, words);
        let connection = &mut self.connections[index];
        let (seq, options) = (connection.pending.next_seq(), connection.take_reply_options());
        connection.pending.wait(options, timer);
        ReplyTicket::new(connection.id, seq)
    }

    /// Forwards a command to another node.
    pub fn forward(&mut self, index: ConnIndex, call: &Call<'_>, peer: &Arc<Peer>) -> Flow {
        let spec = &call.command.spec;
        let connection = &self.connections[index];
        let takes = match () {
            () if call.command.may_wait(&call.args) => Takes::UntilServed,
            () if spec.keys.of(&call.args).is_ok_and(|keys| keys.len() > 1) => Takes::Long,
            () => Takes::Little,
        };
        if takes != Takes::Little && !connection.pending.is_empty() {
            return Flow::Blocked;
        }
        if connection.has_waited_in_vain && self.node.status().silent.contains(peer) {
            self.refuse(index, UNREACHABLE, spec.called(&call.args));
            return Flow::Next;
        }
        if self.forwarding.is_full(peer, call.table, &self.node.config) {
            return Flow::Starved;
        }
        let owned = call.to_owned();
        let ticket =
            self.reserve_reply(index, spec.called(&call.args), program::shown(call.command, &call.args));
        // A node forwards a command to itself in order to retry it, as with a write while replicas are missing.
        // That needs a barrier, or the client's later reads would run here at once and overtake the command.
        self.connections[index].barrier |= takes != Takes::Little || self.node.map.own() == Some(peer);
        if takes != Takes::Little {
            self.scripts.keep(ticket, &owned, self.connections);
        }
        self.forward_for_ticket(ticket, ForwardedWork::Call(owned), peer, takes);
        Flow::Next
    }

    /// Forwards work whose reply has been reserved. If it may take long, no other command of the connection
    /// is under way.
    pub fn forward_for_ticket(
        &mut self,
        ticket: ReplyTicket,
        work: ForwardedWork,
        peer: &Arc<Peer>,
        takes: Takes,
    ) {
        let Some(index) = self.connections.by_id(ticket.conn()) else { return };
        let protocol = self.connections[index].session.protocol;
        let clock = &self.context.clock;
        let until_ms = clock.monotonic_ms() + limits::FORWARD_WAIT_MS;
        let times_out_ms = work.timeout_ms().map(|timeout_ms| clock.monotonic_after(timeout_ms));
        let forwarded = Forwarded { times_out_ms, ..Forwarded::new(ticket, protocol, work, takes, until_ms) };
        self.pass(index, forwarded, peer);
    }

    pub(super) fn pass(&mut self, index: ConnIndex, mut forwarded: Forwarded, peer: &Arc<Peer>) {
        forwarded.sent_ms = self.context.clock.monotonic_ms();
        let (ticket, takes) = (forwarded.ticket, forwarded.takes);
        if takes != Takes::Little || forwarded.tries > 0 {
            self.connections.check_runs_alone(ticket);
        }
        if forwarded.work.writes() {
            self.note_forwarded_write(index, &forwarded, peer);
        }
        // A script goes on here when its query is answered.
        if !self.scripts.is_query(ticket) {
            self.connections[index].pending.note_runs_here(ticket.seq(), None);
        }
        match takes {
            // Time spent blocked does not count as running time, and the other node measures the command's runs.
            Takes::UntilServed => self.connections.pause_timer(ticket),
            // An earlier try may have gone to another node.
            Takes::Watch => self.forwarding.release(ticket.conn()),
            _ => {}
        }
        let (config, post) = (&self.node.config, &mut *self.post);
        // With BCAST, this node's own cores tell the client what changes here.
        let tracking = self.connections[index].session.tracking.as_deref();
        let tracking = tracking.filter(|of| of.prefixes.is_none() || self.node.map.own() != Some(peer));
        let link = if let Some(tracking) = tracking {
            let tracks_reads = tracking.tracks_command(ticket.seq());
            self.forwarding.pass_tracked(forwarded, peer, (tracking, tracks_reads), (config, post))
        } else if matches!(takes, Takes::Watch | Takes::Watched) {
            self.forwarding.pass_on_own(forwarded, peer, config, post)
        } else {
            let before = self.connections[index].link_in_use(peer).filter(|_| takes == Takes::Little);
            self.forwarding.pass(forwarded, peer, before, config, post)
        };
        if takes == Takes::Watch {
            self.cluster.watches.by_conn.entry(ticket.conn()).and_modify(|watch| watch.link = Some(link));
        }
        self.connections[index].note_forwarded(peer, link, ticket.seq(), takes == Takes::UntilServed);
    }

    /// Forwards a command on one key in a batch. `bytes` is the command as the client has sent it.
    #[inline]
    pub fn forward_plain(
        &mut self,
        index: ConnIndex,
        command: &'static KeyCommand,
        bytes: &[u8],
        peer: &Arc<Peer>,
    ) -> Flow {
        let connection = &mut self.connections[index];
        let before = connection.link_in_use(peer);
        if before.is_none() && self.forwarding.is_full(peer, connection.session.table, &self.node.config) {
            return Flow::Starved;
        }
        let seq = connection.pending.next_seq();
        let (ticket, options) = (ReplyTicket::new(connection.id, seq), connection.take_reply_options());
        connection.pending.wait_in_batch(options, command.spec.name);
        let (table, protocol) = (connection.session.table, connection.session.protocol);
        let plain = BatchCommand { command, bytes, ticket, table, protocol };
        let times = (self.timing.skip(), self.context.clock.monotonic_ms());
        let link = self.forwarding.join(&plain, peer, before, times, (&self.node.config, &mut *self.post));
        connection.note_forwarded(peer, link, seq, false);
        connection.session.written.elsewhere |= command.spec.has(flag::WRITE);
        Flow::Next
    }

    /// Encodes a client's call of a script or function for another node. It includes the script's text, which
    /// that node may not have.
    pub fn pass_script_on(&mut self, index: ConnIndex, args: &Args<'_>, encoded: &mut Vec<u8>) {
        let session = &mut self.connections[index].session;
        if may_distribute(self.node, session)
            && !args.get(0).ends_with(b"_ro")
            && !args.get(0).ends_with(b"_RO")
        {
            session.written.by_scripts.insert(session.table);
        }
        let is_by_sha = args.is(0, "evalsha") || args.is(0, "evalsha_ro");
        let script = Sha::parse(args.get(1)).filter(|_| is_by_sha).and_then(|sha| registry::script(&sha));
        let name: &[u8] = if args.is(0, "evalsha_ro") { b"EVAL_RO" } else { b"EVAL" };
        let head = script.as_ref().map_or([args.get(0), args.get(1)], |script| [name, &script.text]);
        // The other node checks each command of the script, and does not know its user.
        let session = &self.connections[index].session;
        let caller = (!session.user.is_free).then(|| {
            let command = String::from_utf8_lossy(args.get(0)).to_lowercase();
            let client = acl_log::client_in(session, &command, self.context.clock.monotonic_ms());
            [
                b"HAYPILE-SCRIPT".to_vec(),
                session.user.name.to_vec(),
                session.user.describe_rights(),
                client.into(),
            ]
        });
        let caller = caller.iter().flatten().map(Vec::as_slice);
        let words: Vec<&[u8]> = caller.chain(head).chain(args.iter(2)).collect();
        encode::command(words.into_iter(), encoded);
    }

    /// As `reserve_reply`, and blocks the later commands until this one is answered.
    pub fn wait_for_nodes(&mut self, index: ConnIndex, called: CommandNames, args: &Args<'_>) -> ReplyTicket {
        self.connections[index].barrier = true;
        self.reserve_reply(index, called, (args.len(), |at| args.get(at)))
    }

    /// Remembers for WAIT which slots a forwarded write may change at `peer`.
    fn note_forwarded_write(&mut self, index: ConnIndex, forwarded: &Forwarded, peer: &Arc<Peer>) {
        let (written, context) = (&mut self.connections[index].session.written, &*self.context);
        written.elsewhere = true;
        if self.node.map.own().is_none() {
            return;
        }
        let commands = match &forwarded.work {
            ForwardedWork::Call(call) => {
                let args = call.call().args;
                for key in call.command.spec.keys.of(&args).unwrap_or_default() {
                    let table = key.table.unwrap_or(call.table);
                    written.forwarded.at(peer, table).note(context.hash_of(table).slot_of(args.get(key.arg)));
                }
                return;
            }
            ForwardedWork::Commands(commands) | ForwardedWork::Block(commands, _) => commands,
        };
        let (at, hash) = (written.forwarded.at(peer, commands.table), context.hash_of(commands.table));
        let share = forwarded.share.as_ref().filter(|share| share.keys.len() <= limits::ARGS_PER_TURN_MAX);
        let call = share.and_then(|share| self.spreads.call(share.of));
        let width = call.and_then(|call| spread::by_keys(call.command.spec.name));
        match (share, call, width) {
            (Some(share), Some(call), Some((_, width))) => {
                let args = call.call().args;
                share.keys.iter().for_each(|key| at.note(hash.slot_of(args.get(1 + key * width))));
            }
            _ => {
                commands.slot.into_iter().for_each(|slot| at.note(slot));
                at.note_any();
            }
        }
    }
}
