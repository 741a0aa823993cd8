//! Decides whether a reply waits for replicas. In a cluster that depends on the tables that its command uses, although
//! the records of all tables share a shard's log.
//!
//! A table is *async* here if its writes need no replica. The functions below answer false wherever no table needs one,
//! because replicable and acknowledgeable are the same then.

use super::context::Context;
use crate::shard::call::Call;
use crate::shard::encoded::{Encoded, ShardWork};
use crate::shard::latch::LatchTarget;
use crate::shard::state::Shard;
use haypile_base::slot::TableId;
use haypile_commands::command::Keys;
use haypile_storage::binlog::Lsn;
use haypile_storage::store::effects::{Operation, SlotWide};

/// How far a shard's log must be before a reply may leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LogWait {
    Acknowledgeable(Lsn),
    /// The command has used only async tables.
    Replicable(Lsn),
}

impl LogWait {
    pub(super) const NONE: LogWait = LogWait::Acknowledgeable(Lsn::ZERO);

    /// The wait of a reply that depends on the record at `lsn`.
    pub(super) fn new(is_async: bool, lsn: Lsn, shard: &mut Shard) -> LogWait {
        if is_async {
            return LogWait::Replicable(lsn);
        }
        shard.note_needs_replicas(lsn);
        LogWait::Acknowledgeable(lsn)
    }

    /// The wait of a transaction that has latched `names`, and may have read their records up to `lsn`.
    pub(super) fn of_latched(names: &LatchTarget, lsn: Lsn, shard: &mut Shard, context: &Context) -> LogWait {
        let is_async = match names {
            LatchTarget::Keys(keys) => are_async(keys.iter().map(|(table, _)| *table), shard, context),
            LatchTarget::Set(set) => are_async([set.table()], shard, context),
            LatchTarget::Table(table) => are_async([*table], shard, context),
            LatchTarget::Shard => return LogWait::of_all_tables(lsn, shard, context),
        };
        LogWait::new(is_async, lsn, shard)
    }

    /// A program that may read any table waits for replicas only while they lack a record that needs them.
    fn of_all_tables(lsn: Lsn, shard: &Shard, context: &Context) -> LogWait {
        let has_async = || context.published.has_async_tables(context.setting.consensus_level);
        match shard.acknowledged() {
            Some(upto) if shard.needs_replicas_upto() <= upto && has_async() => LogWait::Replicable(lsn),
            _ => LogWait::Acknowledgeable(lsn),
        }
    }

    pub(super) fn lsn(self) -> Lsn {
        let (LogWait::Acknowledgeable(lsn) | LogWait::Replicable(lsn)) = self;
        lsn
    }

    /// The same wait for the frontend, which compares LSNs only with what is acknowledgeable, and sends nothing before
    /// the turn's records are written. None if it cannot be put that way, because the log must be synced first.
    #[inline]
    pub(super) fn after_turn(self, shard: &Shard, context: &Context) -> Option<Lsn> {
        match self {
            LogWait::Acknowledgeable(lsn) => Some(lsn),
            LogWait::Replicable(lsn) => {
                shard.is_replicable_once_written(lsn, context.clock.monotonic_ms()).then_some(Lsn::ZERO)
            }
        }
    }

    /// The LSN that the command's keyspace events wait for.
    pub(super) fn of_events(self, shard: &Shard, context: &Context) -> Lsn {
        self.after_turn(shard, context).unwrap_or(self.lsn())
    }
}

/// The LSN that the keyspace event of an expired or evicted key waits for. The key was deleted at `lsn`.
pub(super) fn of_expired(table: TableId, lsn: Lsn, shard: &Shard, context: &Context) -> Lsn {
    if are_async([table], shard, context) { LogWait::Replicable(lsn).of_events(shard, context) } else { lsn }
}

fn are_async(tables: impl IntoIterator<Item = TableId>, shard: &Shard, context: &Context) -> bool {
    shard.acknowledged().is_some() && tables.into_iter().all(|table| context.is_async(table))
}

/// Whether a command on one shard uses only async tables. In a cluster it cannot reach a table in which it names no
/// key.
pub(super) fn is_async_call(call: &Call<'_>, shard: &Shard, context: &Context) -> bool {
    let keys = &call.command.spec.keys;
    let are_others_async = || match keys {
        Keys::None | Keys::Span { .. } => true,
        _ if keys.go_beyond(&call.args) => false,
        _ => keys
            .of(&call.args)
            .is_ok_and(|keys| are_async(keys.iter().filter_map(|key| key.table), shard, context)),
    };
    are_async([call.table], shard, context) && are_others_async()
}

/// Whether the shares of a multi-shard transaction write only async tables.
pub(super) fn is_async_work<'w>(
    works: impl Iterator<Item = &'w ShardWork>,
    shard: &Shard,
    context: &Context,
) -> bool {
    let tables = works.flat_map(|work| &work.operations).flat_map(|operation| match operation {
        Operation::Effect(effect) | Operation::Patch(effect) => [effect.table; 2],
        Operation::SlotWide(wide) => tables_of(wide),
    });
    are_async(tables, shard, context)
}

/// Like `is_async_work`, for a large commit.
pub(super) fn is_async_encoded<'w>(
    works: impl Iterator<Item = &'w Encoded>,
    shard: &Shard,
    context: &Context,
) -> bool {
    let tables = works.flat_map(|work| {
        work.slots.iter().map(|(table, _)| *table).chain(work.tables.iter().flat_map(tables_of))
    });
    are_async(tables, shard, context)
}

fn tables_of(wide: &SlotWide) -> [TableId; 2] {
    match wide {
        SlotWide::Flush { table, .. } | SlotWide::Adopt { table, .. } => [*table; 2],
        SlotWide::SwapTables { a, b, .. } => [*a, *b],
    }
}
