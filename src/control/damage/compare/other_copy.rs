//! The replicas with which a primary compares its slots, and its connections to them.

use super::messages::{Request, Response};
use super::reader::SlotDigest;
use crate::common::cores::Cores;
use crate::primary::replica_list;
use crate::primary::replicas::Replicas;
use dial::refusal::Refusal;
use haypile_base::limits::compare::SILENCE;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::set::{self, TableSlots};
use haypile_cluster::entries::{from_json, to_json};
use haypile_io::peer::PeerNode;
use std::collections::BTreeMap;

pub const UNEXPECTED: &str = "its answer does not fit the request";

/// A replica that should have some of the slots that are being compared.
pub struct OtherCopy {
    node: String,
    pub address: String,
    /// The slots that are still to be compared with it.
    pub open: TableSlots,
    /// Why the last attempt could not read one of them, here or there.
    pub read_error: Option<String>,
    /// The connection, or why this replica takes no more part.
    pub connection: Result<PeerNode, String>,
}

/// The replicas of these slots, not yet connected to. In a cluster they include the members that are down.
pub fn of(cores: &Cores, replicas: &Replicas, slots: &TableSlots) -> Vec<OtherCopy> {
    let mut all: BTreeMap<(String, String), TableSlots> = BTreeMap::new();
    let mut add = |node: String, address: String, has: &TableSlots| {
        let open = all.entry((node, address)).or_default();
        *open = set::union(open, &set::common(slots, has));
    };
    if let Some(overview) = cores.node.overview.look() {
        let groups = overview.map.iter().flat_map(|map| map.groups());
        for (group, has) in groups.filter(|(group, _)| group.primary == overview.own) {
            // The one of two copies that is down is no member, but is missed all the same.
            let missed = group.joining().filter(|_| group.members.len() == 1);
            for node in group.members.iter().chain(missed).filter(|node| **node != overview.own) {
                let address =
                    overview.nodes.iter().find(|seen| seen.id == *node).map_or(node, |seen| &seen.address);
                add(node.clone(), address.clone(), &[(group.table, has.clone())].into());
            }
        }
    } else {
        for replica in replicas.nodes() {
            let Some(node) = replica.node else { continue };
            let address = replica_list::peer(&replica.facts).to_string();
            add(
                String::from_utf8_lossy(&node).into_owned(),
                address,
                replica.slots.as_deref().unwrap_or(slots),
            );
        }
    }
    let other = |((node, address), open)| OtherCopy {
        node,
        address,
        open,
        read_error: None,
        connection: Err("it does not replicate from this node now".into()),
    };
    all.into_iter().filter(|(_, open)| !open.is_empty()).map(other).collect()
}

impl OtherCopy {
    pub fn is_attached(&self, replicas: &Replicas) -> bool {
        replicas
            .nodes()
            .iter()
            .any(|of| of.node.is_some_and(|id| id == *self.node.as_bytes()) && of.is_alive())
    }

    pub async fn connect(&mut self, cores: &Cores) {
        let connecting = async {
            let Peer { host, port } = Peer::parse(&self.address).ok_or("its address is not known")?;
            let failed = |error: std::io::Error| error.to_string();
            let mut there = PeerNode::connect(&cores.config(), &host, port).await.map_err(failed)?;
            match there.node_id().await.map_err(failed)? == *self.node.as_bytes() {
                true => Ok(there),
                false => Err("another node has its address".to_owned()),
            }
        };
        self.connection = connecting.await;
    }

    /// None if the replica has failed, now or before.
    pub async fn ask(&mut self, request: &Request) -> Option<Response> {
        let words = ["HAYPILE-DAMAGE", "COMPARE", &to_json(request)];
        let response = match self.connection.as_mut().ok()?.ask_within(SILENCE, &words).await {
            Ok(Ok(text)) => from_json("its answer", text.as_bytes()),
            Ok(Err(why)) if Refusal::of(&why) == Refusal::UnknownCommand => {
                Err("it has an earlier version".into())
            }
            Ok(Err(why)) => Err(why),
            Err(error) => Err(error.to_string()),
        };
        response.map_err(|why| self.connection = Err(why)).ok()
    }

    /// Waits for the digests of a snapshot that the replica has taken.
    pub async fn digests(&mut self, number: u64) -> Option<Vec<SlotDigest>> {
        loop {
            match self.ask(&Request::Poll(number)).await? {
                Response::Digests(None) => {}
                Response::Digests(digests) => return digests,
                _ => self.connection = Err(UNEXPECTED.into()),
            }
        }
    }
}
