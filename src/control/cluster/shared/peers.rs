//! What this node asks of the other nodes about the shared state.

use super::apply::add_script;
use crate::cluster::Cluster;
use dial::refusal::Refusal;
use haypile_base::clock::boot_ms;
use haypile_base::limits::{SHARED_NODE_WAIT, SHARED_SILENT_NODE_WAIT};
use haypile_base::slot::assignment::Peer;
use haypile_cluster::entries::from_json;
use haypile_cluster::shared::messages::{Request, Response};
use haypile_cluster::shared::state::{State, Values, decode};
use haypile_commands::program::registry;
use haypile_commands::script::Sha;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// How often a node is sent the values that it lacks. Its own state may change in between.
const TRIES: usize = 4;
const CONNECT_AGAIN: Duration = Duration::from_millis(100);

/// Another node.
struct Other {
    cluster: Rc<Cluster>,
    id: String,
    peer: Arc<Peer>,
}

impl Other {
    fn is_heard(&self) -> bool {
        self.cluster.hears(&self.id)
    }

    fn may_be_running(&self) -> bool {
        self.is_heard() || !self.cluster.member.borrow().is_settled(boot_ms())
    }

    /// None if the node is not running, or has an earlier version. A silent node is asked too, briefly, because
    /// it may just have started.
    async fn ask(&self, request: &Request) -> Result<Option<Response>, String> {
        let wait = if self.may_be_running() { SHARED_NODE_WAIT } else { SHARED_SILENT_NODE_WAIT };
        let exchange = async {
            loop {
                let said = self.exchange(&request.words()).await;
                // A node that runs but takes no connection could be locked out unasked.
                if said.is_some()
                    || !matches!(request, Request::MayLogIn(_) | Request::MayConfigure(_))
                    || !self.is_heard()
                {
                    break said;
                }
                sleep(CONNECT_AGAIN).await;
            }
        };
        match timeout(wait, exchange).await {
            Ok(Some(Ok(said))) => from_json("its answer", said.as_bytes()).map(Some),
            // How a node of an earlier version answers the requests.
            Ok(Some(Err(why))) if Refusal::of(&why) == Refusal::Arity => Ok(None),
            Ok(Some(Err(why))) => Err(why.strip_prefix("ERR ").unwrap_or(&why).to_owned()),
            Err(_) if self.is_heard() => Err("it does not answer".into()),
            Ok(None) | Err(_) => Ok(None),
        }
    }

    /// None if there is no connection. The heartbeats report why.
    async fn exchange(&self, words: &[String]) -> Option<Result<String, String>> {
        let links = &self.cluster.shared.links;
        let idle = links.borrow_mut().remove(&self.id);
        // An idle connection may have been closed meanwhile.
        if let Some(mut link) = idle
            && let Ok(said) = link.ask(words).await
        {
            links.borrow_mut().insert(self.id.clone(), link);
            return Some(said);
        }
        let mut link = self.cluster.connect(&self.id, &self.peer).await.ok()?;
        let said = link.ask(words).await.ok()?;
        links.borrow_mut().insert(self.id.clone(), link);
        Some(said)
    }

    async fn send(&self, state: &State) -> Result<(), String> {
        let (cluster, mut values) = (self.cluster.stored.borrow().cluster.clone(), Values::new());
        for _ in 0..TRIES {
            let request =
                Request::Take { cluster: cluster.clone(), head: state.head.clone(), values: values.clone() };
            match self.ask(&request).await? {
                None | Some(Response::Done) => return Ok(()),
                Some(Response::Lacks(keys)) => values.extend(state.values_at(&keys)),
                Some(_) => break,
            }
        }
        Err("it does not take the state".into())
    }
}

/// Includes the nodes that have joined since the last poll.
fn others(cluster: &Rc<Cluster>) -> Vec<Other> {
    let mut all: BTreeMap<String, Arc<Peer>> = cluster.peers();
    all.extend(cluster.shared.nodes.borrow().clone());
    cluster.shared.links.borrow_mut().retain(|id, _| all.contains_key(id));
    all.into_iter().map(|(id, peer)| Other { cluster: cluster.clone(), id, peer }).collect()
}

pub fn is_alone(cluster: &Rc<Cluster>) -> bool {
    others(cluster).is_empty()
}

/// Does something with all other nodes at once. An error names its node.
async fn with_all<F>(cluster: &Rc<Cluster>, work: impl Fn(Other) -> F) -> Result<(), String>
where
    F: Future<Output = Result<(), String>> + 'static,
{
    let mut tasks = JoinSet::new();
    for other in others(cluster) {
        let (peer, done) = (other.peer.clone(), work(other));
        tasks.spawn_local(async move { done.await.map_err(|why| format!("{peer}: {why}")) });
    }
    tasks.join_all().await.into_iter().collect()
}

/// Returns when all running nodes have this node's state in force, or a newer one.
pub async fn spread(cluster: &Rc<Cluster>) -> Result<(), String> {
    let (shared, state) = (&cluster.shared, cluster.shared.state());
    if shared.spread.get() >= state.head.version {
        return Ok(());
    }
    let send = |other: Other| {
        let state = state.clone();
        async move { other.send(&state).await }
    };
    let sent = with_all(cluster, send).await;
    // A node that has failed gets the state from the registry. It must not fail every later command.
    shared.spread.set(shared.spread.get().max(state.head.version));
    sent
}

/// Checks that all other running nodes agree to `MayLogIn` or `MayConfigure`.
pub async fn check(cluster: &Rc<Cluster>, request: Request) -> Result<(), String> {
    let request = Rc::new(request);
    let check = |other: Other| {
        let request = request.clone();
        async move { other.ask(&request).await.map(drop) }
    };
    with_all(cluster, check).await
}

/// Fails only if a node names a conflict. One that cannot answer may have an earlier version, or be out of reach because
/// of these very parameters.
pub async fn check_unset(cluster: &Rc<Cluster>, keys: Vec<String>) -> Result<(), String> {
    let check = |other: Other| {
        let request = Request::MayUnset(keys.clone());
        async move {
            match other.ask(&request).await {
                Ok(Some(Response::Conflict(why))) => Err(why),
                _ => Ok(()),
            }
        }
    };
    with_all(cluster, check).await
}

/// Fetches those of the scripts that other nodes have, as after an EVAL there.
pub async fn find_scripts(cluster: &Rc<Cluster>, mut hashes: Vec<Sha>) {
    let shared = &cluster.shared;
    let Ok(Ok(_searching)) = timeout(SHARED_NODE_WAIT, shared.searches.acquire()).await else { return };
    hashes.retain(|sha| registry::script(sha).is_none());
    let head = shared.state().head.clone();
    if hashes.is_empty() || head.round == 0 {
        return;
    }
    let series = head.scripts.series;
    let request = Rc::new(Request::Scripts { series, hashes: hashes.iter().map(Sha::to_string).collect() });
    let mut tasks = JoinSet::new();
    for other in others(cluster).into_iter().filter(Other::may_be_running) {
        let request = request.clone();
        tasks.spawn_local(async move { other.ask(&request).await });
    }
    while !hashes.is_empty()
        && let Some(answer) = tasks.join_next().await
    {
        // What is not found is answered with NOSCRIPT, and the client sends the text.
        let Ok(Ok(Some(Response::Scripts(texts)))) = answer else { continue };
        if shared.state().head.scripts.series != series {
            break;
        }
        for script in texts.iter().filter_map(|text| add_script(decode(text).ok()?.into()).ok()) {
            hashes.retain(|sha| *sha != script.sha);
        }
    }
}
