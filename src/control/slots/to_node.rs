//! Moves slots to another node, which replicates them and becomes their primary during a pause.
//!
//! Until the hand-over is written to disk here, any failure leaves everything as it was. From then on this
//! node no longer serves the slots, whatever happens, because the other node may have become their primary.

use super::change::Change;
use super::deadlock;
use super::digest::Digesting;
use super::moves::Moves;
use super::roles::Roles;
use super::settle::take_over;
use super::steps::{self, Move, MoveFailure};
use crate::primary::attached::AttachedReplica;
use crate::primary::move_lag::MoveLag;
use dial::refusal::IS_MOVING;
use haypile_base::limits;
use haypile_base::node_id::NodeId;
use haypile_base::slot::assignment::{Assignment, Peer, Role};
use haypile_base::slot::set::{self, SlotSet, TableSlots};
use haypile_base::slot::{ShardId, TableId};
use haypile_base::{invariant, sometimes};
use haypile_engine::routing::topology::Pause;
use haypile_io::peer::{Line, PeerNode};
use haypile_storage::binlog::Lsn;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// Moves slots, of which this node must be the primary, to another node.
///
/// # Errors
/// Why they could not be moved.
pub async fn run(
    moves: &Moves,
    change: &Change,
    roles: &Roles,
    (table, slots): (TableId, SlotSet),
    peer: Peer,
) -> Result<(), String> {
    moves.begin(Some(table), &slots, peer.to_string());
    let moved = match ToNode::connect(moves, change, roles, (table, slots.clone()), peer).await {
        Ok(mut moving) => steps::run(&mut moving, &moves.progress).await,
        Err(why) => Err(why),
    };
    moves.end(&slots, moved)
}

/// A move of slots to another node.
struct ToNode<'m> {
    moves: &'m Moves,
    change: &'m Change,
    roles: &'m Roles,
    table: TableId,
    slots: SlotSet,
    named: TableSlots,
    peer: Arc<Peer>,
    there: PeerNode,
    /// Id of the other node.
    node: NodeId,
    /// The address at which the other node reaches this one.
    own: Peer,
    /// This move has made the other node a replica of the slots, and must undo that if it fails.
    has_started_replica: bool,
    stage: Stage,
}

/// What is known of the other node's copy.
#[derive(Debug, PartialEq, Eq)]
enum Stage {
    Copying,
    /// The next pause is that of the hand-over.
    Compared,
    /// The slots are paused, and the other node has all their records. Outside a cluster, it has synced them.
    Complete,
}

impl<'m> ToNode<'m> {
    /// This node must be the primary of the slots.
    async fn connect(
        moves: &'m Moves,
        change: &'m Change,
        roles: &'m Roles,
        (table, slots): (TableId, SlotSet),
        peer: Peer,
    ) -> Result<ToNode<'m>, String> {
        let failed = |why: std::io::Error| format!("{peer}: {why}");
        let config = moves.cores.config();
        let mut there = PeerNode::connect(&config, &peer.host, peer.port).await.map_err(failed)?;
        let node = there.node_id().await.map_err(failed)?;
        if let Some(cluster) = moves.cluster.get() {
            cluster.may_hand_over((table, &slots), &node)?;
        }
        let own = there.own_address(&config).map_err(failed)?;
        let named = TableSlots::from([(table, slots.clone())]);
        let peer = Arc::new(peer);
        Ok(ToNode {
            moves,
            change,
            roles,
            table,
            slots,
            named,
            peer,
            there,
            node,
            own,
            has_started_replica: false,
            stage: Stage::Copying,
        })
    }

    /// The table must have the same number of slots on both nodes, so that keys lie in the same ones.
    async fn same_table(&mut self) -> Result<(), String> {
        let table = self.table.0.to_string();
        let words = ["pkcluster", "info", "table", &table];
        let reply = self.ask(limits::SLOT_PEER_WAIT, &words).await?;
        let theirs = reply.lines().find_map(|line| line.trim().strip_prefix("partition_num: "));
        let own = self.roles.assigned().slots(self.table).expect("the table has slots here").to_string();
        match theirs {
            Some(theirs) if theirs != own => {
                Err(format!("table {table} has {theirs} slots at {}, and {own} here", self.peer))
            }
            _ => Ok(()),
        }
    }

    /// Makes the other node replicate the slots.
    async fn take(&mut self) -> Result<(), String> {
        let take = self.words("takeslots", &[&self.own.host, &self.own.port.to_string()]);
        match self.there.ask_within(limits::SLOT_PEER_WAIT, &take).await {
            Ok(Ok(_)) => Ok(()),
            // It has refused the command, so there is nothing to undo.
            Ok(Err(why)) => Err(format!("{} answers: {why}", self.peer)),
            Err(error) => {
                let undone = self.undo().await;
                tracing::warn!(?undone, "telling the other node to stop replicating the slots");
                Err(format!("{}: {error}", self.peer))
            }
        }
    }

    /// Makes the other node stop replicating the slots.
    async fn undo(&self) -> Result<(), String> {
        invariant!(self.is_primary(), "the other node drops only slots that this node still leads");
        let words = self.words("dropslots", &[&self.own.host, &self.own.port.to_string()]);
        self.ask_on_new_connection(limits::SLOT_PEER_WAIT, &words).await.map(drop)
    }

    async fn ask_on_new_connection(&self, wait: Duration, words: &[String]) -> Result<String, String> {
        let there = PeerNode::connect(&self.moves.cores.config(), &self.peer.host, self.peer.port).await;
        self.said(there.map_err(|error| error.to_string())?.ask_within(wait, words).await)
    }

    /// Waits until the other node has connected as a replica.
    async fn await_replica(&mut self) -> Result<(), String> {
        let began = Instant::now();
        while self.replica().is_none() {
            if self.moves.progress.is_cancelled() {
                return Err("it was cancelled".into());
            }
            if began.elapsed() > limits::SLOT_FIRST_LINK_WAIT {
                self.ask_why_down().await?;
            }
            if began.elapsed() > self.repl_timeout() {
                return Err(format!("{} has not connected as a replica", self.peer));
            }
            tokio::time::sleep(limits::REPLICA_TICK).await;
        }
        Ok(())
    }

    /// Fails if the other node says why its link to this one is down.
    async fn ask_why_down(&mut self) -> Result<(), String> {
        let reply = self.ask(limits::SLOT_PEER_WAIT, &["INFO", "replication"]).await?;
        let why = link_error(&reply, &self.own);
        why.map_or(Ok(()), |why| Err(format!("{} has not connected as a replica: {why}", self.peer)))
    }

    fn repl_timeout(&self) -> Duration {
        Duration::from_secs(u64::from(self.moves.cores.config().repl_timeout_s))
    }

    /// The other node as a replica. A replaced link may still be listed, so the one that is further ahead is
    /// chosen.
    fn replica(&self) -> Option<AttachedReplica> {
        let is_it = |replica: &AttachedReplica| {
            replica.node == Some(self.node) && self.slots.iter().all(|slot| replica.has(self.table, *slot))
        };
        self.moves
            .replicas
            .nodes()
            .into_iter()
            .filter(is_it)
            .max_by_key(|of| (of.facts.online, of.applied.clone()))
    }

    /// Waits until the other node lacks only the last records.
    async fn lacks_little(&mut self) -> Result<(), String> {
        let (mut went_on, mut hindrance) = (Instant::now(), None);
        let cores = self.moves.cores.clone();
        let shards = cores.shards_of(&self.slots);
        let logs = shards.into_iter().map(|shard| (shard, &cores.node.logs[usize::from(shard.0)]));
        let mut all_behind = MoveLag::new(self.named.clone(), logs);
        loop {
            if self.moves.progress.is_cancelled() {
                return Err("it was cancelled".into());
            }
            let patience = match self.replica() {
                None => {
                    hindrance.get_or_insert_with(|| format!("{} has not connected as a replica", self.peer));
                    self.repl_timeout()
                }
                Some(replica) => {
                    let (online, blocked) = (replica.facts.online, replica.facts.blocked.clone());
                    // During the full sync its lag is not worth measuring.
                    if online {
                        let behind = all_behind.bytes(&replica.applied, |shard| cores.published_upto(shard));
                        self.moves.progress.note_behind(behind);
                        if behind <= limits::SLOT_HAND_OVER_BYTES {
                            return Ok(());
                        }
                    }
                    hindrance = blocked.map(|why| format!("{} says: {why}", self.peer));
                    limits::SLOT_BLOCKED_WAIT.min(self.repl_timeout())
                }
            };
            match &hindrance {
                None => went_on = Instant::now(),
                Some(why) if went_on.elapsed() > patience => {
                    if self.replica().is_none() {
                        self.ask_why_down().await?;
                    }
                    return Err(why.clone());
                }
                Some(_) => {}
            }
            self.moves.progress.note_hindrance(hindrance.as_ref());
            tokio::time::sleep(limits::REPLICA_TICK).await;
        }
    }

    /// The last records of the slots' shards.
    async fn ends(&self) -> Vec<(ShardId, Lsn)> {
        self.moves.cores.ends_of(self.moves.cores.shards_of(&self.slots)).await
    }

    /// Waits until the other node has all current records. In a cluster it also waits for the
    /// acknowledgements that pending writes need, because this node no longer tracks those after the
    /// hand-over.
    async fn has_everything(&self) {
        let ends = self.ends().await;
        let has = |replica: AttachedReplica| {
            replica.is_alive()
                && ends.iter().all(|(shard, upto)| replica.applied[usize::from(shard.0)] >= *upto)
        };
        let (cores, in_cluster) = (&self.moves.cores, self.moves.cluster.get().is_some());
        let level = if in_cluster { cores.consensus_level() } else { 0 };
        let is_safe = |(shard, upto): &(ShardId, Lsn)| {
            cores.published.acknowledged(*shard, level).is_none_or(|acknowledged| acknowledged >= *upto)
        };
        while !(self.replica().is_some_and(has) && ends.iter().all(is_safe)) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Makes the other node sync its logs, and change no other slots until it has taken over these. It may be
    /// busy with a move of its own for hours, and these slots would be unavailable for that long after the
    /// hand-over.
    async fn is_awaited(&mut self, wait: Duration) -> Result<bool, String> {
        if self.moves.cluster.get().is_some() {
            // It takes them over as soon as it reads the new map.
            return Ok(true);
        }
        let words = self.words("awaitslots", &[]);
        let line = self.ask_again_if_closed(wait, &words).await;
        let is_busy =
            line.map_err(|error| format!("{}: {error}", self.peer))?.is_ok_and(|reply| reply == "0");
        if is_busy {
            self.moves.progress.note_hindrance(Some(&format!("{}{IS_MOVING}", self.peer)));
        }
        // A node of an earlier version does not know the command.
        Ok(!is_busy)
    }

    /// Makes the other node the primary. The command is repeated until it is answered, since repeating it
    /// changes nothing.
    async fn promote(&mut self) -> Result<(), String> {
        invariant!(
            self.moves.changes.own_on_disk().is_none_or(|own| !set::meet(&own, &self.named)),
            "a crash during a hand-over leaves no slot with two primaries"
        );
        sometimes!(SlotsGivenUp);
        let words = take_over(self.table, &self.slots);
        let mut said = self.ask(limits::SLOT_HAND_OVER_WAIT, &words).await;
        for _ in 0..limits::SLOT_HOLD_TRIES {
            if said.is_ok() {
                break;
            }
            tokio::time::sleep(limits::SLOT_HOLD_PAUSE).await;
            said = self.ask_on_new_connection(limits::SLOT_HAND_OVER_WAIT, &words).await;
        }
        said.map(drop)
    }

    /// A PKCLUSTER command on these slots. `between`: arguments between the slots and the table.
    fn words(&self, command: &str, between: &[&str]) -> Vec<String> {
        let before = ["pkcluster".into(), command.into(), set::shown(&self.slots)];
        let between = between.iter().map(|word| word.to_string());
        before.into_iter().chain(between).chain([self.table.0.to_string()]).collect()
    }

    async fn ask(&mut self, wait: Duration, words: &[impl AsRef<[u8]>]) -> Result<String, String> {
        let line = self.ask_again_if_closed(wait, words).await;
        self.said(line)
    }

    /// The connection is idle while the slots are copied, and the other node may have closed it. The command must do no
    /// harm if it arrives twice.
    async fn ask_again_if_closed(
        &mut self,
        wait: Duration,
        words: &[impl AsRef<[u8]>],
    ) -> std::io::Result<Line> {
        let asking = async {
            if let Ok(line) = self.there.ask(words).await {
                return Ok(line);
            }
            let mut there =
                PeerNode::connect(&self.moves.cores.config(), &self.peer.host, self.peer.port).await?;
            if there.node_id().await? != self.node {
                return Err(std::io::Error::other("another node is at its address"));
            }
            self.there = there;
            self.there.ask(words).await
        };
        timeout(wait, asking).await?
    }

    fn said(&self, line: std::io::Result<Line>) -> Result<String, String> {
        let line = line.map_err(|error| format!("{}: {error}", self.peer))?;
        line.map_err(|why| format!("{} answers: {why}", self.peer))
    }

    fn is_primary(&self) -> bool {
        set::without(&self.named, &self.roles.assigned().own()).is_empty()
    }

    /// The roles of this node, with this one for the slots.
    fn with(&self, role: Role) -> Assignment {
        let mut next = (*self.roles.assigned()).clone();
        next.set(self.table, &self.slots, &role);
        next
    }
}

impl Move for ToNode<'_> {
    type Snapshots = (Digesting, Result<String, String>);

    const SLOW: &'static str = "the link";

    async fn copy(&mut self) -> Result<(), String> {
        // If the other node is already a replica of the slots, it need not be told, and stays one if the move
        // fails. In a cluster the map has told it.
        if self.replica().is_none() && self.moves.cluster.get().is_none() {
            self.same_table().await?;
            self.take().await?;
            self.has_started_replica = true;
        }
        self.await_replica().await?;
        self.catch_up().await
    }

    async fn catch_up(&mut self) -> Result<(), String> {
        loop {
            self.lacks_little().await?;
            if self.is_awaited(limits::SLOT_PEER_WAIT).await? {
                self.moves.progress.note_hindrance(None);
                self.ends().await;
                return Ok(());
            }
            let (cores, peer) = (&self.moves.cores, &*self.peer);
            match deadlock::must_give_up(&cores.config(), cores.node.run_id.as_bytes(), peer.clone()).await {
                Ok(true) => return Err(format!("the move at {peer} waits for this one, retry later")),
                Ok(false) => {}
                Err(error) => tracing::debug!(%error, %peer, "it is not known what the other move waits for"),
            }
            tokio::time::sleep(limits::SLOT_HOLD_PAUSE).await;
        }
    }

    async fn pause(&mut self) -> Result<bool, String> {
        let has_all = self.change.pause(Pause::ToNode(self.named.clone())).await
            && timeout(limits::SLOT_HOLD_WAIT, self.has_everything()).await.is_ok();
        if !has_all || self.stage == Stage::Copying {
            return Ok(has_all);
        }
        // Make it sync once more: after the hand-over, it could not recover from a power failure what it has
        // not synced.
        if self.is_awaited(2 * limits::SLOT_HAND_OVER_WAIT).await? {
            self.stage = Stage::Complete;
        }
        Ok(self.stage == Stage::Complete)
    }

    async fn resume(&mut self) {
        self.change.resume().await;
    }

    async fn take_snapshots(&mut self) -> Option<Self::Snapshots> {
        invariant!(self.moves.changes.are_paused(&self.named), "both snapshots are of one moment");
        let here =
            timeout(limits::SLOT_HOLD_WAIT, self.moves.digests.begin(self.named.clone())).await.ok()?;
        let words = self.words("snapshot", &[]);
        Some((here, self.ask(limits::SLOT_HAND_OVER_WAIT, &words).await))
    }

    async fn compare(&mut self, (here, number): Self::Snapshots) -> Result<(), String> {
        invariant!(!self.moves.changes.are_paused(&self.named), "no client waits for a comparison");
        // Ask at once, because the other node keeps computing only while a client waits for the result.
        let sent = self.there.send(&["PKCLUSTER", "DIGESTOF", &number?]).await;
        sent.map_err(|error| format!("{}: {error}", self.peer))?;
        let here = here.done().await?;
        let theirs = timeout(limits::SLOT_DIGEST_WAIT, self.there.answer()).await;
        let theirs = self.said(theirs.map_err(std::io::Error::from).flatten())?;
        if here == theirs {
            self.stage = Stage::Compared;
            return Ok(());
        }
        Err(format!("the two nodes hold different data: {here} here, {theirs} there"))
    }

    async fn hand_over(&mut self) -> Result<(), MoveFailure> {
        invariant!(self.is_primary(), "the roles do not change during a move");
        invariant!(self.moves.changes.are_paused(&self.named), "slots change hands during a pause");
        invariant!(self.stage == Stage::Complete, "the next primary has all records: {:?}", self.stage);
        if let Some(cluster) = self.moves.cluster.get() {
            let moved = cluster.clone().hand_over((self.table, &self.slots), &self.node).await;
            let assigned = match moved {
                Err(MoveFailure::Before(_)) => Ok(()),
                _ => self.roles.assign(self.change, cluster.roles(), &TableSlots::new()).await,
            };
            cluster.end_hand_over();
            return assigned.map_err(MoveFailure::Unknown).and(moved);
        }
        let leaving = self.with(Role::Leaving(self.peer.clone()));
        self.change.persist(&leaving).await?;
        // From here on the hand-over cannot be undone.
        if let Err(why) = self.promote().await {
            self.change.assign(leaving).await;
            return Err(MoveFailure::Unknown(format!(
                "{} may have become the primary, but has not confirmed it ({why}): neither node serves the slots until \
                 it answers, which this one goes on asking for",
                self.peer
            )));
        }
        self.change.assign(self.with(Role::Moved(self.peer.clone()))).await;
        Ok(())
    }

    async fn clean_up(&mut self, moved: Result<(), MoveFailure>) -> Result<(), String> {
        match moved {
            // In a cluster, the change of roles has already removed any data that is no longer needed.
            Ok(()) if self.moves.cluster.get().is_some() => Ok(()),
            Ok(()) => {
                let gone = self.roles.discard(self.change, &self.roles.assigned(), &self.named).await;
                gone.map_err(|error| {
                    format!("the slots have moved, but this node could not remove its data of them: {error}")
                })
            }
            Err(MoveFailure::Before(why)) if self.has_started_replica => Err(match self.undo().await {
                Ok(()) => why,
                Err(undo) => {
                    format!(
                        "{why}; and {} could not be told to stop replicating the slots: {undo}",
                        self.peer
                    )
                }
            }),
            Err(MoveFailure::Before(why) | MoveFailure::Unknown(why)) => Err(why),
        }
    }
}

/// Why another node's link to this one is down, according to its INFO. None if it is up or being made.
fn link_error<'i>(info: &'i str, own: &Peer) -> Option<&'i str> {
    let own = format!(":ip={},port={},", own.host, own.port);
    let (name, facts) = info.lines().find_map(|line| line.split_once(&own))?;
    let is_down = facts.contains("state=connect,") || facts.contains("state=connecting,");
    let error = format!("{name}_last_error:");
    info.lines().find_map(|line| line.strip_prefix(&error)).filter(|_| is_down)
}

#[cfg(test)]
mod tests {
    use super::{Peer, link_error};

    #[test]
    fn a_link_that_is_down_says_why() {
        let info = |state: &str| {
            format!(
                "role:slave\r\nslot_link0:ip=10.0.0.1,port=92,slots=1,state=connected,behind=0\r\n\
                 slot_link0_last_error:other\r\nslot_link1:ip=10.0.0.1,port=9221,slots=1,state={state},behind=0\r\n\
                 slot_link1_last_error:AUTH: wrong\r\n"
            )
        };
        let at = |host: &str, port| Peer { host: host.into(), port };
        assert_eq!(link_error(&info("connect"), &at("10.0.0.1", 9221)), Some("AUTH: wrong"));
        assert_eq!(link_error(&info("connecting"), &at("10.0.0.1", 9221)), Some("AUTH: wrong"));
        assert_eq!(link_error(&info("handshake"), &at("10.0.0.1", 9221)), None, "it has got further");
        assert_eq!(link_error(&info("connect"), &at("10.0.0.1", 92)), None);
        assert_eq!(link_error(&info("connect"), &at("10.0.0.2", 9221)), None);
    }
}
