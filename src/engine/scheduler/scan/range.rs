//! Pika's ranges of keys in byte order (PKSCANRANGE and the like). RocksDB has rows in order only within a slot, so
//! every slot of a shard is searched and the first names of all are kept.

use super::key_search::ScanSource;
use crate::scheduler::context::Context;
use crate::scheduler::local::LocalShards;
use crate::scheduler::messages::{CoreResponse, RangeRequest, Ranged, Requester};
use crate::shard::snapshot::{SlotSnapshot, SnapshotSource};
use crate::shard::state::Shard;
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::slot::Slot;
use haypile_commands::types::name_range::{FirstNames, Found};
use haypile_commands::types::string;
use haypile_storage::store::tx::{KeyRef, OwnChanges, Scope, Tx};
use haypile_storage::store::{Step, StoreError, View};
use std::sync::Arc;

/// One shard, as a job on the pool searches it.
struct ShardRange {
    source: ScanSource,
    slots: SlotSnapshot,
    scope: Scope,
    bytes_max: usize,
}

/// Starts answering PKSCANRANGE and the like.
pub fn begin(from: Requester, request: Arc<RangeRequest>, local: &LocalShards, context: &mut Context) {
    let scope = context.scope(request.table, u32::MAX);
    let bytes_max = request.bytes_max / local.count().max(1);
    let range = |shard: &Shard| {
        let source = ScanSource::of_table(&shard.data, request.table, |slot| {
            request.map.answers_for(request.table, slot)
        });
        ShardRange {
            source,
            slots: SlotSnapshot::of_table(&shard.data.slots, request.table),
            scope,
            bytes_max,
        }
    };
    let ranges: Vec<_> = local.shards().map(range).collect();
    context.respond_from_pool(from, move || {
        let found = ranges.iter().map(|range| range.search(&request)).collect::<Result<_, Stop>>();
        Ok(found.map_or_else(
            |stop| CoreResponse::Failed(format!("reading failed: {stop:?}")),
            CoreResponse::Range,
        ))
    });
}

impl ShardRange {
    fn search(&self, request: &RangeRequest) -> Result<Ranged, Stop> {
        self.source.reader.with_snapshot(|view| {
            let found = self.names(view, request)?;
            self.with_values(view, request, found)
        })
    }

    fn names(&self, view: &View<'_>, request: &RangeRequest) -> Result<Found<Slot>, StoreError> {
        let stretch = &request.stretch;
        let (low, high) = stretch.bounds();
        let mut firsts = FirstNames::new(request.limit, self.bytes_max, stretch.backward);
        for (slot, generation) in &self.source.slots {
            let mut rows = view.rows_between(*generation, low, high, stretch.backward);
            while let Step::Item(item) = rows.next()? {
                let head = item.head()?;
                let alive = head.expire_ms.is_none_or(|at| at > self.scope.now_ms);
                if alive && head.kind == request.kind && !firsts.add(item.name, *slot) {
                    break;
                }
            }
        }
        Ok(firsts.found())
    }

    /// Adds the values that are asked for, as many as one answer may hold.
    fn with_values(
        &self,
        view: &View<'_>,
        request: &RangeRequest,
        found: Found<Slot>,
    ) -> Result<Ranged, Stop> {
        let mut ranged = Found { entries: Vec::with_capacity(found.entries.len()), next: found.next };
        let mut bytes = 0;
        for (name, slot) in found.entries {
            if bytes > self.bytes_max {
                ranged.next = Some(name);
                break;
            }
            let value = match request.values && request.wants(&name) {
                true => Some(self.value(view, KeyRef { table: request.table, slot, name: &name })?),
                false => None,
            };
            bytes += value.as_ref().map_or(0, Bytes::len);
            ranged.entries.push((name, value));
        }
        Ok(ranged)
    }

    fn value(&self, view: &View<'_>, key: KeyRef<'_>) -> Result<Bytes, Stop> {
        let mut source = SnapshotSource { view, places: &self.slots };
        let mut changes = OwnChanges::default();
        let mut tx = Tx::new(self.scope, &mut source, &mut changes);
        match tx.row(key)? {
            Some(row) => string::read(&mut tx, key, &row).map(|value| value.to_bytes()),
            None => Err(Stop::Fault("a row of this snapshot is gone".into())),
        }
    }
}
