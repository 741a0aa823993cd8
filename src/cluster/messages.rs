//! The requests that the nodes of a cluster send to each other, and their responses. They travel as JSON, so
//! the names of variants and fields are part of the protocol.

use crate::clients::Client;
use crate::election::Vote;
use crate::health::Health;
use crate::map::Map;
use crate::member::{Heartbeat, VoteRequest};
use serde::{Deserialize, Serialize};

/// A request from one node to another, sent as the argument of HAYPILE-CLUSTER.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterRequest {
    /// A heartbeat. Answered by `Heard`, where `yes` is a lease grant.
    Beat(Box<Heartbeat>),
    /// A pre-vote: asks whether the node would vote for this request. Answered by `Heard`.
    Would(VoteRequest),
    /// Answered by `Voted` when the promise is on disk.
    Vote(VoteRequest),
    /// Asks for the node's map. Answered by `Map`.
    Map,
    /// Asks the node to sync its logs. Answered by `Heard`.
    Sync,
    /// Asks for the positions of all slots. Answered by `Has`.
    Has,
    /// Asks whether the node is the process that chose this random number. Answered by `Heard`.
    Is(u64),
    /// Asks for the node's clients, for the console. Answered by `Clients`; earlier versions refuse it.
    Clients,
    /// Internal: answered by `Health`; earlier versions refuse it.
    #[doc(hidden)]
    Health,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterResponse {
    /// Yes or no, and the epoch of the node's map.
    Heard {
        yes: bool,
        epoch: u32,
        /// In response to a heartbeat: a core or the disk has been stuck for long, so the node does not serve
        /// clients.
        #[serde(default)]
        hangs: bool,
    },
    Voted(Vote),
    Map(Option<Map>),
    /// The node's id, and what it would vote.
    Has(String, Vote),
    Clients(Vec<Client>),
    /// Internal.
    #[doc(hidden)]
    Health(Health),
}
