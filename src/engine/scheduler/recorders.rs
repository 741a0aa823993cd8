//! Tells the recordings of hot keys how long handlers have run, and how large their keys are.

use crate::shard::call::Call;
use crate::shard::hot::{KnownRow, RowNameRef};
use crate::shard::state::Shard;
use haypile_base::limits::hot_keys::KEYS_PER_COMMAND_MAX;
use haypile_base::metrics::ranking::{Name, Ranking};
use haypile_base::metrics::recording::{Meter, Recorder, UsedKeys};
use haypile_base::resp::args::Args;
use haypile_base::slot::{SlotHash, TableId};
use haypile_commands::command::{Group, KeyArgs, Spec};
use haypile_storage::store::row::Body;

/// A core's parts of the recordings. Its jobs have their own, since they may be preempted for long.
#[derive(Default)]
pub struct Recorders {
    pub core: Recorder,
    pub jobs: Recorder,
}

/// The keys of a command. One with wrong arguments has none, and shard channels are none.
pub fn keys_of<'a>(
    spec: &Spec,
    table: TableId,
    args: Args<'a>,
) -> impl ExactSizeIterator<Item = (TableId, &'a [u8])> + use<'a> {
    let keys =
        if spec.group == Group::PubSub { KeyArgs::new() } else { spec.keys.of(&args).unwrap_or_default() };
    keys.into_iter().map(move |key| (key.table.unwrap_or(table), args.get(key.arg)))
}

fn used_keys(call: &Call<'_>) -> UsedKeys {
    let mut keys = UsedKeys::default();
    keys.extend(keys_of(&call.command.spec, call.table, call.args));
    keys
}

impl Recorders {
    pub fn meter_on_core(&self, call: &Call<'_>) -> Meter {
        self.core.meter(|| used_keys(call))
    }

    pub fn meter_of_job(&self, call: &Call<'_>) -> Meter {
        self.jobs.meter(|| used_keys(call))
    }

    /// After a command has run in a turn. The rows of its keys are in memory then, so their sizes cost no read.
    #[cold]
    pub fn note_run(&self, call: &Call<'_>, nanos: u64, shard: &mut Shard, hash: SlotHash) {
        self.core.note_time(&used_keys(call), nanos);
        if !self.core.has_top() {
            return;
        }
        shard.end_batch();
        for (table, name) in keys_of(&call.command.spec, call.table, call.args).take(KEYS_PER_COMMAND_MAX) {
            let incarnation = shard.data.slots.get(table, hash.slot_of(name)).incarnation;
            let KnownRow::Row(row) = shard.data.hot.peek(RowNameRef { incarnation, name }) else { continue };
            let size = match &row.body {
                Body::Inline(value) => (Ranking::ValueBytes, value.len() as u64),
                Body::Pieces { len, .. } => (Ranking::ValueBytes, *len),
                Body::Elements { count, .. } => (Ranking::ValueElements, *count),
            };
            self.core.note_size(&Name::new(Some(table), name), size);
        }
    }
}
