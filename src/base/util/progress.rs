//! Shows the progress of long operations: an updating line on a terminal, or an occasional line in a log.
//! Short operations show nothing.

use crate::util::locked;
use indicatif::{BinaryBytes, HumanDuration, ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::fs;
use std::io::{self, Write};
use std::sync::Mutex;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

/// When the first line is due in a log. Each later one comes when twice the time has passed, but at least once in ten minutes.
const FIRST_LINE: Duration = Duration::from_secs(10);
const LINE_EVERY_MAX: Duration = Duration::from_secs(600);
const POLL_EVERY: Duration = Duration::from_millis(200);

/// Work that is measured in bytes. Ends when it is dropped.
pub struct Progress {
    what: &'static str,
    bar: ProgressBar,
    began: Instant,
    /// When the next line is due in a log, counted from the beginning.
    due: Mutex<Duration>,
}

impl Progress {
    /// `total` is in bytes, if it is known.
    pub fn new(what: &'static str, total: Option<u64>) -> Progress {
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr()).with_prefix(what);
        let progress = Progress { what, bar, began: Instant::now(), due: Mutex::new(FIRST_LINE) };
        progress.set_total(total.unwrap_or(0));
        progress
    }

    /// For work whose size becomes known later. 0 means that it is not known.
    pub fn set_total(&self, total: u64) {
        let (bar, total) = (&self.bar, Some(total).filter(|total| *total > 0));
        let known = if total.is_some() { " of {binary_total_bytes}, {percent} %" } else { "" };
        let left = if total.is_some() { ", {eta} left" } else { "" };
        let style = format!("{{prefix}}: {{binary_bytes}}{known}, {{binary_bytes_per_sec}}{left}");
        bar.set_style(ProgressStyle::with_template(&style).expect("the template is right"));
        total.into_iter().for_each(|total| bar.set_length(total));
    }

    /// This many bytes more are done.
    pub fn add(&self, bytes: u64) {
        self.bar.inc(bytes);
        self.log();
    }

    /// This many bytes are done.
    pub fn at(&self, done: u64) {
        self.bar.set_position(done);
        self.log();
    }

    fn log(&self) {
        let took = self.began.elapsed();
        if !self.bar.is_hidden() {
            return;
        }
        let mut due = locked(&self.due);
        if took >= *due {
            *due = took + took.min(LINE_EVERY_MAX);
            // A progress line that cannot be written is no reason to fail.
            let _unwritten =
                writeln!(io::stderr(), "{}", line(self.what, self.bar.position(), self.bar.length(), took));
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

/// Formats a size for people to read.
pub fn size(bytes: f64) -> String {
    let mut size = bytes;
    for unit in ["B", "KiB", "MiB", "GiB"] {
        if size < 1024.0 {
            return if unit == "B" { format!("{size:.0} B") } else { format!("{size:.1} {unit}") };
        }
        size /= 1024.0;
    }
    format!("{size:.1} TiB")
}

fn line(what: &str, done: u64, total: Option<u64>, took: Duration) -> String {
    let rate = done as f64 / took.as_secs_f64().max(0.001);
    let speed = BinaryBytes(rate as u64);
    match total {
        None => format!("{what}: {}, {speed}/s", BinaryBytes(done)),
        Some(total) => {
            let percent = done.min(total) * 100 / total.max(1);
            let left = Duration::from_secs_f64(total.saturating_sub(done) as f64 / rate.max(1.0));
            let (done, total) = (BinaryBytes(done), BinaryBytes(total));
            format!("{what}: {done} of {total}, {percent} %, {speed}/s, {} left", HumanDuration(left))
        }
    }
}

/// Runs work that reads about `total` bytes, and shows how many this process has read. With 0 it shows
/// nothing.
pub fn reading<R>(what: &'static str, total: u64, work: impl FnOnce() -> R) -> R {
    let Some(before) = bytes_read().filter(|_| total > 0) else { return work() };
    let (done, is_done) = channel::<()>();
    thread::scope(|scope| {
        scope.spawn(move || {
            let progress = Progress::new(what, Some(total));
            while is_done.recv_timeout(POLL_EVERY) == Err(RecvTimeoutError::Timeout) {
                progress.at(bytes_read().unwrap_or(before).saturating_sub(before).min(total));
            }
        });
        let result = work();
        drop(done);
        result
    })
}

/// None where the kernel does not count them.
fn bytes_read() -> Option<u64> {
    let counts = fs::read_to_string("/proc/self/io").ok()?;
    counts.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_says_how_far_it_is_and_how_long_it_takes() {
        let two = Duration::from_secs(2);
        assert_eq!(line("export", 10 << 20, None, two), "export: 10.00 MiB, 5.00 MiB/s");
        let known = line("import", 10 << 20, Some(40 << 20), two);
        assert_eq!(known, "import: 10.00 MiB of 40.00 MiB, 25 %, 5.00 MiB/s, 6 seconds left");
    }

    #[test]
    fn what_this_process_reads_is_counted() {
        let before = bytes_read().expect("this kernel counts");
        let read = reading("test", 1000, || fs::read("/proc/self/exe").expect("it is there").len() as u64);
        assert!(bytes_read().expect("this kernel counts") >= before + read);
    }
}
