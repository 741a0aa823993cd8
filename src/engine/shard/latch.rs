//! Latches: locks on a shard's keys for commands that take several turns, that is, multi-shard transactions and
//! commands that run on the pool. A command that runs within one turn takes no latch, but waits for those that are
//! held.
//!
//! Requests are served first come, first served. A request gets all its keys on this shard at once, when every earlier
//! request that conflicts with it is released. Each release notifies its successors, so the queue is never searched.
//! There is one exception: while a request for an entire table or for very many keys waits for an earlier one, requests
//! for single keys may overtake it, since it could not begin anyway. Those never wait for a request that can be
//! overtaken, so the two kinds cannot deadlock. While a shard has no latches, a command pays only one check for
//! emptiness.

use super::call::MultiShardId;
use super::keyset::KeySet;
use bytes::Bytes;
use haypile_base::slot::TableId;
use rustc_hash::FxHashMap;
use smallvec::SmallVec;
use std::collections::{BTreeMap, VecDeque};
use std::hash::Hash;
use std::sync::Arc;

/// What a request latches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LatchTarget {
    Shard,
    Table(TableId),
    Keys(Vec<(TableId, Bytes)>),
    /// Like `Keys`, for so many keys that iterating over them would use up a turn.
    Set(Arc<KeySet>),
}

/// The holder of a latch: a waiting command of this core, or a multi-shard transaction (`Gather`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LatchHolder {
    Task(usize),
    Gather(MultiShardId),
}

/// A request for latches. `owner` is the caller's id for the requester.
#[derive(Clone, Debug)]
pub struct LatchRequest<O> {
    pub owner: O,
    pub names: LatchTarget,
    pub exclusive: bool,
}

/// Counts requests in the order they came.
type Number = u64;

/// A request that is not released: it holds its latches, or waits for earlier requests.
struct QueuedRequest<O> {
    request: LatchRequest<O>,
    /// The number of requests that must be released first: earlier ones, and later ones that have overtaken it. When
    /// both are 0 it holds its latches.
    earlier: usize,
    passed_by: usize,
    /// Later requests that wait for this one.
    holds_up: Vec<Number>,
    /// Commands without latches that retry when it is released.
    passing: Vec<O>,
    /// Released while it waited.
    given_up: bool,
}

impl<O> QueuedRequest<O> {
    fn is_held(&self) -> bool {
        self.earlier + self.passed_by == 0
    }
}

/// The requests for one key. A new request waits only for the last ones, which wait for those before them.
#[derive(Default)]
struct Uses {
    holders: SmallVec<[Number; 1]>,
    /// The holder is exclusive.
    exclusively: bool,
    last_writer: Option<Number>,
    /// Requests to read it that came after the last writer.
    readers: SmallVec<[Number; 1]>,
}

impl Uses {
    fn is_unused(&self) -> bool {
        self.holders.is_empty() && self.last_writer.is_none() && self.readers.is_empty()
    }

    /// Makes a request the key's exclusive holder.
    fn give_to(&mut self, number: Number) {
        (self.holders, self.exclusively) = (SmallVec::from([number]), true);
        self.last_writer.get_or_insert(number);
    }

    fn remove(&mut self, number: Number) {
        self.holders.retain(|holder| *holder != number);
        self.readers.retain(|reader| *reader != number);
        self.last_writer.take_if(|writer| *writer == number);
    }
}

pub struct Latches<O> {
    requests: FxHashMap<Number, QueuedRequest<O>>,
    by_owner: FxHashMap<O, Number>,
    last_number: Number,
    keys: FxHashMap<(TableId, Bytes), Uses>,
    /// Requests for more than single keys. There are few.
    wide: Vec<Number>,
    /// For each released request that has held up another: its number, and that of the other.
    freed: VecDeque<(Number, Number)>,
}

impl<O> Default for Latches<O> {
    fn default() -> Self {
        Latches {
            requests: FxHashMap::default(),
            by_owner: FxHashMap::default(),
            last_number: 0,
            keys: FxHashMap::default(),
            wide: Vec::new(),
            freed: VecDeque::new(),
        }
    }
}

impl<O: Copy + Eq + Hash> Latches<O> {
    /// No latch is held, and no request waits.
    pub fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Whether a command that runs within a turn must wait for a latch on this key.
    pub fn blocks(&self, table: TableId, name: &Bytes, exclusive: bool) -> bool {
        self.holder(table, name, exclusive).is_some()
    }

    /// Makes a command retry as soon as the latch on one of these keys is released, before the next request is granted.
    /// Returns false if none of the keys is latched.
    pub fn pass_later(&mut self, owner: O, keys: &[(TableId, Bytes)], exclusive: bool) -> bool {
        let holder = keys.iter().find_map(|(table, name)| self.holder(*table, name, exclusive));
        let queued = holder.and_then(|holder| self.requests.get_mut(&holder));
        queued.map(|queued| queued.passing.push(owner)).is_some()
    }

    fn holder(&self, table: TableId, name: &Bytes, exclusive: bool) -> Option<Number> {
        let key = (table, name.clone());
        if let Some(uses) = self.keys.get(&key)
            && (exclusive || uses.exclusively)
            && let Some(holder) = uses.holders.first()
        {
            return Some(*holder);
        }
        let in_the_way = |number: &&Number| {
            let queued = &self.requests[number];
            queued.is_held() && (exclusive || queued.request.exclusive) && covers(&queued.request.names, &key)
        };
        self.wide.iter().find(in_the_way).copied()
    }

    /// True if granted at once. Otherwise the request waits if `wait`, and is forgotten if not.
    pub fn acquire(&mut self, request: LatchRequest<O>, wait: bool) -> bool {
        self.acquire_beside(request, wait, |_| false)
    }

    /// As `acquire`. `is_apart` says of an earlier request that it uses other slots than this one. Where either is for
    /// more than single keys, their names do not show that.
    pub fn acquire_beside(
        &mut self,
        request: LatchRequest<O>,
        wait: bool,
        is_apart: impl Fn(&LatchRequest<O>) -> bool,
    ) -> bool {
        let mut earlier = self.earlier(&request.names, request.exclusive);
        if earlier.is_empty() {
            self.add(request, 0, Vec::new());
            return true;
        }
        earlier.retain(|other| {
            let other = &self.requests[other].request;
            matches!((&request.names, &other.names), (LatchTarget::Keys(_), LatchTarget::Keys(_)))
                || !is_apart(other)
        });
        let passes = |other: &Number| matches!(request.names, LatchTarget::Keys(_)) && self.lets_pass(*other);
        let (passed, earlier): (Vec<_>, Vec<_>) = earlier.into_iter().partition(passes);
        let free = earlier.is_empty();
        if !free && !wait {
            return false;
        }
        for passed in &passed {
            self.requests.get_mut(passed).expect("it is not released").passed_by += 1;
        }
        let number = self.add(request, earlier.len(), passed);
        for earlier in &earlier {
            self.requests.get_mut(earlier).expect("it is not released").holds_up.push(number);
        }
        free
    }

    /// Adds a request that waits for so many earlier ones.
    fn add(&mut self, request: LatchRequest<O>, earlier: usize, holds_up: Vec<Number>) -> Number {
        self.last_number += 1;
        let number = self.last_number;
        self.by_owner.insert(request.owner, number);
        let queued =
            QueuedRequest { request, earlier, passed_by: 0, holds_up, passing: Vec::new(), given_up: false };
        enter(&mut self.keys, &mut self.wide, number, &queued);
        self.requests.insert(number, queued);
        number
    }

    /// Removes all requests that wait, directly or behind others, for an exclusive latch on one of these keys; without
    /// keys, for any latch. Returns those requests, and the commands that waited without a request.
    pub fn turn_away(&mut self, keys: &[(TableId, Bytes)]) -> (Vec<LatchRequest<O>>, Vec<O>) {
        let is_meant = |request: &LatchRequest<O>| {
            keys.is_empty() || request.exclusive && keys.iter().any(|key| covers(&request.names, key))
        };
        let (mut behind, mut passing, mut gone) = (Vec::new(), Vec::new(), BTreeMap::new());
        let mut in_order: Vec<_> = self.requests.iter_mut().collect();
        in_order.sort_unstable_by_key(|(number, _)| **number);
        for (_, queued) in in_order {
            let holds_up_any = !queued.holds_up.is_empty() || !queued.passing.is_empty();
            if holds_up_any && queued.is_held() && is_meant(&queued.request) {
                behind.append(&mut queued.holds_up);
                passing.append(&mut queued.passing);
            }
        }
        while let Some(number) = behind.pop() {
            if let Some(mut queued) = self.requests.remove(&number) {
                behind.append(&mut queued.holds_up);
                gone.insert(number, queued);
            }
        }
        if !gone.is_empty() {
            let stays = |number: &Number| !gone.contains_key(number);
            self.by_owner.retain(|_, number| stays(number));
            self.freed.retain(|(_, number)| stays(number));
            self.requests.values_mut().for_each(|queued| queued.holds_up.retain(stays));
            self.keys.clear();
            self.wide.clear();
            for (number, queued) in BTreeMap::from_iter(&self.requests) {
                enter(&mut self.keys, &mut self.wide, *number, queued);
            }
        }
        (gone.into_values().filter(|queued| !queued.given_up).map(|queued| queued.request).collect(), passing)
    }

    fn lets_pass(&self, number: Number) -> bool {
        let queued = &self.requests[&number];
        queued.earlier > 0 && !matches!(queued.request.names, LatchTarget::Keys(_))
    }

    /// The requests that a new one must wait for, each once.
    fn earlier(&self, names: &LatchTarget, exclusive: bool) -> Vec<Number> {
        let conflicts = |queued: &QueuedRequest<O>| {
            (exclusive || queued.request.exclusive) && overlap(&queued.request.names, names)
        };
        let mut earlier: Vec<Number> = Vec::new();
        let LatchTarget::Keys(keys) = names else {
            let found = self.requests.iter().filter(|(_, queued)| conflicts(queued));
            earlier.extend(found.map(|(number, _)| *number));
            earlier.sort_unstable();
            return earlier;
        };
        for uses in keys.iter().filter_map(|key| self.keys.get(key)) {
            match exclusive && !uses.readers.is_empty() {
                true => earlier.extend(&uses.readers),
                false => earlier.extend(uses.last_writer),
            }
        }
        earlier.extend(self.wide.iter().filter(|number| conflicts(&self.requests[number])));
        earlier.sort_unstable();
        earlier.dedup();
        earlier
    }

    fn hold(&mut self, number: Number) {
        let request = &self.requests[&number].request;
        let LatchTarget::Keys(keys) = &request.names else { return };
        for key in keys {
            let uses = self.keys.get_mut(key).expect("it is used until the request is released");
            uses.holders.push(number);
            uses.exclusively = request.exclusive;
        }
    }

    /// Releases what `owner` holds or waits for. Returns the commands that may retry now. After they have run, `grant`
    /// says which requests get their latches.
    pub fn release(&mut self, owner: &O) -> Vec<O> {
        let Some(number) = self.by_owner.remove(owner) else { return Vec::new() };
        let queued = self.requests.get_mut(&number).expect("it is not released");
        if !queued.is_held() {
            // It stays in the queue: later requests rely on it to wait for the earlier ones.
            queued.given_up = true;
            return Vec::new();
        }
        self.remove(number)
    }

    /// Whether `owner` holds latches or waits for some.
    pub(crate) fn knows(&self, owner: &O) -> bool {
        self.by_owner.contains_key(owner)
    }

    /// Whether `owner` has been granted latches, exclusive ones if `exclusive`.
    pub(crate) fn are_held_by(&self, owner: &O, exclusive: bool) -> bool {
        let queued = self.by_owner.get(owner).map(|number| &self.requests[number]);
        queued.is_some_and(|queued| queued.is_held() && (queued.request.exclusive || !exclusive))
    }

    /// Roughly the steps that `check` takes.
    pub(crate) fn size(&self) -> usize {
        self.keys.len() + self.requests.len() * (1 + self.wide.len())
    }

    /// Asserts that latches exclude each other, and that every waiting request will be woken.
    pub(crate) fn check(&self) {
        let mut wakes: FxHashMap<Number, usize> = FxHashMap::default();
        let held_up = self.requests.values().flat_map(|queued| &queued.holds_up);
        for number in held_up.chain(self.freed.iter().map(|(_, number)| number)) {
            *wakes.entry(*number).or_default() += 1;
        }
        for (number, queued) in &self.requests {
            let wakes = wakes.remove(number).unwrap_or(0);
            assert_eq!(queued.earlier + queued.passed_by, wakes, "each release that is awaited will wake");
            let is_owned = self.by_owner.get(&queued.request.owner) == Some(number);
            assert!(is_owned != queued.given_up, "the owner of a request can release it");
            let LatchTarget::Keys(keys) = &queued.request.names else { continue };
            for key in keys.iter().filter(|_| queued.is_held()) {
                let Uses { holders, exclusively, .. } = &self.keys[key];
                // Searching the many readers of a hot key for each of them would take too long.
                assert!(holders.len() > 16 || holders.contains(number), "commands see the latch on {key:?}");
                assert_eq!(*exclusively, queued.request.exclusive, "no writer shares {key:?} with readers");
                assert!(
                    !exclusively || holders.iter().all(|holder| holder == number),
                    "{key:?} has one writer"
                );
            }
        }
        assert!(wakes.is_empty(), "no request is woken after its release");
        assert!(!self.is_empty() || self.keys.is_empty() && self.wide.is_empty(), "releases leave nothing");
        assert!(
            self.is_empty() || !self.freed.is_empty() || self.requests.values().any(QueuedRequest::is_held),
            "requests never wait only for each other"
        );
    }

    /// Adds keys to the exclusive latch that `owner` holds on others. Returns false, and changes nothing, if it would have to
    /// wait for one.
    pub(crate) fn widen(&mut self, owner: &O, keys: &[(TableId, Bytes)]) -> bool {
        let number = self.by_owner[owner];
        let queued = &self.requests[&number];
        assert!(queued.is_held() && queued.request.exclusive, "only what is held can be widened");
        let is_held = |key| self.keys.get(key).is_some_and(|uses| uses.holders.contains(&number));
        let more: Vec<_> = keys.iter().filter(|key| !is_held(*key)).cloned().collect();
        let may_begin_first = |wide: &&Number| !queued.holds_up.contains(wide);
        let is_wanted = |key| {
            self.keys.contains_key(key)
                || self
                    .wide
                    .iter()
                    .filter(may_begin_first)
                    .any(|wide| covers(&self.requests[wide].request.names, key))
        };
        if more.iter().any(is_wanted) {
            return false;
        }
        for key in &more {
            self.keys.entry(key.clone()).or_default().give_to(number);
        }
        match &mut self.requests.get_mut(&number).expect("looked at above").request.names {
            LatchTarget::Keys(held) => held.extend(more),
            _ => unreachable!("only a latch on single keys is widened"),
        }
        true
    }

    /// Narrows the exclusive latch of `owner` to these keys. Returns the same as `release`.
    pub fn narrow(&mut self, owner: &O, keys: Vec<(TableId, Bytes)>) -> Vec<O> {
        let number = self.by_owner[owner];
        leave(&mut self.keys, &mut self.wide, number, &self.requests[&number].request.names);
        for key in &keys {
            // Any request that is queued at this key came later, and already waits for this one.
            self.keys.entry(key.clone()).or_default().give_to(number);
        }
        let queued = &self.requests[&number];
        assert!(queued.is_held() && queued.request.exclusive, "only what is held can be narrowed");
        let is_kept = |key| self.keys.get(key).is_some_and(|uses| uses.holders.contains(&number));
        let waits = |other: &Number| match &self.requests[other].request.names {
            LatchTarget::Keys(wanted) => wanted.iter().any(is_kept),
            wide => keys.iter().any(|key| covers(wide, key)),
        };
        let (holds_up, free): (Vec<_>, Vec<_>) = queued.holds_up.iter().partition(|other| waits(other));
        self.freed.extend(free.into_iter().map(|other| (number, other)));
        let queued = self.requests.get_mut(&number).expect("looked at above");
        (queued.request.names, queued.holds_up) = (LatchTarget::Keys(keys), holds_up);
        std::mem::take(&mut queued.passing)
    }

    fn remove(&mut self, number: Number) -> Vec<O> {
        let QueuedRequest { request, holds_up, passing, .. } =
            self.requests.remove(&number).expect("it is not released");
        leave(&mut self.keys, &mut self.wide, number, &request.names);
        self.freed.extend(holds_up.into_iter().map(|other| (number, other)));
        passing
    }

    /// The owners that get their latches as a result of the releases so far, in order of arrival.
    pub fn grant(&mut self) -> Vec<O> {
        let mut granted = Vec::new();
        while let Some((released, number)) = self.freed.pop_front() {
            let queued = self.requests.get_mut(&number).expect("it has waited until now");
            *if released < number { &mut queued.earlier } else { &mut queued.passed_by } -= 1;
            if !queued.is_held() {
                continue;
            }
            if queued.given_up {
                let passing = self.remove(number);
                assert!(passing.is_empty(), "commands wait for what is held");
                continue;
            }
            granted.push(queued.request.owner);
            self.hold(number);
        }
        granted
    }
}

/// Queues a request at each of its keys, behind all earlier ones.
fn enter<O>(
    all: &mut FxHashMap<(TableId, Bytes), Uses>,
    wide: &mut Vec<Number>,
    number: Number,
    queued: &QueuedRequest<O>,
) {
    let LatchRequest { names: LatchTarget::Keys(keys), exclusive, .. } = &queued.request else {
        return wide.push(number);
    };
    for key in keys {
        let uses = all.entry(key.clone()).or_default();
        if *exclusive {
            (uses.last_writer, uses.readers) = (Some(number), SmallVec::new());
        } else {
            uses.readers.push(number);
        }
        if queued.is_held() {
            uses.holders.push(number);
            uses.exclusively = *exclusive;
        }
    }
}

/// Takes a request out of the queues of its names.
fn leave(
    all: &mut FxHashMap<(TableId, Bytes), Uses>,
    wide: &mut Vec<Number>,
    number: Number,
    names: &LatchTarget,
) {
    let LatchTarget::Keys(keys) = names else { return wide.retain(|wide| *wide != number) };
    for key in keys {
        // A name may be there twice.
        let Some(uses) = all.get_mut(key) else { continue };
        uses.remove(number);
        if uses.is_unused() {
            all.remove(key);
        }
    }
}

pub fn covers(names: &LatchTarget, (table, name): &(TableId, Bytes)) -> bool {
    match names {
        LatchTarget::Shard => true,
        LatchTarget::Table(of) => of == table,
        LatchTarget::Set(set) => set.holds(*table, name),
        LatchTarget::Keys(keys) => keys.iter().any(|key| key.0 == *table && key.1 == *name),
    }
}

/// Whether two requests, of which at least one is for more than single keys, have a name in common.
fn overlap(a: &LatchTarget, b: &LatchTarget) -> bool {
    match (a, b) {
        (LatchTarget::Shard, _) | (_, LatchTarget::Shard) => true,
        (LatchTarget::Table(a), LatchTarget::Table(b)) => a == b,
        // Two sets are not compared: one of them waits, even if they have no key in common.
        (LatchTarget::Set(_), LatchTarget::Set(_)) => true,
        (LatchTarget::Set(set), LatchTarget::Table(table))
        | (LatchTarget::Table(table), LatchTarget::Set(set)) => set.table() == *table,
        (LatchTarget::Keys(keys), wide) | (wide, LatchTarget::Keys(keys)) => {
            keys.iter().any(|key| covers(wide, key))
        }
    }
}

#[cfg(test)]
mod tests;
