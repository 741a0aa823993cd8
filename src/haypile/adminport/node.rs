//! The figures of this node for the console. They contain no keys or values, because the admin port has no login.

use super::disks::{self, DiskFigures};
use super::metrics::{Facts, memory_used};
use super::{Cores, damage, recent::Recent};
use haypile_base::metrics::micros::Micros;
use haypile_base::metrics::slow::SlowEntry;
use haypile_base::metrics::{CoreReport, CoreStats};
use haypile_base::slot::TableId;
use haypile_engine::scheduler::damage::DamageReport;
use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse};
use haypile_frontend::admin::process;
use haypile_replication::archive::status::Archived;
use haypile_replication::protocol::status::{PrimaryLinkStatus, ReplicaStatus, Status};
use haypile_storage::checkpoint::status::LastSave;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// Commands that are listed: those that took most time in all, and the last slow ones.
const BUSIEST: usize = 8;
const SLOWEST: usize = 8;
/// The slow commands are chosen among this many of each core. A core copies them, and its slow log may have any length.
const SLOW_ASKED: usize = 256;
/// Sizes of tables are looked up again after this time.
const SIZES_LAST: Duration = Duration::from_secs(10);

/// A table, its keys, and the bytes of its files.
type Size = (TableId, u64, u64);

/// What the node does now.
pub struct Node {
    pub total: CoreStats,
    pub status: Status,
    pub saved: LastSave,
    pub archived: Archived,
    pub disks: Vec<DiskFigures>,
    pub damage: DamageReport,
    reports: Vec<CoreReport>,
    slow: Vec<SlowEntry>,
    sizes: Vec<Size>,
}

/// What is remembered from one request to the next.
#[derive(Default)]
pub struct PreviousSample {
    recent: Recent,
    sizes: Option<(Instant, Vec<Size>)>,
}

impl Node {
    /// # Errors
    /// Which cores do not answer.
    pub fn ask(cores: &mut Cores, facts: &Facts, before: &mut PreviousSample) -> Result<Node, String> {
        let reports = cores.reports(CoreRequest::Report)?;
        let slow = |tell| if let CoreResponse::Slow(entries) = tell { entries } else { Vec::new() };
        let slow = cores.ask(&CoreRequest::Slow { count: SLOW_ASKED })?.into_iter().flat_map(slow);
        let mut slow: Vec<SlowEntry> = slow.filter(|entry| !is_of_nodes(&name(entry))).collect();
        slow.sort_by_key(|entry| std::cmp::Reverse(entry.id));
        slow.truncate(SLOWEST);
        let mut total = CoreStats::default();
        reports.iter().for_each(|report| total.add(&report.stats));
        let sizes = sizes(cores, before)?;
        // Each in a statement of its own, whose end frees the lock: cores and the replication thread take these locks, too.
        let saved = facts.saves.lock().clone();
        let archived = facts.archive.lock().clone();
        let (status, disks) = (facts.replication.snapshot(), disks::figures(&facts.disks, &reports));
        Ok(Node {
            total,
            status,
            saved,
            archived,
            disks,
            damage: facts.replication.damage(),
            reports,
            slow,
            sizes,
        })
    }

    pub fn json(&self, facts: &Facts, before: &mut PreviousSample, now_ms: u64, steady_ms: u64) -> Value {
        let (over, commands) = before.recent.since(&self.reports);
        let is_shown = |(name, times): &(String, Micros)| times.count() > 0 && !is_of_nodes(name);
        let mut busiest: Vec<_> = commands.into_iter().filter(is_shown).collect();
        busiest.sort_by_key(|(_, times)| std::cmp::Reverse(times.nanos()));
        let command = |(name, times): &(String, Micros)| {
            let at = |quantile| times.at_quantile(quantile);
            json!({"name": name, "calls": times.count(), "p50_us": at(0.5), "p99_us": at(0.99), "max_us": times.max_us()})
        };
        let slow = |entry: &SlowEntry| {
            let ago_ms = now_ms.saturating_sub(entry.at_s * 1000);
            json!({"name": name(entry), "took_us": entry.micros, "where": entry.stage.name(), "ago_ms": ago_ms})
        };
        let size = |(table, keys, bytes): &Size| json!({"table": table.0, "keys": keys, "bytes": bytes});
        let used = memory_used(facts, &self.reports);
        let total = &self.total;
        json!({
            "version": env!("CARGO_PKG_VERSION"),
            "address": facts.address,
            "up_ms": now_ms.saturating_sub(facts.started_ms),
            "ops_per_second": total.ops_per_second,
            "clients": total.clients(),
            "cores": self.reports.iter().map(|core| core.stats.ops_per_second).collect::<Vec<_>>(),
            "latency": {"over_ms": over.map(|over| over.as_millis() as u64), "commands": busiest.iter().take(BUSIEST).map(command).collect::<Vec<_>>()},
            "slow": self.slow.iter().map(slow).collect::<Vec<_>>(),
            "memory": {
                "budget_bytes": facts.ledger.budget,
                "resident_bytes": process::resident_bytes(),
                "used": used.map(|(line, bytes)| json!({"name": line, "bytes": bytes})),
            },
            "data_bytes": total.sum(|shard| shard.files.live_bytes),
            "log_bytes": total.sum(|shard| shard.log_file_bytes),
            "disk_writes": process::DiskWrites::now().map(|written| {
                json!({"bytes": written.bytes, "amplification": written.amplification(total.input_bytes)})
            }),
            "disks": self.disks,
            "disks_activity": facts.disks.activity(),
            "tables": self.sizes.iter().map(size).collect::<Vec<_>>(),
            "follows": self.status.following.as_ref().map(|link| primary_link(link, steady_ms)),
            "followers": self.status.followers.iter().map(|of| replica(of, steady_ms)).collect::<Vec<_>>(),
            "damage": damage::json(&self.damage, now_ms),
            "backup": {
                "made": self.saved.count,
                "ago_ms": (self.saved.count > 0).then(|| now_ms.saturating_sub(self.saved.saved_s * 1000)),
                "error": self.saved.error,
                "under_way": facts.saves.is_under_way(),
            },
            "archive": self.archived.is_on.then(|| json!({
                "ago_ms": (self.archived.until_ms > 0).then(|| now_ms.saturating_sub(self.archived.until_ms)),
            })),
        })
    }
}

fn name(entry: &SlowEntry) -> String {
    entry.words.iter().next().map(String::from_utf8_lossy).unwrap_or_default().to_lowercase()
}

/// Whether only nodes send the command.
fn is_of_nodes(name: &str) -> bool {
    name.starts_with("haypile-")
}

/// The approximate size of each table, which is cached.
fn sizes(cores: &mut Cores, before: &mut PreviousSample) -> Result<Vec<Size>, String> {
    if let Some((at, sizes)) = &before.sizes
        && at.elapsed() < SIZES_LAST
    {
        return Ok(sizes.clone());
    }
    let mut sizes: Vec<Size> = Vec::new();
    for tell in cores.ask(&CoreRequest::TableSizes)? {
        let of_core = match tell {
            CoreResponse::TableSizes(of_core) => of_core,
            CoreResponse::Failed(why) => return Err(format!("{why}\n")),
            _ => unreachable!("a core answers with the variant its question calls for"),
        };
        for (table, keys, bytes) in of_core {
            match sizes.iter_mut().find(|(of, ..)| *of == table) {
                Some(sum) => (sum.1, sum.2) = (sum.1 + keys, sum.2 + bytes),
                None => sizes.push((table, keys, bytes)),
            }
        }
    }
    sizes.sort();
    before.sizes = Some((Instant::now(), sizes.clone()));
    Ok(sizes)
}

fn primary_link(link: &PrimaryLinkStatus, steady_ms: u64) -> Value {
    let heard = (link.last_heard_ms > 0).then(|| steady_ms.saturating_sub(link.last_heard_ms));
    json!({
        "address": format!("{}:{}", link.host, link.port),
        "state": link.link.word(),
        "behind": link.behind,
        "heard_ms": heard,
    })
}

fn replica(of: &ReplicaStatus, steady_ms: u64) -> Value {
    let state = match of.blocked {
        Some(_) => "blocked",
        None if of.online => "online",
        None => "copying",
    };
    json!({
        "address": format!("{}:{}", of.ip, of.port),
        "state": state,
        "behind": of.behind,
        "heard_ms": steady_ms.saturating_sub(of.acknowledged_ms),
    })
}
