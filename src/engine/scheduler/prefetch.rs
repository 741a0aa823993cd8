//! Prefetching: the rows and elements that a pipeline is about to use are touched together, so that their CPU cache
//! misses overlap instead of stalling the core several times for each command.
//!
//! This is only a hint: leaving it out changes no reply.

use super::context::Context;
use super::local::LocalShards;
use super::messages::{Call, Calls};
use crate::shard::data::Data;
use crate::shard::hot::{Hot, NamedElements, RowNameRef};
use crate::shard::slot_table::NONE;
use haypile_base::limits::LOOK_AHEAD_COMMANDS;
use haypile_base::resp::args::Args;
use haypile_base::resp::number;
use haypile_base::slot::{ShardId, Slot, SlotHash, TableId};
use haypile_commands::types::{names, zset};
use haypile_storage::store::row::{Body, Kind};
use haypile_storage::store::tx::{Effect, Sub};
use haypile_storage::store::{Element, ElementTrace, Elements, Guess, NameTable, Row, prefetch};
use smallvec::SmallVec;

const MOST: usize = LOOK_AHEAD_COMMANDS;
/// Twice the least CPU cache that a core has to itself, since about half of a small memtable is never touched. Less
/// data than this needs no prefetching, which costs up to a third of a command.
const CPU_CACHE_BYTES: u64 = 1 << 20;
/// The same bound in elements, when all commands use one collection: earlier pipelines have usually cached it.
const CPU_CACHE_ELEMENTS: usize = 4096;

/// Whether this core owns enough of the keys that its clients name, and `has_many_rows`.
pub fn is_worth_it(local: &LocalShards) -> bool {
    local.has_one_shard_in(4) && has_many_rows(local)
}

/// Touches the rows of the first commands that another core has sent.
pub(super) fn touch_calls(calls: &Calls, local: &LocalShards, context: &Context) {
    /// With fewer, the steps cost more than the overlap saves.
    const CALLS_MIN: usize = 6;
    if calls.len() < CALLS_MIN || !has_many_rows(local) {
        return;
    }
    let (table, mut ahead) = (calls.heads()[0].table, Prefetch::default());
    let hash = context.hash_of(table);
    for head in calls.heads().iter().take(MOST).filter(|head| head.table == table) {
        if let Call { slot: Some(slot), args, .. } = calls.call(head, Some(hash)) {
            ahead.note_by(&args, |_| slot);
        }
    }
    ahead.touch(table, local, |slot| context.map.shard_of(slot));
}

/// Whether the rows in memory are more than what the CPU's caches hold.
#[inline]
fn has_many_rows(local: &LocalShards) -> bool {
    // Few keys that are written again and again are in both memtables, but are read from only one.
    let bytes = |hot: &Hot| hot.memtable_bytes().max(hot.older_bytes()) as u64 + hot.cache_bytes();
    local.shards().map(|shard| bytes(&shard.data.hot)).sum::<u64>() >= CPU_CACHE_BYTES
}

/// The index of a command's key, and the arguments after it that may name an element.
type ElementArgs<'n> = (usize, [&'n [u8]; 2]);

/// The keys and elements that the next commands of a pipeline name.
#[derive(Default)]
pub struct Prefetch<'n> {
    /// Consecutive equal keys are stored once.
    keys: [Option<(&'n [u8], Slot)>; MOST],
    key_count: usize,
    element_args: [Option<ElementArgs<'n>>; MOST],
    element_arg_count: usize,
}

impl<'n> Prefetch<'n> {
    /// Adds a command that has at least one argument. Returns the slot of the first argument.
    pub fn note(&mut self, args: &Args<'n>, hash: SlotHash) -> Slot {
        self.note_by(args, |name| hash.slot_of(name))
    }

    #[inline(always)]
    fn note_by(&mut self, args: &Args<'n>, slot_of: impl FnOnce(&[u8]) -> Slot) -> Slot {
        let name = args.get(1);
        let last = self.key_count.checked_sub(1).and_then(|last| self.keys[last]);
        let slot = match last {
            Some((of, slot)) if of == name => slot,
            _ => {
                let slot = slot_of(name);
                self.keys[self.key_count] = Some((name, slot));
                self.key_count += 1;
                slot
            }
        };
        if args.len() > 2 {
            let words = [args.get(2), args.get(args.len().min(4) - 1)];
            self.element_args[self.element_arg_count] = Some((self.key_count - 1, words));
            self.element_arg_count += 1;
        }
        slot
    }
}

/// Takes one step for all keys, so that their memory reads overlap. They would not if each key went all the way in
/// turn.
fn step<T: Copy, U>(all: [Option<T>; MOST], step: impl Fn(T) -> Option<U>) -> [Option<U>; MOST] {
    all.map(|one| one.and_then(&step))
}

/// Touches elements, level by level. Returns those that are probably there.
fn touch_all<'m>(traces: &mut [ElementTrace<'m>]) -> SmallVec<[Option<&'m Element>; 2 * MOST]> {
    while traces.iter_mut().map(|trace| usize::from(trace.descend())).sum::<usize>() > 0 {}
    traces.iter().map(ElementTrace::guess).collect()
}

/// An element that a command names.
struct Named<'m, 'n> {
    member: &'n [u8],
    /// The new score of a sorted set member, if the command may set one.
    score: Option<&'n [u8]>,
    sub: Sub,
    /// Where memory has elements of the same collection.
    elements: NamedElements<'m>,
    /// The element, once it is found in a memtable.
    found: Option<&'m Element>,
}

impl<'m> Named<'m, '_> {
    /// The name table to search, unless a memtable has the element.
    fn table(&self) -> Option<&'m NameTable> {
        self.elements.table.filter(|_| self.found.is_none())
    }

    fn value(&self) -> Option<&'m [u8]> {
        self.found.map_or_else(|| self.table()?.get(&self.sub)?, Element::value)
    }
}

/// Touches, in one memtable, the elements that no newer memtable has.
fn touch_named<'m>(named: &mut [Named<'m, '_>], memtable: usize) {
    let trace = |of: &Named<'m, '_>| {
        Some(of.elements.written[memtable].filter(|_| of.found.is_none())?.trace(of.sub.clone()))
    };
    let mut traces: SmallVec<[_; MOST]> = named.iter().filter_map(trace).collect();
    let traced = named.iter_mut().filter(|of| of.found.is_none() && of.elements.written[memtable].is_some());
    traced.zip(touch_all(&mut traces)).for_each(|(of, found)| of.found = found);
}

/// Touches the rows that these effects will overwrite, if they are in memory.
pub fn touch_effects<'e>(data: &Data, effects: impl Iterator<Item = &'e Effect>) {
    let mut names = [None; MOST];
    for (name, effect) in names.iter_mut().zip(effects) {
        let generation = data.slots.get(effect.table, effect.slot).incarnation;
        *name = Some(RowNameRef { incarnation: generation, name: &effect.name });
    }
    let placed = step(step(names, |name| Some(data.hot.trace(name))), |trace| Some(trace.chunks()));
    step(placed, |place| place.guess()).iter().flatten().for_each(Guess::touch);
}

impl<'n> Prefetch<'n> {
    /// Touches what is in memory of these keys, if this core owns their shards. Call it only if `is_worth_it`.
    pub fn touch(&self, table: TableId, local: &LocalShards, shard_of: impl Fn(Slot) -> ShardId) {
        let located = step(self.keys, |(name, slot)| {
            let data = &local[local.find(shard_of(slot))?].shard.data;
            let generation = data.slots.get(table, slot).incarnation;
            (generation != NONE).then_some((&data.hot, RowNameRef { incarnation: generation, name }))
        });
        let traced = step(located, |(hot, name)| Some(hot.trace(name)));
        let placed = step(traced, |trace| Some(trace.chunks()));
        let guessed = step(placed, |place| place.guess());
        guessed.iter().flatten().for_each(Guess::touch);
        let mut rows: [Option<&Row>; MOST] = [None; MOST];
        for ((row, at), guess) in rows.iter_mut().zip(located).zip(guessed) {
            *row = match guess {
                // Most changes of a large collection write only elements: then its row is older.
                Some(guess) => guess.row().or_else(|| at.and_then(|(hot, name)| hot.row_in_memory(name))),
                None => at.and_then(|(hot, name)| hot.cached(name)),
            };
        }
        // Rows that no memtable or cache has may be in the name tables.
        let missing = || located.iter().zip(&rows).filter_map(|(at, row)| at.filter(|_| row.is_none()));
        missing().for_each(|(hot, at)| hot.name_tables().touch_row_start(at.incarnation, at.name));
        missing().for_each(|(hot, at)| hot.name_tables().touch_row_entry(at.incarnation, at.name));
        for row in rows.iter().flatten() {
            // Nothing is counted or cloned: an atomic operation would wait for one row before the next is looked for.
            if let Body::Inline(value) = &row.body {
                prefetch(&value[..], 1);
            }
        }
        if self.element_arg_count > 0 {
            self.touch_elements(&located, &rows);
        }
    }

    fn touch_elements(&self, located: &[Option<(&Hot, RowNameRef<'_>)>; MOST], rows: &[Option<&Row>; MOST]) {
        // The commands of a pipeline often use the same collection, so the last lookup is reused.
        let mut last: Option<(usize, NamedElements<'_>)> = None;
        let elements = |words: &ElementArgs<'n>| {
            let (of, [first, second]) = *words;
            let ((hot, name), row) = (located[of]?, rows[of]?);
            // Sorted sets are given a score before the member.
            let member = match row.kind {
                Kind::Hash | Kind::Set => first,
                Kind::SortedSet => second,
                Kind::String | Kind::List | Kind::Stream | Kind::Json | Kind::Bloom => return None,
            };
            let version = row.version()?;
            let elements = match last {
                Some((last, elements)) if last == of => elements,
                _ => {
                    let is_worth_it =
                        |written: &&Elements| self.key_count > 1 || written.count() > CPU_CACHE_ELEMENTS;
                    let NamedElements { written, table } = hot.named_elements(name, version);
                    let written = written.map(|written| written.filter(is_worth_it));
                    last.insert((of, NamedElements { written, table })).1
                }
            };
            // With a single argument there is no score, so the member does not move.
            let moves = row.kind == Kind::SortedSet && !std::ptr::eq(first, second);
            let (score, found) = (moves.then_some(first), None);
            let is_anywhere = elements.written.iter().any(Option::is_some) || elements.table.is_some();
            is_anywhere.then(|| Named { member, score, sub: names::sub(member), elements, found })
        };
        let mut named: SmallVec<[_; MOST]> =
            self.element_args[..self.element_arg_count].iter().flatten().filter_map(elements).collect();
        let in_tables = |named: &[Named<'_, '_>], touch: fn(&NameTable, &[u8])| {
            named.iter().for_each(|of| of.table().into_iter().for_each(|table| touch(table, &of.sub)));
        };
        in_tables(&named, NameTable::touch_start);
        touch_named(&mut named, 0);
        touch_named(&mut named, 1);
        in_tables(&named, NameTable::touch_entry);
        // Sorted sets have each member a second time, by its score: where it was, and where it goes to.
        let mut places = SmallVec::<[_; 2 * MOST]>::new();
        for of @ Named { member, score, .. } in &named {
            let (Some(score), Some(current)) = (score, of.elements.written[0]) else { continue };
            let old = of.value().and_then(|stored| zset::sub_of_stored(stored, member));
            let new = number::parse_f64(score).and_then(|score| zset::sub_by_score(score, member));
            if old != new {
                places.extend([old, new].into_iter().flatten().map(|sub| current.trace(sub)));
            }
        }
        touch_all(&mut places);
    }
}
