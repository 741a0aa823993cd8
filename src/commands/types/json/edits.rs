//! The changes that a command makes to a document, as replacements of ranges of its text.

use super::search::Match;
use super::text::{self, Type};
use haypile_base::error::ClientError;
use haypile_base::limits::JSON_DEPTH_MAX;
use std::collections::HashMap;
use std::ops::Range;

pub const TOO_LARGE: ClientError =
    ClientError::fixed("ERR JSON document exceeds maximum allowed size (proto-max-bulk-len)");

#[derive(Debug)]
pub struct Edit {
    pub range: Range<usize>,
    pub text: Vec<u8>,
}

/// All ranges are those of the unchanged text. An edit within the range of another one has no effect.
pub struct Edits<'t> {
    text: &'t [u8],
    edits: Vec<Edit>,
    /// Members and elements, without their commas.
    removed: Vec<Range<usize>>,
    /// How many more bytes may be put in. A short value in many places could otherwise fill the memory.
    bytes_left: u64,
}

/// Checks that a value may stand within so many arrays and objects.
pub fn fits_at(depth: usize, value: &[u8]) -> Result<(), ClientError> {
    fits_within(depth + text::depth(value))
}

pub fn fits_within(depth: usize) -> Result<(), ClientError> {
    if depth <= JSON_DEPTH_MAX { Ok(()) } else { Err(ClientError::fixed("ERR recursion limit exceeded")) }
}

/// The matches that lie within no other one, each once, in the order of the text.
pub fn outermost(mut matches: Vec<Match>) -> Vec<Match> {
    matches.sort_unstable_by_key(|found| found.start);
    matches.dedup_by(|next, kept| next.start < kept.end);
    matches
}

impl<'t> Edits<'t> {
    pub(super) fn new(text: &'t [u8], max_bytes: u64) -> Edits<'t> {
        Edits { text, edits: Vec::new(), removed: Vec::new(), bytes_left: max_bytes }
    }

    pub fn is_empty(&self) -> bool {
        self.edits.is_empty() && self.removed.is_empty()
    }

    pub fn replace(&mut self, range: Range<usize>, parts: &[&[u8]]) -> Result<(), ClientError> {
        let len: usize = parts.iter().map(|part| part.len()).sum();
        self.bytes_left = self.bytes_left.checked_sub(len as u64).ok_or(TOO_LARGE)?;
        self.edits.push(Edit { range, text: parts.concat() });
        Ok(())
    }

    /// Removes neighbouring members or elements.
    pub fn remove(&mut self, children: Range<usize>) {
        self.removed.push(children);
    }

    /// Adds members or elements, given with the commas between them, at the end of an object or array.
    pub fn append(&mut self, to: &Match, children: &[u8]) -> Result<(), ClientError> {
        let comma: &[u8] = if to.end - to.start > 2 { b"," } else { b"" };
        self.replace(to.end - 1..to.end - 1, &[comma, children])
    }

    /// Applies a merge patch (RFC 7396) to the value in this range.
    pub fn merge(&mut self, target: Range<usize>, patch: &[u8]) -> Result<(), ClientError> {
        let text = self.text;
        if Type::of(patch) != Type::Object || Type::of(&text[target.clone()]) != Type::Object {
            return self.replace(target, &[&without_nulls(patch)]);
        }
        let members = || text::children(patch, 0).map(|child| (child.name(patch), child.value(patch)));
        let (mut new, mut has_members) = (members().collect::<HashMap<_, _>>(), false);
        for child in text::children(text, target.start) {
            let value = new.remove(child.name(text));
            match value {
                None => {}
                Some(b"null") => self.remove(child.name_start..text::end_of(text, child.start)),
                Some(value) => self.merge(child.start..text::end_of(text, child.start), value)?,
            }
            has_members |= value != Some(b"null");
        }
        let mut added = Vec::new();
        for (name, value) in members().filter(|(name, value)| new.contains_key(name) && value != b"null") {
            added.extend((has_members || !added.is_empty()).then_some(b','));
            added.extend_from_slice(&[name, b":", &without_nulls(value)].concat());
        }
        if added.is_empty() { Ok(()) } else { self.replace(target.end - 1..target.end - 1, &[&added]) }
    }

    /// The edits in the order of the text. None of them overlap.
    pub(super) fn sorted(mut self) -> Vec<Edit> {
        self.removed.sort_unstable_by_key(|range| range.start);
        // Neighbours go together, so that one comma goes with them: the one behind them, or else the one before.
        self.removed.dedup_by(|next, kept| {
            let is_joined =
                next.start < kept.end || (next.start == kept.end + 1 && self.text[kept.end] == b',');
            if is_joined {
                kept.end = kept.end.max(next.end);
            }
            is_joined
        });
        for Range { start, end } in self.removed {
            let range = match (self.text[start - 1], self.text[end]) {
                (_, b',') => start..end + 1,
                (b',', _) => start - 1..end,
                _ => start..end,
            };
            self.edits.push(Edit { range, text: Vec::new() });
        }
        self.edits.sort_by_key(|edit| (edit.range.start, edit.range.end));
        self.edits.dedup_by(|next, kept| next.range.start < kept.range.end);
        self.edits
    }
}

/// What a merge patch makes of a value that is no object.
fn without_nulls(patch: &[u8]) -> Vec<u8> {
    if Type::of(patch) != Type::Object {
        return patch.to_vec();
    }
    let kept = text::children(patch, 0).filter(|child| Type::of(&patch[child.start..]) != Type::Null);
    let members = kept.map(|child| [child.name(patch), b":", &without_nulls(child.value(patch))].concat());
    [b"{", &members.collect::<Vec<_>>().join(&b',')[..], b"}"].concat()
}
