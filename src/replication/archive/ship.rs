//! The thread that adds to the archive while the server runs: what the logs have grown by, settings that have changed, and
//! from time to time a base.
//!
//! Must not know how a node makes a backup of itself: it asks for one.

use super::Until;
use super::bases::{self, Base};
use super::links::Links;
use super::location::{Location, Retrying};
use super::logs::LogCopy;
use super::names::{self, PieceName};
use super::owner::Owner;
use super::settings::Versions;
use super::status::{Activity, ArchiveStatus};
use futures_util::future::join;
use haypile_base::clock::now_ms;
use haypile_base::error::Fault;
use haypile_base::slot::ShardId;
use haypile_base::util::atomic_file;
use haypile_engine::scheduler::published::Published;
use haypile_engine::shard::stable::StableLsns;
use haypile_storage::binlog::{LogError, Lsn};
use haypile_storage::checkpoint::manifest::NodeIdentity;
use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::runtime::LocalOptions;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{sleep, timeout};

/// How often new segments are linked. They are kept for longer than that, even if nobody needs them.
const LINK_EVERY: Duration = Duration::from_secs(1);
/// A frame may be written so long after its time.
const TURN_MAX: Duration = Duration::from_secs(2);
/// A clock that is set back by less only moves some moments.
const CLOCK_STEP_MS: u64 = 1_000;
/// How long the logs may take until they are on disk.
const SYNC_WAIT: Duration = Duration::from_secs(30);
const SYNC_POLL: Duration = Duration::from_millis(5);
/// Before something is tried again that has failed.
const AFTER_FAILURE: Duration = Duration::from_secs(10);
/// Cleaning up reads every base, so that it is tried less and less often.
const CLEANUP_PAUSE_MAX: Duration = Duration::from_secs(600);
/// A restore reads the log since the last base. A new one is made early when that has grown beyond this and beyond all
/// files; but no more than so many in the time for one, since every base is kept and read again.
const LOG_WITHOUT_BASE_BYTES: u64 = 256 << 20;
const EARLY_BASES_MAX: u128 = 24;
/// A server that stops tries to send the rest until no request has succeeded for so long, but not beyond the second time.
const END_WAIT: Duration = Duration::from_secs(10);
const END_WAIT_MAX: Duration = Duration::from_secs(25);

/// What the thread asks of the node.
pub enum ArchiveRequest {
    /// A backup, and to be told where it is.
    Backup(oneshot::Sender<Result<PathBuf, String>>),
    /// The log of this shard is damaged: it is to go on in another segment, and a backup must not need this one.
    LeaveSegment(ShardId),
}
pub type ArchiveRequests = mpsc::Receiver<ArchiveRequest>;

/// What the thread is started with.
pub struct Shipper {
    pub place: String,
    /// How often the log is sent.
    pub every: Duration,
    pub base_every: Duration,
    /// For how many days back every moment is kept; 0: for ever.
    pub days: u32,
    /// How much of the log is kept for the archive while its place cannot be reached.
    pub backlog_bytes: u64,
    pub data_dir: PathBuf,
    pub node: NodeIdentity,
    pub published: Arc<Published>,
    pub stable_lsns: Arc<StableLsns>,
    pub status: Arc<ArchiveStatus>,
    pub node_asks: mpsc::Sender<ArchiveRequest>,
}

/// The running thread.
pub struct Shipping {
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl Shipping {
    /// Ends the thread when it has sent the rest. The logs must not grow any more.
    pub fn end(self) -> Result<(), Fault> {
        drop(self.stop);
        self.thread.join().map_err(|_| Fault::new("the thread of the archive", "panicked"))
    }
}

impl Shipper {
    /// The logs must have been recovered.
    pub fn start(self) -> Result<Shipping, Fault> {
        let failed = |error| Fault::new("starting the thread of the archive", error);
        let (stop, stopped) = oneshot::channel();
        let recovered: Vec<u64> = self.shards().map(|shard| self.stable_lsns.upto(shard).0).collect();
        let settings = Versions::watch(self.data_dir.clone());
        let run = move || {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = match runtime.enable_all().build_local(LocalOptions::default()) {
                Ok(runtime) => runtime,
                Err(error) => return self.status.note(Activity::Log, Err(error.to_string())),
            };
            runtime.block_on(self.run(recovered, settings, stopped));
            // A file system that does not answer holds up nobody.
            runtime.shutdown_background();
        };
        let thread = std::thread::Builder::new().name("archive".into()).spawn(run).map_err(failed)?;
        Ok(Shipping { stop, thread })
    }

    async fn run(self, recovered: Vec<u64>, settings: Arc<Versions>, mut stopped: oneshot::Receiver<()>) {
        let logged_ms = self.links().filter_map(|links| links.logged_ms()).fold(now_ms(), u64::max);
        let (place, until) = tokio::select! {
            _ = &mut stopped => return tracing::warn!("the archive was not opened: the next start sends what it lacks"),
            opened = self.open(&recovered) => opened,
            never = self.keep_linking() => match never {},
        };
        tracing::info!(%place, "the archive is kept");
        let (begun, tried, begun_bytes, base_bytes, log_bytes, damage) = Default::default();
        let (least_ms, until_ms) = (Cell::new(until.time_ms), Cell::new(until.time_ms));
        // The clock may have been set back while the server did not run.
        let seen_ms = Cell::new(until.time_ms.max(logged_ms));
        let this = Rc::new(OpenArchive {
            location: place,
            shipper: self,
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
            is_uploading: Cell::new(false),
        });
        this.run(stopped).await;
    }

    /// Tries until the place can be used. `recovered`: where the logs ended when the server started.
    async fn open(&self, recovered: &[u64]) -> (Location, Until) {
        let mut pause = LINK_EVERY;
        loop {
            match self.try_open(recovered).await {
                Ok(opened) => {
                    self.status.note(Activity::Log, Ok(()));
                    return opened;
                }
                Err(why) => self.status.note(Activity::Log, Err(why)),
            }
            sleep(pause).await;
            pause = (pause + LINK_EVERY).min(AFTER_FAILURE);
        }
    }

    /// Keeps the log also while the place cannot be opened.
    async fn keep_linking(&self) -> Infallible {
        loop {
            sleep(LINK_EVERY).await;
            self.status.note(Activity::Links, self.link_some());
        }
    }

    /// Links new segments, as far as there is room for them.
    fn link_some(&self) -> Result<(), String> {
        match self.waiting_bytes()? > self.backlog_bytes {
            true => Ok(()),
            false => self.links().try_for_each(|links| links.add()).map_err(|error| error.to_string()),
        }
    }

    /// How much of the log is kept for the archive. INFO shows it from now on.
    fn waiting_bytes(&self) -> Result<u64, String> {
        let sizes: Result<Vec<u64>, _> = self.links().map(|links| links.bytes()).collect();
        let bytes = sizes.map_err(|error| error.to_string())?.into_iter().sum();
        self.status.lock().waiting_bytes = bytes;
        Ok(bytes)
    }

    async fn try_open(&self, recovered: &[u64]) -> Result<(Location, Until), String> {
        self.tidy()?;
        // An archive that was there and is gone is not begun anew: its disk is not mounted, and a new one would be on this
        // node's own.
        let known = bases::staging(&self.data_dir).join("place");
        let is_known = fs::read_to_string(&known).is_ok_and(|place| place == self.place);
        let place = if is_known { self.open_known(&known).await? } else { self.begin().await? };
        let until = Until::read(&place).await?.unwrap_or_default();
        if until.ends.iter().zip(recovered).any(|(archived, here)| archived > here) {
            return Err(format!(
                "{place} has records that this node has lost: its data directory is an older copy. Choose another place"
            ));
        }
        if !is_known {
            self.change_location(&until)?;
            atomic_file::replace(&known, self.place.as_bytes())
                .map_err(|error| format!("{}: {error}", known.display()))?;
        }
        if let Err(why) = place.remove_temporary_files(names::ALL).await {
            tracing::warn!(why, "temporary files may stay in the archive");
        }
        Ok((place, until))
    }

    /// What was sent to another place is missing in this one, which reaches `until` there.
    fn change_location(&self, until: &Until) -> Result<(), String> {
        self.want_base()?;
        let mut goes_on = true;
        for (shard, links) in self.links().enumerate() {
            let linked = links.segments().map_err(|error| error.to_string())?;
            let both = linked.first().zip(until.ends.get(shard));
            goes_on &= both.is_some_and(|(oldest, end)| oldest.first <= Lsn(*end).next());
        }
        match goes_on {
            // It may be the same archive under another name: what waits for it is not given up.
            true => Ok(()),
            // The base may need segments that are not linked any more. It brings them.
            false => self.links().try_for_each(|links| links.clear()).map_err(|error| error.to_string()),
        }
    }

    async fn open_location(&self, creates: bool) -> Result<Location, String> {
        let text = self.place.clone();
        let place = tokio::task::spawn_blocking(move || Location::parse(&text, creates)).await;
        let (place, status) = (place.map_err(|error| error.to_string())??, self.status.clone());
        Ok(place.noting_uploads_in(bases::staging(&self.data_dir)).on_retry(move |retrying| match retrying {
            Retrying::Again => status.lock().retries += 1,
            Retrying::Stuck(why) => status.note(Activity::Store, Err(why)),
            Retrying::Works => status.note(Activity::Store, Ok(())),
        }))
    }

    /// `known`: the file which says that this node has had its archive there.
    async fn open_known(&self, known: &Path) -> Result<Location, String> {
        let gone = |why| format!("{why}. To begin another archive there, remove {}", known.display());
        let place = self.open_location(false).await.map_err(gone)?;
        // A store that does not answer is no reason for that.
        let found = Owner::find(&place).await?;
        Owner::new(&self.node).is(found, &place).map_err(gone)?;
        Ok(place)
    }

    async fn begin(&self) -> Result<Location, String> {
        let place = self.open_location(true).await?;
        Owner::new(&self.node).begin(&place).await.map(|()| place)
    }

    /// Removes backups that were on their way when the server ended.
    fn tidy(&self) -> Result<(), String> {
        let dir = bases::staging(&self.data_dir);
        let failed = |error: std::io::Error| format!("{}: {error}", dir.display());
        fs::create_dir_all(&dir).map_err(failed)?;
        for entry in fs::read_dir(&dir).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let is_of_shard = entry.file_name().to_string_lossy().starts_with("shard-");
            if !is_of_shard && entry.file_type().map_err(failed)?.is_dir() {
                fs::remove_dir_all(entry.path()).map_err(failed)?;
            }
        }
        Ok(())
    }

    /// These say that the archive has to go on from a new base, also after a crash. The second: it is being made.
    /// A base that is only due has none: the log goes on from the last one meanwhile.
    fn base_files(&self) -> [PathBuf; 2] {
        ["base-wanted", "base-wanted.begun"].map(|name| bases::staging(&self.data_dir).join(name))
    }

    fn needs_base(&self) -> bool {
        self.base_files().iter().any(|path| path.exists())
    }

    fn want_base(&self) -> Result<(), String> {
        let [path, _] = self.base_files();
        fs::write(&path, "").map_err(|error| format!("{}: {error}", path.display()))
    }

    fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.node.shards).map(ShardId)
    }

    fn links(&self) -> impl Iterator<Item = Links> {
        (0..self.node.shards).map(|shard| {
            let name = format!("shard-{shard:03}");
            Links::new(self.data_dir.join(&name).join("log"), bases::staging(&self.data_dir).join(name))
        })
    }
}

/// The archive while it can be used.
struct OpenArchive {
    location: Location,
    shipper: Shipper,
    settings: Arc<Versions>,
    /// The last base with which the log begins anew, and the last one of these whose log was sent, or at least tried. That
    /// log may be long from the start, and another base would not make it shorter.
    begun: Cell<u64>,
    tried: Cell<u64>,
    /// How long that log was. Only so much may wait beyond the bound, or a slow store would let the disk fill up.
    begun_bytes: Cell<u64>,
    /// The archive is never said to end before this: the moment of the last base that it needed, or its end at the start.
    least_ms: Cell<u64>,
    /// Where it is said to end.
    until_ms: Cell<u64>,
    /// The size of the last base, and of the log that was sent since.
    base_bytes: Cell<u64>,
    log_bytes: Cell<u64>,
    /// What the clock has last shown, also to an earlier process.
    seen_ms: Cell<u64>,
    /// A part of the log is missing since the last base, because it cannot be read.
    damage: RefCell<Option<String>>,
    /// A base was begun since the unfinished uploads were last aborted.
    is_uploading: Cell<bool>,
}

impl OpenArchive {
    /// Until the server has stopped, and the rest is sent.
    async fn run(self: Rc<Self>, stopped: oneshot::Receiver<()>) {
        let mut logs: Vec<LogCopy> = self.shipper.links().map(LogCopy::new).collect();
        let linking = tokio::task::spawn_local(self.clone().link());
        let bases = tokio::task::spawn_local(self.clone().keep_bases());
        let (stops, is_sent) = (Notify::new(), Cell::new(false));
        let (stop_linking, stop_bases) = (linking.abort_handle(), bases.abort_handle());
        let sending = async {
            self.keep_sending(&mut logs, &stops).await;
            // The logs have ended: whoever asks for a later moment means this state.
            let rest = self.send(&mut logs, Duration::ZERO).await;
            self.shipper.status.note(Activity::Log, rest);
            is_sent.set(true);
        };
        let aborting = async {
            let _aborted = bases.await;
            if self.is_uploading.get() {
                self.shipper.status.note(Activity::Cleanup, self.abort_uploads().await);
            }
        };
        let too_late = async {
            let _dropped = stopped.await;
            stop_linking.abort();
            stop_bases.abort();
            stops.notify_one();
            self.shutdown_deadline().await;
        };
        tokio::select! {
            _ = join(sending, aborting) => {}
            () = too_late => match is_sent.get() {
                true => tracing::warn!("an unfinished upload stays in the archive until the next start"),
                false => tracing::error!("the rest could not be sent in time: the archive lacks it until the next start"),
            },
        }
        if let Err(why) = self.shipper.tidy() {
            tracing::warn!(why, "a backup that was made for the archive stays until the next start");
        }
        if self.shipper.needs_base() {
            tracing::warn!("the archive lacks the last moments until the next start has sent a base");
        }
    }

    /// Returns when a server that has begun to stop is to wait no longer.
    async fn shutdown_deadline(&self) {
        let began = Instant::now();
        loop {
            let succeeded = self.location.succeeded().map_or(began, |succeeded| succeeded.max(began));
            match (succeeded + END_WAIT).min(began + END_WAIT_MAX).checked_duration_since(Instant::now()) {
                Some(left) => sleep(left).await,
                None => return,
            }
        }
    }

    async fn link(self: Rc<Self>) {
        loop {
            let linked =
                self.shipper.links().try_for_each(|links| links.add()).map_err(|error| error.to_string());
            let bounded = linked.and_then(|()| self.bound_backlog()).and_then(|()| self.check_clock());
            self.shipper.status.note(Activity::Links, bounded);
            sleep(LINK_EVERY).await;
        }
    }

    /// If the clock was set back, moments are found again from a new base on.
    fn check_clock(&self) -> Result<(), String> {
        let now_ms = now_ms();
        match self.seen_ms.replace(now_ms) > now_ms + CLOCK_STEP_MS {
            true => self.shipper.want_base(),
            false => Ok(()),
        }
    }

    /// If too much of the log waits, the archive has to go on from a new base.
    fn bound_backlog(&self) -> Result<(), String> {
        let bytes = self.shipper.waiting_bytes()?;
        let brought = if self.tried == self.begun { 0 } else { self.begun_bytes.get() };
        if bytes <= self.shipper.backlog_bytes.saturating_add(brought) {
            return Ok(());
        }
        self.shipper.want_base()?;
        self.shipper.links().try_for_each(|links| links.clear()).map_err(|error| error.to_string())?;
        tracing::warn!(
            mib = bytes >> 20,
            "the archive was not reached for too long: it goes on from a new base"
        );
        Ok(())
    }

    /// Ends when `stops` says so, but not in the middle of a piece: that would be missing, or replace what comes later.
    async fn keep_sending(&self, logs: &mut [LogCopy], stops: &Notify) {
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

    /// Sends everything that was written until now. What is written from here on may have a time that is `late` by so much.
    async fn send(&self, logs: &mut [LogCopy], late: Duration) -> Result<(), String> {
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
        self.shipper.links().try_for_each(|links| links.add()).map_err(|error| error.to_string())?;
        self.check_clock()?;
        let (least_ms, now_ms) = (self.least_ms.get(), now_ms());
        let time_ms = now_ms.saturating_sub(late.as_millis() as u64).max(least_ms.min(now_ms));
        let ends: Vec<Lsn> = self.shipper.shards().map(|shard| self.shipper.published.upto(shard)).collect();
        self.settings.send(&self.location).await?;
        self.on_disk(&ends).await?;
        let mut ends = Vec::new();
        for (shard, log) in self.shipper.shards().zip(logs) {
            let upto = self.shipper.stable_lsns.upto(shard);
            let sent = log.send(&self.location, upto, &|| self.shipper.want_base()).await;
            self.log_bytes.update(|bytes| bytes + log.take_sent_bytes());
            if let Some(damage) = log.take_damage() {
                self.leave_segment(shard, &damage).await;
            }
            sent?;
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
        self.until_ms.set(time_ms);
        self.shipper.status.lock().until_ms = time_ms;
        Ok(())
    }

    /// Fails if the archive has disappeared, or another node has taken it.
    async fn is_ours(&self) -> Result<(), String> {
        Owner::new(&self.shipper.node).check(&self.location).await
    }

    /// Until the next base, the archive does not reach beyond this damage.
    async fn leave_segment(&self, shard: ShardId, damage: &LogError) {
        self.damage.replace(Some(format!("{damage}: the archive goes on from a new base")));
        // A server that stops begins no segment.
        let _asked = self.shipper.node_asks.send(ArchiveRequest::LeaveSegment(shard)).await;
    }

    /// Whether the logs are kept for the archive since its last base.
    fn has_linked_logs(&self) -> Result<bool, String> {
        let empty: Result<Vec<bool>, _> = self.shipper.links().map(|links| links.is_empty()).collect();
        Ok(!empty.map_err(|error| error.to_string())?.contains(&true))
    }

    async fn on_disk(&self, ends: &[Lsn]) -> Result<(), String> {
        let are_there = async {
            while self
                .shipper
                .shards()
                .zip(ends)
                .any(|(shard, end)| self.shipper.stable_lsns.upto(shard) < *end)
            {
                self.shipper
                    .shards()
                    .zip(ends)
                    .for_each(|(shard, end)| self.shipper.stable_lsns.want(shard, *end));
                sleep(SYNC_POLL).await;
            }
        };
        timeout(SYNC_WAIT, are_there).await.map_err(|_| "the logs are not written to the disk in time".into())
    }

    async fn keep_bases(self: Rc<Self>) {
        // When to clean up next. An earlier process may have left something.
        let (mut cleanup, mut pause) = (Some(Instant::now()), AFTER_FAILURE);
        let mut has_failed = false;
        loop {
            let made = self.base_if_due().await;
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
        let (newest, days) = (self.shipper.status.lock().base_ms, self.shipper.days);
        match has_failed {
            true => self.location.remove(bases::unfinished(&self.location).await?).await?,
            false => bases::clean_up(&self.location, now_ms(), days, newest).await?,
        }
        aborted
    }

    async fn abort_uploads(&self) -> Result<(), String> {
        self.is_ours().await?;
        self.location.abort_uploads(&[names::FILES, names::BASES]).await
    }

    async fn base_if_due(&self) -> Result<(), String> {
        let known = self.shipper.status.lock().base_ms;
        let last = if known == 0 { self.last_base().await? } else { Some(known) };
        let (log_bytes, base_bytes) = (self.log_bytes.get(), self.base_bytes.get());
        let is_old =
            |last| is_due(now_ms().saturating_sub(last), self.shipper.base_every, log_bytes, base_bytes);
        if last.is_none() || !self.has_linked_logs()? {
            self.shipper.want_base()?;
        }
        let is_needed = self.shipper.needs_base();
        if !is_needed && !last.is_some_and(is_old) {
            self.shipper.status.lock().base_ms = last.unwrap_or(0);
            return Ok(());
        }
        self.is_ours().await?;
        let [wanted, begun] = self.shipper.base_files();
        // What wants another one from here on is not satisfied by this.
        match fs::rename(&wanted, &begun) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(format!("{}: {error}", wanted.display()));
            }
            _ => {}
        }
        let (answer, answered) = oneshot::channel();
        self.shipper
            .node_asks
            .send(ArchiveRequest::Backup(answer))
            .await
            .map_err(|_| "the server stops".to_owned())?;
        let dir = answered.await.map_err(|_| "the server stops".to_owned())??;
        let sent = self.send_base(&dir, last.is_none()).await;
        fs::remove_dir_all(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        let base = sent?;
        if is_needed {
            fs::remove_file(&begun).map_err(|error| format!("{}: {error}", begun.display()))?;
            self.least_ms.set(base.backup.time_ms);
        }
        self.shipper.status.lock().base_ms = base.backup.time_ms;
        self.base_bytes.set(base.backup.bytes());
        self.log_bytes.update(|bytes| bytes - log_bytes);
        tracing::info!(place = %self.location, "the archive has a new base");
        Ok(())
    }

    /// Makes a base of the backup in `dir`.
    async fn send_base(&self, dir: &Path, is_first: bool) -> Result<Base, String> {
        if is_first || !self.has_linked_logs()? {
            for (shard, links) in self.shipper.shards().zip(self.shipper.links()) {
                let log = dir.join(format!("shard-{:03}/log", shard.0));
                links.begin(&log).map_err(|error| error.to_string())?;
            }
            self.begun_bytes.set(self.shipper.waiting_bytes()?);
            self.begun.set(self.begun.get() + 1);
        }
        self.is_uploading.set(true);
        bases::send(&self.location, dir).await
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

/// Whether the last base is too old, or the log since then too long. `age_ms`: of this base.
fn is_due(age_ms: u64, every: Duration, log_bytes: u64, base_bytes: u64) -> bool {
    let is_long = log_bytes > base_bytes.max(LOG_WITHOUT_BASE_BYTES);
    u128::from(age_ms) > every.as_millis() / if is_long { EARLY_BASES_MAX } else { 1 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_log_gets_a_base_before_its_time() {
        const HOUR_MS: u64 = 3_600_000;
        let day = Duration::from_secs(24 * 3600);
        let due = |hours: u64, log_bytes, base_bytes| is_due(hours * HOUR_MS, day, log_bytes, base_bytes);
        assert!(due(25, 0, 1 << 40) && !due(23, LOG_WITHOUT_BASE_BYTES, 0));
        assert!(due(2, LOG_WITHOUT_BASE_BYTES + 1, 0) && !due(1, u64::MAX, 0));
        assert!(!due(2, 1 << 30, 1 << 30) && due(2, (1 << 30) + 1, 1 << 30));
    }
}
