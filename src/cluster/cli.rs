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

/// Keys of the registry. Below `NODES` every node has an entry.
pub const CLUSTER: &str = "cluster";
pub const EPOCH: &str = "epoch";
pub const LEADER: &str = "leader";
pub const NODES: &str = "nodes/";
pub const TABLE: &str = "tables/0";
pub const MAP: &str = "map/0";
/// Written by nodes that bring data, together with their entries: whoever begins a cluster must know of all of them.
pub const NODE_WITH_DATA: &str = "brought";
/// The nodes that nobody hears: since when, by id.
pub const SILENT: &str = "silent";
/// Below it, by node: lines for people about what it does and waits for.
pub const REPORTS: &str = "reports/";
/// The last changes, and who has made them.
pub const EVENTS: &str = "events";
/// What operators want.
pub const PLACEMENT_REQUESTS: &str = "wishes";
/// Below it, by node: how much room it has, and how much its slots take.
pub const SPACES: &str = "spaces/";

/// A node's entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Where it serves clients and other nodes.
    pub address: String,
    /// Which start of its machine it runs in.
    pub start: String,
    /// Connections to it are encrypted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tls: bool,
    /// As many tables it can have (`databases`). 0: it is of a version that knows only one.
    #[serde(default)]
    pub tables: u32,
    /// The added tables of which it may have data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub holds: Vec<TableId>,
    /// Two copies are in the same one only if there are too few (`cluster_rack`). Empty: it is in none that is known.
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
    /// The node as a place for slots.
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

/// A node, for a program.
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

/// Since when nobody hears which nodes, milliseconds since 1970, by id.
pub fn silent(found: &BTreeMap<String, Found>) -> Result<BTreeMap<String, u64>, String> {
    let there = found.get(SILENT).map(|there| from_json("the silent nodes", &there.value));
    Ok(there.transpose()?.unwrap_or_default())
}

/// The map of a cluster that must have begun.
pub(crate) fn map_of(found: &BTreeMap<String, Found>) -> Result<Map, String> {
    let map = found.get(MAP).ok_or("there is no such cluster, or it has not begun yet")?;
    from_json("the map", &map.value)
}

/// What the first node settles about the table.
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

/// From one node to another, as the argument of HAYPILE-CLUSTER.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterRequest {
    /// Answered by `Heard`.
    Beat(Box<Heartbeat>),
    /// Whether the node would follow this call. Answered by `Heard`.
    Would(VoteRequest),
    /// Answered by `Voted` when the promise is on disk.
    Vote(VoteRequest),
    /// Answered by `Map`.
    Map,
    /// To have everything on disk that has arrived. Answered by `Heard`.
    Sync,
    /// What the node has of all slots. Answered by `Has`.
    Has,
    /// Whether this is the process that has chosen this number. Answered by `Heard`.
    Is(u64),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterResponse {
    /// Yes or no, and the epoch of the node's map.
    Heard {
        yes: bool,
        epoch: u32,
        /// To `Beat`: a core or the disk has done nothing for long, so clients get no answers there.
        #[serde(default)]
        hangs: bool,
    },
    Voted(Vote),
    Map(Option<Map>),
    /// The node's id, and what it would vote.
    Has(String, Vote),
}

/// Asks on the terminal whether to go on. `yes`: it has been answered.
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

/// Who runs this program, for the events.
pub(crate) fn operator() -> String {
    let user = env::var("USER").unwrap_or_else(|_| "somebody".into());
    match fs::read_to_string("/proc/sys/kernel/hostname") {
        Ok(host) => format!("{user}@{}", host.trim()),
        Err(_) => user,
    }
}

/// For a subcommand, which has no runtime.
pub(crate) fn wait_for<T>(what: impl Future<Output = T>) -> Result<T, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    Ok(runtime.map_err(|error| error.to_string())?.block_on(what))
}

pub fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("plain fields are always JSON")
}

/// A moment in milliseconds since 1970, for people.
pub fn time_shown(ms: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ms)).to_string()
}

/// `what`: for the error.
pub fn from_json<T: DeserializeOwned>(what: &str, text: &[u8]) -> Result<T, String> {
    serde_json::from_slice(text).map_err(|error| format!("{what}: {error}"))
}
