//! The registry that the nodes named in the cluster's URL keep themselves, replicated with Raft.
//!
//! Every request goes to the Raft leader. Any other member responds with the leader's address.

mod bootstrap;
mod links;
mod log_file;
mod member;
mod state;
mod store;

use super::content::{Content, Swap};
use super::{Answer, Found, Registry, servers_and_name};
use haypile_base::config::Config;
use links::Links;
use member::Member;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{BasicNode, SnapshotMeta, Vote};
use serde::{Deserialize, Serialize};
use state::{Change, State};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The id of a member of the Raft group.
type Id = u64;

openraft::declare_raft_types!(pub Types: D = Change, R = bool, NodeId = Id, Node = BasicNode, SnapshotData = State);

/// How long one node may take to respond.
const ANSWER_WAIT: Duration = Duration::from_secs(2);
/// How long a request keeps looking for a leader. An election takes less.
const LEADER_WAIT: Duration = Duration::from_secs(3);
const LEADER_PAUSE: Duration = Duration::from_millis(100);

/// The argument of HAYPILE-REGISTRY.
#[derive(Serialize, Deserialize)]
struct Envelope {
    cluster: String,
    ask: RegistryRequest,
}

#[derive(Clone, Serialize, Deserialize)]
enum RegistryRequest {
    /// Answered by `Is`.
    Who,
    /// Answered by `Entries`.
    Read,
    /// Answered by `Entries`.
    Get(Vec<String>),
    /// Answered by `Done`.
    Change(Change),
    /// Answered by `Done`.
    KeepAlive(String),
    /// A node asks to join the Raft group. Answered by `Done`.
    Join(Candidate),
    Append(Id, AppendEntriesRequest<Types>),
    Vote(Id, VoteRequest<Id>),
    Install(Id, Vote<Id>, SnapshotMeta<Id, BasicNode>, State),
}

#[derive(Serialize, Deserialize)]
enum RegistryResponse {
    Is(NodeFacts),
    Entries(Content),
    Done(bool),
    /// This node is not the leader. It names the leader, if there is one.
    LedBy(Option<String>),
    Appended(AppendEntriesResponse<Id>),
    Voted(VoteResponse<Id>),
    Installed(SnapshotResponse<Id>),
}

/// What a node says of itself.
#[derive(Serialize, Deserialize)]
struct NodeFacts {
    id: Id,
    has_begun: bool,
    servers: Vec<String>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Candidate {
    id: Id,
    address: String,
    /// The members that its URL names.
    servers: Vec<String>,
}

/// The parsed URL of the registry, and the credentials for its nodes.
struct RegistryUrl {
    cluster: String,
    servers: Vec<String>,
    config: Mutex<Arc<Config>>,
}

impl RegistryUrl {
    fn config(&self) -> Arc<Config> {
        self.config.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// The file below a node's data directory.
const FILE: &str = "registry";

/// For a registry that has permanently lost its majority: makes the stopped node with this data directory its
/// only member.
pub fn keep_alone(data_dir: &Path) -> Result<(), String> {
    store::keep_alone(&data_dir.join(FILE))
}

/// Whether the argument of a HAYPILE-REGISTRY may read or change keys that `is_meant` selects, apart from what
/// every poll reads. The messages of Raft itself may change any key.
pub fn reaches_keys(request: &[u8], is_meant: impl Fn(&str) -> bool) -> bool {
    let Ok(Envelope { ask, .. }) = serde_json::from_slice(request) else { return false };
    match ask {
        RegistryRequest::Who
        | RegistryRequest::Read
        | RegistryRequest::KeepAlive(_)
        | RegistryRequest::Change(Change::Lease(..) | Change::End(_)) => false,
        RegistryRequest::Get(keys) => keys.iter().any(|key| is_meant(key)),
        RegistryRequest::Change(Change::Swap(swap)) => swap.entries.iter().any(|(key, _)| is_meant(key)),
        RegistryRequest::Change(Change::Remove(key)) => is_meant(&key),
        RegistryRequest::Join(_)
        | RegistryRequest::Append(..)
        | RegistryRequest::Vote(..)
        | RegistryRequest::Install(..) => true,
    }
}

pub struct RaftRegistry {
    url: Arc<RegistryUrl>,
    links: Arc<Links>,
    /// None in a command-line tool.
    member: Option<Arc<Member>>,
    /// The address of the leader at the last request.
    leader: Mutex<Option<String>>,
}

impl RaftRegistry {
    /// `address`: `HOST:PORT,HOST:PORT/NAME`.
    pub fn open(address: &str, config: Arc<Config>, data_dir: Option<&Path>) -> Result<RaftRegistry, String> {
        let parts = servers_and_name(address);
        let (servers, cluster) = parts.ok_or_else(|| {
            format!("\"haypile://{address}\" is not of the form haypile://HOST:PORT,HOST:PORT/NAME")
        })?;
        let url = Arc::new(RegistryUrl { cluster, servers, config: Mutex::new(config) });
        let member = data_dir.map(|dir| Member::start(url.clone(), &dir.join(FILE))).transpose()?;
        Ok(RaftRegistry { links: Links::new(url.clone()), url, member, leader: Mutex::default() })
    }

    fn leader(&self) -> std::sync::MutexGuard<'_, Option<String>> {
        self.leader.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a request to the leader. As with etcd, a change whose response was lost is sent again, and may
    /// then conflict with its own first attempt.
    async fn ask(&self, ask: RegistryRequest) -> io::Result<RegistryResponse> {
        let until = Instant::now() + LEADER_WAIT;
        loop {
            match self.ask_once(&ask).await {
                Err(_) if Instant::now() < until => sleep(LEADER_PAUSE).await,
                response => return response,
            }
        }
    }

    async fn ask_once(&self, ask: &RegistryRequest) -> io::Result<RegistryResponse> {
        let mut servers = VecDeque::from(self.url.servers.clone());
        servers.extend(self.member.iter().flat_map(|member| member.others()));
        if let Some(leader) = self.leader().take() {
            servers.push_front(leader);
        }
        let (mut asked, mut failed) = (Vec::new(), Vec::new());
        if let Some(member) = &self.member {
            match timeout(ANSWER_WAIT, member.respond(ask.clone())).await {
                Ok(Ok(RegistryResponse::LedBy(leader))) => {
                    leader.into_iter().for_each(|leader| servers.push_front(leader))
                }
                Ok(Ok(response)) => return Ok(response),
                // The other members may still have a majority.
                Ok(Err(why)) => failed.push(why),
                Err(_) => failed.push("this node's part of the registry does not answer".to_owned()),
            }
        }
        while let Some(server) = servers.pop_front() {
            if asked.contains(&server) {
                continue;
            }
            match self.links.ask_soon(&server, ask.clone()).await {
                Ok(RegistryResponse::LedBy(leader)) => {
                    leader.into_iter().for_each(|leader| servers.push_front(leader))
                }
                Ok(response) => {
                    *self.leader() = Some(server);
                    return Ok(response);
                }
                Err(why) => failed.push(why.to_string()),
            }
            asked.push(server);
        }
        let why = match failed.is_empty() {
            true => "the nodes that keep the registry have no leader yet".to_owned(),
            false => format!("no leader of the registry answers: {}", failed.join("; ")),
        };
        Err(io::Error::other(why))
    }

    async fn change(&self, change: Change) -> io::Result<bool> {
        done(self.ask(RegistryRequest::Change(change)).await?)
    }
}

fn done(response: RegistryResponse) -> io::Result<bool> {
    match response {
        RegistryResponse::Done(done) => Ok(done),
        _ => Err(io::Error::other("the registry answers something else")),
    }
}

impl Registry for RaftRegistry {
    fn cluster(&self) -> &str {
        &self.url.cluster
    }

    fn read(&self) -> Answer<'_, BTreeMap<String, Found>> {
        Box::pin(async {
            match self.ask(RegistryRequest::Read).await? {
                RegistryResponse::Entries(content) => Ok(content.found()),
                _ => Err(io::Error::other("the registry answers something else")),
            }
        })
    }

    fn get<'r>(&'r self, keys: &'r [String]) -> Answer<'r, BTreeMap<String, Found>> {
        Box::pin(async {
            let response = match self.ask(RegistryRequest::Get(keys.to_vec())).await {
                // A leader of an earlier version returns all entries for a read.
                Err(error) if error.to_string().contains("unknown variant") => {
                    self.ask(RegistryRequest::Read).await
                }
                response => response,
            };
            match response? {
                RegistryResponse::Entries(content) => Ok(content.only(keys).found()),
                _ => Err(io::Error::other("the registry answers something else")),
            }
        })
    }

    fn swap<'r>(
        &'r self,
        unchanged: &'r [(&'r str, u64)],
        entries: &'r [(&'r str, &'r str)],
        lease: Option<&'r str>,
    ) -> Answer<'r, bool> {
        Box::pin(self.change(Change::Swap(Swap::new(unchanged, entries, lease))))
    }

    fn remove<'r>(&'r self, key: &'r str) -> Answer<'r, ()> {
        Box::pin(async { self.change(Change::Remove(key.to_owned())).await.map(drop) })
    }

    fn lease(&self, seconds: u32) -> Answer<'_, String> {
        Box::pin(async move {
            let name = format!("{:016x}", fastrand::u64(..));
            self.change(Change::Lease(name.clone(), seconds)).await?;
            Ok(name)
        })
    }

    fn keep_alive<'r>(&'r self, lease: &'r str) -> Answer<'r, bool> {
        Box::pin(async { done(self.ask(RegistryRequest::KeepAlive(lease.to_owned())).await?) })
    }

    fn answer(&self, request: Vec<u8>) -> Answer<'_, String> {
        Box::pin(async move {
            let member = self.member.as_ref().ok_or_else(|| io::Error::other("this is no node"))?;
            let Envelope { cluster, ask } = serde_json::from_slice(&request)?;
            if cluster != self.url.cluster {
                let own = &self.url.cluster;
                return Err(io::Error::other(format!("this node is in the cluster {own}, not {cluster}")));
            }
            Ok(serde_json::to_string(&member.respond(ask).await.map_err(io::Error::other)?)?)
        })
    }

    fn configure(&self, config: &Arc<Config>) {
        *self.url.config.lock().unwrap_or_else(PoisonError::into_inner) = config.clone();
    }

    fn nodes(&self) -> Vec<String> {
        self.url.servers.clone()
    }

    fn troubles(&self) -> Vec<String> {
        self.member.as_ref().map(|member| member.troubles()).unwrap_or_default()
    }
}
