//! Begins and ends a replica's links to its primaries.

use super::discard::Discard;
use super::dropped::Dropped;
use super::incomplete::IncompleteFile;
use super::link::{LinkContext, PrimaryLink};
use super::primaries::Primaries;
use super::saved_offset::offset_at;
use crate::common::cores::Cores;
use crate::common::relay::Relay;
use crate::common::workers::Workers;
use haypile_base::clock::steady_ms;
use haypile_base::slot::set::TableSlots;
use haypile_replication::protocol::status::{self, PrimaryLinkStatus};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// The primary to replicate from.
pub struct LinkTo {
    pub host: String,
    pub port: u16,
    /// None: every slot.
    pub slots: Option<TableSlots>,
    /// A command has just named this primary, so it may replace data here that it never had.
    pub named: bool,
    /// Which nodes are acceptable at that address.
    pub primaries: Primaries,
}

impl LinkTo {
    /// Whichever node has this address, for every slot.
    pub fn node(host: String, port: u16, named: bool) -> LinkTo {
        LinkTo { host, port, slots: None, named, primaries: Primaries::default() }
    }
}

/// A handle to the task that replicates from a primary.
pub struct Link {
    facts: Rc<RefCell<PrimaryLinkStatus>>,
    has_fewer: Rc<Cell<bool>>,
    /// Dropping it tells the task to end.
    _stop: oneshot::Sender<()>,
    ended: JoinHandle<()>,
}

impl Link {
    pub fn is_to(&self, host: &str, port: u16) -> bool {
        let facts = self.facts.borrow();
        facts.host == host && facts.port == port
    }

    /// Whether the primary was a Redis and no longer answers. Another kind of server may have taken its
    /// address.
    pub fn lost_redis(&self) -> bool {
        let facts = self.facts.borrow();
        facts.is_redis && matches!(facts.link, status::Link::Connect | status::Link::Connecting)
    }

    /// Whether this node, which recovers records as a primary, has refused a copy that has fewer than itself.
    pub(crate) fn has_fewer(&self) -> bool {
        self.has_fewer.get()
    }

    pub fn facts(&self) -> PrimaryLinkStatus {
        self.facts.borrow().clone()
    }

    /// Ends the link because the process stops. A link to a Redis primary still has to save its position:
    /// returns the task to wait for.
    pub fn end(self) -> Option<JoinHandle<()>> {
        self.facts.borrow().is_redis.then_some(self.ended)
    }

    /// Ends the link, after everything received has been applied.
    pub async fn stop(self) {
        drop(self._stop);
        if let Err(error) = self.ended.await {
            tracing::error!(%error, "the link to the primary had failed");
        }
    }
}

/// Begins links to primaries.
pub struct Links(LinkContext);

impl Links {
    pub fn new(cores: Rc<Cores>, relay: Rc<Relay>, workers: Workers) -> Links {
        let dropped = Arc::new(Dropped::new(&cores.node.data_dir));
        let incomplete = Rc::new(IncompleteFile::new(&cores.node.data_dir, cores.published.clone()));
        Links(LinkContext { cores, relay, workers, dropped, incomplete })
    }

    /// Begins a link, after the link `before` has ended.
    pub fn begin(&self, to: LinkTo, discard: Discard, before: Option<Link>) -> Link {
        let LinkTo { host, port, slots, named, primaries } = to;
        tracing::info!(host, port, "replicating");
        let keeps_all = slots.is_none() && discard == Discard::Nothing;
        let offset = if keeps_all { offset_at(&self.0.cores.node.data_dir, &host, port) } else { 0 };
        let facts = PrimaryLinkStatus {
            host,
            port,
            offset,
            down_since_ms: steady_ms(),
            ..PrimaryLinkStatus::default()
        };
        let facts = Rc::new(RefCell::new(facts));
        let (stop, stopped) = oneshot::channel();
        let has_fewer = Rc::<Cell<bool>>::default();
        let (context, shown, noted) = (self.0.clone(), facts.clone(), has_fewer.clone());
        let ended = tokio::task::spawn_local(async move {
            if let Some(before) = before {
                before.stop().await;
            }
            PrimaryLink::new(context, shown, noted, slots, named, primaries).run(stopped, discard).await;
        });
        Link { facts, has_fewer, _stop: stop, ended }
    }

    pub fn incomplete(&self) -> &IncompleteFile {
        &self.0.incomplete
    }

    /// Since the start: how often records were saved that a new primary did not have and how many, and how many slots
    /// and keys were rewound.
    pub fn dropped(&self) -> &Arc<Dropped> {
        &self.0.dropped
    }
}
