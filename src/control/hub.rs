//! Creates the parts of the replication thread and holds them together. Each part has its own state, and none
//! of them knows this struct.

use crate::cluster::Cluster;
use crate::codis::state::Codis;
use crate::common::cores::Cores;
use crate::common::relay::Relay;
use crate::failover::coordinated::Failover;
use crate::primary::replicas::Replicas;
use crate::redis::to_redis::backlogs::Backlogs;
use crate::replica::dropped::Dropped;
use crate::replica::link::LinkContext;
use crate::replica::links::Links;
use crate::replica::upstream::Upstream;
use crate::slots::change::Changes;
use crate::slots::moves::Moves;
use crate::slots::orders::Orders;
use crate::slots::roles::Roles;
use haypile_storage::checkpoint::status::Saves;
use std::rc::Rc;
use std::sync::Arc;

pub struct Hub {
    pub cores: Rc<Cores>,
    pub relay: Rc<Relay>,
    pub replicas: Rc<Replicas>,
    /// Begins links to primaries.
    pub links: Rc<Links>,
    pub upstream: Rc<Upstream>,
    pub failover: Rc<Failover>,
    /// In sharding mode only.
    pub roles: Option<Rc<Roles>>,
    pub moves: Rc<Moves>,
    /// None if this node is in no cluster.
    pub cluster: Option<Rc<Cluster>>,
    pub codis: Codis,
    pub redis_streams: Backlogs,
    /// Backups.
    pub saves: Arc<Saves>,
}

impl Hub {
    pub fn new(cores: Cores, saves: Arc<Saves>) -> Hub {
        let cores = Rc::new(cores);
        let relay = Rc::new(Relay::new(cores.clone()));
        let followers = Rc::new(Replicas::new(cores.clone()));
        let dropped = Arc::new(Dropped::new(&cores.node.data_dir));
        let links = Rc::new(Links::new(LinkContext { cores: cores.clone(), relay: relay.clone(), dropped }));
        let upstream = Rc::new(Upstream::new(cores.clone(), links.clone()));
        let changes = Rc::new(Changes::new(cores.clone(), followers.clone()));
        let roles = || Rc::new(Roles::new(cores.clone(), changes.clone(), links.clone()));
        let roles = cores.node.assigned().map(|_| roles());
        let moves = Rc::new(Moves::new(cores.clone(), followers.clone(), changes.clone()));
        Hub {
            cluster: roles.as_ref().and_then(|roles| Cluster::new(&cores, roles, &moves)),
            roles,
            failover: Rc::new(Failover::new(cores.clone(), followers.clone(), upstream.clone())),
            moves,
            codis: Codis::default(),
            redis_streams: Backlogs::default(),
            saves,
            upstream,
            links,
            replicas: followers,
            relay,
            cores,
        }
    }

    /// Takes orders about slots.
    pub fn orders(&self) -> Orders<'_> {
        let Hub { cores, replicas: followers, upstream, failover, roles, moves, .. } = self;
        Orders { cores, replicas: followers, upstream, failover, roles: roles.as_deref(), moves }
    }
}
