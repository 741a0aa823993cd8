//! Records for a while what commands cost, by key, client, user and table: for HOTKEYS, `haypile top` and the console.
//!
//! Whoever wants to know makes a `Recording` and sends it to all cores. Each core counts in a part of its own, and its
//! jobs on the pools in another. So a core waits for a lock only while a reader copies its part.

use super::ranking::{Heaviest, Name, Ranking, Rankings};
use crate::clock::{steady_after, steady_ms, thread_cpu_nanos};
use crate::limits::hot_keys::{KEYS_PER_COMMAND_MAX, RECORDINGS_MAX};
use crate::slot::set::SlotSet;
use crate::slot::{Slot, SlotHash, TableId};
use crate::util::locked;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

/// What is recorded.
pub enum Subject {
    /// The time and the bytes of keys, for one command in `sample`. `slots`: those of Redis Cluster; None for all.
    HotKeys { sample: u32, slots: Option<SlotSet> },
    /// All rankings, so that those of a cluster's nodes add up.
    Top,
}

/// What a command, or a step of it, has cost.
#[derive(Clone, Copy, Default)]
pub struct Cost {
    pub calls: u64,
    pub nanos: u64,
    pub bytes: u64,
}

impl Cost {
    fn add(&mut self, other: Cost) {
        self.calls += other.calls;
        self.nanos += other.nanos;
        self.bytes += other.bytes;
    }
}

/// For HOTKEYS: the cost of all commands, of those in the selected slots, and of the samples among these.
#[derive(Clone, Copy, Default)]
pub struct Totals {
    pub all: Cost,
    pub selected: Cost,
    pub sampled: Cost,
}

/// The keys of a command. As in Redis, they share its time and its bytes equally.
#[derive(Default)]
pub struct UsedKeys {
    names: Vec<(Name, Slot)>,
    count: u64,
}

impl UsedKeys {
    pub fn extend<'k>(&mut self, keys: impl ExactSizeIterator<Item = (TableId, &'k [u8])>) {
        self.count += keys.len() as u64;
        let kept = keys.take(KEYS_PER_COMMAND_MAX - self.names.len());
        self.names
            .extend(kept.map(|(table, key)| (Name::new(Some(table), key), SlotHash::Crc16.slot_of(key))));
    }
}

/// Who has caused a cost.
pub enum Sender {
    Client {
        client: Name,
        user: Name,
    },
    /// Another node of the cluster, which has counted this for its client.
    Node,
    /// Where a handler runs, the client is not known.
    Unknown,
}

#[derive(Default)]
struct Counts {
    rankings: BTreeMap<Ranking, Heaviest>,
    totals: Totals,
}

impl Counts {
    fn note(&mut self, name: &Name, amounts: &[(Ranking, u64)]) {
        for &(ranking, amount) in amounts.iter().filter(|(_, amount)| *amount > 0) {
            self.rankings.entry(ranking).or_default().note(ranking, name, amount);
        }
    }

    fn note_hot_keys(&mut self, sample: u32, slots: Option<&SlotSet>, keys: &UsedKeys, cost: Cost) {
        let selected = || keys.names.iter().filter(|(_, slot)| slots.is_none_or(|of| of.contains(slot)));
        self.totals.all.add(cost);
        if selected().next().is_none() {
            return;
        }
        self.totals.selected.add(cost);
        if fastrand::u32(..sample) == 0 {
            self.totals.sampled.add(cost);
            let shares =
                [(Ranking::KeyNanos, cost.nanos / keys.count), (Ranking::KeyBytes, cost.bytes / keys.count)];
            selected().for_each(|(name, _)| self.note(name, &shares));
        }
    }

    fn note_top(&mut self, sender: &Sender, keys: &UsedKeys, Cost { calls, nanos, bytes }: Cost) {
        match sender {
            Sender::Node => return,
            Sender::Unknown => {}
            Sender::Client { client, user } => {
                self.note(client, &[(Ranking::ClientCalls, calls), (Ranking::ClientBytes, bytes)]);
                self.note(user, &[(Ranking::UserCalls, calls), (Ranking::UserBytes, bytes)]);
            }
        }
        let Some(table) = keys.names.first().and_then(|(name, _)| name.table) else { return };
        let table = Name::new(None, itoa::Buffer::new().format(table).as_bytes());
        self.note(
            &table,
            &[(Ranking::TableCalls, calls), (Ranking::TableNanos, nanos), (Ranking::TableBytes, bytes)],
        );
        let (nanos, bytes) = (nanos / keys.count, bytes / keys.count);
        for (name, _) in &keys.names {
            self.note(
                name,
                &[(Ranking::KeyCalls, calls), (Ranking::KeyNanos, nanos), (Ranking::KeyBytes, bytes)],
            );
        }
    }
}

type Part = Arc<Mutex<Counts>>;

pub struct Recording {
    pub subject: Subject,
    /// Both by `steady_ms`.
    began_ms: u64,
    ends_ms: AtomicU64,
    parts: Mutex<Vec<Part>>,
}

impl Recording {
    /// Without a duration it lasts until it is stopped.
    pub fn begin(subject: Subject, duration_ms: Option<u64>) -> Arc<Recording> {
        let (began_ms, ends_ms) = (steady_ms(), duration_ms.map_or(u64::MAX, steady_after).into());
        Arc::new(Recording { subject, began_ms, ends_ms, parts: Mutex::default() })
    }

    pub fn stop(&self) {
        self.ends_ms.fetch_min(steady_ms(), Ordering::Relaxed);
    }

    pub fn is_active(&self) -> bool {
        steady_ms() < self.ends_ms.load(Ordering::Relaxed)
    }

    pub fn elapsed_ms(&self) -> u64 {
        steady_ms().min(self.ends_ms.load(Ordering::Relaxed)) - self.began_ms
    }

    pub fn rankings(&self) -> Rankings {
        let parts = locked(&self.parts).clone();
        let lists = |part| {
            locked::<Counts>(part).rankings.iter().map(|(of, names)| (*of, names.list())).collect::<Vec<_>>()
        };
        Rankings::sum(parts.iter().map(Arc::as_ref).flat_map(lists))
    }

    pub fn totals(&self) -> Totals {
        let mut sum = Totals::default();
        for Totals { all, selected, sampled } in locked(&self.parts).iter().map(|part| locked(part).totals) {
            sum.all.add(all);
            sum.selected.add(selected);
            sum.sampled.add(sampled);
        }
        sum
    }

    fn is_top(&self) -> bool {
        matches!(self.subject, Subject::Top)
    }
}

/// The recordings in which a core, or its jobs, take part.
#[derive(Clone, Default)]
pub struct Recorder(Vec<(Arc<Recording>, Part)>);

impl Recorder {
    #[inline]
    pub fn is_on(&self) -> bool {
        !self.0.is_empty()
    }

    pub fn has_room_for(&self, recording: &Recording) -> bool {
        !recording.is_top() || self.active().filter(|(of, _)| of.is_top()).count() < RECORDINGS_MAX
    }

    pub fn join(&mut self, recording: Arc<Recording>) {
        let part = Part::default();
        locked(&recording.parts).push(part.clone());
        self.0.push((recording, part));
    }

    /// Returns whether there were any.
    pub fn leave_ended(&mut self) -> bool {
        self.0.extract_if(.., |(recording, _)| !recording.is_active()).count() > 0
    }

    fn active(&self) -> impl Iterator<Item = &(Arc<Recording>, Part)> {
        self.0.iter().filter(|(recording, _)| recording.is_active())
    }

    pub fn note(&self, sender: &Sender, keys: &UsedKeys, cost: Cost) {
        for (recording, part) in self.active() {
            match &recording.subject {
                Subject::HotKeys { sample, slots } => {
                    locked(part).note_hot_keys(*sample, slots.as_ref(), keys, cost)
                }
                Subject::Top => locked(part).note_top(sender, keys, cost),
            }
        }
    }

    pub fn note_time(&self, keys: &UsedKeys, nanos: u64) {
        self.note(&Sender::Unknown, keys, Cost { nanos, ..Cost::default() });
    }

    /// Whether sizes and senders are wanted.
    pub fn has_top(&self) -> bool {
        self.0.iter().any(|(recording, _)| recording.is_top())
    }

    pub fn note_size(&self, key: &Name, size: (Ranking, u64)) {
        self.active().filter(|(of, _)| of.is_top()).for_each(|(_, part)| locked(part).note(key, &[size]));
    }

    pub fn meter(&self, keys: impl FnOnce() -> UsedKeys) -> Meter {
        Meter(self.is_on().then(|| Box::new((self.clone(), keys()))))
    }
}

/// Records the CPU time of a command's work on any thread, without what that waits for.
#[derive(Default)]
pub struct Meter(Option<Box<(Recorder, UsedKeys)>>);

impl Meter {
    pub fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        let began = self.0.as_deref().map(|of| (of, thread_cpu_nanos()));
        let result = work();
        if let Some(((recorder, keys), nanos)) = began {
            recorder.note_time(keys, thread_cpu_nanos().saturating_sub(nanos));
        }
        result
    }
}
