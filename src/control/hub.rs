//! Creates the parts of the replication thread and holds them together. Each part has its own state, and none
//! of them knows this struct.

use crate::cluster::Cluster;
use crate::cluster_backup::ClusterBackups;
use crate::codis::sent;
use crate::codis::state::Codis;
use crate::common::cores::Cores;
use crate::common::relay::Relay;
use crate::common::workers::Workers;
use crate::failover::coordinated::Failover;
use crate::primary::context::{Offer, PrimaryContext};
use crate::primary::replicas::Replicas;
use crate::redis::to_redis::backlogs::Backlogs;
use crate::replica::links::Links;
use crate::replica::upstream::Upstream;
use crate::slots::change::Changes;
use crate::slots::moves::Moves;
use crate::slots::orders::Orders;
use crate::slots::roles::Roles;
use haypile_base::node_id::NodeId;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::util::latest::LatestCopy;
use haypile_engine::scheduler::incomplete::Incomplete;
use haypile_engine::scheduler::published::Published;
use haypile_storage::checkpoint::Verified;
use haypile_storage::checkpoint::status::Saves;
use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::{Mutex, Notify};

pub struct Hub {
    pub cores: Rc<Cores>,
    pub relay: Rc<Relay>,
    pub replicas: Rc<Replicas>,
    pub primary: Rc<PrimaryContext>,
    /// Begins links to primaries.
    pub links: Rc<Links>,
    pub upstream: Rc<Upstream>,
    pub failover: Rc<Failover>,
    /// In sharding mode only.
    pub roles: Option<Rc<Roles>>,
    pub moves: Rc<Moves>,
    pub orders: Rc<Orders>,
    /// None if this node is in no cluster.
    pub cluster: Option<Rc<Cluster>>,
    pub cluster_backups: Option<ClusterBackups>,
    pub codis: Codis,
    pub redis_backlogs: Rc<Backlogs>,
    /// Backups.
    pub saves: Arc<Saves>,
    pub verified: Cell<Verified>,
    /// Locked while a backup is made, and while a shard's files change their place.
    pub shard_files: Mutex<()>,
    /// Locked while files are verified and replaced, until the node's report says so.
    pub containing: Mutex<()>,
    /// Notified when the lost ranges may have changed.
    pub has_lost_ranges: Notify,
    /// The archive is being read for some of them, and has not failed yet.
    pub(crate) archive_may_heal: Cell<bool>,
    /// Notified after CONFIG SET.
    pub configured: Notify,
}

impl Hub {
    pub fn new(cores: Cores, saves: Arc<Saves>, workers: Workers) -> Hub {
        let cores = Rc::new(cores);
        let relay = Rc::new(Relay::new(cores.clone()));
        let replicas = Rc::new(Replicas::new(cores.clone()));
        let links = Rc::new(Links::new(cores.clone(), relay.clone(), workers.clone()));
        let upstream = Rc::new(Upstream::new(cores.clone(), links.clone(), sent::note_replicating));
        let changes = Rc::new(Changes::new(cores.clone(), replicas.clone()));
        let roles = || Rc::new(Roles::new(cores.clone(), changes.clone(), links.clone()));
        let roles = cores.node.assigned().map(|_| roles());
        let moves = Rc::new(Moves::new(cores.clone(), replicas.clone(), changes));
        let cluster = roles.as_ref().and_then(|roles| Cluster::new(&cores, roles, &moves));
        let failover = Rc::new(Failover::new(cores.clone(), replicas.clone(), upstream.clone()));
        let primary = Rc::new(PrimaryContext {
            cores: cores.clone(),
            relay: relay.clone(),
            replicas: replicas.clone(),
            workers,
            offer: Box::new(OwnLinks {
                published: cores.published.clone(),
                incomplete: LatestCopy::default(),
                upstream: upstream.clone(),
                roles: roles.clone(),
            }),
        });
        let orders = Rc::new(Orders {
            cores: cores.clone(),
            replicas: replicas.clone(),
            upstream: upstream.clone(),
            failover: failover.clone(),
            roles: roles.clone(),
            moves: moves.clone(),
        });
        let codis = Codis::new(orders.clone());
        Hub {
            cluster_backups: cluster.clone().map(|of| ClusterBackups::new(of, links.dropped().clone())),
            cores,
            relay,
            replicas,
            primary,
            links,
            upstream,
            failover,
            roles,
            moves,
            orders,
            cluster,
            codis,
            redis_backlogs: Rc::default(),
            saves,
            verified: Cell::default(),
            shard_files: Mutex::default(),
            containing: Mutex::default(),
            has_lost_ranges: Notify::new(),
            archive_may_heal: Cell::new(false),
            configured: Notify::new(),
        }
    }
}

/// This node's links to its own primaries, which decide what it can offer to replicas.
struct OwnLinks {
    published: Arc<Published>,
    incomplete: LatestCopy<Incomplete>,
    upstream: Rc<Upstream>,
    roles: Option<Rc<Roles>>,
}

impl Offer for OwnLinks {
    fn slots(&self, to: Option<NodeId>) -> Option<TableSlots> {
        self.roles.as_deref().map(|roles| roles.offered(to))
    }

    fn withholds(&self, from: NodeId, slots: Option<&TableSlots>) -> bool {
        match (&self.roles, slots) {
            (_, None) => self.published.incomplete.is_node(),
            (Some(roles), Some(slots)) => {
                self.published.incomplete.get_through(&self.incomplete).concerns(Some(slots))
                    && set::meet(&roles.incomplete_for(Some(from)), slots)
            }
            // Only a primary that recovers lost records names slots here.
            (None, Some(_)) => false,
        }
    }

    fn may_lack_copies(&self) -> bool {
        self.upstream.may_lack_copies()
    }
}
