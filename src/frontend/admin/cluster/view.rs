//! The masters and replicas that the nodes of a cluster show to cluster clients, all alike.
//!
//! Each core is a master at its own port. In Redis Cluster a replica has one master, so a node's main port is
//! listed once for each master of whose slots the node has copies. If a client asks it for another slot of
//! that master, the main port forwards the command, as it does for any client.

use super::members::{Member, Run, Topology};
use crate::request::Ctx;
use haypile_base::slot::{CoreId, Slot};
use haypile_engine::routing::cluster_view::{AnnouncedPort, ClusterView, KnownNode, SlotRange};
use std::collections::{BTreeMap, BTreeSet};

/// A core of a node, which is named by its index in the view.
type NodeCore = (usize, CoreId);

/// In place of a core's number in the id of a main port.
const MAIN_PORT: u16 = u16::MAX;

pub fn topology(view: &ClusterView, ctx: &Ctx<'_>) -> Topology {
    let parts = split_by_cores(view);
    let with_slots: BTreeSet<NodeCore> = parts.iter().map(|(.., core)| *core).collect();
    let member = |at: usize, id: String, port: AnnouncedPort, own: bool| {
        let (node, is_local) = (&view.nodes[at], at == view.own);
        Member {
            id,
            host: Some(node.address.host.clone()),
            port,
            is_local,
            own: is_local && own,
            is_replica: false,
            master: None,
            answers: if is_local { !ctx.node.is_lapsed() } else { node.answers },
            epoch: 0,
            ranges: Vec::new(),
        }
    };
    let (mut members, mut masters) = (Vec::new(), BTreeMap::new());
    for (at, node) in view.nodes.iter().enumerate() {
        // Some clients send DBSIZE to masters without slots, too, and would fail at one that is down.
        let is_listed = |core: &CoreId| node.answers || with_slots.contains(&(at, *core));
        for core in (0..node.ports.cores()).map(CoreId).filter(is_listed) {
            let own = ctx.session.shard_aware && core == ctx.node.core;
            masters.insert((at, core), members.len());
            members.push(member(at, id_of(node, core.0), node.ports.of_core(core), own));
        }
    }
    let mut replicated = vec![BTreeSet::new(); view.nodes.len()];
    for (first, last, range, core) in &parts {
        let master = &mut members[masters[core]];
        master.epoch = master.epoch.max(range.epoch);
        match master.ranges.last_mut() {
            Some((_, end)) if end.0 + 1 == first.0 => *end = *last,
            _ => master.ranges.push((*first, *last)),
        }
        range.replicas.iter().for_each(|node| _ = replicated[*node].insert(masters[core]));
    }
    let mut main_ports = Vec::new();
    for (at, (node, masters)) in view.nodes.iter().zip(replicated).enumerate() {
        main_ports.push(members.len());
        let mut masters = masters.into_iter();
        // The first entry has the id that MYID answers, which never changes. It is there even without a master.
        let first = (id_of(node, MAIN_PORT), masters.next(), !ctx.session.shard_aware);
        let others: Vec<_> = masters.map(|of| (replica_id(node, &members[of]), Some(of), false)).collect();
        for (id, master, own) in std::iter::once(first).chain(others) {
            let epoch = master.map_or(0, |master| members[master].epoch);
            members.push(Member { is_replica: true, master, epoch, ..member(at, id, node.ports.main, own) });
        }
    }
    let mut runs: Vec<Run> = Vec::new();
    for (first, last, range, core) in parts {
        // As in Redis, clients are not sent to replicas that are down.
        let replicas = range.replicas.iter().filter(|node| view.nodes[**node].answers);
        let at = std::iter::once(masters[&core]).chain(replicas.map(|node| main_ports[*node])).collect();
        match runs.last_mut() {
            Some(run) if run.members == at => run.last = last,
            _ => runs.push(Run { first, last, members: at }),
        }
    }
    Topology { members, runs }
}

/// Whether the core of this connection is the master of a slot.
pub fn is_master_of(view: &ClusterView, ctx: &Ctx<'_>, slot: Slot) -> bool {
    view.range_of(slot).primary == view.own && view.nodes[view.own].ports.run_from(slot).0 == ctx.node.core
}

/// All slots in ascending runs, each of one replica group and one core of its primary.
fn split_by_cores(view: &ClusterView) -> Vec<(Slot, Slot, &SlotRange, NodeCore)> {
    let mut parts = Vec::new();
    for range in &view.ranges {
        let mut first = range.first;
        while first <= range.last {
            let (core, last) = view.nodes[range.primary].ports.run_from(first);
            let last = last.min(range.last);
            parts.push((first, last, range, (range.primary, core)));
            first = Slot(last.0 + 1);
        }
    }
    parts
}

/// The node's id with a core's number as its last digits, as on a node that is in no cluster.
fn id_of(node: &KnownNode, core: u16) -> String {
    format!("{:.36}{core:04x}", node.id)
}

/// Half of the node's id, and half of its master's.
fn replica_id(node: &KnownNode, master: &Member) -> String {
    node.id.chars().take(20).chain(master.id.chars().skip(20)).collect()
}
