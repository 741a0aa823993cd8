//! FAILOVER: this node hands the primary role to one of its replicas, and then replicates from it.
//!
//! All cores hold new writes. When no write is in progress and the replica has everything in the logs, it is
//! told to take over. Until then a failover can be aborted, and this node stays the primary. Afterwards it
//! cannot, because both nodes could acknowledge writes. For the same reason, this node stores its new role before it
//! tells the replica.

use crate::common::cores::Cores;
use crate::common::peer_damage::damaged_slots;
use crate::primary::attached::AttachedReplica;
use crate::primary::replicas::Replicas;
use crate::replica::discard::Discard;
use crate::replica::links::LinkTo;
use crate::replica::upstream::Upstream;
use haypile_base::clock::{steady_after, steady_ms};
use haypile_base::error::ClientError;
use haypile_base::invariant;
use haypile_base::node_id::NodeId;
use haypile_engine::scheduler::messages::FailoverPlan;
use haypile_io::peer::{CONNECT_WAIT, PeerNode};
use haypile_replication::protocol::status::{Failover as Stage, Link, PrimaryLinkStatus};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// How often it is checked whether a replica has caught up.
const POLL_EVERY: Duration = Duration::from_millis(2);
/// The delay between two attempts to reach the chosen replica.
const TRY_EVERY: Duration = Duration::from_millis(100);
/// How long a replica may take to say whether it is damaged, and how long a damaged one lets the others go first.
const GOOD_COPY_WAIT: Duration = Duration::from_secs(1);

const ABORTED: &str = "it was aborted";

const NONE: ClientError = ClientError::fixed("ERR No failover in progress.");
const UNDER_WAY: ClientError = ClientError::fixed("ERR FAILOVER already in progress.");
const A_REPLICA: ClientError = ClientError::fixed("ERR FAILOVER is not valid when server is a replica.");
const NO_REPLICAS: ClientError = ClientError::fixed("ERR FAILOVER requires connected replicas.");
const FORCE_NEEDS: ClientError =
    ClientError::fixed("ERR FAILOVER with force option requires both a timeout and target HOST and IP.");
const NO_SUCH: ClientError = ClientError::fixed("ERR FAILOVER target HOST and PORT is not a replica.");
const OFFLINE: ClientError = ClientError::fixed("ERR FAILOVER target replica is not online.");
const TOO_LATE: ClientError = ClientError::fixed(
    "ERR the target may have taken over already: going on until it answers, FAILOVER cannot be aborted",
);
const NOT_OURS: ClientError = ClientError::fixed("ERR this node is no replica of the one that hands over");
const NOT_MEANT: ClientError = ClientError::fixed("ERR another node is to take over, not this one");

/// The replica that is to take over.
#[derive(Clone)]
struct Target {
    host: String,
    port: u16,
    /// Its id, which is checked because its address, as seen from this node, may lead to another node.
    node: NodeId,
}

impl Target {
    /// None if it has not subscribed yet.
    fn new(replica: &AttachedReplica) -> Option<Target> {
        let facts = &replica.facts;
        Some(Target { host: facts.ip.clone(), port: facts.port, node: replica.node? })
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum State {
    Idle,
    Abortable,
    /// FAILOVER ABORT was received, and is answered when the failover has ended.
    Aborted,
    /// The replica may have received HAYPILE-TAKEOVER.
    TakeoverSent,
}

/// The exchange of roles between this node and one of its replicas.
pub struct Failover {
    cores: Rc<Cores>,
    replicas: Rc<Replicas>,
    upstream: Rc<Upstream>,
    state: watch::Sender<State>,
}

impl Failover {
    pub fn new(cores: Rc<Cores>, replicas: Rc<Replicas>, upstream: Rc<Upstream>) -> Failover {
        Failover { cores, replicas, upstream, state: watch::Sender::new(State::Idle) }
    }

    pub fn is_under_way(&self) -> bool {
        self.state() != State::Idle
    }

    fn state(&self) -> State {
        *self.state.borrow()
    }

    fn enter(&self, next: State) {
        let before = self.state.send_replace(next);
        let is_allowed = match next {
            State::Abortable => before == State::Idle,
            State::Aborted | State::TakeoverSent => before == State::Abortable || before == next,
            State::Idle => before != State::Idle,
        };
        assert!(is_allowed, "a failover does not go from {before:?} to {next:?}");
    }

    async fn wait_for_state(&self, is_wanted: impl FnMut(&State) -> bool) {
        self.state.subscribe().wait_for(is_wanted).await.expect("the sender is borrowed");
    }

    fn show(&self, stage: Stage) {
        self.cores.status.change(|status| status.failover = stage);
    }

    /// Begins a failover, and returns when all cores hold new writes.
    ///
    /// # Errors
    /// Why it is refused, in Redis's words.
    pub async fn begin(self: &Rc<Self>, plan: FailoverPlan) -> Result<(), ClientError> {
        let replicas = self.replicas.nodes();
        if self.is_under_way() {
            return Err(UNDER_WAY);
        }
        if self.upstream.is_replica() {
            return Err(A_REPLICA);
        }
        if replicas.is_empty() {
            return Err(NO_REPLICAS);
        }
        if plan.force && (plan.timeout_ms.is_none() || plan.to.is_none()) {
            return Err(FORCE_NEEDS);
        }
        let mut wanted = None;
        if let Some(to) = &plan.to {
            let target = replicas.iter().find(|replica| is_at(replica, to)).ok_or(NO_SUCH)?;
            wanted = Some(Target::new(target).filter(|_| target.facts.online).ok_or(OFFLINE)?);
        }
        self.enter(State::Abortable);
        self.show(Stage::WaitingForSync);
        self.cores.hold_writes(true).await;
        tracing::info!(?plan, "failing over: writes are held");
        let failover = self.clone();
        tokio::task::spawn_local(async move { failover.run(plan, wanted).await });
        Ok(())
    }

    async fn run(&self, plan: FailoverPlan, wanted: Option<Target>) {
        let outcome = self.hand_over(&plan, wanted).await;
        invariant!(outcome.is_err() || self.state() == State::TakeoverSent, "a successor has been told");
        self.enter(State::Idle);
        match outcome {
            Ok((host, port)) => {
                self.upstream.replicate_from(LinkTo::node(host, port, true), Discard::Nothing);
            }
            Err(why) => tracing::warn!(why, "no failover: this node goes on as the primary"),
        }
        self.upstream.note_successor(None);
        self.show(Stage::None);
        self.cores.hold_writes(false).await;
    }

    /// Aborts the current failover, if it still can be, and waits until it has ended.
    pub async fn abort(&self) -> Result<(), ClientError> {
        match self.state() {
            State::Idle => Err(NONE),
            State::TakeoverSent => Err(TOO_LATE),
            State::Abortable | State::Aborted => {
                self.enter(State::Aborted);
                self.wait_for_state(|state| *state != State::Aborted).await;
                Ok(())
            }
        }
    }

    /// HAYPILE-TAKEOVER, on the chosen replica: stops replicating from the primary `from`. `to` is the id of
    /// the intended node. It also succeeds if this node is already a primary, because then it has taken over
    /// before and the reply was lost.
    pub async fn take_over(&self, from: &[u8], to: &[u8]) -> Result<(), ClientError> {
        if to != self.cores.node.run_id.as_bytes() {
            return Err(NOT_MEANT);
        }
        match self.upstream.link_status() {
            // A promotion that is under way may still fail.
            None if !self.is_under_way() && !self.cores.published.is_replica() => Ok(()),
            Some(facts) if facts.node.is_some_and(|node| node == *from) => {
                tracing::info!(host = facts.host, port = facts.port, "taking over from the primary");
                self.upstream.promote(false).await
            }
            _ => Err(NOT_OURS),
        }
    }

    /// Returns the address of the node that has taken over.
    ///
    /// # Errors
    /// Why none has, and none is going to.
    async fn hand_over(&self, plan: &FailoverPlan, wanted: Option<Target>) -> Result<(String, u16), String> {
        let until_ms = plan.timeout_ms.map_or(u64::MAX, steady_after);
        let mut target = self.wait_for_target(plan, wanted.as_ref(), until_ms).await?;
        self.note_target(&target);
        loop {
            let Target { host, port, .. } = &target;
            let sent_before = self.state() == State::TakeoverSent;
            let reached = tokio::select! {
                () = self.wait_for_state(|state| *state == State::Aborted) => return Err(ABORTED.into()),
                reached = self.reach(&target) => reached,
            };
            let taken = match reached {
                Ok(replica) => self.ask_to_take_over(replica, &target).await,
                Err(why) => Err(NotTaken::Unknown(why)),
            };
            let why = match taken {
                Ok(()) => return Ok((target.host, target.port)),
                Err(NotTaken::Refused(why)) if !sent_before => {
                    return Err(match self.upstream.store_role().await {
                        Ok(()) => why,
                        Err(_) => format!("{why}; after a restart it may need REPLICAOF NO ONE"),
                    });
                }
                Err(NotTaken::Refused(why) | NotTaken::Unknown(why)) => why,
            };
            let told = self.state() == State::TakeoverSent;
            tracing::warn!(host, port, why, told, "the replica that is to take over cannot be reached");
            if !told && !plan.force && steady_ms() >= until_ms {
                return Err(format!("the replica cannot be reached: {why}"));
            }
            sleep(TRY_EVERY).await;
            if !told {
                // Choose again: another replica may have caught up, and this one may have less data when it
                // comes back.
                target = self.wait_for_target(plan, wanted.as_ref(), until_ms).await?;
                self.note_target(&target);
            }
        }
    }

    fn note_target(&self, Target { host, port, .. }: &Target) {
        self.upstream.note_successor(Some(PrimaryLinkStatus {
            host: host.clone(),
            port: *port,
            link: Link::Connecting,
            complete: true,
            down_since_ms: steady_ms(),
            offset: self.cores.offset(),
            ..PrimaryLinkStatus::default()
        }));
        self.show(Stage::InProgress);
        tracing::info!(host, port, "failing over: the replica is to take over");
    }

    /// Whether the replica says that it has no damage.
    async fn is_good(&self, Target { host, port, .. }: &Target) -> bool {
        let slots = timeout(GOOD_COPY_WAIT, damaged_slots(&self.cores.config(), host, *port)).await;
        matches!(slots, Ok(Ok(slots)) if slots.is_empty())
    }

    /// Waits until a replica has everything, with no write in progress.
    async fn wait_for_target(
        &self,
        plan: &FailoverPlan,
        wanted: Option<&Target>,
        until_ms: u64,
    ) -> Result<Target, String> {
        let (mut damaged, good_until_ms) =
            (Vec::new(), until_ms.min(steady_after(GOOD_COPY_WAIT.as_millis() as u64)));
        loop {
            if self.state() == State::Aborted {
                return Err(ABORTED.into());
            }
            let now_ms = steady_ms();
            if let Some(ends) = self.cores.quiet_ends().await {
                let mut have = self.replicas.with(&ends);
                let has_choice =
                    plan.to.is_none() && self.replicas.nodes().len() > 1 && now_ms < good_until_ms;
                have.retain(|replica| !has_choice || !damaged.contains(&replica.node));
                let chosen = have.iter().find(|replica| plan.to.as_ref().is_none_or(|to| is_at(replica, to)));
                if let Some(target) = chosen.and_then(Target::new) {
                    if !has_choice || self.is_good(&target).await {
                        return Ok(target);
                    }
                    damaged.push(Some(target.node));
                }
            }
            if now_ms >= until_ms {
                return match (wanted, plan.force) {
                    (Some(target), true) => {
                        tracing::warn!("the replica takes over with what it has");
                        Ok(target.clone())
                    }
                    _ => Err("no replica caught up in time".into()),
                };
            }
            sleep(POLL_EVERY).await;
        }
    }

    async fn reach(&self, target: &Target) -> Result<PeerNode, String> {
        let (config, said) = (self.cores.config(), |error: std::io::Error| error.to_string());
        let mut replica = PeerNode::connect(&config, &target.host, target.port).await.map_err(said)?;
        // Connecting succeeds even if the replica is frozen, so ask it something first, while the failover
        // can still be aborted.
        match replica.node_id().await.map_err(said)? == target.node {
            true => Ok(replica),
            false => Err("another node is at its address".into()),
        }
    }

    async fn ask_to_take_over(&self, mut replica: PeerNode, target: &Target) -> Result<(), NotTaken> {
        let unknown = |error: std::io::Error| NotTaken::Unknown(error.to_string());
        if self.state() != State::TakeoverSent {
            let stored = self.upstream.store_successor(&target.host, target.port).await;
            stored.map_err(|error| NotTaken::Refused(error.0.into_owned()))?;
        }
        if self.state() == State::Aborted {
            return Err(NotTaken::Refused(ABORTED.into()));
        }
        self.enter(State::TakeoverSent);
        invariant!(
            self.upstream.stored_as_replica.get() == Some(true),
            "a primary stores its new role before a replica takes over"
        );
        let words: [&[u8]; 3] = [b"HAYPILE-TAKEOVER", self.cores.node.run_id.as_bytes(), &target.node];
        let taken = replica.ask_within(CONNECT_WAIT, &words).await.map_err(unknown)?;
        taken.map(drop).map_err(|why| NotTaken::Refused(format!("the replica answers: {why}")))
    }
}

fn is_at(replica: &AttachedReplica, (host, port): &(String, u16)) -> bool {
    replica.facts.ip == *host && replica.facts.port == *port
}

/// Why a replica has not taken over.
enum NotTaken {
    /// It has refused, or was not asked.
    Refused(String),
    /// It was not reached, or its answer was lost.
    Unknown(String),
}
