//! Builds a sorted set that may be larger than memory, from distinct members in any order.

use super::place::{self, Entry};
use super::{Scored, SortedSet};
use crate::types::counted::NewBuckets;
use crate::types::names;
use crate::types::sorter::Sorter;
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::knobs::Knob;
use haypile_base::value::copied;
use haypile_storage::store::row::{Body, Extra, Form, Kind, Row};
use haypile_storage::store::tx::{KeyRef, NewValue, Tx};

/// A set with more members than this has neither pages nor a compact encoding.
pub(crate) fn few_max() -> u64 {
    Knob::PagedMembers
        .lower(super::page_writer::MEMBERS_MAX as u64)
        .max(super::INLINE_MAX.max(super::COMPACT_MAX))
}

pub(crate) struct Builder<'k> {
    key: KeyRef<'k>,
    count: u64,
    /// All members, until they are more than `few_max`.
    few: Vec<Scored>,
    value: NewValue,
    /// The elements are written in their order, since the memtable takes much longer for scattered ones.
    members: Sorter,
    places: Sorter,
}

impl<'k> Builder<'k> {
    pub fn new(tx: &mut Tx<'_>, key: KeyRef<'k>) -> Builder<'k> {
        let (members, places) = (Sorter::new(tx), Sorter::new(tx));
        Builder { key, count: 0, few: Vec::new(), value: NewValue::new(tx, key), members, places }
    }

    pub fn add(&mut self, member: &[u8], score: f64) -> Result<(), Stop> {
        self.count += 1;
        if self.count <= few_max() {
            self.few.push((Bytes::copy_from_slice(member), score));
            return Ok(());
        }
        std::mem::take(&mut self.few).iter().try_for_each(|(member, score)| self.put(member, *score))?;
        self.put(member, score)
    }

    fn put(&mut self, member: &[u8], score: f64) -> Result<(), Stop> {
        let entry = Entry::new(score, member);
        self.members.push(&names::sub(member), &entry.score)?;
        self.places.push(&entry.place(), &[])
    }

    /// Replaces whatever the key holds, or deletes it if there are no members. Returns their number.
    pub fn finish(self, tx: &mut Tx<'_>) -> Result<u64, Stop> {
        let Builder { key, count, few, mut value, members, places } = self;
        if count <= few_max() {
            return SortedSet::replace(tx, key, &few).map(|()| count);
        }
        tx.spend(u32::try_from(count).unwrap_or(u32::MAX))?;
        let (existed, mut buckets) = (tx.row(key)?.is_some(), NewBuckets::default());
        let mut put = |sub: &[u8], element| value.put(sub, element);
        members.finish(&mut |sub, score| put(sub, copied(score)))?;
        places.finish(&mut |place, _| {
            put(&place::sub(place), Bytes::new()).and_then(|()| buckets.add(place, 1, &mut put))
        })?;
        buckets.finish(&mut put)?;
        let body = Body::Elements { version: value.finish(tx)?, count, extra: Extra::None };
        tx.put(key, Row { form: Form::Raw, ..Row::new(Kind::SortedSet, body) }, Some(existed));
        Ok(count)
    }
}
