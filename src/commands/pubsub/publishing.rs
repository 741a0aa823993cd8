//! The way of messages that concern several cores.
//!
//! A core gathers what it publishes in a turn and sends it, as one `Batch`, to the first core. That one passes
//! it on to every core that has subscribers. Lanes keep their order, so all cores deliver all batches in the
//! order of the first core. Each core tells the publisher how many receivers it had.

use haypile_base::keyevent::Publication;
use haypile_base::slot::{CoreId, ShardId};
use haypile_storage::binlog::Lsn;
use rustc_hash::FxHashMap;
use std::collections::VecDeque;
use std::sync::Arc;

/// What one core has published in one turn.
#[derive(Clone, Debug)]
pub struct Batch {
    pub from: CoreId,
    /// The publisher's number for it.
    pub number: u64,
    pub messages: Arc<[Publication]>,
}

/// From core to core.
#[derive(Clone, Debug)]
pub enum Message {
    /// To the first core.
    Order(Batch),
    /// From the first core to those with subscribers.
    Deliver(Batch),
    /// To the publisher.
    Delivered(Delivered),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivered {
    pub number: u64,
    /// By message: the receivers on the core that tells.
    pub receivers: Vec<u32>,
    /// From the first core: how many cores will tell, itself included.
    pub cores: Option<usize>,
}

/// A message that this core is about to publish.
pub struct QueuedMessage<T> {
    pub message: Publication,
    /// Who wants to know when it has arrived, and how many receivers it had.
    pub asker: Option<T>,
    /// The log position that it depends on.
    pub wait: Option<(ShardId, Lsn)>,
    /// Its sender waits for no log. So it may overtake what others have sent and what still waits for one.
    pub overtakes: bool,
}

/// What this core has published, until it has arrived.
pub struct Publishing<T> {
    /// Those of this turn.
    queued: VecDeque<QueuedMessage<T>>,
    /// Those that wait for a log, or follow one that does.
    held: VecDeque<QueuedMessage<T>>,
    under_way: FxHashMap<u64, UnderWay<T>>,
    last_number: u64,
}

struct UnderWay<T> {
    requesters: Vec<Option<T>>,
    receivers: Vec<u32>,
    reported: usize,
    cores: Option<usize>,
}

impl<T> Default for Publishing<T> {
    fn default() -> Self {
        let (gathered, held) = (VecDeque::new(), VecDeque::new());
        Publishing { queued: gathered, held, under_way: FxHashMap::default(), last_number: 0 }
    }
}

impl<T> Publishing<T> {
    /// Whether other cores may still have to deliver something. Then a message that concerns only this core must
    /// follow it, or it would overtake it.
    pub fn is_under_way(&self) -> bool {
        !self.under_way.is_empty()
    }

    pub fn is_empty(&self) -> bool {
        self.queued.is_empty() && self.held.is_empty()
    }

    /// Whether a message would be the next one to leave.
    pub fn is_next(&self, overtakes: bool) -> bool {
        self.queued.is_empty() && (overtakes || self.held.is_empty())
    }

    pub fn enqueue(&mut self, gathered: QueuedMessage<T>) {
        self.queued.push_back(gathered);
    }

    /// The next message that may leave. `released`: the last position that a shard's log has released.
    pub fn next(&mut self, released: impl Fn(ShardId) -> Lsn) -> Option<QueuedMessage<T>> {
        let is_released = |of: &QueuedMessage<T>| of.wait.is_none_or(|(shard, lsn)| lsn <= released(shard));
        if self.held.front().is_some_and(is_released) {
            return self.held.pop_front();
        }
        while let Some(next) = self.queued.pop_front() {
            if next.overtakes || self.held.is_empty() && is_released(&next) {
                return Some(next);
            }
            self.held.push_back(next);
        }
        None
    }

    /// Sends messages on their way. There must be some.
    pub fn begin(&mut self, from: CoreId, all: Vec<QueuedMessage<T>>) -> Batch {
        self.last_number += 1;
        let (askers, messages): (Vec<_>, Vec<_>) =
            all.into_iter().map(|QueuedMessage { message, asker, .. }| (asker, message)).unzip();
        let receivers = vec![0; messages.len()];
        self.under_way
            .insert(self.last_number, UnderWay { requesters: askers, receivers, reported: 0, cores: None });
        Batch { from, number: self.last_number, messages: messages.into() }
    }

    /// A core has delivered a batch. After the last one, returns who asked, with the number of receivers.
    pub fn delivered(&mut self, delivered: Delivered) -> Vec<(T, u32)> {
        let number = delivered.number;
        let batch = self.under_way.get_mut(&number).expect("a batch ends when all cores have told");
        for (sum, more) in batch.receivers.iter_mut().zip(delivered.receivers) {
            *sum += more;
        }
        batch.reported += 1;
        batch.cores = batch.cores.or(delivered.cores);
        if batch.cores != Some(batch.reported) {
            return Vec::new();
        }
        let Some(UnderWay { requesters: askers, receivers, .. }) = self.under_way.remove(&number) else {
            return Vec::new();
        };
        askers.into_iter().zip(receivers).filter_map(|(asker, count)| Some((asker?, count))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gathered(asker: Option<char>, wait: Option<(ShardId, Lsn)>) -> QueuedMessage<char> {
        let message = Publication { sharded: false, channel: "c".into(), payload: "hi".into() };
        QueuedMessage { message, asker, wait, overtakes: false }
    }

    #[test]
    fn a_batch_ends_when_all_its_cores_have_told() {
        let mut publishing = Publishing::default();
        let batch =
            publishing.begin(CoreId(2), [Some('a'), None, Some('b')].map(|of| gathered(of, None)).into());
        assert_eq!((batch.from, batch.messages.len()), (CoreId(2), 3));
        let mut tell = |receivers: [u32; 3], cores| {
            let delivered = Delivered { number: batch.number, receivers: receivers.to_vec(), cores };
            publishing.delivered(delivered)
        };
        assert_eq!(tell([1, 1, 0], None), [], "it is not known yet how many will tell");
        assert_eq!(tell([0, 0, 0], Some(3)), []);
        assert_eq!(tell([2, 1, 5], None), [('a', 3), ('b', 5)]);
        assert!(!publishing.is_under_way());
    }

    #[test]
    fn only_who_waits_for_no_log_overtakes_what_does() {
        let mut publishing = Publishing::default();
        let free = |asker| QueuedMessage { overtakes: true, ..gathered(Some(asker), None) };
        publishing.enqueue(free('a'));
        publishing.enqueue(gathered(Some('b'), Some((ShardId(0), Lsn(7)))));
        publishing.enqueue(gathered(Some('c'), None));
        publishing.enqueue(free('d'));
        let left = |publishing: &mut Publishing<char>, upto| {
            std::iter::from_fn(|| publishing.next(|_| Lsn(upto))?.asker).collect::<String>()
        };
        assert_eq!(left(&mut publishing, 6), "ad");
        assert!(publishing.is_next(true) && !publishing.is_next(false) && !publishing.is_empty());
        publishing.enqueue(gathered(Some('e'), Some((ShardId(1), Lsn(1)))));
        publishing.enqueue(free('f'));
        assert_eq!(left(&mut publishing, 6), "f");
        publishing.enqueue(free('g'));
        assert_eq!(left(&mut publishing, 7), "bceg");
        assert!(publishing.is_next(false) && publishing.is_empty());
    }
}
