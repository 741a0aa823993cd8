//! The section of INFO about damage, scrubs and the comparison of copies. `haypile scrub` and other nodes read it.

use super::figures::{Figures, Lines};
use haypile_base::clock::now_ms;
use haypile_base::slot::set;

pub fn lines(figures: &Figures<'_>, lines: &mut Lines) {
    let Some(report) = figures.node.published.as_ref().map(|published| published.damage.get()) else {
        return;
    };
    let age = |at_ms: u64| if at_ms == 0 { -1 } else { (now_ms().saturating_sub(at_ms) / 1000) as i64 };
    lines.title("Damage");
    lines.field("damaged_slots", set::count(&report.slots));
    lines.field("damaged_slot_list", set::shown_all(&report.slots));
    lines.field("damaged_files_found", report.damaged_files);
    lines.field("damaged_files_unreplaced", report.unreplaced_files);
    lines.field("healed_ranges", report.healed_ranges);
    lines.field("heal_last_error", report.why_damaged());
    let (done_bytes, total_bytes) = report.scrub.progress.unwrap_or_default();
    lines.field("scrub_state", report.scrub_state());
    lines.field("scrub_done_bytes", done_bytes);
    lines.field("scrub_total_bytes", total_bytes);
    lines.field("scrub_last_error", &report.scrub.error);
    lines.field("last_scrub_seconds_ago", age(report.scrub.ended_ms));
    lines.field("last_good_backup_seconds_ago", age(report.backed_up_ms));
    let (copies, differing) = (&report.copies, report.copies.differing_slots());
    lines.field("compared_slots", copies.compared);
    lines.field("compared_bytes", copies.bytes);
    lines.field("uncompared_slots", copies.uncompared);
    lines.field("compare_last_error", &copies.error);
    lines.field("differing_slots", set::count(&differing));
    lines.field("differing_slot_list", set::shown_all(&differing));
    for (at, (node, slots)) in copies.differing.iter().enumerate() {
        lines.field(&format!("differing{at}_node"), node);
        lines.field(&format!("differing{at}_slot_list"), set::shown_all(slots));
    }
}
