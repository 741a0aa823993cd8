//! The thread that copies one Redis source into the cluster: first its snapshot, and then its stream of writes.
//!
//! Commands are applied in batches. After each batch, the worker fetches from the source the full value of each key
//! that may now differ, and stores it. The source reports the offset of its stream at which it read the value, so the
//! worker skips the stream's commands on that key up to there. Thus no write is lost or repeated, whatever was in
//! flight when a node failed.

use super::shared::{Phase, Shared, SourceState};
use crate::tools::migrate::compare;
use crate::tools::migrate::source::SKIP_OPTION;
use crate::tools::migrate::source::link::Ended;
use crate::tools::migrate::source::redis::client::{KeyValue, RedisSource, read_values, request_values};
use crate::tools::migrate::source::redis::full_value;
use crate::tools::migrate::source::redis::link::RedisLink;
use crate::tools::migrate::source::redis::skips::Skips;
use crate::tools::migrate::source::redis::split::{Effect, Splitter, is_unclear, is_write};
use crate::tools::migrate::target::by_key::{DbKey, KeyRouter, Step, StepFailure, is_final};
use haypile_base::clock::now_ms;
use haypile_base::util::locked;
use haypile_replication::from_redis::Resume;
use haypile_replication::from_redis::commands::Command;
use haypile_replication::from_redis::rdb::{Key, ValuePart};
use haypile_replication::from_redis::stream::{Event, Failure};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::Ordering;
use std::sync::{MutexGuard, PoisonError};
use std::thread::sleep;
use std::time::{Duration, Instant};

const PAUSE: Duration = Duration::from_secs(1);
/// A batch ends when it has this many bytes or keys.
const BATCH_BYTES: usize = 4 << 20;
const BATCH_KEYS: usize = 10_000;
/// How long to wait for more of the stream. The shorter time holds while keys are compared.
const QUIET: Duration = Duration::from_millis(50);
const BUSY: Duration = Duration::from_millis(1);
/// Commands that were in flight on a lost connection run within this time, or never.
const LATE: Duration = Duration::from_secs(1);
/// The most keys that `SourceState::covered` may have. With more, a new snapshot is better.
const COVERED_MAX: usize = 2_000_000;
/// With so many keys in `Worker::compared`, a comparison waits for the stream.
const COMPARED_MAX: usize = 100_000;
const REMARKS_MAX: usize = 20;
const DIFFERING_MAX: usize = 5;

pub struct Worker<'s> {
    shared: &'s Shared,
    /// The index of the source.
    at: usize,
    source: RedisSource,
    router: KeyRouter,
    splitter: Splitter,
    steps: Vec<Step>,
    step_bytes: usize,
    /// Keys whose value in the cluster may differ from that at the source.
    doubtful: BTreeSet<DbKey>,
    /// Keys that were compared with values from ahead of the stream, each with the offset of its value. A write up to
    /// there may have hidden a lost one, as an INCR hides a lost DECR, so it makes the key doubtful.
    compared: HashMap<DbKey, u64>,
    /// Where to resume the stream. All commands before it are applied, and none after it.
    resume: Option<Resume>,
    /// An offset of the source's stream and when it was read, to measure the lag.
    lag_probe: Option<(u64, Instant)>,
    probed: Instant,
    skips: Skips,
}

impl<'s> Worker<'s> {
    pub fn new(
        shared: &'s Shared,
        at: usize,
        source: RedisSource,
        router: KeyRouter,
        skips: bool,
    ) -> Worker<'s> {
        Worker {
            shared,
            at,
            skips: Skips::new(skips, format!("{}: ", source.server)),
            source,
            router,
            splitter: Splitter::default(),
            steps: Vec::new(),
            step_bytes: 0,
            doubtful: BTreeSet::new(),
            compared: HashMap::new(),
            resume: None,
            lag_probe: None,
            probed: Instant::now(),
        }
    }

    fn state(&self) -> MutexGuard<'s, SourceState> {
        self.shared.of(self.at)
    }

    /// Replicates until the import stops or cannot go on.
    pub fn run(mut self) {
        let _ends = self.shared.stop_on_panic();
        while !self.shared.stops() {
            let Err(ended) = self.connect() else { return };
            self.lag_probe = None;
            let mut state = self.state();
            (state.phase, state.behind) = (Phase::Connecting, None);
            match ended {
                Ended::Stopped => return,
                Ended::Lost(why) => state.problem = why,
                Ended::Failed(why) => {
                    state.failed = Some(why);
                    return;
                }
            }
            drop(state);
            sleep(PAUSE);
        }
    }

    fn connect(&mut self) -> Result<(), Ended> {
        let info = self.source.info()?;
        if info.field("role") != "master" {
            let [host, port] = ["master_host", "master_port"].map(|name| info.field(name));
            return Err(Ended::Lost(format!("it is a replica now, of {host}:{port}")));
        }
        let stream = self.source.server.connect().map_err(|why| Ended::Lost(why.to_string()))?;
        RedisLink::with(&stream, self.resume.clone(), self.skips.is_on(), |link| self.replicate(link))
            .map_err(Ended::Lost)?
    }

    fn replicate(&mut self, link: &mut RedisLink<'_>) -> Result<(), Ended> {
        while !self.shared.stops() {
            let is_checking = self.state().check.as_ref().is_some_and(|check| !check.is_done);
            let mut count = link.receive(if is_checking { BUSY } else { QUIET })?;
            // Commands are skipped if their key is covered, so that must not change until the end of the batch.
            let shared = self.shared;
            let _writing = shared.writing.read().unwrap_or_else(PoisonError::into_inner);
            let mut came = 0;
            loop {
                while let Some(event) = self.next(link)? {
                    self.take(event, link)?;
                    if self.step_bytes > BATCH_BYTES || self.steps.len() + self.doubtful.len() > BATCH_KEYS {
                        self.apply_batch()?;
                    }
                }
                came += count;
                if count == 0 || came > BATCH_BYTES || self.state().phase != Phase::Copying {
                    break;
                }
                count = link.receive(BUSY)?;
            }
            self.apply_batch()?;
            if self.state().phase == Phase::Streaming {
                self.note_position(link);
                self.measure_lag();
                self.check_some()?;
            }
        }
        Ok(())
    }

    fn next(&mut self, link: &mut RedisLink<'_>) -> Result<Option<Event>, Ended> {
        let next = link.next_event();
        if matches!(next, Err(Failure::Stream(_) | Failure::RdbEnd)) {
            // The same bytes would fail again.
            self.resume = None;
        }
        next.map_err(|failure| match failure {
            Failure::Rdb(error) => Ended::Failed(format!("its copy: {}", error.with_option(SKIP_OPTION))),
            other => Ended::Lost(other.to_string()),
        })
    }

    fn take(&mut self, event: Event, link: &mut RedisLink<'_>) -> Result<(), Ended> {
        let machine = &link.machine;
        match event {
            Event::Copy => {
                (self.resume, self.step_bytes) = (None, 0);
                self.steps.clear();
                self.doubtful.clear();
                self.compared.clear();
                let mut state = self.state();
                (state.phase, state.keys) = (Phase::Copying, 0);
                state.copies += 1;
                state.covered.clear();
                state.problem.clear();
            }
            Event::Key => self.take_key(&machine.key()),
            Event::Skipped if !self.skips.is_on() => self.remark(&format!("left out: {}", machine.skipped())),
            Event::Skipped => self.skips.skip(machine.skipped()).map_err(Ended::Failed)?,
            // The cutover copies them, as they are then.
            Event::Function => {}
            Event::Stream { .. } => {
                self.apply_batch()?;
                let mut state = self.state();
                state.phase = Phase::Streaming;
                state.problem.clear();
                drop(state);
                self.note_position(link);
                // The source holds back its stream until it gets this acknowledgement.
                machine.handed().iter().for_each(|position| link.acknowledge(position.offset));
            }
            Event::Command => self.take_command(&machine.command())?,
            Event::Acknowledge { after } => {
                self.apply_batch()?;
                link.acknowledge(after);
            }
        }
        Ok(())
    }

    fn take_key(&mut self, key: &Key<'_>) {
        self.splitter.fields_expire |= key.payload.has_expiring_fields();
        let mut state = self.state();
        if !state.covered.is_empty()
            && state.covered.contains_key(&DbKey { db: key.db, key: key.name.to_vec() })
        {
            return;
        }
        state.keys += u64::from(key.share != ValuePart::More);
        let is_first = state.copies == 1;
        drop(state);
        full_value::put(key, is_first, |step| {
            self.step_bytes += step.command.len();
            self.steps.push(step);
        });
    }

    fn take_command(&mut self, command: &Command<'_>) -> Result<(), Ended> {
        let effects = self
            .skips
            .split(&mut self.splitter, command.name, command.bytes, command.db)
            .map_err(Ended::Failed)?;
        let mut state = self.state();
        state.writes += u64::from(is_write(command.name, &effects));
        state.unclear += u64::from(is_unclear(command.name, &effects));
        let mut unclear = Vec::new();
        for effect in effects {
            match effect {
                Effect::Step(step) if state.covers(&step.name, command.done_at) => {}
                Effect::Step(step) if state.is_clean() && !self.compared.contains_key(&step.name) => {
                    self.step_bytes += step.command.len();
                    self.steps.push(step);
                }
                Effect::Changed(name) if state.covers(&name, command.done_at) => {}
                Effect::Step(Step { name, .. }) | Effect::Changed(name) => drop(self.doubtful.insert(name)),
                Effect::Emptied => {
                    self.resume = None;
                    return Err(Ended::Lost(format!("{} has emptied databases there", command.name)));
                }
                Effect::Unclear(name) => unclear.push(name),
            }
        }
        drop(state);
        for name in unclear {
            self.remark(&format!("what {name} has changed is only known when all keys are compared"));
        }
        Ok(())
    }

    /// Like `RedisSource::values`, but keys that are skipped count as missing.
    fn values(&mut self, db: u32, keys: &[&[u8]]) -> Result<(Vec<KeyValue>, u64), Ended> {
        let (mut all, offset) = self.source.values(db, keys)?;
        if self.skips.is_on() {
            for (key, value) in keys.iter().zip(&mut all) {
                self.skips.filter(db, key, value).map_err(Ended::Failed)?;
            }
        }
        Ok((all, offset))
    }

    fn remark(&self, text: &str) {
        let mut state = self.state();
        if state.remarks.len() < REMARKS_MAX {
            state.remarks.insert(text.to_owned());
        }
    }

    /// Applies the queued steps, and then fetches and stores all doubtful keys.
    fn apply_batch(&mut self) -> Result<(), Ended> {
        if self.steps.is_empty() && self.doubtful.is_empty() {
            return Ok(());
        }
        let names = self.steps.iter().map(|step| &step.name).chain(&self.doubtful);
        for db in names.map(|name| name.db).collect::<BTreeSet<u32>>() {
            self.claim(db)?;
        }
        let steps = std::mem::take(&mut self.steps);
        self.step_bytes = 0;
        for (name, failure) in self.send(&steps) {
            if failure == StepFailure::Taken {
                self.state().taken.get_or_insert_with(|| name.clone());
            }
            self.doubtful.insert(name);
        }
        drop(steps);
        let mut complained = false;
        while !self.doubtful.is_empty() {
            if self.shared.stops() {
                return Err(Ended::Stopped);
            }
            if let Some(why) = self.refetch_doubtful()? {
                self.state().problem = why;
                complained = true;
                sleep(PAUSE);
            }
        }
        if complained {
            self.state().problem.clear();
        }
        Ok(())
    }

    /// Waits until the cluster has shown that the import may write to this table.
    fn claim(&mut self, db: u32) -> Result<(), Ended> {
        let mut complained = false;
        while !self.shared.stops() {
            let claimed = locked(&self.shared.claimed).claim(db, || self.router.ask(db, &[b"RANDOMKEY"]));
            let Err(Ended::Lost(why)) = claimed else {
                if complained {
                    self.state().problem.clear();
                }
                return claimed;
            };
            let problem = format!("the cluster does not take the keys of database {db}: {why}");
            if is_final(&why) {
                return Err(Ended::Failed(problem));
            }
            (self.state().problem, complained) = (problem, true);
            sleep(PAUSE);
        }
        Err(Ended::Stopped)
    }

    fn send(&mut self, steps: &[Step]) -> Vec<(DbKey, StepFailure)> {
        let before = self.router.losses();
        let failures = self.router.run(steps);
        let lost = self.router.losses() - before;
        if lost > 0 {
            self.shared.losses.fetch_add(lost, Ordering::Relaxed);
            sleep(LATE);
        }
        failures
    }

    /// Gives some doubtful keys their current values from the source. Returns the reason if that has failed for any of
    /// them.
    fn refetch_doubtful(&mut self) -> Result<Option<String>, Ended> {
        let Some(db) = self.doubtful.first().map(|name| name.db) else { return Ok(None) };
        let names = self.doubtful.iter().take_while(|name| name.db == db).take(self.source.keys_at_once());
        let names: Vec<DbKey> = names.cloned().collect();
        let keys: Vec<&[u8]> = names.iter().map(|name| &name.key[..]).collect();
        let (all, offset) = match self.values(db, &keys) {
            Ok(value) => value,
            Err(Ended::Lost(why)) => return Ok(Some(why)),
            Err(restarted) => return Err(restarted),
        };
        let mut steps = Vec::new();
        for (name, value) in names.iter().zip(&all) {
            full_value::replace(name, value, self.skips.is_on(), |step| steps.push(step))
                .map_err(Ended::Failed)?;
        }
        let mut refused = BTreeMap::new();
        for (name, failure) in self.send(&steps) {
            let StepFailure::Doubt(why) = failure else { continue };
            if is_final(&why) {
                let why = format!("the cluster does not take key {name}: {why}");
                return Err(Ended::Failed(why));
            }
            refused.entry(name).or_insert(why);
        }
        let mut state = self.state();
        for name in names.into_iter().filter(|name| !refused.contains_key(name)) {
            self.doubtful.remove(&name);
            state.covered.insert(name, offset);
        }
        if state.covered.len() > COVERED_MAX {
            self.resume = None;
            return Err(Ended::Lost("too much was in doubt while it was copied".into()));
        }
        Ok(refused.into_values().next().map(|why| format!("the cluster does not take its keys: {why}")))
    }

    /// Notes that all commands received so far are applied.
    fn note_position(&mut self, link: &RedisLink<'_>) {
        self.resume = link.machine.handed().map(|position| Resume {
            replid: link.machine.replid().to_owned(),
            position,
            done_behind: 0,
        });
        let Some(Resume { position, .. }) = &self.resume else { return };
        link.applied(position.offset);
        let mut state = self.state();
        if state.applied != position.offset {
            state.applied = position.offset;
            state.covered.retain(|_, offset| *offset > position.offset);
            self.compared.retain(|_, offset| *offset > position.offset);
        }
    }

    /// Measures how far the cluster lags behind the source.
    fn measure_lag(&mut self) {
        let mut state = self.state();
        match self.lag_probe {
            Some((offset, since)) if state.applied >= offset => {
                state.behind = Some(since.elapsed());
                self.lag_probe = None;
            }
            Some((_, since)) => state.behind = state.behind.max(Some(since.elapsed())),
            None if self.probed.elapsed() > PAUSE => {
                drop(state);
                self.probed = Instant::now();
                // If the source is unreachable, the replication link fails too and reports it.
                self.lag_probe = self.source.offset().ok().map(|offset| (offset, self.probed));
            }
            None => {}
        }
    }

    /// If a comparison is running, compares one page of keys and copies those again that differ.
    fn check_some(&mut self) -> Result<(), Ended> {
        let (db, cursor, is_last) = match &self.state().check {
            Some(check) if !check.is_done && self.compared.len() < COMPARED_MAX => match check.left.last() {
                Some(db) => (*db, check.cursor.clone(), check.is_last),
                None => return Ok(()),
            },
            _ => return Ok(()),
        };
        match self.check_page(db, &cursor, is_last)? {
            Ok(page) => self.note_page(page),
            // The next call tries the same page again.
            Err(why) => {
                let mut state = self.state();
                if let Some(check) = &mut state.check {
                    check.note_failure(&why);
                    // The main thread reports a comparison that was given up.
                    state.problem = if check.is_done { String::new() } else { why };
                }
                drop(state);
                sleep(PAUSE);
            }
        }
        Ok(())
    }

    /// Compares one page of a database's keys. After the inner error, another attempt may succeed.
    fn check_page(&mut self, db: u32, cursor: &[u8], is_last: bool) -> Result<Result<Page, String>, Ended> {
        let (next, keys) = match self.source.scan(db, cursor) {
            Ok(page) => page,
            Err(why) => return Ok(Err(why.to_string())),
        };
        let (mut from, mut repaired, mut still) = (0, 0, Vec::new());
        while from < keys.len() {
            let upto = keys.len().min(from + self.source.keys_at_once());
            let wrong = match self.differing(db, &keys[from..upto]) {
                Ok(wrong) => wrong,
                Err(why) => return Ok(Err(why)),
            };
            from = upto;
            if wrong.is_empty() {
                continue;
            }
            repaired += wrong.len() as u64;
            self.doubtful.extend(wrong.iter().map(|key| DbKey { db, key: key.clone() }));
            self.apply_batch()?;
            if is_last {
                match self.differing(db, &wrong) {
                    Ok(wrong) => still.extend(wrong.into_iter().map(|key| DbKey { db, key })),
                    Err(why) => return Ok(Err(why)),
                }
            }
        }
        Ok(Ok(Page { next, compared: keys.len() as u64, repaired, still }))
    }

    fn note_page(&self, page: Page) {
        let mut state = self.state();
        let Some(check) = &mut state.check else { return };
        let was_stuck = check.stuck.take().is_some();
        check.compared += page.compared;
        check.repaired += page.repaired;
        check.differing.extend(page.still);
        check.differing.truncate(DIFFERING_MAX);
        if page.next == b"0" {
            check.left.pop();
        }
        check.cursor = page.next;
        check.is_done = check.left.is_empty() || check.until.is_some_and(|until| Instant::now() > until);
        if was_stuck {
            state.problem.clear();
        }
    }

    /// Those of the keys whose values differ between source and cluster.
    fn differing(&mut self, db: u32, keys: &[Vec<u8>]) -> Result<Vec<Vec<u8>>, String> {
        let keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
        let (theirs, offset) = self.values(db, &keys)?;
        if offset > self.state().applied {
            self.compared.extend(keys.iter().map(|key| (DbKey { db, key: key.to_vec() }, offset)));
        }
        let mut commands = Vec::new();
        let count = request_values(&keys, true, &mut commands);
        let ours = read_values(self.router.ask_all(db, &commands, count)?);
        let now_ms = now_ms();
        let pairs = keys.iter().zip(theirs.iter().zip(&ours));
        let wrong = pairs.filter(|(_, (theirs, ours))| !compare::is_same(theirs, ours, now_ms));
        Ok(wrong.map(|(key, _)| key.to_vec()).collect())
    }
}

/// The result of comparing one page of keys.
struct Page {
    next: Vec<u8>,
    compared: u64,
    repaired: u64,
    /// Keys that still differ after they were copied again.
    still: Vec<DbKey>,
}
