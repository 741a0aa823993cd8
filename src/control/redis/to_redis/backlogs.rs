//! Streams of Redises that have left: they go on where they were if these come again.

use super::stream::Stream;
use std::cell::RefCell;
use std::time::{Duration, Instant};

/// So long the streams of Redises that have left are kept, and so many.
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

    /// The stream with this name, if it can go on from this byte. With how much of it was sent.
    pub fn take(&self, id: &str, number: u64, placed: u64) -> Option<(Stream, u64)> {
        let mut kept = self.0.borrow_mut();
        let at = kept.iter().position(|(_, stream)| stream.id == id && stream.placed == placed)?;
        let sent = kept[at].1.resumes_at(number)?;
        Some((kept.remove(at).1, sent))
    }
}
