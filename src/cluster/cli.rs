//! A cluster: what its nodes tell each other, and what they decide by it.
//!
//! The decisions are functions and state machines without clocks and sockets. `replicator/cluster/` has the messages,
//! the files and the registry.

use crate::election::Vote;
use crate::map::{Map, NodeLocation};
use crate::member::{Heartbeat, VoteRequest};
use crate::registry::{self, AnyRegistry, Found};
use dial::access::{Access, Server};
use haypile_base::config::Config;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::{SlotHash, TableId};
use haypile_io::tls::rules::trust;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use std::{env, fs, io};

/// The keys of the registry. Every node has an entry below `NODES`.
pub const CLUSTER: &str = "cluster";
pub const EPOCH: &str = "epoch";
pub const LEADER: &str = "leader";
pub const NODES: &str = "nodes/";
pub const TABLE: &str = "tables/0";
pub const MAP: &str = "map/0";
/// A node that brings data writes this key together with its entry. The first map is written only if the key
/// is unchanged, so no such node is overlooked.
pub const NODE_WITH_DATA: &str = "brought";
/// The nodes that no other node hears, by id, with the time since when.
pub const SILENT: &str = "silent";
/// Below this key, each node describes for operators what it is doing and waiting for.
pub const REPORTS: &str = "reports/";
/// The latest changes, and who made them.
pub const EVENTS: &str = "events";
/// The operators' placement requests.
pub const PLACEMENT_REQUESTS: &str = "wishes";
/// Below this key, each node reports its free space and the sizes of its slots.
pub const SPACES: &str = "spaces/";

/// What a node publishes about itself in the registry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Where it serves clients and other nodes.
    pub address: String,
    /// The boot id of its machine.
    pub start: String,
    /// Connections to it are encrypted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tls: bool,
    /// How many tables it can have (`databases`). 0 for a version that supports only one.
    #[serde(default)]
    pub tables: u32,
    /// The added tables of which it may have data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub holds: Vec<TableId>,
    /// Its `cluster_rack`, or empty. Two copies of a slot share a rack only if there are too few racks.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub rack: String,
    /// Its share of all copies, compared with other nodes (`cluster_weight`).
    #[serde(default = "usual_weight")]
    pub weight: u32,
}

fn usual_weight() -> u32 {
    100
}

impl Entry {
    /// Where the node is, for placing copies.
    pub fn location(&self, id: &str) -> NodeLocation {
        NodeLocation { id: id.to_owned(), start: self.start.clone(), rack: self.rack.clone() }
    }

    pub fn peer(&self) -> Result<Peer, String> {
        Peer::parse(&self.address).ok_or_else(|| format!("{:?} is no address", self.address))
    }
}

/// The cluster that a command line names.
#[derive(clap::Args)]
pub struct ClusterArgs {
    #[command(flatten)]
    pub access: Access,
    /// Who logs in at etcd, if that keeps the registry and has users.
    #[arg(long, value_name = "NAME", env = "HAYPILE_ETCD_USER")]
    etcd_user: Option<String>,
    /// The password of that user. Others see arguments: better in the environment.
    #[arg(long, value_name = "PASSWORD", env = "HAYPILE_ETCD_PASSWORD", hide_env_values = true)]
    etcd_password: Option<String>,
    /// The cluster, as its nodes name it: haypile://HOST:PORT,HOST:PORT/NAME, etcd://, etcds:// or file:///DIRECTORY/NAME.
    #[arg(env = "HAYPILE_CLUSTER")]
    cluster: String,
}

impl ClusterArgs {
    pub(crate) fn open(&self) -> Result<AnyRegistry, String> {
        let encryption = &self.access.encryption;
        if encryption.tls || self.cluster.starts_with("etcds:") {
            trust(encryption.rules()?);
        }
        let (masteruser, masterauth) = self.access.login();
        let config = Config {
            masteruser,
            masterauth: masterauth.into(),
            tls_replication: encryption.tls,
            etcd_user: self.etcd_user.clone().unwrap_or_default(),
            etcd_password: self.etcd_password.clone().unwrap_or_default().into(),
            ..Config::default()
        };
        registry::open(&self.cluster, Arc::new(config), None)
    }
}

/// How a command-line tool connects to a node.
pub(crate) fn server_of(entry: &Entry, access: &Access) -> Result<Server, String> {
    if access.encryption.tls && !entry.tls {
        let why = "is reached without encryption, since tls_cluster is off there: leave out --tls";
        return Err(format!("{} {why}", entry.address));
    }
    let Peer { host, port } = entry.peer()?;
    let rules = entry.tls.then(|| access.encryption.rules()).transpose()?;
    Ok(access.by(&host, port, rules))
}

/// The nodes that the registry has, by id.
pub fn entries(found: &BTreeMap<String, Found>) -> Result<Vec<(String, Entry)>, String> {
    let nodes = found.iter().filter_map(|(key, there)| Some((key.strip_prefix(NODES)?, there)));
    let entry = |(id, there): (&str, &Found)| {
        Ok((id.to_owned(), from_json::<Entry>(&format!("the entry of node {id}"), &there.value)?))
    };
    nodes.map(entry).collect()
}

/// The nodes that no other node hears, by id, with the time since when in milliseconds since 1970.
pub fn silent(found: &BTreeMap<String, Found>) -> Result<BTreeMap<String, u64>, String> {
    let there = found.get(SILENT).map(|there| from_json("the silent nodes", &there.value));
    Ok(there.transpose()?.unwrap_or_default())
}

/// The map. Fails if the cluster has none yet.
pub(crate) fn map_of(found: &BTreeMap<String, Found>) -> Result<Map, String> {
    let map = found.get(MAP).ok_or("there is no such cluster, or it has not begun yet")?;
    from_json("the map", &map.value)
}

/// The settings of the first table. The first node writes them, and all others must match.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Table {
    pub slots: u16,
    pub slot_hash: String,
    pub copies: u16,
    pub consistency: String,
}

impl Table {
    pub fn of(config: &Config, slots: u16) -> Table {
        Table {
            slots,
            slot_hash: config.slot_hash.word().into(),
            copies: config.cluster_copies,
            consistency: config.cluster_consistency.word().into(),
        }
    }

    pub(crate) fn hash(&self) -> SlotHash {
        SlotHash::named(&self.slot_hash, self.slots)
    }
}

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
}

/// Prints a warning and asks on the terminal whether to go on. With `yes`, it does not ask.
pub fn is_confirmed(yes: bool, warning: &str) -> Result<bool, String> {
    println!("{warning}");
    if yes {
        return Ok(true);
    }
    println!("Type yes to go on:");
    let mut line = String::new();
    io::stdin().read_line(&mut line).map_err(|error| error.to_string())?;
    let is_yes = line.trim() == "yes";
    if !is_yes {
        println!("nothing is changed");
    }
    Ok(is_yes)
}

/// The user who runs this program, for the events.
pub(crate) fn operator() -> String {
    let user = env::var("USER").unwrap_or_else(|_| "somebody".into());
    match fs::read_to_string("/proc/sys/kernel/hostname") {
        Ok(host) => format!("{user}@{}", host.trim()),
        Err(_) => user,
    }
}

/// Runs a future to completion, for subcommands, which have no runtime.
pub(crate) fn wait_for<T>(what: impl Future<Output = T>) -> Result<T, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    Ok(runtime.map_err(|error| error.to_string())?.block_on(what))
}

pub fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("plain fields are always JSON")
}

/// Formats a time in milliseconds since 1970.
pub fn time_shown(ms: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ms)).to_string()
}

/// `what` names the value in the error message.
pub fn from_json<T: DeserializeOwned>(what: &str, text: &[u8]) -> Result<T, String> {
    serde_json::from_slice(text).map_err(|error| format!("{what}: {error}"))
}
