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

    fn remove(&mut self, number: Number) {
        self.holders.retain(|holder| *holder != number);
        self.readers.retain(|reader| *reader != number);
        self.last_writer.take_if(|writer| *writer == number);
    }
}

pub struct Latches<O> {
    requests: BTreeMap<Number, QueuedRequest<O>>,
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
            requests: BTreeMap::new(),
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
        self.last_number += 1;
        let number = self.last_number;
        for earlier in &earlier {
            self.requests.get_mut(earlier).expect("it is not released").holds_up.push(number);
        }
        for passed in &passed {
            self.requests.get_mut(passed).expect("it is not released").passed_by += 1;
        }
        self.by_owner.insert(request.owner, number);
        let queued = QueuedRequest {
            request,
            earlier: earlier.len(),
            passed_by: 0,
            holds_up: passed,
            passing: Vec::new(),
            given_up: false,
        };
        self.requests.insert(number, queued);
        self.enter(number);
        free
    }

    /// Queues a request at each of its keys, behind all earlier ones.
    fn enter(&mut self, number: Number) {
        let queued = &self.requests[&number];
        let LatchTarget::Keys(keys) = &queued.request.names else { return self.wide.push(number) };
        for key in keys {
            let uses = self.keys.entry(key.clone()).or_default();
            if queued.request.exclusive {
                (uses.last_writer, uses.readers) = (Some(number), SmallVec::new());
            } else {
                uses.readers.push(number);
            }
        }
        if queued.is_held() {
            self.hold(number);
        }
    }

    /// Removes all requests that wait, directly or behind others, for an exclusive latch on one of these keys; without
    /// keys, for any latch. Returns those requests, and the commands that waited without a request.
    pub fn turn_away(&mut self, keys: &[(TableId, Bytes)]) -> (Vec<LatchRequest<O>>, Vec<O>) {
        let is_meant = |request: &LatchRequest<O>| {
            keys.is_empty() || request.exclusive && keys.iter().any(|key| covers(&request.names, key))
        };
        let (mut behind, mut passing, mut gone) = (Vec::new(), Vec::new(), BTreeMap::new());
        for queued in self.requests.values_mut() {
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
            let left: Vec<Number> = self.requests.keys().copied().collect();
            left.into_iter().for_each(|number| self.enter(number));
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
            return found.map(|(number, _)| *number).collect();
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

    /// Narrows the exclusive latch of `owner` to these keys. Returns the same as `release`.
    pub fn narrow(&mut self, owner: &O, keys: Vec<(TableId, Bytes)>) -> Vec<O> {
        let number = self.by_owner[owner];
        leave(&mut self.keys, &mut self.wide, number, &self.requests[&number].request.names);
        for key in &keys {
            // Any request that is queued at this key came later, and already waits for this one.
            let uses = self.keys.entry(key.clone()).or_default();
            (uses.holders, uses.exclusively) = (SmallVec::from([number]), true);
            uses.last_writer.get_or_insert(number);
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
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn keys(names: &[&'static str]) -> LatchTarget {
        LatchTarget::Keys(
            names.iter().map(|name| (TableId(0), Bytes::from_static(name.as_bytes()))).collect(),
        )
    }

    fn lock(latches: &mut Latches<u32>, owner: u32, names: LatchTarget, exclusive: bool) -> bool {
        latches.acquire(LatchRequest { owner, names, exclusive }, true)
    }

    /// The owners that get latches when `owner` releases its own.
    fn after(latches: &mut Latches<u32>, owner: u32) -> Vec<u32> {
        assert!(latches.release(&owner).is_empty(), "no command passes");
        latches.grant()
    }

    #[test]
    fn readers_share_and_writers_wait_their_turn() {
        let mut latches = Latches::default();
        assert!(lock(&mut latches, 1, keys(&["a"]), false));
        assert!(lock(&mut latches, 2, keys(&["a", "b"]), false));
        assert!(!lock(&mut latches, 3, keys(&["b"]), true));
        assert!(!lock(&mut latches, 4, keys(&["b"]), false), "no overtaking of a waiting writer");
        assert!(latches.blocks(TableId(0), &Bytes::from_static(b"b"), true));
        assert!(
            !latches.blocks(TableId(0), &Bytes::from_static(b"b"), false),
            "who waits stops no short command"
        );
        assert!(!latches.blocks(TableId(0), &Bytes::from_static(b"c"), true));
        assert_eq!(after(&mut latches, 2), [3]);
        assert_eq!(after(&mut latches, 3), [4]);
        assert!(after(&mut latches, 4).is_empty() && after(&mut latches, 1).is_empty());
        assert!(latches.is_empty());
    }

    #[test]
    fn a_wide_latch_excludes_narrow_ones_and_waits_for_them() {
        let mut latches = Latches::default();
        assert!(lock(&mut latches, 1, keys(&["a"]), true));
        assert!(!lock(&mut latches, 2, LatchTarget::Table(TableId(0)), true));
        assert!(lock(&mut latches, 3, LatchTarget::Table(TableId(1)), true));
        assert!(!lock(&mut latches, 4, LatchTarget::Shard, true));
        assert_eq!(after(&mut latches, 1), [2]);
        assert!(latches.blocks(TableId(0), &Bytes::from_static(b"z"), false));
        assert!(after(&mut latches, 2).is_empty());
        assert_eq!(after(&mut latches, 3), [4]);
        assert!(latches.blocks(TableId(7), &Bytes::from_static(b"z"), false));
    }

    fn set(names: &[&'static str]) -> LatchTarget {
        let mut bytes = Vec::new();
        let mut spans = Vec::new();
        for name in names {
            spans.push(haypile_base::resp::args::Span { start: bytes.len() as u32, len: name.len() as u32 });
            bytes.extend_from_slice(name.as_bytes());
        }
        LatchTarget::Set(Arc::new(KeySet::new(TableId(0), bytes.into(), spans.into_iter())))
    }

    #[test]
    fn a_set_excludes_its_keys_and_no_others() {
        let mut latches = Latches::default();
        assert!(lock(&mut latches, 1, keys(&["a"]), true));
        assert!(!lock(&mut latches, 2, set(&["a", "b"]), true), "a key of it is held");
        assert!(lock(&mut latches, 6, keys(&["b"]), false), "the set cannot begin anyway");
        assert!(lock(&mut latches, 4, keys(&["c"]), true));
        assert!(after(&mut latches, 1).is_empty());
        assert!(!lock(&mut latches, 3, keys(&["b"]), false), "now it waits only for one that has passed it");
        assert_eq!(after(&mut latches, 6), [2]);
        assert!(latches.blocks(TableId(0), &Bytes::from_static(b"a"), false));
        assert!(!latches.blocks(TableId(0), &Bytes::from_static(b"z"), true));
        assert!(!latches.blocks(TableId(1), &Bytes::from_static(b"a"), true), "another table's");
        assert!(!lock(&mut latches, 5, LatchTarget::Table(TableId(0)), true));
        assert!(after(&mut latches, 4).is_empty());
        assert_eq!(after(&mut latches, 2), [3]);
        assert_eq!(after(&mut latches, 3), [5]);
        assert!(after(&mut latches, 5).is_empty() && latches.is_empty());
    }

    #[test]
    fn sets_of_readers_share_and_one_of_a_writer_does_not() {
        let mut latches = Latches::default();
        assert!(lock(&mut latches, 1, set(&["a"]), false));
        assert!(lock(&mut latches, 2, set(&["a"]), false));
        assert!(lock(&mut latches, 3, keys(&["a"]), false));
        assert!(!lock(&mut latches, 4, set(&["a"]), true));
        assert!(after(&mut latches, 1).is_empty() && after(&mut latches, 2).is_empty());
        assert_eq!(after(&mut latches, 3), [4]);
        assert!(latches.blocks(TableId(0), &Bytes::from_static(b"a"), false));
        assert!(after(&mut latches, 4).is_empty());
        assert!(!latches.blocks(TableId(0), &Bytes::from_static(b"a"), true));
    }

    #[test]
    fn trying_without_waiting_leaves_no_trace() {
        let mut latches = Latches::default();
        assert!(lock(&mut latches, 1, keys(&["a"]), true));
        let request = LatchRequest { owner: 2, names: keys(&["a"]), exclusive: true };
        assert!(!latches.acquire(request, false));
        assert!(after(&mut latches, 1).is_empty());
        assert!(latches.is_empty());
    }

    #[test]
    fn short_commands_pass_between_two_holders() {
        let mut latches = Latches::default();
        let a = [(TableId(0), Bytes::from_static(b"a"))];
        assert!(!latches.pass_later(9, &a, true));
        assert!(lock(&mut latches, 1, keys(&["a"]), false));
        assert!(!latches.pass_later(9, &a, false));
        assert!(!lock(&mut latches, 2, LatchTarget::Table(TableId(0)), true));
        assert!(latches.pass_later(9, &a, true));
        assert_eq!(latches.release(&1), [9]);
        assert!(!latches.blocks(TableId(0), &a[0].1, true));
        assert_eq!(latches.grant(), [2]);
        assert!(latches.pass_later(9, &a, false));
        assert_eq!(latches.release(&2), [9]);
        assert!(latches.grant().is_empty() && latches.is_empty());
    }

    #[test]
    fn those_who_are_turned_away_leave_nothing_behind() {
        let mut latches = Latches::default();
        let a = [(TableId(0), Bytes::from_static(b"a"))];
        assert!(lock(&mut latches, 1, keys(&["a"]), true) && lock(&mut latches, 2, keys(&["c"]), true));
        for (owner, names) in [(3, &["c"][..]), (4, &["a", "b", "c"]), (5, &["b"])] {
            assert!(!lock(&mut latches, owner, keys(names), true));
        }
        assert!(latches.pass_later(9, &a, false));
        let (requests, passing) = latches.turn_away(&a);
        assert_eq!((requests.iter().map(|of| of.owner).collect::<Vec<_>>(), passing), (vec![4, 5], vec![9]));
        assert!(lock(&mut latches, 6, keys(&["b"]), true) && !lock(&mut latches, 7, keys(&["c"]), true));
        assert!(latches.blocks(a[0].0, &a[0].1, false));
        assert_eq!([2, 3].map(|owner| after(&mut latches, owner)), [[3], [7]]);
        assert!([1, 6, 7].into_iter().all(|owner| after(&mut latches, owner).is_empty()));
        assert!(latches.is_empty());
    }

    #[test]
    fn a_narrowed_latch_lets_others_have_the_rest() {
        let mut latches = Latches::default();
        let [a, b] = [b"a", b"b"].map(|name| (TableId(0), Bytes::from_static(name)));
        assert!(lock(&mut latches, 1, LatchTarget::Table(TableId(0)), true));
        assert!(!lock(&mut latches, 2, keys(&["a"]), false));
        assert!(!lock(&mut latches, 3, keys(&["b"]), true));
        assert!(latches.pass_later(9, std::slice::from_ref(&b), false));
        assert_eq!(latches.narrow(&1, vec![a.clone()]), [9]);
        assert_eq!(latches.grant(), [3]);
        assert!(latches.blocks(a.0, &a.1, false));
        assert!(!lock(&mut latches, 4, keys(&["a"]), false), "as the reader before it");
        assert!(after(&mut latches, 3).is_empty());
        assert_eq!(after(&mut latches, 1), [2, 4]);
        assert!(after(&mut latches, 2).is_empty() && after(&mut latches, 4).is_empty());
        assert!(latches.is_empty());
    }

    #[test]
    fn a_request_that_is_given_up_delays_no_other() {
        let mut latches = Latches::default();
        assert!(lock(&mut latches, 1, keys(&["a"]), true));
        assert!(!lock(&mut latches, 2, keys(&["a", "b"]), true));
        assert!(!lock(&mut latches, 3, keys(&["b"]), true));
        assert!(after(&mut latches, 2).is_empty());
        assert_eq!(after(&mut latches, 1), [3]);
        assert!(after(&mut latches, 3).is_empty() && latches.is_empty());
    }

    /// What a request waits for, by the rule itself: every conflicting one that came before it or has passed it.
    struct Model {
        request: LatchRequest<u32>,
        before: BTreeSet<u32>,
    }

    fn model_request(model: &mut Vec<Model>, request: LatchRequest<u32>) {
        let mut before = BTreeSet::new();
        for other in model.iter_mut() {
            let (earlier, later) = (&other.request, &request);
            if !(earlier.exclusive || later.exclusive) || !overlap(&earlier.names, &later.names) {
                continue;
            }
            let is_narrow = |names: &LatchTarget| matches!(names, LatchTarget::Keys(_));
            let waits = other.before.iter().any(|owner| *owner < earlier.owner);
            if is_narrow(&later.names) && !is_narrow(&earlier.names) && waits {
                other.before.insert(later.owner);
            } else {
                before.insert(earlier.owner);
            }
        }
        model.push(Model { request, before });
    }

    #[test]
    fn requests_are_granted_as_soon_as_the_rule_allows() {
        const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
        let mut random = fastrand::Rng::with_seed(7);
        for _ in 0..300 {
            let mut latches = Latches::default();
            let (mut model, mut held): (Vec<Model>, BTreeSet<u32>) = Default::default();
            for owner in 0..60 {
                let some = |random: &mut fastrand::Rng| {
                    let count = random.usize(1..4);
                    (0..count).map(|_| NAMES[random.usize(..NAMES.len())]).collect::<Vec<_>>()
                };
                let names = match random.u32(..12) {
                    0 => LatchTarget::Shard,
                    1 => LatchTarget::Table(TableId(random.u32(..2))),
                    2 => set(&some(&mut random)),
                    _ => keys(&some(&mut random)),
                };
                let request = LatchRequest { owner, names, exclusive: random.bool() };
                if latches.acquire(request.clone(), true) {
                    held.insert(owner);
                }
                model_request(&mut model, request);
                if random.u32(..5) == 0
                    && let Some(queued) = model.iter_mut().find(|queued| {
                        held.contains(&queued.request.owner)
                            && queued.request.exclusive
                            && queued.request.names == LatchTarget::Table(TableId(0))
                    })
                {
                    let (owner, kept) = (queued.request.owner, keys(&some(&mut random)));
                    queued.request.names = kept.clone();
                    let LatchTarget::Keys(kept) = kept else { unreachable!("made above") };
                    for other in &mut model {
                        if !kept.iter().any(|key| covers(&other.request.names, key)) {
                            other.before.remove(&owner);
                        }
                    }
                    assert!(latches.narrow(&owner, kept).is_empty());
                    held.extend(latches.grant());
                }
                while random.u32(..5) < 2 {
                    let Some(released) = random.choice(&held).copied() else { break };
                    held.remove(&released);
                    model.retain(|queued| queued.request.owner != released);
                    for queued in &mut model {
                        queued.before.remove(&released);
                    }
                    held.extend(after(&mut latches, released));
                }
                let free = model.iter().filter(|queued| queued.before.is_empty());
                assert_eq!(held, free.map(|queued| queued.request.owner).collect());
            }
            while let Some(last) = held.pop_first() {
                held.extend(after(&mut latches, last));
            }
            assert!(latches.is_empty(), "none waits for another that waits for it");
        }
    }

    /// Comparing the names of a request with those of all that wait would make each dearer than the one before.
    #[test]
    fn many_that_wait_make_no_request_dear() {
        let request = |owner: u32| {
            let own = (0..200).map(|at| (TableId(0), Bytes::from(format!("{owner}:{at}"))));
            let common = (TableId(0), Bytes::from_static(b"common"));
            LatchRequest { owner, names: LatchTarget::Keys(own.chain([common]).collect()), exclusive: true }
        };
        let requests: Vec<_> = (0..500).map(request).collect();
        let mut latches = Latches::default();
        let mut took = Vec::new();
        for request in requests {
            let begun = std::time::Instant::now();
            assert_eq!(latches.acquire(request, true), took.is_empty());
            took.push(begun.elapsed());
        }
        let (first, last) = (took[..50].iter().min(), took[450..].iter().min());
        assert!(last.unwrap() < &(*first.unwrap() * 10), "{first:?} for the first, {last:?} for the last");
    }
}
