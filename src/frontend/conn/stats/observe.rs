//! Shows commands to MONITOR and to the recordings of hot keys.
//!
//! A recording adds no check to the plain path. It closes the gate as MONITOR does, and has every reply looked at as
//! if it might be a large one. Calls and bytes are counted here, and time wherever a handler runs.

use super::monitor::Monitor;
use super::timing::Timing;
use super::traffic::{Awaited, Traffic};
use crate::admin::command_table::CommandTable;
use crate::admin::hot_keys;
use crate::conn::client::connection::{ConnIndex, Connections};
use crate::conn::client::counts::{is_between_nodes, is_counted_elsewhere};
use crate::conn::post::Post;
use crate::request::Run;
use crate::request::node::Node;
use haypile_base::metrics::ranking::Name;
use haypile_base::metrics::recording::{Cost, Recording, Sender, UsedKeys};
use haypile_base::metrics::slow::request_bytes;
use haypile_base::resp::args::Args;
use haypile_base::resp::number::parse_i64;
use haypile_base::slot::TableId;
use haypile_commands::command::{Spec, flag};
use haypile_engine::scheduler::context::Context;
use haypile_engine::scheduler::messages::{Call, CoreResponse};
use haypile_engine::scheduler::owner::Owner;
use haypile_engine::scheduler::recorders::keys_of;
use std::sync::Arc;

/// The parts of a core that this needs.
pub(crate) struct Observer<'c> {
    pub monitor: &'c mut Monitor,
    pub timing: &'c mut Timing,
    pub context: &'c mut Context,
    pub post: &'c mut Post,
    pub connections: &'c Connections,
    pub commands: &'c CommandTable,
    pub node: &'c Node,
}

impl Observer<'_> {
    pub fn join(&mut self, recording: Arc<Recording>) -> CoreResponse {
        let recorders = &mut self.context.recorders;
        if !recorders.core.has_room_for(&recording) {
            recording.stop();
            return CoreResponse::Failed("too many consoles and tools are looking for hot keys".into());
        }
        recorders.core.join(recording.clone());
        recorders.jobs.join(recording);
        self.tick();
        CoreResponse::Done
    }

    /// Leaves the recordings that have ended, and forgets the commands of closed connections.
    pub fn tick(&mut self) {
        let Observer { context: Context { recorders, .. }, connections, timing, node, monitor, .. } = self;
        if !recorders.core.is_on() {
            return;
        }
        if recorders.core.leave_ended() {
            recorders.jobs.leave_ended();
            hot_keys::note_end(&node.hot_keys);
        }
        let is_on = recorders.core.is_on();
        monitor.set_recording(is_on);
        timing.configure(&node.config, is_on);
        if !is_on {
            timing.traffic = Traffic::default();
        }
        timing.traffic.awaited.retain(|_, of| {
            let pending = connections.by_id(of.conn).map(|index| &connections[index].pending);
            pending.is_some_and(|pending| !pending.is_empty() || pending.out.is_long())
        });
    }

    /// After a command was started or answered.
    #[cold]
    pub fn started(&mut self, index: ConnIndex, run: Run, args: &Args<'_>) {
        let pending = &self.connections[index].pending;
        let seq = pending.next_seq().saturating_sub(1);
        let is_awaited = pending.awaits(seq);
        self.command(index, run, args, (seq, is_awaited));
    }

    /// Before a large command is started.
    #[cold]
    pub fn starting(&mut self, index: ConnIndex, run: Run, args: &Args<'_>) {
        let seq = self.connections[index].pending.next_seq();
        self.command(index, run, args, (seq, true));
    }

    fn command(&mut self, index: ConnIndex, run: Run, args: &Args<'_>, (seq, is_awaited): (u64, bool)) {
        let Some((spec, sender)) = self.show(index, run, args) else { return };
        let (connection, recorder) = (&self.connections[index], &self.context.recorders.core);
        let (traffic, id) = (&mut self.timing.traffic, (connection.session.id, seq));
        let (mut keys, mut cost) = request(spec, connection.session.table, args);
        if spec.name == "exec" {
            // `executed` has already counted the calls on the transaction's keys. They are charged only for the reply.
            recorder.note(&sender, &keys, cost);
            (keys, cost) = (std::mem::take(&mut traffic.exec_keys), Cost::default());
        }
        cost.bytes += traffic.take_early(id);
        let request_bytes = if is_awaited { std::mem::take(&mut cost.bytes) } else { 0 };
        recorder.note(&sender, &keys, cost);
        if is_awaited {
            traffic.awaited.insert(id, Awaited { conn: connection.id, request_bytes, sender, keys });
        }
        // The time spent on recording must not count as the next command's.
        self.timing.start_clock();
    }

    /// For each command of an EXEC. `table` follows the SELECTs among them.
    #[cold]
    pub fn executed(&mut self, index: ConnIndex, run: Run, args: &Args<'_>, table: &mut TableId) {
        let Some((spec, sender)) = self.show(index, run, args) else { return };
        if spec.name == "select" {
            let number = parse_i64(args.get(1)).and_then(|number| u32::try_from(number).ok());
            *table = number.filter(|of| *of < self.context.setting.tables).map_or(*table, TableId);
        }
        let (keys, cost) = request(spec, *table, args);
        self.context.recorders.core.note(&sender, &keys, cost);
        self.timing.traffic.exec_keys.extend(keys_of(spec, *table, *args));
    }

    /// Shows a command to MONITOR. Returns what it is and who has sent it, if it is to be recorded too.
    fn show(&mut self, index: ConnIndex, run: Run, args: &Args<'_>) -> Option<(&'static Spec, Sender)> {
        let spec = self.commands.spec_of(run, args).unwrap_or(run.spec());
        self.monitor.show(&self.connections[index].session, run.spec().name, spec.flags, args, self.post);
        let (session, recorder) = (&self.connections[index].session, &self.context.recorders.core);
        let sender = if !recorder.is_on() || spec.has(flag::ADMIN) {
            return None;
        } else if is_counted_elsewhere(self.node, session) {
            Sender::Node
        } else if is_between_nodes(session) || !recorder.has_top() {
            Sender::Unknown
        } else {
            let client = [session.addr.as_bytes(), &session.name[..]].join(&b' ');
            Sender::Client {
                client: Name::new(None, client.trim_ascii_end()),
                user: Name::new(None, &session.user.name),
            }
        };
        Some((spec, sender))
    }
}

fn request(spec: &Spec, table: TableId, args: &Args<'_>) -> (UsedKeys, Cost) {
    let mut keys = UsedKeys::default();
    keys.extend(keys_of(spec, table, *args));
    (keys, Cost { calls: 1, nanos: 0, bytes: request_bytes(args.len(), |at| args.get(at)) })
}

/// Records the time of a command on keys that was answered at once.
#[cold]
pub(crate) fn ran(owner: &mut Owner, timing: &Timing, call: &Call<'_>) {
    let (context, shard) = (&owner.context, &mut owner.local.of_mut(call.shard).shard);
    if context.recorders.core.is_on() {
        context.recorders.note_run(call, timing.running_nanos(), shard, context.hash_of(call.table));
    }
}
