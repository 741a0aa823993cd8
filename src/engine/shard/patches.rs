//! Logs a small change of a large value as a patch, and finds the bases of patches. Memory always has whole values,
//! and RocksDB applies the patches in its files, so nothing that reads data knows of patches.
//!
//! Replaying a patch twice is harmless, because it applies only to its base. If the files are ahead of a record, its
//! patch is skipped or repeats the value's history, and either way the last record leaves the last value.

use super::data::Data;
use super::encoded::is_large;
use super::files_in_memory::known;
use super::hot::{KnownRow, RowNameRef};
use super::slot_table::NONE;
use super::snapshot::SnapshotSource;
use bytes::Bytes;
use haypile_base::limits::patches::{FLUSHED_PATCH_MIN_BYTES, PATCH_MIN_BYTES, PATCHES_PER_RECORD_MAX};
use haypile_base::{buggify, invariant, patching};
use haypile_storage::store::effects::{BodyWriter, Operation, Origin, encode, origin, resolve_patches};
use haypile_storage::store::tx::{Change, Effect, KeyRef, Source};
use haypile_storage::store::{
    Cached, ElementKey, ElementParts, FetchedValue, Generation, StoreError, View, Wanted, patch,
};

/// Recovery takes as long to read a base from the disk as to replay this many effects.
const EFFECTS_PER_READ: usize = 100;

/// Where the base of a patch is stored.
#[derive(PartialEq)]
pub(crate) enum Place {
    Row(Generation, Bytes),
    Element(ElementKey),
}

impl Place {
    fn of(generation: Generation, effect: &Effect) -> Place {
        match &effect.change {
            Change::Element { version, sub, .. } => {
                Place::Element(ElementKey::new(generation, &effect.name, *version, sub))
            }
            Change::Put(_) | Change::Delete => Place::Row(generation, effect.name.to_bytes()),
        }
    }

    pub fn wanted(&self) -> Wanted {
        match self {
            Place::Row(generation, name) => Wanted::row(*generation, name),
            Place::Element(key) => Wanted::element(key),
        }
    }

    pub fn found_in(&self, fetched: &FetchedValue) -> Option<Bytes> {
        match self {
            Place::Row(generation, name) => patch::base_of(known(fetched.row(*generation, name))??),
            Place::Element(key) => known(Ok(fetched.element(key)))?,
        }
    }

    /// May wait for the disk. A lost base counts as absent.
    pub fn read(&self, files: &View<'_>) -> Result<Option<Bytes>, StoreError> {
        match self.read_unless_lost(files) {
            Err(StoreError::Lost) => Ok(None),
            found => found,
        }
    }

    fn read_unless_lost(&self, files: &View<'_>) -> Result<Option<Bytes>, StoreError> {
        match self {
            Place::Row(generation, name) => {
                files.row(*generation, name).map(|row| known(Ok(row)).flatten().and_then(patch::base_of))
            }
            Place::Element(key) => files.element(key).map(|element| known(Ok(element)).flatten()),
        }
    }
}

/// The value of an effect, if it is worth looking for a patch.
#[inline]
fn large_value(effect: &Effect) -> Option<&[u8]> {
    patch::value(effect).filter(|value| value.len() >= PATCH_MIN_BYTES || buggify!(PatchSmallValue))
}

/// A command that has not read the value, such as SET, makes no replica read it either.
fn has_base(effect: &Effect) -> bool {
    match effect.change {
        Change::Element { .. } => effect.existed != Some(false),
        _ => effect.existed == Some(true),
    }
}

/// Whether `with_patches` would look for a patch of this effect.
pub fn may_get_patch(effect: &Effect) -> bool {
    has_base(effect) && large_value(effect).is_some()
}

/// The patch that gives `new`, the value of an effect. `stored` finds a base that no `earlier` effect has written.
fn find_patch(
    earlier: &[Effect],
    effect: &Effect,
    new: &[u8],
    stored: impl FnOnce() -> Option<Bytes>,
) -> Option<Vec<u8>> {
    let earlier = earlier.iter().rfind(|earlier| patch::is_same_place(earlier, effect));
    let stored = if earlier.is_none() { stored() } else { None };
    let base = earlier.map_or(stored.as_deref(), patch::value)?;
    // A change capture does not remember small values.
    let base = Some(base).filter(|base| base.len() >= new.len().min(PATCH_MIN_BYTES) / 2)?;
    let patch = patch::between(base, new, new.len().max(PATCH_MIN_BYTES) / 2)?;
    invariant!(patch::apply(base, &patch).is_some_and(|patched| patched == new), "a patch gives its value");
    Some(patch)
}

/// The effects of a multi-shard transaction with patches in place of some, or None if there are no patches. `source` is
/// what the transaction has read under its latches. Each shard still decides whether its log takes them.
pub fn with_patches(effects: &[Effect], source: &mut dyn Source) -> Option<Vec<Operation>> {
    if !patching::is_on() || is_large(effects) {
        return None;
    }
    let mut patch_of = |at: usize| {
        let effect = &effects[at];
        let key = KeyRef { table: effect.table, slot: effect.slot, name: &effect.name };
        // A base that cannot be read only means that the whole value is logged.
        let stored = || match &effect.change {
            Change::Element { version, sub, .. } => source.element(key, *version, sub).ok()?,
            _ => patch::base_of(source.row(key).ok()??),
        };
        let patch =
            find_patch(&effects[..at], effect, large_value(effect).filter(|_| has_base(effect))?, stored)?;
        Some((at, Operation::Patch(patch::with_value(effect, patch.into()))))
    };
    let patches: Vec<_> = (0..effects.len()).filter_map(&mut patch_of).take(PATCHES_PER_RECORD_MAX).collect();
    (!patches.is_empty()).then(|| {
        let mut operations: Vec<_> = effects.iter().cloned().map(Operation::Effect).collect();
        patches.into_iter().for_each(|(at, patch)| operations[at] = patch);
        operations
    })
}

/// Turns the patches of a prepare record into effects, and waits for the disk to do so. The keys have been latched since the
/// record was logged, so only a salvage can have removed a base. Such a patch stays. With `is_given_up`, so does one
/// whose base is lost.
pub fn resolve_prepared(
    operations: &mut [Operation],
    shard: &SnapshotSource<'_, '_>,
    is_given_up: bool,
) -> Result<(), StoreError> {
    let place = |effect: &Effect| Place::of(shard.places.get(effect.table, effect.slot).0, effect);
    let read = if is_given_up { Place::read } else { Place::read_unless_lost };
    resolve_patches(operations, |effect| read(&place(effect), shard.view)).map(drop)
}

impl Data {
    fn generation_of(&self, effect: &Effect) -> Generation {
        self.slots.get(effect.table, effect.slot).incarnation
    }

    pub(crate) fn place(&self, effect: &Effect) -> Place {
        Place::of(self.generation_of(effect), effect)
    }

    /// The value that an effect replaces, as far as memory knows it. Otherwise, where the files have it.
    pub(crate) fn base(&mut self, effect: &Effect) -> Result<Option<Bytes>, Place> {
        let (generation, name) = (self.generation_of(effect), &effect.name[..]);
        if generation == NONE {
            return Ok(None);
        }
        if let Change::Element { version, sub, .. } = &effect.change {
            let at = ElementParts { incarnation: generation, name, version: *version, sub };
            if let Some(written) = self.hot.element(at) {
                return Ok(written);
            }
            let key = at.key();
            let cached = self.hot.elements.element(&key).or_else(|| known(self.store.element_cached(&key)));
            return cached.ok_or(Place::Element(key));
        }
        match self.hot.peek(RowNameRef { incarnation: generation, name }) {
            KnownRow::Row(row) => Ok(patch::base_of(row)),
            KnownRow::Absent => Ok(None),
            KnownRow::Unknown => match self.store.row_cached(generation, name) {
                Ok(Cached::Found(row)) => Ok(patch::base_of(row)),
                _ => Err(self.place(effect)),
            },
        }
    }

    /// Whether the log may have a patch for this effect. Recovery could not apply one to a base that the files have lost.
    fn may_patch(&self, effect: &Effect) -> bool {
        patching::is_on() && !self.store.lost().meets(self.generation_of(effect))
    }

    /// Notes that the log gets a patch, which must not be applied yet.
    fn note_patch(&mut self, effect: &Effect) {
        let name = RowNameRef { incarnation: self.generation_of(effect), name: &effect.name };
        if !self.hot.is_in_current_memtable(name, &effect.change) {
            self.note_unseen(EFFECTS_PER_READ);
        }
    }

    /// Lets the next flush write a patch too, if `base` is that of this one. The effect must not be applied yet.
    pub(crate) fn keep_base(&mut self, effect: &Effect, patch: &[u8], base: &[u8]) {
        let name = RowNameRef { incarnation: self.generation_of(effect), name: &effect.name };
        if (base.len() >= FLUSHED_PATCH_MIN_BYTES || buggify!(PatchSmallValue))
            && !self.hot.is_in_current_memtable(name, &effect.change)
            // Under a bound on the disk, the old row counts as freed.
            && (self.freed.is_none() || matches!(effect.change, Change::Element { .. }))
            && patching::is_on()
            && self.store.takes_operands()
            && patch::base_hash(patch) == Some(patch::hash(base))
        {
            self.hot.keep_base(name, &effect.change, base);
        }
    }

    /// Encodes the effects of a command before they are applied.
    #[inline]
    pub(super) fn encode(&mut self, effects: &[Effect], origin: Origin, body: &mut Vec<u8>) {
        let (mut body, mut patches) = (BodyWriter::new(body, origin), 0);
        for (at, effect) in effects.iter().enumerate() {
            match large_value(effect)
                .filter(|_| patches < PATCHES_PER_RECORD_MAX)
                .and_then(|new| self.patch(&effects[..at], effect, new))
            {
                Some(patch) => {
                    patches += 1;
                    body.patch(effect, patch.into());
                }
                None => body.effect(effect),
            }
        }
    }

    #[inline(never)]
    fn patch(&mut self, earlier: &[Effect], effect: &Effect, new: &[u8]) -> Option<Vec<u8>> {
        if !has_base(effect) || !self.may_patch(effect) {
            return None;
        }
        let mut stored = None;
        let patch = find_patch(earlier, effect, new, || {
            stored = self.base(effect).ok()?;
            stored.clone()
        })?;
        self.note_patch(effect);
        stored.inspect(|base| self.keep_base(effect, &patch, base));
        Some(patch)
    }

    /// Whether the log takes the patches of a multi-shard transaction, whose operations on this shard are these. It may have
    /// stopped since they were made. Must be called before they are applied.
    pub(crate) fn takes_patches(&mut self, own: &[Operation]) -> bool {
        let patches =
            || own.iter().filter_map(|of| if let Operation::Patch(patch) = of { Some(patch) } else { None });
        let takes = patching::is_on() && patches().all(|patch| self.may_patch(patch));
        for effect in patches().filter(|_| takes) {
            self.note_patch(effect);
            if let (Some(patch), Ok(Some(base))) = (patch::value(effect), self.base(effect)) {
                self.keep_base(effect, patch, &base);
            }
        }
        takes
    }

    /// A primary's record without its patches, if this node's log must not have them and `may_grow`. `operations` are
    /// those of `body` with the patches applied.
    pub(super) fn encode_replicated(
        &mut self,
        body: &[u8],
        operations: &[Operation],
        may_grow: bool,
    ) -> Option<Vec<u8>> {
        let effects = || {
            operations
                .iter()
                .filter_map(|of| if let Operation::Effect(effect) = of { Some(effect) } else { None })
        };
        if may_grow && !effects().all(|effect| self.may_patch(effect)) {
            return Some(encode(origin(body)?, operations));
        }
        effects()
            .filter(|effect| patch::value(effect).is_some_and(|of| of.len() >= PATCH_MIN_BYTES))
            .for_each(|effect| self.note_patch(effect));
        None
    }

    /// Turns the patches of a record that recovery replays into effects, and waits for the disk to do so.
    pub(crate) fn resolve_replayed(&mut self, operations: &mut [Operation]) -> Result<(), StoreError> {
        let stored = |effect: &Effect| {
            self.note_patch(effect);
            self.base(effect).or_else(|place| place.read(&self.store.reader().view()))
        };
        resolve_patches(operations, stored).map(drop)
    }
}
