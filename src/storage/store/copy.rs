//! A slot's data as it is sent to another node: entries without their generation, which is local to a node.
//!
//! Rows come before elements, so that no file ever holds elements without their row. The time index is not
//! sent; the receiver rebuilds it from the rows.

use super::StoreError;
use super::key::{Generation, NAME_MAX_BYTES, element_head, split_element_tail};
use super::row::{Row, Version};
use super::scan::{Scan, View};
use bytes::Bytes;
use std::ops::Bound;

/// A row or an element as it is stored, without its generation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub element: bool,
    /// A row: the name. An element: name length (u16), name, version (u64), sub.
    pub key: Bytes,
    pub value: Bytes,
}

/// A decoded entry.
pub enum EntryParts<'a> {
    Row { name: &'a [u8], row: Row },
    Element { name: &'a [u8], version: Version, sub: &'a [u8] },
}

impl Entry {
    /// Version and sub of an element's `key`; `None` if the key is too short.
    pub fn element_of(key: &[u8]) -> Option<(Version, &[u8])> {
        split_element_tail(key).map(|(_, version, sub)| (version, sub))
    }

    /// The `key` of an element.
    pub fn element_key(name: &[u8], version: Version, sub: &[u8]) -> Bytes {
        [&element_head(Generation::FIRST, name, version)[size_of::<u32>()..], sub].concat().into()
    }

    /// Decodes an entry received from another node.
    ///
    /// # Errors
    /// A description of the malformed part.
    pub fn parts(&self) -> Result<EntryParts<'_>, &'static str> {
        if self.element {
            let (name, version, sub) =
                split_element_tail(&self.key).ok_or("an element's key is too short")?;
            return Ok(EntryParts::Element { name, version, sub });
        }
        if self.key.len() > NAME_MAX_BYTES {
            return Err("a name is too long");
        }
        let row = Row::decode(&self.value).map_err(|error| error.0)?;
        Ok(EntryParts::Row { name: &self.key, row })
    }
}

/// Called with whether the entry is an element, its key and its value; returns false to stop.
type VisitEntry<'s> = dyn FnMut(bool, &[u8], &[u8]) -> bool + 's;

/// Returns false if `visit` wants no more.
fn visit_all(element: bool, mut scan: Scan<'_>, visit: &mut VisitEntry<'_>) -> Result<bool, StoreError> {
    while let Some((key, value)) = scan.next_entry()? {
        if !visit(element, &key[4..], value) {
            return Ok(false);
        }
    }
    Ok(true)
}

impl View<'_> {
    /// Visits all entries of a generation, rows first, until `visit` returns false.
    pub fn entries(&self, generation: Generation, visit: &mut VisitEntry<'_>) -> Result<(), StoreError> {
        let (rows, elements) = (self.rows(generation, None).scan, self.all_elements(generation));
        if visit_all(false, rows, visit)? {
            visit_all(true, elements, visit)?;
        }
        Ok(())
    }

    /// Visits all entries of one key: its row, then its elements, including garbage of earlier versions.
    pub fn key_entries(
        &self,
        generation: Generation,
        name: &[u8],
        visit: &mut VisitEntry<'_>,
    ) -> Result<(), StoreError> {
        let row = self.rows_between(generation, Bound::Included(name), Bound::Included(name), false).scan;
        if visit_all(false, row, visit)? {
            visit_all(true, self.elements_of(generation, name), visit)?;
        }
        Ok(())
    }
}
