//! Notices that slots of the source have gone to a server that has not got their keys. The target may then have the last
//! copy, which a comparison would delete.
//!
//! The keys have arrived if the new primary continues the history of the old one, or if the old one has moved them and still
//! runs. So a server that stops right after it has moved its slots away is taken for lost.

use super::primary::Primary;
use crate::tools::migrate::source::link::Ended;
use crate::tools::migrate::source::redis::client::Info;
use dial::access::Server;
use haypile_cluster::map::Map;
use std::collections::{BTreeSet, HashMap};

pub fn keys_lost(what: &str) -> Ended {
    Ended::Failed(format!(
        "{what}, so the target may have the last copy of some keys. To delete what the source lacks, run the command \
         again with --replace"
    ))
}

pub fn slots_lost(server: &Server) -> Ended {
    keys_lost(&format!("{server} is gone, and no replica of it has taken its slots"))
}

pub fn still_runs(server: &Server, run_id: &str) -> bool {
    Primary::new(server.clone()).info("server").is_ok_and(|info| Info::parse(&info).field("run_id") == run_id)
}

/// Which nodes of a cluster of haypile have the copies of each slot.
#[derive(Default)]
pub struct Copies {
    map: Option<Map>,
    /// Where the primaries have answered, by id. A node's `run_id` is its id, and lasts as long as its data.
    servers: HashMap<String, Server>,
}

impl Copies {
    /// Notes who answers at a primary's address. False if that is no primary, such as a new node with an empty directory.
    pub fn note_primary(&mut self, server: &Server, id: &str) -> bool {
        self.servers.insert(id.to_owned(), server.clone());
        self.map.as_ref().is_some_and(|map| map.groups().any(|(group, _)| group.primary == id))
    }

    /// Takes a new map. `Ended::Failed` if keys may have been lost since the last one.
    pub fn check(&mut self, map: Map) -> Result<(), Ended> {
        let mut left = BTreeSet::new();
        for (before, had) in self.map.iter().flat_map(Map::groups) {
            if map.groups().any(|(now, slots)| {
                now.table == before.table && !before.members.contains(&now.primary) && !slots.is_disjoint(had)
            }) {
                left.insert(&before.primary);
            }
        }
        for id in left {
            match self.servers.get(id) {
                Some(server) if still_runs(server, id) => {}
                Some(server) => return Err(slots_lost(server)),
                None => return Err(keys_lost(&format!("no replica has taken the slots of node {id}"))),
            }
        }
        self.map = Some(map);
        Ok(())
    }
}
