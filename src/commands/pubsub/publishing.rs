//! Orders and delivers the messages that concern several cores.
//!
//! A core collects what it publishes in a turn and sends it, as one `Batch`, to the first core. The first
//! core passes it on to every core that has subscribers. The queues between cores keep their order, so all
//! cores deliver all batches in the same order. Each core then reports its number of receivers to the
//! publisher.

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
    /// To the cores that pass keyspace events on to other nodes.
    Events(Arc<[Publication]>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivered {
    pub number: u64,
    /// By message: the number of receivers on the reporting core.
    pub receivers: Vec<u32>,
    /// Set by the first core: how many cores will report, itself included.
    pub cores: Option<usize>,
}

/// A message that this core is about to publish.
pub struct QueuedMessage<T> {
    pub message: Publication,
    /// The requester that waits for the delivery and for the number of receivers.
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
        let (queued, held) = (VecDeque::new(), VecDeque::new());
        Publishing { queued, held, under_way: FxHashMap::default(), last_number: 0 }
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

    pub fn enqueue(&mut self, queued: QueuedMessage<T>) {
        self.queued.push_back(queued);
    }

    /// The next message that may leave. `replicable` gives the LSN up to which a shard's log may be sent to
    /// replicas.
    pub fn next(&mut self, replicable: impl Fn(ShardId) -> Lsn) -> Option<QueuedMessage<T>> {
        let is_replicable =
            |of: &QueuedMessage<T>| of.wait.is_none_or(|(shard, lsn)| lsn <= replicable(shard));
        if self.held.front().is_some_and(is_replicable) {
            return self.held.pop_front();
        }
        while let Some(next) = self.queued.pop_front() {
            if next.overtakes || self.held.is_empty() && is_replicable(&next) {
                return Some(next);
            }
            self.held.push_back(next);
        }
        None
    }

    /// Sends messages on their way. There must be some.
    pub fn begin(&mut self, from: CoreId, all: Vec<QueuedMessage<T>>) -> Batch {
        self.last_number += 1;
        let (requesters, messages): (Vec<_>, Vec<_>) =
            all.into_iter().map(|QueuedMessage { message, asker, .. }| (asker, message)).unzip();
        let receivers = vec![0; messages.len()];
        self.under_way.insert(self.last_number, UnderWay { requesters, receivers, reported: 0, cores: None });
        Batch { from, number: self.last_number, messages: messages.into() }
    }

    /// A core has delivered a batch. After the last core, returns each requester with its number of
    /// receivers.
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
        let Some(UnderWay { requesters, receivers, .. }) = self.under_way.remove(&number) else {
            return Vec::new();
        };
        requesters.into_iter().zip(receivers).filter_map(|(asker, count)| Some((asker?, count))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queued(asker: Option<char>, wait: Option<(ShardId, Lsn)>) -> QueuedMessage<char> {
        let message = Publication { sharded: false, channel: "c".into(), payload: "hi".into() };
        QueuedMessage { message, asker, wait, overtakes: false }
    }

    #[test]
    fn a_batch_ends_when_all_its_cores_have_told() {
        let mut publishing = Publishing::default();
        let batch =
            publishing.begin(CoreId(2), [Some('a'), None, Some('b')].map(|of| queued(of, None)).into());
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
        let free = |asker| QueuedMessage { overtakes: true, ..queued(Some(asker), None) };
        publishing.enqueue(free('a'));
        publishing.enqueue(queued(Some('b'), Some((ShardId(0), Lsn(7)))));
        publishing.enqueue(queued(Some('c'), None));
        publishing.enqueue(free('d'));
        let left = |publishing: &mut Publishing<char>, upto| {
            std::iter::from_fn(|| publishing.next(|_| Lsn(upto))?.asker).collect::<String>()
        };
        assert_eq!(left(&mut publishing, 6), "ad");
        assert!(publishing.is_next(true) && !publishing.is_next(false) && !publishing.is_empty());
        publishing.enqueue(queued(Some('e'), Some((ShardId(1), Lsn(1)))));
        publishing.enqueue(free('f'));
        assert_eq!(left(&mut publishing, 6), "f");
        publishing.enqueue(free('g'));
        assert_eq!(left(&mut publishing, 7), "bceg");
        assert!(publishing.is_next(false) && publishing.is_empty());
    }
}
