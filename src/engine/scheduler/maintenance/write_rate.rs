//! How fast a shard's memtable may grow, so that writes never reach a limit at which they would have to stop.
//!
//! A backlog shrinks only when a flush or a compaction ends. So the room that is left is spread over the time that this
//! usually takes. If it takes longer, the rate falls gradually. Rates are in bytes per millisecond.

/// RocksDB's backlog when a compaction of level 0 is just due. At 1 it is given no more files.
const NORMAL_LEVEL: f64 = 0.125;
/// So many flushes take that backlog from 0 to 1.
const FLUSHES_MAX: f64 = 64.0;
/// Until compactions have been timed, they are taken to need this long for the size of a flush: 75 MB of writes a
/// second.
const FIRST_FLUSH_BYTES_PER_MS: u64 = 1600;
const FIRST_MAX_MS: u64 = 10_000;
/// A longer compaction is an exception, unless flushes are large, and must not slow writes for long after its end.
const USUAL_MAX_MS: u64 = 30_000;
/// Space on the disk is spread over a fixed time: some of it is freed only once the bound is reached.
const DISK_MS: u64 = 1000;

/// What limits a shard's writes at one moment.
#[derive(Clone, Copy, Default)]
pub(super) struct Backlog {
    pub memtable_bytes: u64,
    /// The size at which the memtable is flushed.
    pub flush_bytes: u64,
    /// The number of the flush that is under way.
    pub flush: Option<u64>,
    /// `Pressure::level`.
    pub level: f64,
    /// The shard's part of what is left of `max_disk_bytes`, if that is little.
    pub disk_bytes: Option<u64>,
}

#[derive(Default)]
pub(super) struct WriteRate {
    last: Backlog,
    flushes: Durations,
    compactions: Durations,
}

/// How long one kind of background work takes.
#[derive(Default)]
struct Durations {
    usual_ms: u64,
    since_ms: Option<u64>,
}

impl Durations {
    /// Returns how long the work took, if it has just ended.
    fn update(&mut self, has_ended: bool, is_under_way: bool, now_ms: u64) -> Option<u64> {
        let ended = self.since_ms.take_if(|_| has_ended || !is_under_way);
        self.since_ms = is_under_way.then(|| self.since_ms.unwrap_or(now_ms));
        ended.map(|since_ms| now_ms - since_ms)
    }
}

impl WriteRate {
    /// How much the memtables have grown since the last `update`.
    pub fn grown_bytes(&self, now: &Backlog) -> u64 {
        let is_new = now.flush.is_some() && now.flush != self.last.flush;
        now.memtable_bytes.saturating_sub(if is_new { 0 } else { self.last.memtable_bytes })
    }

    /// None if nothing is behind.
    pub fn update(&mut self, now: Backlog, now_ms: u64) -> Option<u64> {
        let rates = [
            self.by_flush(&now, now_ms),
            self.by_compaction(&now, now_ms),
            now.disk_bytes.map(|bytes| bytes / DISK_MS),
        ];
        self.last = now;
        rates.into_iter().flatten().min()
    }

    fn by_flush(&mut self, now: &Backlog, now_ms: u64) -> Option<u64> {
        let flushes = &mut self.flushes;
        if let Some(took_ms) = flushes.update(now.flush != self.last.flush, now.flush.is_some(), now_ms) {
            flushes.usual_ms = (flushes.usual_ms + took_ms) / 2;
        }
        let (usual_ms, for_ms) = (flushes.usual_ms, now_ms - flushes.since_ms?);
        // The next memtable should be nearly full when the flush ends, or the flushing thread would idle.
        let left_ms = (usual_ms * 2 / 3).saturating_sub(for_ms).max(usual_ms.max(for_ms) / 5);
        Some((now.flush_bytes / 16 * 15).saturating_sub(now.memtable_bytes) / left_ms.max(1))
    }

    fn by_compaction(&mut self, now: &Backlog, now_ms: u64) -> Option<u64> {
        let (compactions, is_behind) = (&mut self.compactions, now.level > NORMAL_LEVEL);
        if self.last.flush_bytes != now.flush_bytes {
            compactions.usual_ms = (now.flush_bytes / FIRST_FLUSH_BYTES_PER_MS).min(FIRST_MAX_MS);
        }
        if let Some(took_ms) = compactions.update(now.level < self.last.level, is_behind, now_ms) {
            // Too long a guess slows writers a little, and too short a one nearly stops them. A compaction that has
            // left a backlog may have been only a small part of what is to do.
            let max_ms = USUAL_MAX_MS.max(now.flush_bytes / FIRST_FLUSH_BYTES_PER_MS);
            let forgotten_ms = if is_behind { took_ms } else { compactions.usual_ms } / 8;
            compactions.usual_ms = compactions.usual_ms.saturating_sub(forgotten_ms).max(took_ms.min(max_ms));
        }
        let expected_ms = compactions.usual_ms.max(now_ms - compactions.since_ms?);
        let flush_bytes = now.flush_bytes.max(1) as f64;
        let unflushed = now.memtable_bytes as f64 / flush_bytes + f64::from(now.flush.is_some());
        let room = ((1.0 - now.level) * FLUSHES_MAX + 1.5 - unflushed).max(0.0);
        // With the root, the rate falls evenly over time: by little more than a third in the expected time.
        Some(((room * FLUSHES_MAX).sqrt() * flush_bytes) as u64 / (expected_ms * 4 / 3).max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_very_long_compaction_does_not_slow_the_next_load_much() {
        let (mut rate, backlog) =
            (WriteRate::default(), Backlog { flush_bytes: 14 << 20, ..Backlog::default() });
        rate.update(Backlog { level: 0.2, ..backlog }, 0);
        assert_eq!(rate.update(backlog, 600_000), None);
        assert!(rate.update(Backlog { level: 0.2, ..backlog }, 700_000) > Some(20_000));
    }

    #[test]
    fn the_rate_stays_level_while_compactions_take_between_four_and_twelve_seconds() {
        const CLIENTS_RATE: u64 = 100_000;
        let (mut rate, mut now_ms, mut rates) = (WriteRate::default(), 0, Vec::new());
        let mut backlog = Backlog { flush_bytes: 14 << 20, ..Backlog::default() };
        for seconds in [8, 4, 12, 5, 4, 11, 8, 12] {
            backlog.level = 0.0;
            for _ in 0..seconds * 100 {
                now_ms += 10;
                let allowed = rate.update(backlog, now_ms).unwrap_or(u64::MAX).min(CLIENTS_RATE);
                let bytes = backlog.memtable_bytes + 10 * allowed;
                backlog.level += (bytes / backlog.flush_bytes) as f64 / FLUSHES_MAX;
                backlog.memtable_bytes = bytes % backlog.flush_bytes;
                assert!(backlog.level < 1.0);
                rates.push(allowed);
            }
        }
        let mean = rates.iter().sum::<u64>() / rates.len() as u64;
        assert!(rates.iter().all(|rate| *rate > mean / 3), "{:?} of {mean}", rates.iter().min());
    }
}
