//! The streams of Redis replicas that have disconnected, kept so that they can resume with a partial sync.

use super::stream::Stream;
use std::cell::RefCell;
use std::time::{Duration, Instant};

/// How long these streams are kept. `KEPT_MAX` is how many.
const KEPT_FOR: Duration = Duration::from_secs(3600);
const KEPT_MAX: usize = 8;

#[derive(Default)]
pub struct Backlogs(RefCell<Vec<(Instant, Stream)>>);

impl Backlogs {
    pub fn keep(&self, stream: Stream) {
        let mut kept = self.0.borrow_mut();
        kept.retain(|(since, _)| since.elapsed() < KEPT_FOR);
        if kept.len() >= KEPT_MAX {
            kept.remove(0);
        }
        kept.push((Instant::now(), stream));
    }

    pub(super) fn has(&self, id: &str) -> bool {
        self.0.borrow().iter().any(|(_, stream)| stream.id == id)
    }

    /// Takes the stream with this id, if it can resume at this byte. Also returns how much of it was sent.
    pub fn take(&self, id: &str, number: u64, placed: u64) -> Option<(Stream, u64)> {
        let mut kept = self.0.borrow_mut();
        let at = kept.iter().position(|(_, stream)| stream.id == id && stream.placed == placed)?;
        let sent = kept[at].1.resumes_at(number)?;
        Some((kept.remove(at).1, sent))
    }
}
