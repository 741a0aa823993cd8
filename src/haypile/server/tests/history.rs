//! The history of a simulated node: the writes of each key in order, and which of them a power failure may have lost.

use haypile_base::config::Fsync;
use haypile_base::slot::{ShardId, TableId};
use haypile_engine::routing::topology::SlotMap;
use haypile_frontend::request::route::shard_of;
use std::collections::BTreeMap;

/// Under `everysec`, the longest period of which acknowledged writes may be lost, milliseconds.
const EVERYSEC_MS: u64 = 1000;

#[derive(Clone)]
pub struct State {
    pub value: Option<Vec<u8>>,
    pub expire_ms: Option<u64>,
    /// The command that wrote it; 0: it was there at the start.
    pub op: u64,
}

impl State {
    pub fn visible(&self, now_ms: u64) -> Option<&Vec<u8>> {
        self.value.as_ref().filter(|_| self.expire_ms.is_none_or(|expire| now_ms < expire))
    }
}

pub struct Key {
    pub table: TableId,
    pub name: Vec<u8>,
    pub shard: ShardId,
    /// All its states since the last power failure, beginning with what that left.
    pub states: Vec<State>,
    /// The key must not go back to a state before this one.
    pub floor: usize,
}

/// A write: the states it has led to, and when it ran.
#[derive(Default)]
struct Write {
    /// Key and state.
    places: Vec<(usize, usize)>,
    /// It concerns entire tables, so every shard takes part, even one without keys.
    wide: bool,
    /// It had run by this time.
    ran_ms: Option<u64>,
    /// When its shard, or the lowest of several, let the reply leave.
    acknowledgeable_ms: Option<u64>,
    replied: bool,
}

pub struct History {
    pub keys: Vec<Key>,
    writes: BTreeMap<u64, Write>,
    fsync: Fsync,
}

impl History {
    pub fn new(keys: impl Iterator<Item = (TableId, Vec<u8>)>, map: &SlotMap, fsync: Fsync) -> History {
        let key = |(table, name): (TableId, Vec<u8>)| Key {
            table,
            shard: shard_of(map, super::machine::hash(), &name),
            name,
            states: vec![State { value: None, expire_ms: None, op: 0 }],
            floor: 0,
        };
        History { keys: keys.map(key).collect(), writes: BTreeMap::new(), fsync }
    }

    pub fn last(&self, key: usize) -> &State {
        self.keys[key].states.last().expect("a life has a beginning")
    }

    /// The next state of a key: in the order in which its shard sees the writes.
    pub fn write(&mut self, op: u64, key: usize, value: Option<Vec<u8>>, expire_ms: Option<u64>) {
        let states = &mut self.keys[key].states;
        states.push(State { value, expire_ms, op });
        self.writes.entry(op).or_default().places.push((key, states.len() - 1));
    }

    pub fn wide(&mut self, op: u64) {
        self.writes.entry(op).or_default().wide = true;
    }

    pub fn ran(&mut self, op: u64, now_ms: u64) {
        if let Some(write) = self.writes.get_mut(&op) {
            write.ran_ms.get_or_insert(now_ms);
        }
    }

    pub fn acknowledgeable(&mut self, op: u64, shard: Option<ShardId>, now_ms: u64) {
        let coordinator = self.writes.get(&op).and_then(|write| self.coordinator(write));
        let Some(write) = self.writes.get_mut(&op) else { return };
        if shard.is_none() || shard == coordinator {
            write.acknowledgeable_ms.get_or_insert(now_ms);
        }
    }

    pub fn replied(&mut self, op: u64, now_ms: u64) {
        let Some(write) = self.writes.get_mut(&op) else { return };
        write.ran_ms.get_or_insert(now_ms);
        write.acknowledgeable_ms.get_or_insert(now_ms);
        write.replied = true;
        if self.fsync == Fsync::Always {
            for (key, state) in write.places.clone() {
                self.shown(key, state);
            }
        }
    }

    /// A reply has shown this state or a later one.
    pub fn shown(&mut self, key: usize, state: usize) {
        if self.fsync == Fsync::Always {
            let floor = &mut self.keys[key].floor;
            *floor = (*floor).max(state);
        }
    }

    /// Checks the values that a start has found against the history, and begins a new history with them.
    pub fn check(&mut self, found: &[Option<Vec<u8>>], now_ms: u64) {
        let spans: Vec<(usize, usize)> =
            (0..self.keys.len()).map(|key| self.span(key, found[key].as_ref(), now_ms)).collect();
        self.check_atomicity(&spans);
        if self.fsync == Fsync::Everysec {
            self.check_last_second(&spans);
        }
        for (key, (_, last)) in self.keys.iter_mut().zip(spans) {
            let left = State { op: 0, ..key.states[last].clone() };
            (key.states, key.floor) = (vec![left], 0);
        }
        self.writes.clear();
    }

    /// Whether a write changed the value of a key.
    fn changes(&self, (key, state): &(usize, usize)) -> bool {
        let states = &self.keys[*key].states;
        states[*state].value != states[*state - 1].value
    }

    /// The coordinator shard of a write, whose log decides whether it counts: the lowest of the shards that it writes.
    fn coordinator(&self, write: &Write) -> Option<ShardId> {
        let shard = |(key, _): &(usize, usize)| self.keys[*key].shard;
        let writes = write.places.iter().filter(|place| write.wide || self.changes(place)).map(shard);
        writes.min().or_else(|| write.places.iter().map(shard).min())
    }

    fn check_atomicity(&self, spans: &[(usize, usize)]) {
        for (op, write) in &self.writes {
            // Only changed values tell whether a write survived: a DEL of an absent key leaves no trace.
            let mut changes = write.places.iter().filter(|place| self.changes(place));
            let is_there = changes.clone().find(|(key, state)| spans[*key].0 >= *state);
            let is_gone = changes.find(|(key, state)| spans[*key].1 < *state);
            if let (Some(there), Some(gone)) = (is_there, is_gone) {
                for (key, state) in &write.places {
                    eprintln!(
                        "{}: state {state}, found {:?}\n{}",
                        self.name(*key),
                        spans[*key],
                        self.life(*key)
                    );
                }
                panic!(
                    "half of command {op}: it is there in {}, gone in {}",
                    self.name(there.0),
                    self.name(gone.0)
                );
            }
        }
    }

    fn life(&self, key: usize) -> String {
        let line = |(at, state): (usize, &State)| {
            let replied = self.writes.get(&state.op).is_some_and(|write| write.replied);
            format!(
                "  {at}: command {} {}{}\n",
                state.op,
                shown(state.value.as_ref()),
                if replied { ", replied" } else { "" }
            )
        };
        self.keys[key].states.iter().enumerate().map(line).collect()
    }

    /// The first and the last state of a key that have the value that was found.
    fn span(&self, at: usize, found: Option<&Vec<u8>>, now_ms: u64) -> (usize, usize) {
        let key = &self.keys[at];
        let alike = |at: &usize| key.states[*at].visible(now_ms) == found;
        let mut alikes = (0..key.states.len()).filter(alike);
        let Some(first) = alikes.next() else {
            panic!("{} is {}, which was never written\n{}", self.name(at), shown(found), self.life(at));
        };
        let last = alikes.next_back().unwrap_or(first);
        if last < key.floor {
            eprintln!("{}", self.life(at));
            let (left, floor) = (&key.states[last], &key.states[key.floor]);
            panic!(
                "{} is as command {} left it, but what {} did was shown",
                self.name(at),
                left.op,
                floor.op
            );
        }
        (first, last)
    }

    fn name(&self, at: usize) -> String {
        let Key { table, name, shard, .. } = &self.keys[at];
        format!("{}/{} (shard {})", table.0, name.escape_ascii(), shard.0)
    }

    /// Checks that all lost writes that were acknowledged are of the same second.
    fn check_last_second(&self, spans: &[(usize, usize)]) {
        let is_gone = |write: &Write| write.places.iter().any(|(key, state)| spans[*key].1 < *state);
        let coordinator = |write: &Write| self.coordinator(write);
        let mut first: BTreeMap<Option<ShardId>, (u64, u64)> = BTreeMap::new();
        for (op, write) in self.writes.iter().filter(|(_, write)| is_gone(write)) {
            if let Some(ran_ms) = write.ran_ms {
                let first = first.entry(coordinator(write)).or_insert((ran_ms, *op));
                *first = (*first).min((ran_ms, *op));
            }
        }
        // A write that changed nothing is as good as a read: it cannot be lost.
        let answered = |write: &Write| write.replied && write.places.iter().any(|place| self.changes(place));
        for (op, write) in self.writes.iter().filter(|(_, write)| answered(write) && is_gone(write)) {
            let (shard, acknowledgeable_ms) =
                (coordinator(write), write.acknowledgeable_ms.expect("set before the reply"));
            let (first_ms, first) = first[&shard];
            if acknowledgeable_ms > first_ms + EVERYSEC_MS {
                for (op, write) in self.writes.iter().filter(|(_, write)| is_gone(write)) {
                    let Write { places, ran_ms, acknowledgeable_ms, .. } = write;
                    eprintln!(
                        "gone: command {op} to {:?}, ran {ran_ms:?}, answered {acknowledgeable_ms:?}, {places:?}",
                        coordinator(write)
                    );
                }
                panic!(
                    "{shard:?}: command {op} was answered at {acknowledgeable_ms} and is gone, as is {first} of {first_ms}"
                );
            }
        }
    }
}

pub fn shown(value: Option<&Vec<u8>>) -> String {
    match value {
        None => "absent".into(),
        Some(value) if value.len() > 60 => format!("{}… ({} bytes)", value[..60].escape_ascii(), value.len()),
        Some(value) => value.escape_ascii().to_string(),
    }
}
