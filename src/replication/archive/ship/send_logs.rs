//! The task that uploads the logs and the settings, and then records how far the archive reaches.

use super::open_archive::OpenArchive;
use super::shipper::{AFTER_FAILURE, ArchiveRequest, LINK_EVERY};
use crate::archive::logs::LogCopy;
use crate::archive::status::Activity;
use crate::archive::{Until, names};
use haypile_base::clock::now_ms;
use haypile_base::invariant;
use haypile_base::slot::ShardId;
use haypile_storage::binlog::{LogError, Lsn};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

/// A frame may be written this long after its timestamp.
const TURN_MAX: Duration = Duration::from_secs(2);
/// How long the logs may take until they are on disk.
const SYNC_WAIT: Duration = Duration::from_secs(30);
const SYNC_POLL: Duration = Duration::from_millis(5);

impl OpenArchive {
    /// Ends when `stops` says so, but not in the middle of a piece: that would be missing, or replace what comes later.
    pub(super) async fn keep_sending(&self, logs: &mut [LogCopy], stops: &Notify) {
        loop {
            let (begun, least_ms) = (self.begun.get(), self.least_ms.get());
            let sent = self.send(logs, TURN_MAX).await;
            self.tried.set(begun);
            let next = Instant::now()
                + if sent.is_ok() { self.shipper.every } else { self.shipper.every.min(AFTER_FAILURE) };
            self.shipper.status.note(Activity::Log, sent);
            loop {
                if timeout(LINK_EVERY.min(self.shipper.every), stops.notified()).await.is_ok() {
                    return;
                }
                // A log that grows quickly is sent earlier, and so is one that has waited for a base.
                let grows = self.shipper.status.lock().waiting_bytes > self.shipper.backlog_bytes / 2;
                if grows || self.least_ms.get() != least_ms || Instant::now() >= next {
                    break;
                }
            }
        }
    }

    /// Sends everything that was written until now. Records written from here on may have timestamps up to
    /// `late` in the past.
    pub(super) async fn send(&self, logs: &mut [LogCopy], late: Duration) -> Result<(), String> {
        if self.shipper.published.disks.failed_count() > 0 {
            return Err("a disk has failed: the archive ends there".into());
        }
        if !self.has_linked_logs()? {
            // The next base begins with them.
            return Ok(());
        }
        // Without a base to come it is looked for again: an empty segment may have been replaced while it was read.
        if !self.shipper.needs_base() {
            self.damage.take();
        }
        self.is_ours().await?;
        // A segment may be new since a moment.
        self.shipper.link_new(self.awaits_backup.get())?;
        let (least_ms, now_ms) = (self.least_ms.get(), now_ms());
        self.check_clock(now_ms)?;
        let time_ms = now_ms.saturating_sub(late.as_millis() as u64).max(least_ms.min(now_ms));
        let written: Vec<Lsn> =
            self.shipper.shards().map(|shard| self.shipper.published.upto(shard)).collect();
        self.settings.send(&self.location).await?;
        self.on_disk(&written).await?;
        let mut ends = Vec::new();
        for (shard, log) in self.shipper.shards().zip(logs) {
            let upto = self.shipper.stable_lsns.upto(shard);
            // Only after `upto` is read: the files on the disk that the shard has left may end before it.
            log.follow(self.shipper.links_of(shard));
            let sent = log.send(&self.location, upto, &|| self.shipper.want_base()).await;
            self.log_bytes.update(|bytes| bytes + log.take_sent_bytes());
            if let Some(damage) = log.take_damage() {
                self.leave_segment(shard, &damage).await;
            }
            sent?;
            invariant!(
                upto >= written[ends.len()],
                "the archive has all that {shard:?} wrote before its end"
            );
            invariant!(
                upto <= self.shipper.stable_lsns.upto(shard),
                "no crash takes back {upto:?} of {shard:?}"
            );
            ends.push(upto.0);
        }
        if !self.has_linked_logs()? {
            return Ok(());
        }
        if let Some(why) = self.damage.borrow().clone() {
            return Err(why);
        }
        // The moment cannot be restored: the base that it would take is not there yet, or is a later one. That of the
        // last base can, and while slots keep moving there is no other.
        let time_ms = match self.shipper.needs_base() || self.least_ms.get() != least_ms {
            true if least_ms > self.until_ms.get() => least_ms,
            true => return Ok(()),
            false => time_ms,
        };
        let until = serde_json::to_vec(&Until { time_ms, ends }).map_err(|error| error.to_string())?;
        // Sending may have taken long.
        self.is_ours().await?;
        self.location.put(names::UNTIL, until).await?;
        self.note_until(time_ms, least_ms);
        Ok(())
    }

    /// Until the next base, the archive does not reach beyond this damage.
    async fn leave_segment(&self, shard: ShardId, damage: &LogError) {
        self.damage.replace(Some(format!("{damage}: the archive goes on from a new base")));
        // A server that stops begins no segment.
        let _asked = self.shipper.node_asks.send(ArchiveRequest::LeaveSegment(shard)).await;
    }

    async fn on_disk(&self, ends: &[Lsn]) -> Result<(), String> {
        let stable_lsns = &self.shipper.stable_lsns;
        let are_there = async {
            while self.shipper.shards().zip(ends).any(|(shard, end)| stable_lsns.upto(shard) < *end) {
                self.shipper.shards().zip(ends).for_each(|(shard, end)| stable_lsns.want(shard, *end));
                sleep(SYNC_POLL).await;
            }
        };
        timeout(SYNC_WAIT, are_there).await.map_err(|_| "the logs are not written to the disk in time".into())
    }
}
