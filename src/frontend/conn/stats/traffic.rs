//! While hot keys are recorded: remembers whose keys a reply is about, until its size is known.

use haypile_base::metrics::recording::{Cost, Recorder, Sender, UsedKeys};
use std::collections::BTreeMap;

/// The id of a session, and the number of one of its replies.
pub(crate) type ReplyId = (u64, u64);

pub(crate) struct Awaited {
    pub conn: u64,
    /// Counted together with the reply, so that the shares of the keys are rounded once.
    pub request_bytes: u64,
    pub sender: Sender,
    pub keys: UsedKeys,
}

#[derive(Default)]
pub(crate) struct Traffic {
    /// Bounded like the commands that are under way.
    pub awaited: BTreeMap<ReplyId, Awaited>,
    /// The keys of the commands that the starting EXEC runs.
    pub exec_keys: UsedKeys,
    /// A command that is answered at once is recorded after its reply.
    early: Option<(ReplyId, u64)>,
}

impl Traffic {
    pub fn note_reply(&mut self, id: ReplyId, bytes: u64, recorder: &Recorder) {
        match self.awaited.remove(&id) {
            Some(of) => recorder.note(
                &of.sender,
                &of.keys,
                Cost { bytes: of.request_bytes + bytes, ..Cost::default() },
            ),
            None => self.early = Some((id, bytes)),
        }
    }

    /// A reply that is made in parts has been sent. All earlier ones have been too, so it is the oldest.
    pub fn note_long_reply(&mut self, session: u64, bytes: u64, recorder: &Recorder) {
        if let Some((&id, _)) = self.awaited.range((session, 0)..=(session, u64::MAX)).next() {
            self.note_reply(id, bytes, recorder);
        }
    }

    /// The size of a reply that is there already, or else 0.
    pub fn take_early(&mut self, id: ReplyId) -> u64 {
        self.early.take().filter(|(of, _)| *of == id).map_or(0, |(_, bytes)| bytes)
    }
}
