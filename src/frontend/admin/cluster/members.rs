//! The nodes that cluster clients are shown: which slots each has, and whether it answers, as far as this
//! node knows.
//!
//! This file does not know the formats of the replies.

use super::owner;
use crate::request::node::{CoreAddress, Node};
use haypile_base::config::Config;
use haypile_base::slot::assignment::{Assignment, Peer, Role};
use haypile_base::slot::set::{self, SlotSet};
use haypile_base::slot::{CLUSTER_SLOTS, Slot, TableId};
use haypile_engine::routing::cluster_view::AnnouncedPort;
use haypile_replication::protocol::status::{Link, PrimaryLinkStatus};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A cluster node as clients see it: a core, or a whole node.
pub struct Member {
    pub id: String,
    /// `None`: a core of this node, see `own_host`.
    pub host: Option<String>,
    pub port: AnnouncedPort,
    /// It is this node, or one of its cores.
    pub is_local: bool,
    /// Whether the client is connected to it.
    pub own: bool,
    pub is_replica: bool,
    /// The index of the member that it replicates.
    pub master: Option<usize>,
    /// As far as this node knows, clients are answered there.
    pub answers: bool,
    /// The epoch of the last change of its slots. 0: not known.
    pub epoch: u32,
    /// Ranges of slots, first and last, ascending and not adjacent.
    pub ranges: Vec<(Slot, Slot)>,
}

/// Neighbouring slots, with the indexes of their master and then their replicas.
pub struct Run {
    pub first: Slot,
    pub last: Slot,
    pub members: Vec<usize>,
}

/// All that cluster clients are shown.
pub struct Topology {
    pub members: Vec<Member>,
    /// Ascending.
    pub runs: Vec<Run>,
}

/// What a node knows by itself, without a view of a whole cluster.
pub fn topology(node: &Node) -> Topology {
    let members = members(node);
    let has_replicas = members.iter().any(|member| member.is_replica);
    let mut runs = Vec::new();
    // Each core of a replica has some of its primary's slots.
    for (at, member) in members.iter().enumerate().filter(|(_, member)| member.is_replica == has_replicas) {
        for &(first, last) in &member.ranges {
            runs.push(Run { first, last, members: member.master.into_iter().chain([at]).collect() });
        }
    }
    runs.sort_by_key(|run| run.first);
    Topology { members, runs }
}

/// Only this node's cores, as in a Redis Cluster that has no slots yet.
pub fn without_slots(node: &Node) -> Topology {
    let own = members(node).into_iter().filter(|member| member.is_local);
    Topology { members: own.map(|core| Member { ranges: Vec::new(), ..core }).collect(), runs: Vec::new() }
}

/// The cores that listen on their own ports, or one member for the whole node if they do not. Also the
/// primary that this node replicates from, or in sharding mode the other nodes that are known to have slots.
fn members(node: &Node) -> Vec<Member> {
    let all = (0..CLUSTER_SLOTS).map(Slot);
    let is_own = |slot: &Slot| match node.map.role(TableId(0), *slot) {
        // In a cluster: the slot's new primary is not known yet.
        Role::Leaving(peer) => node.map.own() == Some(peer),
        role => role.is_primary(),
    };
    let upstream = node.status().following.clone().filter(|_| node.map.assigned().is_none());
    let member = |id: &str, port, own, slots: SlotSet| Member {
        id: id.to_owned(),
        host: None,
        port: AnnouncedPort::of(&node.config, port),
        is_local: true,
        own,
        is_replica: upstream.is_some(),
        // The primary comes after the cores.
        master: upstream.is_some().then_some(node.addresses.len().max(1)),
        answers: !node.is_lapsed(),
        epoch: node.epochs().1,
        ranges: set::ranges(&slots),
    };
    let mut members: Vec<Member> = match &node.addresses[..] {
        [] => vec![member(&node.run_id, node.config.port, true, all.clone().filter(is_own).collect())],
        addresses => {
            let of_core = |address: &CoreAddress| {
                all.clone().filter(is_own).filter(|slot| owner(node, *slot) == address.core).collect()
            };
            let own = |address: &CoreAddress| address.core == node.core;
            addresses.iter().map(|of| member(&of.id, of.port, own(of), of_core(of))).collect()
        }
    };
    members.extend(upstream.map(|upstream| primary(&upstream, &node.config)));
    members.extend(node.map.assigned().into_iter().flat_map(|assigned| elsewhere(assigned, node)));
    members
}

/// An id for a node that has not told its own, made from its address.
fn id_of(peer: &Peer) -> String {
    format!("{:08x}", crc32fast::hash(peer.to_string().as_bytes())).repeat(5)
}

/// The primary of a node that is its replica for all slots.
fn primary(upstream: &PrimaryLinkStatus, config: &Config) -> Member {
    let peer = Peer { host: upstream.host.clone(), port: upstream.port };
    let id = upstream.node.map(|id| String::from_utf8_lossy(&id).into_owned());
    let apart = config.ports_apart(true) - config.ports_apart(false);
    let (port, tls_port) = match config.tls_replication {
        true => (peer.with_port_moved(-apart).port, peer.port),
        false => (peer.port, peer.with_port_moved(apart).port),
    };
    Member {
        id: id.unwrap_or_else(|| id_of(&peer)),
        host: Some(peer.host),
        port: AnnouncedPort { port, tls_port: (config.tls_port > 0).then_some(tls_port) },
        is_local: false,
        own: false,
        is_replica: false,
        master: None,
        answers: !matches!(upstream.link, Link::Connect | Link::Connecting),
        epoch: 0,
        ranges: vec![(Slot(0), Slot(CLUSTER_SLOTS - 1))],
    }
}

/// Other nodes with the slots that they are known to have.
fn elsewhere(assigned: &Assignment, node: &Node) -> impl Iterator<Item = Member> {
    let config = &node.config;
    let (apart, apart_for_tls) = (config.ports_apart(false), config.ports_apart(true));
    let (has_tls, silent) = (config.tls_port > 0, node.status().silent.clone());

    let mut peers: BTreeMap<&Arc<Peer>, SlotSet> = BTreeMap::new();
    for (_, slot, role) in assigned.iter().filter(|(table, ..)| *table == TableId(0)) {
        if let Role::Follows(peer) | Role::Moved(peer) | Role::Leaving(peer) = role
            && node.map.own() != Some(peer)
        {
            peers.entry(peer).or_default().insert(slot);
        }
    }
    peers.into_iter().map(move |(peer, slots)| Member {
        id: id_of(peer),
        host: Some(peer.host.clone()),
        port: AnnouncedPort {
            port: peer.with_port_moved(apart).port,
            tls_port: has_tls.then(|| peer.with_port_moved(apart_for_tls).port),
        },
        is_local: false,
        own: false,
        is_replica: false,
        master: None,
        answers: !silent.contains(peer),
        epoch: 0,
        ranges: set::ranges(&slots),
    })
}

/// How many slots are assigned to a node, in total and by whether they are served.
#[derive(Default)]
pub struct Served {
    pub assigned: u32,
    /// Their node does not answer this one.
    pub silent: u32,
    /// This node has them, and may not serve them now.
    pub lapsed: u32,
}

impl Served {
    pub fn of(node: &Node, members: &[Member]) -> Served {
        let mut served = Served::default();
        for member in members.iter().filter(|member| !member.is_replica) {
            let slots = || member.ranges.iter().flat_map(|(first, last)| first.0..=last.0);
            served.assigned += slots().count() as u32;
            let is_left = |slot: &u16| !node.map.role(TableId(0), Slot(*slot)).is_primary();
            match (member.is_local, member.answers) {
                (false, true) => {}
                (false, false) => served.silent += slots().count() as u32,
                (true, true) => served.lapsed += slots().filter(is_left).count() as u32,
                (true, false) => served.lapsed += slots().count() as u32,
            }
        }
        served
    }
}
