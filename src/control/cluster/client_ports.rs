//! Publishes this node's ports for cluster clients in the registry, learns those of the other nodes, and gives
//! the cores the view that CLUSTER SLOTS shows.

use super::{All, Cluster};
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::{CLUSTER_SLOTS, set};
use haypile_cluster::entries::{CLIENT_PORTS, NODES, from_json, to_json};
use haypile_cluster::map::FIRST;
use haypile_cluster::topology::Topology;
use haypile_engine::routing::cluster_view::{ClientPorts, ClusterView, KnownNode, SlotRange};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Cluster {
    /// Brings the registry's entry of this node up to date, and stores the entries of all nodes.
    pub(super) async fn exchange_ports(&self, found: &All) -> Result<(), String> {
        let own = ClientPorts::of(&self.cores.config(), &self.cores.node.map());
        let key = format!("{CLIENT_PORTS}{}", self.id);
        let there = found.get(&key).map(|there| &there.value[..]);
        let written = match own.as_ref().map(to_json) {
            text if text.as_ref().map(String::as_bytes) == there => Ok(()),
            Some(text) => self.registry.swap(&[], &[(&*key, &*text)], None).await.map(drop),
            None => self.registry.remove(&key).await.map(drop),
        };
        let mut all = BTreeMap::new();
        for id in found.keys().filter_map(|key| key.strip_prefix(NODES)).filter(|id| *id != self.id) {
            if let Some(there) = found.get(&format!("{CLIENT_PORTS}{id}")) {
                all.insert(id.to_owned(), from_json(&format!("the ports of node {id}"), &there.value)?);
            }
        }
        all.extend(own.map(|own| (self.id.clone(), own)));
        if all != self.stored.borrow().client_ports {
            self.stored.borrow_mut().client_ports = all;
            self.persist().await?;
        }
        written.map_err(|error| error.to_string())
    }

    /// Run at the start: the node may have other ports or cores than it has stored, and no registry.
    pub(super) fn note_own_ports(&self) {
        let all = &mut self.stored.borrow_mut().client_ports;
        all.remove(&self.id);
        let own = ClientPorts::of(&self.cores.config(), &self.cores.node.map());
        all.extend(own.map(|own| (self.id.clone(), own)));
    }

    /// For operators: says so if cluster clients can use other nodes, but not this one.
    pub(super) fn missing_ports(&self) -> Option<String> {
        let all = &self.stored.borrow().client_ports;
        let effect = "cluster clients count keys twice while it is a primary";
        (!all.is_empty() && !all.contains_key(&self.id))
            .then(|| format!("{} lacks cluster_clients, which other nodes have: {effect}", self.address()))
    }

    /// Gives the cores the view for cluster clients, and tells them whether other clients are shown any.
    pub(super) fn show_view(&self) {
        let is_hidden = self.stored.borrow().map.as_ref().map(|map| map.topology() == Topology::Hidden);
        self.cores.status.change(|status| status.hides_topology = is_hidden);
        self.cores.status.cluster_view().set(self.view());
    }

    /// None unless this node and all primaries have published their ports. Earlier versions publish none.
    fn view(&self) -> Option<ClusterView> {
        let stored = self.stored.borrow();
        let map = stored.map.as_ref().filter(|_| stored.client_ports.contains_key(&self.id))?;
        let (silent, synced) = (self.cores.status.snapshot().silent, self.roles.synced_primaries());
        let member = self.member.borrow();
        let known = |(id, ports): (&String, &ClientPorts)| {
            let address = match *id == self.id {
                true => self.address(),
                false => Arc::new(Peer::parse(stored.nodes.get(id)?)?),
            };
            Some(KnownNode {
                id: id.clone(),
                ports: ports.clone(),
                answers: !silent.contains(&address),
                epoch: member.last_heartbeat(id).map_or(0, |(heartbeat, _)| heartbeat.epoch),
                is_replicated: synced.contains(&address),
                address,
            })
        };
        let nodes: Vec<KnownNode> = stored.client_ports.iter().filter_map(known).collect();
        let index = |id: &String| nodes.iter().position(|node| node.id == *id);
        let mut ranges = Vec::new();
        for (group, slots) in map.groups().filter(|(group, _)| group.table == FIRST) {
            let (primary, epoch) = (index(&group.primary)?, group.epoch);
            let replicas: Vec<usize> =
                group.members.iter().filter_map(index).filter(|node| *node != primary).collect();
            for (first, last) in set::ranges(slots) {
                ranges.push(SlotRange { first, last, primary, replicas: replicas.clone(), epoch });
            }
        }
        ranges.sort_by_key(|range| range.first);
        let own = index(&self.id)?;
        // A node with another slot hash than its cluster is refused when it reads the registry.
        (map.slots() == CLUSTER_SLOTS).then_some(ClusterView { nodes, own, ranges })
    }
}
