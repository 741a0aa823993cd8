//! A command's scans of elements, which see its own writes.

use super::gaps::after;
use super::own::OwnElements;
use super::{Sub, Subs, Visit, overlaid};
use haypile_base::error::Stop;
use std::cell::Cell;

/// Stepping over fewer deleted elements costs less than a new scan behind them.
const GAP_MIN_DELETIONS: usize = 16;

/// Scans a range of the stored elements.
type Below<'b> = dyn FnMut(&Subs, &mut Visit<'_>) -> Result<(), Stop> + 'b;

/// Visits the stored elements of a range, with the command's changes laid over them.
#[inline]
pub(super) fn with_own(
    own: &mut OwnElements,
    life: usize,
    subs: &Subs,
    below: &mut Below<'_>,
    visit: &mut Visit<'_>,
) -> Result<(), Stop> {
    match own.are_few() {
        true => merge(own.range(life, &subs.from, &subs.to), subs, below, visit),
        false => scan_around_gaps(own, life, subs, below, visit),
    }
}

/// `own` are the command's changes in the range.
fn merge<'o>(
    own: impl DoubleEndedIterator<Item = (&'o [u8], Option<&'o [u8]>)>,
    subs: &Subs,
    below: &mut Below<'_>,
    visit: &mut Visit<'_>,
) -> Result<(), Stop> {
    let mut own = own.peekable();
    match (own.peek(), subs.backward) {
        (None, _) => below(subs, visit),
        (_, true) => overlaid(own.rev(), true, |visit| below(subs, visit), visit),
        (_, false) => overlaid(own, false, |visit| below(subs, visit), visit),
    }
}

/// As `merge`, but skips the gaps that earlier scans have found, and notes those that this one finds.
fn scan_around_gaps(
    own: &mut OwnElements,
    life: usize,
    subs: &Subs,
    below: &mut Below<'_>,
    visit: &mut Visit<'_>,
) -> Result<(), Stop> {
    // What lies between two elements that are visited in turn. None stands for that end of the range.
    let between = |first: Option<&[u8]>, second: Option<&[u8]>| {
        let (low, high) = if subs.backward { (second, first) } else { (first, second) };
        (low.map_or_else(|| subs.from.clone(), after), Sub::from_slice(high.unwrap_or(&subs.to)))
    };
    let (skipped, mut found) = (Cell::new(0), Vec::new());
    let (mut rest, mut last, mut goes_on) = (subs.clone(), None::<Sub>, true);
    while goes_on && rest.from < rest.to {
        let part = own.gaps.take_until_gap(life, &mut rest);
        if part.from < part.to {
            let changes = own.range(life, &part.from, &part.to);
            let changes =
                changes.inspect(|(_, value)| skipped.set(skipped.get() + usize::from(value.is_none())));
            merge(changes, &part, below, &mut |sub, value| {
                if skipped.take() >= GAP_MIN_DELETIONS {
                    found.push(between(last.as_deref(), Some(sub)));
                }
                last = Some(Sub::from_slice(sub));
                goes_on = visit(sub, value)?;
                Ok(goes_on)
            })?;
        }
        // Two gaps in a row become one.
        skipped.set(skipped.get() + GAP_MIN_DELETIONS / 2);
    }
    if goes_on && skipped.get() >= GAP_MIN_DELETIONS {
        found.push(between(last.as_deref(), None));
    }
    found.into_iter().for_each(|(from, to)| own.gaps.add(life, from, to));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::row::Version;
    use crate::store::tx::Tx;
    use crate::store::tx::testing::{Memory, scope};
    use bytes::Bytes;
    use std::collections::BTreeSet;

    const VERSION: Version = Version(1);

    fn change(tx: &mut Tx<'_>, model: &mut BTreeSet<u8>, numbers: impl Iterator<Item = u8>, adds: bool) {
        for number in numbers {
            tx.put_element(tx.key(b"k"), VERSION, &[1, number], adds.then(Bytes::new));
            if adds {
                model.insert(number)
            } else {
                model.remove(&number)
            };
        }
    }

    fn compare(tx: &mut Tx<'_>, model: &BTreeSet<u8>, random: &mut fastrand::Rng) -> Result<(), Stop> {
        let (from, backward, most) = (random.u8(..), random.bool(), random.usize(1..30));
        let (to, mut seen) = (random.u8(from..), Vec::new());
        let subs = Subs { backward, ..Subs::new(&[1, from], &[1, to]) };
        tx.scan(tx.key(b"k"), VERSION, &subs, &mut |sub, _| {
            seen.push(sub[1]);
            Ok(seen.len() < most)
        })?;
        let mut expected: Vec<_> = model.range(from..to).copied().collect();
        if backward {
            expected.reverse();
        }
        expected.truncate(most);
        assert_eq!(seen, expected, "{subs:?}");
        Ok(())
    }

    #[test]
    fn scans_see_what_is_added_to_a_gap_and_what_a_rollback_brings_back() {
        let (mut memory, mut model) = (Memory::default(), BTreeSet::new());
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..200 {
            let (ran, _) = memory.run(scope(), |tx| {
                for _ in 0..40 {
                    let (savepoint, before) = (tx.savepoint(), model.clone());
                    let (first, adds) = (random.u8(..), random.bool());
                    let numbers = (first..=u8::MAX).step_by(if adds { random.usize(1..20) } else { 1 });
                    change(tx, &mut model, numbers.take(random.usize(1..60)), adds);
                    (0..5).try_for_each(|_| compare(tx, &model, &mut random))?;
                    if random.u8(..4) == 0 {
                        tx.undo_to(savepoint);
                        model = before;
                    } else {
                        tx.keep(savepoint);
                    }
                }
                Ok(())
            });
            ran.unwrap();
        }
    }
}
