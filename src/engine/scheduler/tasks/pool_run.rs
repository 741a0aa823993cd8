//! A command on one shard that runs on the pool, over a snapshot: it is too long for a turn, or still misses data after
//! `COLD_ROUNDS_MAX` rounds of cold reads.
//!
//! It owns what it needs: a reader, a copy of the generations, the command's bytes.

use crate::shard::call::{Call, OwnedCall};
use crate::shard::encoded::{Encoded, Work, is_large};
use crate::shard::snapshot::{FEW_KEYS_MAX, ReaderGuard, SlotSnapshot, SnapshotSource, reader_of};
use crate::shard::state::Shard;
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::limits;
use haypile_base::metrics::recording::Meter;
use haypile_base::resp::reply::Reply;
use haypile_base::resp::stream::long_reply;
use haypile_base::slot::TableId;
use haypile_commands::command::Group;
use haypile_commands::command::execute::Executed;
use haypile_io::runtime::priority::give_way;
use haypile_storage::store::tx::{OwnChanges, Scope, Sink, Unprepared};
use haypile_storage::store::{Reader, View};
use std::sync::Arc;

/// The result of a command that ran on the pool.
pub struct Outcome {
    pub call: OwnedCall,
    pub done: Executed,
    /// The encoded effects, instead of those in `done`, if they are more than a turn may commit.
    pub large: Option<Encoded>,
}

/// A command on one shard that runs on the pool, over a snapshot taken after the command arrived.
pub struct PoolRun {
    call: OwnedCall,
    scope: Scope,
    reader: Reader,
    slots: SlotSnapshot,
    /// Some if the reply may be sent while it is being made. The guard is held until the reply is complete.
    long_reply: Option<ReaderGuard>,
    meter: Meter,
    unprepared: Option<Arc<Unprepared>>,
}

impl PoolRun {
    pub fn new(shard: &Shard, call: OwnedCall, scope: Scope, long_reply: Option<ReaderGuard>) -> PoolRun {
        let mut slots = slots_of(shard, &call.call(), scope);
        slots.changes = shard.data.watches.of(|| call.call().key_names());
        let borrowed = call.call();
        let reader = if borrowed.command.spec.keys.go_beyond(&borrowed.args) {
            shard.data.reader(slots.generations())
        } else {
            let placed = |(table, name): (TableId, Bytes)| (table, scope.hash.slot_of(&name), name);
            let keys: Vec<_> = borrowed.key_names().into_iter().map(placed).collect();
            reader_of(&shard.data, &slots, &keys)
        };
        PoolRun { reader, slots, call, scope, long_reply, meter: Meter::default(), unprepared: None }
    }

    pub(super) fn with(self, meter: Meter, unprepared: Option<Arc<Unprepared>>) -> PoolRun {
        PoolRun { meter, unprepared, ..self }
    }

    pub fn run(mut self) -> Outcome {
        let call = self.call.take();
        let mut changes = OwnChanges::default();
        let (call, mut done) = match self.long_reply.take() {
            Some(held) => self.run_offering(call, held),
            None => {
                (changes.encoded, changes.unprepared) = (Some(Box::default()), self.unprepared.take());
                let run = |view: &View<'_>| self.on_snapshot_into(view, &call, &mut Sink::Hold, &mut changes);
                let done = self.reader.with_snapshot(run);
                (call, done)
            }
        };
        // A command that has failed has no effects, whatever it has encoded.
        let elements = changes.encoded.filter(|_| !done.effects.is_empty()).unwrap_or_default();
        let origin = changes.unprepared.and_then(|of| of.origin()).filter(|_| !done.effects.is_empty());
        // Bare effects would not tell that a script has added no data.
        let only_removes = changes.only_removes && done.effects.iter().any(|effect| !effect.change.deletes());
        let is_encoded = elements.count > 0 || origin.is_some() || only_removes || is_large(&done.effects);
        let large = is_encoded.then(|| {
            let effects = std::mem::take(&mut done.effects);
            let origin = origin.unwrap_or(call.command.origin());
            let work = Encoded::new(origin, &Work { tables: &[], effects: &effects }, &[]).after(*elements);
            Encoded { deletes: work.deletes || only_removes, adds: work.adds && !only_removes, ..work }
        });
        Outcome { call, done, large }
    }

    /// Runs a command whose reply may be long. If it is, the handler runs again to make it, in a thread of its own,
    /// which lives on while the reply is sent. Both runs see the snapshot that the reader pins at its first read.
    fn run_offering(self, call: OwnedCall, held: ReaderGuard) -> (OwnedCall, Executed) {
        // A command with a long reply reads only the keys that it names.
        let locate =
            |(table, name): (TableId, Bytes)| (self.slots.get(table, self.scope.hash.slot_of(&name)).0, name);
        let rows: Vec<_> = call.call().key_names().into_iter().map(locate).collect();
        let mut sink = Sink::Offer;
        let done = self.reader.with_snapshot_of(Some(&rows), |view| self.on_snapshot(view, &call, &mut sink));
        let Sink::Offered { shape, count } = sink else { return (call, done) };
        let (long, parts) = long_reply(shape, count);
        let copy = call.call().to_owned();
        let work = move || {
            let _held = held;
            give_way(limits::LONG_REPLY_NICE);
            let run = |view: &View<'_>| self.on_snapshot(view, &call, &mut Sink::Parts(parts));
            if let Err(stop) = self.reader.with_snapshot_of(Some(&rows), run).reply {
                tracing::warn!(command = call.command.spec.name, ?stop, "a long reply was cut");
            }
        };
        let reply = match std::thread::Builder::new().name("long-reply".into()).spawn(work) {
            Ok(_) => Ok(Reply::Long(Arc::new(long))),
            Err(error) => Err(Stop::Fault(format!("a thread for a long reply: {error}"))),
        };
        (copy, Executed { reply, ..done })
    }

    /// Runs the handler over the snapshot. `sink` says afterwards whether the reply is a long one.
    fn on_snapshot(&self, view: &View<'_>, call: &OwnedCall, sink: &mut Sink) -> Executed {
        self.on_snapshot_into(view, call, sink, &mut OwnChanges::default())
    }

    fn on_snapshot_into(
        &self,
        view: &View<'_>,
        call: &OwnedCall,
        sink: &mut Sink,
        changes: &mut OwnChanges,
    ) -> Executed {
        let mut source = SnapshotSource { view, places: &self.slots };
        self.meter.run(|| {
            call.command.execute_into(Some(sink), changes, &mut source, self.scope, &call.call().args)
        })
    }
}

fn slots_of(shard: &Shard, call: &Call<'_>, scope: Scope) -> SlotSnapshot {
    if call.args.len() > FEW_KEYS_MAX && call.command.spec.group != Group::Transactions {
        // Other commands that name a second table have few arguments.
        return SlotSnapshot::of_table(&shard.data.slots, call.table);
    }
    let keys = call.command.spec.keys.of(&call.args).expect("the planner has found the keys before");
    let keys: Vec<_> = keys
        .iter()
        .map(|key| (key.table.unwrap_or(call.table), scope.hash.slot_of(call.args.get(key.arg))))
        .collect();
    SlotSnapshot::of(&shard.data.slots, keys.into_iter())
}
