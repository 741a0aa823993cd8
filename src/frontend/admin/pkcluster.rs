//! PKCLUSTER: commands about the slots of a node in sharding mode. Carried out by the replication thread.
//!
//! Syntax, arity and error texts are those of Pika 3.4.0 (`src/pika_cluster.cc`).

use super::replication::replication_request;
use super::words::{integer, tcp_port};
use super::{row, spec};
use crate::request::{Answer, Ctx, FrontCommand, cores};
use Run::{Other, Slots, WithPeer};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::{Assignment, Peer};
use haypile_base::slot::{ShardId, TableId, set};
use haypile_commands::command::Group::Cluster;
use haypile_commands::command::Spec;
use haypile_commands::command::flag::{ADMIN, DANGEROUS, NOSCRIPT, ONE_WORD, STALE};
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::messages::{ReplicationRequest, SlotsRequest, TableRates};
use std::collections::BTreeMap;
use std::fmt::Write;

const ALL: u32 = ADMIN | NOSCRIPT | STALE | DANGEROUS | ONE_WORD;
const SINCE: &str = "0.3.0";
const BY_SLOT: &str = "O(N) where N is the number of slots";
const BY_KEY: &str = "O(N) where N is the number of keys and elements in the slots";

const fn sub(name: &'static str, arity: i32, complexity: &'static str, summary: &'static str) -> Spec {
    spec(Cluster, name, arity, ALL, SINCE, complexity, summary)
}

pub const COMMANDS: &[FrontCommand] = &[row(Cluster, "pkcluster", -2, ALL, pkcluster)
    .with_subcommands(SUBCOMMANDS)
    .docs(SINCE, "Depends on subcommand.", "Commands about the slots of a node in sharding mode")];

const SUBCOMMANDS: &[Spec] = &[
    sub("info", -3, BY_SLOT, "Shows slot roles, tables or migration progress"),
    sub("addslots", -3, BY_SLOT, "Makes the node the primary of slots, which begin empty"),
    sub("delslots", -3, BY_SLOT, "Takes slots from the node, with their data"),
    sub("slotsslaveof", -5, BY_SLOT, "Makes slots replicate from another node, or (NO ONE) stop"),
    sub("addtable", 4, "O(1)", "Adds a table, none of whose slots is here"),
    sub("deltable", 3, BY_SLOT, "Takes a table from the node, with its data"),
    sub("migrateslot", -5, BY_KEY, "Moves slots to another node while they are used"),
    sub(
        "takeslots",
        -5,
        BY_SLOT,
        "As ADDSLOTS and SLOTSSLAVEOF in one step: the slots are never writable here",
    ),
    sub("awaitslots", -3, BY_SLOT, "Changes no other slots until it takes over these; sent by nodes"),
    sub("dropslots", -5, BY_SLOT, "Removes slots that replicate from the node named, with their data"),
    sub(
        "moveslot",
        4,
        BY_KEY,
        "Moves slots of every table to another shard of this node while they are used",
    ),
    sub("migratecancel", 2, "O(1)", "Ends a migration before its slots change hands"),
    sub("digest", -3, BY_KEY, "Returns a checksum of the slots' data, to be compared with another node's"),
    sub("snapshot", -3, BY_SLOT, "As DIGEST in two steps, for other nodes: fixes the state"),
    sub("digestof", 3, BY_KEY, "The second step of SNAPSHOT"),
];

/// The arguments of a subcommand, and the request that it makes of them.
enum Run {
    /// `<slots> [table]`
    Slots(fn(TableId, Bytes) -> SlotsRequest),
    /// `<slots> host port [table]`
    WithPeer(fn(TableId, Bytes, Peer) -> SlotsRequest),
    Other(fn(&mut Ctx<'_>, &Args<'_>) -> Result<Answer, ClientError>),
}

const INFO: &str = "ERR PkClusterInfo only support on sharding mode";
const SLOTS: &str = "ERR PkClusterAddSlots/PkClusterDelSlots only support on sharding mode";
const SLOT_SYNC: &str = "ERR PkClusterSlotSync only support on sharding mode";
const MOVES: &str = "ERR PkCluster slots only move on sharding mode";
const TABLES: &str = "ERR PkClusterTable Cmd only support on sharding mode";

/// Each subcommand with its error in classic mode, or `None` if it works there too.
const SUBS: &[(&str, Option<&str>, Run)] = &[
    ("info", None, Other(info)),
    ("addslots", Some(SLOTS), Slots(|table, slots| SlotsRequest::Add { table, slots })),
    ("delslots", Some(SLOTS), Slots(|table, slots| SlotsRequest::Delete { table, slots })),
    ("slotsslaveof", Some(SLOT_SYNC), Other(slotsslaveof)),
    ("addtable", Some(TABLES), Other(addtable)),
    ("deltable", Some(TABLES), Other(deltable)),
    ("migrateslot", Some(MOVES), WithPeer(|table, slots, peer| SlotsRequest::Migrate { table, slots, peer })),
    ("takeslots", Some(SLOTS), WithPeer(|table, slots, peer| SlotsRequest::Take { table, slots, peer })),
    ("awaitslots", Some(MOVES), Slots(|table, slots| SlotsRequest::Await { table, slots })),
    ("dropslots", Some(SLOTS), WithPeer(|table, slots, peer| SlotsRequest::Drop { table, slots, peer })),
    ("migratecancel", None, Other(|ctx, _| request(ctx, SlotsRequest::CancelMigration))),
    ("moveslot", None, Other(moveslot)),
    ("digest", Some(MOVES), Slots(|table, slots| SlotsRequest::Digest { table, slots })),
    ("snapshot", Some(MOVES), Slots(|table, slots| SlotsRequest::Snapshot { table, slots })),
    ("digestof", Some(MOVES), Other(digestof)),
];

fn pkcluster(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let sub = SUBS.iter().find(|(word, ..)| args.is(1, word));
    let (_, only_sharding, run) = sub.expect("admission has checked the subcommand");
    if let (None, Some(why)) = (ctx.node.map.assigned(), *only_sharding) {
        return Err(ClientError::fixed(why));
    }
    let slots = || Bytes::copy_from_slice(args.get(2));
    match *run {
        Slots(what) => request(ctx, what(table_at(args, 3)?, slots())),
        WithPeer(what) => request(ctx, what(table_at(args, 5)?, slots(), peer(args, 3)?)),
        Other(run) => run(ctx, args),
    }
}

fn request(ctx: &Ctx<'_>, request: SlotsRequest) -> Result<Answer, ClientError> {
    let log =
        |word, table: &TableId| ctx.session.author().log(&format!("has sent PKCLUSTER {word} {}", table.0));
    match &request {
        SlotsRequest::AddTable { table, .. } => log("ADDTABLE", table),
        SlotsRequest::DeleteTable { table } => log("DELTABLE", table),
        _ => {}
    }
    Ok(replication_request(ctx, ReplicationRequest::Slots(request)))
}

fn table(text: &[u8]) -> Result<TableId, ClientError> {
    integer(text).map(TableId).ok_or(ClientError::SYNTAX)
}

/// The table named by the optional last argument, at `at`; table 0 if it is missing.
fn table_at(args: &Args<'_>, at: usize) -> Result<TableId, ClientError> {
    match args.len().checked_sub(at) {
        Some(0) => Ok(TableId(0)),
        Some(1) => table(args.get(at)),
        _ => Err(ClientError::SYNTAX),
    }
}

fn digestof(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let number = integer(args.get(2)).ok_or(ClientError::NOT_INTEGER)?;
    request(ctx, SlotsRequest::DigestOf { number, client: ctx.session.id })
}

/// Parses a host at `at` and a port after it.
fn peer(args: &Args<'_>, at: usize) -> Result<Peer, ClientError> {
    let port = tcp_port(args.get(at + 1)).ok_or(ClientError::NOT_INTEGER)?;
    let host = String::from_utf8(args.get(at).to_vec()).ok().filter(|host| !host.is_empty());
    Ok(Peer { host: host.ok_or(ClientError::SYNTAX)?, port })
}

fn addtable(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let slots = integer(args.get(3)).filter(|slots| *slots > 0).ok_or(ClientError::SYNTAX)?;
    request(ctx, SlotsRequest::AddTable { table: table(args.get(2))?, slots })
}

fn deltable(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    request(ctx, SlotsRequest::DeleteTable { table: table(args.get(2))? })
}

/// `slotsslaveof (no one | ip port) (<slots> | all) [force] [table]`
fn slotsslaveof(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let peer = if args.is(2, "no") && args.is(3, "one") { None } else { Some(peer(args, 2)?) };
    let slots = Bytes::copy_from_slice(args.get(4));
    let force = args.len() > 5 && args.is(5, "force");
    let of = table_at(args, 5 + usize::from(force))?;
    request(ctx, SlotsRequest::Follow { table: of, slots, peer, force })
}

fn info(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    if args.len() > 4 {
        return Err(ClientError::wrong_arity("pkclusterinfo"));
    }
    let which = (args.len() == 4).then(|| args.get(3));
    if args.is(2, "migration") {
        return request(ctx, SlotsRequest::Migration);
    }
    if args.is(2, "shard") {
        return Ok(Reply::bulk(shards_shown(&ctx.node.map)).into());
    }
    if ctx.node.map.assigned().is_none() {
        return Err(ClientError::fixed(INFO));
    }
    if args.is(2, "slot") {
        let (of, slots) = which.map_or(Ok((TableId(0), None)), slots_shown)?;
        return request(ctx, SlotsRequest::Show { table: of, slots });
    }
    if !args.is(2, "table") {
        return Ok(Reply::bulk("").into());
    }
    let which = which.map(table).transpose().map_err(|_| ClientError::fixed("ERR Invalid Argument"))?;
    Ok(cores::table_rates().on_cores(move |ctx, all| {
        let assigned = ctx.node.map.assigned().expect("checked before the request");
        Reply::bulk(tables_shown(assigned, all, which))
    }))
}

/// A line for each shard: the core that owns it, and its slots of every table.
fn shards_shown(map: &SlotMap) -> String {
    let line = |shard: ShardId| {
        let slots = set::shown(&map.placement().slots_of(shard));
        format!("shard{}:core={},slots={slots}\r\n", shard.0, map.owner(shard).0)
    };
    map.shards().map(line).collect()
}

/// `moveslot <slots> <shard>`
fn moveslot(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let shard = ShardId(integer(args.get(3)).ok_or(ClientError::NOT_INTEGER)?);
    request(ctx, SlotsRequest::Rehome { slots: Bytes::copy_from_slice(args.get(2)), shard })
}

/// `[dbN:]slots`
fn slots_shown(text: &[u8]) -> Result<(TableId, Option<Bytes>), ClientError> {
    let invalid = || ClientError::fixed("ERR Invalid Argument");
    let Some(colon) = memchr::memchr(b':', text) else {
        return Ok((TableId(0), Some(Bytes::copy_from_slice(text))));
    };
    let id = text[..colon].strip_prefix(b"db").ok_or_else(invalid)?;
    let id = table(id).map_err(|_| invalid())?;
    Ok((id, Some(Bytes::copy_from_slice(&text[colon + 1..]))))
}

fn tables_shown(
    assigned: &Assignment,
    by_core: Vec<Vec<(TableId, TableRates)>>,
    which: Option<TableId>,
) -> String {
    let mut sums: BTreeMap<TableId, TableRates> = BTreeMap::new();
    for (table, rates) in by_core.into_iter().flatten() {
        *sums.entry(table).or_default() += rates;
    }
    let mut text = String::new();
    for table in assigned.tables().filter(|table| which.is_none_or(|wanted| wanted == *table)) {
        let TableRates { commands, writes, qps, write_qps } = sums.get(&table).copied().unwrap_or_default();
        let mut line = |line: std::fmt::Arguments<'_>| {
            write!(text, "{line}\r\n").expect("a String takes everything");
        };
        line(format_args!("table_id: {}", table.0));
        line(format_args!("  partition_num: {}", assigned.slots(table).unwrap_or(0)));
        if which.is_none() {
            line(format_args!("  total_commands_processed:{commands}"));
            line(format_args!("  total_write_commands_processed:{writes}"));
        }
        line(format_args!("  qps: {qps}"));
        line(format_args!("  write_qps: {write_qps}"));
        line(format_args!("  read_qps: {}", qps.saturating_sub(write_qps)));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;
    use haypile_engine::scheduler::messages::CoreRequest;
    use std::sync::Arc;

    fn sharded() -> Bench {
        let mut bench = Bench::new();
        let mut assigned = Assignment::default();
        assigned.add_table(TableId(0), 1024);
        bench.node.map = bench.node.map.assign(Some(Arc::new(assigned)));
        bench
    }

    fn requested(call: &str) -> SlotsRequest {
        match sharded().answer(call) {
            Ok(Answer::AskOne(_, CoreRequest::Replication(ReplicationRequest::Slots(request)), _)) => request,
            Ok(_) => panic!("{call}: nothing is asked"),
            Err(error) => panic!("{call}: {error:?}"),
        }
    }

    #[test]
    fn words_are_read_as_pika_reads_them() {
        let slots = |text: &'static str| Bytes::from_static(text.as_bytes());
        let peer = |port| Some(Peer { host: "10.0.0.1".into(), port });
        assert_eq!(
            requested("PKCLUSTER ADDSLOTS 0-3"),
            SlotsRequest::Add { table: TableId(0), slots: slots("0-3") }
        );
        assert_eq!(
            requested("pkcluster delslots 1,2 7"),
            SlotsRequest::Delete { table: TableId(7), slots: slots("1,2") }
        );
        let follow = |peer, force, table| SlotsRequest::Follow {
            table: TableId(table),
            slots: slots("all"),
            peer,
            force,
        };
        assert_eq!(requested("pkcluster slotsslaveof no one all"), follow(None, false, 0));
        assert_eq!(requested("pkcluster slotsslaveof 10.0.0.1 9 all"), follow(peer(9), false, 0));
        assert_eq!(requested("pkcluster slotsslaveof 10.0.0.1 9 all force"), follow(peer(9), true, 0));
        assert_eq!(requested("pkcluster slotsslaveof 10.0.0.1 9 all 3"), follow(peer(9), false, 3));
        assert_eq!(requested("pkcluster slotsslaveof 10.0.0.1 9 all force 3"), follow(peer(9), true, 3));
        assert_eq!(
            requested("pkcluster addtable 1 64"),
            SlotsRequest::AddTable { table: TableId(1), slots: 64 }
        );
        assert_eq!(requested("pkcluster deltable 1"), SlotsRequest::DeleteTable { table: TableId(1) });
        assert_eq!(requested("pkcluster info slot"), SlotsRequest::Show { table: TableId(0), slots: None });
        let shown = SlotsRequest::Show { table: TableId(2), slots: Some(slots("1-3")) };
        assert_eq!(requested("pkcluster info slot db2:1-3"), shown);
    }

    #[test]
    fn errors_are_pikas() {
        for (call, error) in [
            ("PKCLUSTER NOSUCH", "ERR unknown or unsupported command 'pkclusternosuch'"),
            ("PKCLUSTER INFO", "ERR wrong number of arguments for 'pkclusterinfo' command"),
            ("PKCLUSTER INFO slot 1 2", "ERR wrong number of arguments for 'pkclusterinfo' command"),
            ("PKCLUSTER ADDSLOTS", "ERR wrong number of arguments for 'pkclusteraddslots' command"),
            ("PKCLUSTER ADDSLOTS 1 a", "ERR syntax error"),
            ("PKCLUSTER ADDSLOTS 1 2 3", "ERR syntax error"),
            ("PKCLUSTER SLOTSSLAVEOF h x 1", "ERR value is not an integer or out of range"),
            ("PKCLUSTER SLOTSSLAVEOF h 1 1 2 3", "ERR syntax error"),
            ("PKCLUSTER ADDTABLE x 1", "ERR syntax error"),
            ("PKCLUSTER INFO slot x1:2", "ERR Invalid Argument"),
        ] {
            assert_eq!(sharded().run(call), format!("-{error}"), "{call}");
        }
        for (call, error) in [
            ("PKCLUSTER INFO slot", "ERR PkClusterInfo only support on sharding mode"),
            ("PKCLUSTER DELSLOTS 1", "ERR PkClusterAddSlots/PkClusterDelSlots only support on sharding mode"),
            ("PKCLUSTER SLOTSSLAVEOF no one 1", "ERR PkClusterSlotSync only support on sharding mode"),
            ("PKCLUSTER ADDTABLE 1 1", "ERR PkClusterTable Cmd only support on sharding mode"),
        ] {
            assert_eq!(Bench::new().run(call), format!("-{error}"), "{call}");
        }
    }

    #[test]
    fn tables_are_shown_in_lines_that_managers_count() {
        let bench = sharded();
        let assigned = bench.node.map.assigned().expect("it is in sharding mode");
        let rates = TableRates { commands: 9, writes: 4, qps: 3, write_qps: 1 };
        let by_core = vec![vec![(TableId(0), rates)], vec![(TableId(0), rates)]];
        assert_eq!(
            tables_shown(assigned, by_core.clone(), None),
            "table_id: 0\r\n  partition_num: 1024\r\n  total_commands_processed:18\r\n  \
             total_write_commands_processed:8\r\n  qps: 6\r\n  write_qps: 2\r\n  read_qps: 4\r\n"
        );
        assert_eq!(tables_shown(assigned, by_core, Some(TableId(0))).lines().count(), 5);
    }
}
