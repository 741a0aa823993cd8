//! The nodes that cluster clients are shown: which slots each has, and whether it answers, as far as this
//! node knows.
//!
//! This file does not know the formats of the replies.

use super::owner;
use crate::request::Ctx;
use crate::request::node::{CoreAddress, Node};
use haypile_base::config::Config;
use haypile_base::slot::assignment::{Assignment, Peer, Role};
use haypile_base::slot::set::{self, SlotSet};
use haypile_base::slot::{CLUSTER_SLOTS, Slot, TableId};
use haypile_replication::protocol::status::{Link, PrimaryLinkStatus};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A cluster node as clients see it: a core of this node, or another node.
pub struct Member<'n> {
    pub id: Cow<'n, str>,
    /// `None`: a core of this node, see `own_host`.
    pub host: Option<String>,
    pub port: u16,
    /// `None`: it accepts no encrypted connections.
    pub tls_port: Option<u16>,
    /// Whether it is the core of the client's connection.
    pub own: bool,
    /// It replicates its slots from the only member that is not a replica.
    pub is_replica: bool,
    /// As far as this node knows, clients are answered there.
    pub answers: bool,
    /// The epoch of the last change of its slots. 0: not known.
    pub epoch: u32,
    /// Ranges of slots, first and last, ascending and not adjacent.
    pub ranges: Vec<(Slot, Slot)>,
}

/// The cores that listen on their own ports, or one member for the whole node if they do not. Also the
/// primary that this node replicates from, or in sharding mode the other nodes that are known to have slots.
pub fn members(node: &Node) -> Vec<Member<'_>> {
    let all = (0..CLUSTER_SLOTS).map(Slot);
    let is_own = |slot: &Slot| match node.map.role(TableId(0), *slot) {
        // In a cluster: the slot's new primary is not known yet.
        Role::Leaving(peer) => node.map.own() == Some(peer),
        role => role.is_primary(),
    };
    let upstream = node.status().following.clone().filter(|_| node.map.assigned().is_none());
    let (is_replica, answers, epoch) = (upstream.is_some(), !node.is_lapsed(), node.epochs().1);
    let member = |id, port, own, slots: SlotSet| {
        let ranges = set::ranges(&slots);
        let (port, tls_port) = (node.config.announced_port(port), node.config.announced_for_tls(port));
        let id = Cow::Borrowed(id);
        Member { id, host: None, port, tls_port, own, is_replica, answers, epoch, ranges }
    };
    let mut members: Vec<Member<'_>> = match &node.addresses[..] {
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

impl Member<'_> {
    /// The port at which this client reaches the member.
    pub fn port_for(&self, ctx: &Ctx<'_>) -> u16 {
        self.tls_port.filter(|_| ctx.session.encrypted).unwrap_or(self.port)
    }
}

/// An id for a node that has not told its own, made from its address.
fn id_of(peer: &Peer) -> String {
    format!("{:08x}", crc32fast::hash(peer.to_string().as_bytes())).repeat(5)
}

/// The primary of a node that is its replica for all slots.
fn primary(upstream: &PrimaryLinkStatus, config: &Config) -> Member<'static> {
    let peer = Peer { host: upstream.host.clone(), port: upstream.port };
    let id = upstream.node.map(|id| String::from_utf8_lossy(&id).into_owned());
    let apart = config.ports_apart(true) - config.ports_apart(false);
    let (port, tls_port) = match config.tls_replication {
        true => (peer.with_port_moved(-apart).port, peer.port),
        false => (peer.port, peer.with_port_moved(apart).port),
    };
    Member {
        id: id.unwrap_or_else(|| id_of(&peer)).into(),
        host: Some(peer.host),
        port,
        tls_port: (config.tls_port > 0).then_some(tls_port),
        own: false,
        is_replica: false,
        answers: !matches!(upstream.link, Link::Connect | Link::Connecting),
        epoch: 0,
        ranges: vec![(Slot(0), Slot(CLUSTER_SLOTS - 1))],
    }
}

/// Other nodes with the slots that they are known to have.
fn elsewhere<'n>(assigned: &'n Assignment, node: &'n Node) -> impl Iterator<Item = Member<'n>> {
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
        id: id_of(peer).into(),
        host: Some(peer.host.clone()),
        port: peer.with_port_moved(apart).port,
        tls_port: has_tls.then(|| peer.with_port_moved(apart_for_tls).port),
        own: false,
        is_replica: false,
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
    pub fn of(node: &Node, members: &[Member<'_>]) -> Served {
        let mut served = Served::default();
        for member in members.iter().filter(|member| !member.is_replica) {
            let slots = || member.ranges.iter().flat_map(|(first, last)| first.0..=last.0);
            served.assigned += slots().count() as u32;
            let is_left = |slot: &u16| !node.map.role(TableId(0), Slot(*slot)).is_primary();
            match (&member.host, member.answers) {
                (Some(_), true) => {}
                (Some(_), false) => served.silent += slots().count() as u32,
                (None, true) => served.lapsed += slots().filter(is_left).count() as u32,
                (None, false) => served.lapsed += slots().count() as u32,
            }
        }
        served
    }
}
