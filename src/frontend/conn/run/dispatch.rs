//! Parses the bytes of a connection into commands, and starts them in order as far as they may start now.
//!
//! Commands on keys are routed here. Commands about the connection or the server continue in
//! `server_commands.rs`. For CLIENT TRACKING, the owners of keys are told here what a client reads.

use super::large_command::LargeCommand;
use super::plain::PlainPath;
use super::{distribute, fairness, link_events, missing_tables, server_commands};
use crate::admission;
use crate::conn::client::connection::{ConnIndex, Connection, Flow, Starved};
use crate::conn::client::limiter::Decision;
use crate::conn::client::pending::{LogWait, ReplyOptions, ReplyTicket};
use crate::conn::client::{backpressure, counts, protocol, reserve};
use crate::conn::core::Core;
use crate::conn::forward::routing::note_refused;
use crate::conn::forward::spread;
use crate::conn::forward::work::{ForwardedWork, Takes};
use crate::conn::state::gate::Gate;
use crate::conn::state::rights;
use crate::conn::stats::command_log::{logs_short_requests, may_be_large};
use crate::conn::stats::observe;
use crate::request::Run;
use crate::request::large_command::is_large_command;
use crate::request::route::{self, Route};
use crate::request::tracking::Keeps;
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::knobs::Knob;
use haypile_base::limits;
use haypile_base::metrics::commands::CommandNames;
use haypile_base::metrics::slow::Stage;
use haypile_base::resp::args::Args;
use haypile_base::resp::parse::{ParseLimits, Parser};
use haypile_base::resp::pipeline::Pipeline;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{CoreId, ShardId, Slot};
use haypile_commands::command::{Group, KeyCommand, Spec, flag};
use haypile_commands::program;
use haypile_engine::routing::access::{APART, Verdict};
use haypile_engine::scheduler::messages::{self, Call, ClientId, Message, OwnedCall};
use haypile_engine::scheduler::prefetch::{self, Prefetch};
use haypile_storage::binlog::Lsn;
use std::collections::BTreeMap;

impl Core {
    /// Handles bytes received from a connection's socket. May leave a write batch open for the next call.
    // Tests count the instructions of commands within this function's symbol.
    #[inline(never)]
    pub fn received(&mut self, index: ConnIndex, bytes: &[u8]) {
        self.owner.context.stats.input_bytes += bytes.len() as u64;
        self.owner.context.stats.receives += 1;
        let connection = &mut self.connections[index];
        if connection.closing {
            return;
        }
        if let Some(link) = connection.session.link {
            self.owner.end_batches();
            return link_events::received(self, link, bytes);
        }
        connection.note_input(bytes.len(), self.owner.context.clock.monotonic_ms());
        if connection.leaving {
            // The connection is moving: its new core runs what has arrived.
            return self.append(index, bytes);
        }
        if !connection.input.is_empty() || connection.blocked {
            self.append(index, bytes);
            self.resume(index);
        } else {
            let (mut used, large) = self.run_commands(index, bytes);
            if let Some(large) = large {
                let end = used + large.length;
                self.begin_large_command(index, large, Bytes::copy_from_slice(&bytes[used..end]));
                used = end;
            }
            self.append(index, &bytes[used..]);
            if !self.connections[index].input.is_empty() && self.connections[index].barrier {
                self.connections[index].blocked = true;
            }
        }
        self.connections.queue_output(index);
    }

    fn append(&mut self, index: ConnIndex, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        let connection = &mut self.connections[index];
        let config_max = match connection.session.is_primary {
            true => usize::MAX,
            false => self.node.config.client_query_buffer_limit as usize,
        };
        if connection.closing {
            return;
        }
        if connection.input.len() + bytes.len() > config_max {
            tracing::warn!(
                client = connection.session.addr,
                "query buffer over its limit: connection closed"
            );
            connection.closing = true;
            return;
        }
        let all = connection.input.len() + bytes.len();
        let is_granted = connection.blocked || backpressure::grant(&mut self.connections, index);
        let connection = &mut self.connections[index];
        let wanted = match connection.parser.wanted_bytes() {
            _ if !is_granted => all,
            Some(wanted) if wanted <= config_max => wanted,
            _ if all > connection.input.capacity().max(1 << 20) => {
                limits::INPUT_RESERVE_BYTES.min(config_max)
            }
            _ => all,
        };
        connection.input.extend(bytes, wanted);
        if connection.input.granted > 0 {
            self.connections.memory.note_progress();
        }
    }

    /// Runs commands from the stored input of a connection that was blocked.
    pub fn resume(&mut self, index: ConnIndex) {
        let connection = &mut self.connections[index];
        if connection.leaving || connection.starved.is_some() {
            return;
        }
        connection.blocked = false;
        if connection.input.is_empty() || connection.closing {
            return;
        }
        let mut input = std::mem::take(&mut connection.input);
        let (used, large) = self.run_commands(index, &input);
        if let Some(large) = large {
            let bytes = input.split(used, used + large.length);
            self.begin_large_command(index, large, bytes);
            self.connections[index].blocked = !input.is_empty();
        } else {
            self.owner.end_batches();
            input.consume(used);
        }
        self.connections[index].input = input;
    }

    /// Runs the complete commands in `bytes`. Returns how many bytes were used, and the large command that
    /// comes after them, if one may start.
    fn run_commands(&mut self, index: ConnIndex, bytes: &[u8]) -> (usize, Option<LargeCommand>) {
        let Some(mut slice) = fairness::begin_slice(self, index) else { return (0, None) };
        let max_bytes = Knob::ParseBytes.lower(limits::PARSE_PER_TURN_MAX_BYTES);
        let connection = &mut self.connections[index];
        let client = ClientId { core: self.node.core, conn: connection.id };
        let mut parser = std::mem::replace(&mut connection.parser, Parser::new());
        let (mut used, mut prefetched, mut large) = (0, connection.looked_at, None);
        let mut parse_limits = protocol::limits_for(&connection.session, &self.limits, &self.owner.context);
        let (mut path, _writer) = (PlainPath::default(), self.owner.writer(client));
        let mut pipeline = std::mem::take(&mut self.pipeline);
        pipeline.clear();
        while used < bytes.len() {
            if used >= max_bytes || slice.is_over(self.timing.last_moment()) {
                self.connections.starve(index, Starved::OfTime);
                break;
            }
            let rest = &bytes[used..];
            if used >= prefetched && pipeline.is_over() && parser.is_idle() {
                prefetched = used + self.look_ahead(index, (&mut pipeline, &mut path), rest, &parse_limits);
            }
            path.slot = path.slots.get(pipeline.taken()).copied();
            let (length, args) = match pipeline.take() {
                Some((length, spans)) => (length, Args::new(rest, spans)),
                None => match parser.parse(rest, &parse_limits) {
                    Ok(Some(length)) => (length, parser.args(rest)),
                    Ok(None) => break,
                    Err(error) => {
                        parser = Parser::new();
                        let (of, stats) = (&mut self.connections[index], &mut self.owner.context.stats);
                        used = if protocol::refuse(of, error, stats) { bytes.len() } else { used };
                        break;
                    }
                },
            };
            if is_large_command(args.len(), length) {
                match self.admit_large_command(index, &args) {
                    Ok(Some(command)) => {
                        large = Some(LargeCommand::take(command, &mut parser, length));
                        break;
                    }
                    Ok(None) => {}
                    Err(flow) => {
                        self.defer(index, flow, &mut parser);
                        break;
                    }
                }
            }
            let flow = self.command(index, client, (&args, &rest[..length]), &mut path);
            if matches!(flow, Flow::Blocked | Flow::Starved) {
                self.defer(index, flow, &mut parser);
                break;
            }
            if !parser.is_idle() {
                parser.advance();
            }
            used += length;
            if parse_limits.unauthenticated {
                parse_limits =
                    protocol::limits_for(&self.connections[index].session, &self.limits, &self.owner.context);
            }
            if flow == Flow::Ends {
                self.connections[index].closing = true;
                used = bytes.len();
            }
        }
        self.owner.end_batches_if_tracked();
        (self.pipeline, self.connections[index].parser) = (pipeline, parser);
        // Commands that cannot start yet are retried, but their keys are not prefetched again.
        let begun = used + large.as_ref().map_or(0, |large: &LargeCommand| large.length);
        self.connections[index].looked_at = prefetched.saturating_sub(begun);
        self.forwarding.is_for_busy_client = false;
        (used, large)
    }

    /// Leaves a command that cannot start yet. An inline command is parsed again later; for an array the
    /// parser keeps its state.
    fn defer(&mut self, index: ConnIndex, flow: Flow, parser: &mut Parser) {
        match flow {
            Flow::Starved => self.connections.starve(index, Starved::OfCapacity),
            _ => self.connections[index].blocked = true,
        }
        if parser.scratch().is_some() {
            parser.advance();
        }
    }

    /// Parses the next commands, checks whether they may take the plain path, and prefetches what they use.
    /// Returns how many bytes were examined. It takes the first argument for the key and a later one for the
    /// name of an element: usually they are, and a wrong guess is harmless.
    fn look_ahead(
        &self,
        index: ConnIndex,
        (pipeline, path): (&mut Pipeline, &mut PlainPath),
        bytes: &[u8],
        parse_limits: &ParseLimits,
    ) -> usize {
        // The window is so short that it cannot contain a large command.
        const { assert!(limits::LOOK_AHEAD_BYTES / "$0\r\n\r\n".len() < limits::ARGS_PER_TURN_MAX) };
        let end = bytes.len().min(limits::LOOK_AHEAD_BYTES);
        let prefetched = pipeline.read(&bytes[..end], limits::LOOK_AHEAD_COMMANDS, parse_limits).max(1);
        path.check(self, index);
        path.slots.clear();
        if pipeline.count() < 2 {
            return prefetched;
        }
        let table = self.connections[index].session.table;
        let (hash, mut ahead) = (self.owner.context.hash_of(table), Prefetch::default());
        for args in pipeline.all(bytes) {
            // A command without arguments has no key, so its slot is never read.
            path.slots.push(if args.len() > 1 { ahead.note(&args, hash) } else { Slot(0) });
        }
        if prefetch::is_worth_it(&self.owner.local) {
            ahead.touch(table, &self.owner.local, |slot| self.node.map.shard_of(slot));
        }
        prefetched
    }

    /// Whether a large command may start now. `None`: the command is refused, lacks its table or is not about
    /// keys, and takes the path of ordinary commands.
    fn admit_large_command(
        &mut self,
        index: ConnIndex,
        args: &Args<'_>,
    ) -> Result<Option<&'static KeyCommand>, Flow> {
        let session = &self.connections[index].session;
        if self.gate(index).in_transaction || self.gate(index).is_in_reserve {
            return Ok(None);
        }
        let Ok(Run::Keys(command)) = admission::admit(&self.commands, session, self.node_state(), args)
        else {
            return Ok(None);
        };
        if missing_tables::find(&self.node, session, Run::Keys(command), args).is_some() {
            return Ok(None);
        }
        let (connection, now_ms) = (&mut self.connections[index], self.owner.context.clock.monotonic_ms());
        match self.holding.limiter.decide(connection, Run::Keys(command), args, now_ms) {
            Decision::Run => {}
            Decision::Wait => return Err(Flow::Blocked),
            Decision::Refuse => return Ok(None),
        }
        let connection = &self.connections[index];
        let waits = connection.barrier || connection.pending.is_full() || !self.may_start_alone(index);
        if waits || self.holds_back(index, &command.spec) {
            return Err(Flow::Blocked);
        }
        let is_admitted = self.coordination.admits_large_command(self.connections[index].id);
        if is_admitted { Ok(Some(command)) } else { Err(Flow::Blocked) }
    }

    fn begin_large_command(&mut self, index: ConnIndex, large: LargeCommand, bytes: Bytes) {
        self.owner.end_batches();
        let LargeCommand { command, spans, scratch, .. } = large;
        let table = self.connections[index].session.table;
        let bytes = scratch.unwrap_or(bytes);
        if self.gate(index).is_monitored {
            self.observer().starting(index, Run::Keys(command), &Args::new(&bytes, &spans));
        }
        self.note_reads_of(index, Run::Keys(command), &Args::new(&bytes, &spans));
        self.note_any_command(index, [command.spec.name, ""]);
        let call = OwnedCall { command, table, shard: ShardId(0), bytes, spans };
        if let Some(peer) = self.routing(index).is_elsewhere(&call.call()) {
            let ticket = self.wait_for_call(index, &call, Stage::Hop);
            let takes = if command.may_wait(&call.call().args) { Takes::UntilServed } else { Takes::Long };
            return self.forwarder().forward_for_ticket(ticket, ForwardedWork::Call(call), &peer, takes);
        }
        self.connections[index].session.written.note_any();
        if command.may_wait(&call.call().args) {
            let ticket = self.wait_for_call(index, &call, Stage::Wait);
            return self.begin_waiting(ticket, call);
        }
        let ticket = self.wait_for_call(index, &call, Stage::Giant);
        self.plan_large_command(index, ticket, call);
    }

    /// Starts a command. `bytes` is the command as it was received.
    fn command(
        &mut self,
        index: ConnIndex,
        client: ClientId,
        (args, bytes): (&Args<'_>, &[u8]),
        path: &mut PlainPath,
    ) -> Flow {
        if args.len() == 0 {
            return Flow::Next;
        }
        let connection = &mut self.connections[index];
        if connection.barrier || connection.pending.is_full() {
            return Flow::Blocked;
        }
        if let Some(flow) = path.run(self, index, client, args, bytes) {
            return flow;
        }
        let gate = self.gate(index);
        if gate.tracks_keys
            && let Some(flow) = self.waits_to_note(index)
        {
            return flow;
        }
        let node_state = self.node_state();
        let connection = &mut self.connections[index];
        let run = match admission::admit(&self.commands, &connection.session, node_state, args) {
            Ok(run) => run,
            Err(_) if args.is(0, "POST") || args.is(0, "Host:") => {
                // As in Redis: a web page must not be able to send commands to a server of its reader.
                tracing::warn!(
                    client = self.connections[index].session.addr,
                    "HTTP where commands are expected: closed"
                );
                self.connections.close_now(index);
                return Flow::Ends;
            }
            Err(error) => {
                rights::note_refused(&connection.session, args, &error, &self.owner.context.clock);
                let called = self.commands.called(args);
                if called == Some(["exec", ""]) {
                    self.abort_exec(index, error);
                } else {
                    self.refuse(index, error, called);
                }
                return Flow::Next;
            }
        };
        if !matches!(run, Run::Keys(command) if command.spec.changes_one_key()) {
            self.owner.end_batches();
        }
        if let Some(flow) = stopped_early(self, index, gate, run, args) {
            return flow;
        }
        let is_queued = gate.in_transaction && !run.spec().has(flag::RUNS_IN_MULTI);
        let flow = match run {
            _ if is_queued => self.queue_command(index, run, args),
            Run::Keys(command) => self.key_command(index, client, command, args),
            Run::Front(command) => server_commands::start(self, index, client, command, args),
        };
        if flow != Flow::Blocked && flow != Flow::Starved {
            // The gate was read before the command ran, so MONITOR is not shown to the client that sends it.
            if gate.is_monitored && !is_queued {
                self.observer().started(index, run, args);
            }
            self.note_any_command(index, run.spec().called(args));
            if let (Run::Keys(command), true) = (run, node_state.is_sharded) {
                let table = self.connections[index].session.table;
                self.node.note_table(table, command.spec.has(flag::WRITE));
            }
        }
        flow
    }

    /// Answers a command that is refused before it runs. `called`: `None` for an unknown command or subcommand.
    pub fn refuse(&mut self, index: ConnIndex, error: ClientError, called: Option<CommandNames>) {
        counts::refuse(&mut self.connections[index], error, &mut self.owner.context.stats);
        if let Some(called) = called {
            self.timing.commands.rejected(called);
        }
    }

    /// Remembers the slots that a command writes: in sharding mode WAIT is about these.
    fn note_written(&mut self, index: ConnIndex, command: &KeyCommand, args: &Args<'_>) {
        let session = &mut self.connections[index].session;
        let hash = self.owner.context.hash_of(session.table);
        for key in command.spec.keys.of(args).unwrap_or_default() {
            let slot = hash.slot_of(args.get(key.arg));
            session.written.note(key.table.unwrap_or(session.table), slot);
        }
    }

    /// Counts a command and notes it for CLIENT LIST.
    #[inline]
    pub fn note_command(&mut self, index: ConnIndex, called: CommandNames) {
        self.owner.context.stats.commands += 1;
        let monotonic_ms = self.owner.context.clock.monotonic_ms();
        let session = &mut self.connections[index].session;
        session.last_command = called;
        session.last_command_ms = monotonic_ms;
        session.commands += 1;
    }

    pub fn key_command(
        &mut self,
        index: ConnIndex,
        client: ClientId,
        command: &'static KeyCommand,
        args: &Args<'_>,
    ) -> Flow {
        self.note_reads_of(index, Run::Keys(command), args);
        let table = self.connections[index].session.table;
        let call = Call { command, table, shard: ShardId(0), slot: None, args: *args };
        if let Some(flow) = self.stopped(index, &call) {
            return flow;
        }
        let connection = &mut self.connections[index];
        if command.may_wait(args) {
            if !connection.pending.is_empty() {
                return Flow::Blocked;
            }
            let call = call.to_owned();
            let ticket = self.wait_for_call(index, &call, Stage::Wait);
            self.begin_waiting(ticket, call);
            return Flow::Next;
        }
        match route::route(&self.node.map, self.owner.context.hash_of(table), &command.spec, args) {
            Err(error) => {
                counts::note_error(&error, &connection.session, &mut self.owner.context.stats);
                connection.reply(Reply::Error(error));
                self.record_immediate(index, command.spec.called(args), true, args.len(), |at| args.get(at));
            }
            Ok(Route::One(shard)) => {
                let flow = self.one_shard(index, client, &Call { shard, ..call });
                return self.note_if_begun(flow, &call);
            }
            Ok(Route::Table | Route::Several(_)) if !connection.pending.is_empty() => return Flow::Blocked,
            Ok(Route::Table) => {
                let call = call.to_owned();
                let ticket = self.wait_for_call(index, &call, Stage::Gather);
                self.run_over_tables(index, ticket, call);
            }
            Ok(Route::Several(keys)) => {
                self.note_if_not_atomic(&call);
                self.multi_shard_command(index, call.to_owned(), &keys);
                self.connections[index].note_affinity(None, &self.node);
            }
        }
        Flow::Next
    }

    /// Handles a command that cannot run here now: it is held back, or its slots are served by another node
    /// or are about to move. `None`: it may run.
    pub fn stopped(&mut self, index: ConnIndex, call: &Call<'_>) -> Option<Flow> {
        if self.holds_back(index, &call.command.spec) {
            return Some(Flow::Blocked);
        }
        if self.node.map.serves_all() {
            return None;
        }
        match self.routing(index).verdict(call) {
            Verdict::Serve => {
                if self.node.map.assigned().is_some() && call.command.spec.has(flag::WRITE) {
                    self.note_written(index, call.command, &call.args);
                }
                None
            }
            Verdict::Wait => Some(Flow::Blocked),
            Verdict::Forward(peer) => Some(self.forwarder().forward(index, call, &peer)),
            Verdict::Distribute if !self.connections[index].pending.is_empty() => Some(Flow::Blocked),
            Verdict::Distribute => {
                let (may_wait, call) = (call.command.may_wait(&call.args), call.to_owned());
                let ticket = self.wait_for_call(index, &call, Stage::Hop);
                match may_wait {
                    true => self.begin_waiting(ticket, call),
                    false => distribute::start(self, ticket, call),
                }
                Some(Flow::Next)
            }
            Verdict::Refuse(error) => {
                if error == APART
                    && let Some(outcome) = self.forwarder().spread_by_keys(index, call)
                {
                    return Some(self.take_outcome(outcome));
                }
                note_refused(&mut self.connections[index].session, &self.node.map, &error);
                self.refuse(index, error, Some(call.command.spec.called(&call.args)));
                Some(Flow::Next)
            }
        }
    }

    pub fn one_shard(&mut self, index: ConnIndex, client: ClientId, call: &Call<'_>) -> Flow {
        if let Some(flow) = self.shared.awaited.any().then(|| self.write_awaited(index, call)).flatten() {
            return flow;
        }
        let owner_core = self.node.map.owner(call.shard);
        if owner_core == self.node.core {
            if self.owner.tasks.is_full() {
                return Flow::Starved;
            }
            let connection = &mut self.connections[index];
            let (seq, options) = (connection.pending.next_seq(), connection.take_reply_options());
            let mut ran = self.owner.run(client, seq, call);
            if let Some((reply @ Reply::Noted(_), lsn)) = ran {
                let log_wait = (lsn > Lsn::ZERO).then_some(LogWait { shard: call.shard, lsn });
                let answer = messages::Answer { conn: client.conn, seq, reply };
                let Some(answer) = self.notify_subscribers(answer, log_wait) else {
                    self.wait_for_one(index, options, call, Stage::Hop);
                    return Flow::Next;
                };
                ran = Some((answer.reply, lsn));
            }
            let connection = &mut self.connections[index];
            match ran {
                Some((Reply::Again(why), _)) => {
                    self.wait_for_one(index, options, call, Stage::Gather);
                    self.connections[index].barrier = true;
                    self.run_again(ReplyTicket::new(client.conn, seq), call.to_owned(), &why);
                }
                Some((reply, lsn)) => {
                    let failed =
                        counts::note_reply(&reply, &connection.session, &mut self.owner.context.stats);
                    let log_wait = (lsn > Lsn::ZERO).then_some(LogWait { shard: call.shard, lsn });
                    let called = call.command.spec.called(&call.args);
                    if may_be_large(&reply, &self.timing) || logs_short_requests(&self.node.config) {
                        observe::ran(&mut self.owner, &self.timing, call);
                        let seq = self.connections[index].pending.next_seq();
                        self.logger(index).call(seq, call, &reply);
                    }
                    self.connections[index].pending.reply(options, reply, log_wait);
                    let (count, word) = program::shown(call.command, &call.args);
                    self.record_run(index, called, failed, count, word);
                }
                None => {
                    // Unlike the queue behind a stalled write, the input buffer is bounded in bytes.
                    connection.barrier |= self.owner.local.of(call.shard).has_stalled()
                        && call.writes()
                        && connection.pending.awaited() * call.bytes()
                            >= limits::pacing::BEHIND_STALLED_MAX_BYTES;
                    self.wait_for_one(index, options, call, Stage::Wait);
                    self.keep_called(client, seq, call);
                }
            }
            self.connections[index].note_affinity(Some(owner_core), &self.node);
            return Flow::Next;
        }
        if self.post.is_congested(owner_core) {
            return Flow::Starved;
        }
        let connection = &mut self.connections[index];
        let seq = connection.pending.next_seq();
        let options = connection.take_reply_options();
        self.wait_for_one(index, options, call, Stage::Hop);
        self.keep_called(client, seq, call);
        self.owner.context.stats.hops += 1;
        self.post.call(owner_core, (client, seq), call, self.owner.context.hash_of(call.table));
        self.connections[index].note_affinity(Some(owner_core), &self.node);
        Flow::Next
    }

    /// Keeps a script that is not answered at once, since it may have to run again.
    fn keep_called(&mut self, client: ClientId, seq: u64, call: &Call<'_>) {
        if matches!(call.command.spec.group, Group::Scripting | Group::Transactions) {
            self.keep_script(ReplyTicket::new(client.conn, seq), &call.to_owned());
        }
    }

    pub fn wait_for_one(&mut self, index: ConnIndex, options: ReplyOptions, call: &Call<'_>, stage: Stage) {
        let called = call.command.spec.called(&call.args);
        let (count, word) = program::shown(call.command, &call.args);
        let timer = self.start_timer(called, stage, count, word);
        self.connections[index].pending.wait(options, timer);
    }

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
}

/// Handles a command that the reserve, a missing table or a limit on its client stops. `None`: it may go on.
#[inline]
fn stopped_early(core: &mut Core, index: ConnIndex, gate: Gate, run: Run, args: &Args<'_>) -> Option<Flow> {
    let (connections, stats) = (&mut core.connections, &mut core.owner.context.stats);
    if gate.is_in_reserve
        && let Some(flow) = reserve::stopped(connections, index, run, core.shared.fd_max, stats)
    {
        return Some(flow);
    }
    if let Some(table) = missing_tables::find(&core.node, &core.connections[index].session, run, args) {
        return Some(missing_tables::stop(core, index, table, run, args));
    }
    if !gate.is_limited {
        return None;
    }
    let connection = &mut core.connections[index];
    match core.holding.limiter.decide(connection, run, args, core.owner.context.clock.monotonic_ms()) {
        Decision::Run => None,
        Decision::Wait => Some(Flow::Blocked),
        Decision::Refuse => {
            let (error, closes) = connection.session.limited.as_mut()?.refusal.take()?;
            core.owner.end_batches();
            core.refuse(index, error, Some(run.spec().called(args)));
            Some(if closes { Flow::Ends } else { Flow::Next })
        }
    }
}
