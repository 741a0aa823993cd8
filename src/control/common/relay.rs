//! Relays the messages that clients publish to the replicas.

use super::cores::Cores;
use haypile_base::keyevent::Publication;
use haypile_base::slot::CoreId;
use haypile_commands::pubsub::publishing::{Batch, Message as PubSub};
use haypile_engine::scheduler::messages::Message;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::mpsc::{Receiver, Sender, channel};

/// What the cores have sent in a turn.
pub type Messages = Arc<[Publication]>;

pub struct Relay {
    cores: Rc<Cores>,
    /// The links to replicas.
    links: RefCell<Vec<Sender<Messages>>>,
}

/// How many batches may wait for one link. A link takes all at once, and itself drops what
/// its replica is too slow for, so this many wait only if the thread is overloaded.
const WAITING_MAX: usize = 1 << 16;

impl Relay {
    pub fn new(cores: Rc<Cores>) -> Relay {
        Relay { cores, links: RefCell::default() }
    }

    /// Passes messages on to the replicas.
    pub fn pass_on(&self, messages: &Messages) {
        let has_ended =
            |link: &Sender<Messages>| matches!(link.try_send(messages.clone()), Err(TrySendError::Closed(_)));
        self.links.borrow_mut().retain(|link| !has_ended(link));
    }

    /// Returns a receiver for all messages that are passed on from now on.
    pub fn subscribe(&self) -> Receiver<Messages> {
        let (link, messages) = channel(WAITING_MAX);
        self.links.borrow_mut().push(link);
        messages
    }

    /// Delivers messages of the primary to this node's subscribers and to its own replicas.
    pub fn publish(&self, messages: Vec<Publication>) {
        let messages: Messages = messages.into();
        self.pass_on(&messages);
        let batch = Batch { from: self.cores.lane(), number: 0, messages };
        self.cores.send(CoreId(0), Message::PubSub(PubSub::Order(batch)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::testing::cores;

    #[test]
    fn a_link_that_comes_late_misses_nothing_up_to_a_bound_and_one_that_has_ended_is_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let relay = Relay::new(cores(dir.path()));
        let mut late = relay.subscribe();
        drop(relay.subscribe());
        let messages: Messages = Arc::new([]);
        (0..WAITING_MAX + 1).for_each(|_| relay.pass_on(&messages));
        assert_eq!(std::iter::from_fn(|| late.try_recv().ok()).count(), WAITING_MAX);
        assert_eq!(relay.links.borrow().len(), 1);
    }
}
