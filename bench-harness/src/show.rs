//! Presents results as text: tables, JSON, HdrHistogram's log format.

use crate::outcome::{Compared, Latency, Outcome, Ratio, Results, Side, median};
use crate::run::NamedRun;
use hdrhistogram::serialization::V2Serializer;
use hdrhistogram::serialization::interval_log::{IntervalLogWriterBuilder, Tag};
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::time::{Duration, SystemTime};

/// A comparison warns about rounds in which other processes used more of the machine than this.
pub const FOREIGN_CPU_MAX: f64 = 0.05;

/// The columns of the table of runs, and of a comparison's.
pub const RUN: [&str; 10] =
    ["test", "ops/s", "mean ms", "p50", "p95", "p99", "p99.9", "max", "errors", "client us"];
pub const COMPARISON: [&str; 9] =
    ["", "server us/op", "bytes/op", "ops/s", "p50 ms", "p99", "p99.9", "CPU ratio (range)", "throughput"];

/// A row of a table, and what is to be said of it.
pub struct Row {
    pub cells: Vec<String>,
    pub notes: Vec<String>,
}

/// The header of the table of runs.
pub fn head() -> String {
    run_line(RUN)
}

fn run_line(cells: impl IntoIterator<Item: AsRef<str>>) -> String {
    let widths = [18, 10, 9, 9, 9, 9, 9, 9, 7, 10];
    let cell = |(at, (cell, width)): (usize, (_, usize))| match (at, AsRef::<str>::as_ref(&cell)) {
        (0, name) => format!("{name:<width$}"),
        (_, figure) => format!("{figure:>width$}"),
    };
    cells.into_iter().zip(widths).enumerate().map(cell).collect::<Vec<_>>().join(" ")
}

/// The table's lines for one run.
pub fn lines(outcome: &Outcome) -> String {
    let rows = rows(outcome);
    let notes = rows.iter().flat_map(|row| &row.notes).map(|note| format!("  {note}"));
    rows.iter().map(|row| run_line(&row.cells)).chain(notes).collect::<Vec<_>>().join("\n")
}

/// The table's rows for one run.
pub fn rows(outcome: &Outcome) -> Vec<Row> {
    let mut cells = cells(&outcome.test, outcome.throughput(), &outcome.latency);
    cells.extend([outcome.errors.to_string(), format!("{:.2}", outcome.client_cpu_us)]);
    let first_error = outcome.first_error.iter().map(|error| format!("first error: {error}"));
    let mut notes: Vec<String> = first_error.collect();
    if outcome.unanswered > 0 {
        notes.push(format!("{} replies never came", outcome.unanswered));
    }
    if outcome.operations == 0 {
        notes.push("nothing was measured: it ended before the warm-up did".to_owned());
    }
    let parts = outcome.by_operation.iter().map(|part| {
        let throughput = part.operations as f64 / outcome.seconds.max(1e-9);
        Row { cells: self::cells(&format!("  {}", part.name), throughput, &part.latency), notes: Vec::new() }
    });
    [Row { cells, notes }].into_iter().chain(parts).collect()
}

fn cells(name: &str, throughput: f64, latency: &Latency) -> Vec<String> {
    let Latency { p50_us, p95_us, p99_us, p999_us, max_us, .. } = *latency;
    let us = [p50_us, p95_us, p99_us, p999_us, max_us].map(|us| us as f64);
    let ms = [latency.mean_us].into_iter().chain(us).map(|us| format!("{:.3}", us / 1000.0));
    [name.to_owned(), format!("{throughput:.0}")].into_iter().chain(ms).collect()
}

/// The lines of one test in a comparison: medians of the rounds, then ratios to the first server.
pub fn comparison(test: &Compared) -> String {
    let mut text = comparison_line(&test.title(), &COMPARISON[1..]) + "\n";
    for side in &test.sides {
        let Row { cells, notes } = side_row(side);
        text.push_str(&comparison_line(&format!("  {}", cells[0]), &cells[1..]));
        notes.iter().for_each(|note| text.push_str(&format!("  ! {note}")));
        text.push('\n');
    }
    text
}

fn comparison_line(name: &str, figures: &[impl AsRef<str>]) -> String {
    let [cpu, bytes, rate, p50, p99, p999, cpu_ratio, throughput] =
        std::array::from_fn(|at| figures[at].as_ref());
    format!(
        "{name:<14} {cpu:>14} {bytes:>10} {rate:>10} {p50:>9} {p99:>9} {p999:>9}  {cpu_ratio:<20} {throughput}"
    )
}

/// The row of one server in a comparison.
pub fn side_row(side: &Side) -> Row {
    let middle = |figure: &dyn Fn(&crate::outcome::Turn) -> Option<f64>| -> Option<f64> {
        side.turns.iter().map(figure).collect::<Option<Vec<f64>>>().map(median)
    };
    let optional =
        |figure: Option<f64>, digits: usize| figure.map_or("-".to_owned(), |f| format!("{f:.digits$}"));
    let us = |pick: fn(&Latency) -> u64| middle(&|turn| Some(pick(&turn.outcome.latency) as f64 / 1000.0));
    let ratio = |ratio: &Option<Ratio>| {
        ratio
            .as_ref()
            .map_or("-".to_owned(), |r| format!("{:.2} ({:.2}..{:.2})", r.median, r.range.0, r.range.1))
    };
    let cells = vec![
        side.endpoint.clone(),
        optional(middle(&|turn| turn.server_cpu_us), 2),
        optional(middle(&|turn| turn.written_bytes), 0),
        optional(middle(&|turn| Some(turn.outcome.throughput())), 0),
        optional(us(|l| l.p50_us), 3),
        optional(us(|l| l.p99_us), 3),
        optional(us(|l| l.p999_us), 3),
        ratio(&side.cpu_ratio),
        ratio(&side.throughput_ratio),
    ];
    let mut notes = Vec::new();
    let busy = side.turns.iter().filter(|turn| turn.foreign_cpu > FOREIGN_CPU_MAX).count();
    if busy > 0 {
        let all = side.turns.len();
        notes.push(format!("the machine was busy with something else in {busy} of {all} rounds"));
    }
    let errors: u64 = side.turns.iter().map(|turn| turn.outcome.errors).sum();
    if errors > 0 {
        let first =
            side.turns.iter().find_map(|turn| turn.outcome.first_error.as_deref()).unwrap_or_default();
        notes.push(format!("{errors} errors, the first: {first}"));
    }
    let unanswered: u64 = side.turns.iter().map(|turn| turn.outcome.unanswered).sum();
    if unanswered > 0 {
        notes.push(format!("{unanswered} replies never came"));
    }
    Row { cells, notes }
}

/// Writes results as JSON.
///
/// # Errors
/// The file cannot be written.
pub fn write_json(path: &Path, results: &Results) -> io::Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    serde_json::to_writer_pretty(&mut file, results)?;
    file.flush()
}

/// Writes a histogram for each second of each run, tagged with the run's name.
///
/// # Errors
/// The file cannot be written.
pub fn write_hdr_log(path: &Path, runs: &[NamedRun]) -> io::Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    let mut serializer = V2Serializer::new();
    let base = runs.first().map_or(0, |(_, run)| run.outcome.started_unix_ms);
    let mut log = IntervalLogWriterBuilder::new()
        .add_comment("latencies in microseconds")
        .with_start_time(SystemTime::UNIX_EPOCH + Duration::from_millis(base))
        .begin_log_with(&mut file, &mut serializer)?;
    for (name, run) in runs {
        let since = Duration::from_millis(run.outcome.started_unix_ms.saturating_sub(base));
        // Commas and blanks would end the tag.
        let name = name.replace([',', ' ', '\n', '\r'], "_");
        for (second, histogram) in &run.seconds {
            let start = since + Duration::from_secs(*second);
            log.write_histogram(histogram, start, Duration::from_secs(1), Tag::new(&name))
                .map_err(|error| io::Error::other(format!("{error:?}")))?;
        }
    }
    file.flush()
}
