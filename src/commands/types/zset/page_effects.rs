//! Hides pages from the readers of the log, such as change capture and Redis replicas.
//!
//! A page does not say which of its members are new, or which it has lost. So the log has an effect for each of these too.
//! From them, this file makes the effects that the same change has on a set without pages.

use super::pages::pending_in;
use super::place::{self, Entries, Entry};
use crate::types::names;
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_storage::store::effects::{Operation, Origin};
use haypile_storage::store::row::{Body, Extra, LOG_ONLY_TAG, PAGE_TAG, Row, Version};
use haypile_storage::store::tx::{Change, Effect, Sub, sub_of};
use std::collections::HashSet;

/// The sub of the effect that says whether the set now has a member with this score.
pub(super) fn log_only_sub(entry: &Entry<'_>) -> Sub {
    sub_of(LOG_ONLY_TAG, entry.score, entry.member)
}

/// The subs to delete in the log for the members of a page that is replaced by another node's.
pub fn log_only_subs(page: &[u8]) -> Result<Vec<Sub>, Stop> {
    Ok(Entries::all(page)?.iter().map(log_only_sub).collect())
}

/// The members that are in a row's index of pages, and in no page yet, as if they were one more page of this version.
pub fn pending_page(row: &Row) -> Result<Option<(Version, Bytes)>, Stop> {
    let entries = pending_in(row)?;
    Ok(row.version().filter(|_| !entries.is_empty()).map(|version| (version, place::packed(&entries))))
}

/// The row as it is without pages.
pub fn row_without_pages(mut row: Row) -> Row {
    if row.has_pages()
        && let Body::Elements { extra, .. } = &mut row.body
    {
        *extra = Extra::None;
    }
    row
}

/// The subs and values of the elements that a page stands for.
pub fn elements_of_page(page: &[u8]) -> Result<Vec<(Sub, Bytes)>, Stop> {
    Ok(Entries::all(page)?.iter().flat_map(elements_of).collect())
}

/// A member's element by name, and that by score.
fn elements_of(entry: &Entry<'_>) -> [(Sub, Bytes); 2] {
    [(names::sub(entry.member), Bytes::copy_from_slice(&entry.score)), (entry.sub(), Bytes::new())]
}

fn is_of_pages(change: &Change) -> bool {
    match change {
        Change::Put(row) => row.has_pages(),
        Change::Element { sub, .. } => sub.first() == Some(&PAGE_TAG),
        Change::Delete => false,
    }
}

/// The operations of a record as they are without pages, except for those on counted buckets.
pub fn without_pages(origin: Origin, operations: Vec<Operation>) -> Result<Vec<Operation>, Stop> {
    // A member that gets another score keeps its element by name.
    let mut added = HashSet::new();
    for operation in &operations {
        if let Operation::Effect(Effect { table, name, change, .. }) = operation
            && let Change::Element { version, sub, value: Some(_) } = change
            && sub.first() == Some(&LOG_ONLY_TAG)
        {
            added.insert((*table, name.clone(), *version, names::sub(Entry::of_sub(sub)?.member)));
        }
    }
    let mut all = Vec::with_capacity(operations.len());
    for operation in operations {
        let effect = match operation {
            Operation::Effect(effect) => effect,
            // The bytes of a page or of the index are dropped below, so it does not matter that they are a patch.
            Operation::Patch(effect) if is_of_pages(&effect.change) => effect,
            other => {
                all.push(other);
                continue;
            }
        };
        let Effect { table, slot, name, change, existed } = effect;
        let mut push =
            |change| all.push(Operation::Effect(Effect { table, slot, name: name.clone(), change, existed }));
        match change {
            Change::Put(row) => {
                if origin == Origin::COPY
                    && let Some((version, page)) = pending_page(&row)?
                {
                    for (sub, stored) in elements_of_page(&page)? {
                        push(Change::Element { version, sub, value: Some(stored) });
                    }
                }
                push(Change::Put(row_without_pages(row)));
            }
            Change::Element { version, sub, value } if sub.first() == Some(&LOG_ONLY_TAG) => {
                for (sub, stored) in elements_of(&Entry::of_sub(&sub)?) {
                    if value.is_some() || !added.contains(&(table, name.clone(), version, sub.clone())) {
                        push(Change::Element { version, sub, value: value.is_some().then_some(stored) });
                    }
                }
            }
            Change::Element { version, sub, value } if sub.first() == Some(&PAGE_TAG) => {
                // A key that is copied from another node comes as it is stored there.
                let page = value.filter(|_| origin == Origin::COPY);
                for (sub, stored) in page.map_or(Ok(Vec::new()), |page| elements_of_page(&page))? {
                    push(Change::Element { version, sub, value: Some(stored) });
                }
            }
            other => push(other),
        }
    }
    Ok(all)
}
