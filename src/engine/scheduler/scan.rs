//! Requests about many keys (KEYS, SCAN, DBSIZE, RANDOMKEY and similar). They run on the pool over snapshots, never on
//! the core.
//!
//! `key_search.rs` has the code that runs on the pool.

pub mod cursor;
pub mod key_search;
pub mod range;

use super::context::{Context, response_result};
use super::jobs::JobResult;
use super::local::LocalShards;
use super::messages::{CoreRequest, CoreResponse, Message, Requester, ScanRequest, TableKeys};
use crate::routing::topology::SlotMap;
use crate::shard::data::Data;
use crate::shard::key_counts::Doubt;
use crate::shard::slot_table::SlotTable;
use bytes::Bytes;
use cursor::{Position, Tokens};
use haypile_base::limits;
use haypile_base::resp::glob;
use haypile_base::slot::{Slot, TableId};
use haypile_storage::store::RowHead;
use key_search::{ScanPage, ScanSource, Stopped};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// Most slots may have no key with a pattern's prefix, so one job on the pool is given at least so many.
const PREFIX_SLOTS_MIN: usize = 64;

/// What a core remembers between the pages of SCANs.
#[derive(Default)]
pub struct Scans {
    tokens: Tokens,
}

impl Scans {
    /// Starts handling a request about keys. The response is sent as `Message::Tell`.
    pub fn request(
        &mut self,
        from: Requester,
        request: CoreRequest,
        local: &LocalShards,
        context: &mut Context,
    ) {
        let now_ms = context.clock.now_ms();
        match request {
            CoreRequest::Scan(request) => self.scan(from, request, local, context),
            CoreRequest::Range(request) => range::begin(from, request, local, context),
            CoreRequest::Keys { table, map, pattern, limit_bytes, client } => {
                let sources = sources(local, table, |slot| map.answers_for(table, slot));
                context.respond_from_pool(from, move || {
                    key_search::keys_while(&sources, &pattern, limit_bytes, now_ms, || {
                        client.strong_count() > 0
                    })
                });
            }
            CoreRequest::KeysWithTags { table, slot, tag } => {
                let sources = sources(local, table, |of| of == slot);
                let limit_bytes = limits::CODIS_TAGGED_MAX_BYTES;
                context.respond_from_pool(from, move || {
                    key_search::with_tags(&sources, tag, limit_bytes, now_ms)
                });
            }
            CoreRequest::RandomKey { table, map, seed } => {
                let sources = sources(local, table, |slot| map.answers_for(table, slot));
                let weight = estimate(local, table, &map);
                context.respond_from_pool(from, move || {
                    Ok(CoreResponse::RandomKey(key_search::random(&sources, seed, now_ms)?, weight))
                });
            }
            CoreRequest::DbSize { table, map } => {
                local.shards().for_each(|shard| shard.data.key_counts.doubt.set(Doubt::Guessed));
                let estimate = estimate(local, table, &map);
                if estimate >= limits::COUNT_KEYS_EXACTLY_BELOW {
                    return context.respond(from, CoreResponse::Count(estimate));
                }
                let sources = sources(local, table, |slot| map.answers_for(table, slot));
                context.respond_from_pool(from, move || {
                    Ok(CoreResponse::Count(key_search::count(&sources, now_ms)?))
                });
            }
            CoreRequest::CountKeys => count_keys(from, local, context),
            CoreRequest::CountKeysInSlot { table, slot } => {
                let sources = sources(local, table, |of| of == slot);
                context.respond_from_pool(from, move || {
                    Ok(CoreResponse::Count(key_search::count(&sources, now_ms)?))
                });
            }
            CoreRequest::KeysInSlot { table, slot, count } => {
                let sources = sources(local, table, |of| of == slot);
                context.respond_from_pool(from, move || {
                    let mut found = Vec::new();
                    key_search::visit(&sources, now_ms, |name, _| {
                        found.push(Bytes::copy_from_slice(name));
                        found.len() < count
                    })?;
                    found.truncate(count);
                    Ok(CoreResponse::Keys(found))
                });
            }
            CoreRequest::SlotSizes { table, from: first, last } => {
                slot_sizes(from, table, first..=last, local, context);
            }
            CoreRequest::Keyspace => keyspace(from, local, context),
            CoreRequest::KeyEstimates => key_estimates(from, local, context),
            CoreRequest::TableSizes => table_sizes(from, local, context),
            CoreRequest::SlotBytes => slot_bytes(from, local, context),
            _ => unreachable!("others answer what is not about keys"),
        }
    }

    fn scan(
        &mut self,
        from: Requester,
        request: Arc<ScanRequest>,
        local: &LocalShards,
        context: &mut Context,
    ) {
        let (run, now_ms) = (request.runs[0], context.clock.now_ms());
        let shard = &local.of(run.shard).shard;
        let prefix = request.pattern.as_deref().map_or_else(Vec::new, glob::literal_prefix);
        // Take only as many slots as the page is likely to need: writing to data that another thread reads costs more.
        let (mut slots, mut keys) = (Vec::new(), 0);
        let rest = shard.data.slots.used(request.table).find_map(|(slot, state)| {
            if !(run.from..=run.last).contains(&slot) {
                return None;
            }
            if keys >= request.count as i64 && (prefix.is_empty() || slots.len() >= PREFIX_SLOTS_MIN) {
                return Some(slot);
            }
            keys += state.keys;
            slots.push((slot, state.incarnation));
            None
        });
        if slots.is_empty() {
            return self.scanned(from, request, ScanPage::default(), context);
        }
        let begin = match Position::from_number(request.position) {
            Position::Start => Stopped::Before,
            Position::Behind(hash) => match self.tokens.find(request.table, run.from, hash) {
                Some(name) => Stopped::Behind(name),
                None => Stopped::InHashes(0),
            },
            Position::Hashes(hash) => Stopped::InHashes(hash),
        };
        let source = ScanSource::new(&shard.data, slots);
        let core = context.setting.core;
        context.scan_on_pool(move || {
            let wanted = |name: &[u8], head: RowHead| {
                head.expire_ms.is_none_or(|at| at > now_ms)
                    && glob::allows(request.pattern.as_deref(), name)
                    && request.kind.as_ref().is_none_or(|kind| head.kind.is_named(kind))
            };
            match key_search::scan_with_prefix(&source, &prefix, (run.from, begin), request.count, wanted) {
                Ok(mut page) => {
                    let rest = rest.map(|slot| (slot, Stopped::Before));
                    page.stopped = page.stopped.or(rest);
                    JobResult::Scanned { from, ask: request, piece: page }
                }
                Err(error) => response_result(core, from, Err(error)),
            }
        });
    }

    /// Answers a SCAN, or goes on with the next slots.
    pub fn scanned(
        &mut self,
        from: Requester,
        mut request: Arc<ScanRequest>,
        page: ScanPage,
        context: &mut Context,
    ) {
        let ScanPage { keys, seen, stopped } = page;
        let scan = Arc::make_mut(&mut request);
        scan.found.extend(keys);
        let mut run = scan.runs.remove(0);
        let stopped = match stopped {
            Some((from, Stopped::Before)) if seen < scan.count => {
                run.from = from;
                scan.runs.insert(0, run);
                None
            }
            stopped => stopped,
        };
        let next = match (stopped, scan.runs.first()) {
            (Some((slot, Stopped::Before)), _) => Some((slot, Position::Start)),
            (Some((slot, Stopped::Behind(name))), _) => {
                Some((slot, self.tokens.keep(scan.table, slot, name)))
            }
            (Some((slot, Stopped::InHashes(hash))), _) => Some((slot, Position::Hashes(hash))),
            (None, Some(run)) if seen < scan.count => {
                let core = context.owner_of(run.shard);
                (scan.position, scan.count) = (0, scan.count - seen);
                let (from, ticket) = from;
                return context.send(core, Message::Ask { from, ticket, ask: CoreRequest::Scan(request) });
            }
            (None, Some(run)) => Some((run.from, Position::Start)),
            (None, None) => None,
        };
        let next = next.map(|(slot, position)| (slot, position.number()));
        let keys = std::mem::take(&mut scan.found);
        context.respond(from, CoreResponse::Scanned { keys, next });
    }
}

fn count_keys(from: Requester, local: &LocalShards, context: &mut Context) {
    let now_ms = context.clock.now_ms();
    let of_table = |table| (table, sources(local, table, |slot| context.map.answers_for(table, slot)));
    let sources: Vec<_> = tables(local).into_iter().map(of_table).collect();
    context.respond_from_pool(from, move || {
        let mut counted = Vec::new();
        for (table, sources) in &sources {
            let by_kind = key_search::count_by_kind(sources, now_ms)?;
            counted.extend(by_kind.into_iter().map(|(kind, keys)| ((*table, kind), keys)));
        }
        Ok(CoreResponse::CountedKeys(counted))
    });
}

/// The slots of a table on all shards of this core, as far as they are wanted.
fn sources(local: &LocalShards, table: TableId, wanted: impl Fn(Slot) -> bool) -> Vec<ScanSource> {
    local.shards().map(|shard| ScanSource::of_table(&shard.data, table, &wanted)).collect()
}

/// About the number of a table's keys.
fn estimate(local: &LocalShards, table: TableId, map: &SlotMap) -> u64 {
    let of_shard = |slots: &SlotTable| match map.own() {
        None => slots.keys(table),
        Some(_) => {
            let own = slots.used(table).filter(|(slot, _)| map.answers_for(table, *slot));
            own.map(|(_, state)| state.keys.max(0) as u64).sum()
        }
    };
    local.shards().map(|shard| of_shard(&shard.data.slots)).sum()
}

fn tables(local: &LocalShards) -> Vec<TableId> {
    let mut tables: Vec<_> = local.shards().flat_map(|shard| shard.data.slots.tables()).collect();
    tables.sort();
    tables.dedup();
    tables
}

fn key_estimates(from: Requester, local: &LocalShards, context: &mut Context) {
    let of_table =
        |table| (table, TableKeys { keys: estimate(local, table, &context.map), ..TableKeys::default() });
    let estimates = tables(local).into_iter().map(of_table).collect();
    context.respond(from, CoreResponse::Keyspace(estimates));
}

/// A small estimate does not tell whether there are any keys, so in that case the pool looks for one.
fn keyspace(from: Requester, local: &LocalShards, context: &mut Context) {
    let map = &context.map;
    let small = local.shards().filter(|shard| shard.data.slots.all_keys() < limits::COUNT_KEYS_EXACTLY_BELOW);
    small.for_each(|shard| shard.data.key_counts.doubt.set(Doubt::Guessed));
    let of_table = |table| {
        let is_own = |slot| map.answers_for(table, slot);
        let own =
            local.shards().flat_map(|shard| shard.data.slots.used(table)).filter(|(slot, _)| is_own(*slot));
        let expires = own.map(|(_, state)| state.counts.expires).sum::<i64>().max(0) as u64;
        let estimate = TableKeys { keys: estimate(local, table, map), expires, expired: 0 };
        let is_small = estimate.keys < limits::COUNT_KEYS_EXACTLY_BELOW;
        (table, estimate, is_small.then(|| sources(local, table, is_own)))
    };
    let estimates: Vec<_> = tables(local).into_iter().map(of_table).collect();
    let now_ms = context.clock.now_ms();
    // INFO has to answer also when RocksDB fails, and says so.
    let counted = move |(table, estimate, sources): (TableId, TableKeys, Option<Vec<ScanSource>>)| {
        let keys = match sources.and_then(|sources| key_search::any(&sources, now_ms).ok()) {
            Some(true) => estimate.keys.max(1),
            Some(false) => 0,
            None => estimate.keys,
        };
        (table, TableKeys { keys, expires: estimate.expires.min(keys), ..estimate })
    };
    context.respond_from_pool(from, move || {
        let tables = estimates.into_iter().map(counted);
        Ok(CoreResponse::Keyspace(tables.filter(|(_, keys)| keys.keys > 0).collect()))
    });
}

fn table_sizes(from: Requester, local: &LocalShards, context: &mut Context) {
    let in_files = |data: &Data, table| {
        let slots = data.slots.used(table).map(|(slot, state)| (slot, state.incarnation)).collect();
        // The reader gets no memtable, because writes have to copy the parts of one that a reader holds.
        ScanSource { reader: data.reader(std::iter::empty()), slots }
    };
    let of_table = |table| {
        let sources: Vec<_> = local.shards().map(|shard| in_files(&shard.data, table)).collect();
        (table, estimate(local, table, &context.map), sources)
    };
    let sources: Vec<_> = tables(local).into_iter().map(of_table).collect();
    let size = |(table, keys, sources): (TableId, u64, Vec<ScanSource>)| {
        (table, keys, sources.iter().map(ScanSource::file_bytes).sum())
    };
    context.respond_from_pool(from, move || {
        Ok(CoreResponse::TableSizes(sources.into_iter().map(size).collect()))
    });
}

fn slot_bytes(from: Requester, local: &LocalShards, context: &mut Context) {
    let mut sources = Vec::new();
    for shard in local.shards() {
        for table in shard.data.slots.tables() {
            let used: Vec<_> = shard.data.slots.used(table).filter(|(_, state)| state.keys > 0).collect();
            let keys: Vec<u64> = used.iter().map(|(_, state)| state.keys as u64).collect();
            let slots = used.iter().map(|(slot, state)| (*slot, state.incarnation)).collect();
            // Only the files are looked at: writes would cost more if what is in memory were held, too.
            let reader = shard.data.reader(std::iter::empty());
            sources.push((table, keys, ScanSource { reader, slots }));
        }
    }
    context.respond_from_pool(from, move || {
        let sizes = sources.iter().flat_map(|(table, keys, source)| {
            let of_slots = source.slots.iter().zip(source.slot_bytes());
            of_slots.zip(keys).map(|(((slot, _), bytes), keys)| (*table, *slot, *keys, bytes))
        });
        Ok(CoreResponse::SlotBytes(sizes.collect()))
    });
}

fn slot_sizes(
    from: Requester,
    table: TableId,
    slots: RangeInclusive<Slot>,
    local: &LocalShards,
    context: &mut Context,
) {
    let used = local.shards().flat_map(|shard| shard.data.slots.used(table));
    let used = used.filter(|(slot, state)| slots.contains(slot) && state.keys > 0);
    let mut sizes: BTreeMap<Slot, u64> = used.map(|(slot, state)| (slot, state.keys as u64)).collect();
    if sizes.values().sum::<u64>() < limits::COUNT_KEYS_EXACTLY_BELOW {
        sizes.clear();
    }
    // A slot whose estimate is 0 is counted even if there are many keys, since it may not really be empty.
    let is_counted = |slot: Slot| slots.contains(&slot) && !sizes.contains_key(&slot);
    let (now_ms, sources) = (context.clock.now_ms(), sources(local, table, is_counted));
    context.respond_from_pool(from, move || {
        sizes.extend(key_search::sizes(&sources, now_ms)?);
        Ok(CoreResponse::SlotSizes(sizes.into_iter().collect()))
    });
}
