//! One command's access to the data: reads through a `Source`, and the effects that it collects.
//!
//! The same handler runs over the shard itself, over rows fetched from several shards, or over a snapshot on
//! the pool. Only the `Source` differs, and the handler must not know which it is.

use super::row::{Kind, Row, Version};
use bytes::Bytes;
use haypile_base::error::{ClientError, Stop};
use haypile_base::full_tables::FullTables;
use haypile_base::keyevent::{Classes, Event, Note, Publication};
use haypile_base::metrics::LookUps;
use haypile_base::resp::reply::Shape;
use haypile_base::resp::stream::Parts;
use haypile_base::slot::{Slot, SlotHash, TableId};
use haypile_base::value::Blob;
use rustc_hash::FxHashSet;
use smallvec::SmallVec;
use std::time::Instant;

mod by_key;
mod changes;
mod gaps;
mod located;
mod overlay;
mod own;
mod scan;
mod source;
mod tables;
#[doc(hidden)]
pub mod testing;
mod together;
mod undeclared;
mod unprepared;
pub use changes::{EncodedElements, OwnChanges, Savepoint};
pub use located::Located;
pub use overlay::overlaid;
pub use source::{KeyMigration, LastChange, Source, VisitRow};
use tables::Tables;
pub use tables::WholeTables;
pub use undeclared::KeyNames;
use undeclared::Undeclared;
#[doc(hidden)]
pub use unprepared::{NewValue, ReadSource, Unprepared, UnpreparedLog};

/// A scanned element counts as one more step for each this many bytes, so that a turn is not spent on copying
/// values.
const STEP_BYTES: usize = 4096;
/// A scanned element whose value is at most this long counts as half a step.
const HALF_STEP_BYTES: usize = 256;

/// A key with its table and slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyRef<'k> {
    pub table: TableId,
    pub slot: Slot,
    pub name: &'k [u8],
}

/// The part of an element's key after the version. Its first byte, the tag, says what kind of element it is.
pub type Sub = SmallVec<[u8; 32]>;

/// Builds the sub of a tag, eight bytes and a name in one step, since most commands on elements need one.
pub fn sub_of(tag: u8, place: [u8; 8], name: &[u8]) -> Sub {
    const HEAD_BYTES: usize = 9;
    let mut bytes = [0; 32];
    bytes[0] = tag;
    bytes[1..HEAD_BYTES].copy_from_slice(&place);
    let Some(rest) = bytes[HEAD_BYTES..].get_mut(..name.len()) else {
        let mut sub = Sub::from_slice(&bytes[..HEAD_BYTES]);
        sub.extend_from_slice(name);
        return sub;
    };
    rest.copy_from_slice(name);
    Sub::from_buf_and_len(bytes, HEAD_BYTES + name.len())
}

/// A range of subs; `to` is exclusive.
#[derive(Clone, Debug, PartialEq)]
pub struct Subs {
    pub from: Sub,
    pub to: Sub,
    pub backward: bool,
}

impl Subs {
    pub fn new(from: &[u8], to: &[u8]) -> Subs {
        Subs { from: Sub::from_slice(from), to: Sub::from_slice(to), backward: false }
    }

    /// All subs that begin with `prefix`, which begins with a tag.
    pub fn of(prefix: &[u8]) -> Subs {
        let mut subs = Subs::new(prefix, prefix);
        while subs.to.last() == Some(&u8::MAX) {
            subs.to.pop();
        }
        *subs.to.last_mut().expect("tags lie below 255") += 1;
        subs
    }

    pub fn backward(self) -> Subs {
        Subs { backward: true, ..self }
    }
}

/// Called with the sub and value of each element; returns false to stop.
pub type Visit<'v> = dyn FnMut(&[u8], &[u8]) -> Result<bool, Stop> + 'v;

/// A change of one key.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// Stores this row under the name.
    Put(Row),
    /// Deletes the row; its elements, if any, become garbage.
    Delete,
    /// Stores an element, or deletes it if `value` is `None`.
    Element { version: Version, sub: Sub, value: Option<Bytes> },
}

impl Change {
    /// Whether this change only deletes.
    pub fn deletes(&self) -> bool {
        matches!(self, Change::Delete | Change::Element { value: None, .. })
    }
}

/// A change and its key.
#[derive(Clone, Debug, PartialEq)]
pub struct Effect {
    pub table: TableId,
    pub slot: Slot,
    pub name: Blob,
    pub change: Change,
    /// Whether the key had a row before, if the command had to check; used to count keys. A row that has
    /// expired but is still stored counts, too. For an element, it is `Some(false)` if the command knows that
    /// the element is new.
    pub existed: Option<bool>,
}

/// Facts about the caller and the server that a handler may use.
#[derive(Clone, Copy, Debug)]
pub struct Scope {
    /// The table that SELECT chose.
    pub table: TableId,
    pub hash: SlotHash,
    /// The command's key, if its slot is known. It is valid only while the command's arguments are not moved.
    pub key: Option<Located>,
    /// Number of tables that SELECT may name.
    pub tables: u32,
    /// Milliseconds since the epoch. Fixed for the turn: no handler but that of TIME reads a clock.
    pub now_ms: u64,
    /// Treat nothing as expired, whatever its expiry time. This is set for commands from the primary that
    /// this node replicates from: the primary alone decides when something expires, and may still change the
    /// time.
    pub ignore_expiry: bool,
    /// Longest value accepted, in bytes.
    pub value_max_bytes: u64,
    /// Number of steps after which a handler must leave the core; unlimited on the pool.
    pub steps_max: u32,
    /// Maximum number of elements in one reply; 0: unlimited.
    pub reply_max_elements: u64,
    /// Some slots may be paused or on other nodes, so the command may not use an undeclared key just because
    /// it is free.
    pub named_only: bool,
    /// The command holds latches on all tables, and may use keys that it has not declared.
    pub beyond: bool,
    /// Seed of the command's random numbers.
    pub seed: u64,
    /// The classes of keyspace events that are enabled.
    pub notify: Classes,
    /// Names that are looked up and not there are noted as events.
    pub notes_misses: bool,
    /// The tables that refuse commands which add data. None if no table does.
    pub full: Option<&'static FullTables>,
}

/// Where the entries of a reply with many entries go.
pub enum Sink {
    /// Into one reply in memory.
    Hold,
    /// Not decided yet: for a long reply the handler stops with `Stop::LongReply` and leaves `Offered` here.
    Offer,
    /// The reply would have this shape and number of entries.
    Offered { shape: Shape, count: u64 },
    /// They are sent in parts while they are produced.
    Parts(Parts),
}

/// The state of a running command.
pub struct Tx<'s> {
    pub scope: Scope,
    /// A script has called the command that runs.
    pub in_script: bool,
    /// The command that runs is part of a transaction.
    pub in_block: bool,
    /// The program can run again as a distributed transaction, if it needs keys of other nodes.
    pub may_distribute: bool,
    pub sink: Sink,
    source: &'s mut dyn Source,
    changes: &'s mut OwnChanges,
    rare: Option<Box<Rare>>,
    steps: u32,
    pub look_ups: LookUps,
    random: fastrand::Rng,
}

/// State that few commands need. It is allocated on demand.
#[derive(Default)]
struct Rare {
    /// Keys that this command has found expired and has not written.
    expired: FxHashSet<(TableId, Blob)>,
    /// Whole tables that it has changed.
    tables: Option<Tables>,
    notes: Vec<Note>,
    undeclared: Undeclared,
    /// Names that scripts have read for a client that tracks keys, and whether they were changed before.
    reads: FxHashSet<(Bytes, bool)>,
    /// The collection that was deleted last because nothing was left in it. Its event is not noted yet.
    emptied: Option<(TableId, Bytes)>,
    time_us: Option<u64>,
}

impl<'s> Tx<'s> {
    /// `changes` must be empty.
    pub fn new(scope: Scope, source: &'s mut dyn Source, changes: &'s mut OwnChanges) -> Tx<'s> {
        changes.only_removes = false;
        Tx {
            scope,
            in_script: false,
            in_block: false,
            may_distribute: false,
            sink: Sink::Hold,
            source,
            changes,
            rare: None,
            steps: 0,
            look_ups: LookUps::default(),
            random: fastrand::Rng::with_seed(scope.seed),
        }
    }

    pub fn now_ms(&self) -> u64 {
        self.scope.now_ms
    }

    /// Internal: see `OwnChanges::only_removes`.
    #[doc(hidden)]
    pub fn only_removes(&mut self) -> &mut bool {
        &mut self.changes.only_removes
    }

    /// Internal: the answer to TIME, in microseconds. As in Redis, it stands still within a program, and two programs on
    /// one key never get the same: rate limiters name their entries by it.
    #[doc(hidden)]
    pub fn time_us(&mut self) -> u64 {
        *self.rare().time_us.get_or_insert_with(haypile_base::clock::distinct_us)
    }

    /// Everything with an expiry time up to this one is expired, in milliseconds since the epoch.
    pub fn expired_until_ms(&self) -> u64 {
        if self.scope.ignore_expiry { 0 } else { self.scope.now_ms }
    }

    /// Whether something with this expiry time is expired.
    pub fn is_expired(&self, end_ms: u64) -> bool {
        end_ms <= self.expired_until_ms()
    }

    /// The key with this name in the caller's table.
    #[inline]
    pub fn key<'k>(&self, name: &'k [u8]) -> KeyRef<'k> {
        self.key_in(self.scope.table, name)
    }

    #[inline]
    pub fn key_in<'k>(&self, table: TableId, name: &'k [u8]) -> KeyRef<'k> {
        KeyRef { table, slot: located::slot_of(&self.scope, name), name }
    }

    /// Counts steps of work; fails with `Stop::Long` when they are more than a turn allows.
    pub fn spend(&mut self, steps: u32) -> Result<(), Stop> {
        self.steps = self.steps.saturating_add(steps);
        if self.steps > self.scope.steps_max { Err(Stop::Long) } else { Ok(()) }
    }

    /// The row of a key, unless it is expired. Includes the command's own writes.
    pub fn row(&mut self, key: KeyRef<'_>) -> Result<Option<Row>, Stop> {
        match self.own(key) {
            Some(Change::Put(row)) if !row.expired(self.expired_until_ms()) => Ok(Some(row.clone())),
            Some(_) => Ok(None),
            None => {
                self.spend(1)?;
                self.stored_row(key)
            }
        }
    }

    /// Returns the source's result in place, because moving a row repeatedly would cost more than finding it.
    fn stored_row(&mut self, key: KeyRef<'_>) -> Result<Option<Row>, Stop> {
        let expired_until_ms = self.expired_until_ms();
        let mut stored = match self.stored(key) {
            Some(key) => self.source.row(key),
            None => Ok(None),
        };
        if let Ok(row) = &mut stored {
            if row.as_ref().is_some_and(|row| row.expired(expired_until_ms)) {
                *row = None;
                self.rare().expired.insert((key.table, Blob::copied(key.name)));
            }
            self.look_ups.note(row.is_some());
            if row.is_none() && self.scope.notes_misses {
                self.notify(Classes::MISSED, "keymiss", key);
            }
        }
        stored
    }

    /// Whether a key is still stored, and has expired after this time.
    pub fn has_expired_since(&mut self, key: KeyRef<'_>, since_ms: u64) -> Result<bool, Stop> {
        let Some(key) = self.stored(key) else { return Ok(false) };
        Ok(self
            .source
            .row(key)?
            .is_some_and(|row| row.expired(self.expired_until_ms()) && !row.expired(since_ms)))
    }

    /// As `row`, for a key that must have this type.
    ///
    /// # Errors
    /// WRONGTYPE if the key has another type.
    pub fn row_of(&mut self, key: KeyRef<'_>, kind: Kind) -> Result<Option<Row>, Stop> {
        let mut row = self.row(key);
        if matches!(&row, Ok(Some(row)) if row.kind != kind) {
            row = Err(ClientError::WRONG_TYPE.into());
        }
        row
    }

    /// An element. Includes the command's own writes.
    pub fn element(&mut self, key: KeyRef<'_>, version: Version, sub: &[u8]) -> Result<Option<Bytes>, Stop> {
        self.spend(1)?;
        if let Some(life) = self.changes.life(key, version) {
            if let Some(own) = self.changes.elements.get(life, sub) {
                return Ok(own.value.clone());
            }
            if self.changes.lives[life].is_new {
                return Ok(None);
            }
        }
        let Some(key) = self.stored(key) else { return Ok(None) };
        match self.changes.unprepared.as_ref().filter(|_| version.is_unprepared()) {
            Some(own) => own.element(self.source, key, version, sub),
            None => self.source.element(key, version, sub),
        }
    }

    /// None unless the caller takes encoded elements, and no later command of a program could read them.
    pub fn encoded_elements(&mut self) -> Option<&mut EncodedElements> {
        self.changes.encoded.as_deref_mut().filter(|_| !self.in_block && !self.in_script)
    }

    /// Visits elements of a version in the order of their subs, including the command's own writes. Each counts
    /// as a step, a short one as half a step, a long one as several.
    pub fn scan(
        &mut self,
        key: KeyRef<'_>,
        version: Version,
        subs: &Subs,
        visit: &mut Visit<'_>,
    ) -> Result<(), Stop> {
        let life = self.changes.life(key, version);
        let stored = self.stored(key);
        let is_new = stored.is_none() || life.is_some_and(|life| self.changes.lives[life].is_new);
        let key = stored.unwrap_or(key);
        let (steps, steps_max) = (&mut self.steps, self.scope.steps_max);
        let mut has_half_left = false;
        let mut counted = |sub: &[u8], value: &[u8]| {
            let is_short = value.len() <= HALF_STEP_BYTES;
            if !(is_short && has_half_left) {
                *steps = steps.saturating_add(1 + (value.len() / STEP_BYTES) as u32);
            }
            has_half_left = is_short && !has_half_left;
            if *steps > steps_max { Err(Stop::Long) } else { visit(sub, value) }
        };
        let (source, unprepared) = (&mut *self.source, &self.changes.unprepared);
        let mut below = |subs: &Subs, visit: &mut Visit<'_>| match unprepared {
            _ if is_new => Ok(()),
            Some(own) if version.is_unprepared() => own.scan(source, key, version, subs, visit),
            _ => source.scan(key, version, subs, visit),
        };
        let Some(life) = life.filter(|_| subs.from < subs.to) else { return below(subs, &mut counted) };
        scan::with_own(&mut self.changes.elements, life, subs, &mut below, &mut counted)
    }

    pub fn idle_seconds(&mut self, key: KeyRef<'_>) -> u64 {
        self.source.idle_seconds(key)
    }

    pub fn frequency(&mut self, key: KeyRef<'_>) -> Option<u8> {
        self.source.frequency(key)
    }

    /// `existed`: whether the key existed before, if the command looked.
    #[inline]
    pub fn put(&mut self, key: KeyRef<'_>, row: Row, existed: Option<bool>) {
        self.push(key, Change::Put(row), existed);
        if existed == Some(false) {
            self.notify(Classes::NEW, "new", key);
        }
    }

    /// Only for a key that exists.
    pub fn delete(&mut self, key: KeyRef<'_>) {
        self.push(key, Change::Delete, Some(true));
    }

    /// Stores the changed row of a collection; if it has no elements any more, deletes the key, if it existed.
    pub fn put_unless_empty(&mut self, key: KeyRef<'_>, row: Row, existed: bool, empty: bool) {
        if !empty {
            self.put(key, row, Some(existed));
        } else if existed {
            self.delete(key);
            if self.scope.notify != Classes::NONE {
                self.rare().emptied = Some((key.table, Bytes::copy_from_slice(key.name)));
            }
        }
    }

    /// Records a keyspace event. Call it after making the change: if that change deleted a collection, the
    /// deletion is an event too. It costs almost nothing while events are disabled.
    #[inline]
    pub fn notify(&mut self, class: Classes, name: &'static str, key: KeyRef<'_>) {
        if self.scope.notify != Classes::NONE {
            self.note(class, name, key);
        }
    }

    /// As `notify`, for a command that stores a result in a key. If the result is empty, only the key's
    /// deletion is an event.
    pub fn notify_stored(&mut self, class: Classes, name: &'static str, key: KeyRef<'_>, stored: bool) {
        self.notify(if stored { class } else { Classes::NONE }, name, key);
    }

    /// Sets whether lookups of missing keys raise `keymiss` events from now on. A command that is about to
    /// replace a key turns them off.
    pub fn note_misses(&mut self, on: bool) {
        self.scope.notes_misses = on && self.scope.notify.has(Classes::MISSED);
    }

    fn note(&mut self, class: Classes, name: &'static str, key: KeyRef<'_>) {
        let is_emptied = |(table, name): &mut (TableId, Bytes)| (*table, &name[..]) == (key.table, key.name);
        let notify = self.scope.notify;
        let rare = self.rare();
        let emptied = rare.emptied.take_if(is_emptied).is_some();
        for (class, name) in [(class, name), (if emptied { Classes::GENERIC } else { Classes::NONE }, "del")]
        {
            if notify.has(class) {
                let key_name = Bytes::copy_from_slice(key.name);
                rare.notes.push(Note::Event(Event { name, table: key.table, key: key_name }));
            }
        }
    }

    /// Publishes a message once the command's effects are accepted.
    pub fn publish(&mut self, message: Publication) {
        self.rare().notes.push(Note::Message(message));
    }

    /// Whether the command has no notifications and no changes of whole tables.
    pub fn is_plain(&self) -> bool {
        self.rare.is_none()
    }

    /// The command's notifications for subscribers, in order.
    pub fn take_notes(&mut self) -> Vec<Note> {
        assert!(!self.lacks_keys(), "a run that has lacked a key does not succeed");
        self.rare.as_mut().map_or_else(Vec::new, |rare| std::mem::take(&mut rare.notes))
    }

    fn rare(&mut self) -> &mut Rare {
        self.rare.get_or_insert_default()
    }

    /// Stores an element, None deletes it.
    pub fn put_element(&mut self, key: KeyRef<'_>, version: Version, sub: &[u8], value: Option<Bytes>) {
        self.write_element(key, version, sub, value, false);
    }

    /// Stores an element that the caller knows to be new.
    pub fn add_element(&mut self, key: KeyRef<'_>, version: Version, sub: &[u8], value: Bytes) {
        self.write_element(key, version, sub, Some(value), true);
    }

    fn write_element(
        &mut self,
        key: KeyRef<'_>,
        version: Version,
        sub: &[u8],
        value: Option<Bytes>,
        is_new: bool,
    ) {
        let life = self.changes.life(key, version);
        let life = life.unwrap_or_else(|| self.changes.begin_life(key, version, false));
        let is_new = is_new || self.changes.lives[life].is_new;
        self.changes.put_element(life, sub, value, is_new);
    }

    /// Runs `work`, and rolls back its changes if it fails with a client error or a miss. Lookup counts and the
    /// random number generator are not rolled back.
    pub fn attempt<T>(&mut self, work: impl FnOnce(&mut Tx<'s>) -> Result<T, Stop>) -> Result<T, Stop> {
        let savepoint = self.savepoint();
        let done = work(self);
        match done {
            Ok(_) => self.keep(savepoint),
            Err(Stop::Client(_) | Stop::Cold) => self.undo_to(savepoint),
            // The whole command is discarded anyway.
            Err(_) => {}
        }
        done
    }

    /// Sets a savepoint, to which changes can be rolled back until `keep` is called. `attempt` does both.
    pub fn savepoint(&mut self) -> Savepoint {
        let notes = self.rare.as_ref().map_or(0, |rare| rare.notes.len());
        self.changes.savepoint(notes, self.table_changes())
    }

    /// Rolls back the changes made since the savepoint.
    pub fn undo_to(&mut self, savepoint: Savepoint) {
        let (notes, tables) = self.changes.noted_at(&savepoint);
        self.undo_tables_to(tables);
        self.changes.undo_to(savepoint);
        if let Some(rare) = &mut self.rare {
            rare.notes.truncate(notes);
            rare.emptied = None;
        }
    }

    /// Releases a savepoint. The changes since then are rolled back only together with an earlier savepoint.
    pub fn keep(&mut self, savepoint: Savepoint) {
        self.changes.keep(savepoint);
        self.forget_tables();
    }

    /// Whether a key that the command has not named may be used all the same.
    pub fn may_use(&mut self, key: KeyRef<'_>) -> bool {
        match self.scope.beyond {
            true => self.source.serves(Some(key)),
            false => !self.scope.named_only && self.source.is_free(key),
        }
    }

    /// As `may_use`, for all keys.
    pub fn may_use_all(&mut self) -> bool {
        self.scope.beyond && self.source.serves(None)
    }

    /// Whether no other command can use the key before this one ends.
    pub fn is_free(&mut self, key: KeyRef<'_>) -> bool {
        self.scope.beyond || self.source.is_free(key)
    }

    /// Whether the program has latches on keys that it has not declared.
    pub fn has_undeclared_latches(&self) -> bool {
        self.source.latched_keys().is_some_and(|keys| !keys.is_empty())
    }

    /// Must be called before a program without latches on all tables uses an undeclared key. `is_free`: it needs no latch.
    ///
    /// # Errors
    /// `Again::Undeclared` if it lacks too many keys.
    pub fn use_undeclared(&mut self, key: KeyRef<'_>, is_free: bool) -> Result<(), Stop> {
        let is_latched =
            self.source.latched_keys().is_some_and(|keys| keys.contains(&undeclared::owned(key)));
        // A key that it has written has come by here before, or another command of its transaction declares it.
        if is_latched && self.source.serves(Some(key)) || self.own(key).is_some() {
            return Ok(());
        }
        self.rare().undeclared.note(key, is_free)
    }

    /// Whether the program has taken a key for missing because it had no latch on it.
    pub fn lacks_keys(&self) -> bool {
        self.rare.as_ref().is_some_and(|rare| rare.undeclared.lacks_any())
    }

    /// # Errors
    /// `Again::Keys` if the program `lacks_keys`.
    pub fn check_latches(&self) -> Result<(), Stop> {
        self.rare.as_ref().map_or(Ok(()), |rare| rare.undeclared.check())
    }

    /// A script reads a key for a client that tracks keys.
    pub fn note_read(&mut self, key: KeyRef<'_>) {
        let is_changed = self.own(key).is_some();
        self.rare().reads.insert((Bytes::copy_from_slice(key.name), is_changed));
    }

    pub fn take_reads(&mut self) -> Option<FxHashSet<(Bytes, bool)>> {
        self.rare.as_mut().map(|rare| std::mem::take(&mut rare.reads)).filter(|reads| !reads.is_empty())
    }

    pub fn last_change(&mut self, key: KeyRef<'_>) -> Option<LastChange> {
        self.source.last_change(key)
    }

    pub fn deadline(&self) -> Option<Instant> {
        self.source.deadline()
    }

    pub fn must_move(&mut self, key: KeyRef<'_>) {
        self.source.must_move(key);
    }

    /// A version for a new value of a key. The key has never had this version on any node.
    pub fn new_version(&mut self, key: KeyRef<'_>) -> Result<Version, Stop> {
        let counted = self.counted_table(key.table);
        let next_index = self.source.next_index(counted, key.slot);
        let version = self.changes.new_version(key, next_index)?;
        self.changes.begin_life(key, version, true);
        Ok(version)
    }

    /// The command's random number generator.
    pub fn random(&mut self) -> &mut fastrand::Rng {
        &mut self.random
    }

    fn own(&self, key: KeyRef<'_>) -> Option<&Change> {
        let at = self.changes.effects.last_of(key.table, key.name)?;
        Some(&self.changes.effects[at].change)
    }

    fn push(&mut self, key: KeyRef<'_>, change: Change, existed: Option<bool>) {
        let name = match self.changes.effects.last() {
            Some(last) if last.name == key.name => last.name.clone(),
            _ => match self.changes.lives.last() {
                Some(life) if life.name == key.name => life.name.clone(),
                _ => Blob::copied(key.name),
            },
        };
        // Only its first change replaces the expired row.
        let was_expired = |rare: &Rare| rare.expired.contains(&(key.table, name.clone()));
        let was_stored = self.rare.as_deref().is_some_and(was_expired) && self.own(key).is_none();
        let existed = existed.map(|existed| existed || was_stored);
        self.changes.push(Effect { table: key.table, slot: key.slot, name, change, existed });
    }
}
