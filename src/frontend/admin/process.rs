//! Facts about this process and machine, read from /proc for every call.
//!
//! A file that cannot be read gives `None`, and INFO leaves the line out.

pub use haypile_base::util::heap::resident_bytes;
use std::fs::read_to_string;
use std::sync::atomic::{AtomicU64, Ordering};

/// Clock ticks in /proc/self/stat: always hundredths of a second, whatever the kernel uses internally.
const TICKS_PER_SECOND: f64 = 100.0;

/// Processor time, seconds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CpuTime {
    pub user: f64,
    pub system: f64,
    pub user_children: f64,
    pub system_children: f64,
}

/// Peak resident memory, bytes.
pub fn peak_bytes() -> Option<u64> {
    status_bytes("VmHWM:")
}

/// What the process had written at the last CONFIG RESETSTAT.
static WRITTEN_BEFORE_BYTES: AtomicU64 = AtomicU64::new(0);

/// Internal: the bytes written to disks since the start or the last CONFIG RESETSTAT, as the kernel counts them.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct DiskWrites {
    pub bytes: u64,
}

impl DiskWrites {
    pub fn now() -> Option<DiskWrites> {
        let bytes = ever_written_bytes()?.saturating_sub(WRITTEN_BEFORE_BYTES.load(Ordering::Relaxed));
        Some(DiskWrites { bytes })
    }

    pub(super) fn reset() {
        WRITTEN_BEFORE_BYTES.store(ever_written_bytes().unwrap_or(0), Ordering::Relaxed);
    }

    /// For each byte that clients have sent in the same time. None before they have sent any.
    pub fn amplification(self, input_bytes: u64) -> Option<f64> {
        (input_bytes > 0).then(|| self.bytes as f64 / input_bytes as f64)
    }
}

fn ever_written_bytes() -> Option<u64> {
    let counts = read_to_string("/proc/self/io").ok()?;
    counts.lines().find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok())
}

/// A size from /proc/self/status, bytes.
fn status_bytes(name: &str) -> Option<u64> {
    let text = read_to_string("/proc/self/status").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    let kilobytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kilobytes * 1024)
}

/// The allocator's figures, bytes; all zero if they cannot be read. Memory that was allocated and never
/// written counts, though it takes no RAM.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Heap {
    /// Allocated by the program.
    pub allocated_bytes: u64,
    /// In pages with at least one allocation.
    pub active_bytes: u64,
    /// Upper bound of what is in RAM.
    pub resident_bytes: u64,
}

/// Allocated memory that is in RAM, bytes. The hot caches allocate capacity at the start that they fill
/// later, so the allocator's figure alone is too high.
pub fn used_bytes() -> u64 {
    let allocated_bytes = heap().allocated_bytes;
    // Anonymous memory: without the program's code and mapped files.
    status_bytes("RssAnon:").map_or(allocated_bytes, |resident| resident.min(allocated_bytes))
}

pub fn heap() -> Heap {
    use tikv_jemalloc_ctl::{epoch, stats};
    let read = || -> Result<Heap, tikv_jemalloc_ctl::Error> {
        // jemalloc updates its figures when the epoch is advanced.
        epoch::advance()?;
        Ok(Heap {
            allocated_bytes: stats::allocated::read()? as u64,
            active_bytes: stats::active::read()? as u64,
            resident_bytes: stats::resident::read()? as u64,
        })
    };
    read().unwrap_or_default()
}

pub fn cpu_time() -> Option<CpuTime> {
    parse_stat(&read_to_string("/proc/self/stat").ok()?)
}

/// Name and CPU time in seconds of every running thread.
pub fn threads() -> Vec<(String, f64)> {
    let Ok(tasks) = std::fs::read_dir("/proc/self/task") else { return Vec::new() };
    let one = |task: std::fs::DirEntry| {
        let stat = read_to_string(task.path().join("stat")).ok()?;
        let (name, _) = stat.split_once('(')?.1.rsplit_once(')')?;
        let time = parse_stat(&stat)?;
        Some((name.to_owned(), time.user + time.system))
    };
    // A thread may end while its file is read.
    tasks.flatten().filter_map(one).collect()
}

/// See proc(5): the second field is a name in parentheses that may contain anything; utime is the 14th field.
fn parse_stat(text: &str) -> Option<CpuTime> {
    let (_, fields) = text.rsplit_once(')')?;
    let mut ticks = fields.split_whitespace().skip(11).map(|field| field.parse::<f64>());
    let mut seconds = || Some(ticks.next()?.ok()? / TICKS_PER_SECOND);
    Some(CpuTime {
        user: seconds()?,
        system: seconds()?,
        user_children: seconds()?,
        system_children: seconds()?,
    })
}

/// Kernel name and release, as `uname -sr` prints them, and the architecture.
pub fn system() -> String {
    let of = |name: &str| read_to_string(format!("/proc/sys/kernel/{name}")).unwrap_or_default();
    format!("{} {} {}", of("ostype").trim(), of("osrelease").trim(), std::env::consts::ARCH)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_reports_the_figures() {
        assert!(resident_bytes().expect("statm") > 100_000);
        assert!(cpu_time().is_some() && !threads().is_empty());
        assert!(peak_bytes().expect("status") >= resident_bytes().expect("statm") / 2);
        assert!(used_bytes() <= peak_bytes().expect("status"));
        assert!(system().starts_with("Linux "), "{}", system());
    }

    #[test]
    fn names_with_brackets_do_not_shift_the_fields() {
        let text = "12 (a) b) S 1 2 3 4 5 6 7 8 9 10 250 100 7 3 20 0";
        let expected = CpuTime { user: 2.5, system: 1.0, user_children: 0.07, system_children: 0.03 };
        assert_eq!(parse_stat(text), Some(expected));
    }
}
