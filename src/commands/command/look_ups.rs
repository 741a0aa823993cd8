//! Looks up the members of one set in others.

use foldhash::HashMap;
use haypile_base::error::Stop;
use haypile_storage::store::tx::Tx;

/// Where each of these distinct members stands. Hashing one counts as half a step.
pub(super) fn indexes_of<'m>(
    tx: &mut Tx<'_>,
    members: impl ExactSizeIterator<Item = &'m [u8]>,
) -> Result<HashMap<&'m [u8], usize>, Stop> {
    tx.spend(u32::try_from(members.len() / 2).unwrap_or(u32::MAX))?;
    Ok(members.zip(0..).collect())
}

/// Whether reading all of a collection costs less than looking up so many members in it.
pub(super) fn is_better_read(len: u64, look_ups: usize) -> bool {
    const READS_PER_LOOK_UP: u64 = 8;
    len <= look_ups as u64 * READS_PER_LOOK_UP
}

/// Collects up to `limit` matches from a scan. `batch` is given a cursor and how many members to try, more each time, and
/// returns its matches and the next cursor.
pub(super) fn in_batches<T>(
    limit: u64,
    mut batch: impl FnMut(u64, u64) -> Result<(Vec<T>, u64), Stop>,
) -> Result<Vec<T>, Stop> {
    let (mut matches, mut cursor, mut count) = (Vec::new(), 0, limit);
    loop {
        let (found, next) = batch(cursor, count)?;
        matches.extend(found);
        if next == 0 || matches.len() as u64 >= limit {
            matches.truncate(usize::try_from(limit).unwrap_or(usize::MAX));
            return Ok(matches);
        }
        (cursor, count) = (next, count.saturating_mul(8));
    }
}
