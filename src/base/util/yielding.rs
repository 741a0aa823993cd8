//! Lets long background work yield its CPU to other threads several times per millisecond.
//!
//! Niceness decides how much of a CPU a thread gets, but not when. Without yielding, a thread that wakes up
//! for a client often waits for the kernel's next tick, which can take 4 ms.

use std::cell::Cell;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// The least time that a thread works between two yields.
const STRETCH: Duration = Duration::from_micros(150);
/// On a busy CPU, other threads get at most this multiple of the background work's own time, so that it still
/// finishes.
const OTHERS_TO_OWN: u32 = 3;
/// The clock is read only once per this many steps, since it costs a tenth of the shortest step.
const STEPS_PER_CHECK: u32 = 16;
/// How long `note_disk_read` lasts: at least half of this.
const READS_MS: u64 = 1000;
/// How long `hurry` lasts.
const HURRY_MS: u64 = 1000;

static BEGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
/// Milliseconds since `BEGIN`.
static HURRY_UNTIL_MS: AtomicU64 = AtomicU64::new(0);
static READS_UNTIL_MS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static STEPS: Cell<u32> = const { Cell::new(0) };
    static NEXT_OFFER: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// To be called for each entry of long work, by a thread that holds no lock for which a core might wait.
#[inline]
pub fn step() {
    let steps = STEPS.get().wrapping_add(1);
    STEPS.set(steps);
    if steps.is_multiple_of(STEPS_PER_CHECK) {
        offer_if_due();
    }
}

/// Stops the calling thread from ever yielding, because clients wait for its work.
pub fn never() {
    const CENTURY: Duration = Duration::from_secs(100 * 365 * 24 * 3600);
    NEXT_OFFER.set(Some(Instant::now() + CENTURY));
}

/// Stops all threads from yielding for a second, because background work has fallen behind and clients would
/// soon wait for it. On a busy CPU, each yield costs a thread part of its share.
pub fn hurry() {
    HURRY_UNTIL_MS.store(ms_at(Instant::now()) + HURRY_MS, Relaxed);
}

/// Internal: a client has waited for the disk at this moment.
#[doc(hidden)]
pub fn note_disk_read(moment: Instant) {
    let now_ms = ms_at(moment);
    // All cores read the variable, so it must seldom be written.
    if READS_UNTIL_MS.load(Relaxed) < now_ms + READS_MS / 2 {
        READS_UNTIL_MS.store(now_ms + READS_MS, Relaxed);
    }
}

/// Internal: whether clients are reading from the disk, and background work can afford to go slowly for them.
#[doc(hidden)]
pub fn should_spare_disk(now: Instant) -> bool {
    ms_at(now) < READS_UNTIL_MS.load(Relaxed) && !is_in_hurry(now)
}

fn is_in_hurry(now: Instant) -> bool {
    ms_at(now) < HURRY_UNTIL_MS.load(Relaxed)
}

fn ms_at(moment: Instant) -> u64 {
    moment.saturating_duration_since(*BEGIN).as_millis() as u64
}

fn offer_if_due() {
    let now = Instant::now();
    if NEXT_OFFER.get().is_none_or(|next| now >= next) && !is_in_hurry(now) {
        std::thread::yield_now();
        let back = Instant::now();
        NEXT_OFFER.set(Some(back + stretch_after(back - now)));
    }
}

fn stretch_after(waited: Duration) -> Duration {
    STRETCH.max(waited / OTHERS_TO_OWN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_has_waited_long_works_longer() {
        assert_eq!(stretch_after(Duration::from_micros(20)), STRETCH);
        assert_eq!(stretch_after(Duration::from_millis(6)), Duration::from_millis(2));
    }

    #[test]
    fn the_disk_is_spared_only_while_clients_read() {
        // Later than any hurry of another test.
        let now = Instant::now() + Duration::from_secs(3_600);
        assert!(!should_spare_disk(now));
        note_disk_read(now);
        assert!(should_spare_disk(now + Duration::from_millis(READS_MS / 2)));
        assert!(!should_spare_disk(now + Duration::from_millis(READS_MS + 1)));
        hurry();
        assert!(!should_spare_disk(Instant::now()));
    }

    #[test]
    fn a_hurry_ends_by_itself() {
        let before = Instant::now();
        hurry();
        assert!(is_in_hurry(before));
        assert!(!is_in_hurry(Instant::now() + Duration::from_secs(60)));
    }
}
