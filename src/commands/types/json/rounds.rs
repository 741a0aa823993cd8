//! Changes matches that lie within each other, or that a path names several times.
//!
//! Redis changes one match after the other, and finds each again by its names and indexes. Edits of a text must
//! not overlap, so this takes rounds: each changes matches that lie apart, and finds the others in the new text.

use super::edits::{Edits, TOO_LARGE};
use super::search::{Match, VALUE_BYTES};
use super::text::{self, Child, Type};
use super::{Document, edited};
use haypile_base::error::{ClientError, Stop};
use haypile_storage::store::tx::Tx;
use std::cmp::Reverse;
use std::collections::HashMap;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Order {
    OuterFirst,
    /// For changes that move the elements of an array.
    InnerFirst,
}

/// A match, and its place among those of the path.
pub type Numbered = (usize, Match);

impl Document<'_> {
    /// Calls `change` with each match, where it is by then, and its value. A match that is gone is left out.
    pub fn change(
        &self,
        tx: &mut Tx<'_>,
        matches: Vec<Numbered>,
        order: Order,
        mut change: impl FnMut(&mut Edits<'_>, &Numbered, &[u8]) -> Result<(), ClientError>,
    ) -> Result<Edits<'_>, Stop> {
        let (mut edits, (mut now, mut later)) = (self.edits(tx), split(matches, order));
        if later.is_empty() {
            now.iter().try_for_each(|one| change(&mut edits, one, self.value(&one.1)))?;
            return Ok(edits);
        }
        let (mut text, max_bytes) = (self.text.to_vec(), tx.scope.value_max_bytes);
        while !now.is_empty() {
            self.budget.spend(tx, text.len() + later.len() * VALUE_BYTES)?;
            let mut round = Edits::new(&text, max_bytes);
            now.iter().try_for_each(|one| change(&mut round, one, &text[one.1.start..one.1.end]))?;
            let new = edited(&text, 0..text.len(), &round.sorted());
            if new.len() as u64 > max_bytes {
                return Err(TOO_LARGE.into());
            }
            (now, later) = split(self.find_again(tx, &text, &new, &later)?, order);
            text = new;
        }
        if text[..] != self.text[..] {
            // The root is no match here, so its last bracket stays, and the edit begins within the text.
            let end =
                self.text.iter().rev().zip(text.iter().rev()).take_while(|(old, new)| old == new).count();
            let (old, new) = (&self.text[..self.text.len() - end], &text[..text.len() - end]);
            let start = old.iter().zip(new).take_while(|(old, new)| old == new).count();
            edits.replace(start..old.len(), &[&new[start..]])?;
        }
        Ok(edits)
    }

    /// The values in `new` that have the same names and indexes as the matches in `old`, which must be in the
    /// order of that text.
    pub fn find_again(
        &self,
        tx: &mut Tx<'_>,
        old: &[u8],
        new: &[u8],
        matches: &[Numbered],
    ) -> Result<Vec<Numbered>, Stop> {
        let (mut found, mut open) = (Vec::new(), vec![(0, Child { name_start: 0, start: 0 }, matches)]);
        while let Some((old_start, Child { name_start, start }, matches)) = open.pop() {
            let end = text::end_of(new, start);
            self.budget.spend(tx, end - start + VALUE_BYTES)?;
            let (here, mut within) =
                matches.split_at(matches.partition_point(|(_, one)| one.start == old_start));
            found.extend(
                here.iter().map(|(at, one)| (*at, Match { name_start, start, end, depth: one.depth })),
            );
            let kind = Type::of(&old[old_start..]);
            if within.is_empty() || kind != Type::of(&new[start..]) {
                continue;
            }
            self.budget.spend(tx, text::end_of(old, old_start) - old_start)?;
            let mut children = text::children(new, start);
            let members: HashMap<_, _> = match kind {
                Type::Object => children.by_ref().map(|child| (child.name(new), child)).collect(),
                _ => HashMap::new(),
            };
            for child in text::children(old, old_start) {
                let same = if kind == Type::Object {
                    members.get(child.name(old)).copied()
                } else {
                    children.next()
                };
                let (end, inner) = (text::end_of(old, child.start), within);
                let (inner, after) = inner.split_at(inner.partition_point(|(_, one)| one.start < end));
                open.extend(same.filter(|_| !inner.is_empty()).map(|same| (child.start, same, inner)));
                within = after;
            }
        }
        Ok(found)
    }

    /// The number of the match that Redis changes last if it takes the inner ones first: it sorts names upwards,
    /// then indexes and names that are numbers downwards, and an array after all that is within it.
    pub fn last_of_inner_first(&self, matches: &[Numbered]) -> Option<usize> {
        let (text, mut start, mut sorted) = (&self.text[..], 0, matches.to_vec());
        sorted.sort_by_key(|(_, one)| one.start);
        let mut within = &sorted[..];
        while within.len() > 1 && within[0].1.start != start {
            let with_matches = text::children(text, start).enumerate().filter_map(|(index, child)| {
                let before = |limit| within.partition_point(|(_, one)| one.start < limit);
                let inner = &within[before(child.start)..before(text::end_of(text, child.start))];
                let name = text::unquoted(child.name(text));
                let number = match child.name_start == child.start {
                    true => Some(index),
                    false => String::from_utf8_lossy(&name).parse().ok(),
                };
                (!inner.is_empty()).then_some(((number.map(Reverse), name), child.start, inner))
            });
            (_, start, within) = with_matches.max_by(|one, other| one.0.cmp(&other.0))?;
        }
        within.chunk_by(|one, other| one.1.start == other.1.start).next()?.last().map(|(at, _)| *at)
    }
}

/// The matches for this round and those for later ones, both in the order of the text.
fn split(mut matches: Vec<Numbered>, order: Order) -> (Vec<Numbered>, Vec<Numbered>) {
    matches.sort_unstable_by_key(|(at, one)| (one.start, *at));
    let (mut now, mut later) = (Vec::<Numbered>::new(), Vec::new());
    let mut values = matches.chunk_by(|one, other| one.1.start == other.1.start).peekable();
    while let Some(same) = values.next() {
        let is_due = match order {
            Order::OuterFirst => now.last().is_none_or(|before| before.1.end <= same[0].1.start),
            Order::InnerFirst => values.peek().is_none_or(|next| same[0].1.end <= next[0].1.start),
        };
        let (due, others) = same.split_at(usize::from(is_due));
        now.extend_from_slice(due);
        later.extend_from_slice(others);
    }
    (now, later)
}
