//! Hashes: fields with values, some of them with an expiry time. Layout: store/FORMAT.md.
//!
//! An expired field is invisible to every reader; the primary deletes it soon after (`drop_expired`). Knows no
//! command and no reply.

use super::expiry_index::{TAG_EXPIRY, expired_subs, expiry_sub};
use super::map::{INLINE_MAX_BYTES, Map};
use super::name_range::{FirstNames, Found, NameRange};
use super::names::Named;
use super::packed::{Packed, damaged};
use super::value::{self, PieceLocation, Stored, VALUE_INLINE_MAX_BYTES};
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_storage::store::row::{Body, Extra, Form, Kind, Row};
use haypile_storage::store::tx::{KeyRef, Subs, Tx};
use std::borrow::Cow;

/// Limits of Redis's listpack encoding: number of fields, and length of each field and value.
const LISTPACK_MAX: u64 = 512;
const LISTPACK_MAX_BYTES: usize = 64;

/// The encoding that redis-server 7.0 would use.
pub fn encoding(row: &Row) -> &'static str {
    if row.form == Form::Raw { "hashtable" } else { "listpack" }
}

pub struct Hash<'k>(Map<'k>);

/// Called with each field and its value; returns false to stop.
pub type VisitField<'v> = dyn FnMut(&[u8], Bytes) -> Result<bool, Stop> + 'v;

/// What happens to a field's expiry when its value changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldExpiry {
    Keep,
    Never,
    At(u64),
}

impl<'k> Hash<'k> {
    /// As `Map::load`.
    pub fn load(tx: &mut Tx<'_>, key: KeyRef<'k>) -> Result<Option<Hash<'k>>, Stop> {
        Ok(Map::load(tx, key, Kind::Hash)?.map(Hash))
    }

    /// The hash under a key, or a new one.
    pub fn open(tx: &mut Tx<'_>, key: KeyRef<'k>) -> Result<Hash<'k>, Stop> {
        Ok(Hash::load(tx, key)?.unwrap_or_else(|| Hash(Map::new(key, Kind::Hash))))
    }

    /// An empty hash that replaces whatever the key holds.
    pub fn replacing(tx: &mut Tx<'_>, key: KeyRef<'k>) -> Result<Hash<'k>, Stop> {
        Ok(Hash(Map::replacing(tx, key, Kind::Hash)?))
    }

    /// As `Map::is_inline`.
    pub fn is_inline(&self) -> bool {
        self.0.is_inline()
    }

    /// Number of fields that are not expired.
    pub fn len(&self, tx: &mut Tx<'_>) -> Result<u64, Stop> {
        self.0.len()?.checked_sub(self.expired(tx)?).ok_or_else(damaged)
    }

    /// Number of fields that are expired but not deleted yet.
    fn expired(&self, tx: &mut Tx<'_>) -> Result<u64, Stop> {
        let expired_until_ms = tx.expired_until_ms();
        if self.0.row.field_expire_ms.is_none_or(|soonest| soonest > expired_until_ms) {
            return Ok(0);
        }
        let mut expired = 0;
        if let Some(version) = self.0.version() {
            tx.scan(self.0.key, version, &expired_subs(expired_until_ms), &mut |_, _| {
                expired += 1;
                Ok(true)
            })?;
        } else {
            self.0.visit(tx, &mut |_, stored| {
                expired += u64::from(!Stored::decode(stored)?.is_live(expired_until_ms));
                Ok(true)
            })?;
        }
        Ok(expired)
    }

    pub fn get(&self, tx: &mut Tx<'_>, field: &[u8]) -> Result<Option<Bytes>, Stop> {
        match self.stored(tx, field)? {
            Some(stored) => self.read(tx, &stored).map(Some),
            None => Ok(None),
        }
    }

    /// Length of a field's value and its expiry time, without reading the value.
    pub fn inspect(&self, tx: &mut Tx<'_>, field: &[u8]) -> Result<Option<(u64, Option<u64>)>, Stop> {
        let Some(stored) = self.stored(tx, field)? else { return Ok(None) };
        let stored = Stored::decode(&stored)?;
        Ok(Some((stored.len(), stored.expire_ms)))
    }

    fn stored(&self, tx: &mut Tx<'_>, field: &[u8]) -> Result<Option<Bytes>, Stop> {
        let Some(stored) = self.0.get(tx, field)? else { return Ok(None) };
        Ok(if Stored::decode(&stored)?.is_live(tx.expired_until_ms()) { Some(stored) } else { None })
    }

    fn read(&self, tx: &mut Tx<'_>, stored: &[u8]) -> Result<Bytes, Stop> {
        Stored::decode(stored)?.read(tx, self.0.key, self.0.version())
    }

    /// Changes the encoding if Redis would, to store this field.
    pub fn convert_for(&mut self, field: &[u8], value: &[u8]) {
        if field.len() > LISTPACK_MAX_BYTES || value.len() > LISTPACK_MAX_BYTES {
            self.0.set_raw();
        }
    }

    /// Sets the value of a field; returns true if the field is new.
    pub fn set(
        &mut self,
        tx: &mut Tx<'_>,
        field: &[u8],
        value: &[u8],
        end: FieldExpiry,
    ) -> Result<bool, Stop> {
        self.convert_for(field, value);
        let expire_ms = match end {
            FieldExpiry::Never => None,
            FieldExpiry::At(at) => Some(at),
            FieldExpiry::Keep => match self.stored(tx, field)? {
                Some(stored) => Stored::decode(&stored)?.expire_ms,
                None => None,
            },
        };
        let mut stored = Vec::with_capacity(value.len() + 9);
        if value.len() <= VALUE_INLINE_MAX_BYTES {
            value::encode_short(value, expire_ms, &mut stored);
        } else {
            let version = self.0.move_to_elements(tx)?;
            let mut next_piece = self.next_piece()?;
            let mut place = PieceLocation { key: self.0.key, version, next_piece: &mut next_piece };
            value::encode(tx, &mut place, value, expire_ms, &mut stored)?;
            self.0.change(|row| set_next_piece(row, next_piece));
        }
        let before = self.0.put(tx, field, &stored, |_| false)?;
        let was_there = self.replaced(tx, field, before.as_deref(), expire_ms)?;
        if self.0.len()? > LISTPACK_MAX {
            self.0.set_raw();
        }
        Ok(!was_there)
    }

    /// Sets the first of these fields, without expiry, as long as they are new and the hash is in its row. That
    /// is cheaper than a `set` for each. Returns how many it has set.
    pub fn append<'f>(
        &mut self,
        tx: &mut Tx<'_>,
        fields: impl Iterator<Item = (&'f [u8], &'f [u8])> + Clone,
    ) -> Result<usize, Stop> {
        let short = fields.clone().take_while(|(field, value)| field.len() + value.len() <= INLINE_MAX_BYTES);
        let appended = self.0.append(tx, short, |value, out| value::encode_short(value, None, out))?;
        if fields.take(appended).any(|(field, value)| field.len().max(value.len()) > LISTPACK_MAX_BYTES) {
            self.0.set_raw();
        }
        Ok(appended)
    }

    /// Changes the expiry time of a field, which must exist.
    pub fn set_expiry(&mut self, tx: &mut Tx<'_>, field: &[u8], expire_ms: Option<u64>) -> Result<(), Stop> {
        let stored = self.stored(tx, field)?.ok_or_else(damaged)?;
        let mut changed = Vec::with_capacity(stored.len() + 8);
        Stored::decode(&stored)?.with_expiry(expire_ms, &mut changed);
        let before = self.0.put(tx, field, &changed, |_| false)?;
        self.index(tx, field, before.as_deref(), expire_ms)
    }

    /// Removes a field; returns true if it existed.
    pub fn remove(&mut self, tx: &mut Tx<'_>, field: &[u8]) -> Result<bool, Stop> {
        let Some(before) = self.0.remove(tx, field)? else { return Ok(false) };
        self.replaced(tx, field, Some(&before), None)
    }

    /// Updates the expiry index after a field's element was replaced, and deletes the pieces of the old value.
    /// Returns true if the field existed.
    fn replaced(
        &mut self,
        tx: &mut Tx<'_>,
        field: &[u8],
        before: Option<&[u8]>,
        expire_ms: Option<u64>,
    ) -> Result<bool, Stop> {
        self.index(tx, field, before, expire_ms)?;
        let Some(before) = before else { return Ok(false) };
        let before = Stored::decode(before)?;
        before.delete_pieces(tx, self.0.key, self.0.version())?;
        Ok(before.is_live(tx.expired_until_ms()))
    }

    /// Updates the expiry index, and the earliest expiry time in the row.
    fn index(
        &mut self,
        tx: &mut Tx<'_>,
        field: &[u8],
        before: Option<&[u8]>,
        expire_ms: Option<u64>,
    ) -> Result<(), Stop> {
        let old_expire_ms = match before {
            Some(before) => Stored::decode(before)?.expire_ms,
            None => None,
        };
        if let Some(version) = self.0.version().filter(|_| old_expire_ms != expire_ms) {
            if let Some(at) = old_expire_ms {
                tx.put_element(self.0.key, version, &expiry_sub(at, field), None);
            }
            if let Some(at) = expire_ms {
                tx.put_element(self.0.key, version, &expiry_sub(at, field), Some(Bytes::new()));
            }
        }
        if let Some(at) = expire_ms
            && self.0.row.field_expire_ms.is_none_or(|soonest| at < soonest)
        {
            self.0.change(|row| row.field_expire_ms = Some(at));
        }
        Ok(())
    }

    /// Calls `visit` with every field and its value, until it returns false.
    pub fn visit(&self, tx: &mut Tx<'_>, visit: &mut VisitField<'_>) -> Result<(), Stop> {
        self.visit_with_expiry(tx, |field, value, _| visit(field, value))
    }

    /// As `visit`, with the expiry time of each field.
    pub fn visit_with_expiry(
        &self,
        tx: &mut Tx<'_>,
        mut visit: impl FnMut(&[u8], Bytes, Option<u64>) -> Result<bool, Stop>,
    ) -> Result<(), Stop> {
        self.visit_borrowed(tx, |field, value, expire_ms| visit(field, value.into_owned().into(), expire_ms))
    }

    /// As `visit_with_expiry`, without copying the values. Only those that were joined from pieces are owned.
    pub fn visit_borrowed(
        &self,
        tx: &mut Tx<'_>,
        mut visit: impl FnMut(&[u8], Cow<'_, [u8]>, Option<u64>) -> Result<bool, Stop>,
    ) -> Result<(), Stop> {
        let expired_until_ms = tx.expired_until_ms();
        // Values in pieces are read after the scan, since a scan cannot read other elements.
        let mut long = Vec::new();
        let mut more = true;
        self.0.visit(tx, &mut |field, stored| {
            let stored = Stored::decode(stored)?;
            if !stored.is_live(expired_until_ms) {
                return Ok(true);
            }
            match stored.inline() {
                Some(value) => more = visit(field, Cow::Borrowed(value), stored.expire_ms)?,
                None => long.push((Bytes::copy_from_slice(field), stored.expire_ms)),
            }
            Ok(more)
        })?;
        for (field, expire_ms) in long {
            if !more {
                break;
            }
            let value = self.get(tx, &field)?.ok_or_else(damaged)?;
            more = visit(&field, Cow::Owned(value.into()), expire_ms)?;
        }
        Ok(())
    }

    /// The first fields within a range of names. Visits every field, as they are not stored in the order of
    /// their names.
    pub fn first(
        &self,
        tx: &mut Tx<'_>,
        range: &NameRange,
        limit: usize,
        bytes_max: usize,
    ) -> Result<Found<()>, Stop> {
        let expired_until_ms = tx.expired_until_ms();
        let mut firsts = FirstNames::new(limit, bytes_max, range.backward);
        self.0.visit(tx, &mut |field, stored| {
            if range.holds(field) && Stored::decode(stored)?.is_live(expired_until_ms) {
                firsts.add(field, ());
            }
            Ok(true)
        })?;
        Ok(firsts.found())
    }

    /// All fields with their values and expiry times.
    pub fn all(&self, tx: &mut Tx<'_>) -> Result<Vec<(Bytes, Bytes, Option<u64>)>, Stop> {
        let expired_until_ms = tx.expired_until_ms();
        let mut all = Vec::new();
        for (field, stored) in self.0.all(tx)? {
            let decoded = Stored::decode(&stored)?;
            if decoded.is_live(expired_until_ms) {
                all.push((field, self.read(tx, &stored)?, decoded.expire_ms));
            }
        }
        Ok(all)
    }

    /// As `Map::scan`, with values.
    pub fn scan(&self, tx: &mut Tx<'_>, cursor: u64, count: u64) -> Result<(u64, Vec<(Bytes, Bytes)>), Stop> {
        let (expired_until_ms, mut found) = (tx.expired_until_ms(), Vec::new());
        let next = self.0.scan(tx, cursor, count, &mut |field, stored| {
            if Stored::decode(stored)?.is_live(expired_until_ms) {
                found.push((Bytes::copy_from_slice(field), Bytes::copy_from_slice(stored)));
            }
            Ok(())
        })?;
        Ok((next, self.read_values(tx, found)?))
    }

    /// Replaces the stored form of each value by the value.
    fn read_values(&self, tx: &mut Tx<'_>, mut fields: Vec<Named>) -> Result<Vec<Named>, Stop> {
        for (_, value) in &mut fields {
            *value = self.read(tx, value)?;
        }
        Ok(fields)
    }

    /// As `Map::sample`, without expired fields. There may be more of those than memory holds.
    fn sample_living(&self, tx: &mut Tx<'_>, count: u64) -> Result<Vec<(Bytes, Bytes)>, Stop> {
        let (expired_until_ms, mut there) = (tx.expired_until_ms(), Vec::new());
        for (field, stored) in self.0.sample(tx, count.saturating_add(4).saturating_mul(2))? {
            if Stored::decode(&stored)?.is_live(expired_until_ms) {
                there.push((field, stored));
            }
        }
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        if there.len() < count {
            // Most have expired. Each of the others takes a place with the same chance.
            let (mut random, mut seen) = (tx.random().fork(), 0);
            there.clear();
            self.0.visit(tx, &mut |field, stored| {
                if Stored::decode(stored)?.is_live(expired_until_ms) {
                    seen += 1;
                    there.push((Bytes::copy_from_slice(field), Bytes::copy_from_slice(stored)));
                    if seen > count {
                        there.swap_remove(random.usize(..seen).min(count));
                    }
                }
                Ok(true)
            })?;
        }
        tx.random().shuffle(&mut there);
        there.truncate(count);
        Ok(there)
    }

    /// `count` distinct random fields with their values, or all if there are fewer.
    pub fn sample(&self, tx: &mut Tx<'_>, count: u64) -> Result<Vec<(Bytes, Bytes)>, Stop> {
        let sampled = match self.expired(tx)? {
            0 => self.0.sample(tx, count)?,
            _ => self.sample_living(tx, count)?,
        };
        self.read_values(tx, sampled)
    }

    /// Deletes up to `most` expired fields, the earliest first, and stores the next expiry time in the row.
    /// Returns the number of deleted fields.
    pub fn drop_expired(&mut self, tx: &mut Tx<'_>, most: usize) -> Result<usize, Stop> {
        let expired_until_ms = tx.expired_until_ms();
        let (mut due, mut next) = (Vec::new(), None::<u64>);
        if let Some(version) = self.0.version() {
            let subs = Subs::of(&[TAG_EXPIRY]);
            tx.scan(self.0.key, version, &subs, &mut |sub, _| {
                let mut rest = Packed(sub.get(1..).ok_or_else(damaged)?);
                let at = rest.u64()?;
                if at <= expired_until_ms && due.len() < most {
                    rest.u64()?;
                    due.push(Bytes::copy_from_slice(rest.0));
                    return Ok(true);
                }
                next = Some(at);
                Ok(false)
            })?;
        } else {
            self.0.visit(tx, &mut |field, stored| {
                match Stored::decode(stored)?.expire_ms {
                    Some(at) if at <= expired_until_ms => due.push(Bytes::copy_from_slice(field)),
                    Some(at) => next = Some(next.map_or(at, |next| next.min(at))),
                    None => {}
                }
                Ok(true)
            })?;
        }
        for field in &due {
            self.remove(tx, field)?;
        }
        if self.0.row.field_expire_ms != next {
            self.0.change(|row| row.field_expire_ms = next);
        }
        Ok(due.len())
    }

    /// As `Map::save`.
    pub fn save(self, tx: &mut Tx<'_>) -> Result<(), Stop> {
        self.0.save(tx)
    }

    fn next_piece(&self) -> Result<u64, Stop> {
        match self.0.row.body {
            Body::Elements { extra: Extra::Hash { next_piece }, .. } => Ok(next_piece),
            _ => Err(damaged()),
        }
    }
}

fn set_next_piece(row: &mut Row, next: u64) {
    if let Body::Elements { extra: Extra::Hash { next_piece }, .. } = &mut row.body {
        *next_piece = next;
    }
}
