//! A command's scans of elements, which see its own writes.

use super::gaps::after;
use super::own::OwnElements;
use super::{KeyRef, Sub, Subs, Tx, Visit, overlaid};
use crate::store::row::Version;
use haypile_base::error::Stop;
use std::cell::Cell;

/// A scanned element counts as one more step for each this many bytes, so that a turn is not spent on copying
/// values.
const STEP_BYTES: usize = 4096;
/// A scanned element whose value is at most this long counts as half a step.
const HALF_STEP_BYTES: usize = 256;
/// Stepping over fewer deleted elements costs less than a new scan behind them.
const GAP_MIN_DELETIONS: usize = 16;

/// Scans a range of the stored elements.
type Below<'b> = dyn FnMut(&Subs, &mut Visit<'_>) -> Result<(), Stop> + 'b;

impl Tx<'_> {
    /// Visits elements of a version in the order of their subs, including the command's own writes. Each counts
    /// as a step, a short one as half a step, a long one as several.
    pub fn scan(
        &mut self,
        key: KeyRef<'_>,
        version: Version,
        subs: &Subs,
        visit: &mut Visit<'_>,
    ) -> Result<(), Stop> {
        let life = self.changes.life(key, version);
        let stored = self.stored(key);
        let is_new = stored.is_none() || life.is_some_and(|life| self.changes.lives[life].is_new);
        let key = stored.unwrap_or(key);
        let (steps, steps_max) = (&mut self.steps, self.scope.steps_max);
        let mut has_half_left = false;
        let mut counted = |sub: &[u8], value: &[u8]| {
            let is_short = value.len() <= HALF_STEP_BYTES;
            if !(is_short && has_half_left) {
                *steps = steps.saturating_add(1 + (value.len() / STEP_BYTES) as u32);
            }
            has_half_left = is_short && !has_half_left;
            if *steps > steps_max { Err(Stop::Long) } else { visit(sub, value) }
        };
        let Some(life) = life.filter(|_| subs.from < subs.to) else {
            return if is_new { Ok(()) } else { self.source.scan(key, version, subs, &mut counted) };
        };
        let source = &mut self.source;
        let mut below = |subs: &Subs, visit: &mut Visit<'_>| match is_new {
            true => Ok(()),
            false => source.scan(key, version, subs, visit),
        };
        let own = &mut self.changes.elements;
        match own.are_few() {
            true => merge(own.range(life, &subs.from, &subs.to), subs, &mut below, &mut counted),
            false => scan_around_gaps(own, life, subs, &mut below, &mut counted),
        }
    }
}

/// Visits the stored elements of a range, with the command's changes in that range laid over them.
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
