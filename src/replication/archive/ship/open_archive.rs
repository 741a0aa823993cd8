//! The state that the tasks of the archive's thread share, and the task that links new log segments and limits
//! their backlog.

use super::shipper::{LINK_EVERY, Shipper};
use crate::archive::Until;
use crate::archive::data_files::DataFiles;
use crate::archive::location::Location;
use crate::archive::logs::CLOCK_STEP_MS;
use crate::archive::owner::Owner;
use crate::archive::settings::Versions;
use crate::archive::status::Activity;
use haypile_base::clock::now_ms;
use haypile_base::invariant;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use tokio::time::sleep;

/// The archive while it can be used.
pub(super) struct OpenArchive {
    pub location: Location,
    pub shipper: Shipper,
    pub settings: Arc<Versions>,
    /// `begun` counts the bases with which the log started afresh. `tried` is the last of them whose log was
    /// sent, or at least attempted. That log may be long from the start, and another base would not shorten
    /// it.
    pub begun: Cell<u64>,
    pub tried: Cell<u64>,
    /// How long that log was. Only this much may wait beyond the limit, or a slow store would let the disk
    /// fill up.
    pub begun_bytes: Cell<u64>,
    /// The lowest end that the archive may report: the moment of the last base that it needed, or its end at
    /// startup.
    pub least_ms: Cell<u64>,
    /// The end that the archive reports.
    pub until_ms: Cell<u64>,
    /// `least_ms` when that end was reported.
    reported_least_ms: Cell<u64>,
    /// The size of the last base, and of the log that was sent since.
    pub base_bytes: Cell<u64>,
    pub log_bytes: Cell<u64>,
    /// What the clock has last shown, also to an earlier process.
    seen_ms: Cell<u64>,
    /// A part of the log is missing since the last base, because it cannot be read.
    pub damage: RefCell<Option<String>>,
    /// From the request for a backup until the log is linked from its end on.
    pub awaits_backup: Cell<bool>,
    /// A base was begun since the unfinished uploads were last aborted.
    pub is_uploading: Cell<bool>,
    pub data_files: DataFiles,
    /// The moments before this one have expired. Only a verified base moves it on, so the last good one stays.
    pub oldest_ms: Cell<u64>,
}

impl OpenArchive {
    /// `until`: how far the archive reaches. `logged_ms`: the latest time in the clock or the logs.
    pub(super) fn new(
        location: Location,
        shipper: Shipper,
        settings: Arc<Versions>,
        until: &Until,
        logged_ms: u64,
    ) -> OpenArchive {
        let (begun, tried, begun_bytes, base_bytes, log_bytes, damage) = Default::default();
        let (least_ms, until_ms) = (Cell::new(until.time_ms), Cell::new(until.time_ms));
        // The clock may have been set back while the server did not run.
        let seen_ms = Cell::new(until.time_ms.max(logged_ms));
        OpenArchive {
            data_files: DataFiles::new(shipper.published.disks.clone()),
            oldest_ms: Cell::new(0),
            reported_least_ms: least_ms.clone(),
            location,
            shipper,
            settings,
            least_ms,
            until_ms,
            begun,
            tried,
            begun_bytes,
            base_bytes,
            log_bytes,
            seen_ms,
            damage,
            awaits_backup: Cell::new(false),
            is_uploading: Cell::new(false),
        }
    }

    pub(super) async fn link(self: Rc<Self>) {
        loop {
            let linked = self.shipper.link_new(self.awaits_backup.get());
            let bounded =
                linked.and_then(|()| self.bound_backlog()).and_then(|()| self.check_clock(now_ms()));
            self.shipper.status.note(Activity::Links, bounded);
            sleep(LINK_EVERY).await;
        }
    }

    /// If the clock was set back, moments are found again from a new base on.
    pub(super) fn check_clock(&self, now_ms: u64) -> Result<(), String> {
        note_time(&self.seen_ms, now_ms, || self.shipper.want_base())
    }

    /// The archive now reports this end, which was chosen under this `least_ms`.
    pub(super) fn note_until(&self, time_ms: u64, least_ms: u64) {
        let before_ms = self.until_ms.replace(time_ms);
        let has_new_base = self.reported_least_ms.replace(least_ms) != least_ms;
        // Several small steps of the clock can add up.
        invariant!(
            has_new_base || before_ms <= time_ms + 5 * CLOCK_STEP_MS,
            "the archive's end falls from {before_ms} to {time_ms} only with a new base"
        );
        self.shipper.status.lock().until_ms = time_ms;
    }

    /// If too much of the log waits, the archive has to go on from a new base.
    fn bound_backlog(&self) -> Result<(), String> {
        let bytes = self.shipper.waiting_bytes()?;
        let allowance = if self.tried == self.begun { 0 } else { self.begun_bytes.get() };
        if bytes <= self.shipper.backlog_bytes.saturating_add(allowance) {
            return Ok(());
        }
        // The other disks must not fill up because that of the data directory has failed.
        let wanted = self.shipper.want_base();
        if wanted.is_ok() || self.shipper.published.disks.has_data_dir_failed() {
            self.shipper.links().try_for_each(|links| links.clear()).map_err(|error| error.to_string())?;
        }
        wanted?;
        tracing::warn!(
            mib = bytes >> 20,
            "the archive was not reached for too long: it goes on from a new base"
        );
        Ok(())
    }

    /// Fails if the archive has disappeared, or another node has taken it.
    pub(super) async fn is_ours(&self) -> Result<(), String> {
        Owner::new(&self.shipper.node).check(&self.location).await
    }

    /// Whether the logs are kept for the archive since its last base.
    pub(super) fn has_linked_logs(&self) -> Result<bool, String> {
        let empty: Result<Vec<bool>, _> = self.shipper.links().map(|links| links.is_empty()).collect();
        Ok(!empty.map_err(|error| error.to_string())?.contains(&true))
    }
}

/// A step back is noticed again and again until the request for a base is stored, which a full disk may prevent.
fn note_time(
    seen_ms: &Cell<u64>,
    now_ms: u64,
    want_base: impl FnOnce() -> Result<(), String>,
) -> Result<(), String> {
    if seen_ms.get() > now_ms + CLOCK_STEP_MS {
        want_base()?;
    }
    seen_ms.set(now_ms);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_was_set_back_is_remembered_until_a_base_is_requested() {
        let (seen_ms, full) = (Cell::new(60_000), || Err("the disk is full".to_owned()));
        assert!(note_time(&seen_ms, 10_000, full).is_err());
        assert!(note_time(&seen_ms, 10_100, full).is_err());
        assert_eq!(note_time(&seen_ms, 10_200, || Ok(())), Ok(()));
        assert_eq!(note_time(&seen_ms, 10_300, full), Ok(()));
    }
}
