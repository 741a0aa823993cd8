//! The totals of the last hour, for the console's graphs (`/api/history`). They are kept in memory only. Pure.

use super::totals::{Errors, Totals};
use haypile_base::limits;
use haypile_cluster::usage::Usage;
use serde_json::{Value, json};
use std::collections::{BTreeMap, VecDeque};

const EVERY_MS: u64 = limits::CONSOLE_HISTORY_EVERY.as_millis() as u64;
const LASTS_MS: u64 = limits::CONSOLE_HISTORY_LASTS.as_millis() as u64;
const MINUTE_MS: u64 = 60_000;

struct Point {
    /// By `boot_ms`.
    at_ms: u64,
    /// The time since the previous point, and the commands and errors in that time.
    over_ms: u64,
    commands_per_second: u64,
    errors: Errors,
    /// None: some slots were not counted.
    keys: Option<u64>,
    clients: u64,
    memory_bytes: u64,
    file_bytes: u64,
    log_bytes: u64,
}

#[derive(Default)]
pub struct History {
    /// Oldest first.
    points: VecDeque<Point>,
    /// By node: its last measurement, and when that was noted here.
    before: BTreeMap<String, (Usage, u64)>,
}

impl History {
    /// Adds a point, and drops those that are too old.
    pub fn note(&mut self, totals: Totals, now_ms: u64) {
        let (mut commands_per_second, mut errors) = (0, Errors::default());
        for (id, usage) in totals.usages {
            // What a node did before its first measurement may be long ago.
            let before = self.before.get(&id).map_or(&usage, |(before, _)| before);
            commands_per_second += usage.rate_since(before).unwrap_or(usage.commands_per_second);
            usage.errors_since(before).for_each(|(kind, count)| errors.add(kind, count));
            self.before.insert(id, (usage, now_ms));
        }
        let over_ms = self.points.back().map_or(EVERY_MS, |last| now_ms.saturating_sub(last.at_ms));
        let Totals { clients, memory_bytes, file_bytes, log_bytes, .. } = totals;
        let keys = totals.keys_complete.then_some(totals.keys);
        self.points.push_back(Point {
            at_ms: now_ms,
            over_ms,
            commands_per_second,
            errors,
            keys,
            clients,
            memory_bytes,
            file_bytes,
            log_bytes,
        });
        self.points.retain(|point| now_ms < point.at_ms + LASTS_MS);
        self.before.retain(|_, (_, noted_ms)| now_ms < *noted_ms + LASTS_MS);
    }

    /// A list for each figure, oldest first.
    pub fn json(&self, now_ms: u64) -> Value {
        let column = |figure: fn(&Point) -> Value| self.points.iter().map(figure).collect::<Value>();
        let errors_within = |ms: u64| {
            let mut errors = Errors::default();
            let points = self.points.iter().filter(|point| now_ms < point.at_ms + ms);
            points.flat_map(|point| &point.errors.0).for_each(|(kind, count)| errors.add(kind, *count));
            errors
        };
        json!({
            "every_ms": EVERY_MS,
            "ago_ms": self.points.iter().map(|point| now_ms.saturating_sub(point.at_ms)).collect::<Value>(),
            "commands_per_second": column(|point| point.commands_per_second.into()),
            "errors_per_second": column(|point| errors_per_second(point).into()),
            "keys": column(|point| point.keys.into()),
            "clients": column(|point| point.clients.into()),
            "memory_bytes": column(|point| point.memory_bytes.into()),
            "file_bytes": column(|point| point.file_bytes.into()),
            "log_bytes": column(|point| point.log_bytes.into()),
            "errors_last_minute": errors_within(MINUTE_MS),
            "errors_last_hour": errors_within(LASTS_MS),
        })
    }
}

/// With two decimals, so that a single error shows.
fn errors_per_second(point: &Point) -> f64 {
    let errors: u64 = point.errors.0.values().sum();
    (errors as f64 * 100_000.0 / point.over_ms.max(1) as f64).round() / 100.0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn totals(at_ms: u64, commands: u64, errors: u64) -> Totals {
        let usage = Usage { at_ms, commands, errors: [("ERR".into(), errors)].into(), ..Usage::default() };
        Totals { usages: [("a".into(), usage)].into(), ..Totals::default() }
    }

    #[test]
    fn an_hour_is_kept_and_a_restart_makes_no_spike() {
        let mut history = History::default();
        let last = 2 * LASTS_MS / EVERY_MS;
        (0..last).for_each(|n| history.note(totals(n * EVERY_MS, 1_000 + 50 * n, 1_000 + n), n * EVERY_MS));
        history.note(totals(last * EVERY_MS, 7, 3), last * EVERY_MS);
        let shown = history.json(last * EVERY_MS);
        let rates = shown["commands_per_second"].as_array().unwrap();
        assert_eq!((rates.len(), &rates[718], &rates[719]), (720, &json!(10), &json!(0)));
        assert_eq!((&shown["ago_ms"][0], &shown["keys"][0]), (&json!(LASTS_MS - EVERY_MS), &Value::Null));
        assert_eq!(shown["errors_per_second"][0], 0.2);
        assert_eq!(shown["errors_last_minute"], json!({"ERR": 11 + 3}));
        assert_eq!(shown["errors_last_hour"], json!({"ERR": 719 + 3}));
    }
}
