//! Reads CPU time and written bytes from /proc: proc_pid_stat(5), proc_pid_io(5), proc_stat(5).

use std::fs;

/// What a process has used since its start, including threads that have ended.
#[derive(Clone, Copy, Debug, Default)]
pub struct Used {
    /// CPU time in user and system mode, seconds.
    pub cpu_s: f64,
    /// Bytes written to the file system; 0 if /proc/PID/io cannot be read.
    pub written_bytes: u64,
}

/// What a process has used so far; `None` if it does not exist.
pub fn used(pid: u32) -> Option<Used> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The name, in parentheses, may contain blanks. utime and stime are the 12th and 13th field after it.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let ticks = fields.get(11)?.parse::<u64>().ok()? + fields.get(12)?.parse::<u64>().ok()?;
    let io = fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
    let written = io.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    let written_bytes = written.and_then(|text| text.parse().ok()).unwrap_or(0);
    Some(Used { cpu_s: seconds(ticks), written_bytes })
}

/// CPU time that the whole machine was busy, seconds, including time stolen by other guests.
pub fn machine_busy_s() -> f64 {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    let all = stat.lines().next().unwrap_or_default();
    let fields: Vec<u64> = all.split_whitespace().skip(1).map(|field| field.parse().unwrap_or(0)).collect();
    // user nice system idle iowait irq softirq steal
    let busy = [0, 1, 2, 5, 6, 7].iter().map(|&n| fields.get(n).copied().unwrap_or(0)).sum();
    seconds(busy)
}

/// Number of CPUs.
pub fn cpus() -> f64 {
    std::thread::available_parallelism().map_or(1.0, |n| n.get() as f64)
}

fn seconds(ticks: u64) -> f64 {
    ticks as f64 / rustix::param::clock_ticks_per_second() as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_has_used_something_and_less_than_the_machine() {
        let began = std::time::Instant::now();
        let cpu_s = || used(std::process::id()).unwrap().cpu_s;
        // The kernel counts whole ticks, and on a busy machine it takes a while to get one.
        while cpu_s() <= 0.0 {
            assert!(began.elapsed().as_secs() < 60, "no CPU time is counted");
        }
        assert!(cpu_s() <= machine_busy_s());
        assert!(used(u32::MAX).is_none());
    }
}
