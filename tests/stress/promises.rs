//! What the faults of an episode may do to acknowledged writes, as `docs/guarantees.md` and `docs/cluster.md` say.

use crate::case::{Case, Setup};
use crate::history::{Episode, REPLICATED, SYNCED};
use crate::machines::{MACHINES, Machines};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// `docs/cluster.md` lets a command wait five seconds for a primary, and ten more for a connection whose packets are lost.
/// The simulated kernel looks for such connections only once a second.
const PATIENCE: Duration = Duration::from_secs(5 + 10 + 1);

/// What has happened since all nodes were last well, and had synced everything.
pub struct Troubles {
    pub began: Instant,
    /// When the faults of all machines have ended.
    pub repairs: Vec<Instant>,
    pub machines: Machines,
    /// The nodes that anything has happened to.
    nodes: BTreeSet<usize>,
    /// Those that every fault has hit.
    pub always_hit: BTreeSet<usize>,
    pub has_wiped: bool,
    /// The nodes whose loss of power may have lost writes. A standby has acknowledged none.
    pub may_lose: BTreeSet<usize>,
    /// The node that has a damaged file.
    pub damaged: Option<usize>,
    /// The primary of `Setup::Replicas` at the beginning.
    pub first_primary: usize,
    /// A replica was told to drop its data.
    pub has_full_sync: bool,
}

pub fn copies(case: &Case) -> usize {
    if case.has("--cluster-copies=2") { 2 } else { 3 }
}

/// Of all that is acknowledged.
pub fn safety(case: &Case) -> u8 {
    let waits = case.has("--cluster-consistency=majority")
        || case.settings.iter().any(|flag| flag.starts_with("--consensus-level"));
    (if case.has("always") { SYNCED } else { 0 }) | if waits { REPLICATED } else { 0 }
}

impl Troubles {
    pub fn new(first_primary: usize) -> Troubles {
        let (machines, nodes) = Default::default();
        Troubles {
            began: Instant::now(),
            repairs: Vec::new(),
            machines,
            nodes,
            always_hit: (0..MACHINES).collect(),
            has_wiped: false,
            may_lose: BTreeSet::new(),
            damaged: None,
            first_primary,
            has_full_sync: false,
        }
    }

    /// A fault has hit a node, or the way between two.
    pub fn note(&mut self, nodes: &[usize]) {
        self.nodes.extend(nodes);
        self.always_hit.retain(|node| nodes.contains(node));
    }

    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// The nodes that may have lost their power.
    pub fn without_power(&self) -> Vec<usize> {
        (0..MACHINES).filter(|node| self.machines.had(node + 1, "power-cut")).collect()
    }

    pub fn episode(&self, case: &Case, primary: usize) -> Episode {
        let (mut without_power, is_split) = (self.without_power(), primary != self.first_primary);
        without_power.retain(|node| self.may_lose.contains(node));
        let at_one_site = without_power.chunk_by(|a, b| case.site_of(*a) == case.site_of(*b));
        let most_at_one_site = at_one_site.map(<[usize]>::len).max().unwrap_or(0);
        let is_majority = case.has("--cluster-consistency=majority");
        let loses_unless = match case.setup {
            Setup::Replicas if is_split && without_power.contains(&primary) => Some(0),
            Setup::Replicas if is_split => Some(REPLICATED),
            Setup::Replicas if !without_power.contains(&primary) => None,
            // It asks its replicas for what it has lost.
            Setup::Replicas if self.nodes.len() == 1 => Some(SYNCED | REPLICATED),
            Setup::Cluster if is_majority && most_at_one_site < copies(case) - 1 => None,
            Setup::Cluster if is_majority && case.has("always") => None,
            Setup::Cluster if is_majority || !without_power.is_empty() => Some(0),
            Setup::Cluster => Some(REPLICATED),
            _ if without_power.is_empty() => None,
            _ => Some(SYNCED),
        };
        let had = |word: &str| (1..MACHINES).any(|machine| self.machines.had(machine, word));
        let has_bound = case.setup == Setup::Cluster && !["pause", "slow", "starve"].into_iter().any(had);
        let held_packets = self.has_wiped || ["cut", "hold", "power-cut"].into_iter().any(had);
        Episode {
            began: self.began,
            repairs: if held_packets { self.repairs.clone() } else { Vec::new() },
            ended: Instant::now(),
            loses_unless,
            tears: case.has("--cluster-layout=single") && (!is_majority || self.nodes.len() > 1),
            is_split,
            patience: has_bound.then_some(PATIENCE),
            spans_nodes: case.has("transactions"),
        }
    }
}
