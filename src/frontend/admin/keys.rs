//! KEYS, SCAN and RANDOMKEY: commands about all keys of a table. The shards do the searching; this file
//! handles cursors and the order in which shards are visited.

use super::{asks_each_core, request_about_all_keys, row};
use crate::request::{Answer, Ctx, FrontCommand, cores};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::knobs::Knob;
use haypile_base::limits;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::Slot;
use haypile_base::slot::assignment::Role;
use haypile_commands::command::Group::Generic;
use haypile_commands::command::flag::{DANGEROUS, READONLY};
use haypile_commands::command::options::{KeyScanOptions, ScanOptions};
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::messages::ScanRequest;
use haypile_engine::scheduler::scan::cursor::Position;
use std::sync::Arc;

pub const COMMANDS: &[FrontCommand] = &[
    row(Generic, "keys", 2, READONLY | DANGEROUS, keys).docs(
        "1.0.0",
        "O(N) with N being the number of keys",
        "Answers all keys that match a pattern",
    ),
    row(Generic, "scan", -2, READONLY, scan).docs(
        "2.8.0",
        "O(1) for every call, O(N) for all of them together",
        "Iterates over the keys",
    ),
    row(Generic, "randomkey", 1, READONLY, randomkey).docs("1.0.0", "O(1)", "Returns a random key"),
];

fn keys(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let pattern = Bytes::copy_from_slice(args.get(1));
    let limit_bytes = limits::KEYS_REPLY_MAX_BYTES / usize::from(ctx.node.cores);
    let client = Arc::downgrade(ctx.session.awaits_keys.get_or_insert_default());
    let request = cores::keys(ctx.session.table, ctx.node.map.clone(), pattern, limit_bytes, client);
    Ok(request_about_all_keys(ctx, request, |parts| Reply::bulks(parts.concat())))
}

/// A SCAN cursor: the slot in the low 16 bits, and above it 32 bits with which the shard finds the position
/// inside the slot. Slots are scanned in ascending order, wherever they lie, so a slot that moves between two
/// calls is not skipped. 0 starts a scan and, as an answer, ends it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Cursor {
    slot: Slot,
    position: u32,
}

const SLOT_BITS: u32 = 16;

impl Cursor {
    /// `None` for a number that this server never returns: as in Redis, such a scan is over.
    fn from_number(number: u64, slots: u16) -> Option<Cursor> {
        let slot = Slot(number as u16);
        let position = u32::try_from(number >> SLOT_BITS).ok()?;
        (slot.0 < slots).then_some(Cursor { slot, position })
    }

    fn number(self) -> u64 {
        u64::from(self.position) << SLOT_BITS | u64::from(self.slot.0)
    }

    /// This cursor as a reply that repeats the page. At the very start it names the order of hashes, since 0
    /// would end the scan.
    fn again(self) -> u64 {
        match self.number() {
            0 => Cursor { position: Position::Hashes(0).number(), ..self }.number(),
            number => number,
        }
    }
}

fn scan(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let number = ScanOptions::cursor(args.get(1))?;
    let options = KeyScanOptions::parse(args)?;
    let from = Cursor::from_number(number, slot_count(ctx)).and_then(|from| next_included(ctx, from));
    let Some(from) = from else {
        return Ok(Reply::scanned(0, Vec::new()).into());
    };
    if let Role::Moved(peer) | Role::Leaving(peer) | Role::Follows(peer) =
        ctx.node.map.role(ctx.session.table, from.slot)
        && ctx.node.map.own().is_some()
    {
        return Err(ClientError::new(format!("MOVED {} {peer}", from.slot.0)));
    }
    let (mut runs, mut next) = (Vec::new(), Some(from));
    while let Some(at) = next
        && runs.len() < Knob::ScanRuns.lower(limits::SCAN_RUNS_MAX)
    {
        let mut run = ctx.node.map.placement().run_from(at.slot);
        if ctx.node.map.own().is_some() {
            let own = (run.from.0..=run.last.0).map(Slot).take_while(|slot| answers_for(ctx, *slot));
            run.last = own.last().unwrap_or(run.from);
        }
        runs.push(run);
        next = start_after(ctx, run.last);
        if next.is_some_and(|next| !answers_for(ctx, next.slot)) {
            break;
        }
        next = next.and_then(|next| next_included(ctx, next));
    }
    let core = ctx.node.map.owner(runs[0].shard);
    let request = ScanRequest {
        table: ctx.session.table,
        runs,
        position: from.position,
        pattern: options.pattern,
        kind: options.kind,
        count: options.count,
        found: Vec::new(),
    };
    let before = ctx.node.map.clone();
    Ok(cores::scan(request).on_core(core, move |ctx, (keys, stopped)| {
        let next = stopped.map(|(slot, position)| Cursor { slot, position }).or(next);
        if have_gone(ctx, &before, from.slot, next.map(|next| next.slot)) {
            return Reply::scanned(from.again(), Vec::new());
        }
        let number = next.map_or(0, Cursor::number);
        assert!(next.is_none() || number != 0, "0 would end the scan");
        Reply::scanned(number, keys.into_iter().map(Reply::bulk).collect())
    }))
}

/// The number of slots of the selected table.
fn slot_count(ctx: &Ctx<'_>) -> u16 {
    ctx.node.map.hash_of(ctx.session.table, ctx.hash()).slots()
}

fn answers_for(ctx: &Ctx<'_>, slot: Slot) -> bool {
    ctx.node.map.answers_for(ctx.session.table, slot)
}

/// Whether slots have moved to another node since a page was begun. They may have been emptied here before
/// they were scanned. `last`: where the page ends; `None`: behind all slots.
fn have_gone(ctx: &Ctx<'_>, before: &SlotMap, first: Slot, last: Option<Slot>) -> bool {
    let (now, table) = (&ctx.node.map, ctx.session.table);
    let has_gone = |slot| before.role(table, slot).is_here() && !now.role(table, slot).is_here();
    let last = last.map_or(now.slots() - 1, |last| u32::from(last.0));
    before.assigned() != now.assigned() && (first.0..=last as u16).map(Slot).any(has_gone)
}

/// `from`, or the start of the next slot that SCANs of this connection include. A client that asks each core
/// gets only the keys of this one.
fn next_included(ctx: &Ctx<'_>, from: Cursor) -> Option<Cursor> {
    let (map, mut at) = (&ctx.node.map, Some(from));
    while let Some(Cursor { slot, .. }) = at
        && asks_each_core(ctx)
    {
        at = match map.owner(map.shard_of(slot)) == ctx.node.core {
            true if answers_for(ctx, slot) => break,
            true => start_after(ctx, slot),
            false => start_after(ctx, map.placement().run_from(slot).last),
        };
    }
    at
}

/// The start of the next slot.
fn start_after(ctx: &Ctx<'_>, slot: Slot) -> Option<Cursor> {
    let next = slot.0 + 1;
    (next < slot_count(ctx)).then_some(Cursor { slot: Slot(next), position: 0 })
}

fn randomkey(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    let seed = mixed(ctx.now_ms ^ mixed(ctx.session.id) ^ mixed(!ctx.session.commands));
    let request = cores::random_key(ctx.session.table, ctx.node.map.clone(), seed);
    Ok(request_about_all_keys(ctx, request, move |found| choose(found, mixed(seed))))
}

/// Chooses one of the cores' keys, weighted by their numbers of keys. A core that returned a key has at least
/// one.
fn choose(found: Vec<(Option<Bytes>, u64)>, seed: u64) -> Reply {
    let keys: Vec<_> = found.into_iter().filter_map(|(key, weight)| Some((key?, weight.max(1)))).collect();
    let total: u64 = keys.iter().map(|(_, weight)| weight).sum();
    if total == 0 {
        return Reply::Nil;
    }
    let mut rest = seed % total;
    for (key, weight) in keys {
        if rest < weight {
            return Reply::bulk(key);
        }
        rest -= weight;
    }
    unreachable!("the rest lies below the sum of the weights")
}

/// SplitMix64's output function: turns similar numbers into very different ones.
fn mixed(number: u64) -> u64 {
    let z = number.wrapping_add(0x9E37_79B9_7F4A_7C15);
    let z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;
    use haypile_base::slot::assignment::{Assignment, Peer};
    use haypile_base::slot::{CoreId, ShardId, TableId, set};
    use haypile_engine::routing::placement::Run;
    use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse};

    #[test]
    fn texts_are_those_of_redis() {
        let mut bench = Bench::new();
        for (call, reply) in [
            ("KEYS *", "asks"),
            ("SCAN a", "-ERR invalid cursor"),
            ("SCAN 1a COUNT 0", "-ERR invalid cursor"),
            ("SCAN 18446744073709551616", "-ERR invalid cursor"),
            ("SCAN 18446744073709551615", "[0, []]"),
            ("SCAN -1", "-ERR invalid cursor"),
            ("SCAN +0", "asks"),
            ("SCAN 0 MATCH", "-ERR syntax error"),
            ("SCAN 0 COUNT 0", "-ERR syntax error"),
            ("SCAN 0 COUNT -1", "-ERR syntax error"),
            ("SCAN 0 COUNT a", "-ERR value is not an integer or out of range"),
            ("SCAN 0 COUNT 0 FOO bar", "-ERR syntax error"),
            ("SCAN 0 FOO 1", "-ERR syntax error"),
            ("SCAN 0 TYPE foo", "asks"),
        ] {
            assert_eq!(bench.run(call), reply, "{call}");
        }
        assert_eq!(ScanOptions::cursor(b" 0"), Ok(0));
        assert!(ScanOptions::cursor(b"").is_err());
    }

    #[test]
    fn a_scan_visits_every_slot_of_every_shard_once() {
        let mut bench = Bench::new();
        let owners = bench.node.map.shards().map(|shard| bench.node.map.owner(shard)).collect();
        let moved = bench.node.map.placement().moved(&(3..5).map(Slot).collect(), ShardId(1));
        bench.node.map = SlotMap::new(moved, owners);
        let map = bench.node.map.clone();
        let firsts = [0, 3, 5, 512].map(Slot);
        let (mut cursor, mut seen) = ("0".to_string(), Vec::new());
        loop {
            let reply = bench.run_with(&format!("SCAN {cursor} COUNT 3"), |request| {
                let CoreRequest::Scan(request) = request else { panic!("a scan") };
                for run in &request.runs {
                    assert!((run.from.0..=run.last.0).all(|slot| map.shard_of(Slot(slot)) == run.shard));
                }
                let from: Vec<_> = request.runs.iter().map(|run| run.from).collect();
                assert!(firsts.ends_with(&from));
                seen.push((from[0], request.position));
                // Two pages for each run of slots.
                let next = match request.position {
                    0 => Some((from[0], 5)),
                    _ => from.get(1).map(|slot| (*slot, 0)),
                };
                vec![CoreResponse::Scanned { keys: Vec::new(), next }]
            });
            cursor = reply.trim_start_matches('[').split(',').next().expect("a cursor").to_string();
            if cursor == "0" {
                break;
            }
        }
        let expected: Vec<_> = firsts.into_iter().flat_map(|first| [(first, 0), (first, 5)]).collect();
        assert_eq!(seen, expected);
    }

    #[test]
    fn a_page_with_slots_that_have_gone_is_read_again_where_they_are() {
        let (mut bench, table) = (Bench::new(), TableId(0));
        let peer = |port| Arc::new(Peer { host: "h".into(), port });
        let mut assigned = Assignment::default();
        assigned.add_table(table, 1024);
        assigned.set(table, &set::all(1024), &Role::Primary);
        let before = bench.node.map.assign(Some(Arc::new(assigned.clone()))).reached_at(Some(peer(1)));
        assigned.set(table, &[Slot(7)].into(), &Role::Moved(peer(2)));
        let after = before.assign(Some(Arc::new(assigned)));
        let found = || vec![Bytes::from_static(b"a")];
        let mut page = |call, next| {
            bench.node.map = before.clone();
            let Ok(Answer::AskOne(.., fold)) = bench.answer(call) else { panic!("one core is asked") };
            bench.node.map = after.clone();
            let mut ctx = Ctx { session: &mut bench.session, node: &mut bench.node, now_ms: bench.now_ms };
            fold(&mut ctx, vec![CoreResponse::Scanned { keys: found(), next }])
        };
        let all = |cursor| Reply::scanned(cursor, found().into_iter().map(Reply::bulk).collect());
        assert_eq!(page("SCAN 0", Some((Slot(6), 5))), all(5 << SLOT_BITS | 6));
        assert_eq!(page("SCAN 8", None), all(0));
        assert_eq!(page("SCAN 6", Some((Slot(8), 0))), Reply::scanned(6, Vec::new()));
        let start = Cursor { slot: Slot(0), position: Position::Hashes(0).number() };
        assert_eq!(page("SCAN 0", None), Reply::scanned(start.number(), Vec::new()), "0 would end it");
        assert_eq!(bench.run("SCAN 7"), "-MOVED 7 h:2");
    }

    #[test]
    fn scan_asks_the_owner() {
        let mut bench = Bench::new();
        let Ok(Answer::AskOne(core, CoreRequest::Scan(request), _)) =
            bench.answer("SCAN 1000 MATCH a* TYPE String COUNT 99999")
        else {
            panic!("one core is asked")
        };
        let run = Run { shard: ShardId(1), from: Slot(1000), last: Slot(1023) };
        assert_eq!((core, &request.runs[..], request.position), (CoreId(1), &[run][..], 0));
        assert_eq!(
            (request.pattern.as_deref(), request.kind.as_deref()),
            (Some(&b"a*"[..]), Some(&b"string"[..]))
        );
        assert_eq!(request.count as u64, limits::SCAN_COUNT_MAX);
    }

    #[test]
    fn a_client_that_takes_cores_for_nodes_gets_each_key_once() {
        let mut bench = Bench::cluster(2);
        bench.session.shard_aware = true;
        bench.node.core = CoreId(1);
        for call in ["DBSIZE", "KEYS *", "RANDOMKEY", "SCAN 0"] {
            assert!(matches!(bench.answer(call), Ok(Answer::AskOne(CoreId(1), ..))), "{call}");
        }
        let piece = |request: &CoreRequest| {
            assert!(
                matches!(request, CoreRequest::Scan(scan) if scan.runs.len() == 1 && scan.runs[0].from == Slot(8192))
            );
            vec![CoreResponse::Scanned { keys: Vec::new(), next: None }]
        };
        assert_eq!(bench.run_with("SCAN 0", piece), "[0, []]");
        bench.node.core = CoreId(0);
        assert_eq!(bench.run("SCAN 8192"), "[0, []]", "another core's slots");
        bench.session.shard_aware = false;
        assert!(matches!(bench.answer("DBSIZE"), Ok(Answer::AskAll(..))));
    }

    #[test]
    fn keys_of_all_cores_are_one_list_or_too_many() {
        let mut bench = Bench::new();
        let found = |_: &CoreRequest| {
            vec![
                CoreResponse::Keys(vec![Bytes::from_static(b"a")]),
                CoreResponse::Keys(vec![Bytes::from_static(b"b")]),
            ]
        };
        assert_eq!(bench.run_with("KEYS *", found), "[a, b]");
        let many = |_: &CoreRequest| vec![CoreResponse::TooMany, CoreResponse::Keys(Vec::new())];
        assert_eq!(bench.run_with("KEYS *", many), "-ERR too many keys for one reply, use SCAN");
    }

    #[test]
    fn random_keys_come_from_cores_in_proportion() {
        let mut bench = Bench::new();
        assert_eq!(bench.run_with("RANDOMKEY", |_| vec![CoreResponse::RandomKey(None, 3)]), "nil");
        let found = || {
            vec![(Some(Bytes::from_static(b"few")), 1), (None, 50), (Some(Bytes::from_static(b"many")), 99)]
        };
        let few = (0..10_000).filter(|seed| choose(found(), mixed(*seed)) == Reply::text("few")).count();
        assert!((50..200).contains(&few), "{few}");
    }
}
