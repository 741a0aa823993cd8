//! Slows compactions down while clients read from the disk.
//!
//! At full speed, a compaction fills the disk's queue or uses up the throughput that a cloud allows, and each read waits
//! behind it, whatever its I/O priority. So a thread begins slowly, and speeds up for as long as it finds work. Its peak is
//! then near what the writes need. RocksDB's rate limiter would not do: it cannot be lifted when writes begin to wait.

use haypile_base::util::yielding::should_spare_disk;
use std::cell::Cell;
use std::time::{Duration, Instant};

/// Of keys and values, before compression.
const FIRST_BYTES_PER_SECOND: f64 = (8 << 20) as f64;
const DOUBLES_EVERY: Duration = Duration::from_secs(15);
/// A thread that has had no work for this long begins slowly again.
const IDLE: Duration = Duration::from_secs(2);
const CHECK_EVERY_BYTES: usize = 64 << 10;
/// A shorter rest costs more than it spares.
const REST_MIN: Duration = Duration::from_micros(500);
/// One huge value must not delay a hurry, or a shutdown.
const REST_MAX: Duration = Duration::from_millis(100);

thread_local! {
    static UNCHECKED_BYTES: Cell<usize> = const { Cell::new(0) };
    static PACE: Cell<Option<Pace>> = const { Cell::new(None) };
}

#[derive(Clone, Copy)]
struct Pace {
    busy_since: Instant,
    /// When the bytes so far are due. Time that is left unused is not saved up.
    due: Instant,
}

impl Pace {
    /// The pace after so many more bytes.
    fn after(before: Option<Pace>, bytes: usize, now: Instant) -> Pace {
        let fresh = Pace { busy_since: now, due: now };
        let Pace { busy_since, due } = before.filter(|before| now < before.due + IDLE).unwrap_or(fresh);
        let doublings = (now - busy_since).as_secs_f64() / DOUBLES_EVERY.as_secs_f64();
        let takes = Duration::from_secs_f64(bytes as f64 / (FIRST_BYTES_PER_SECOND * doublings.exp2()));
        Pace { busy_since, due: (due + takes).clamp(now, now + REST_MAX) }
    }
}

/// To be called for each entry of a compaction, with its size.
#[inline]
pub(super) fn step(bytes: usize) {
    UNCHECKED_BYTES.set(UNCHECKED_BYTES.get() + bytes);
    if UNCHECKED_BYTES.get() >= CHECK_EVERY_BYTES {
        rest(UNCHECKED_BYTES.take());
    }
}

fn rest(bytes: usize) {
    let now = Instant::now();
    let pace = Pace::after(PACE.get(), if should_spare_disk(now) { bytes } else { 0 }, now);
    PACE.set(Some(pace));
    if pace.due - now >= REST_MIN {
        std::thread::sleep(pace.due - now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The MiB that a thread gets through in so many seconds, if the work itself takes no time.
    fn mib_in(seconds: u64, pace: &mut Option<Pace>, now: &mut Instant) -> usize {
        let (end, mut bytes) = (*now + Duration::from_secs(seconds), 0);
        while *now < end {
            *now = pace.insert(Pace::after(*pace, CHECK_EVERY_BYTES, *now)).due;
            bytes += CHECK_EVERY_BYTES;
        }
        bytes >> 20
    }

    #[test]
    fn a_thread_speeds_up_until_it_has_no_work() {
        let (mut pace, mut now) = (None, Instant::now());
        assert_eq!(mib_in(1, &mut pace, &mut now), 8);
        mib_in(59, &mut pace, &mut now);
        assert_eq!(mib_in(1, &mut pace, &mut now), 131);
        now += IDLE;
        assert_eq!(mib_in(1, &mut pace, &mut now), 8);
    }

    #[test]
    fn neither_a_huge_value_nor_a_month_of_work_makes_it_rest_long() {
        let now = Instant::now();
        assert_eq!(Pace::after(None, 1 << 30, now).due, now + REST_MAX);
        let later = now + Duration::from_secs(30 * 24 * 3600);
        assert_eq!(Pace::after(Some(Pace { busy_since: now, due: later }), 1 << 30, later).due, later);
    }
}
