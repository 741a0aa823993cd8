//! Formats the change between two snapshots as text for a terminal of 80 columns and any height. Pure.

use super::snapshot::{Parts, Slow, Snapshot};
use haypile_base::util::progress::size;
use std::fmt::Write;

/// Number of commands shown, the most called first.
const COMMANDS_SHOWN: usize = 12;

/// A title and its rows.
type Table = Vec<String>;

/// Two snapshots and the time between them.
pub struct Change<'a> {
    pub before: &'a Snapshot,
    pub now: &'a Snapshot,
    pub elapsed_s: f64,
}

/// Formats at most `height` lines, or more if the minimum of each table needs more.
pub fn draw(address: &str, change: &Change<'_>, slow: &[Slow], height: usize) -> String {
    let head = head(address, change);
    let mut tables = [cores(change), shards(change), commands(change), slow_commands(change.now, slow)];
    // Each table has an empty line before it.
    let lines_left = height.saturating_sub(head.len() + tables.len());
    fit(&mut tables, lines_left);
    let mut text = head.join("\n") + "\n";
    for table in tables.iter().filter(|table| !table.is_empty()) {
        write!(text, "\n{}\n", table.join("\n")).expect("a string takes everything");
    }
    text
}

/// Shortens the longest table row by row until all fit, and says in its last line how many rows are hidden.
fn fit(tables: &mut [Table], height: usize) {
    let lengths: Vec<usize> = tables.iter().map(Vec::len).collect();
    while tables.iter().map(Vec::len).sum::<usize>() > height {
        let longest = tables.iter_mut().max_by_key(|table| table.len());
        let Some(table) = longest.filter(|table| table.len() > 2) else { return };
        table.pop();
    }
    for (table, length) in tables.iter_mut().zip(lengths) {
        let hidden = length - table.len();
        if let Some(last) = table.last_mut().filter(|_| hidden > 0) {
            *last = format!("{:>5} more", hidden + 1);
        }
    }
}

fn head(address: &str, change: &Change<'_>) -> Vec<String> {
    let now = change.now;
    let rate = |name: &str| change.rate(|look| look.number(name));
    let cpu = change.rate(|look| look.number("used_cpu_user") + look.number("used_cpu_sys"));
    vec![
        format!(
            "haypile {} at {address}, up {}, {} cores, {} shards",
            now.text("haypile_version"),
            duration(now.number("uptime_in_seconds")),
            now.cores.len(),
            now.shards.len()
        ),
        format!(
            "{} commands/s, {} hops/s, {} errors/s, {}/s in, {}/s out",
            count(rate("total_commands_processed")),
            count(rate("hops")),
            count(rate("total_error_replies")),
            size(rate("total_net_input_bytes")),
            size(rate("total_net_output_bytes")),
        ),
        format!(
            "{} clients, {} in RAM, budget {}, CPU {:.0} %, log synced {}/s",
            count(now.number("connected_clients")),
            size(now.number("used_memory_rss")),
            size(now.number("maxmemory")),
            100.0 * cpu,
            count(rate("log_syncs"))
        ),
    ]
}

fn cores(change: &Change<'_>) -> Table {
    let mut table = vec![format!(
        "{:>5}{:>12}{:>10}{:>10}{:>10}{:>12}{:>9}",
        "CORE", "commands/s", "hops/s", "turns/s", "cold/s", "worst turn", "clients"
    )];
    for (at, (now, before)) in change.now.cores.iter().zip(&change.before.cores).enumerate() {
        let per_s = |name: &str| count(difference(before, now, name) / change.elapsed_s);
        table.push(format!(
            "{at:>5}{:>12}{:>10}{:>10}{:>10}{:>12}{:>9}",
            per_s("commands"),
            per_s("hops"),
            per_s("turns"),
            per_s("cold_reads"),
            micros(now.get("turn_max_us")),
            count(now.get("connections"))
        ));
    }
    table
}

fn shards(change: &Change<'_>) -> Table {
    let mut table = vec![format!(
        "{:>5}{:>5}{:>9}{:>6}{:>8}{:>9}{:>7}{:>6}{:>3}{:>8}{:>7}{:>6}",
        "SHARD",
        "core",
        "keys",
        "log/s",
        "syncs/s",
        "unsynced",
        "memory",
        "files",
        "L0",
        "compact",
        "paced",
        "gated"
    )];
    for (at, (now, before)) in change.now.shards.iter().zip(&change.before.shards).enumerate() {
        let per_s = |name: &str| difference(before, now, name) / change.elapsed_s;
        let paced = match now.get("paced_at") {
            0.0 => "-".to_owned(),
            rate => count(rate),
        };
        table.push(format!(
            "{at:>5}{:>5}{:>9}{:>6}{:>8}{:>9}{:>7}{:>6}{:>3}{:>8}{paced:>7}{:>6}",
            now.get("core"),
            count(now.get("keys")),
            short_size(per_s("log_bytes")),
            count(per_s("log_syncs")),
            count(now.get("written_lsn") - now.get("durable_lsn")),
            short_size(now.get("memtable_bytes")),
            short_size(now.get("file_bytes")),
            count(now.get("level0_files")),
            short_size(now.get("pending_compaction_bytes")),
            count(now.get("gated"))
        ));
    }
    table
}

fn commands(change: &Change<'_>) -> Table {
    let none = Default::default();
    let mut commands: Vec<_> = change
        .now
        .commands
        .iter()
        .map(|(name, command)| {
            let before = &change.before.commands.get(name).unwrap_or(&none).stat;
            let calls = difference(before, &command.stat, "calls");
            let micros = difference(before, &command.stat, "usec") / calls.max(1.0);
            (calls / change.elapsed_s, micros, name, command)
        })
        .collect();
    commands.sort_by(|a, b| b.0.total_cmp(&a.0));
    let mut table = vec![format!(
        "{:<16}{:>8}{:>9}{:>17}{:>9}{:>9}{:>8}",
        "COMMAND", "calls/s", "mean", "since start: p50", "p99", "p99.9", "failed"
    )];
    table.extend(commands.into_iter().take(COMMANDS_SHOWN).map(|(calls, mean, name, command)| {
        format!(
            "{name:<16.15}{:>8}{:>9}{:>17}{:>9}{:>9}{:>8}",
            count(calls),
            micros(mean),
            micros(command.latency.get("p50")),
            micros(command.latency.get("p99")),
            micros(command.latency.get("p99.9")),
            count(command.stat.get("failed_calls"))
        )
    }));
    table
}

/// Empty when nothing was slow.
fn slow_commands(now: &Snapshot, slow: &[Slow]) -> Table {
    if slow.is_empty() {
        return Table::new();
    }
    let now_s = now.number("server_time_usec") / 1e6;
    let title = format!("{:<6}{:>7}{:>10}  {:<8}{:<22}COMMAND", "SLOW", "ago", "took", "stage", "client");
    let row = |entry: &Slow| {
        let ago = duration((now_s - entry.at_s as f64).max(0.0));
        let command: String = entry.command.chars().take(60).collect();
        format!(
            "{:<6}{ago:>7}{:>10}  {:<8}{:<22}{command}",
            entry.id,
            micros(entry.micros as f64),
            entry.stage,
            entry.addr
        )
    };
    std::iter::once(title).chain(slow.iter().map(row)).collect()
}

impl Change<'_> {
    /// Increase of a counter per second.
    fn rate(&self, figure: impl Fn(&Snapshot) -> f64) -> f64 {
        ((figure(self.now) - figure(self.before)) / self.elapsed_s).max(0.0)
    }
}

/// Never negative, although CONFIG RESETSTAT resets counters.
fn difference(before: &Parts, now: &Parts, name: &str) -> f64 {
    (now.get(name) - before.get(name)).max(0.0)
}

pub(super) fn count(number: f64) -> String {
    match number {
        0.0..10_000.0 => format!("{number:.0}"),
        10_000.0..10_000_000.0 => format!("{:.1}k", number / 1e3),
        _ => format!("{:.1}M", number / 1e6),
    }
}

/// A size for a narrow column, such as `12M` or `1.2G`.
fn short_size(bytes: f64) -> String {
    let (mut size, mut units) = (bytes, ["", "K", "M", "G", "T"].into_iter());
    let mut unit = units.next().unwrap_or_default();
    while size >= 1000.0
        && let Some(next) = units.next()
    {
        (size, unit) = (size / 1024.0, next);
    }
    let decimals = usize::from(size < 10.0 && !unit.is_empty());
    format!("{size:.decimals$}{unit}")
}

pub(super) fn micros(micros: f64) -> String {
    match micros {
        0.0..10_000.0 => format!("{micros:.0} us"),
        10_000.0..1_000_000.0 => format!("{:.1} ms", micros / 1e3),
        _ => format!("{:.1} s", micros / 1e6),
    }
}

fn duration(seconds: f64) -> String {
    let seconds = seconds as u64;
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m{}s", seconds / 60, seconds % 60),
        3600..86_400 => format!("{}h{}m", seconds / 3600, seconds / 60 % 60),
        _ => format!("{}d{}h", seconds / 86_400, seconds / 3600 % 24),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn look(commands: u64, calls: u64) -> Snapshot {
        Snapshot::parse(&format!(
            "# Server\r\nhaypile_version:0.1.0\r\nuptime_in_seconds:3725\r\nserver_time_usec:1700000010000000\r\n\
             connected_clients:5\r\ntotal_commands_processed:{commands}\r\nhops:0\r\n\
             core0:commands={commands},hops=0,turns=50,turn_max_us=12000,cold_reads=0,connections=5\r\n\
             shard0:core=0,keys=12000,log_bytes={commands},written_lsn=9,durable_lsn=7,paced_at=0,gated=0\r\n\
             cmdstat_get:calls={calls},usec={calls},usec_per_call=1.00,rejected_calls=0,failed_calls=2\r\n\
             cmdstat_set:calls=1,usec=900,usec_per_call=900,rejected_calls=0,failed_calls=0\r\n\
             latency_percentiles_usec_get:p50=1.000,p99=20.000,p99.9=30000.000\r\n"
        ))
    }

    #[test]
    fn rates_are_those_between_two_looks() {
        let slow = Slow {
            id: 3,
            at_s: 1_700_000_000,
            micros: 15_000,
            stage: "wait".into(),
            addr: "127.0.0.1:5".into(),
            command: "GET k".into(),
        };
        let change = Change { before: &look(1_000, 10), now: &look(41_000, 30), elapsed_s: 2.0 };
        let text = draw("here:1", &change, &[slow], usize::MAX);
        let words = |head: &str| -> Vec<String> {
            let line = text.lines().find(|line| line.trim_start().starts_with(head));
            line.unwrap_or_else(|| panic!("{head}: {text}")).split_whitespace().map(str::to_owned).collect()
        };
        assert!(
            text.starts_with("haypile 0.1.0 at here:1, up 1h2m, 1 cores, 1 shards\n20.0k commands/s"),
            "{text}"
        );
        assert_eq!(words("0       20.0k")[..], ["0", "20.0k", "0", "0", "0", "12.0", "ms", "5"]);
        assert_eq!(words("get")[..6], ["get", "10", "1", "us", "1", "us"]);
        assert_eq!(words("3 ")[1..5], ["10s", "15.0", "ms", "wait"]);
        assert!(words("0    0")[2] == "12.0k", "{text}");
    }

    #[test]
    fn a_small_terminal_gets_a_part_of_every_table_and_no_line_too_long() {
        let mut info = String::new();
        for at in 0..64 {
            writeln!(info, "core{at}:commands=123456789,turn_max_us=999949,connections=9999").unwrap();
            writeln!(
                info,
                "shard{at}:core=63,keys=9999999999,log_bytes=1047000000,log_syncs=9999,written_lsn=9999999,\
                 memtable_bytes=1047000000,file_bytes=1047000000000,level0_files=20,\
                 pending_compaction_bytes=999999999,paced_at=99999,gated=9999"
            )
            .unwrap();
            writeln!(info, "cmdstat_c{at}:calls=9999999,usec=999999999999,failed_calls=9999999").unwrap();
            writeln!(info, "latency_percentiles_usec_c{at}:p50=999949,p99=999949,p99.9=999949").unwrap();
        }
        let (before, now) = (Snapshot::parse(&info.replace('9', "0")), Snapshot::parse(&info));
        let change = Change { before: &before, now: &now, elapsed_s: 1.0 };
        let text = draw("here:1", &change, &[], 23);
        assert!(text.lines().count() <= 23 && text.contains("   61 more"), "{text}");
        for title in ["CORE", "SHARD", "COMMAND"] {
            let rows = text.lines().skip_while(|line| !line.trim_start().starts_with(title)).skip(1);
            assert!(rows.take_while(|line| !line.is_empty()).count() >= 4, "{text}");
        }
        assert!(text.lines().all(|line| line.len() < 80), "{text}");
        let columns = text.lines().find(|line| line.starts_with("    0   63")).unwrap();
        assert_eq!(columns.split_whitespace().count(), 12, "none touch: {columns}");
    }

    #[test]
    fn a_server_that_says_little_is_no_panic() {
        let (before, now) = (Snapshot::parse(""), Snapshot::parse("core99999999:a=1\r\nfoo"));
        let text = draw("x", &Change { before: &before, now: &now, elapsed_s: 1.0 }, &[], usize::MAX);
        assert!(text.contains("haypile ? at x"));
    }
}
