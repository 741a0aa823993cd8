//! Finds the generations that have entries in the files.

use super::View;
use crate::store::StoreError;
use crate::store::key::{Family, Generation, prefix, split_row_key};
use crate::store::operand::key_behind_voids;

/// Known generations that follow each other cost one seek together.
pub(super) fn unknown(
    view: &View<'_>,
    is_known: impl Fn(Generation) -> bool,
) -> Result<Vec<Generation>, StoreError> {
    let unknown_from = |mut generation: Generation| {
        while is_known(generation) {
            generation = generation.next();
        }
        generation
    };
    let mut found = Vec::new();
    for family in view.db.existing(Family::OF_SLOTS) {
        let mut iter = view.db.raw_iterator_cf_opt(view.db.family(family), view.options());
        iter.seek(prefix(unknown_from(Generation::FIRST)));
        while let Some((generation, _)) = key_behind_voids(&mut iter).and_then(split_row_key) {
            found.extend((!is_known(generation)).then_some(generation));
            iter.seek(prefix(unknown_from(generation.next())));
        }
        iter.status().map_err(StoreError::of("looking for generations"))?;
    }
    found.sort_unstable();
    found.dedup();
    Ok(found)
}
