//! Reads ahead in the pieces of a bucket. Slots are read in the order in which they were written, and most have small
//! extents, so one request serves many of them.

use super::manifest::{PIECE_BYTES, Piece};
use bytes::Bytes;
use haypile_base::util::locked;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Mutex;

/// So much arrives in about the time that another request would take to begin.
const READ_BYTES: u64 = 512 << 10;
/// Enough for each layer of the slots that several nodes are at.
const KEPT_MAX: usize = 32;

/// Parts of pieces with their offsets, the last used one last.
#[derive(Default)]
pub(super) struct ReadAhead(Mutex<VecDeque<(Piece, u64, Bytes)>>);

impl ReadAhead {
    /// `fetch` gets the range, and what follows up to an offset.
    pub fn read(
        &self,
        piece: Piece,
        range: Range<u64>,
        fetch: impl FnOnce(u64) -> Result<Bytes, String>,
    ) -> Result<Bytes, String> {
        if range.end - range.start >= READ_BYTES {
            return fetch(range.end);
        }
        let has = |(of, from, bytes): &(Piece, u64, Bytes)| {
            *of == piece && *from <= range.start && range.end <= from + bytes.len() as u64
        };
        let known = locked(&self.0).iter().find(|kept| has(kept)).cloned();
        let (_, from, bytes) = match known {
            Some(known) => known,
            None => (piece, range.start, fetch(PIECE_BYTES.min(range.start + READ_BYTES))?),
        };
        let mut kept = locked(&self.0);
        kept.retain(|(of, at, _)| (*of, *at) != (piece, from));
        if kept.len() == KEPT_MAX {
            kept.pop_front();
        }
        kept.push_back((piece, from, bytes.clone()));
        Ok(bytes.slice((range.start - from) as usize..(range.end - from) as usize))
    }
}
