//! Assembles records from frames. A group of frames becomes one record when its last frame, marked END, is
//! read. A group without an END is not a record.

use super::frame::{Frame, GroupPosition, Touches, Txn};
use super::segment::{Begun, SegmentHeader};
use super::{Lsn, Record};
use rustc_hash::FxHashMap;

/// The frames of an open group so far.
#[derive(Default)]
struct Started {
    touches: Touches,
    body: Vec<u8>,
}

/// The open groups, and the record that was completed last.
#[derive(Default)]
pub(crate) struct Assembler {
    /// A group that ends before this LSN may have begun before the first frame that was fed: it is skipped.
    complete_from: Lsn,
    open: FxHashMap<Lsn, Started>,
    lsn: Lsn,
    first: Lsn,
    term: u64,
    time_ms: u64,
    touches: Touches,
    txn: Option<Txn>,
    body: Vec<u8>,
}

impl Assembler {
    /// From `complete_from` on, it is an error if a record's first frame was not fed.
    pub fn new(complete_from: Lsn) -> Assembler {
        Assembler { complete_from, ..Assembler::default() }
    }

    /// The following frames are of this segment. Groups that were not open for its writer will never get an END.
    pub fn begin_segment(&mut self, header: &SegmentHeader) {
        self.term = header.term;
        match header.begun {
            Begun::Rolled => self.open.retain(|first, _| *first >= header.open_from),
            Begun::Fresh | Begun::Restarted | Begun::Cut | Begun::Ahead => self.open.clear(),
        }
    }

    /// Frames are missing, which any open group may lack. Returns whether there was one.
    pub fn abandon_groups(&mut self) -> bool {
        !std::mem::take(&mut self.open).is_empty()
    }

    pub fn has_open_groups(&self) -> bool {
        !self.open.is_empty()
    }

    /// Takes the next frame. Returns whether it completes a record; the error says what is inconsistent.
    pub fn feed(&mut self, frame: Frame<'_>) -> Result<bool, String> {
        let lsn = frame.header.lsn;
        match frame.position {
            GroupPosition::Cont(group) => {
                if group == lsn {
                    self.open.insert(group, Started::default());
                }
                if let Some(started) = self.open.get_mut(&group) {
                    started.touches.extend_from_slice(&frame.touches);
                    started.body.extend_from_slice(frame.body);
                }
                return Ok(false);
            }
            GroupPosition::End(group) => match self.open.remove(&group) {
                Some(mut started) => {
                    started.touches.extend_from_slice(&frame.touches);
                    started.body.extend_from_slice(frame.body);
                    self.first = group;
                    self.touches = started.touches;
                    self.body = started.body;
                }
                None if lsn < self.complete_from => return Ok(false),
                None => {
                    return Err(format!("LSN {} ends a group whose start {} is not there", lsn.0, group.0));
                }
            },
            GroupPosition::Alone => {
                self.first = lsn;
                self.touches = frame.touches;
                self.body.clear();
                self.body.extend_from_slice(frame.body);
            }
        }
        self.lsn = lsn;
        self.time_ms = frame.header.time_ms;
        self.txn = frame.txn;
        Ok(true)
    }

    /// The record that the last `feed` completed.
    pub fn record(&self) -> Record<'_> {
        Record {
            lsn: self.lsn,
            first: self.first,
            term: self.term,
            time_ms: self.time_ms,
            touches: &self.touches,
            txn: self.txn.as_ref(),
            body: &self.body,
        }
    }
}
