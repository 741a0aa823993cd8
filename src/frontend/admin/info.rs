//! INFO: selects the sections, requests the figures from the cores, and combines their responses.
//!
//! The lines are written in `info/sections.rs`, `info/disks.rs` and `info/replication.rs`. Nothing here waits for a disk or
//! counts keys.

mod damage;
mod disks;
mod figures;
mod replication;
mod sections;

use super::{request_stats, row, summed};
use crate::request::node::Node;
use crate::request::{Answer, Ctx, FrontCommand, cores};
use figures::{Figures, Tables};
use haypile_base::error::ClientError;
use haypile_base::metrics::CoreStats;
use haypile_base::metrics::commands::CommandStats;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_base::util::locked;
use haypile_commands::command::Group::Server;
use haypile_commands::command::flag::{DANGEROUS, LOADING, STALE};
use haypile_engine::scheduler::messages::TableKeys;
use std::collections::BTreeMap;

pub const COMMANDS: &[FrontCommand] = &[row(Server, "info", -1, LOADING | STALE | DANGEROUS, info).docs(
    "1.0.0",
    "O(cores)",
    "Answers facts and counters of the server",
)];

fn info(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    if args.len() >= 3 && args.is(1, "keyspace") && args.is(2, "1") {
        return Ok(count_keys(ctx));
    }
    let wanted = sections::wanted(args);
    if wanted.iter().any(|section| sections::NEED_COMMANDS.contains(section)) {
        return Ok(cores::command_stats()
            .then(|ctx, all| request_figures(ctx, wanted, summed(&all, CommandStats::add))));
    }
    request_figures(ctx, wanted, CommandStats::default())
}

fn request_figures(
    ctx: &mut Ctx<'_>,
    wanted: Vec<&'static str>,
    commands: CommandStats,
) -> Result<Answer, ClientError> {
    if wanted.is_empty() {
        return Ok(Reply::Verbatim(bytes::Bytes::new()).into());
    }
    if !wanted.contains(&"keyspace") {
        return Ok(with_stats(ctx, Tables::new(), commands, wanted));
    }
    Ok(cores::keyspace().then(move |ctx, shares| {
        let tables = merged(shares);
        if wanted.len() == 1 {
            let text = sections::keyspace(&tables, &locked(&ctx.node.key_count));
            return Ok(Reply::Verbatim(text.into()).into());
        }
        Ok(with_stats(ctx, tables, commands, wanted))
    }))
}

fn with_stats(ctx: &Ctx<'_>, tables: Tables, commands: CommandStats, wanted: Vec<&'static str>) -> Answer {
    // Other nodes ask for this section alone to check this node's identity, so it must not wait for a core
    // that is stuck on its disk.
    let needs_no_core = wanted == ["server"];
    let text = move |ctx: &Ctx<'_>, total: &CoreStats, cores: &[CoreStats]| {
        let (tables, commands, wanted) = (&tables, &commands, &wanted);
        let counted = &locked(&ctx.node.key_count).clone();
        let figures = Figures { node: ctx.node, total, cores, tables, counted, commands, wanted };
        Reply::Verbatim(sections::text(&figures).into())
    };
    if needs_no_core { text(ctx, &CoreStats::default(), &[]).into() } else { request_stats(text) }
}

/// Sums the cores' counts by table, or by table and type.
fn merged<K: Ord>(shares: Vec<Vec<(K, TableKeys)>>) -> BTreeMap<K, TableKeys> {
    let mut sums: BTreeMap<K, TableKeys> = BTreeMap::new();
    for (of, share) in shares.into_iter().flatten() {
        let sum = sums.entry(of).or_default();
        sum.keys += share.keys;
        sum.expires += share.expires;
        sum.expired += share.expired;
    }
    sums
}

/// `INFO keyspace 1`, as in Pika: answers with the last exact count and starts another one in the background,
/// unless one is running. Pika can count some databases only (`INFO keyspace 1 db0`); here it is always all.
fn count_keys(ctx: &mut Ctx<'_>) -> Answer {
    let mut count = locked(&ctx.node.key_count);
    let tables = merged(vec![count.keys.iter().map(|((table, _), keys)| (*table, *keys)).collect()]);
    let reply = Reply::Verbatim(sections::keyspace(&tables, &count).into());
    if count.running {
        return reply.into();
    }
    count.running = true;
    (count.started_ms, count.started_monotonic_ms) = (ctx.now_ms, ctx.node.monotonic_ms);
    let (request, read) = cores::count_keys().into_parts();
    let later = move |node: &mut Node, _, responses| {
        let mut count = locked(&node.key_count);
        count.running = false;
        // After a failure, which the core has logged, the last result stays.
        if let Ok(shares) = read(responses) {
            count.duration_ms = Some(node.monotonic_ms.saturating_sub(count.started_monotonic_ms));
            count.keys = merged(shares);
        }
    };
    Answer::Background(reply, request, Box::new(later))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;
    use haypile_base::slot::TableId;
    use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse};
    use haypile_storage::store::row::Kind;

    fn respond(request: &CoreRequest) -> Vec<CoreResponse> {
        let one = |keys, expires| TableKeys { keys, expires, expired: 0 };
        match request {
            CoreRequest::Stats => {
                let stats = |commands| {
                    CoreResponse::Stats(Box::new(CoreStats { commands, hops: 1, ..CoreStats::default() }))
                };
                vec![stats(30), stats(12)]
            }
            CoreRequest::Report => {
                let mut report = haypile_base::metrics::CoreReport::default();
                report.commands.ran(["get", ""], 1_500, false);
                report.commands.ran(["get", ""], 2_500, true);
                report.commands.ran(["config", "get"], 1_000, false);
                report.commands.ran(["config", "set"], 1_000, false);
                vec![CoreResponse::Report(Box::default()), CoreResponse::Report(Box::new(report))]
            }
            CoreRequest::Keyspace => vec![
                CoreResponse::Keyspace(vec![(TableId(3), one(1, 0)), (TableId(0), one(5, 2))]),
                CoreResponse::Keyspace(vec![(TableId(0), one(7, 1)), (TableId(2), one(0, 0))]),
            ],
            CoreRequest::CountKeys => vec![
                CoreResponse::CountedKeys(vec![((TableId(0), Kind::String), one(5, 2))]),
                CoreResponse::CountedKeys(vec![
                    ((TableId(0), Kind::String), TableKeys { keys: 7, expires: 1, expired: 4 }),
                    ((TableId(0), Kind::SortedSet), one(2, 0)),
                ]),
            ],
            _ => panic!("INFO asks for figures only"),
        }
    }

    #[test]
    fn sections_are_chosen_as_in_redis() {
        let mut bench = Bench::new();
        let mut titles = |call: &str| -> String {
            let text = bench.run_with(call, respond);
            let text = text.strip_prefix("txt:").expect("a verbatim string").to_string();
            assert!(text.is_empty() || text.ends_with("\r\n"), "{call}");
            text.lines()
                .filter(|line| line.starts_with('#') && !line.contains(':'))
                .map(|line| &line[2..])
                .collect::<Vec<_>>()
                .join(" ")
        };
        let default = "Server Data Clients Memory Persistence Stats Replication CPU Hotkeys Modules Errorstats Cluster \
                       Haypile Keyspace";
        let all = "Server Data Clients Memory Persistence Stats Replication CPU Hotkeys Modules Commandstats Command_Exec_Count Errorstats Latencystats \
                   Cluster Haypile Keyspace";
        for (call, expected) in [
            ("INFO", default),
            ("INFO default", default),
            ("INFO all", all),
            ("INFO everything", all),
            ("INFO latencystats commandstats", "Commandstats Latencystats"),
            ("INFO CPU", "CPU"),
            ("INFO keyspace cpu", "CPU Keyspace"),
            ("INFO keyspace", "Keyspace"),
            ("INFO keyspace keyspace", "Keyspace"),
            ("INFO foo bar", ""),
            ("INFO foo stats", "Stats"),
        ] {
            assert_eq!(titles(call), expected, "{call}");
        }
    }

    #[test]
    fn figures_of_all_cores_are_put_together() {
        let mut bench = Bench::new();
        bench.node.monotonic_ms = bench.node.started_ms + 60_000;
        let text = bench.run_with("INFO", respond);
        for line in [
            "redis_version:7.4.0",
            "redis_mode:standalone",
            "tcp_port:9221",
            "uptime_in_seconds:60",
            "maxmemory_policy:noeviction",
            "aof_enabled:1",
            "rdb_last_save_time:1700000000",
            "total_commands_processed:42",
            "role:master",
            "connected_slaves:0",
            "cluster_enabled:0",
            "hops:2",
            "db0:keys=12,expires=3,avg_ttl=0",
            "db3:keys=1,expires=0,avg_ttl=0",
        ] {
            assert!(text.contains(&format!("\r\n{line}\r\n")), "{line} in {text}");
        }
        assert!(!text.contains("db2:"), "an empty database is not listed");
        assert_eq!(text.matches("\r\ndb0:").count(), 1, "{text}");
        assert!(text.contains("\r\n\r\n# Clients\r\n"), "sections are apart");
        assert!(text.contains("core1:commands=12,"), "{text}");
    }

    #[test]
    fn commands_are_reported_as_in_redis() {
        let text = Bench::new().run_with("INFO commandstats latencystats command_exec_count", respond);
        let calls = "cmdstat_get:calls=2,usec=4,usec_per_call=2.00,rejected_calls=0,failed_calls=1";
        assert!(text.contains(&format!("\r\n{calls}\r\n")), "{text}");
        assert!(text.contains("\r\ncmdstat_config|get:calls=1,"), "{text}");
        assert!(text.contains("latency_percentiles_usec_get:p50=2.000,p99=3.000,p99.9=3.000"), "{text}");
        assert!(text.contains("latency_percentiles_usec_config|set:p50=1.000,"), "{text}");
        assert!(text.contains("# Command_Exec_Count\r\nCONFIG:2\r\nGET:2\r\n"), "{text}");
    }

    #[test]
    fn keys_are_counted_in_the_background_and_reported_later() {
        let mut bench = Bench::new();
        let answer = bench.answer("INFO keyspace 1 db0");
        let Ok(Answer::Background(Reply::Verbatim(text), CoreRequest::CountKeys, later)) = answer else {
            panic!("answered at once")
        };
        assert_eq!(text, "# Keyspace\r\n# Time:1970-01-01 00:00:00\r\n# Duration: In Waiting\r\n");
        let text = bench.run("INFO keyspace 1");
        assert!(text.ends_with("# Time:2023-11-14 22:14:20\r\n# Duration: In Processing\r\n"), "{text}");
        bench.node.monotonic_ms += 3_700;
        later(&mut bench.node, bench.now_ms, respond(&CoreRequest::CountKeys));
        let found = "# Time:2023-11-14 22:14:20\r\n# Duration: 3s\r\n\
                     # Keys:db0 Strings_keys=12, expires=3, invalid_keys=4\r\n\
                     # Keys:db0 Zsets_keys=2, expires=0, invalid_keys=0\r\n";
        assert!(bench.run_with("INFO", respond).ends_with(found), "after Redis's lines");
        let Ok(Answer::Background(reply, _, later)) = bench.answer("INFO keyspace 1") else {
            panic!("it counts again")
        };
        let text = haypile_base::resp::testing::show(&reply);
        assert_eq!(text, format!("txt:# Keyspace\r\ndb0:keys=14,expires=3,avg_ttl=0\r\n{found}"));
        assert!(bench.run("INFO keyspace 1").contains("In Processing"), "another one has begun");
        later(&mut bench.node, bench.now_ms, vec![CoreResponse::Failed("disk".into())]);
        let count = locked(&bench.node.key_count);
        assert!(!count.running && count.keys.len() == 2, "the last result stays");
        assert!(sections::keyspace(&Tables::new(), &count).contains("# Duration: 3s\r\n"));
    }
}
