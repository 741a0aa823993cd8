//! Damage, scrubs and differing copies, for the metrics, the console and `/readyz`. Pure.

use super::page::{Kind, Page};
use haypile_base::slot::set;
use haypile_engine::scheduler::damage::DamageReport;
use serde_json::{Value, json};

type Figure = (&'static str, Kind, &'static str, fn(&DamageReport) -> u64);

const FIGURES: [Figure; 9] = [
    ("haypile_damaged_slots", Kind::Gauge, "Slots that have lost keys to damage.", |of| {
        set::count(&of.slots) as u64
    }),
    ("haypile_unreplaced_files", Kind::Gauge, "Damaged files that are still in use.", |of| {
        of.unreplaced_files
    }),
    ("haypile_damaged_files_total", Kind::Counter, "Files that were found damaged.", |of| of.damaged_files),
    ("haypile_healed_ranges_total", Kind::Counter, "Lost ranges of keys that were healed.", |of| {
        of.healed_ranges
    }),
    ("haypile_differing_slots", Kind::Gauge, "Slots that differ from another copy.", |of| {
        set::count(&of.copies.differing_slots()) as u64
    }),
    ("haypile_uncompared_slots", Kind::Gauge, "Slots that the last scrub could not compare.", |of| {
        of.copies.uncompared
    }),
    ("haypile_scrub_running", Kind::Gauge, "1 during a scrub.", |of| of.scrub.progress.is_some().into()),
    ("haypile_last_scrub_timestamp_seconds", Kind::Gauge, "When the last scrub ended; 0: never.", |of| {
        of.scrub.ended_ms / 1000
    }),
    (
        "haypile_last_good_backup_timestamp_seconds",
        Kind::Gauge,
        "The last good backup or base; 0: none.",
        |of| of.backed_up_ms / 1000,
    ),
];

pub fn samples(page: &mut Page, report: &DamageReport) {
    for (name, kind, help, figure) in FIGURES {
        page.single(name, kind, help, figure(report));
    }
}

pub fn json(report: &DamageReport, now_ms: u64) -> Value {
    let ago = |at_ms: u64| (at_ms > 0).then(|| now_ms.saturating_sub(at_ms));
    json!({
        "damaged": set::shown_all(&report.slots),
        "differing": set::shown_all(&report.copies.differing_slots()),
        "scrub_state": report.scrub_state(),
        "scrub_ago_ms": ago(report.scrub.ended_ms),
        "good_backup_ago_ms": ago(report.backed_up_ms),
    })
}

/// What `/readyz` says in place of `ready`, if anything is wrong.
pub fn degraded(report: &DamageReport) -> Option<String> {
    let counts = [
        (set::count(&report.slots) as u64, "damaged slots"),
        (report.unreplaced_files, "damaged files"),
        (set::count(&report.copies.differing_slots()) as u64, "slots that differ from another copy"),
    ];
    let lines = counts
        .iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, what)| format!("degraded: {what}: {count}\n"));
    Some(lines.collect::<String>()).filter(|lines| !lines.is_empty())
}
