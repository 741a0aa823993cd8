//! Pika's commands about all keys of one type: ranges in byte order, and deletion by pattern. Every core
//! searches its own keys; here their responses are merged. `conn/forward/spread.rs` merges the ranges of a
//! cluster's nodes.

use super::{request_about_all_keys, request_about_keys, row, with_slots};
use crate::request::{Answer, Ctx, FrontCommand, cores};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::limits;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_commands::command::Group::Generic;
use haypile_commands::command::flag::{ANY_KEY, DANGEROUS, PAUSABLE, READONLY, WRITE};
use haypile_commands::command::options::RangeOptions;
use haypile_commands::types::name_range::{Found, NameRange};
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::messages::{PatternDeleteRequest, RangeRequest, Ranged};
use haypile_storage::store::row::Kind;
use std::ops::Bound;
use std::sync::Arc;

const OF_A_RANGE: &str = "O(S+N) with S being the number of slots and N that of keys in the range, those of other types included, \
     until LIMIT of this type are found";

pub const COMMANDS: &[FrontCommand] = &[
    row(Generic, "scanx", -3, READONLY, scanx).docs(
        "3.0.3",
        OF_A_RANGE,
        "Iterates over the keys of one type in byte order, from a name on",
    ),
    row(Generic, "pkscanrange", -4, READONLY | ANY_KEY, |ctx, args| scan_range(ctx, args, false)).docs(
        "3.0.4",
        OF_A_RANGE,
        "Keys of one type in a range of names, in byte order; of strings the values too if wanted",
    ),
    row(Generic, "pkrscanrange", -4, READONLY | ANY_KEY, |ctx, args| scan_range(ctx, args, true)).docs(
        "3.0.4",
        OF_A_RANGE,
        "Keys of one type in a range of names, the last first",
    ),
    row(Generic, "pkpatternmatchdel", 3, WRITE | PAUSABLE | DANGEROUS | ANY_KEY, pattern_match_del).docs(
        "3.2.3",
        "O(N) with N being the number of keys",
        "Deletes the keys of one type that match a pattern, one after the other: others see it half done, \
         and what is written meanwhile may stay",
    ),
];

const KINDS: &[(&str, Kind)] = &[
    ("string", Kind::String),
    ("hash", Kind::Hash),
    ("list", Kind::List),
    ("set", Kind::Set),
    ("zset", Kind::SortedSet),
];

/// The type named by an argument. `command`: the name that Pika's error quotes.
fn kind(args: &Args<'_>, at: usize, command: &str) -> Result<Kind, ClientError> {
    let named = KINDS.iter().find(|(name, _)| args.is(at, name)).map(|(_, kind)| *kind);
    named.ok_or_else(|| ClientError::new(format!("ERR invalid DB for '{command}'")))
}

fn scanx(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let kind = kind(args, 1, "")?;
    let options = RangeOptions::parse(args, 3, "COUNT")?;
    let mut stretch =
        NameRange::new(args.get(2), b"", false).expect("a stretch without an end is none the wrong way");
    // No name after the pattern's prefix can match, so the scan ends there.
    if let Some(behind) = options.pattern.and_then(prefix).and_then(after_prefix) {
        if stretch.low.as_ref().map(|low| *low >= behind) == Bound::Included(true) {
            return Ok(with_slots(ctx)(Reply::ranged(None, Vec::new())).into());
        }
        stretch.high = Bound::Excluded(behind);
    }
    Ok(range(ctx, kind, stretch, &options, false))
}

/// The common prefix of all matching names, if the pattern's only wildcard is a star at its end.
fn prefix(pattern: &[u8]) -> Option<&[u8]> {
    let prefix = pattern.strip_suffix(b"*")?;
    (!prefix.iter().any(|byte| b"*?[]\\".contains(byte))).then_some(prefix)
}

/// The smallest name that is greater than all names with this prefix.
fn after_prefix(prefix: &[u8]) -> Option<Bytes> {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX)?;
    let mut name = prefix[..=last].to_vec();
    name[last] += 1;
    Some(name.into())
}

fn scan_range(ctx: &mut Ctx<'_>, args: &Args<'_>, backward: bool) -> Result<Answer, ClientError> {
    let values = args.is(1, "string_with_value");
    let kind = if values { Kind::String } else { kind(args, 1, "")? };
    let options = RangeOptions::parse(args, 4, "LIMIT")?;
    let stretch = NameRange::new(args.get(2), args.get(3), backward).ok_or(ClientError::WRONG_RANGE)?;
    Ok(range(ctx, kind, stretch, &options, values))
}

fn range(ctx: &Ctx<'_>, kind: Kind, stretch: NameRange, options: &RangeOptions<'_>, values: bool) -> Answer {
    let request = Arc::new(RangeRequest {
        table: ctx.session.table,
        map: ctx.node.map.clone(),
        kind,
        stretch,
        limit: options.limit,
        pattern: options.pattern.map(Bytes::copy_from_slice),
        values,
        bytes_max: limits::RANGE_REPLY_MAX_BYTES / usize::from(ctx.node.cores),
    });
    request_about_all_keys(ctx, cores::range(request.clone()), move |by_core| {
        let ranged = by_core.into_iter().flatten().collect();
        let mut found = Found::merged(ranged, request.limit, request.stretch.backward);
        found.entries.retain(|(name, _)| request.wants(name));
        found_reply(found)
    })
}

/// The reply with the keys that were found in a range.
pub fn found_reply(found: Ranged) -> Reply {
    let items = found.entries.into_iter().flat_map(|(name, value)| [Some(name), value]).flatten();
    Reply::ranged(found.next, items.map(Reply::bulk).collect())
}

fn pattern_match_del(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let table = ctx.session.table;
    let has_all = move |map: &SlotMap| map.assigned().is_none() || map.own().is_some() && map.has_all(table);
    if !has_all(&ctx.node.map) {
        return Err(ClientError::fixed("ERR This command is not supported in current configuration"));
    }
    let kind = match args.is(2, "stream") {
        true => Kind::Stream,
        false => kind(args, 2, "pkpatternmatchdel")?,
    };
    let pattern = Bytes::copy_from_slice(args.get(1));
    let (request, read) =
        cores::delete_by_pattern(PatternDeleteRequest { table, kind, pattern }).into_parts();
    let fold = move |ctx: &mut Ctx<'_>, responses| {
        if !has_all(&ctx.node.map) {
            // The slots that have left may not have been searched.
            return ClientError::MOVING.into();
        }
        read(responses).map_or_else(Reply::Error, |counts| Reply::count(counts.into_iter().sum()))
    };
    Ok(request_about_keys(ctx, request, Box::new(fold)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;
    use haypile_base::slot::assignment::Peer;
    use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse};

    #[test]
    fn texts_are_those_of_pika() {
        let mut bench = Bench::new();
        for (call, reply) in [
            ("SCANX string a", "asks"),
            ("SCANX HASH a match x* count 3", "asks"),
            ("SCANX stream a", "-ERR invalid DB for ''"),
            ("SCANX string_with_value a", "-ERR invalid DB for ''"),
            ("SCANX foo a COUNT 0", "-ERR invalid DB for ''"),
            ("SCANX string a COUNT 0", "-ERR value is not an integer or out of range"),
            ("SCANX string a COUNT", "-ERR syntax error"),
            ("SCANX string a LIMIT 1", "-ERR syntax error"),
            ("SCANX string c MATCH b*", "[, []]"),
            ("SCANX string bz MATCH b*", "asks"),
            ("PKSCANRANGE string_with_value a b", "asks"),
            ("PKSCANRANGE zset a b MATCH * LIMIT 7", "asks"),
            ("PKSCANRANGE zset b a", "-ERR Invalid argument: error in given range"),
            ("PKRSCANRANGE zset a b", "-ERR Invalid argument: error in given range"),
            ("PKRSCANRANGE zset b a", "asks"),
            ("PKSCANRANGE stream a b", "-ERR invalid DB for ''"),
            ("PKSCANRANGE list b a LIMIT -1", "-ERR value is not an integer or out of range"),
            ("PKSCANRANGE list a", "-ERR wrong number of arguments for 'pkscanrange' command"),
            ("PKPATTERNMATCHDEL a* foo", "-ERR invalid DB for 'pkpatternmatchdel'"),
            ("PKPATTERNMATCHDEL a* stream", "asks"),
            ("PKPATTERNMATCHDEL a* set 5", "-ERR wrong number of arguments for 'pkpatternmatchdel' command"),
        ] {
            assert_eq!(bench.run(call), reply, "{call}");
        }
    }

    fn found(names: &[&'static str], next: Option<&'static str>) -> Ranged {
        let entries = names.iter().map(|name| (Bytes::from(*name), None)).collect();
        Found { entries, next: next.map(Bytes::from) }
    }

    #[test]
    fn keys_of_all_shards_are_one_range() {
        let mut bench = Bench::new();
        let shards = |_: &CoreRequest| {
            vec![
                CoreResponse::Range(vec![found(&["a", "d"], None), found(&[], None)]),
                CoreResponse::Range(vec![found(&["b", "c"], Some("e"))]),
            ]
        };
        assert_eq!(bench.run_with("PKSCANRANGE set a z LIMIT 3", shards), "[d, [a, b, c]]");
        assert_eq!(bench.run_with("PKSCANRANGE set a z", shards), "[e, [a, b, c, d]]");
        assert_eq!(bench.run_with("SCANX set a MATCH [bd]", shards), "[e, [b, d]]");
        let failed = |_: &CoreRequest| {
            vec![CoreResponse::Range(Vec::new()), CoreResponse::Failed("reading failed: x".into())]
        };
        assert_eq!(bench.run_with("SCANX set a", failed), "-ERR reading failed: x");
        let values = |_: &CoreRequest| {
            let entries =
                vec![("a".into(), Some("1".into())), ("b".into(), None), ("c".into(), Some("3".into()))];
            vec![CoreResponse::Range(vec![Found { entries, next: None }])]
        };
        assert_eq!(
            bench.run_with("PKSCANRANGE string_with_value a z MATCH [^b]", values),
            "[, [a, 1, c, 3]]"
        );
        let counts = |_: &CoreRequest| vec![CoreResponse::Count(3), CoreResponse::Count(4)];
        assert_eq!(bench.run_with("PKPATTERNMATCHDEL * hash", counts), ":7");
    }

    #[test]
    fn a_node_that_merges_ranges_gets_their_slots() {
        let mut bench = Bench::new();
        bench.session.wants_slots = true;
        let shards = |_: &CoreRequest| vec![CoreResponse::Range(vec![found(&["a"], None)])];
        assert_eq!(bench.run_with("SCANX set a", shards), "[, [a]]", "it is for a script");
        let own = Arc::new(Peer { host: "h".into(), port: 1 });
        bench.node.map = bench.node.map.reached_at(Some(own));
        assert_eq!(bench.run_with("SCANX set a", shards), "[OK, [, [a]]]");
        assert_eq!(bench.run("SCANX set c MATCH b*"), "[OK, [, []]]");
        let failed = |_: &CoreRequest| vec![CoreResponse::Failed("reading failed: x".into())];
        assert_eq!(bench.run_with("SCANX set a", failed), "-ERR reading failed: x");
    }

    #[test]
    fn a_scan_of_a_prefix_ends_with_it() {
        let mut bench = Bench::new();
        for (pattern, high) in [
            ("user:*", Bound::Excluded(Bytes::from("user;"))),
            ("*", Bound::Unbounded),
            ("a\\*", Bound::Unbounded),
            ("a?*", Bound::Unbounded),
            ("user", Bound::Unbounded),
        ] {
            let Ok(Answer::AskAll(CoreRequest::Range(request), _)) =
                bench.answer(&format!("SCANX set a MATCH {pattern}"))
            else {
                panic!("all cores are asked")
            };
            assert_eq!(request.stretch.high, high, "{pattern}");
        }
        assert_eq!(after_prefix(b"a\xff\xff").as_deref(), Some(&b"b"[..]));
        assert_eq!(after_prefix(b"\xff"), None);
    }
}
