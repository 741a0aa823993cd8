//! A cluster as clients of Redis Cluster are shown it, and when they are redirected.
//!
//! Such a client gives each address one role. So the port of each core stands for a master, with the core's
//! share of the slots that its node is the primary of, and the node's main port stands for its replicas. All
//! nodes derive the view from the same map and the same entries of the registry.

use super::access::{self, Elsewhere, SlotAccess, Verdict};
use super::topology::SlotMap;
use haypile_base::config::Config;
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::slot::assignment::{Peer, Role};
use haypile_base::slot::{CLUSTER_SLOTS, CoreId, Slot, SlotHash, TableId};
use haypile_base::util::latest::Latest;
use haypile_commands::command::Spec;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A port as it is announced to clients, and its counterpart for encrypted connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnnouncedPort {
    pub port: u16,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_port: Option<u16>,
}

impl AnnouncedPort {
    /// `own` is the port on which this node listens.
    pub fn of(config: &Config, own: u16) -> AnnouncedPort {
        AnnouncedPort { port: config.announced_port(own), tls_port: config.announced_for_tls(own) }
    }

    pub fn for_client(self, is_encrypted: bool) -> u16 {
        self.tls_port.filter(|_| is_encrypted).unwrap_or(self.port)
    }
}

/// What a node publishes in the registry for cluster clients: its ports, and which core has which slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientPorts {
    pub main: AnnouncedPort,
    /// The other cores have the ports after it.
    first_core: AnnouncedPort,
    cores: CoreSlots,
}

impl ClientPorts {
    /// None unless the node has the slots of Redis Cluster, and a port for each core.
    pub fn of(config: &Config, map: &SlotMap) -> Option<ClientPorts> {
        let first_core = config.core_port(0).filter(|_| config.slots() == SlotHash::Crc16)?;
        let mut runs: Vec<(Slot, CoreId)> = Vec::new();
        for slot in (0..CLUSTER_SLOTS).map(Slot) {
            let core = map.owner(map.shard_of(slot));
            match runs.last_mut() {
                Some((last, of)) if *of == core => *last = slot,
                _ => runs.push((slot, core)),
            }
        }
        Some(ClientPorts {
            main: AnnouncedPort::of(config, config.port),
            first_core: AnnouncedPort::of(config, first_core),
            cores: CoreSlots { count: config.cores, runs: runs.into() },
        })
    }

    pub fn cores(&self) -> u16 {
        self.cores.count
    }

    pub fn of_core(&self, core: CoreId) -> AnnouncedPort {
        let AnnouncedPort { port, tls_port } = self.first_core;
        let moved = |port: u16| port.saturating_add(core.0);
        AnnouncedPort { port: moved(port), tls_port: tls_port.map(moved) }
    }

    /// The core that has a slot, and the last of the neighbouring slots that it has too.
    pub fn run_from(&self, slot: Slot) -> (CoreId, Slot) {
        let runs = &self.cores.runs;
        let (last, core) = runs[runs.partition_point(|(last, _)| *last < slot)];
        (core, last)
    }
}

/// Which core has which slots. As text, `2:0x16,1,0,1x16336` is the number of cores and then the core of each
/// run of slots. A run is as long as the one before, unless it has a length of its own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
struct CoreSlots {
    count: u16,
    /// The last slot of each run, ascending. Together the runs cover all slots.
    runs: Arc<[(Slot, CoreId)]>,
}

impl From<CoreSlots> for String {
    fn from(slots: CoreSlots) -> String {
        let (mut first, mut before, mut runs) = (0, 0, Vec::new());
        for (last, core) in slots.runs.iter() {
            let length = last.0 + 1 - first;
            runs.push(if length == before { core.0.to_string() } else { format!("{}x{length}", core.0) });
            (first, before) = (last.0 + 1, length);
        }
        format!("{}:{}", slots.count, runs.join(","))
    }
}

impl TryFrom<String> for CoreSlots {
    type Error = &'static str;

    fn try_from(text: String) -> Result<CoreSlots, &'static str> {
        CoreSlots::parse(&text).ok_or("it does not name a core for each slot")
    }
}

impl CoreSlots {
    fn parse(text: &str) -> Option<CoreSlots> {
        let (count, rest) = text.split_once(':')?;
        let count: u16 = count.parse().ok()?;
        let (mut end, mut length, mut runs) = (0_u16, 0_u16, Vec::new());
        for run in rest.split(',') {
            let core = match run.split_once('x') {
                Some((core, own)) => {
                    length = own.parse().ok()?;
                    core
                }
                None => run,
            };
            let core = core.parse().ok().filter(|core| *core < count && length > 0)?;
            end = end.checked_add(length)?;
            runs.push((Slot(end - 1), CoreId(core)));
        }
        (end == CLUSTER_SLOTS).then(|| CoreSlots { count, runs: runs.into() })
    }
}

/// A node of the cluster, as this one knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownNode {
    pub id: String,
    /// Where other nodes reach it. Clients use the same host.
    pub address: Arc<Peer>,
    pub ports: ClientPorts,
    /// It has answered this node's last heartbeat.
    pub answers: bool,
    /// The epoch of its map, as of its own last heartbeat.
    pub epoch: u32,
    /// This node has finished the full sync of the slots that it replicates from there as a member.
    pub is_replicated: bool,
}

/// Neighbouring slots of one replica group. Nodes are named by their index in the view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotRange {
    pub first: Slot,
    pub last: Slot,
    pub primary: usize,
    pub replicas: Vec<usize>,
    /// The epoch in which the primary was chosen.
    pub epoch: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterView {
    /// In the order of their ids.
    pub nodes: Vec<KnownNode>,
    /// The index of this node.
    pub own: usize,
    /// Ascending. Together they cover all slots.
    pub ranges: Vec<SlotRange>,
}

impl ClusterView {
    pub fn range_of(&self, slot: Slot) -> &SlotRange {
        &self.ranges[self.ranges.partition_point(|range| range.last < slot)]
    }

    /// Whether this node's copy of a slot may answer reads. During its first full sync it would lack keys.
    fn has_copy(&self, slot: Slot) -> bool {
        let range = self.range_of(slot);
        range.primary == self.own
            || range.replicas.contains(&self.own) && self.nodes[range.primary].is_replicated
    }

    /// The MOVED error for a slot, if its primary answers and knows of its role. Otherwise the client would
    /// be sent to a dead node, or to and fro, and soon give up.
    fn moved(&self, map: &SlotMap, slot: Slot, is_encrypted: bool) -> Option<ClientError> {
        let (Role::Follows(peer) | Role::Moved(peer)) = map.role(TableId(0), slot) else { return None };
        let range = self.range_of(slot);
        let node = &self.nodes[range.primary];
        let is_ready = node.address == *peer && node.answers && node.epoch >= range.epoch;
        let port = node.ports.of_core(node.ports.run_from(slot).0).for_client(is_encrypted);
        is_ready.then(|| ClientError::new(format!("MOVED {} {}:{port}", slot.0, peer.host)))
    }
}

/// A client that may be redirected, or may read from replicas.
pub struct ClusterClient {
    pub view: Arc<ClusterView>,
    pub is_encrypted: bool,
    /// `slot_forward` is on.
    pub may_forward: bool,
}

impl ClusterClient {
    /// As `access::judge`. MOVED names the port of a core. While it is unclear where to redirect the client,
    /// its command is forwarded, and so waits for an election or a handover like that of any other client.
    pub fn judge(
        &self,
        map: &SlotMap,
        access: SlotAccess,
        table: TableId,
        spec: &Spec,
        args: &Args<'_>,
    ) -> Verdict {
        let (view, hash) = (&self.view, SlotHash::Crc16);
        // Invalid arguments are reported by the command itself.
        let keys = spec.keys.of(args).unwrap_or_default();
        let slots = || keys.iter().map(|key| hash.slot_of(args.get(key.arg)));
        let readonly = access.readonly && slots().all(|slot| view.has_copy(slot));
        let judge = |elsewhere| {
            access::judge(map, hash, SlotAccess { elsewhere, readonly, ..access }, table, spec, args)
        };
        if access.elsewhere != Elsewhere::Redirect {
            return judge(access.elsewhere);
        }
        let verdict = judge(Elsewhere::Forward);
        if let Verdict::Forward(_) = verdict
            && let Some(moved) = view.moved(map, slots().next().unwrap_or(Slot(0)), self.is_encrypted)
        {
            return Verdict::Refuse(moved);
        }
        if self.may_forward { verdict } else { judge(Elsewhere::Redirect) }
    }
}

/// The newest view. The replication thread sets it, and each core keeps a copy.
pub type SharedView = Latest<Option<ClusterView>>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cores_of_slots_are_read_as_they_were_written_and_nonsense_is_refused() {
        let text = "2:0x16,1,0,1x16336";
        let slots = CoreSlots::parse(text).expect("it covers all slots");
        let runs = [(15, 0), (31, 1), (47, 0), (16383, 1)].map(|(last, core)| (Slot(last), CoreId(core)));
        assert_eq!(*slots.runs, runs);
        assert_eq!(String::from(slots), text);
        for bad in ["", "2:", "2:0", "2:2x16384", "2:0x16383", "2:0x16384,1", "2:0x0,1x16384", "1:0x65535,0"]
        {
            assert_eq!(CoreSlots::parse(bad), None, "{bad}");
        }
    }
}
