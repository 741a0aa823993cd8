//! Combines sets whose result may be larger than memory. Their members are sorted, which brings the equal ones together.

use super::{Aggregate, Combination, Members, Source, number_or_zero, sort_by_size};
use crate::types::names;
use crate::types::set::{self, Set};
use crate::types::sorter::Sorter;
use crate::types::zset::builder::few_max;
use haypile_base::error::Stop;
use haypile_storage::store::tx::{KeyRef, Tx};

/// A set that is so many times larger than the result can be is not read. Its members are looked up instead.
const READ_TIMES_MAX: u64 = 32;

type Emit<'e> = dyn FnMut(&[u8], f64) -> Result<(), Stop> + 'e;

/// How many members the result has at most.
fn bound(how: Combination, mut lens: impl Iterator<Item = u64>) -> u64 {
    match how {
        Combination::Union => lens.sum(),
        Combination::Inter => lens.min().unwrap_or(0),
        Combination::Diff => lens.next().unwrap_or(0),
    }
}

pub(super) fn is_large(how: Combination, sources: &[Source<'_>]) -> bool {
    bound(how, sources.iter().map(|source| source.len)) > few_max()
}

/// Stores a combination of plain sets, and returns its size. None if it is small for certain, and nothing was done.
pub(in crate::command) fn store_sets<'k>(
    tx: &mut Tx<'_>,
    sets: &mut Vec<Option<Set<'k>>>,
    how: Combination,
    (to, raw): (KeyRef<'k>, bool),
) -> Result<Option<u64>, Stop> {
    let lens = sets.iter().map(|set| set.as_ref().map_or(Ok(0), Set::len)).collect::<Result<Vec<_>, _>>()?;
    if bound(how, lens.iter().copied()) <= few_max() {
        return Ok(None);
    }
    let source = |(set, len): (Option<_>, _)| Source {
        members: set.map_or(Members::None, Members::Plain),
        len,
        weight: 1.0,
    };
    let (sources, mut result) = (sets.drain(..).zip(lens).map(source).collect(), set::Builder::new(tx, to));
    combine(tx, sources, how, Aggregate::Sum, &mut |member, _| result.add(member))?;
    result.finish(tx, raw).map(Some)
}

/// Emits the members of the result in the order of their elements.
pub(super) fn combine(
    tx: &mut Tx<'_>,
    mut sources: Vec<Source<'_>>,
    how: Combination,
    aggregate: Aggregate,
    emit: &mut Emit<'_>,
) -> Result<(), Stop> {
    if how != Combination::Diff {
        sort_by_size(&mut sources);
    }
    let read_max = bound(how, sources.iter().map(|source| source.len)).saturating_mul(READ_TIMES_MAX);
    let mut sorter = Sorter::new(tx);
    for (at, source) in sources.iter().enumerate().filter(|(_, source)| source.len <= read_max) {
        source.members.visit(tx, &mut |member, score| {
            let value = [(at as u64).to_le_bytes(), score.to_le_bytes()];
            sorter.push(&names::sub(member), value.as_flattened()).map(|()| true)
        })?;
    }
    let mut group =
        Group { sources: &sources, how, aggregate, read_max, sub: Vec::new(), scores: Vec::new() };
    sorter.finish(&mut |sub, value| {
        if group.sub != sub {
            group.end(tx, emit)?;
            sub.clone_into(&mut group.sub);
        }
        let (&[at, score], []) = value.as_chunks() else { unreachable!("it is as it was pushed") };
        group.scores.push((u64::from_le_bytes(at) as usize, f64::from_le_bytes(score)));
        Ok(())
    })?;
    group.end(tx, emit)
}

/// One member, and its scores in the sources that were read, by their ascending indexes.
struct Group<'g, 'k> {
    sources: &'g [Source<'k>],
    how: Combination,
    aggregate: Aggregate,
    read_max: u64,
    sub: Vec<u8>,
    scores: Vec<(usize, f64)>,
}

impl Group<'_, '_> {
    fn end(&mut self, tx: &mut Tx<'_>, emit: &mut Emit<'_>) -> Result<(), Stop> {
        if !self.scores.is_empty()
            && let Some(score) = self.score(tx)?
        {
            emit(names::name_of(&self.sub)?, score)?;
        }
        self.scores.clear();
        Ok(())
    }

    /// None if the member is not in the result.
    fn score(&self, tx: &mut Tx<'_>) -> Result<Option<f64>, Stop> {
        let (member, aggregate) = (names::name_of(&self.sub)?, self.aggregate);
        let weighted = |(at, score): &(usize, f64)| aggregate.weighted(self.sources[*at].weight, *score);
        let mut unread = self.sources.iter().enumerate().filter(|(_, source)| source.len > self.read_max);
        match (self.how, &self.scores[..]) {
            (Combination::Union, all) => Ok(all
                .iter()
                .map(|of| number_or_zero(weighted(of)))
                .reduce(|sum, next| aggregate.of(sum, next))),
            (Combination::Diff, [(0, score)]) => {
                for (_, source) in unread {
                    if source.members.score(tx, member)?.is_some() {
                        return Ok(None);
                    }
                }
                Ok(Some(*score))
            }
            // The sets that were not read are the largest, and so come last.
            (Combination::Inter, [first, rest @ ..])
                if self.scores.len() + unread.clone().count() == self.sources.len() =>
            {
                let sum = rest
                    .iter()
                    .fold(number_or_zero(weighted(first)), |sum, of| aggregate.of(sum, weighted(of)));
                unread.try_fold(Some(sum), |sum, (at, source)| {
                    let Some(sum) = sum else { return Ok(None) };
                    Ok(source
                        .members
                        .score(tx, member)?
                        .map(|score| aggregate.of(sum, weighted(&(at, score)))))
                })
            }
            _ => Ok(None),
        }
    }
}
