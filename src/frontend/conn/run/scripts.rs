//! EVAL, FCALL and their variants on the core of the connection.
//!
//! A script runs like any command on the keys that it names. If it uses other keys that are latched, or are
//! on another shard, it has no effect and runs again with latches on those, too. One that needs all keys, or too
//! many, runs again with latches on all tables. Either way it may use every key of which this node is the primary.

use super::distribute;
use crate::admission;
use crate::conn::client::connection::{ConnIndex, Flow};
use crate::conn::client::pending::ReplyTicket;
use crate::conn::core::Core;
use crate::conn::forward::judge::may_distribute;
use crate::conn::forward::routing::{first_slot, note_refused};
use crate::conn::forward::work::{EncodedCommands, ForwardedWork, Takes};
use crate::conn::forward::{blocks, waiting};
use crate::conn::scope::{after, sleep};
use crate::request::large_command::is_large_command;
use crate::request::multi_shard::{MultiShardTransaction, may_latch};
use crate::request::tracking::Keeps;
use crate::request::{Called, Run, acl_log, route};
use bytes::Bytes;
use haypile_base::error::{Again, ClientError};
use haypile_base::limits;
use haypile_base::metrics::slow::Stage;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_commands::command::{Group, KeyCommand, Keys, ONE_KEY, Spec};
use haypile_commands::program::caller::Caller;
use haypile_commands::program::script::{ScriptCall, as_sent};
use haypile_commands::program::{self, BEYOND, BEYOND_OR_AGAIN, DISTRIBUTED, OwnArgs, block, registry};
use haypile_engine::routing::access::Verdict;
use haypile_engine::scheduler::messages::{Call, ClientId, Message, OwnedCall, Tracking};
use haypile_engine::shard::latch::LatchTarget;
use std::sync::Arc;

impl Core {
    pub fn run_script(
        &mut self,
        index: ConnIndex,
        client: ClientId,
        called: &Called,
        args: &Args<'_>,
    ) -> Flow {
        if !self.pubsub.may_begin_program(&self.connections[index]) {
            return Flow::Blocked;
        }
        let (command, own) = self.program_of(index, called, args, false);
        let table = self.connections[index].session.table;
        let call = Call { command, table, shard: ShardId(0), slot: None, args: own.args() };
        // Forwarding is decided here even for a large command, whose keys the pool would otherwise locate. The pool
        // would forward the internal form of the script, which no other node understands.
        if let Some(peer) = self.routing(index).forward_target(&call) {
            if !self.connections[index].pending.is_empty() {
                return Flow::Blocked;
            }
            let ticket = self.wait_for_call(index, &call.to_owned(), Stage::Hop);
            self.forward_script(index, ticket, &call, peer);
            return Flow::Next;
        }
        self.run_program(index, client, command, own)
    }

    /// Forwards a script or function to another node.
    fn forward_script(&mut self, index: ConnIndex, ticket: ReplyTicket, call: &Call<'_>, peer: Arc<Peer>) {
        let mut encoded = Vec::new();
        self.forwarder().pass_script_on(index, &as_sent(&call.args).args(), &mut encoded);
        let (table, encoded, writes) = (call.table, encoded.into(), call.writes());
        // Without a key it goes to the one primary of its table.
        let slot = first_slot(&self.owner.context, call).or(Some(Slot(0)));
        let commands = EncodedCommands { table, encoded, count: 1, writes, peer: peer.clone(), slot };
        self.forwarder().forward_for_ticket(ticket, ForwardedWork::Commands(commands), &peer, Takes::Long);
    }

    /// Tells a client that tracks keys to forget all values, behind the replies that it waits for.
    fn invalidate_all(&mut self, index: ConnIndex) {
        let connection = &self.connections[index];
        let of = ClientId { core: self.node.core, conn: connection.id };
        let redirect = connection.session.tracking.as_ref().and_then(|tracking| tracking.redirect);
        let to = redirect.map_or(of, |redirect| redirect.client);
        self.post.send(to.core, Message::Tracking(Tracking::Redirected { of, conn: to.conn, names: None }));
    }

    /// Runs a program whose arguments this core has put together.
    pub fn run_program(
        &mut self,
        index: ConnIndex,
        client: ClientId,
        command: &'static KeyCommand,
        own: OwnArgs,
    ) -> Flow {
        if !is_large_command(own.spans.len(), own.bytes.len()) {
            return self.key_command(index, client, command, &own.args());
        }
        if !self.may_start_alone(index) || self.holds_back(index, &command.spec) {
            return Flow::Blocked;
        }
        let table = self.connections[index].session.table;
        let call = OwnedCall { command, table, shard: ShardId(0), bytes: own.bytes.into(), spans: own.spans };
        let ticket = self.wait_for_call(index, &call, Stage::Giant);
        self.run_for_ticket(ticket, call);
        Flow::Next
    }

    /// The command on keys that runs a script. `chosen`: a CLIENT CACHING in its transaction applies to it.
    pub fn program_of(
        &self,
        index: ConnIndex,
        called: &Called,
        args: &Args<'_>,
        chosen: bool,
    ) -> (&'static KeyCommand, OwnArgs) {
        let session = &self.connections[index].session;
        let refused = admission::refuses_writes(session, self.node_state());
        let own = || {
            let client = || acl_log::client_in(session, called.name, self.owner.context.clock.monotonic_ms());
            (0, Caller::argument(&session.user, client))
        };
        let (before, caller) = called.sent_for.clone().unwrap_or_else(own);
        let call = ScriptCall {
            name: called.name,
            kind: called.kind,
            protocol: session.protocol,
            what: &called.what,
            text: if matches!(called.name, "eval" | "eval_ro") { args.get(before + 1) } else { b"" },
            read_only: called.read_only.clone().or(refused),
            beyond: false,
            tracks: session.tracking.as_ref().is_some_and(|of| of.notes_reads(of.chosen || chosen)),
            keys: called.keys,
            rest: args.part(before + 3, args.len() - before - 3),
            caller,
        };
        call.program()
    }

    /// See `Scripts::keep`.
    pub fn keep_script(&mut self, ticket: ReplyTicket, call: &OwnedCall) {
        self.scripts.keep(ticket, call, &mut self.connections);
    }

    /// A command has been answered. Returns whether it runs again.
    pub fn runs_again(&mut self, ticket: ReplyTicket, reply: &Reply) -> bool {
        if !self.scripts.takes_answers() {
            return false;
        }
        let key = (ticket.conn(), ticket.seq());
        if let Some((call, query)) = self.scripts.querying.remove(&key) {
            self.run_with_answer(ticket, &call, &query, reply);
            return true;
        }
        let Some(call) = self.scripts.under_way.remove(&key) else { return false };
        let Reply::Again(why) = reply else { return false };
        self.run_again(ticket, call, why);
        true
    }

    /// Runs a program again in the way that `why` asks for. The new run takes another route than the connection's
    /// earlier commands, so it waits until they are answered: they may write what the program reads.
    pub fn run_again(&mut self, ticket: ReplyTicket, call: OwnedCall, why: &Again) {
        let index = self.connections.by_id(ticket.conn());
        if index.is_some_and(|index| !self.connections[index].pending.is_next(ticket.seq())) {
            self.scripts.behind.insert(ticket.conn(), (ticket, call, why.clone()));
            return;
        }
        let query = match why {
            Again::Undeclared => return self.run_beyond(ticket, &call),
            Again::Keys(keys) => return self.run_with_keys(ticket, call, keys),
            Again::Reads(reads) => return self.run_tracked(ticket, &call, reads),
            Again::Asks(query) => query,
        };
        let own = program::server_queries::command(query);
        let args = own.args();
        let found = self.connections.by_id(ticket.conn()).zip(self.commands.find_call(&args));
        let Some((index, Run::Front(command))) = found else {
            // The client has disconnected.
            return self.answer_ticket(ticket, Reply::Silent);
        };
        self.scripts.querying.insert((ticket.conn(), ticket.seq()), (call, query.clone()));
        if let Some(wanted) = waiting::wait_for_others(&self.routing(index), &command.spec, &args) {
            return self.forward_with(|forwarder| {
                waiting::ask_primaries(forwarder, index, ticket, wanted.at_once())
            });
        }
        let answer = self.run_queued(index, command, &args);
        self.continue_command(ticket, answer);
    }

    /// Runs the script that waits for earlier commands of this connection, after one of these was answered.
    pub fn run_behind(&mut self, conn: u64) {
        if let Some((ticket, call, why)) = self.scripts.behind.remove(&conn) {
            self.run_again(ticket, call, &why);
        }
    }

    fn run_with_answer(&mut self, ticket: ReplyTicket, call: &OwnedCall, query: &[u8], reply: &Reply) {
        if self.connections.by_id(ticket.conn()).is_none() {
            return self.answer_ticket(ticket, Reply::Silent);
        }
        let mut head = call.call().args.get(1).to_vec();
        match program::server_queries::add_answer(&mut head, query, reply) {
            Ok(()) => self.run_with(ticket, call, head),
            Err(error) => self.answer_ticket(ticket, error.into()),
        }
    }

    /// Tells the owners of the keys that a program has read that its client tracks them, and runs it again.
    fn run_tracked(&mut self, ticket: ReplyTicket, call: &OwnedCall, reads: &[(Bytes, bool)]) {
        const ALL_ARE_KEYS: Spec = Spec { keys: Keys::Span { first: 0, last: -1, step: 1 }, ..ONE_KEY };
        let index = self.connections.by_id(ticket.conn());
        let tracking = index.and_then(|index| self.connections[index].session.tracking.as_ref());
        match index.zip(tracking.map(|of| (of.keeps == Keeps::Chosen, of.noloop))) {
            Some((index, _)) if reads.is_empty() => self.invalidate_all(index),
            Some((index, (chosen, noloop))) => {
                let names = OwnArgs::of_words(reads.iter().map(|(name, _)| &name[..]));
                self.note_reads(index, &ALL_ARE_KEYS, &names.args(), chosen);
                // With NOLOOP the program's own change silently ends the tracking of a key that it reads afterwards.
                let lost = reads.iter().filter(|(_, is_changed)| noloop && *is_changed);
                let names: Vec<Bytes> = lost.map(|(name, _)| name.clone()).collect();
                if !names.is_empty() {
                    let changed = Tracking::Changed { conn: ticket.conn(), names };
                    self.post.send(self.node.core, Message::Tracking(changed));
                }
            }
            None => {}
        }
        let mut head = call.call().args.get(1).to_vec();
        program::reads::add(&mut head, reads);
        self.run_with(ticket, call, head);
    }

    /// Runs a program again with keys that it has not declared.
    fn run_with_keys(&mut self, ticket: ReplyTicket, mut call: OwnedCall, keys: &[(TableId, Bytes)]) {
        let (map, hash) = (&self.node.map, self.owner.context.hash_of(call.table));
        let is_served = |index: &ConnIndex| {
            may_latch(map, hash, keys)
                && (map.serves_all() || self.verdict_beyond(*index, &call) == Verdict::Serve)
        };
        let index = self.connections.by_id(ticket.conn()).filter(is_served);
        let (Some(index), Ok(declared)) = (index, call.command.spec.keys.of(&call.call().args)) else {
            return self.run_beyond(ticket, &call);
        };
        // A script that declares no key has run on an arbitrary shard. If all keys that it has found are on one other
        // shard, try it there, where it may need no latches.
        let mut shards = keys.iter().map(|(_, name)| route::shard_of(map, hash, name));
        let only = shards.next().filter(|first| *first != call.shard && shards.all(|shard| shard == *first));
        if let Some(shard) =
            only.filter(|_| declared.is_empty() && call.shard == map.any_shard() && map.serves_all())
        {
            call.shard = shard;
            self.keep_script(ticket, &call);
            return self.send_call(ticket, &call.call());
        }
        self.keep_script(ticket, &call);
        let protocol = self.connections[index].session.protocol;
        self.multi_shard_for_ticket(ticket, |id, context| {
            let mut transaction = MultiShardTransaction::command(id, call, &declared, protocol, context);
            transaction.add_keys(keys.to_vec(), context);
            transaction
        });
    }

    /// Notes for WAIT and for blocked clients what a program with undeclared keys may write.
    pub(crate) fn note_undeclared(&mut self, ticket: ReplyTicket, written: Vec<(ShardId, LatchTarget)>) {
        if let Some(index) = self.connections.by_id(ticket.conn()).filter(|_| !written.is_empty()) {
            self.connections[index].session.written.note_any();
        }
        self.mind_waiters(ticket, || written);
    }

    /// Runs a script again over all tables.
    fn run_beyond(&mut self, ticket: ReplyTicket, call: &OwnedCall) {
        let args = call.call().args;
        if let Some(index) = self.connections.by_id(ticket.conn()).filter(|_| call.call().writes()) {
            self.connections[index].session.written.note_any();
        }
        let reach = self.reach_of(ticket, call);
        self.run_with(ticket, call, [&[reach], &args.get(1)[1..]].concat());
    }

    /// How a program runs that needs more keys than its last run had: with those of this node, and if they are not
    /// enough, as a distributed transaction. Scripts that have needed that go there at once the next time.
    fn reach_of(&mut self, ticket: ReplyTicket, call: &OwnedCall) -> u8 {
        let session = self.connections.by_id(ticket.conn()).map(|index| &self.connections[index].session);
        if !session.is_some_and(|session| may_distribute(&self.node, session)) {
            return BEYOND;
        }
        let (args, known) = (call.call().args, &mut self.scripts.distributed);
        let scripts: Vec<&[u8]> = match call.command.spec.group {
            Group::Scripting => vec![args.get(2)],
            _ => block::commands(&args)
                .filter(|(of, ..)| of.spec.group == Group::Scripting)
                .map(|(.., args)| args.get(2))
                .collect(),
        };
        if args.get(1)[0] == BEYOND_OR_AGAIN {
            if known.len() >= limits::SCRIPTS_KEPT_MAX {
                known.clear();
            }
            known.extend(scripts.into_iter().map(<[u8]>::to_vec));
            return DISTRIBUTED;
        }
        let is_known = scripts.iter().any(|script| known.contains(*script));
        let is_needed = || self.node.slot_copies.is_some() || !self.node.map.has_all(call.table);
        if is_known && is_needed() { DISTRIBUTED } else { BEYOND_OR_AGAIN }
    }

    /// Runs a program again with another argument 1.
    fn run_with(&mut self, ticket: ReplyTicket, call: &OwnedCall, head: Vec<u8>) {
        let until_ms = self.owner.context.clock.monotonic_ms() + limits::FORWARD_WAIT_MS;
        self.run_when_served(ticket, call.with(&[(1, head.into())]), until_ms);
    }

    /// Runs a program again, here and now if possible: its slots may have left or been paused since it ran last.
    fn run_when_served(&mut self, ticket: ReplyTicket, call: OwnedCall, until_ms: u64) {
        let index = self.connections.by_id(ticket.conn());
        // A pause does not wait for the program of a disconnected client, so during a pause such a program is dropped.
        if self.node.map.serves_all() && (index.is_some() || !self.holding.holds_any()) {
            return self.run_for_ticket(ticket, call);
        }
        let Some(index) = index else { return self.answer_ticket(ticket, Reply::Silent) };
        let is_beyond = program::is_beyond(&call.call().args);
        let verdict = match is_beyond {
            true if call.call().args.get(1)[0] == DISTRIBUTED => Verdict::Distribute,
            true => self.verdict_beyond(index, &call),
            false => self.routing(index).verdict(&call.call()),
        };
        let is_paused = self.node.map.pause().is_some();
        match verdict {
            Verdict::Serve if is_beyond => self.run_over_tables(index, ticket, call),
            Verdict::Serve => self.run_for_ticket(ticket, call),
            Verdict::Distribute => distribute::start(self, ticket, call),
            Verdict::Refuse(error) => {
                note_refused(&mut self.connections[index].session, &self.node.map, &error);
                self.answer_ticket(ticket, error.into());
            }
            Verdict::Forward(peer) if self.node.map.own() != Some(&peer) => match call.command.spec.group {
                Group::Scripting => self.forward_script(index, ticket, &call.call(), peer),
                _ if self.connections[index].session.transaction.watches => {
                    self.answer_ticket(ticket, Reply::NilArray);
                }
                // Watched keys without a WATCH: the block comes from Codis's SLOTSMGRT-EXEC-WRAPPER.
                _ if block::has_watched_keys(&call.call().args) => {
                    self.answer_ticket(ticket, ClientError::MOVING.into());
                }
                _ => {
                    let to = (&peer, Takes::Long);
                    blocks::forward_block(&mut self.forwarder(), index, ticket, &call.call(), to);
                }
            },
            _ if is_paused || self.owner.context.clock.monotonic_ms() < until_ms => {
                after(&mut self.tasks, sleep(1), move |core, ()| {
                    core.run_when_served(ticket, call, until_ms)
                });
            }
            _ => self.answer_ticket(ticket, ClientError::MOVING.into()),
        }
    }

    /// Runs a command with latches on whole tables or shards. It does not run as a large command, because planning one
    /// requires that this node has all keys.
    pub(crate) fn run_over_tables(&mut self, index: ConnIndex, ticket: ReplyTicket, call: OwnedCall) {
        self.keep_script(ticket, &call);
        let protocol = self.connections[index].session.protocol;
        self.multi_shard_for_ticket(ticket, |id, context| {
            MultiShardTransaction::over_table(id, call, protocol, context)
        });
    }

    /// As `verdict`, for a program over all tables. The keys that it names say which node runs it. It may use any slot
    /// of that node, so it waits while one is paused, or while the node may not answer as a primary.
    fn verdict_beyond(&self, index: ConnIndex, call: &OwnedCall) -> Verdict {
        let named = distribute::with_reach(call, 0);
        let (access, map) = (self.routing(index).slot_access(), &self.node.map);
        let is_unsure = map.own().is_some() && (access.lapsed || access.lacks_copies && call.call().writes());
        match self.routing(index).verdict(&named.call()) {
            Verdict::Serve if is_unsure || map.pause().is_some() => Verdict::Wait,
            verdict => verdict,
        }
    }

    /// Refuses the commands that wait for a busy script.
    pub fn tick_scripts(&mut self) {
        for script in registry::all_busy(self.node.config.busy_reply_threshold_ms) {
            self.owner.turn_away(&script.keys, &ClientError::fixed(script.busy()));
        }
    }
}
