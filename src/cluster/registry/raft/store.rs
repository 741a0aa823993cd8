//! A member's Raft storage, in one file: its vote, the log entries, and the last snapshot.
//!
//! The data directory's `FORMAT.md` describes the file. A separate thread writes it, so that a slow disk does
//! not delay requests that need no write.

use super::log_file::{LogFile, capacity};
use super::state::{Applied, Snapshot, State};
use super::types::{Change, Entry, LogId, Members, Meta, Types, Vote};
use super::{Id, generation};
use futures_util::{Stream, TryStreamExt};
use haypile_base::knobs;
use haypile_base::util::atomic_file;
use haypile_base::util::files::if_there;
use haypile_base::util::locked;
use haypile_base::{agreed, invariant};
use openraft::storage::{EntryResponder, IOFlushed, LogState, RaftLogStorage, RaftStateMachine};
use openraft::{Membership, RaftLogReader, RaftSnapshotBuilder};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs;
use std::io;
use std::ops::RangeBounds;
use std::path::Path;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

const FORMAT: u32 = 1;
/// The interval at which a failed write is tried again.
const RETRY: Duration = Duration::from_secs(1);
/// New requests are refused while a single write has been running for longer than this.
const WRITE_MAX: Duration = Duration::from_secs(1);

/// A line of the file.
#[derive(Serialize, Deserialize)]
enum Record {
    /// The first line.
    Begin {
        format: u32,
        id: Id,
    },
    Vote(Vote),
    Entries(Vec<Entry>),
    /// The entries from this index on are truncated.
    Cut(u64),
    /// Everything up to this entry is in a snapshot.
    Purged(LogId),
    Snapshot(Meta, State),
}

#[derive(Default)]
struct LogContent {
    id: Id,
    vote: Option<Vote>,
    log: BTreeMap<u64, Entry>,
    purged: Option<LogId>,
    snapshot: Option<(Meta, State)>,
    /// Bytes that may still be appended to the file before it is replaced by a shorter one.
    free_bytes: usize,
}

impl LogContent {
    fn last(&self) -> Option<LogId> {
        self.log.last_key_value().map(|(_, entry)| entry.log_id).or(self.purged)
    }

    /// The vote, or one below all others.
    fn voted(&self) -> Vote {
        self.vote.unwrap_or_else(|| Vote::new(0, 0))
    }

    /// The rules of Raft for the next record. `applied` is the last entry that the state has.
    fn check_next(&self, record: &Record, applied: Option<LogId>) {
        let (voted, index) = (self.voted(), |id: Option<LogId>| id.map(|id| id.index));
        match record {
            Record::Begin { .. } => {}
            Record::Vote(vote) => {
                assert!(vote.leader_id >= voted.leader_id, "votes only rise: {voted} to {vote}");
            }
            Record::Entries(entries) => {
                let mut last = self.last();
                for id in entries.iter().map(|entry| entry.log_id) {
                    invariant!(id.index.checked_sub(1) == index(last), "{id} is logged right after {last:?}");
                    invariant!(id.leader_id.term <= voted.leader_id.term, "{id} is not newer than {voted}");
                    last = Some(id);
                }
            }
            Record::Cut(from) => {
                invariant!(Some(*from) > index(applied), "a cut at {from} spares {applied:?}");
            }
            Record::Purged(upto) => {
                invariant!(Some(upto.index) >= index(self.purged), "a purge to {upto} goes forward");
            }
            Record::Snapshot(meta, _) => {
                let before = self.snapshot.as_ref().and_then(|(meta, _)| meta.last_log_id);
                invariant!(index(meta.last_log_id) >= index(before), "{meta:?} is not older than {before:?}");
            }
        }
    }

    /// A start from the compacted `text` must find everything that this member has acknowledged.
    fn check_compacted(&self, text: &[u8]) {
        let (found, _) = read(text).expect("a compacted log can be read");
        let end = |of: &LogContent| of.last().map_or(0, |last| last.index + 1);
        let covered = found.snapshot.as_ref().and_then(|(meta, _)| meta.last_log_id);
        invariant!((found.id, found.vote) == (self.id, self.vote), "compaction keeps the id and the vote");
        invariant!(end(&found) >= end(self), "compaction keeps {:?}: {:?}", self.last(), found.last());
        invariant!(
            found.log.keys().copied().eq(covered.map_or(0, |last| last.index + 1)..end(&found)),
            "the compacted log has all entries after its snapshot at {covered:?}"
        );
    }

    fn take(&mut self, record: Record) {
        match record {
            Record::Begin { id, .. } => self.id = id,
            Record::Vote(vote) => self.vote = Some(vote),
            Record::Entries(entries) => {
                self.log.extend(entries.into_iter().map(|entry| (entry.log_id.index, entry)));
            }
            Record::Cut(from) => drop(self.log.split_off(&from)),
            Record::Purged(upto) => {
                self.log = self.log.split_off(&(upto.index + 1));
                self.purged = Some(upto);
            }
            Record::Snapshot(meta, state) => self.snapshot = Some((meta, state)),
        }
    }

    /// The shortest file with the same meaning. A snapshot of the applied state replaces the entries up to
    /// there, even those that Raft keeps in memory for slow members.
    fn compacted(&self, applied: &Applied) -> Vec<u8> {
        let begin = Record::Begin { format: FORMAT, id: self.id };
        let vote = self.vote.map(Record::Vote);
        let snapshot = applied.last.map(|_| Record::Snapshot(applied.described(), applied.state.clone()));
        let purged = applied.last.map(Record::Purged);
        let behind = applied.last.map_or(0, |last| last.index + 1);
        let entries = Record::Entries(self.log.range(behind..).map(|(_, entry)| entry.clone()).collect());
        let records = [Some(begin), vote, snapshot, purged, Some(entries)];
        records.iter().flatten().flat_map(line).collect()
    }
}

fn line(record: &Record) -> Vec<u8> {
    let text = serde_json::to_string(record).expect("plain fields are always JSON");
    format!("{:08x} {text}\n", crc32fast::hash(text.as_bytes())).into_bytes()
}

fn read_line(line: &[u8]) -> Result<Record, String> {
    let (sum, text) = line.split_at_checked(8).ok_or("it is too short")?;
    let text = text.strip_prefix(b" ").and_then(|text| text.strip_suffix(b"\n")).ok_or("it is no line")?;
    let sum = str::from_utf8(sum).ok().and_then(|sum| u32::from_str_radix(sum, 16).ok());
    if sum != Some(crc32fast::hash(text)) {
        return Err("its checksum is another one".into());
    }
    serde_json::from_slice(text).map_err(|error| error.to_string())
}

#[derive(Debug, thiserror::Error)]
enum Unreadable {
    #[error("it has format {0}; this program knows {FORMAT}")]
    Format(u32),
    #[error("{0}")]
    Damaged(String),
}

/// Parses the file, and returns the length of its valid part. A power failure may have torn the last line.
fn read(text: &[u8]) -> Result<(LogContent, usize), Unreadable> {
    let (mut content, mut at) = (LogContent::default(), 0);
    let mut lines = text.split_inclusive(|byte| *byte == b'\n').enumerate();
    for (number, line) in &mut lines {
        match read_line(line) {
            Ok(Record::Begin { format, .. }) if format != FORMAT => {
                return Err(Unreadable::Format(format));
            }
            Ok(record) => content.take(record),
            Err(why) if number == 0 || lines.any(|(_, later)| read_line(later).is_ok()) => {
                return Err(Unreadable::Damaged(format!("line {}: {why}", number + 1)));
            }
            Err(_) => break,
        }
        at += line.len();
    }
    Ok((content, at))
}

/// Rewrites the file so that this node is the only member of the registry, in a new generation. The file must not be in
/// use.
///
/// # Errors
/// The reason. The file is then unchanged.
pub fn keep_alone(path: &Path) -> Result<(), String> {
    let failed = |error: io::Error| format!("{}: {error}", path.display());
    let (mut content, _) = read(&fs::read(path).map_err(failed)?).map_err(|why| why.to_string())?;
    let mut all = content.snapshot.take().map(|(meta, state)| Applied::new(&meta, state)).unwrap_or_default();
    let behind = all.last.map_or(0, |last| last.index + 1);
    // Apply uncommitted entries, too, since the other members are gone.
    for entry in content.log.range(behind..).map(|(_, entry)| entry.clone()) {
        all.apply(entry);
    }
    let own = all.membership.membership().get_node(&content.id).cloned();
    let own = own.ok_or("this node has not kept the registry")?;
    let members = Membership::from(BTreeMap::from([(content.id, own)]));
    let (vote, last) = generation::next(content.id, all.last, &content.voted());
    (content.vote, all.last) = (Some(vote), Some(last));
    all.membership = Members::new(all.last, members);
    atomic_file::replace(path, &content.compacted(&all)).map_err(failed)
}

struct Job {
    bytes: Vec<u8>,
    /// The bytes replace the file instead of being appended.
    replaces: bool,
    done: Box<dyn FnOnce() + Send>,
}

/// Runs the jobs in order. `busy_since` is set to the time at which the current write began.
fn write_all(mut file: LogFile, jobs: &Receiver<Job>, busy_since: &Mutex<Option<Instant>>) {
    let note = |since| *locked(busy_since) = since;
    for Job { bytes, replaces, done } in jobs {
        note(Some(Instant::now()));
        let mut has_failed = false;
        while let Err(error) = if replaces { file.replace(&bytes) } else { file.append(&bytes) } {
            if !std::mem::replace(&mut has_failed, true) {
                let file = file.path().display();
                tracing::error!(%error, %file, "this node's part of the registry waits for the disk");
            }
            thread::sleep(RETRY);
        }
        note(None);
        done();
    }
}

/// The member's log. A write is visible at once, and is acknowledged when it is on disk.
#[derive(Clone)]
pub struct Store {
    content: Arc<Mutex<LogContent>>,
    jobs: Sender<Job>,
    busy_since: Arc<Mutex<Option<Instant>>>,
    applied: Arc<Mutex<Applied>>,
}

impl Store {
    /// Reads the file. If there is none, or it is damaged, this node is a new member and gets a random id.
    pub fn open(path: &Path) -> Result<Store, String> {
        let shown = |error: io::Error| error.to_string();
        let mut text = if_there(fs::read(path)).map_err(shown)?.unwrap_or_default();
        if let Err(Unreadable::Damaged(why)) = read(&text) {
            let kept = path.with_extension("damaged");
            tracing::error!(why, kept = %kept.display(), "the registry's file is damaged: copying it from other nodes");
            fs::rename(path, kept).map_err(shown)?;
            text.clear();
        }
        if text.is_empty() {
            let new = LogContent { id: fastrand::u64(1..), ..LogContent::default() };
            text = new.compacted(&Applied::default());
            atomic_file::replace(path, &text).map_err(shown)?;
        }
        let (mut content, length) = read(&text).map_err(|why| why.to_string())?;
        let file = LogFile::open(path, &text[..length]).map_err(shown)?;
        content.free_bytes = file.free_bytes();
        if let Some(vote) = &mut content.vote
            && vote.leader_id.node_id == content.id
        {
            // A former leader does not know how much of its log is committed, so it must be elected again
            // before it responds.
            vote.committed = false;
        }
        let applied = content.snapshot.as_ref().map(|(meta, state)| Applied::new(meta, state.clone()));
        let (jobs, received) = mpsc::channel();
        let busy_since = Arc::<Mutex<Option<Instant>>>::default();
        let noted = busy_since.clone();
        let run = move || write_all(file, &received, &noted);
        thread::Builder::new().name("registry-log".into()).spawn(run).map_err(|error| error.to_string())?;
        let applied = Arc::new(Mutex::new(applied.unwrap_or_default()));
        Ok(Store { content: Arc::new(Mutex::new(content)), jobs, busy_since, applied })
    }

    /// This node's id in the Raft group. A node that has lost the file gets a new id, because it has
    /// forgotten its vote.
    pub fn id(&self) -> Id {
        locked(&self.content).id
    }

    /// Whether the disk is so slow that new requests should be refused.
    pub fn lags(&self) -> bool {
        let since = *locked(&self.busy_since);
        since.is_some_and(|since| since.elapsed() > WRITE_MAX)
    }

    #[cfg(test)]
    pub fn pretend_to_lag(&self) {
        *locked(&self.busy_since) = Some(Instant::now() - 2 * WRITE_MAX);
    }

    /// The size of the values in the log, which is in memory.
    pub fn log_bytes(&self) -> usize {
        let size = |entry: &Entry| match &entry.payload {
            openraft::EntryPayload::Normal(Change::Swap(swap)) => {
                swap.entries.iter().map(|(_, value)| value.len()).sum()
            }
            _ => 0,
        };
        locked(&self.content).log.values().map(size).sum()
    }

    pub fn applied(&self) -> MutexGuard<'_, Applied> {
        locked(&self.applied)
    }

    pub fn last_log(&self) -> Option<LogId> {
        locked(&self.content).last()
    }

    /// Whether this member has heard of a rescued registry, and has not got its snapshot yet.
    pub fn is_superseded(&self) -> bool {
        let content = locked(&self.content);
        generation::is_superseded(content.last(), &content.voted())
    }

    fn put_then(&self, record: Record, done: impl FnOnce() + Send + 'static) {
        let mut content = locked(&self.content);
        let (is_purge, is_snapshot) =
            (matches!(record, Record::Purged(_)), matches!(record, Record::Snapshot(..)));
        let line = if is_purge { Vec::new() } else { line(&record) };
        let applied = self.applied();
        content.check_next(&record, applied.last);
        content.take(record);
        // Raft may purge entries before the snapshot that covers them is installed here. The file keeps them
        // until it is.
        let replaces =
            (is_purge || is_snapshot || line.len() > content.free_bytes) && applied.last >= content.purged;
        let bytes = if replaces { content.compacted(&applied) } else { line };
        if knobs::are_on() && replaces {
            content.check_compacted(&bytes);
        }
        content.free_bytes =
            if replaces { capacity(bytes.len()) } else { content.free_bytes }.saturating_sub(bytes.len());
        // Send under the lock, so that the file has the same order as memory. The writer thread lives as long
        // as the store.
        let _ = self.jobs.send(Job { bytes, replaces, done: Box::new(done) });
    }

    async fn put(&self, record: Record) {
        let (done, is_done) = oneshot::channel();
        self.put_then(record, || {
            // The caller may have stopped waiting.
            let _ = done.send(());
        });
        let _ = is_done.await;
    }
}

impl RaftLogReader<Types> for Store {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        Ok(locked(&self.content).log.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(locked(&self.content).vote)
    }
}

impl RaftLogStorage<Types> for Store {
    type LogReader = Store;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let content = locked(&self.content);
        Ok(LogState { last_purged_log_id: content.purged, last_log_id: content.last() })
    }

    async fn get_log_reader(&mut self) -> Store {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let before = locked(&self.content).voted().leader_id;
        self.put(Record::Vote(*vote)).await;
        // `openraft` lets a member vote again in a term, for a higher id. But no crash may take a vote back, so each has
        // one successor.
        if vote.leader_id != before {
            agreed!(vote.leader_id, "the vote of registry member {} after {before}", self.id());
        }
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let entries = Record::Entries(entries.into_iter().collect());
        self.put_then(entries, || flushed.io_completed(Ok(())));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.put(Record::Cut(last.map_or(0, |last| last.index + 1))).await;
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.put(Record::Purged(upto)).await;
        Ok(())
    }
}

impl RaftStateMachine<Types> for Store {
    type SnapshotData = State;
    type SnapshotBuilder = Store;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Members)> {
        let applied = self.applied();
        Ok((applied.last, applied.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let has_changed = self.applied().apply(entry);
            if let Some(responder) = responder {
                responder.send(has_changed);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Store {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &Meta, snapshot: State) -> io::Result<()> {
        *self.applied() = Applied::new(meta, snapshot.clone());
        self.put(Record::Snapshot(meta.clone(), snapshot)).await;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let there = locked(&self.content).snapshot.clone();
        Ok(there.map(|(meta, state)| Snapshot { meta, snapshot: state }))
    }
}

impl RaftSnapshotBuilder<Types> for Store {
    type SnapshotData = State;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let applied = self.applied().clone();
        let (meta, state) = (applied.described(), applied.state);
        self.put(Record::Snapshot(meta.clone(), state.clone())).await;
        Ok(Snapshot { meta, snapshot: state })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::content::Swap;
    use openraft::storage::RaftLogStorageExt;
    use openraft::testing::log::{StoreBuilder, Suite};
    use openraft::{EntryPayload, StorageError};
    use tempfile::TempDir;

    struct InDirectory;

    impl StoreBuilder<Types, Store, Store, TempDir> for InDirectory {
        async fn build(&self) -> Result<(TempDir, Store, Store), StorageError<Types>> {
            let dir = tempfile::tempdir().expect("a directory");
            let store = Store::open(&dir.path().join("registry")).expect("it is made");
            Ok((dir, store.clone(), store))
        }
    }

    /// openraft's own test suite for storage implementations.
    #[tokio::test]
    async fn raft_can_rely_on_the_store() {
        // It writes logs with gaps and without votes, as Raft never would.
        knobs::turn_off();
        Suite::test_all(InDirectory).await.expect("it does what is promised");
    }

    fn log_id(term: u64, leader: Id, index: u64) -> LogId {
        openraft::testing::log_id::<Types>(term, leader, index)
    }

    async fn apply(store: &mut Store, entries: impl IntoIterator<Item = Entry>) {
        let entries = Vec::from_iter(entries.into_iter().map(|entry| Ok((entry, None))));
        store.apply(futures_util::stream::iter(entries)).await.expect("it is applied");
    }

    fn set(index: u64, value: &str) -> Entry {
        let swap = Swap::new(&[], &[("key", value)], None);
        Entry { log_id: log_id(1, 7, index), payload: EntryPayload::Normal(Change::Swap(swap)) }
    }

    async fn entries(store: &mut Store) -> Vec<String> {
        let all = store.try_get_log_entries(..).await.expect("it is read");
        all.iter().map(|entry| serde_json::to_string(entry).expect("it is JSON")).collect()
    }

    #[tokio::test]
    async fn a_start_finds_everything_and_cuts_off_half_a_line() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("registry");
        let mut store = Store::open(&path).expect("it is made");
        let id = store.id();
        store.save_vote(&Vote::new(1, 7)).await.expect("it is kept");
        store.blocking_append((0..9).map(|index| set(index, "a value"))).await.expect("it is kept");
        let mut applied = Store::open(&path).expect("it is intact");
        apply(&mut applied, (0..5).map(|index| set(index, "a value"))).await;
        applied.build_snapshot().await.expect("it is kept");
        applied.purge(log_id(1, 7, 3)).await.expect("it is kept");
        applied.truncate_after(Some(log_id(1, 7, 7))).await.expect("it is kept");
        let left = entries(&mut applied).await;
        assert_eq!(left.len(), 4);
        // The file has a snapshot in place of the first.
        let left = &left[1..];
        let written = || {
            let mut text = fs::read(&path).expect("it is there");
            text.truncate(text.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
            text
        };
        let text = written();
        for rest in ["0", "00000000 {\"Vote\":", "00000000 {}\n", "no line\nnor this\n"] {
            fs::write(&path, [&text, rest.as_bytes()].concat()).expect("it is writable");
            let mut store = Store::open(&path).expect("what came before counts");
            assert_eq!(
                (store.id(), store.read_vote().await.expect("it is read")),
                (id, Some(Vote::new(1, 7)))
            );
            assert_eq!(entries(&mut store).await, left);
            assert_eq!(store.applied().state.content.found()["key"].value, b"a value");
            assert_eq!(written(), text);
        }
    }

    #[tokio::test]
    async fn the_file_does_not_grow_with_the_log() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("registry");
        let mut store = Store::open(&path).expect("it is made");
        let size = || fs::metadata(&path).expect("it is there").len();
        let (first, value) = (size(), |index: u64| index.to_string().repeat(30_000));
        store.save_vote(&Vote::new(1, 7)).await.expect("it is kept");
        for index in 0..60 {
            store.blocking_append([set(index, &value(index))]).await.expect("it is kept");
            apply(&mut store, [set(index, &value(index))]).await;
            assert_eq!(size(), first);
        }
        assert_eq!(entries(&mut store).await.len(), 60, "others may still need them");
        let mut store = Store::open(&path).expect("it is intact");
        let log = store.try_get_log_entries(..).await.expect("it is read");
        assert_eq!(log[0].log_id.index, store.applied().last.expect("there is a snapshot").index + 1);
        apply(&mut store, log).await;
        assert_eq!(store.applied().state.content.found()["key"].value, value(59).as_bytes());
    }

    /// A node's log, and what `haypile cluster rescue-registry` has made of it.
    #[tokio::test]
    async fn files_of_format_1_open() {
        let dir = tempfile::tempdir().expect("a directory");
        let fixtures = Path::new("../../tests/fixtures/registry-v1");
        for name in ["log", "snapshot"] {
            let path = dir.path().join(name);
            fs::copy(fixtures.join(name), &path).expect("it is there");
            let mut store = Store::open(&path).expect("it is intact");
            assert_eq!(store.id(), 5_581_096_696_709_717_780);
            let vote = Vote::new_committed(1, 9_622_038_566_643_789_501);
            assert_eq!(store.read_vote().await.expect("it is read"), Some(vote));
            let log = store.try_get_log_entries(..).await.expect("it is read");
            apply(&mut store, log).await;
            let found = store.applied().state.content.found();
            assert_eq!(found["epoch"].value, b"1", "{name}");
            assert_eq!(found.keys().filter(|key| key.starts_with("nodes/")).count(), 3, "{name}");
        }
    }

    #[tokio::test]
    async fn a_rescued_log_supersedes_the_others() {
        let dir = tempfile::tempdir().expect("a directory");
        let [path, other] = ["rescued", "other"].map(|name| dir.path().join(name));
        for copy in [&path, &other] {
            fs::copy("../../tests/fixtures/registry-v1/log", copy).expect("it is there");
        }
        keep_alone(&path).expect("it is a member");
        let mut rescued = Store::open(&path).expect("it is intact");
        assert_eq!(rescued.applied().state.content.found()["epoch"].value, b"1");
        let mut stale = Store::open(&other).expect("it is intact");
        assert!(!rescued.is_superseded() && !stale.is_superseded());
        let vote = rescued.read_vote().await.expect("it is read").expect("it has voted");
        stale.save_vote(&vote).await.expect("it is kept");
        assert!(Store::open(&other).expect("it is intact").is_superseded());
        // The first rescued node may be lost before any other has its snapshot.
        keep_alone(&other).expect("it is a member");
        let again = Store::open(&other).expect("it is intact");
        assert_eq!([rescued, again].map(|store| generation::of_log(store.last_log())), [1, 2]);
    }

    #[tokio::test]
    async fn entries_go_when_their_snapshot_is_on_disk() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("registry");
        let mut store = Store::open(&path).expect("it is made");
        store.save_vote(&Vote::new_committed(1, store.id())).await.expect("it is kept");
        store.blocking_append((0..5).map(|index| set(index, "a value"))).await.expect("it is kept");
        store.purge(log_id(1, 7, 9)).await.expect("it is kept");
        assert_eq!(entries(&mut store).await.len(), 0);
        let mut early = Store::open(&path).expect("it is intact");
        assert_eq!(entries(&mut early).await.len(), 5);
        let elected = early.read_vote().await.expect("it is read").expect("it has voted").committed;
        assert!(!elected, "it does not know how much of its log counts");
        let meta = Meta { last_log_id: Some(log_id(1, 7, 9)), ..Meta::default() };
        store.install_snapshot(&meta, State::default()).await.expect("it is kept");
        let mut late = Store::open(&path).expect("it is intact");
        assert_eq!(entries(&mut late).await.len(), 0);
        assert_eq!(late.applied().last, meta.last_log_id);
        assert_eq!(late.get_log_state().await.expect("it is read").last_purged_log_id, meta.last_log_id);
    }

    #[test]
    fn a_damaged_file_is_set_aside_and_one_of_a_later_format_is_refused() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("registry");
        let text = line(&Record::Begin { format: FORMAT, id: 1 });
        for damaged in [[&text[..], b"00000000 {}\n", &text].concat(), b"else\n".to_vec()] {
            fs::write(&path, &damaged).expect("it is writable");
            assert_ne!(Store::open(&path).expect("it begins anew").id(), 1, "it has forgotten its vote");
            assert_eq!(fs::read(path.with_extension("damaged")).expect("it is kept"), damaged);
        }
        fs::write(&path, line(&Record::Begin { format: FORMAT + 1, id: 1 })).expect("it is writable");
        let refused = Store::open(&path).map(|store| store.id()).expect_err("it is of a later version");
        assert!(refused.contains("format 2"), "{refused}");
    }
}
