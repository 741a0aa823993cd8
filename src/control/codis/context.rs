//! What moves of keys work with.

use super::state::Codis;
use crate::common::cores::Cores;
use crate::failover::coordinated::Failover;
use crate::primary::replicas::Replicas;
use crate::replica::upstream::Upstream;
use crate::slots::moves::Moves;
use crate::slots::orders::Orders;
use std::rc::Rc;

pub struct CodisContext {
    pub cores: Rc<Cores>,
    pub replicas: Rc<Replicas>,
    pub upstream: Rc<Upstream>,
    pub failover: Rc<Failover>,
    pub moves: Rc<Moves>,
    /// For moving a slot as a unit, in sharding mode.
    pub orders: Rc<Orders>,
    pub tables: Codis,
}
