//! Maps from names to payloads, the basis of hashes (fields and encoded values) and sets (members, no payload).
//! Stored in the row while small, in one element for each name once large. Layout: store/FORMAT.md.
//!
//! Does not know what a payload means; that is up to `hash`.

use super::expiry_index;
use super::names::{self, Named, Names, VisitName};
use super::packed::{Packed, damaged, put_number, put_text};
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::value::{Blob, compact, copied};
use haypile_storage::store::row::{Body, Extra, Form, Kind, Row, Version};
use haypile_storage::store::tx::{KeyRef, Tx};
use rustc_hash::{FxBuildHasher, FxHashSet};

/// Limits up to which a collection is stored in its row.
pub const INLINE_MAX: u64 = 128;
pub const INLINE_MAX_BYTES: usize = 4096;

/// Spends what it takes to read a collection of this size if it is in its row. Elements are counted when they are read.
pub fn spend_reading(tx: &mut Tx<'_>, len: u64) -> Result<(), Stop> {
    /// Reading names from a row costs less than reading elements, which cost a step each.
    const INLINE_PER_STEP: u64 = 8;
    if len <= INLINE_MAX { tx.spend((len / INLINE_PER_STEP) as u32) } else { Ok(()) }
}

/// As `spend_reading`, for looking up one name. That passes over the others without copying them.
pub fn spend_looking(tx: &mut Tx<'_>, len: u64) -> Result<(), Stop> {
    if len <= INLINE_MAX { tx.spend(1) } else { Ok(()) }
}

/// The map under a key, including the changes of the current command.
pub struct Map<'k> {
    pub key: KeyRef<'k>,
    pub row: Row,
    existed: bool,
    changed: bool,
}

impl<'k> Map<'k> {
    /// The map under a key; `None` if the key does not exist.
    ///
    /// # Errors
    /// WRONGTYPE if the key has another type.
    pub fn load(tx: &mut Tx<'_>, key: KeyRef<'k>, kind: Kind) -> Result<Option<Map<'k>>, Stop> {
        Ok(tx.row_of(key, kind)?.map(|row| Map { key, row, existed: true, changed: false }))
    }

    /// An empty map for a key that does not exist.
    pub fn new(key: KeyRef<'k>, kind: Kind) -> Map<'k> {
        let row = Row::new(kind, Body::Inline(Blob::copied(&[0])));
        Map { key, row, existed: false, changed: false }
    }

    /// An empty map that replaces whatever the key holds, including its expiry.
    pub fn replacing(tx: &mut Tx<'_>, key: KeyRef<'k>, kind: Kind) -> Result<Map<'k>, Stop> {
        let existed = tx.row(key)?.is_some();
        Ok(Map { existed, changed: existed, ..Map::new(key, kind) })
    }

    /// Number of names.
    #[expect(clippy::len_without_is_empty, reason = "a key without elements is gone")]
    pub fn len(&self) -> Result<u64, Stop> {
        match &self.row.body {
            Body::Inline(body) => Packed(body).number(),
            Body::Elements { count, .. } => Ok(*count),
            Body::Pieces { .. } => Err(damaged()),
        }
    }

    pub fn version(&self) -> Option<Version> {
        self.row.version()
    }

    /// Whether all names are in the row. A caller that needs many of them should then read all at once.
    pub fn is_inline(&self) -> bool {
        matches!(self.row.body, Body::Inline(_))
    }

    /// Changes fields of the row.
    pub fn change(&mut self, change: impl FnOnce(&mut Row)) {
        change(&mut self.row);
        self.changed = true;
    }

    /// Records that Redis would not use its compact encoding any more.
    pub fn set_raw(&mut self) {
        if self.row.form != Form::Raw {
            self.change(|row| row.form = Form::Raw);
        }
    }

    /// The payload of a name.
    pub fn get(&self, tx: &mut Tx<'_>, name: &[u8]) -> Result<Option<Bytes>, Stop> {
        match &self.row.body {
            Body::Inline(body) => {
                let mut entries = self.entries(body)?;
                while let Some((of, payload)) = entries.next()? {
                    if of == name {
                        return Ok(Some(body.slice_ref(payload)));
                    }
                }
                Ok(None)
            }
            Body::Elements { version, .. } => tx.element(self.key, *version, &names::sub(name)),
            Body::Pieces { .. } => Err(damaged()),
        }
    }

    /// Sets the payload of a name; returns the previous one. In a row, a new name is inserted before the first
    /// name for which `precedes` returns true, or at the end.
    pub fn put(
        &mut self,
        tx: &mut Tx<'_>,
        name: &[u8],
        payload: &[u8],
        precedes: impl Fn(&[u8]) -> bool,
    ) -> Result<Option<Bytes>, Stop> {
        let body = match &mut self.row.body {
            Body::Inline(body) => body.clone(),
            Body::Elements { version, count, .. } => {
                let (version, sub) = (*version, names::sub(name));
                let before = tx.element(self.key, version, &sub)?;
                match &before {
                    None => {
                        *count += 1;
                        self.changed = true;
                        tx.add_element(self.key, version, &sub, copied(payload));
                    }
                    Some(before) if before == payload => {}
                    Some(_) => tx.put_element(self.key, version, &sub, Some(copied(payload))),
                }
                return Ok(before);
            }
            Body::Pieces { .. } => return Err(damaged()),
        };
        let valued = self.is_valued();
        let mut rebuilt = Rebuilt::with_capacity(body.len() + name.len() + payload.len() + 20, valued);
        let (mut before, mut placed) = (None, false);
        let mut entries = self.entries(&body)?;
        while let Some((of, old)) = entries.next()? {
            if of == name {
                before = Some(body.slice_ref(old));
                if old == payload {
                    return Ok(before);
                }
                rebuilt.push(name, payload);
                placed = true;
                continue;
            }
            if !placed && precedes(of) {
                rebuilt.push(name, payload);
                placed = true;
            }
            rebuilt.push(of, old);
        }
        if !placed {
            rebuilt.push(name, payload);
        }
        self.set_body(tx, rebuilt)?;
        Ok(before)
    }

    /// Appends names to a map in its row, which is rebuilt once for all of them; `encode` makes their payloads.
    /// Stops at a name that the map has, and when the row is full. Returns how many it has appended.
    pub fn append<'n>(
        &mut self,
        tx: &mut Tx<'_>,
        named: impl Iterator<Item = (&'n [u8], &'n [u8])>,
        encode: impl Fn(&[u8], &mut Vec<u8>),
    ) -> Result<usize, Stop> {
        let Body::Inline(body) = &self.row.body else { return Ok(0) };
        let mut rebuilt = Rebuilt::with_capacity(INLINE_MAX_BYTES, self.is_valued());
        let expected = (self.len()? as usize + named.size_hint().1.unwrap_or(0)).min(INLINE_MAX as usize + 1);
        let mut names = FxHashSet::with_capacity_and_hasher(expected, FxBuildHasher);
        let mut entries = self.entries(body)?;
        while let Some((name, payload)) = entries.next()? {
            names.insert(name);
            rebuilt.push(name, payload);
        }
        let (before, mut payload) = (rebuilt.count, Vec::new());
        for (name, value) in named {
            if rebuilt.count > INLINE_MAX || rebuilt.entries.len() > INLINE_MAX_BYTES || !names.insert(name) {
                break;
            }
            payload.clear();
            encode(value, &mut payload);
            rebuilt.push(name, &payload);
        }
        let appended = (rebuilt.count - before) as usize;
        if appended > 0 {
            self.set_body(tx, rebuilt)?;
        }
        Ok(appended)
    }

    /// Sorts the names, if they are in the row.
    pub(super) fn sort_by_key<K: Ord>(
        &mut self,
        tx: &mut Tx<'_>,
        key: impl Fn(&[u8]) -> K,
    ) -> Result<(), Stop> {
        let Body::Inline(body) = &self.row.body else { return Ok(()) };
        let mut entries = self.entries(body)?;
        let mut all = std::iter::from_fn(|| entries.next().transpose()).collect::<Result<Vec<_>, _>>()?;
        all.sort_by_cached_key(|(name, _)| key(name));
        let mut rebuilt = Rebuilt::with_capacity(body.len(), self.is_valued());
        all.into_iter().for_each(|(name, payload)| rebuilt.push(name, payload));
        self.set_body(tx, rebuilt)
    }

    /// Removes a name; returns its payload.
    pub fn remove(&mut self, tx: &mut Tx<'_>, name: &[u8]) -> Result<Option<Bytes>, Stop> {
        let body = match &mut self.row.body {
            Body::Inline(body) => body.clone(),
            Body::Elements { version, count, .. } => {
                let (version, sub) = (*version, names::sub(name));
                let before = tx.element(self.key, version, &sub)?;
                if before.is_some() {
                    *count = count.checked_sub(1).ok_or_else(damaged)?;
                    self.changed = true;
                    tx.put_element(self.key, version, &sub, None);
                }
                return Ok(before);
            }
            Body::Pieces { .. } => return Err(damaged()),
        };
        let mut rebuilt = Rebuilt::with_capacity(body.len(), self.is_valued());
        let mut before = None;
        let mut entries = self.entries(&body)?;
        while let Some((of, old)) = entries.next()? {
            if of == name {
                before = Some(body.slice_ref(old));
            } else {
                rebuilt.push(of, old);
            }
        }
        if before.is_some() {
            self.set_body(tx, rebuilt)?;
        }
        Ok(before)
    }

    /// Calls `visit` with every name and its payload, until it returns false; in a row, in stored order.
    pub fn visit(&self, tx: &mut Tx<'_>, visit: &mut VisitName<'_, bool>) -> Result<(), Stop> {
        match &self.row.body {
            Body::Inline(body) => {
                let mut entries = self.entries(body)?;
                while let Some((name, payload)) = entries.next()? {
                    if !visit(name, payload)? {
                        break;
                    }
                }
                Ok(())
            }
            Body::Elements { version, .. } => self.names(*version).visit(tx, visit),
            Body::Pieces { .. } => Err(damaged()),
        }
    }

    /// Visits about `count` names from a cursor on, or all if they are in a row; returns the next cursor, 0 at
    /// the end.
    pub fn scan(
        &self,
        tx: &mut Tx<'_>,
        cursor: u64,
        count: u64,
        visit: &mut VisitName<'_, ()>,
    ) -> Result<u64, Stop> {
        match self.row.version() {
            Some(version) => self.names(version).scan(tx, cursor, count, visit),
            None => {
                self.visit(tx, &mut |name, payload| visit(name, payload).map(|()| true))?;
                Ok(0)
            }
        }
    }

    /// A random name. The map must not be empty.
    pub fn random(&self, tx: &mut Tx<'_>) -> Result<Named, Stop> {
        let len = self.len()?;
        match self.row.version() {
            Some(version) => self.names(version).random(tx, len),
            None => {
                let chosen = tx.random().u64(..len.max(1));
                self.all(tx)?.into_iter().nth(chosen as usize).ok_or_else(damaged)
            }
        }
    }

    /// `count` distinct random names, or all if there are fewer.
    pub fn sample(&self, tx: &mut Tx<'_>, count: u64) -> Result<Vec<Named>, Stop> {
        let len = self.len()?;
        if let Some(version) = self.row.version() {
            return self.names(version).sample(tx, len, count);
        }
        let mut all = self.all(tx)?;
        if count < len {
            tx.random().shuffle(&mut all);
            all.truncate(count as usize);
        }
        Ok(all)
    }

    pub fn all(&self, tx: &mut Tx<'_>) -> Result<Vec<Named>, Stop> {
        let mut all = Vec::new();
        self.visit(tx, &mut |name, payload| {
            all.push((Bytes::copy_from_slice(name), Bytes::copy_from_slice(payload)));
            Ok(true)
        })?;
        Ok(all)
    }

    /// Stores the row if it has changed; deletes the key if no name is left.
    pub fn save(self, tx: &mut Tx<'_>) -> Result<(), Stop> {
        if !self.changed {
            return Ok(());
        }
        let empty = self.len()? == 0;
        tx.put_unless_empty(self.key, self.row, self.existed, empty);
        Ok(())
    }

    /// Moves the names from the row to elements, whatever their number.
    pub fn move_to_elements(&mut self, tx: &mut Tx<'_>) -> Result<Version, Stop> {
        let Body::Inline(body) = &self.row.body else {
            return self.row.version().ok_or_else(damaged);
        };
        let (body, version) = (body.clone(), tx.new_version(self.key)?);
        let count = Packed(&body).number()?;
        let mut entries = self.entries(&body)?;
        while let Some((name, payload)) = entries.next()? {
            tx.put_element(self.key, version, &names::sub(name), Some(body.slice_ref(payload)));
            if self.row.field_expire_ms.is_some() {
                expiry_index::index_moved(tx, self.key, version, name, payload)?;
            }
        }
        let extra = if self.is_valued() { Extra::Hash { next_piece: 0 } } else { Extra::None };
        self.change(|row| row.body = Body::Elements { version, count, extra });
        Ok(version)
    }

    fn names(&self, version: Version) -> Names<'k> {
        Names { key: self.key, version }
    }

    fn is_valued(&self) -> bool {
        self.row.kind == Kind::Hash
    }

    fn entries<'b>(&self, body: &'b [u8]) -> Result<Entries<'b>, Stop> {
        let mut packed = Packed(body);
        packed.number()?;
        Ok(Entries { packed, valued: self.is_valued() })
    }

    fn set_body(&mut self, tx: &mut Tx<'_>, rebuilt: Rebuilt) -> Result<(), Stop> {
        let body = rebuilt.finish();
        let fits = rebuilt.count <= INLINE_MAX && body.len() <= INLINE_MAX_BYTES;
        self.change(|row| row.body = Body::Inline(body.into()));
        if !fits {
            self.move_to_elements(tx)?;
        }
        Ok(())
    }
}

/// A name and its payload.
type Entry<'b> = (&'b [u8], &'b [u8]);

/// Iterator over the names in a row.
struct Entries<'b> {
    packed: Packed<'b>,
    valued: bool,
}

impl<'b> Entries<'b> {
    fn next(&mut self) -> Result<Option<Entry<'b>>, Stop> {
        if self.packed.is_empty() {
            return Ok(None);
        }
        let name = self.packed.text()?;
        // An empty payload must lie within the body too, because `slice_ref` is used on it.
        let payload = if self.valued { self.packed.text()? } else { &name[name.len()..] };
        Ok(Some((name, payload)))
    }
}

/// A new body for the row.
struct Rebuilt {
    entries: Vec<u8>,
    count: u64,
    valued: bool,
}

impl Rebuilt {
    fn with_capacity(bytes: usize, valued: bool) -> Rebuilt {
        Rebuilt { entries: Vec::with_capacity(bytes), count: 0, valued }
    }

    fn push(&mut self, name: &[u8], payload: &[u8]) {
        put_text(&mut self.entries, name);
        if self.valued {
            put_text(&mut self.entries, payload);
        }
        self.count += 1;
    }

    fn finish(&self) -> Bytes {
        let mut body = Vec::with_capacity(self.entries.len() + 2);
        put_number(&mut body, self.count);
        body.extend_from_slice(&self.entries);
        compact(body)
    }
}
