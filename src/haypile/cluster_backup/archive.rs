//! Keeps the archive of a cluster: one thread takes a cut every second, and another stores the records up to them.

use super::cut::{Cut, Cutter, RETRY_AFTER};
use super::moment::first_reaching;
use super::nodes::Failure;
use super::writing::Writing;
use crate::parallel::repeat_during;
use haypile_base::clock::now_ms;
use haypile_base::config::Config;
use haypile_base::limits::cluster_backup::{CUT_EVERY, CUTS_KEPT_BYTES, CUTS_MAX, STALL_MAX};
use haypile_base::util::locked;
use haypile_replication::archive::schedule::oldest_kept_ms;
use haypile_replication::protocol::position::Position;
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

const EXPIRE_EVERY_MS: u64 = 3_600_000;
/// The memory of a cut for each slot: its position, and its place in the sets of some nodes.
const SLOT_BYTES: usize = 2 * size_of::<Position>();

/// The cuts whose records are not stored yet, oldest first.
#[derive(Default)]
struct Waiting {
    cuts: Vec<Cut>,
    /// Since when no cut has been whole, and why.
    failure: Option<(Instant, String)>,
}

impl Waiting {
    fn capacity(&self) -> usize {
        self.cuts
            .last()
            .map_or(CUTS_MAX, |cut| (CUTS_KEPT_BYTES / SLOT_BYTES / cut.positions.len()).clamp(4, CUTS_MAX))
    }

    fn add(&mut self, cut: Result<Cut, String>) {
        let since = self.failure.take().map_or_else(Instant::now, |(since, _)| since);
        self.failure =
            cut.as_ref().map_or_else(Some, |cut| cut.failure.as_ref()).map(|why| (since, why.clone()));
        // Dropping the cut between the closest neighbours keeps the others evenly spread.
        while self.cuts.len() >= self.capacity()
            && let Some(at) = (1..self.cuts.len() - 1)
                .min_by_key(|at| self.cuts[at + 1].time_ms - self.cuts[at - 1].time_ms)
        {
            self.cuts.remove(at);
        }
        self.cuts.extend(cut);
    }

    /// The next cuts that have the same settings and missing slots, and end with a whole one; and whether others follow.
    fn next(&mut self) -> (&[Cut], bool) {
        loop {
            let same = self
                .cuts
                .chunk_by(|a, b| a.settings == b.settings && a.missing == b.missing)
                .next()
                .unwrap_or_default();
            let (count, is_closed) = (same.len(), same.len() < self.cuts.len());
            match same.iter().rposition(|cut| cut.failure.is_none()) {
                None if is_closed => drop(self.cuts.drain(..count)),
                last => return (&self.cuts[..last.map_or(0, |last| last + 1)], is_closed),
            }
        }
    }
}

/// What the archive needs of the node that keeps it.
pub trait Host {
    fn id(&self) -> &str;
    /// None if the archive is no longer wanted.
    fn config(&self) -> Option<Arc<Config>>;
    /// Gets the number and the last moment of each new manifest with what that lacks, or why none is written.
    fn report(&self, outcome: Result<(u64, u64, Option<String>), String>);
}

/// Returns when the archive is no longer wanted, or another node should try to keep it.
pub fn keep(writing: Writing<'_>, mut cutter: Cutter, host: &impl Host) -> Result<(), String> {
    let waiting = &Mutex::new(Waiting::default());
    if writing.number > 0 {
        cutter.recall(writing.settings.clone()).into_iter().for_each(|cut| locked(waiting).add(Ok(cut)));
    }
    let own = host.id();
    let take_cut = move || {
        let (began, cut) = (Instant::now(), cutter.cut());
        if let Ok(Err(why)) = cut.as_ref().map(|cut| cutter.deposit(cut, own)) {
            tracing::debug!(why, "only this node has the archive's last cut");
        }
        match cut.as_ref().map(|cut| &cut.failure) {
            Ok(None) => tracing::debug!("the archive has a cut"),
            Ok(Some(why)) | Err(why) => tracing::debug!(why, "not all primaries are in the archive's cut"),
        }
        locked(waiting).add(cut);
        Some(CUT_EVERY.saturating_sub(began.elapsed()).max(RETRY_AFTER))
    };
    let mut archive = Archive {
        moment_ms: writing.manifest.last_moment(),
        lacks_since: None,
        writing,
        waiting,
        stored: None,
        expired_ms: 0,
        has_read_bases: false,
    };
    repeat_during(Duration::ZERO, take_cut, || archive.run(host))
}

struct Archive<'r> {
    writing: Writing<'r>,
    waiting: &'r Mutex<Waiting>,
    /// When the last manifest was written, and the epoch of its last cut. None if the next is due at once.
    stored: Option<(Instant, u32)>,
    /// The last one.
    moment_ms: u64,
    /// Since when all moments have lacked some table.
    lacks_since: Option<Instant>,
    /// The time by which old moments were last removed. A node that takes over may begin with old cuts.
    expired_ms: u64,
    /// The next cut may have been under way while bases were read.
    has_read_bases: bool,
}

impl Archive<'_> {
    fn run(&mut self, host: &impl Host) -> Result<(), String> {
        let mut failing_since = None;
        while let Some(config) = host.config() {
            let (why, is_of_node) = match self.step(&config, host) {
                Ok(has_worked) => {
                    failing_since.take_if(|_| has_worked);
                    sleep(if has_worked { Duration::ZERO } else { RETRY_AFTER });
                    continue;
                }
                Err(Failure::Node(why)) => (why, true),
                Err(Failure::Other(why)) => (why, false),
            };
            let failing_for = failing_since.get_or_insert_with(Instant::now).elapsed();
            if self.writing.has_ended || !is_of_node && failing_for > STALL_MAX {
                return Err(why);
            }
            // A failover is no reason for an alarm.
            if !is_of_node || failing_for > STALL_MAX {
                host.report(Err(why));
            }
            sleep((failing_for / 4).clamp(CUT_EVERY, STALL_MAX));
        }
        Ok(())
    }

    /// The cuts whose records are to be stored now, if any: see `Waiting::next`.
    fn due(&mut self, config: &Config) -> (Vec<Cut>, bool) {
        let (mut waiting, every) =
            (locked(self.waiting), Duration::from_secs(config.cluster_archive_seconds.into()));
        if let Some(cut) = waiting.cuts.iter_mut().find(|cut| !cut.precedes_bases) {
            cut.precedes_bases = std::mem::take(&mut self.has_read_bases);
        }
        let is_crowded = waiting.cuts.len() > waiting.capacity() / 2;
        let (cuts, is_closed) = waiting.next();
        // After a change of the map, the nodes that have the records may be about to leave.
        let is_early =
            |(at, epoch): (Instant, u32)| at.elapsed() < every && cuts.iter().all(|cut| cut.epoch == epoch);
        (
            if is_closed || is_crowded || !self.stored.is_some_and(is_early) {
                cuts.to_vec()
            } else {
                Vec::new()
            },
            is_closed,
        )
    }

    /// False if nothing was due.
    fn step(&mut self, config: &Config, host: &impl Host) -> Result<bool, Failure> {
        let (cuts, is_closed) = self.due(config);
        let Some(last) = cuts.last() else {
            let failure = locked(self.waiting).failure.clone();
            if let Some((_, why)) = failure.filter(|(since, _)| since.elapsed() > STALL_MAX) {
                self.writing.check()?;
                host.report(Err(why));
            }
            return Ok(false);
        };
        self.writing.check()?;
        let time_ms = now_ms().min(last.time_ms);
        let expires = time_ms.abs_diff(self.expired_ms) > EXPIRE_EVERY_MS;
        if expires {
            self.writing.forget_lost(false)?;
        }
        let (began, advanced) = (Instant::now(), self.writing.advance(&cuts));
        locked(self.waiting).cuts.retain(|cut| match advanced {
            Ok(_) => cut.time_ms > last.time_ms,
            // No later cut with these settings will name another primary.
            Err(Failure::Node(_)) if is_closed => cut.time_ms != last.time_ms,
            Err(_) => true,
        });
        if let Some(moment_ms) = advanced? {
            self.moment_ms = moment_ms;
            let failure = self.writing.failure();
            self.lacks_since = failure.as_ref().map(|_| self.lacks_since.unwrap_or_else(Instant::now));
            // A node's restart is no reason for an alarm.
            let is_overdue = self.lacks_since.is_some_and(|since| since.elapsed() > STALL_MAX);
            host.report(Ok((self.writing.number, moment_ms, failure.filter(|_| is_overdue))));
        }
        self.stored = None;
        let lacking = self.writing.lacking(last);
        if !lacking.is_empty() {
            tracing::info!(
                slots = lacking.len(),
                "the cluster's archive has no new moments of some tables until it has read these slots"
            );
            if self.writing.number > 0 && last.time_ms > self.moment_ms + STALL_MAX.as_millis() as u64 {
                host.report(Err(format!(
                    "it has no new moments until it has read {} slots again",
                    lacking.len()
                )));
            }
            let read = self.writing.read_bases(last, lacking);
            locked(self.waiting).cuts.iter_mut().for_each(|cut| cut.precedes_bases = true);
            self.has_read_bases = true;
            return read.map(|_| true);
        }
        // Otherwise the nodes might have to keep more of their logs than they may.
        self.stored = (!self.writing.is_busy && !last.precedes_bases).then_some((began, last.epoch));
        if expires {
            self.expired_ms = time_ms;
            self.expire(config.cluster_archive_days)?;
        }
        let outdated = self.writing.manifest.bound_logs(&last.missing.0);
        if !outdated.is_empty() && !is_closed {
            self.writing.read_bases(last, outdated)?;
        }
        Ok(true)
    }

    fn expire(&mut self, days: u32) -> Result<(), String> {
        let (repository, time_ms) =
            (self.writing.repository, self.expired_ms.min(self.writing.manifest.cut_ms));
        let Some(from_ms) = oldest_kept_ms(days, time_ms) else { return Ok(()) };
        let mut numbers = repository.manifests()?;
        numbers.retain(|number| *number <= self.writing.number);
        // The last moment before that time may be in the manifest before.
        match first_reaching(repository, &numbers, from_ms)? {
            0 | 1 => Ok(()),
            at => self.writing.expire(numbers[at - 1]),
        }
    }
}
