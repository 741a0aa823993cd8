//! Copies the keys that have changed, and compares keys.
//!
//! A large value is not read again for each write. It is noted which primary it was read from, and at which offset of
//! that primary's stream. Later commands of the same stream are replayed. Anything else that names the key ends this, and
//! the key is copied again.

use super::feed::{Write, record};
use super::pending::Pending;
use super::side::primary::{Address, Request, is_permanent, lacks_database};
use super::side::{Answer, Failures, Side};
use crate::tools::migrate::claimed::Claimed;
use crate::tools::migrate::compare;
use crate::tools::migrate::marker::Marker;
use crate::tools::migrate::source::link::Ended;
use crate::tools::migrate::source::redis::client::{KeyValue, read_values, request_values};
use crate::tools::migrate::source::redis::skips::Skips;
use crate::tools::migrate::source::redis::split::{Effect, Splitter};
use crate::tools::migrate::target::by_key::{DbKey, Needs, is_final};
use dial::client::Reply;
use haypile_base::clock::now_ms;
use haypile_commands::types::dump::kind;
use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

/// How many keys are read at once. Fewer are while their values are large.
const KEYS_MAX: usize = 256;
const KEYS_BYTES: usize = 4 << 20;
/// What a value counts for if its server refuses MEMORY USAGE.
const UNKNOWN_BYTES: usize = KEYS_BYTES / 16;
/// From this size on a value is large. So many of them are remembered.
const LARGE_BYTES: usize = 16 << 10;
const LARGE_MAX: usize = 500_000;
/// How fast one large value is read again and again, which keeps its server busy.
const LARGE_BYTES_PER_MS: usize = 2_000;
/// So many keys that have differed are remembered until an event names them.
const UNNAMED_MAX: usize = 100_000;
/// The wait grows with the time for which copying has failed.
const RETRY_AFTER: Duration = Duration::from_millis(250);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(10);

/// The primary that a value was read from, and the offset of its stream.
type ReadAt = Option<(Address, u64)>;

struct Large {
    /// None if commands cannot be replayed on the target's value.
    read_at: ReadAt,
    /// It is not copied again before this.
    due: Instant,
}

pub struct Copier {
    pub source: Box<dyn Side>,
    pub target: Box<dyn Side>,
    pub pending: Pending,
    /// How many changes of keys the links have named.
    pub changes: u64,
    /// The last key that could not be copied, and why.
    pub failure: Option<(DbKey, String)>,
    /// The last key that a comparison has found to differ.
    pub differing: Option<DbKey>,
    /// How many have differed, without being pending.
    pub differences: u64,
    /// Those of them that no keyspace event has named since. None are removed once it is full.
    pub unnamed: HashSet<DbKey>,
    failing_since: Instant,
    marker: DbKey,
    pub claimed: Claimed,
    large: HashMap<DbKey, Large>,
    splitter: Splitter,
    keys_at_once: usize,
    skips: Skips,
}

impl Copier {
    pub fn new(source: Box<dyn Side>, target: Box<dyn Side>, marker: &Marker, skips: bool) -> Copier {
        Copier {
            source,
            target,
            pending: Pending::default(),
            changes: 0,
            failure: None,
            differing: None,
            differences: 0,
            unnamed: HashSet::new(),
            failing_since: Instant::now(),
            marker: marker.name(),
            claimed: marker.claimed.clone(),
            large: HashMap::new(),
            splitter: Splitter::default(),
            keys_at_once: 16,
            skips: Skips::new(skips, String::new()),
        }
    }

    /// After a disruption, no value in the target is known to fit a stream.
    pub fn forget(&mut self) {
        self.large = HashMap::new();
    }

    /// Takes the writes of a primary. Returns what it has done, if that is a disruption.
    pub fn take(&mut self, from: &Address, writes: Vec<Write>) -> Result<Option<String>, String> {
        let (mut steps, mut disruption) = (Vec::new(), None);
        for write in writes {
            let writes = if let Write::Keys(keys) = &write { Some(keys.writes) } else { None };
            let (effects, done_at) = self.effects(write)?;
            self.changes += writes.unwrap_or(effects.len() as u64);
            for effect in effects {
                match effect {
                    Effect::Step(step) => {
                        match self.large.get(&step.name).and_then(|large| large.read_at.as_ref()) {
                            Some((primary, offset)) if primary == from && done_at <= *offset => {}
                            // A deletion needs nothing. It may only say that the key is at another primary now.
                            Some((primary, _)) if primary == from && step.needs != Needs::Nothing => {
                                steps.push(step)
                            }
                            _ => self.changed(step.name),
                        }
                    }
                    Effect::Changed(name) => self.changed(name),
                    Effect::Emptied => disruption = Some(format!("{from} has been emptied")),
                    Effect::Unclear(name) => {
                        disruption = Some(format!("{from} has run {}", name.to_ascii_uppercase()))
                    }
                }
                if disruption.is_some() {
                    self.forget();
                }
            }
        }
        self.target.replay(&steps).into_iter().for_each(|name| self.changed(name));
        Ok(disruption)
    }

    fn effects(&mut self, write: Write) -> Result<(Vec<Effect>, u64), String> {
        Ok(match write {
            Write::Command { name, bytes, db, done_at } => {
                (self.skips.split(&mut self.splitter, &name, &bytes, db)?, done_at)
            }
            Write::Keys(keys) => {
                if self.unnamed.len() < UNNAMED_MAX {
                    keys.names.iter().for_each(|name| _ = self.unnamed.remove(name));
                }
                (keys.names.into_iter().map(Effect::Changed).collect(), u64::MAX)
            }
            Write::Record(body) => {
                let is_large =
                    |name: &DbKey| self.large.get(name).is_some_and(|large| large.read_at.is_some());
                (record::effects(body, is_large)?, u64::MAX)
            }
        })
    }

    fn changed(&mut self, name: DbKey) {
        let mut due = Instant::now();
        if let Some(large) = self.large.get_mut(&name) {
            (large.read_at, due) = (None, due.max(large.due));
        }
        self.pending.add(name, due);
    }

    /// Copies some pending keys. False if none was due.
    pub fn copy_some(&mut self) -> Result<bool, String> {
        let names = self.pending.take(self.keys_at_once, Instant::now());
        if names.is_empty() {
            return Ok(false);
        }
        let (sizes, mut failures, mut done) = (sizes(&mut *self.source, &names), HashMap::new(), 0);
        while done < names.len() {
            let some = &names[done..][..self.fitting(&sizes[done..])];
            failures.extend(self.copy(some, &[])?);
            done += some.len();
        }
        if self.failure.is_none() {
            self.failing_since = Instant::now();
        }
        let wait = (self.failing_since.elapsed() / 4).clamp(RETRY_AFTER, RETRY_AFTER_MAX);
        for name in names {
            let Some(why) = failures.remove(&name) else {
                self.failure.take_if(|(failed, _)| *failed == name);
                self.pending.done(&name);
                continue;
            };
            self.failure.get_or_insert_with(|| (name.clone(), why));
            self.pending.retry(name, Instant::now() + wait);
        }
        Ok(true)
    }

    /// Copies those of the keys that differ.
    pub fn compare(&mut self, mut names: Vec<DbKey>) -> Result<(), String> {
        // SCAN may repeat keys.
        names.sort_unstable();
        names.dedup();
        names.retain(|name| *name != self.marker);
        let both = sizes(&mut *self.source, &names).into_iter().zip(sizes(&mut *self.target, &names));
        let (sizes, mut done) = (both.map(|(source, target)| source + target).collect::<Vec<_>>(), 0);
        while done < names.len() {
            let some = &names[done..][..self.fitting(&sizes[done..])];
            let held: Vec<_> =
                read(&mut *self.target, some).into_iter().map(|read| Some(read.ok()?.0)).collect();
            self.copy(some, &held)?.into_keys().for_each(|name| self.changed(name));
            done += some.len();
        }
        Ok(())
    }

    /// How many of the keys with these sizes are read at once. The sizes are estimates, so those of the last values count too.
    fn fitting(&self, sizes: &[usize]) -> usize {
        let mut bytes = 0;
        let fits = |size: &&usize| {
            bytes += **size;
            bytes <= KEYS_BYTES
        };
        sizes.iter().take(self.keys_at_once).take_while(fits).count().max(1)
    }

    /// Makes those of the target's keys pending that the source lacks, which removes them.
    pub fn remove_stale(&mut self, mut names: Vec<DbKey>) {
        names.retain(|name| *name != self.marker);
        let mut exist = numbers(&mut *self.source, &[b"EXISTS"], &names).into_iter();
        names.retain(|_| exist.next() != Some(Some(1)));
        for (ttl, name) in numbers(&mut *self.target, &[b"PTTL"], &names).into_iter().zip(names) {
            if ttl.is_some_and(|ttl| ttl == -1 || ttl > compare::EXPIRY_MAY_DIFFER_MS.cast_signed()) {
                self.note_difference(&name);
            }
            self.changed(name);
        }
    }

    fn note_difference(&mut self, name: &DbKey) {
        if !self.pending.has(name) {
            self.differences += 1;
            self.differing = Some(name.clone());
            if self.unnamed.len() < UNNAMED_MAX {
                self.unnamed.insert(name.clone());
            }
        }
    }

    /// Copies keys, except where `held` shows that the target has the value. Returns those that have to be tried again.
    fn copy(&mut self, names: &[DbKey], held: &[Option<KeyValue>]) -> Result<HashMap<DbKey, String>, String> {
        let (mut failures, mut values) = (HashMap::new(), Vec::new());
        let mut bytes: usize =
            held.iter().flatten().filter_map(|held| held.payload.as_ref()).map(Vec::len).sum();
        for (at, (name, read)) in names.iter().zip(read(&mut *self.source, names)).enumerate() {
            let (mut value, read_at) = match read {
                Ok(read) => read,
                Err(why) if is_permanent(&why) => {
                    return Err(format!("{} does not give key {name}: {why}", self.source.name()));
                }
                Err(why) => {
                    failures.insert(name.clone(), format!("{} says: {why}", self.source.name()));
                    continue;
                }
            };
            bytes += value.payload.as_ref().map_or(0, Vec::len);
            self.skips.filter(name.db, &name.key, &mut value)?;
            self.note_read(name, &value, read_at);
            match held.get(at).and_then(Option::as_ref) {
                Some(held) if self.may_stay(held, &value) => continue,
                Some(held) if !compare::is_same(held, &value, now_ms()) => self.note_difference(name),
                _ => {}
            }
            values.push((name, value));
        }
        let wanted =
            if bytes > KEYS_BYTES { names.len() / 4 } else { self.keys_at_once.max(2 * names.len()) };
        self.keys_at_once = wanted.clamp(1, KEYS_MAX);
        let values: Vec<_> = values.iter().map(|(name, value)| (*name, value)).collect();
        for (name, why) in self.store(&values)? {
            if is_final(&why) || is_permanent(&why) || lacks_database(&why) {
                return Err(format!("{} does not take key {name}: {why}", self.target.name()));
            }
            self.large.remove(&name);
            failures.insert(name, format!("{} says: {why}", self.target.name()));
        }
        Ok(failures)
    }

    fn may_stay(&self, held: &KeyValue, value: &KeyValue) -> bool {
        // The comparison leaves out the times of a stream's deliveries, which change without an event.
        let may_hide =
            || self.source.reads_events() && held.payload != value.payload && compare::is_stream(value);
        // At the time 0, nothing is excused because it is about to expire.
        held.expire_ms == value.expire_ms && compare::is_same(held, value, 0) && !may_hide()
    }

    fn store(&mut self, values: &[(&DbKey, &KeyValue)]) -> Result<Failures, String> {
        let Copier { target, claimed, .. } = self;
        for (name, _) in values {
            let random_key = || {
                let mut keys =
                    target.primaries().iter_mut().map(|primary| primary.ask(name.db, &["RANDOMKEY"]));
                keys.find(|key| *key != Ok(Reply::Nil)).unwrap_or(Ok(Reply::Nil))
            };
            match claimed.claim(name.db, random_key) {
                Ok(()) => {}
                Err(Ended::Lost(why)) => {
                    return Ok(values.iter().map(|(name, _)| ((*name).clone(), why.clone())).collect());
                }
                Err(ended) => return Err(ended.into()),
            }
        }
        self.target.store(values, self.skips.is_on())
    }

    fn note_read(&mut self, name: &DbKey, value: &KeyValue, read_at: ReadAt) {
        let Some(payload) = value.payload.as_ref().filter(|payload| payload.len() >= LARGE_BYTES) else {
            self.large.remove(name);
            return;
        };
        self.splitter.fields_expire |=
            (kind::HASH_EXPIRING_RC..=kind::HASH_EXPIRING_LISTPACK).contains(&payload[0]);
        if self.large.len() >= LARGE_MAX {
            self.forget();
        }
        let due = Instant::now() + Duration::from_millis((payload.len() / LARGE_BYTES_PER_MS) as u64);
        self.large.insert(name.clone(), Large { read_at, due });
    }
}

/// Runs a command on each key. Nil counts as 0, and an error as None.
fn numbers(side: &mut dyn Side, command: &[&[u8]], names: &[DbKey]) -> Vec<Option<i64>> {
    let requests: Vec<_> =
        names.iter().map(|name| Request::new(name, &[command, &[&name.key]].concat())).collect();
    let number = |answer: Answer| if let Reply::Int(number) = answer.replies[0] { number } else { 0 };
    side.ask(&requests).into_iter().map(|answer| answer.ok().map(number)).collect()
}

fn sizes(side: &mut dyn Side, names: &[DbKey]) -> Vec<usize> {
    // A single key is read whatever its size.
    if names.len() == 1 {
        return vec![0];
    }
    let sizes = numbers(side, &[b"MEMORY", b"USAGE"], names).into_iter();
    sizes.map(|size| size.and_then(|size| size.try_into().ok()).unwrap_or(UNKNOWN_BYTES)).collect()
}

fn read(side: &mut dyn Side, names: &[DbKey]) -> Vec<Result<(KeyValue, ReadAt), String>> {
    let tells_expiry = side.tells_expiry();
    let request = |name| {
        let mut request = Request::empty(name);
        request.count = request_values(&[&name.key], tells_expiry, &mut request.commands);
        request
    };
    let value = |answer: Result<Answer, String>| match answer {
        Ok(Answer { replies, from, offset }) => Ok((read_values(replies).remove(0), Some((from, offset)))),
        Err(why) if lacks_database(&why) => Ok((KeyValue::default(), None)),
        Err(why) => Err(why),
    };
    side.ask(&names.iter().map(request).collect::<Vec<_>>()).into_iter().map(value).collect()
}
