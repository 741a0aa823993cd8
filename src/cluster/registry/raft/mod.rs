//! The registry that the cluster's nodes keep themselves, replicated with Raft.
//!
//! Every request goes to the Raft leader. Any other node responds with the leader's address.

mod bootstrap;
mod changes;
mod checks;
mod generation;
mod invitations;
mod links;
mod log_file;
mod member;
mod restart;
mod search;
mod state;
mod store;
mod types;

use super::content::{Content, Swap};
use super::voters::{ChosenBy, VOTERS, VoterChange, Voters};
use super::{Answer, Found, Registry, servers_and_name};
use dial::refusal::{OTHER_CLUSTER, Refusal};
use haypile_base::config::Config;
use haypile_base::slot::assignment::Peer;
use haypile_base::util::locked;
use haypile_io::peer::is_own_address;
use links::{Links, Moved};
use member::Member;
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, VoteRequest, VoteResponse};
use search::Search;
use serde::{Deserialize, Serialize};
use state::State;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use types::{AppendEntriesResponse, Change, LogId, Meta, Types, Vote};

/// The id of a member of the Raft group.
type Id = u64;

/// How long one node may take to respond.
const ANSWER_WAIT: Duration = Duration::from_secs(2);
/// How long a request keeps looking for a leader. An election takes less.
const LEADER_WAIT: Duration = Duration::from_secs(3);
const LEADER_PAUSE: Duration = Duration::from_millis(100);
/// How many nodes, chosen at random, are asked for the leader beside the voters and those of the URL.
const OTHERS_ASKED_MAX: usize = 8;

const UNEXPECTED: &str = "the registry answers something else";

/// The argument of HAYPILE-REGISTRY.
#[derive(Serialize, Deserialize)]
struct Envelope {
    cluster: String,
    /// None from a tool, a node that has not joined yet, or an earlier version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cluster_id: Option<String>,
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
    /// Answered by `Done`, before the change begins.
    ChangeVoters(VoterChange),
    /// Answered by `Done`.
    Invite(Invitation),
    Append(Id, AppendEntriesRequest<Types>),
    Vote(Id, VoteRequest<Types>),
    Install(Id, Vote, Meta, State),
}

impl RegistryRequest {
    fn is_for_leader(&self) -> bool {
        use RegistryRequest::{Append, Install, Invite, Vote, Who};
        !matches!(self, Who | Invite(_) | Append(..) | Vote(..) | Install(..))
    }
}

#[derive(Serialize, Deserialize)]
enum RegistryResponse {
    Is(NodeFacts),
    Entries(Content),
    Done(bool),
    /// This node is not the leader. It names the leader, if there is one.
    LedBy(Option<String>),
    Appended(AppendEntriesResponse),
    Voted(VoteResponse<Types>),
    Installed(SnapshotResponse<Types>),
}

/// What a node says of itself.
#[derive(Serialize, Deserialize)]
struct NodeFacts {
    id: Id,
    /// It has a part of the registry, or knows that there is one.
    has_begun: bool,
    servers: Vec<String>,
    #[serde(default)]
    voters: Option<Voters>,
    /// None if its log is empty, and from an earlier version.
    #[serde(default)]
    last_log: Option<LogId>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Invitation {
    /// What the sender's URL names.
    servers: Vec<String>,
    /// The addresses of the cluster's nodes.
    nodes: Vec<String>,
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
    known: Mutex<Known>,
}

/// What this process has learned beyond the URL.
#[derive(Default)]
struct Known {
    cluster_id: Option<String>,
    /// The addresses of all nodes, from the data directory or from an invitation.
    nodes: Vec<String>,
    /// A request has been made. By then a node has said what its data directory remembers.
    is_in_use: bool,
    /// The address of the leader at the last request, unless that was this node.
    leader: Option<String>,
    /// As of the last read.
    voters: Option<Voters>,
    chosen_by: Option<ChosenBy>,
    /// The addresses of the URL at which another cluster of this name runs.
    strangers: BTreeSet<String>,
    /// What the last search has met that found no leader. Only a leader can correct the addresses in the log, and
    /// it may need these voters to be elected.
    moved: Moved,
}

impl RegistryUrl {
    fn known(&self) -> MutexGuard<'_, Known> {
        locked(&self.known)
    }

    fn is_own(&self, server: &str) -> bool {
        Peer::parse(server).is_some_and(|peer| is_own_address(&self.config(), &peer))
    }

    fn config(&self) -> Arc<Config> {
        locked(&self.config).clone()
    }
}

/// The file below a node's data directory.
const FILE: &str = "registry";

/// For a registry that has permanently lost its majority: makes the stopped node with this data directory its
/// only member.
pub fn keep_alone(data_dir: &Path) -> Result<(), String> {
    store::keep_alone(&data_dir.join(FILE))
}

/// Internal: whether the argument of a HAYPILE-REGISTRY changes nothing.
#[doc(hidden)]
pub fn only_reads(request: &[u8]) -> bool {
    serde_json::from_slice(request).is_ok_and(|Envelope { ask, .. }| match ask {
        // Without a lease it only asks who leads.
        RegistryRequest::KeepAlive(lease) => lease.is_empty(),
        ask => matches!(ask, RegistryRequest::Who | RegistryRequest::Read | RegistryRequest::Get(_)),
    })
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
        | RegistryRequest::ChangeVoters(_)
        | RegistryRequest::Invite(_)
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
}

impl RaftRegistry {
    /// `address`: `HOST:PORT,HOST:PORT/NAME`.
    pub fn open(address: &str, config: Arc<Config>, data_dir: Option<&Path>) -> Result<RaftRegistry, String> {
        let parts = servers_and_name(address);
        let (servers, cluster) = parts.ok_or_else(|| {
            format!("\"haypile://{address}\" is not of the form haypile://HOST:PORT,HOST:PORT/NAME")
        })?;
        let url =
            Arc::new(RegistryUrl { cluster, servers, config: Mutex::new(config), known: Mutex::default() });
        let member = data_dir.map(|dir| Member::start(url.clone(), &dir.join(FILE))).transpose()?;
        Ok(RaftRegistry { links: Links::new(url.clone()), url, member })
    }

    fn voters(&self) -> Option<Voters> {
        self.member.as_ref().map_or_else(|| self.url.known().voters.clone(), |member| member.voters())
    }

    /// Sends a request to the leader. As with etcd, a change whose response was lost is sent again, and may
    /// then conflict with its own first attempt.
    async fn ask(&self, ask: RegistryRequest) -> io::Result<RegistryResponse> {
        self.url.known().is_in_use = true;
        let until = Instant::now() + LEADER_WAIT;
        if let Ok(response) = self.ask_leader(&ask).await {
            return Ok(response);
        }
        loop {
            self.find_leader(until.max(Instant::now() + ANSWER_WAIT)).await?;
            match self.ask_leader(&ask).await {
                Err(why) if Instant::now() < until && !Refusal::Forbidden.is_in(&why.to_string()) => {
                    sleep(LEADER_PAUSE).await
                }
                response => return response,
            }
        }
    }

    /// Asks the node that is believed to lead, and forgets it if that fails.
    async fn ask_leader(&self, ask: &RegistryRequest) -> io::Result<RegistryResponse> {
        let leader = self.url.known().leader.clone();
        let response = match (&leader, &self.member) {
            (_, Some(member)) if member.leads() => {
                self.url.known().leader = None;
                let response = timeout(ANSWER_WAIT, member.respond(ask.clone())).await;
                let silent = |_| Err("this node's part of the registry does not answer".to_owned());
                response.unwrap_or_else(silent).map_err(io::Error::other)
            }
            (Some(leader), _) => self.links.ask_soon(leader, ask.clone()).await,
            (None, _) => Ok(RegistryResponse::LedBy(None)),
        };
        let error = match response {
            Ok(RegistryResponse::LedBy(_)) => io::Error::other("the registry has just lost its leader"),
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        self.url.known().leader.take_if(|known| Some(&*known) == leader.as_ref());
        Err(error)
    }

    async fn find_leader(&self, until: Instant) -> io::Result<()> {
        let mut servers = self.url.known().nodes.clone();
        fastrand::shuffle(&mut servers);
        servers.truncate(OTHERS_ASKED_MAX);
        servers.extend_from_slice(&self.url.servers);
        let leads = || self.member.as_ref().is_some_and(|member| member.leads());
        let mut search = Search::new(self.links.clone(), servers, self.voters());
        match search.run(until, leads).await {
            None if !leads() => {
                if let Some(member) = &self.member {
                    let moved = search.moved(&member.logged_voters());
                    self.url.known().moved = moved;
                }
                let own = self.member.as_ref().map(|member| (member.id, member.store.last_log()));
                return Err(io::Error::other(search.failure(own)));
            }
            leader => self.url.known().leader = leader,
        }
        Ok(())
    }

    async fn change(&self, change: Change) -> io::Result<bool> {
        done(self.ask(RegistryRequest::Change(change)).await?)
    }
}

fn done(response: RegistryResponse) -> io::Result<bool> {
    match response {
        RegistryResponse::Done(done) => Ok(done),
        _ => Err(io::Error::other(UNEXPECTED)),
    }
}

impl Registry for RaftRegistry {
    fn cluster(&self) -> &str {
        &self.url.cluster
    }

    fn read(&self) -> Answer<'_, BTreeMap<String, Found>> {
        Box::pin(async {
            let RegistryResponse::Entries(content) = self.ask(RegistryRequest::Read).await? else {
                return Err(io::Error::other(UNEXPECTED));
            };
            let found = content.found();
            let voters = found.get(VOTERS).map(|there| serde_json::from_slice(&there.value)).transpose()?;
            self.url.known().voters = voters;
            Ok(found)
        })
    }

    fn get<'r>(&'r self, keys: &'r [String]) -> Answer<'r, BTreeMap<String, Found>> {
        Box::pin(async {
            let response = match self.ask(RegistryRequest::Get(keys.to_vec())).await {
                // A leader of an earlier version returns all entries for a read.
                Err(error) if Refusal::UnknownRequest.is_in(&error.to_string()) => {
                    self.ask(RegistryRequest::Read).await
                }
                response => response,
            };
            match response? {
                RegistryResponse::Entries(content) => Ok(content.only(keys).found()),
                _ => Err(io::Error::other(UNEXPECTED)),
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
            let Envelope { cluster, cluster_id, ask } = serde_json::from_slice(&request)?;
            if cluster != self.url.cluster {
                let own = &self.url.cluster;
                return Err(io::Error::other(format!("this node is in the cluster {own}, not {cluster}")));
            }
            let own_id = self.url.known().cluster_id.clone();
            let response = match (cluster_id, own_id) {
                (Some(id), Some(own)) if id != own => return Err(io::Error::other(OTHER_CLUSTER)),
                // This may be a second registry, which has only just formed.
                (Some(_), None) if ask.is_for_leader() => RegistryResponse::LedBy(None),
                _ => member.respond(ask).await.map_err(io::Error::other)?,
            };
            Ok(serde_json::to_string(&response)?)
        })
    }

    fn configure(&self, config: &Arc<Config>) {
        *locked(&self.url.config) = config.clone();
    }

    fn nodes(&self) -> Vec<String> {
        self.voters()
            .map_or_else(|| self.url.servers.clone(), |voters| voters.addresses.into_values().collect())
    }

    fn raft_id(&self) -> Option<u64> {
        self.member.as_ref().map(|member| member.id)
    }

    fn remember(&self, cluster_id: &str, nodes: Vec<String>) {
        let mut known = self.url.known();
        known.cluster_id = Some(cluster_id.to_owned());
        // A node that has just joined still needs those of its invitation.
        if !nodes.is_empty() {
            known.nodes = nodes;
        }
    }

    fn set_chosen_by(&self, chosen_by: ChosenBy) {
        self.url.known().chosen_by = Some(chosen_by);
    }

    fn change_voters(&self, change: VoterChange) -> Answer<'_, ()> {
        Box::pin(async { done(self.ask(RegistryRequest::ChangeVoters(change)).await?).map(drop) })
    }

    fn resign(&self) {
        self.member.iter().for_each(|member| member.resign());
    }

    fn troubles(&self) -> Vec<String> {
        self.member.as_ref().map(|member| member.troubles()).unwrap_or_default()
    }
}
