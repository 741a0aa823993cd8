//! At a start, recovers from the replicas the records that this primary has lost: in a power failure, with the end of a
//! log, or because its directory is an older copy.
//!
//! A replica that connected too early would drop the records that this node lacks, and a client could write
//! something else in their place. So both get LOADING while this node briefly replicates from each of its
//! replicas, in the slots where that replica is ahead. There the two histories differ only by participant
//! records that recovery has logged again, which the replica has in their original place.
//!
//! In sharding mode a replica may be loading too. It still sends the slots of which it has a whole copy from this node
//! (`Roles::offered`), since its own recovery does not touch them. So no recovery waits for another.
//!
//! A replica has whole transactions, so this node takes all that a replica has more, or nothing. Only slots whose disk
//! was given up take whatever there is.
//!
//! A replica may still be applying what it was sent before this start, and its shards answer at different moments. So a
//! transaction can arrive without its part in slots that were not ahead yet. But the replica sends nothing of a
//! transaction before it has logged all of it, and so it is asked again until it has nothing more.

use super::asking::{ANSWER_WAIT, Answer, Asker};
use crate::common::blocking::blocking;
use crate::common::cores::Cores;
use crate::primary::replica_list::Left;
use crate::primary::replicas::Replicas;
use crate::replica::discard::Discard;
use crate::replica::link::HAS_FEWER;
use crate::replica::links::{Link, LinkTo, Links};
use haypile_base::invariant;
use haypile_base::slot::ShardId;
use haypile_base::slot::assignment::{Assignment, Peer};
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::sometimes;
use haypile_base::term::TERM_CHANCE_BITS;
use haypile_engine::scheduler::messages::SlotPosition;
use haypile_io::peer::PeerNode;
use haypile_replication::protocol::position::Positions;
use haypile_replication::protocol::status::Link as LinkState;
use haypile_storage::binlog::{self, LogError, RealDisk};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long to wait for unreachable replicas after a reboot, when the network may need a moment. Without a
/// reboot each is asked once.
const UNREACHABLE_WAIT: Duration = Duration::from_secs(10);
/// The most times that one replica is asked in a row. One that is still ahead then takes writes from elsewhere.
const ROUNDS_MAX: usize = 16;
/// How often it is checked whether everything has arrived, and whether a replica can be reached.
const POLL_EVERY: Duration = Duration::from_millis(10);

/// By shard: the term of the last record that this node wrote before its restart, as far as its log still has
/// it. Lost records came later, so they cannot have an older term.
/// None for a shard whose disk was given up.
type LastTerms = BTreeMap<ShardId, Option<u64>>;

pub struct Recovery<'h> {
    pub cores: &'h Cores,
    pub replicas: &'h Replicas,
    pub links: &'h Links,
}

impl Recovery<'_> {
    /// Asks the replicas in turn, and then admits clients and replicas.
    pub async fn run(&self, left: Left) {
        let (mut offset, mut moved_at) = (self.cores.offset(), Instant::now());
        tracing::info!(replicas = left.followers.len(), "asking replicas for records that were lost here");
        let mut terms = self.last_terms(left.unserved_terms.clone()).await;
        terms.extend(left.lost.iter().map(|shard| (*shard, None)));
        let mut taken = left.set_aside && self.recover_set_aside(&left, &terms).await;
        let mut waiting = left.followers.clone();
        while !waiting.is_empty() {
            let mut failed = Vec::new();
            for replica in waiting {
                let recovered = self.recover_from(&replica, &terms, &left, &mut taken).await;
                if std::mem::replace(&mut offset, self.cores.offset()) != offset {
                    moved_at = Instant::now();
                }
                match recovered {
                    Ok(()) => {}
                    Err(_) if left.rebooted && moved_at.elapsed() < self.wait_limit(&replica).await => {
                        failed.push(replica)
                    }
                    Err(why) => {
                        match left.stopped {
                            true => tracing::info!(%replica, why, "not asked"),
                            false => {
                                tracing::warn!(%replica, why, "not asked: the last writes are lost if only this replica has them")
                            }
                        }
                        self.forget(&replica, taken).await;
                    }
                }
            }
            waiting = failed;
            sleep(POLL_EVERY).await;
        }
        if taken {
            sometimes!(RecordsRecoveredFromReplica);
            let (terms, map) = (self.cores.begin_term().await, self.cores.node.map());
            let is_older = |at: &SlotPosition| {
                let shard = map.shard_of(at.slot);
                at.term < terms[usize::from(shard.0)] || self.cores.published.disks.has_failed(shard)
            };
            invariant!(self.cores.positions().await.iter().all(is_older), "the terms {terms:?} are new");
        }
        if !left.lost.is_empty() {
            self.cores.sync_logs().await;
            let (mut positions, map) = (self.cores.positions().await, self.cores.node.map());
            positions.retain(|at| left.lost.contains(&map.shard_of(at.slot)));
            self.replicas.lost.note_recovered(&positions).await;
        }
        self.replicas.listed.note_asked().await;
        self.cores.published.set_loading(false);
        self.replicas.note_left();
    }

    /// Waits for however long it takes until replicas have sent the shards that were set aside, since they would
    /// otherwise be served empty. Returns whether they had any records.
    async fn recover_set_aside(&self, left: &Left, terms: &LastTerms) -> bool {
        let Asker { slots, set_aside: mut lacking, .. } = self.asker(left);
        // Outside sharding mode no slots are named, and any replica has all of them.
        if slots.is_some() && lacking.is_empty() {
            return false;
        }
        let (mut reported, mut taken) = (String::new(), false);
        loop {
            let mut failures = Vec::new();
            for replica in &left.followers {
                let why = match self.take_set_aside(replica, terms, left).await {
                    Ok((took, copied)) => {
                        taken |= took;
                        lacking = set::without(&lacking, &copied);
                        if lacking.is_empty() {
                            return taken;
                        }
                        format!("it has no copy of {} that is known to be whole", set::shown_all(&lacking))
                    }
                    Err(why) => why,
                };
                failures.push(format!("{replica}: {why}"));
            }
            // Only now, since the next replica may have had what the first lacked.
            let why = failures.join("; ");
            if why != reported {
                tracing::error!(
                    why,
                    "clients get LOADING until a replica has sent the shards that were set aside. To go on without their keys, stop this node and run `haypile forget-replicas` on its data directory"
                );
                reported = why;
            }
            sleep(ANSWER_WAIT).await;
        }
    }

    /// Returns whether the replica had any records, and `Answer::copied`.
    async fn take_set_aside(
        &self,
        replica: &Peer,
        terms: &LastTerms,
        left: &Left,
    ) -> Result<(bool, TableSlots), String> {
        let answer = self.asker(left).about_set_aside(replica).await?;
        let (theirs, _) = self.choose(&answer, terms).await;
        Ok((self.take(replica, &theirs).await?, answer.copied))
    }

    fn asker(&self, left: &Left) -> Asker {
        let (slots, map) =
            (self.cores.node.assigned().as_deref().map(Assignment::own), self.cores.node.map());
        let own = slots.iter().flat_map(set::each);
        let set_aside =
            set::of(own.filter(|(_, slot)| left.set_aside && left.lost.contains(&map.shard_of(*slot))));
        Asker { config: self.cores.config(), own: self.cores.node.identity(), slots, set_aside }
    }

    /// How long to wait for a replica that has sent no records. One that still responds is only slow, and may
    /// have what was lost here.
    async fn wait_limit(&self, replica: &Peer) -> Duration {
        let config = self.cores.config();
        let answers =
            async { PeerNode::connect(&config, &replica.host, replica.port).await?.node_id().await };
        match answers.await {
            Ok(_) => Duration::from_secs(u64::from(config.repl_timeout_s)),
            Err(_) => UNREACHABLE_WAIT,
        }
    }

    /// Fetches the records that a replica has and this node lacks. Sets `taken` if some may have come, also if it fails.
    async fn recover_from(
        &self,
        replica: &Peer,
        terms: &LastTerms,
        left: &Left,
        taken: &mut bool,
    ) -> Result<(), String> {
        // In sharding mode a replica does not say whom it has followed, and a clean stop may have been for a failover.
        let may_be_sure = !left.stopped || self.cores.node.assigned().is_none();
        let (mut takes_all, mut has_taken_all) = (false, false);
        for _ in 0..ROUNDS_MAX {
            let Some(mut answer) = self.asker(left).about_records(replica).await? else {
                tracing::info!(%replica, "it is no replica of this node any more");
                break;
            };
            // What it has got since an answer of which all was taken continues that history.
            answer.is_sure = answer.is_sure && may_be_sure || has_taken_all;
            let (theirs, is_all) = self.choose(&answer, terms).await;
            *taken |= !theirs.is_empty();
            if !self.take(replica, &theirs).await? {
                takes_all = is_all;
                break;
            }
            has_taken_all = is_all;
        }
        if !takes_all {
            tracing::info!(%replica, "what else it has may be another history, or a part of a transaction: it will drop that");
            self.forget(replica, *taken).await;
        }
        Ok(())
    }

    /// The next start must not prefer the replica's records to what is written from now on. So it could not fetch those
    /// again that were `taken`.
    async fn forget(&self, replica: &Peer, taken: bool) {
        if taken {
            self.cores.sync_logs().await;
        }
        self.replicas.listed.remove(replica).await;
    }

    /// The positions to catch up with, and whether the replica has nothing more than that.
    async fn choose(&self, answer: &Answer, terms: &LastTerms) -> (Vec<SlotPosition>, bool) {
        let (ahead, map) = (self.ahead(&answer.positions).await, self.cores.node.map());
        let last = |at: &SlotPosition| terms.get(&map.shard_of(at.slot)).copied().unwrap_or(Some(0));
        let is_incomplete = |at: &SlotPosition| answer.incomplete.concerns(Some(&slots_of(&[*at])));
        // Records of an older term are ones that the replica has yet to drop, since this node went on without them.
        // Those of a newer term may come from another node.
        let is_foreign = |at: &SlotPosition| {
            let is_newer = |last: u64| at.term >> TERM_CHANCE_BITS > last >> TERM_CHANCE_BITS;
            last(at).is_some_and(|last| at.term != last && !(answer.is_sure && is_newer(last)))
        };
        let has_foreign = ahead.iter().any(|at| is_foreign(at) && !is_incomplete(at));
        let is_wanted = |at: &&SlotPosition| last(at).is_none() || !has_foreign && !is_incomplete(at);
        let wanted: Vec<SlotPosition> = ahead.iter().filter(is_wanted).copied().collect();
        let is_all = wanted.len() == ahead.len();
        (wanted, is_all)
    }

    /// Replicates slots until they have these positions. Returns false if there are none.
    async fn take(&self, replica: &Peer, theirs: &[SlotPosition]) -> Result<bool, String> {
        let ahead = slots_of(theirs);
        if ahead.is_empty() {
            return Ok(false);
        }
        invariant!(self.cores.published.is_loading(), "no client writes while records are recovered");
        let slots = set::count(&ahead);
        tracing::warn!(%replica, slots, "records were lost here: recovering them from a replica");
        let to = LinkTo { slots: Some(ahead), ..LinkTo::node(replica.host.clone(), replica.port, true) };
        let link = self.links.begin(to, Discard::Nothing, None);
        let done = self.wait_until_recovered(theirs, &link).await;
        link.stop().await;
        done.map(|()| true)
    }

    async fn wait_until_recovered(&self, theirs: &[SlotPosition], link: &Link) -> Result<(), String> {
        let (mut offset, mut moved_at) = (self.cores.offset(), Instant::now());
        while !self.ahead(theirs).await.is_empty() {
            sleep(POLL_EVERY).await;
            if link.has_fewer() {
                return Err(HAS_FEWER.into());
            }
            // A copy shows in the logs only at its end. The link has its own timeout.
            let is_copying = link.facts().link == LinkState::Sync;
            if std::mem::replace(&mut offset, self.cores.offset()) != offset || is_copying {
                moved_at = Instant::now();
            }
            if moved_at.elapsed() > ANSWER_WAIT {
                return Err(link.facts().last_error.unwrap_or_else(|| "it sends nothing more".into()));
            }
        }
        Ok(())
    }

    /// Those positions that are ahead of this node's.
    async fn ahead(&self, theirs: &[SlotPosition]) -> Vec<SlotPosition> {
        let here: Positions = self.cores.positions().await.into_iter().collect();
        theirs.iter().filter(|at| at.index > here.get((at.table, at.slot)).index).copied().collect()
    }

    /// `unserved`: see `Left::unserved_terms`.
    async fn last_terms(&self, unserved: BTreeSet<u64>) -> LastTerms {
        // Once the shards have responded, the records that recovery has logged again are written.
        let positions = self.cores.positions().await;
        let logs = self.cores.node.logs.clone();
        let begun = move || logs.iter().map(|log| begun_term(&log.path())).collect::<Result<_, LogError>>();
        let begun = blocking(move || begun().map_err(|error| error.to_string())).await;
        let mut begun: BTreeSet<u64> = begun.unwrap_or_else(|error| {
            tracing::error!(%error, "what this start has logged again counts as written before");
            BTreeSet::new()
        });
        begun.extend(unserved);
        begun.retain(|term| positions.iter().any(|at| at.term == *term));
        self.replicas.listed.note_unserved(&begun).await;
        let own = self.cores.node.assigned().as_deref().map(Assignment::own);
        let is_own = |at: &SlotPosition| own.as_ref().is_none_or(|own| set::holds(own, at.table, at.slot));
        let (map, mut terms) = (self.cores.node.map(), LastTerms::new());
        for at in positions.iter().filter(|at| is_own(at) && !begun.contains(&at.term)) {
            let last = terms.entry(map.shard_of(at.slot)).or_default();
            *last = Some(at.term).max(*last);
        }
        terms
    }
}

fn slots_of(positions: &[SlotPosition]) -> TableSlots {
    set::of(positions.iter().map(|at| (at.table, at.slot)))
}

/// The term of a log's newest segment, which this start has begun.
fn begun_term(log: &Path) -> Result<u64, LogError> {
    let segments = binlog::segments(&RealDisk, log)?;
    Ok(segments.last().and_then(|newest| newest.header.as_ref()).map_or(0, |header| header.term))
}
