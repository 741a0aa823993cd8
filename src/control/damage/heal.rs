//! Asks every other copy for this node's lost ranges, until none is left.

use super::archive::FromArchive;
use super::fetch::Source;
use super::shard::{self, on_store};
use super::window::{self, LAG_POLL, LAG_WAIT, includes};
use crate::cluster::copies::other_copies;
use crate::hub::Hub;
use crate::primary::replica_list;
use haypile_base::invariant;
use haypile_base::slot::ShardId;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::set::{self, TableSlots};
use haypile_engine::scheduler::messages::{Repair, SlotPosition};
use haypile_storage::store::{EntryRange, RangeCopy, TimeIndexPass};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// The pause between two rounds. It doubles while they heal nothing.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(3);
/// How much one round fetches from a node, and reads for the time index.
const ROUND_BYTES: usize = 8 << 20;

pub async fn run(hub: Rc<Hub>) {
    let (cores, mut pause, mut passes) = (&hub.cores, PAUSE_MIN, BTreeMap::new());
    let mut archive = FromArchive::default();
    loop {
        let shards = shard::publish(cores).await;
        let mut reasons = BTreeSet::new();
        pause = PAUSE_MAX.min(2 * pause);
        for shard in shards.iter().copied() {
            let healed = heal(&hub, shard).await.map_err(|why| archive.heal(&hub, shard, why));
            for done in [healed, tidy(&hub, shard, passes.entry(shard).or_default()).await] {
                match done {
                    Ok(true) => pause = PAUSE_MIN,
                    Ok(false) => {}
                    Err(why) => drop(reasons.insert(why)),
                }
            }
        }
        hub.archive_may_heal.set(std::mem::take(&mut archive.may_heal));
        let why = Vec::from_iter(reasons).join("; ");
        if std::mem::replace(&mut cores.published.damage.lock().why_unhealed, why.clone()) != why
            && !why.is_empty()
        {
            tracing::warn!(why, "damage is not healed yet");
        }
        let is_woken = match shards.is_empty() {
            true => {
                hub.has_lost_ranges.notified().await;
                true
            }
            false => timeout(pause, hub.has_lost_ranges.notified()).await.is_ok(),
        };
        if is_woken {
            pause = PAUSE_MIN;
        }
    }
}

/// The nodes that may have one of these slots.
fn sources(hub: &Hub, slots: &TableSlots) -> BTreeSet<Peer> {
    if let Some(cluster) = &hub.cluster {
        return other_copies(cluster, slots);
    }
    let mut replicas = hub.replicas.nodes();
    replicas.retain(|replica| replica.slots.as_ref().is_none_or(|has| set::meet(has, slots)));
    let primary = hub.upstream.link_status().filter(|link| !link.is_redis);
    let of_slots = hub.cores.node.assigned().map(|roles| roles.replicated()).unwrap_or_default();
    let of_slots =
        of_slots.into_iter().filter(|(_, has)| set::meet(has, slots)).map(|(peer, _)| (*peer).clone());
    let primaries = primary.map(|link| Peer { host: link.host, port: link.port }).into_iter().chain(of_slots);
    primaries.chain(replicas.iter().map(|replica| replica_list::peer(&replica.facts))).collect()
}

/// Returns whether it has healed something.
async fn heal(hub: &Hub, shard: ShardId) -> Result<bool, String> {
    let damaged = shard::look(&hub.cores, shard).await.damaged;
    if damaged.is_empty() {
        return Ok(false);
    }
    let mut reasons = Vec::new();
    for peer in sources(hub, &set::of(damaged.into_iter().map(|(table, slot, _)| (table, slot)))) {
        let healed = async {
            let source = Source::connect(&hub.cores, &peer).await?;
            window::heal(hub, shard, async |wanted| fetch_some(source, wanted).await).await
        };
        match healed.await {
            Ok(()) => return Ok(true),
            Err(why) => reasons.push(format!("{peer}: {why}")),
        }
    }
    Err(if reasons.is_empty() { "no other copy is connected".into() } else { reasons.join("; ") })
}

async fn fetch_some(
    mut source: Source,
    mut wanted: Vec<(SlotPosition, EntryRange)>,
) -> Result<Vec<(SlotPosition, RangeCopy)>, String> {
    let (began, mut copies, mut bytes, mut why) =
        (Instant::now(), Vec::new(), 0, "nothing is lost".to_owned());
    // A range that the node cannot supply must not take the time of every round.
    fastrand::shuffle(&mut wanted);
    while bytes < ROUND_BYTES
        && began.elapsed() < LAG_WAIT
        && let Some((least, range)) = wanted.pop()
    {
        match source.fetch((least.table, least.slot), &range).await? {
            Ok((at, copy)) if includes(&at, &least) => {
                bytes += copy
                    .entries
                    .iter()
                    .map(|of| size_of_val(of) + of.key.len() + of.value.len())
                    .sum::<usize>();
                copies.push((at, copy));
            }
            Ok((at, _)) => {
                why = "its copy lacks writes of this node, or has another term".into();
                if at.term == least.term {
                    wanted.push((least, range));
                    sleep(LAG_POLL).await;
                }
            }
            Err(refusal) => why = refusal,
        }
    }
    if copies.is_empty() { Err(why) } else { Ok(copies) }
}

/// Forgets the ranges of slots that were emptied or replaced, and takes a step to rebuild the time index. Returns whether
/// there was such a step.
async fn tidy(hub: &Hub, shard: ShardId, pass: &mut Option<TimeIndexPass>) -> Result<bool, String> {
    shard::with_files_kept(hub, shard, async |state| {
        // No crash may bring back a slot's earlier data.
        shard::sync_log(&hub.cores, shard).await?;
        invariant!(
            hub.cores.stable_lsns.upto(shard) >= state.logged,
            "a slot is emptied for good before its lost ranges are forgotten"
        );
        // Until a flush, the files still say that slots have these ranges, and `haypile check` calls them damaged.
        if state.damaged.is_empty() && pass.is_none() && !state.files.lost().is_empty() {
            shard::take(&hub.cores, shard, || Repair::Flush).await?;
        }
        let (files, begun) = (state.files, pass.take());
        *pass = on_store(move || {
            files.keep_lost_of(state.generations)?;
            invariant!(
                state.damaged.iter().all(|(.., generation)| files.lost().meets(*generation)),
                "a slot stays damaged until it is healed or salvaged"
            );
            let rest = files.rebuild_time_index(begun, ROUND_BYTES)?;
            files.remove_healed_files().map(|()| rest)
        })
        .await?;
        Ok(pass.is_some())
    })
    .await
}
