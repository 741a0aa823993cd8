//! The primary of this node in classic mode, where the entire node is either a primary or a replica.

use super::discard::Discard;
use super::links::{Link, LinkTo, Links};
use super::saved_offset;
use crate::common::blocking::blocking;
use crate::common::cores::Cores;
use haypile_base::config::{Config, role};
use haypile_base::error::ClientError;
use haypile_base::invariant;
use haypile_replication::protocol::status::PrimaryLinkStatus;
use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

const INCOMPLETE: ClientError = ClientError::fixed(
    "ERR a full sync has not ended, so this node has only a part of the data: REPLICAOF NO ONE FORCE accepts that",
);

pub struct Upstream {
    cores: Rc<Cores>,
    links: Rc<Links>,
    /// Called with the data directory each time before this node begins to replicate.
    on_replicating: fn(&Path),
    link: RefCell<Option<Link>>,
    /// How often this node has become a replica, or changed its primary.
    times: Cell<u64>,
    /// The link that is still saving its state while the process stops.
    ending: RefCell<Option<JoinHandle<()>>>,
    /// The replica that is to take over in a failover. As in Redis, this node reports it as its primary
    /// before it has taken over.
    successor: RefCell<Option<PrimaryLinkStatus>>,
    /// The next REPLICAOF discards this node's data and copies everything.
    history_cleared: Cell<bool>,
    /// Held while the role is written, so that the newest one is written last.
    storing: Mutex<()>,
    /// Held during a promotion, because `link` is None long before a promotion is complete.
    promoting: Mutex<()>,
    /// Whether the role that this process has last stored is that of a replica.
    pub(crate) stored_as_replica: Cell<Option<bool>>,
}

impl Upstream {
    pub fn new(cores: Rc<Cores>, links: Rc<Links>, on_replicating: fn(&Path)) -> Upstream {
        Upstream {
            cores,
            links,
            on_replicating,
            link: RefCell::default(),
            times: Cell::default(),
            ending: RefCell::default(),
            successor: RefCell::default(),
            history_cleared: Cell::default(),
            storing: Mutex::default(),
            promoting: Mutex::default(),
            stored_as_replica: Cell::default(),
        }
    }

    pub fn is_replica(&self) -> bool {
        self.link.borrow().is_some()
    }

    pub fn link_status(&self) -> Option<PrimaryLinkStatus> {
        self.link.borrow().as_ref().map(Link::facts)
    }

    /// Whether this node may lack copies of slots, which its own replicas must not take for its data.
    pub fn may_lack_copies(&self) -> bool {
        self.cores.published.incomplete.is_node() || self.link_status().is_some_and(|status| !status.complete)
    }

    /// How often this node has become a replica, or changed its primary.
    pub fn times(&self) -> u64 {
        self.times.get()
    }

    /// Whether this node replicates from this address, and the server there can still be the same one.
    pub fn is_replica_of(&self, host: &str, port: u16) -> bool {
        self.link.borrow().as_ref().is_some_and(|link| link.is_to(host, port) && !link.lost_redis())
    }

    pub fn clear_history(&self) {
        self.history_cleared.set(true);
    }

    /// Replicates from a primary that a command has named. `force` drops the data here. Returns false if it
    /// is already the primary.
    pub fn replicate_from_named(&self, host: String, port: u16, force: bool) -> bool {
        let force = self.history_cleared.take() || force;
        if !force && self.is_replica_of(&host, port) {
            return false;
        }
        let to = LinkTo::node(host, port, true);
        self.replicate_from(to, if force { Discard::All } else { Discard::Nothing });
        true
    }

    /// Replicates all slots from a primary, instead of any previous one.
    pub fn replicate_from(&self, to: LinkTo, discard: Discard) {
        self.cores.published.set_replica(true);
        // Wake the cores now. Soon no write waits for replicas any more, and those that are waiting must not
        // count as acknowledged.
        self.cores.ring();
        self.times.update(|times| times + 1);
        (self.on_replicating)(&self.cores.node.data_dir);
        let before = self.link.borrow_mut().take();
        let link = self.links.begin(to, discard, before);
        *self.link.borrow_mut() = Some(link);
        self.show();
    }

    /// Stores the role that the node has now, for the next start.
    pub async fn store_role(&self) -> Result<(), ClientError> {
        self.store(|| self.link_status().map(|link| (link.host, link.port))).await
    }

    /// Makes the next start one as a replica of this node, which is about to take over.
    pub async fn store_successor(&self, host: &str, port: u16) -> Result<(), ClientError> {
        self.store(|| Some((host.to_owned(), port))).await
    }

    async fn store(&self, primary: impl FnOnce() -> Option<(String, u16)>) -> Result<(), ClientError> {
        let _turn = self.storing.lock().await;
        let (config, primary) = (Config::clone(&self.cores.config()), primary());
        let is_replica = primary.is_some();
        let store = move || role::store(&config, primary.as_ref().map(|(host, port)| (&**host, *port)));
        blocking(store).await.map(|()| self.stored_as_replica.set(Some(is_replica))).map_err(|why| {
            tracing::error!(why, "the node's role cannot be stored");
            let why = why.replace(['\r', '\n'], " ");
            ClientError::new(format!("ERR the role cannot be stored, so a restart would undo it: {why}"))
        })
    }

    /// Stops replicating and becomes a primary, with a new term. During a full sync that needs `force`.
    pub async fn promote(&self, force: bool) -> Result<(), ClientError> {
        let _turn = self.promoting.lock().await;
        let check =
            || if !force && self.cores.published.incomplete.is_node() { Err(INCOMPLETE) } else { Ok(()) };
        check()?;
        let link = self.link.borrow_mut().take();
        if let Some(link) = link {
            let PrimaryLinkStatus { host, port, .. } = link.facts();
            link.stop().await;
            let prepare = async {
                // The link may have begun a full sync just before it ended.
                check()?;
                // A replica that comes back from a restart would drop the writes that it has taken as a primary.
                self.store_role().await
            };
            if let Err(refused) = prepare.await {
                if self.link.borrow().is_none() {
                    self.replicate_from(LinkTo::node(host, port, false), Discard::Nothing);
                }
                // A write that has failed may have replaced the file nevertheless.
                return self.store_role().await.and(Err(refused));
            }
            self.cores.begin_term().await;
            // Another REPLICAOF may have arrived meanwhile.
            if self.link.borrow().is_none() {
                if let Err(error) = saved_offset::discard(&self.cores.node.data_dir) {
                    tracing::warn!(%error, "the offset at the former primary could not be removed");
                }
                invariant!(self.stored_as_replica.get() == Some(false), "a primary has stored its role");
                invariant!(check().is_ok(), "a node with incomplete data is promoted only by force");
                self.cores.published.note_promotion();
                self.cores.published.set_replica(false);
                self.show();
                tracing::info!("promoted to a primary");
            }
        } else {
            self.store_role().await?;
        }
        if self.link.borrow().is_none() {
            self.links.incomplete().remove(None).await;
        }
        Ok(())
    }

    /// Names the replica that is to take over.
    pub fn note_successor(&self, successor: Option<PrimaryLinkStatus>) {
        *self.successor.borrow_mut() = successor;
        self.show();
    }

    /// Ends the link, because the process is stopping.
    pub fn end(&self) {
        if let Some(link) = self.link.borrow_mut().take() {
            *self.ending.borrow_mut() = link.end();
        }
    }

    /// A link to a Redis primary saves its position when the process stops. It takes a few seconds at most.
    pub fn is_ending(&self) -> bool {
        self.ending.borrow().as_ref().is_some_and(|link| !link.is_finished())
    }

    pub fn show(&self) {
        let link_status = self.link_status().or_else(|| self.successor.borrow().clone());
        let dropped = self.links.dropped();
        let (tails, rewound) = (dropped.counts(), dropped.rewound());
        self.cores.status.change(|status| {
            // A node that is being promoted has no link, and still refuses writes.
            if link_status.is_some() || !self.cores.published.is_replica() {
                status.following = link_status;
            }
            (status.dropped_tails, status.dropped_records) = tails;
            (status.rewound_slots, status.rewound_keys) = rewound;
        });
    }
}
