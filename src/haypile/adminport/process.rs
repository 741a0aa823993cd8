//! Metrics about this process from /proc. Samples whose file cannot be read are left out.

use super::page::{Kind, Page};
use haypile_frontend::admin::process;
use std::collections::BTreeMap;
use std::fs;

/// Uses Prometheus's standard names where they exist. `input_bytes` have come from clients.
pub fn samples(page: &mut Page, input_bytes: u64) {
    if let Some(written) = process::DiskWrites::now() {
        let help = "Bytes written to disks: logs, flushes, compactions, full syncs and backups.";
        page.single("haypile_disk_written_bytes_total", Kind::Counter, help, written.bytes);
        let help = "Bytes written to disks for each byte received from clients, since the start or CONFIG RESETSTAT.";
        let amplification = written.amplification(input_bytes).unwrap_or(0.0);
        page.single("haypile_write_amplification", Kind::Gauge, help, amplification);
    }
    if let Some(resident) = process::resident_bytes() {
        page.single("process_resident_memory_bytes", Kind::Gauge, "Memory in RAM.", resident);
    }
    if let Some(time) = process::cpu_time() {
        let seconds = time.user + time.system;
        page.single("process_cpu_seconds_total", Kind::Counter, "User and system time.", seconds);
    }
    if let Ok(open) = fs::read_dir("/proc/self/fd") {
        page.single("process_open_fds", Kind::Gauge, "Open descriptors.", open.count());
    }
    let help = "User and system time by kind of thread.";
    page.by_label(("haypile_thread_cpu_seconds_total", Kind::Counter, help), "kind", by_kind());
}

/// CPU seconds by kind of thread, which is the thread's name without its number.
fn by_kind() -> BTreeMap<String, f64> {
    let mut kinds = BTreeMap::new();
    for (name, seconds) in process::threads() {
        *kinds.entry(kind_of(&name)).or_default() += seconds;
    }
    kinds
}

/// A thread's name without its number, as a label value: RocksDB names its threads like `rocksdb:low`.
fn kind_of(name: &str) -> String {
    let letters = name.trim_end_matches(|letter: char| letter.is_ascii_digit() || letter == '-');
    letters.chars().map(|letter| if letter.is_ascii_alphanumeric() { letter } else { '_' }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_are_names_without_numbers() {
        for (name, kind) in [("core-0", "core"), ("rocksdb:low", "rocksdb_low"), ("cold-12", "cold")] {
            assert_eq!(kind_of(name), kind);
        }
        assert!(!by_kind().is_empty());
    }
}
