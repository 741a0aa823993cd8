//! The requests about the shared state that a node answers, and their responses. They travel as JSON, so the
//! names of variants and fields are part of the protocol.

use super::state::{Head, Values, read_sent_head};
use crate::entries::to_json;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// The cluster with this id has a new head. Answered by `Done` when it is in force, or by `Lacks`.
    Take {
        cluster: String,
        #[serde(deserialize_with = "read_sent_head")]
        head: Head,
        values: Values,
    },
    /// Asks whether the node could still log in at the others with these users, in Base64. Answered by `Done`,
    /// or refused.
    MayLogIn(String),
    /// Asks whether the node would take these parameters. Answered by `Done`, or refused.
    MayConfigure(BTreeMap<String, String>),
    /// Asks whether the node's own values of these parameters go with the cluster's others. Answered by `Done` or
    /// `Conflict`.
    MayUnset(Vec<String>),
    /// Asks for the scripts with these hashes, unless SCRIPT FLUSH has begun another series. Answered by
    /// `Scripts`.
    Scripts { series: u64, hashes: Vec<String> },
    /// Replaces the cluster's users by these, in Base64. Answered by `Done`.
    RestoreUsers(String),
    /// Answered by `Users`.
    Users,
    /// Makes the node's users those of the cluster, provided that they are still these. `with_password`: its
    /// `requirepass`, too. Answered by `Done`.
    ShareUsers { lines: Vec<String>, with_password: bool },
    /// Internal: replaces the cluster's functions by those of a FUNCTION DUMP in Base64, also in a standby. Answered by
    /// `Done`.
    #[doc(hidden)]
    RestoreFunctions(Option<String>),
}

impl Request {
    /// The command that carries this request.
    pub fn words(&self) -> [String; 3] {
        ["HAYPILE-CLUSTER".to_owned(), "SHARED".to_owned(), to_json(self)]
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    Done,
    /// The keys of the values that the node needs with the head.
    Lacks(Vec<String>),
    /// The parameter that the node would refuse, and why.
    Conflict(String),
    /// Texts in Base64.
    Scripts(Vec<String>),
    /// The lines of ACL LIST.
    Users(Vec<String>),
}
