//! LATENCY: distributions of command times, and events that took longer than the threshold.

use super::{Sub, help, row, run_subcommand, spec, summed};
use crate::request::{Answer, Ctx, FrontCommand, cores};
use haypile_base::error::ClientError;
use haypile_base::metrics::commands::{CommandStat, CommandStats, command_of};
use haypile_base::metrics::latency::{Event, EventHistory, Events};
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_base::util::quoted;
use haypile_commands::command::Group::Server;
use haypile_commands::command::Spec;
use haypile_commands::command::flag::{ADMIN, LOADING, NOSCRIPT, STALE};
use haypile_engine::scheduler::messages::CoreRequest;
use std::fmt::Write;

const FLAGS: u32 = ADMIN | LOADING | STALE | NOSCRIPT;

pub const COMMANDS: &[FrontCommand] =
    &[row(Server, "latency", -2, 0, |ctx, args| run_subcommand(SUBS, ctx, args))
        .with_subcommands(SUBCOMMANDS)
        .docs("2.8.13", "Depends on subcommand.", "Commands about latencies")];

const SUBCOMMANDS: &[Spec] = &[
    spec(Server, "doctor", 2, FLAGS, "2.8.13", "O(1)", "Says in words what took long"),
    spec(Server, "graph", 3, FLAGS, "2.8.13", "O(1)", "Draws an event's samples"),
    spec(Server, "histogram", -2, FLAGS, "7.0.0", "O(commands)", "Answers how long commands take"),
    spec(Server, "history", 3, FLAGS, "2.8.13", "O(1)", "Answers an event's samples"),
    spec(Server, "latest", 2, FLAGS, "2.8.13", "O(1)", "Answers the latest sample of every event"),
    spec(Server, "reset", -2, FLAGS, "2.8.13", "O(1)", "Forgets samples"),
    spec(Server, "help", 2, LOADING | STALE, "2.8.13", "O(1)", "Prints this help"),
];

pub(super) const SUBS: &[Sub] = &[
    ("doctor", |_, _| Ok(request_events(doctor))),
    ("graph", graph),
    ("histogram", histogram),
    ("history", history),
    ("latest", |_, _| Ok(request_events(|_, events| latest(events)))),
    ("reset", reset),
    ("help", help),
];

/// Asks every core for its events and makes the reply from all of them together.
fn request_events(show: impl FnOnce(&mut Ctx<'_>, &Events) -> Reply + 'static) -> Answer {
    cores::latency_events().on_cores(|ctx, all| show(ctx, &summed(&all, Events::add)))
}

fn named(args: &Args<'_>, at: usize) -> Option<Event> {
    Event::ALL.into_iter().find(|event| args.is(at, event.name()))
}

fn latest(events: &Events) -> Reply {
    let of = |event: Event| {
        let series = events.series(event);
        let last = series.samples.back()?;
        let numbers = [last.second, last.millis, series.max_millis].map(|number| Reply::Int(number as i64));
        Some(Reply::Array(std::iter::once(Reply::bulk(event.name())).chain(numbers).collect()))
    };
    Reply::Array(Event::ALL.into_iter().filter_map(of).collect())
}

/// As in Redis, an unknown event has no samples.
fn history(_: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let event = named(args, 2);
    Ok(request_events(move |_, events| {
        let samples = event.into_iter().flat_map(|event| &events.series(event).samples);
        let pair = |sample: &haypile_base::metrics::latency::Sample| {
            Reply::Array(vec![Reply::Int(sample.second as i64), Reply::Int(sample.millis as i64)])
        };
        Reply::Array(samples.map(pair).collect())
    }))
}

/// Answers how many events had samples.
fn reset(_: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let events: Vec<Event> = match args.len() {
        2 => Event::ALL.to_vec(),
        count => (2..count).filter_map(|at| named(args, at)).collect(),
    };
    Ok(cores::latency_events().then(move |_, by_core| {
        let all = summed(&by_core, Events::add);
        let had = events.iter().filter(|event| !all.series(**event).samples.is_empty()).count();
        Ok(cores::confirmed(CoreRequest::ResetEvents(events)).on_cores(move |_, _| Reply::Int(had as i64)))
    }))
}

fn graph(_: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let none = ClientError::new(format!("ERR No samples available for event '{}'", quoted(args.get(2))));
    let Some(event) = named(args, 2) else { return Err(none) };
    Ok(request_events(move |ctx, events| match events.series(event) {
        series if series.samples.is_empty() => Reply::Error(none),
        series => Reply::Verbatim(draw(event, series, ctx.now_ms / 1000).into()),
    }))
}

/// Draws the samples as columns, four lines high, with the age of each below it.
fn draw(event: Event, series: &EventHistory, now_s: u64) -> String {
    const LEVELS: [char; 3] = ['_', 'o', '#'];
    const ROWS: u64 = 4;
    let values = || series.samples.iter().map(|sample| sample.millis);
    let (low, high) = (values().min().unwrap_or(0), values().max().unwrap_or(0));
    let mut text = format!(
        "{} - high {high} ms, low {low} ms (all time high {} ms)\n{}\n",
        event.name(),
        series.max_millis,
        "-".repeat(80)
    );
    let steps = ROWS * LEVELS.len() as u64;
    let height = |millis: u64| 1 + (millis - low) * (steps - 1) / (high - low).max(1);
    for row in (0..ROWS).rev() {
        for millis in values() {
            let above = height(millis).saturating_sub(row * LEVELS.len() as u64);
            text.push(match above {
                0 => ' ',
                level => LEVELS[(level as usize).min(LEVELS.len()) - 1],
            });
        }
        text.push('\n');
    }
    let ages: Vec<Vec<char>> = series.samples.iter().map(|sample| age(now_s, sample.second)).collect();
    text.push('\n');
    for line in 0..ages.iter().map(Vec::len).max().unwrap_or(0) {
        text.extend(ages.iter().map(|age| age.get(line).copied().unwrap_or(' ')));
        text.push('\n');
    }
    text
}

/// The age of a sample, such as `5s`, `12m`, `3h` or `9d`, printed from top to bottom.
fn age(now_s: u64, then_s: u64) -> Vec<char> {
    let seconds = now_s.saturating_sub(then_s);
    let (number, unit) = match seconds {
        0..60 => (seconds, 's'),
        60..3600 => (seconds / 60, 'm'),
        3600..86_400 => (seconds / 3600, 'h'),
        _ => (seconds / 86_400, 'd'),
    };
    number.to_string().chars().chain([unit]).collect()
}

/// What to do about an event.
fn advice(event: Event) -> &'static str {
    match event {
        Event::Command => "SLOWLOG GET and SLOWLOG STAGES name the commands and where they were slow",
        Event::FastCommand => {
            "a command that does little waited: for its core (see turn), another core, or the disk"
        }
        Event::Turn => "something held a core: compare with commit; else a CPU that is shared (haypile tune)",
        Event::Commit => {
            "writing the log held a core: the disk is behind, or the kernel writes back too much at once"
        }
        Event::LogSync => "the disk is slow to sync; under appendfsync always every write waits for it",
        Event::ColdRead => "reads from the disk are slow: more memory_budget, or a quicker disk",
    }
}

fn doctor(ctx: &mut Ctx<'_>, events: &Events) -> Reply {
    if ctx.node.config.latency_monitor_threshold_ms == 0 {
        let text = "Nothing is watched: the latency monitor is off. \
                    CONFIG SET latency-monitor-threshold <milliseconds> turns it on.\n";
        return Reply::Verbatim(bytes::Bytes::from_static(text.as_bytes()));
    }
    let mut text = String::new();
    for event in Event::ALL {
        let series = events.series(event);
        let count = series.samples.len() as u64;
        if let (Some(first), Some(last)) = (series.samples.front(), series.samples.back()) {
            let sum: u64 = series.samples.iter().map(|sample| sample.millis).sum();
            writeln!(
                text,
                "{}: {count} seconds with a delay, {} ms on average, the worst {} ms{}. {}.",
                event.name(),
                sum / count,
                series.max_millis,
                interval(first.second, last.second, count),
                advice(event)
            )
            .expect("a string takes everything");
        }
    }
    if text.is_empty() {
        text = format!("Nothing took {} ms.\n", ctx.node.config.latency_monitor_threshold_ms);
    }
    Reply::Verbatim(text.into())
}

/// The average interval between samples, if there is more than one.
fn interval(first_s: u64, last_s: u64, count: u64) -> String {
    match count {
        0 | 1 => String::new(),
        _ => format!("; one every {} s", (last_s - first_s) / (count - 1)),
    }
}

fn histogram(_: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let named: Vec<String> =
        args.iter(2).map(|name| String::from_utf8_lossy(name).to_ascii_lowercase()).collect();
    Ok(cores::command_stats().on_cores(move |_, by_core| {
        let stats = summed(&by_core, CommandStats::add);
        let sorted = stats.sorted();
        // A command's name stands for all its subcommands.
        let is_named = |name: &str| named.iter().any(|named| named == name || named == command_of(name));
        let wanted = sorted
            .into_iter()
            .filter(|(name, stat)| stat.times.count() > 0 && (named.is_empty() || is_named(name)));
        Reply::Map(wanted.map(|(name, stat)| (Reply::bulk(name), distribution(stat))).collect())
    }))
}

/// A cumulative histogram at powers of two in microseconds, without buckets that add no calls.
fn distribution(stat: &CommandStat) -> Reply {
    let (mut buckets, mut seen) = (Vec::new(), 0);
    // Nothing counts as longer than ten minutes, which are fewer than 2^30 microseconds.
    for power in 0..=30 {
        let upto_us = 1u64 << power;
        let count = stat.times.upto(upto_us);
        if count > seen {
            seen = count;
            buckets.push((Reply::Int(upto_us as i64), Reply::Int(seen as i64)));
        }
    }
    Reply::Map(vec![
        (Reply::bulk("calls"), Reply::Int(stat.times.count() as i64)),
        (Reply::bulk("histogram_usec"), Reply::Map(buckets)),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::resp::testing::show;

    #[test]
    fn a_histogram_counts_more_calls_than_32_bits_hold() {
        let mut stat = CommandStat::default();
        stat.times.note_nanos(2_000);
        for _ in 0..33 {
            let same = stat.times.clone();
            stat.times.add(&same);
        }
        let calls = 1u64 << 33;
        assert_eq!(
            show(&distribution(&stat)),
            format!("{{calls: :{calls}, histogram_usec: {{:2: :{calls}}}}}")
        );
    }

    #[test]
    fn seconds_lie_between_delays_not_at_them() {
        assert_eq!(interval(100, 100, 1), "");
        assert_eq!(interval(100, 101, 2), "; one every 1 s");
        assert_eq!(interval(100, 130, 4), "; one every 10 s");
    }

    #[test]
    fn a_graph_shows_the_highest_highest() {
        let mut events = Events::default();
        events.threshold_ms = 1;
        for (second, millis) in [(100, 10), (101, 100), (160, 55)] {
            events.note(Event::Command, millis * 1_000_000, second * 1000);
        }
        let text = draw(Event::Command, events.series(Event::Command), 170);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "command - high 100 ms, low 10 ms (all time high 100 ms)");
        assert_eq!(lines[2..6], [" # ", " # ", " ##", "_##"]);
        assert_eq!(lines[7..], ["111", "mm0", "  s"]);
    }
}
