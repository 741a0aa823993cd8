//! Sets: maps without payloads. In a row, integers are stored in ascending order, like in Redis's intsets.
//!
//! Knows no command and no reply.

use super::map::{INLINE_MAX, INLINE_MAX_BYTES, Map};
use super::names;
use super::packed::Packed;
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::resp::number::parse_i64;
use haypile_storage::store::row::{Body, Extra, Form, Kind, Row};
use haypile_storage::store::tx::{KeyRef, NewValue, Tx};

/// Redis uses an intset for integers up to this number of members.
const INTSET_MAX: u64 = 512;

/// Redis uses a listpack for a few other members up to this length.
const LISTPACK_MAX_BYTES: usize = 64;

/// The encoding that Redis would use. The row records only whether the set has ceased to be an intset, so `listpack` is told
/// by the members that it has now.
pub fn encoding(row: &Row) -> &'static str {
    match &row.body {
        _ if row.form != Form::Raw => "intset",
        Body::Inline(body) if all_short(Packed(body)) => "listpack",
        _ => "hashtable",
    }
}

fn all_short(mut body: Packed<'_>) -> bool {
    body.number().is_ok()
        && std::iter::from_fn(|| (!body.is_empty()).then(|| body.text()))
            .all(|member| member.is_ok_and(|member| member.len() <= LISTPACK_MAX_BYTES))
}

/// Builds a set that may be larger than memory, from distinct members.
pub(crate) struct Builder<'k> {
    key: KeyRef<'k>,
    count: u64,
    /// All members, until they are more than `INTSET_MAX`.
    few: Vec<Bytes>,
    value: NewValue,
}

impl<'k> Builder<'k> {
    pub fn new(tx: &mut Tx<'_>, key: KeyRef<'k>) -> Builder<'k> {
        Builder { key, count: 0, few: Vec::new(), value: NewValue::new(tx, key) }
    }

    pub fn add(&mut self, member: &[u8]) -> Result<(), Stop> {
        self.count += 1;
        if self.count <= INTSET_MAX {
            self.few.push(Bytes::copy_from_slice(member));
            return Ok(());
        }
        let few = std::mem::take(&mut self.few);
        let mut members = few.iter().map(|member| &member[..]).chain([member]);
        members.try_for_each(|member| self.value.put(&names::sub(member), Bytes::new()))
    }

    /// As `Set::replace`.
    pub fn finish(self, tx: &mut Tx<'_>, raw: bool) -> Result<u64, Stop> {
        let Builder { key, count, few, value } = self;
        if count <= INTSET_MAX {
            return Set::replace(tx, key, few.into_iter(), raw);
        }
        tx.spend(u32::try_from(count).unwrap_or(u32::MAX))?;
        let existed = tx.row(key)?.is_some();
        let body = Body::Elements { version: value.finish(tx)?, count, extra: Extra::None };
        tx.put(key, Row { form: Form::Raw, ..Row::new(Kind::Set, body) }, Some(existed));
        Ok(count)
    }
}

pub struct Set<'k>(Map<'k>);

impl<'k> Set<'k> {
    /// As `Map::load`.
    pub fn load(tx: &mut Tx<'_>, key: KeyRef<'k>) -> Result<Option<Set<'k>>, Stop> {
        Ok(Map::load(tx, key, Kind::Set)?.map(Set))
    }

    /// The set under a key, or a new one.
    pub fn open(tx: &mut Tx<'_>, key: KeyRef<'k>) -> Result<Set<'k>, Stop> {
        Ok(Set::load(tx, key)?.unwrap_or_else(|| Set(Map::new(key, Kind::Set))))
    }

    /// Replaces whatever the key holds by these distinct members; without members the key is deleted. `raw`: do
    /// not use the compact encoding, whatever the members are.
    pub fn replace(
        tx: &mut Tx<'_>,
        key: KeyRef<'k>,
        mut members: impl Iterator<Item = Bytes>,
        raw: bool,
    ) -> Result<u64, Stop> {
        let mut set = Set(Map::replacing(tx, key, Kind::Set)?);
        if raw {
            set.0.set_raw();
        }
        let first: Vec<Bytes> = members.by_ref().take(INLINE_MAX as usize).collect();
        let appended = set.append(tx, first.iter().map(|member| &member[..]))?;
        for member in first.into_iter().skip(appended).chain(members) {
            set.insert(tx, &member)?;
        }
        let len = set.len()?;
        set.save(tx)?;
        Ok(len)
    }

    #[expect(clippy::len_without_is_empty, reason = "a key without elements is gone")]
    pub fn len(&self) -> Result<u64, Stop> {
        self.0.len()
    }

    /// As `Map::is_inline`.
    pub fn is_inline(&self) -> bool {
        self.0.is_inline()
    }

    /// Whether a new set of the same members could not be an intset.
    pub fn needs_hashtable(&self, tx: &mut Tx<'_>) -> Result<bool, Stop> {
        Ok(self.0.row.form == Form::Raw
            && (self.len()? > INTSET_MAX
                || self.members(tx)?.iter().any(|member| parse_i64(member).is_none())))
    }

    /// Resets the encoding to that of a new set of the same members, unless it is a listpack, which Redis keeps.
    #[deprecated(note = "no command makes a set an intset again")]
    pub fn reset_encoding(&mut self, tx: &mut Tx<'_>) -> Result<(), Stop> {
        if encoding(&self.0.row) != "hashtable" || self.needs_hashtable(tx)? {
            return Ok(());
        }
        self.0.change(|row| row.form = Form::Plain);
        Ok(())
    }

    pub fn contains(&self, tx: &mut Tx<'_>, member: &[u8]) -> Result<bool, Stop> {
        Ok(self.0.get(tx, member)?.is_some())
    }

    /// Adds a member; returns true if it is new.
    pub fn insert(&mut self, tx: &mut Tx<'_>, member: &[u8]) -> Result<bool, Stop> {
        let int = parse_i64(member);
        if int.is_none() {
            self.0.set_raw();
        }
        let sorted = if self.0.row.form == Form::Plain { int } else { None };
        let precedes =
            |other: &[u8]| sorted.is_some_and(|int| parse_i64(other).is_some_and(|other| int < other));
        let new = self.0.put(tx, member, &[], precedes)?.is_none();
        if self.len()? > INTSET_MAX {
            self.0.set_raw();
        }
        Ok(new)
    }

    /// Adds the first of these members, as long as they are new and the set is in its row. An `insert` for each would
    /// rebuild the row each time. Returns how many it has added.
    pub(crate) fn append<'m>(
        &mut self,
        tx: &mut Tx<'_>,
        members: impl Iterator<Item = &'m [u8]> + Clone,
    ) -> Result<usize, Stop> {
        let is_int = |member: &[u8]| parse_i64(member).is_some();
        if members.clone().next().is_some_and(|first| !is_int(first)) {
            self.0.set_raw();
        }
        let is_intset = self.0.row.form == Form::Plain;
        let fitting = members.take_while(|of| of.len() <= INLINE_MAX_BYTES && (!is_intset || is_int(of)));
        let appended = self.0.append(tx, fitting.map(|member| (member, &[][..])), |_, _| {})?;
        if is_intset && appended > 0 {
            self.0.sort_by_key(tx, parse_i64)?;
        }
        Ok(appended)
    }

    /// Removes a member; returns true if it existed.
    pub fn remove(&mut self, tx: &mut Tx<'_>, member: &[u8]) -> Result<bool, Stop> {
        Ok(self.0.remove(tx, member)?.is_some())
    }

    /// Calls `visit` with every member, until it returns false.
    pub fn visit(
        &self,
        tx: &mut Tx<'_>,
        visit: &mut dyn FnMut(&[u8]) -> Result<bool, Stop>,
    ) -> Result<(), Stop> {
        self.0.visit(tx, &mut |member, _| visit(member))
    }

    pub fn members(&self, tx: &mut Tx<'_>) -> Result<Vec<Bytes>, Stop> {
        Ok(self.0.all(tx)?.into_iter().map(|(member, _)| member).collect())
    }

    /// As `Map::scan`.
    pub fn scan(
        &self,
        tx: &mut Tx<'_>,
        cursor: u64,
        count: u64,
        visit: &mut dyn FnMut(&[u8]),
    ) -> Result<u64, Stop> {
        self.0.scan(tx, cursor, count, &mut |member, _| {
            visit(member);
            Ok(())
        })
    }

    /// A random member.
    pub fn random(&self, tx: &mut Tx<'_>) -> Result<Bytes, Stop> {
        Ok(self.0.random(tx)?.0)
    }

    /// `count` distinct random members, or all if there are fewer.
    pub fn sample(&self, tx: &mut Tx<'_>, count: u64) -> Result<Vec<Bytes>, Stop> {
        Ok(self.0.sample(tx, count)?.into_iter().map(|(member, _)| member).collect())
    }

    /// As `Map::save`.
    pub fn save(self, tx: &mut Tx<'_>) -> Result<(), Stop> {
        self.0.save(tx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::slot::SlotHash;
    use haypile_storage::store::tx::Scope;
    use haypile_storage::store::tx::testing::{Memory, scope};
    use std::collections::BTreeSet;

    #[test]
    fn a_set_is_what_a_set_in_memory_is_in_its_row_and_out_of_it() {
        let mut random = fastrand::Rng::with_seed(3);
        let (mut memory, mut model) = (Memory::default(), BTreeSet::new());
        for (round, range) in [(500, 60), (2000, 400), (2000, 40), (500, 3)] {
            for _ in 0..round {
                let member = random.u32(..range).to_string();
                let add = random.bool();
                let work = |tx: &mut Tx<'_>| {
                    let mut set = Set::open(tx, tx.key(b"k"))?;
                    let did = match add {
                        true => set.insert(tx, member.as_bytes())?,
                        false => set.remove(tx, member.as_bytes())?,
                    };
                    set.save(tx)?;
                    Ok(did)
                };
                let did = memory.run(scope(), work).0.unwrap();
                assert_eq!(did, if add { model.insert(member) } else { model.remove(&member) });
            }
            let all = |tx: &mut Tx<'_>| {
                let set = Set::open(tx, tx.key(b"k"))?;
                Ok((set.len()?, set.members(tx)?))
            };
            let (len, members) = memory.run(scope(), all).0.unwrap();
            let members: BTreeSet<_> =
                members.iter().map(|member| String::from_utf8(member.to_vec()).unwrap()).collect();
            assert_eq!((len, &members), (model.len() as u64, &model));
        }
        for member in &model {
            let work = |tx: &mut Tx<'_>| {
                let mut set = Set::open(tx, tx.key(b"k"))?;
                set.remove(tx, member.as_bytes())?;
                set.save(tx)
            };
            memory.run(scope(), work).0.unwrap();
        }
        assert!(memory.rows.is_empty() && memory.elements.is_empty());
    }

    #[test]
    fn appending_gives_the_same_set_as_inserting() {
        let mut random = fastrand::Rng::with_seed(5);
        for _ in 0..2_000 {
            let (range, texts) = (1 << random.u32(3..20), random.u32(..3));
            let mut members = |most: usize| {
                let count = random.usize(..most);
                let member = |_| match (random.i64(-range..range), random.u32(..100) < texts) {
                    (number, false) => number.to_string(),
                    (number, true) => format!("{number:0>width$}", width = 1 << random.u32(3..12)),
                };
                Vec::from_iter((0..count).map(member))
            };
            let (old, new) = (members(60), members(150));
            let stored = |appends: bool| {
                let work = |tx: &mut Tx<'_>| {
                    let mut set = Set::open(tx, tx.key(b"k"))?;
                    old.iter().try_for_each(|member| set.insert(tx, member.as_bytes()).map(drop))?;
                    let new = new.iter().map(String::as_bytes);
                    let mut added = if appends { set.append(tx, new.clone())? } else { 0 };
                    for member in new.skip(added) {
                        added += usize::from(set.insert(tx, member)?);
                    }
                    Ok((added, set.0.row.clone(), set.members(tx)?))
                };
                Memory::default().run(scope(), work).0.unwrap()
            };
            assert_eq!(stored(true), stored(false), "{old:?} and {new:?}");
        }
    }

    #[test]
    fn two_sets_of_one_slot_may_have_the_same_version() {
        // Commands that run beside each other on snapshots start from the same index.
        let mut memory = Memory::default();
        let scope = Scope { hash: SlotHash::Crc32 { slots: 1 }, ..scope() };
        let fill = |tx: &mut Tx<'_>, name: &[u8]| {
            let mut set = Set::open(tx, tx.key(name))?;
            for member in 0..2000 {
                set.insert(tx, format!("{member}").as_bytes())?;
            }
            set.save(tx)
        };
        for name in [b"a", b"b"] {
            memory.index = 0;
            memory.run(scope, |tx| fill(tx, name)).0.unwrap();
        }
        let work = |tx: &mut Tx<'_>| {
            let (mut from, mut to) = (Set::open(tx, tx.key(b"a"))?, Set::open(tx, tx.key(b"b"))?);
            let moved = (from.remove(tx, b"7")?, to.remove(tx, b"7")?, to.insert(tx, b"7")?);
            from.save(tx)?;
            to.save(tx)?;
            Ok(moved)
        };
        assert_eq!(memory.run(scope, work).0.unwrap(), (true, true, true));
        let has = |tx: &mut Tx<'_>| {
            let (from, to) = (Set::open(tx, tx.key(b"a"))?, Set::open(tx, tx.key(b"b"))?);
            Ok((from.contains(tx, b"7")?, to.contains(tx, b"7")?))
        };
        assert_eq!(memory.run(scope, has).0.unwrap(), (false, true));
    }

    #[test]
    fn integers_in_a_row_stand_in_their_order() {
        let mut memory = Memory::default();
        let work = |tx: &mut Tx<'_>| {
            let numbers = ["5", "-3", "100", "7"].map(|number| Bytes::from_static(number.as_bytes()));
            Set::replace(tx, tx.key(b"k"), numbers.into_iter(), false)
        };
        assert_eq!(memory.run(scope(), work).0.unwrap(), 4);
        let members = memory.run(scope(), |tx| Set::open(tx, tx.key(b"k"))?.members(tx)).0.unwrap();
        assert_eq!(members, ["-3", "5", "7", "100"]);
    }

    #[test]
    #[expect(deprecated, reason = "the test of that method")]
    fn integers_left_in_a_renewed_set_are_an_intset_again() {
        let mut memory = Memory::default();
        let work = |tx: &mut Tx<'_>| {
            let mut set = Set::open(tx, tx.key(b"k"))?;
            set.insert(tx, b"x")?;
            assert_eq!(encoding(&set.0.row), "listpack");
            for member in 0..200 {
                set.insert(tx, member.to_string().as_bytes())?;
            }
            set.reset_encoding(tx)?;
            assert_eq!(encoding(&set.0.row), "hashtable");
            set.remove(tx, b"x")?;
            set.reset_encoding(tx)?;
            Ok(encoding(&set.0.row))
        };
        assert_eq!(memory.run(scope(), work).0.unwrap(), "intset");
    }
}
