//! This node as a member of the registry's Raft group. It answers the other members and the registry's
//! clients.

use super::checks::Unfit;
use super::links::{Links, Network};
use super::restart::{self, Candidates};
use super::state::Snapshot;
use super::store::Store;
use super::types::{Change, LogId, Members, Types};
use super::{
    ANSWER_WAIT, Id, NodeFacts, RegistryRequest, RegistryResponse, RegistryUrl, checks, generation,
    invitations,
};
use crate::registry::voters::{VOTERS, VoterChange, Voters};
use haypile_base::invariant;
use haypile_base::util::locked;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ForwardToLeader, LinearizableReadError, RaftError};
use openraft::{Config, Instant as _, Raft, RaftMetrics, ReadPolicy, SnapshotPolicy, TryAsRef};
use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// The interval of the Raft leader's heartbeats.
const HEARTBEAT_MS: u64 = 200;
/// A member that has had no heartbeat for the greater of these times waits for a further random time between
/// them, and then starts an election. A dead node is noticed after three seconds, and by then the registry
/// needs a leader again.
const ELECTION_MS: [u64; 2] = [400, 800];
/// The shortest time for which a leader has been silent when another one is elected.
const SILENCE: Duration = Duration::from_millis(ELECTION_MS[0] + ELECTION_MS[1]);
/// The number of log entries in one message, which is sent again unless it arrives within a heartbeat. Each
/// entry may hold the whole map.
const ENTRIES_AT_ONCE: u64 = 8;
const SNAPSHOT_EVERY: u64 = 1_000;
const KEPT_BEHIND_SNAPSHOT: u64 = 100;
/// A log with more is shortened at once. An entry with functions or users may take most of a megabyte.
const LOG_MAX_BYTES: usize = 16 << 20;
const LOG_CHECK_EVERY: Duration = Duration::from_millis(500);
const SNAPSHOT_WAIT_MS: u64 = 10_000;
/// How often the leader checks for expired leases.
const LEASE_CHECK_EVERY: Duration = Duration::from_millis(200);

pub struct Member {
    pub url: Arc<RegistryUrl>,
    pub links: Arc<Links>,
    pub id: Id,
    pub raft: Raft<Types, Store>,
    pub(super) store: Store,
    /// On the leader: when each lease was last renewed.
    heard: Mutex<BTreeMap<String, Instant>>,
    /// Held while the members change.
    pub changing: tokio::sync::Mutex<()>,
    /// On the leader: the change that comes next.
    pub wanted: Mutex<Option<VoterChange>>,
    /// The leader sends nothing, so that another one is elected.
    pub steps_down: AtomicBool,
    pub trouble: Mutex<Option<String>>,
    candidates: Mutex<Candidates>,
    /// The last applied entry at the time when a leader was found to lack it.
    ahead_at: Mutex<Option<LogId>>,
}

impl Member {
    /// Starts a thread that keeps this node's part of the registry, if it has one, until the process ends.
    pub fn start(url: Arc<RegistryUrl>, file: &Path) -> Result<Arc<Member>, String> {
        let store = Store::open(file).map_err(|why| {
            format!("{}: {why}. Without the file, this node copies the registry from others", file.display())
        })?;
        let (started, starting) = mpsc::channel();
        let run = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = match runtime {
                Ok(runtime) => runtime,
                Err(error) => return drop(started.send(Err(error.to_string()))),
            };
            runtime.block_on(async {
                match Member::new(url, store).await {
                    Ok(member) => {
                        let member = Arc::new(member);
                        drop(started.send(Ok(member.clone())));
                        let invite = invitations::send(&member.url, &member.links);
                        let (confirm, leases) = (member.confirm_log(), member.end_leases());
                        tokio::join!(confirm, member.take_part(), leases, member.bound_log(), invite);
                    }
                    Err(why) => drop(started.send(Err(why))),
                }
            });
        };
        thread::Builder::new().name("registry".into()).spawn(run).map_err(|error| error.to_string())?;
        starting.recv().map_err(|_| "the registry's thread has ended".to_owned())?
    }

    async fn new(url: Arc<RegistryUrl>, store: Store) -> Result<Member, String> {
        let config = Config {
            cluster_name: url.cluster.clone(),
            heartbeat_interval: HEARTBEAT_MS,
            election_timeout_min: ELECTION_MS[0],
            election_timeout_max: ELECTION_MS[1],
            install_snapshot_timeout: SNAPSHOT_WAIT_MS,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_EVERY),
            max_in_snapshot_log_to_keep: KEPT_BEHIND_SNAPSHOT,
            purge_batch_size: KEPT_BEHIND_SNAPSHOT,
            max_payload_entries: ENTRIES_AT_ONCE,
            // A new member votes only once it has caught up. Before that it could hold up all the others.
            replication_lag_threshold: 0,
            // A member may come back with an older file, so a former leader too must first have its log confirmed.
            allow_log_reversion: Some(true),
            enable_leader_restore: Some(false),
            // A member that is back must hear of the leader before it stands for election.
            backoff: Some("500ms 500ms 500ms".into()),
            ..Config::default()
        };
        let (id, config) = (store.id(), config.validate().map_err(|error| error.to_string())?);
        let links = Links::new(url.clone());
        let network = Network(links.clone(), store.clone());
        let raft = Raft::new(id, Arc::new(config), network, store.clone(), store.clone()).await;
        let raft = raft.map_err(|error| error.to_string())?;
        let (heard, changing, wanted, steps_down, trouble, ahead_at) = Default::default();
        let candidates = Mutex::new(Candidates::Nobody);
        Ok(Member {
            url,
            links,
            id,
            raft,
            store,
            heard,
            changing,
            wanted,
            steps_down,
            trouble,
            candidates,
            ahead_at,
        })
    }

    pub fn metrics(&self) -> RaftMetrics<Types> {
        self.raft.metrics().borrow_watched().clone()
    }

    async fn confirm_log(&self) {
        let voters = || self.logged_voters().addresses;
        restart::confirm_log((self.id, &self.links), || self.store.last_log(), voters, &self.candidates)
            .await;
        self.allow_elections();
    }

    /// Raft does not tell a member that it was removed, so it would stand for election for ever.
    pub fn allow_elections(&self) {
        let may_win = self.votes() && !self.store.is_superseded();
        self.raft.runtime_config().elect(may_win && *locked(&self.candidates) == Candidates::Any);
    }

    /// Whether this node leads, and has lately heard from a quorum.
    pub fn leads(&self) -> bool {
        let metrics = self.metrics();
        let is_alone = metrics.membership_config.voter_ids().eq([self.id]);
        let is_heard = metrics.last_quorum_acked.is_some_and(|at| at.elapsed() < SILENCE);
        let answers = !self.steps_down.load(Ordering::Relaxed) && !self.store.lags();
        metrics.state.is_leader() && metrics.running_state.is_ok() && answers && (is_alone || is_heard)
    }

    /// The voters by this node's own log, which ends where the node was removed.
    pub fn logged_voters(&self) -> Voters {
        voters_of(&self.metrics().membership_config, None)
    }

    /// The newest voters that this node knows of.
    pub fn voters(&self) -> Option<Voters> {
        let logged = Some(self.logged_voters()).filter(|voters| !voters.addresses.is_empty());
        self.url.known().voters.clone().into_iter().chain(logged).max_by_key(|voters| voters.index)
    }

    pub fn votes(&self) -> bool {
        self.voters().is_some_and(|voters| voters.ids().contains(&self.id))
    }

    /// The addresses of the other members, as far as this node knows.
    pub fn others(&self) -> Vec<String> {
        let metrics = self.metrics();
        let nodes = metrics.membership_config.nodes().filter(|(id, _)| **id != self.id);
        nodes.map(|(_, node)| node.addr.clone()).collect()
    }

    pub fn troubles(&self) -> Vec<String> {
        let strangers = Vec::from_iter(self.url.known().strangers.clone()).join(", ");
        let second = format!(
            "a second cluster of this name runs at {strangers}: stop those nodes, or take them out of `cluster`"
        );
        let trouble = locked(&self.trouble).clone();
        let ahead = self.is_ahead().then(|| Unfit::Ahead.to_string());
        trouble.into_iter().chain(ahead).chain((!strangers.is_empty()).then_some(second)).collect()
    }

    /// Whether a leader has lacked an applied entry, and none has continued this log since.
    fn is_ahead(&self) -> bool {
        let applied = self.store.applied().last;
        applied.is_some() && *locked(&self.ahead_at) == applied
    }

    fn check(&self, ask: &RegistryRequest) -> Result<(), String> {
        // Otherwise requests would pile up behind the slow disk.
        if self.store.lags() {
            return Err("its disk does not take what the registry writes".into());
        }
        if let RegistryRequest::Append(to, _)
        | RegistryRequest::Vote(to, _)
        | RegistryRequest::Install(to, ..) = ask
            && *to != self.id
        {
            // The request is for an earlier member at this address, whose votes and log are lost.
            return Err("another node was here, which kept the registry".into());
        }
        if let RegistryRequest::Vote(_, request) = ask
            && !locked(&self.candidates).include(request.last_log_id)
        {
            return Err("it has restarted, and another voter may have a longer log".into());
        }
        let applied = self.store.applied().last;
        let checked = checks::request(ask, self.id, applied);
        if checked == Err(Unfit::Ahead) && !self.is_ahead() {
            *locked(&self.ahead_at) = applied;
            tracing::error!(why = %Unfit::Ahead, "this node refuses the registry's leader");
        }
        // Once that leader's log has grown past this one, its snapshot no longer shows what it lacks.
        if let RegistryRequest::Install(_, _, meta, _) = ask
            && self.is_ahead()
            && generation::of_log(meta.last_log_id) <= generation::of_log(applied)
        {
            return Err(Unfit::Ahead.to_string());
        }
        checked.map_err(|unfit| unfit.to_string())
    }

    pub async fn respond(&self, ask: RegistryRequest) -> Result<RegistryResponse, String> {
        let raft = &self.raft;
        self.check(&ask)?;
        if let Some(elsewhere) = self.redirect(&ask).await? {
            return Ok(elsewhere);
        }
        Ok(match ask {
            RegistryRequest::Who => RegistryResponse::Is(self.facts().await?),
            RegistryRequest::Invite(invitation) => {
                invitations::receive(&self.url, invitation);
                RegistryResponse::Done(true)
            }
            RegistryRequest::Read => {
                let applied = self.store.applied();
                let voters = serde_json::to_string(&voters_of(&applied.membership, Some(self.id)));
                let voters = voters.map_err(|error| error.to_string())?;
                RegistryResponse::Entries(applied.state.content.without_bulk().with(VOTERS, voters))
            }
            RegistryRequest::Get(keys) => {
                RegistryResponse::Entries(self.store.applied().state.content.only(&keys))
            }
            RegistryRequest::Change(Change::Lease(lease, seconds)) => {
                let response = self.write(Change::Lease(lease.clone(), seconds)).await?;
                // Otherwise it would count as a lease of an earlier leader, and would end too soon.
                if matches!(response, RegistryResponse::Done(true)) {
                    locked(&self.heard).insert(lease, Instant::now());
                }
                response
            }
            RegistryRequest::Change(change) => self.write(change).await?,
            RegistryRequest::KeepAlive(lease) => {
                let lasts = self.store.applied().state.leases.contains_key(&lease);
                if lasts {
                    locked(&self.heard).insert(lease, Instant::now());
                }
                RegistryResponse::Done(lasts)
            }
            RegistryRequest::Join(candidate) => {
                self.admit(candidate).await.map(|()| RegistryResponse::Done(true))?
            }
            RegistryRequest::ChangeVoters(change) => {
                *locked(&self.wanted) = Some(change);
                RegistryResponse::Done(true)
            }
            RegistryRequest::Append(_, request) => RegistryResponse::Appended(
                raft.append_entries(request).await.map_err(|error| error.to_string())?.into(),
            ),
            RegistryRequest::Vote(_, request) => {
                RegistryResponse::Voted(raft.vote(request).await.map_err(|error| error.to_string())?)
            }
            RegistryRequest::Install(_, vote, meta, state) => {
                let snapshot = Snapshot { meta, snapshot: state };
                let installed = raft.install_full_snapshot(vote, snapshot).await;
                RegistryResponse::Installed(installed.map_err(|error| error.to_string())?)
            }
        })
    }

    /// None if this node may answer. For all but a write, a leader first confirms with a quorum that it leads.
    async fn redirect(&self, ask: &RegistryRequest) -> Result<Option<RegistryResponse>, String> {
        Ok(match ask {
            _ if !ask.is_for_leader() => None,
            _ if self.steps_down.load(Ordering::Relaxed) => Some(RegistryResponse::LedBy(None)),
            _ if !self.votes() => Some(RegistryResponse::LedBy(self.url.known().leader.clone())),
            RegistryRequest::Change(_) => None,
            _ => match self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
                Ok(read) => {
                    let committed = *read.log_id();
                    invariant!(self.store.applied().last >= Some(committed), "a read sees {committed}");
                    None
                }
                Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                    Some(RegistryResponse::LedBy(None))
                }
                Err(error) => Some(led_by(&error)?),
            },
        })
    }

    async fn facts(&self) -> Result<NodeFacts, String> {
        let has_log = self.raft.is_initialized().await.map_err(|error| error.to_string())?;
        let (voters, last_log, known) = (self.voters(), self.store.last_log(), self.url.known());
        let has_begun = has_log || known.cluster_id.is_some() || !known.nodes.is_empty();
        Ok(NodeFacts { id: self.id, has_begun, servers: self.url.servers.clone(), voters, last_log })
    }

    /// Needs a timeout: a node that falls so far behind that it gets a snapshot never learns the outcome of
    /// its writes.
    async fn write(&self, change: Change) -> Result<RegistryResponse, String> {
        let written = timeout(ANSWER_WAIT, self.raft.client_write(change)).await;
        match written.map_err(|_| "most of those that keep the registry do not answer")? {
            Ok(written) => Ok(RegistryResponse::Done(written.data)),
            Err(error) => led_by(&error),
        }
    }

    /// The leases that have not been renewed in time.
    fn ended(&self) -> Vec<String> {
        let (leases, now) = (self.store.applied().state.leases.clone(), Instant::now());
        let mut heard = locked(&self.heard);
        heard.retain(|lease, _| leases.contains_key(lease));
        let mut lasts = |lease: &String, seconds: u32| {
            // The previous leader may have renewed an unknown lease right up to when it fell silent.
            let since = *heard.entry(lease.clone()).or_insert(now - SILENCE);
            now < since + Duration::from_secs(seconds.into())
        };
        leases
            .iter()
            .filter(|(lease, seconds)| !lasts(lease, **seconds))
            .map(|(lease, _)| lease.clone())
            .collect()
    }

    /// Raft itself takes a snapshot only after a number of entries, however large they are.
    async fn bound_log(&self) {
        loop {
            tokio::time::sleep(LOG_CHECK_EVERY).await;
            if self.store.log_bytes() > LOG_MAX_BYTES {
                // Raft purges no further than its last snapshot, so the next round purges up to this one.
                let (trigger, last) = (self.raft.trigger(), self.metrics().snapshot);
                let purged = trigger.purge_log(last.map_or(0, |last| last.index)).await;
                if let Err(error) = purged.and(trigger.snapshot().await) {
                    return tracing::error!(%error, "this node's part of the registry has ended");
                }
            }
        }
    }

    /// While this node is the leader, ends the leases that have expired.
    async fn end_leases(&self) {
        loop {
            tokio::time::sleep(LEASE_CHECK_EVERY).await;
            if self.metrics().current_leader != Some(self.id) || self.steps_down.load(Ordering::Relaxed) {
                locked(&self.heard).clear();
                continue;
            }
            let ended = self.ended();
            for lease in ended {
                // If this fails, either this node is no longer the leader, or the next round tries again.
                let _ = self.write(Change::End(lease)).await;
            }
        }
    }
}

fn voters_of(members: &Members, leader: Option<Id>) -> Voters {
    Voters {
        index: members.log_id().map_or(0, |at| at.index),
        sets: members.membership().get_joint_config().clone(),
        addresses: members.nodes().map(|(id, node)| (*id, node.addr.clone())).collect(),
        leader,
    }
}

/// Turns a "forward to leader" error into a response that names the leader.
fn led_by<E>(error: &RaftError<Types, E>) -> Result<RegistryResponse, String>
where
    E: TryAsRef<ForwardToLeader<Types>> + Debug + Display,
{
    let other = error.forward_to_leader().ok_or_else(|| error.to_string())?;
    Ok(RegistryResponse::LedBy(other.leader_node.as_ref().map(|node| node.addr.clone())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::BasicNode;

    async fn lone_leader(dir: &Path) -> Member {
        let store = Store::open(&dir.join("registry")).expect("it is new");
        let url = RegistryUrl {
            cluster: "shop".into(),
            servers: Vec::new(),
            config: Mutex::default(),
            known: Mutex::default(),
        };
        let member = Member::new(Arc::new(url), store).await.expect("it starts");
        let members = BTreeMap::from([(member.id, BasicNode::new("127.0.0.1:1"))]);
        member.raft.initialize(members).await.expect("it is new");
        let wait = member.raft.wait(Some(Duration::from_secs(30)));
        wait.current_leader(member.id, "it is alone").await.expect("it elects itself");
        member
    }

    #[tokio::test]
    async fn applied_entries_that_a_leader_lacks_give_way_only_to_a_rescue() {
        let dir = tempfile::tempdir().expect("there is a temporary directory");
        let member = lone_leader(dir.path()).await;
        member.write(Change::Lease("kept".into(), 60)).await.expect("it is the leader");
        let other = member.id ^ 1;
        let install = |vote, last| {
            let meta = openraft::SnapshotMeta { last_log_id: Some(last), ..Default::default() };
            member.check(&RegistryRequest::Install(member.id, vote, meta, Default::default()))
        };
        let (vote, at) = (openraft::Vote::new_committed(90, other), |index| {
            openraft::testing::log_id::<Types>(90, other, index)
        });
        assert!(install(vote, at(5_000)).is_ok() && member.troubles().is_empty());
        assert!(install(vote, at(1)).is_err());
        assert!(member.troubles().concat().contains("haypile cluster rescue-registry"));
        assert!(install(vote, at(5_000)).is_err(), "the leader's log has only grown");
        let (rescued, first) = generation::next(other, Some(at(1)), &vote);
        assert!(install(rescued, first).is_ok());
    }

    #[tokio::test]
    async fn a_new_lease_does_not_count_as_one_of_an_earlier_leader() {
        let dir = tempfile::tempdir().expect("there is a temporary directory");
        let member = lone_leader(dir.path()).await;
        // Both are shorter than `SILENCE`. The first is written as if another leader had granted it.
        member.write(Change::Lease("earlier".into(), 1)).await.expect("it is the leader");
        let lease = RegistryRequest::Change(Change::Lease("new".into(), 1));
        assert!(matches!(member.respond(lease).await, Ok(RegistryResponse::Done(true))));
        assert_eq!(member.ended(), ["earlier"]);
    }
}
