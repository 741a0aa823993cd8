//! The task that makes a base when one is needed or due, and removes what the archive no longer needs.

use super::open_archive::OpenArchive;
use super::shipper::{AFTER_FAILURE, ArchiveRequest, LINK_EVERY};
use crate::archive::bases::{self, Base};
use crate::archive::names::{self, PieceName};
use crate::archive::salvaged;
use crate::archive::schedule::{due_in, oldest_kept_ms};
use crate::archive::status::Activity;
use haypile_base::clock::now_ms;
use haypile_base::invariant;
use haypile_base::util::files::{at_path, if_there};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::time::sleep;

/// Cleaning up reads every base, so that it is tried less and less often.
const CLEANUP_PAUSE_MAX: Duration = Duration::from_secs(600);
/// A restore replays the log since the last base. A new base is made early when that log is larger than both
/// this size and the base. Every base is kept and read again by the cleanup, so there are at most
/// `EARLY_BASES_MAX` within one regular interval.
const LOG_WITHOUT_BASE_BYTES: u64 = 256 << 20;
const EARLY_BASES_MAX: u32 = 24;

impl OpenArchive {
    pub(super) async fn keep_bases(self: Rc<Self>) {
        // When to clean up next. An earlier process may have left something.
        let (mut cleanup, mut pause) = (Some(Instant::now()), AFTER_FAILURE);
        let mut has_failed = false;
        loop {
            let made = self.base_if_due().await;
            self.awaits_backup.set(false);
            let has_recovered = std::mem::replace(&mut has_failed, made.is_err()) && made.is_ok();
            self.shipper.status.note(Activity::Base, made);
            if self.is_uploading.get() || has_recovered || cleanup.is_some_and(|due| due <= Instant::now()) {
                let cleaned = self.clean_up(has_failed).await;
                cleanup = (has_failed || cleaned.is_err()).then(|| Instant::now() + pause);
                pause = if cleaned.is_ok() { AFTER_FAILURE } else { CLEANUP_PAUSE_MAX.min(2 * pause) };
                self.shipper.status.note(Activity::Cleanup, cleaned);
            }
            sleep(if has_failed { AFTER_FAILURE } else { LINK_EVERY }).await;
        }
    }

    /// `has_failed`: the last base has. The next attempt goes on with the shared files that have arrived.
    async fn clean_up(&self, has_failed: bool) -> Result<(), String> {
        let aborted = self.abort_uploads().await;
        self.is_uploading.set(false);
        self.is_ours().await?;
        let (newest, oldest) = (self.shipper.status.lock().base_ms, self.oldest_ms.get());
        match has_failed {
            true => self.location.remove(bases::unfinished(&self.location).await?).await?,
            false => bases::clean_up(&self.location, &self.shipper.node.id, oldest, newest).await?,
        }
        aborted
    }

    pub(super) async fn abort_uploads(&self) -> Result<(), String> {
        self.is_ours().await?;
        self.location.abort_uploads(&[names::FILES, names::BASES]).await
    }

    async fn base_if_due(&self) -> Result<(), String> {
        let known = self.shipper.status.lock().base_ms;
        let last = if known == 0 { self.last_base().await? } else { Some(known) };
        self.shipper.status.lock().base_ms = last.unwrap_or(0);
        let (log_bytes, base_bytes) = (self.log_bytes.get(), self.base_bytes.get());
        let is_old = |last| is_due(last, now_ms(), self.shipper.base_every, log_bytes, base_bytes);
        if last.is_none() || !self.has_linked_logs()? {
            self.shipper.want_base()?;
        }
        let is_needed = self.shipper.needs_base();
        let salvage = salvaged::read(&self.shipper.data_dir)?;
        if !is_needed && salvage.is_none() && !last.is_some_and(is_old) {
            return Ok(());
        }
        self.is_ours().await?;
        let [wanted, begun] = self.shipper.base_files();
        // A base that is requested from here on is not satisfied by this one.
        if_there(fs::rename(&wanted, &begun)).map_err(at_path(&wanted))?;
        let outdated = self.settings.ahead_of_clock(&self.location).await?;
        let (answer, answered) = oneshot::channel();
        self.awaits_backup.set(true);
        self.shipper
            .node_asks
            .send(ArchiveRequest::Backup(answer))
            .await
            .map_err(|_| "the server stops".to_owned())?;
        let dir = answered.await.map_err(|_| "the server stops".to_owned())??;
        let sent = self.send_base(&dir, last.is_none(), &outdated).await;
        self.shipper.tidy()?;
        let base = sent?;
        if is_needed {
            fs::remove_file(&begun).map_err(|error| format!("{}: {error}", begun.display()))?;
            self.least_ms.set(base.backup.time_ms);
        }
        self.shipper.status.lock().base_ms = base.backup.time_ms;
        self.base_bytes.set(base.backup.bytes());
        self.log_bytes.update(|bytes| bytes - log_bytes);
        tracing::info!(place = %self.location, "the archive has a new base");
        salvage.map_or(Ok(()), |mark| salvaged::unmark(&self.shipper.data_dir, mark))
    }

    /// Makes a base of the backup in `dir`.
    async fn send_base(&self, dir: &Path, is_first: bool, outdated: &BTreeSet<u64>) -> Result<Base, String> {
        if is_first || !self.has_linked_logs()? {
            for shard in self.shipper.shards() {
                let log = dir.join(format!("shard-{:03}/log", shard.0));
                self.shipper.links_of(shard).begin(&log).map_err(|error| error.to_string())?;
            }
            self.begun_bytes.set(self.shipper.waiting_bytes()?);
            self.begun.set(self.begun.get() + 1);
        }
        self.awaits_backup.set(false);
        self.is_uploading.set(true);
        let oldest_ms = oldest_kept_ms(self.shipper.days, now_ms()).unwrap_or(0);
        // A file in a directory may have decayed since it was verified, and a base that expires now may be the last one
        // without it.
        if !self.location.is_bucket()
            && bases::times(&self.location).await?.get(1).is_some_and(|second| *second <= oldest_ms)
        {
            self.data_files.trust_only(&[]);
        }
        let base = bases::send(&self.location, dir, outdated, &self.data_files).await?;
        invariant!(base.logs.len() == self.shipper.shards().count(), "a base names the start of every log");
        self.oldest_ms.set(oldest_ms);
        Ok(base)
    }

    /// The moment of the last base, if the log can go on from it.
    async fn last_base(&self) -> Result<Option<u64>, String> {
        let Some(last) = bases::times(&self.location).await?.last().copied() else { return Ok(None) };
        let base = Base::read(&self.location, last).await?;
        if base.backup.shards != self.shipper.node.shards {
            self.shipper.want_base()?;
        }
        self.base_bytes.set(base.backup.bytes());
        let mut log_bytes = 0;
        for shard in self.shipper.shards() {
            let pieces = PieceName::among(&self.location.list(&names::logs(shard)).await?);
            let since = pieces.iter().filter(|piece| piece.time_ms > last);
            log_bytes += since.map(|piece| piece.bytes).sum::<u64>();
        }
        self.log_bytes.set(log_bytes);
        Ok(Some(last))
    }
}

/// Whether the last base is too old, or the log since then too long.
fn is_due(last_ms: u64, time_ms: u64, every: Duration, log_bytes: u64, base_bytes: u64) -> bool {
    let is_long = log_bytes > base_bytes.max(LOG_WITHOUT_BASE_BYTES);
    due_in(every / if is_long { EARLY_BASES_MAX } else { 1 }, last_ms, time_ms).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_log_gets_a_base_before_its_time() {
        const HOUR_MS: u64 = 3_600_000;
        let day = Duration::from_secs(24 * 3600);
        let due = |hours: u64, log_bytes, base_bytes| is_due(0, hours * HOUR_MS, day, log_bytes, base_bytes);
        assert!(due(25, 0, 1 << 40) && !due(23, LOG_WITHOUT_BASE_BYTES, 0));
        assert!(due(2, LOG_WITHOUT_BASE_BYTES + 1, 0) && !due(1, u64::MAX, 0));
        assert!(!due(2, 1 << 30, 1 << 30) && due(2, (1 << 30) + 1, 1 << 30));
    }
}
