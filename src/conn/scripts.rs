//! EVAL and its kin on the core of the connection.
//!
//! A script runs like any command on the keys that it names. If it uses others that are not free, or lie elsewhere, it
//! has done nothing, and runs again over all tables.

use super::connection::{ConnIndex, Flow};
use super::core::Core;
use super::forward::{Commands, Takes, Work};
use super::pending::ReplyTicket;
use crate::command::{Group, KeyCommand};
use crate::error::{Again, ClientError};
use crate::front::admin::scripts::Called;
use crate::front::giant::is_giant;
use crate::front::table::Run;
use crate::front::{admission, refused};
use crate::limits;
use crate::metrics::slow::Stage;
use crate::program::caller::Caller;
use crate::program::registry;
use crate::program::script::{Kind, ScriptCall};
use crate::program::{self, BEYOND, OwnArgs};
use crate::resp::args::Args;
use crate::resp::encode;
use crate::resp::reply::Reply;
use crate::script::Sha;
use crate::shard::mesh::{Call, ClientId, OwnedCall};
use crate::slot::ShardId;
use crate::slots::access::Verdict;
use crate::slots::assignment::Peer;
use bytes::Bytes;
use rustc_hash::{FxHashMap, FxHashSet};
use std::sync::Arc;

/// The scripts under way that may have to run again.
#[derive(Default)]
pub struct Scripts {
    /// By connection and number of the reply.
    under_way: FxHashMap<(u64, u64), OwnedCall>,
    /// Those that are to run again once all earlier commands of their connection are answered.
    behind: FxHashMap<u64, (ReplyTicket, OwnedCall, Again)>,
    /// Those that wait for the answer to a question about the server.
    asking: FxHashMap<(u64, u64), (OwnedCall, Bytes)>,
    /// Scripts that have used keys which they had not named.
    roaming: FxHashSet<Vec<u8>>,
}

impl Scripts {
    pub fn forget(&mut self, conn: u64) {
        self.behind.remove(&conn);
    }
}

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
        let (command, own) = self.program_of(index, called, args);
        // Which of the keys that it names a script reads is not known before.
        let chosen =
            self.connections[index].session.tracking.as_ref().is_some_and(|tracking| tracking.chosen);
        self.note_reads(index, &command.spec, &own.args(), chosen);
        let table = self.connections[index].session.table;
        let call = Call { command, table, shard: ShardId(0), slot: None, args: own.args() };
        // However many arguments it has: later on, only the program is left, which no other node understands.
        if self.node.config.slot_forward
            && let Verdict::Forward(peer) = self.verdict(index, &call)
        {
            return self.forward_script(index, called, args, &call, peer);
        }
        self.run_program(index, client, command, own)
    }

    /// Has another node run a script or function. It gets a script's text, which it may not have.
    fn forward_script(
        &mut self,
        index: ConnIndex,
        called: &Called,
        args: &Args<'_>,
        call: &Call<'_>,
        peer: Arc<Peer>,
    ) -> Flow {
        if !self.connections[index].pending.is_empty() {
            return Flow::Blocked;
        }
        let script = match called.kind {
            Kind::Script => Sha::parse(&called.what).and_then(|sha| registry::script(&sha)),
            Kind::Function => None,
        };
        let name: &[u8] = if called.name.ends_with("_ro") { b"EVAL_RO" } else { b"EVAL" };
        let head = script.as_ref().map_or([args.get(0), args.get(1)], |script| [name, &script.text]);
        // The other node checks each command of the script, and does not know its user.
        let session = &self.connections[index].session;
        let caller = (!session.user.is_free).then(|| {
            let client = refused::client(session, self.owner.context.clock.monotonic_ms());
            [
                b"HAYPILE-SCRIPT".to_vec(),
                session.user.name.to_vec(),
                session.user.describe_rights(),
                client.into(),
            ]
        });
        let caller = caller.iter().flatten().map(Vec::as_slice);
        let words: Vec<&[u8]> = caller.chain(head).chain(args.iter(2)).collect();
        let mut encoded = Vec::new();
        encode::command(words.into_iter(), &mut encoded);
        let ticket = self.wait_for_call(index, &call.to_owned(), Stage::Hop);
        let (table, encoded, writes) = (call.table, encoded.into(), call.writes());
        let slot = self.first_slot(call);
        let commands = Commands { table, encoded, count: 1, writes, peer: peer.clone(), slot };
        self.forward_for_ticket(ticket, Work::Commands(commands), &peer, Takes::Long);
        Flow::Next
    }

    /// Runs a program of several arguments that this core has put together.
    pub fn run_program(
        &mut self,
        index: ConnIndex,
        client: ClientId,
        command: &'static KeyCommand,
        own: OwnArgs,
    ) -> Flow {
        if !is_giant(own.spans.len(), own.bytes.len()) {
            return self.key_command(index, client, command, &own.args());
        }
        let held = self.node.map.pause().is_some();
        if held || !self.connections[index].pending.is_empty() || self.holds_back(index, &command.spec) {
            return Flow::Blocked;
        }
        let table = self.connections[index].session.table;
        let call = OwnedCall { command, table, shard: ShardId(0), bytes: own.bytes.into(), spans: own.spans };
        let ticket = self.wait_for_call(index, &call, Stage::Giant);
        self.run_for_ticket(ticket, call);
        Flow::Next
    }

    /// The command on keys that runs a script.
    pub fn program_of(
        &self,
        index: ConnIndex,
        called: &Called,
        args: &Args<'_>,
    ) -> (&'static KeyCommand, OwnArgs) {
        let session = &self.connections[index].session;
        let refused = admission::refuses_writes(session, self.node_state());
        let own = || {
            let client = || refused::client(session, self.owner.context.clock.monotonic_ms());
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
            beyond: !self.node.map.is_single() && self.scripts.roaming.contains(&called.what),
            keys: called.keys,
            rest: args.part(before + 3, args.len() - before - 3),
            caller,
        };
        call.program()
    }

    /// Keeps a call that may have to run again, and is not answered at once. No later command of the connection may
    /// overtake it.
    pub fn keep_script(&mut self, ticket: ReplyTicket, call: &OwnedCall) {
        if program::may_run_again(&call.call().args, call.command) {
            self.scripts.under_way.insert((ticket.conn(), ticket.seq()), call.clone());
            if let Some(index) = self.connections.by_id(ticket.conn()) {
                self.connections[index].barrier = true;
            }
        }
    }

    /// A command has been answered. Returns whether it runs again.
    pub fn runs_again(&mut self, ticket: ReplyTicket, reply: &Reply) -> bool {
        if self.scripts.under_way.is_empty() && self.scripts.asking.is_empty() {
            return false;
        }
        let place = (ticket.conn(), ticket.seq());
        if let Some((call, question)) = self.scripts.asking.remove(&place) {
            self.run_told(ticket, &call, &question, reply);
            return true;
        }
        let Some(call) = self.scripts.under_way.remove(&place) else { return false };
        let Reply::Again(why) = reply else { return false };
        self.run_again(ticket, call, why);
        true
    }

    /// Runs a program as it needs it. That takes other ways than those of the commands before it, and must not overtake
    /// them: they may write what it reads.
    pub fn run_again(&mut self, ticket: ReplyTicket, call: OwnedCall, why: &Again) {
        let index = self.connections.by_id(ticket.conn());
        if index.is_some_and(|index| !self.connections[index].pending.is_next(ticket.seq())) {
            self.scripts.behind.insert(ticket.conn(), (ticket, call, why.clone()));
            return;
        }
        let question = match why {
            Again::Undeclared => return self.run_beyond(ticket, &call),
            Again::Asks(question) => question,
        };
        let own = program::asked::command(question);
        let args = own.args();
        let found = self.connections.by_id(ticket.conn()).zip(self.commands.find_call(&args));
        let Some((index, Run::Front(command))) = found else {
            // Nobody waits for it any more.
            return self.answer_ticket(ticket, Reply::Silent);
        };
        self.scripts.asking.insert((ticket.conn(), ticket.seq()), (call, question.clone()));
        let answer = self.run_queued(index, command, &args);
        self.continue_command(ticket, answer);
    }

    /// A command of this connection has been answered.
    pub fn run_behind(&mut self, conn: u64) {
        if let Some((ticket, call, why)) = self.scripts.behind.remove(&conn) {
            self.run_again(ticket, call, &why);
        }
    }

    fn run_told(&mut self, ticket: ReplyTicket, call: &OwnedCall, question: &[u8], reply: &Reply) {
        let Some(index) = self.connections.by_id(ticket.conn()) else {
            return self.answer_ticket(ticket, Reply::Silent);
        };
        // Its slots may have left since it ran last.
        match self.verdict(index, &call.call()) {
            Verdict::Serve => {}
            Verdict::Wait | Verdict::Forward(_) => {
                return self.answer_ticket(ticket, ClientError::MOVING.into());
            }
            Verdict::Refuse(error) => return self.answer_ticket(ticket, error.into()),
        }
        let mut head = call.call().args.get(1).to_vec();
        match program::asked::add_answer(&mut head, question, reply) {
            Ok(()) => self.run_for_ticket(ticket, call.with(&[(1, Bytes::from(head))])),
            Err(error) => self.answer_ticket(ticket, error.into()),
        }
    }

    /// Runs a script again over all tables.
    fn run_beyond(&mut self, ticket: ReplyTicket, call: &OwnedCall) {
        let refused = match () {
            () if self.node.map.assigned().is_some() => Some(ClientError::NOT_LOCAL),
            () if self.node.map.pause().is_some() => Some(ClientError::MOVING),
            () => None,
        };
        if let Some(error) = refused {
            return self.answer_ticket(ticket, Reply::Error(error));
        }
        let args = call.call().args;
        if self.scripts.roaming.len() >= limits::SCRIPTS_KEPT_MAX {
            self.scripts.roaming.clear();
        }
        if call.command.spec.group == Group::Scripting {
            self.scripts.roaming.insert(args.get(2).to_vec());
        }
        let mut head = args.get(1).to_vec();
        head[0] = BEYOND;
        let call = call.with(&[(1, Bytes::from(head))]);
        self.run_for_ticket(ticket, call);
    }
}
