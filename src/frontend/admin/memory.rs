//! MEMORY: where the memory is. MEMORY USAGE is about a key, and is in `command/memory.rs` of
//! `haypile-commands`.

use super::{Sub, help, process, request_stats, row, run_subcommand, spec};
use crate::request::{Ctx, FrontCommand};
use haypile_base::config::memory_bytes;
use haypile_base::error::ClientError;
use haypile_base::limits::MemoryBudget;
use haypile_base::metrics::CoreStats;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_commands::command::Group::Server;
use haypile_commands::command::Spec;
use haypile_commands::command::flag::{LOADING, NOSCRIPT, STALE};
use haypile_commands::command::memory::USAGE;
use std::fmt::Write;

pub const COMMANDS: &[FrontCommand] =
    &[row(Server, "memory", -2, 0, |ctx, args| run_subcommand(SUBS, ctx, args))
        .with_subcommands(SUBCOMMANDS)
        .docs("4.0.0", "Depends on subcommand.", "Commands about memory")];

const SUBCOMMANDS: &[Spec] = &[
    spec(Server, "doctor", 2, NOSCRIPT, "4.0.0", "O(cores)", "Says in words what memory is short"),
    spec(Server, "help", 2, LOADING | STALE, "4.0.0", "O(1)", "Prints this help"),
    spec(Server, "stats", 2, NOSCRIPT, "4.0.0", "O(cores)", "Answers where the memory is"),
    USAGE,
];

pub(super) const SUBS: &[Sub] = &[
    ("doctor", |_, _| Ok(request_stats(|ctx, total, _| doctor(ctx, total)))),
    ("help", help),
    ("stats", |_, _| Ok(request_stats(|ctx, total, _| figures(ctx, total)))),
    ("usage", |_: &mut Ctx<'_>, _: &Args<'_>| Err(ClientError::SYNTAX)),
];

/// The lines of the memory budget whose use the cores count, bytes.
fn used(total: &CoreStats) -> [(&'static str, u64); 4] {
    [
        ("memtables", total.sum(|shard| shard.files.memtable_bytes)),
        ("hot_cache", total.sum(|shard| shard.hot_cache_bytes)),
        ("query_buffers", total.query_buffer_bytes),
        ("output_buffers", total.output_buffer_bytes),
    ]
}

/// The memory that the process uses, bytes.
pub struct Used {
    pub total: u64,
    /// The part that holds data: RocksDB's block cache with its memtables, and the hot caches.
    pub dataset: u64,
}

impl Used {
    pub fn now(total: &CoreStats) -> Used {
        let used_bytes = process::used_bytes();
        let blocks = total.shards.iter().map(|shard| shard.files.block_cache_bytes).max().unwrap_or(0);
        let dataset = blocks + total.sum(|shard| shard.hot_cache_bytes);
        Used { total: used_bytes, dataset: dataset.min(used_bytes) }
    }

    pub fn overhead(&self) -> u64 {
        self.total - self.dataset
    }
}

/// Redis's fields as far as they have a meaning here, then the lines of the budget.
fn figures(ctx: &Ctx<'_>, total: &CoreStats) -> Reply {
    let mut pairs = Vec::new();
    let mut add = |name: &str, bytes: u64| {
        pairs.push((Reply::bulk(name.to_owned()), Reply::Int(bytes as i64)));
    };
    let (heap, used_now) = (process::heap(), Used::now(total));
    add("peak.allocated", process::peak_bytes().unwrap_or(0));
    add("total.allocated", used_now.total);
    add("startup.allocated", ctx.node.startup_bytes);
    add("replication.backlog", 0);
    add("clients.slaves", 0);
    add("clients.normal", total.query_buffer_bytes + total.output_buffer_bytes);
    add("aof.buffer", 0);
    let keys = total.sum(|shard| shard.keys);
    add("keys.count", keys);
    add("overhead.total", used_now.overhead());
    add("dataset.bytes", used_now.dataset);
    add("allocator.allocated", heap.allocated_bytes);
    add("allocator.active", heap.active_bytes);
    add("allocator.resident", heap.resident_bytes);
    add("budget.total", ctx.node.config.memory_budget);
    for (line, limit) in memory_budget(ctx).lines() {
        add(&format!("budget.{line}"), limit);
    }
    for (line, bytes) in used(total) {
        add(&format!("used.{line}"), bytes);
    }
    Reply::Map(pairs)
}

fn memory_budget(ctx: &Ctx<'_>) -> MemoryBudget {
    let shards = ctx.node.map.shards().count() as u16;
    MemoryBudget::from_budget(ctx.node.config.memory_budget, ctx.node.cores, shards)
        .expect("the start has divided the same budget")
}

/// A line of the budget that is fuller than this is reported.
const FULL_PERCENT: u64 = 90;

fn doctor(ctx: &Ctx<'_>, total: &CoreStats) -> Reply {
    let mut text = String::new();
    let mut say =
        |line: std::fmt::Arguments<'_>| writeln!(text, "{line}").expect("a string takes everything");
    let budget = ctx.node.config.memory_budget;
    let resident = process::resident_bytes().unwrap_or(0);
    if resident > budget + budget / 5 {
        say(format_args!(
            "The process holds {} MiB, more than 1.2 times its budget of {} MiB: something is not counted.",
            resident >> 20,
            budget >> 20
        ));
    }
    if budget > memory_bytes() / 4 * 3 {
        say(format_args!(
            "The budget is more than three quarters of the memory there is: files need some to be cached."
        ));
    }
    let lines = memory_budget(ctx).lines();
    for (line, bytes) in used(total) {
        let limit = lines.iter().find(|(name, _)| *name == line).map_or(u64::MAX, |(_, limit)| *limit);
        // A cache is meant to be full.
        if line != "hot_cache" && bytes > limit / 100 * FULL_PERCENT {
            say(format_args!("{line} hold {} of {} MiB.", bytes >> 20, limit >> 20));
        }
    }
    let (hits, cold) = (total.keyspace_hits + total.keyspace_misses, total.cold_reads);
    if hits > 0 && cold * 10 > hits {
        say(format_args!(
            "{cold} of {hits} look-ups waited for the disk: what is read does not fit into memory."
        ));
    }
    if text.is_empty() {
        text =
            format!("Nothing is short: {} MiB held, the budget is {} MiB.\n", resident >> 20, budget >> 20);
    }
    Reply::Verbatim(text.into())
}
