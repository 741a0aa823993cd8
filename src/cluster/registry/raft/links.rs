//! Connections to the nodes that keep the registry, both for Raft itself and for the registry's clients.

use super::state::{Snapshot, State};
use super::store::Store;
use super::types::{Types, Vote};
use super::{ANSWER_WAIT, Envelope, Id, RegistryRequest, RegistryResponse, RegistryUrl, checks};
use haypile_base::slot::assignment::Peer;
use haypile_base::util::locked;
use haypile_io::peer::PeerNode;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::{BasicNode, RaftNetworkFactory, RaftNetworkV2};
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, Weak};
use std::thread::{self, ThreadId};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

/// At most this many idle connections to one node are kept.
const IDLE_MAX: usize = 4;
/// A voter that has been silent for this long where it had moved to may be back at its logged address.
const MOVED_SILENCE_MAX: Duration = Duration::from_secs(5);

/// By the id and the logged address of a voter: another address at which it has answered, and when.
pub type Moved = BTreeMap<(Id, String), (String, Instant)>;

type Failed = RPCError<Types>;

/// Connections to other nodes.
pub struct Links {
    url: Arc<RegistryUrl>,
    idle: Mutex<Idle>,
}

/// Idle connections, by the thread that opened them and by server. A connection works only while the runtime
/// of its thread runs, so each entry also says whether that thread is alive.
type Idle = HashMap<(ThreadId, String), (Weak<()>, Vec<PeerNode>)>;

thread_local!(static ALIVE: Arc<()> = Arc::default());

impl Links {
    pub fn new(url: Arc<RegistryUrl>) -> Arc<Links> {
        Arc::new(Links { url, idle: Mutex::default() })
    }

    fn keep(&self, server: &str, node: PeerNode) {
        let mut idle = locked(&self.idle);
        idle.retain(|_, (thread, _)| thread.strong_count() > 0);
        let new = || (ALIVE.with(Arc::downgrade), Vec::new());
        let (_, there) = idle.entry((thread::current().id(), server.to_owned())).or_insert_with(new);
        if there.len() < IDLE_MAX {
            there.push(node);
        }
    }

    /// Connects in a task of its own. If the caller times out before a distant node accepts, the connection
    /// is kept for the next request.
    async fn connect(self: &Arc<Links>, server: &str) -> io::Result<PeerNode> {
        let Peer { host, port } = Peer::parse(server).ok_or_else(|| io::Error::other("it is no address"))?;
        let (links, server) = (self.clone(), server.to_owned());
        let (connected, is_connected) = oneshot::channel();
        tokio::spawn(async move {
            let config = links.url.config();
            let node = timeout(ANSWER_WAIT, PeerNode::connect(&config, &host, port)).await;
            if let Err(Ok(node)) = connected.send(node.map_err(io::Error::from).flatten()) {
                links.keep(&server, node);
            }
        });
        is_connected.await.map_err(io::Error::other)?
    }

    /// Sends a request. If the caller gives up, the connection is dropped, because a response is still due on
    /// it.
    async fn ask(self: &Arc<Links>, server: &str, ask: RegistryRequest) -> io::Result<RegistryResponse> {
        let cluster_id = self.url.known().cluster_id.clone();
        let request =
            serde_json::to_string(&Envelope { cluster: self.url.cluster.clone(), cluster_id, ask })?;
        let words = ["HAYPILE-REGISTRY", &request];
        let idle = locked(&self.idle)
            .get_mut(&(thread::current().id(), server.to_owned()))
            .and_then(|(_, all)| all.pop());
        // An idle connection may have been closed meanwhile.
        let answered = match idle {
            Some(mut node) => node.ask(&words).await.ok().map(|said| (node, said)),
            None => None,
        };
        let (node, said) = match answered {
            Some(answered) => answered,
            None => {
                let mut node = self.connect(server).await?;
                let said = node.ask(&words).await?;
                (node, said)
            }
        };
        let response = said.map_err(io::Error::other).and_then(|said| Ok(serde_json::from_str(&said)?));
        // A cached name may lead to another node for a while, and that node would give one of these responses.
        // A new connection looks the name up again.
        let may_be_another =
            matches!(response, Err(_) | Ok(RegistryResponse::Is(_) | RegistryResponse::LedBy(_)));
        let is_name = || Peer::parse(server).is_some_and(|peer| peer.host.parse::<IpAddr>().is_err());
        if !(may_be_another && is_name()) {
            self.keep(server, node);
        }
        response
    }

    /// Like `ask`, with a timeout of `ANSWER_WAIT`. An error names the server.
    pub async fn ask_soon(
        self: &Arc<Links>,
        server: &str,
        ask: RegistryRequest,
    ) -> io::Result<RegistryResponse> {
        let response = timeout(ANSWER_WAIT, self.ask(server, ask)).await.map_err(io::Error::from).flatten();
        response.map_err(|error| io::Error::new(error.kind(), format!("{server}: {error}")))
    }
}

pub struct Network(pub Arc<Links>, pub Store);

pub struct Link {
    links: Arc<Links>,
    store: Store,
    to: Id,
    address: String,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Link;

    async fn new_client(&mut self, to: Id, node: &BasicNode) -> Link {
        Link { links: self.0.clone(), store: self.1.clone(), to, address: node.addr.clone() }
    }
}

impl Link {
    async fn ask_within(&self, ask: RegistryRequest, wait: &RPCOption) -> io::Result<RegistryResponse> {
        // Such a leader refuses all requests, and its heartbeats would keep the others from electing another one.
        if self.store.lags() {
            return Err(io::Error::other("this node's disk does not take what the registry writes"));
        }
        let (url, logged) = (&self.links.url, (self.to, self.address.clone()));
        let moved =
            url.known().moved.get(&logged).filter(|(_, heard)| heard.elapsed() < MOVED_SILENCE_MAX).cloned();
        let address = moved.as_ref().map_or(&self.address, |(address, _)| address);
        let response = timeout(wait.hard_ttl(), self.links.ask(address, ask)).await??;
        url.known().moved.extend(moved.map(|(address, _)| (logged, (address, Instant::now()))));
        Ok(response)
    }
}

/// This error makes Raft back off from the node for a while.
fn unreachable(error: io::Error) -> Failed {
    RPCError::Unreachable(Unreachable::new(&error))
}

fn unexpected() -> NetworkError<Types> {
    NetworkError::new(&io::Error::other("it answers something else"))
}

impl RaftNetworkV2<Types> for Link {
    type SnapshotData = State;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        wait: RPCOption,
    ) -> Result<AppendResult<Types>, Failed> {
        let (previous, last) = (request.prev_log_id, request.last_log_id());
        let result = match self
            .ask_within(RegistryRequest::Append(self.to, request), &wait)
            .await
            .map_err(unreachable)?
        {
            RegistryResponse::Appended(response) => checks::append_result(response, previous, last),
            _ => None,
        };
        result.ok_or_else(|| RPCError::Network(unexpected()))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        wait: RPCOption,
    ) -> Result<VoteResponse<Types>, Failed> {
        match self.ask_within(RegistryRequest::Vote(self.to, request), &wait).await.map_err(unreachable)? {
            RegistryResponse::Voted(response) if checks::vote_fits(&response.vote) => Ok(response),
            _ => Err(RPCError::Network(unexpected())),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancelled: impl Future<Output = ReplicationClosed> + Send + 'static,
        wait: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let ask = RegistryRequest::Install(self.to, vote, snapshot.meta, snapshot.snapshot);
        let response = tokio::select! {
            response = self.ask_within(ask, &wait) => response,
            closed = cancelled => return Err(StreamingError::Closed(closed)),
        };
        match response {
            Ok(RegistryResponse::Installed(response)) if checks::vote_fits(&response.vote) => Ok(response),
            Ok(_) => Err(StreamingError::Network(unexpected())),
            Err(error) => Err(StreamingError::Unreachable(Unreachable::new(&error))),
        }
    }
}
