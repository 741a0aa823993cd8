//! Lists what damage has taken from the slots of which this node is the primary, and gives it up on the operator's word.
//!
//! A value that has lost elements is deleted by the operator's tool, like any key, so that replicas, archives and
//! subscribers learn of it. Its range stays lost until then.

use super::shard::{self, on_store};
use crate::common::snapshot::snapshot;
use crate::hub::Hub;
use haypile_base::invariant;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{ShardId, Slot, TableId, set};
use haypile_engine::scheduler::messages::{Repair, StoreState};
use haypile_storage::store::LostRange;

/// What one slot has lost.
struct Loss {
    slot: (TableId, Slot),
    ranges: Vec<LostRange>,
    /// Keys that are known to have been in these ranges.
    names: Vec<Vec<u8>>,
    /// Keys whose values have lost elements.
    broken: Vec<Vec<u8>>,
}

impl Loss {
    /// Changes with the ranges, so that nothing is given up that the operator has not seen.
    fn token(&self) -> String {
        format!("{:08x}", crc32fast::hash(format!("{:?}", (self.slot, &self.ranges)).as_bytes()))
    }

    /// The table, the slot, the token, the ends of each range of names, the lost keys, and the broken ones.
    fn reply(self) -> Reply {
        let texts = |texts: Vec<Vec<u8>>| Reply::Array(texts.into_iter().map(Reply::bulk).collect());
        let rows = self.ranges.iter().map(LostRange::entries).filter(|range| !range.element);
        let ends = rows.flat_map(|range| [Reply::bulk(range.from), range.to.map_or(Reply::Nil, Reply::bulk)]);
        let (ends, (table, slot)) = (Reply::Array(ends.collect()), self.slot);
        let [table, slot, token] = [table.0.to_string(), slot.0.to_string(), self.token()].map(Reply::bulk);
        Reply::Array(vec![table, slot, token, ends, texts(self.names), texts(self.broken)])
    }
}

async fn losses(hub: &Hub, shard: ShardId, state: &StoreState) -> Result<Vec<Loss>, String> {
    let (cores, files) = (&hub.cores, state.files.clone());
    if state.damaged.is_empty() || cores.published.is_replica() {
        return Ok(Vec::new());
    }
    // It would differ from its source from then on, and nobody would know.
    if cores.published.is_standby() {
        return Err("a standby gives up no keys: it copies damaged slots from its source. If that is lost, promote it first".into());
    }
    let (snapshot, map, hash) = (snapshot(cores, shard).await?, cores.node.map(), cores.node.hash);
    on_store(move || {
        let (mut near, mut all, _reading) = (files.names_near_damage()?, Vec::new(), snapshot.reading);
        let lost = snapshot.reader.with_snapshot(|view| view.lost().clone());
        for (at, generation) in snapshot.slots {
            if lost.meets(generation) && map.role(at.table, at.slot).is_primary() {
                let mut names = Vec::from_iter(near.remove(&generation).unwrap_or_default());
                names.retain(|name| {
                    map.hash_of(at.table, hash).slot_of(name) == at.slot
                        && snapshot.reader.with_snapshot(|view| view.has_lost_row(generation, name))
                });
                let (ranges, broken) =
                    (lost.of(generation).collect(), snapshot.reader.broken_values(generation)?);
                all.push(Loss { slot: (at.table, at.slot), ranges, names, broken });
            }
        }
        Ok(all)
    })
    .await
}

pub async fn list(hub: &Hub) -> Result<Reply, String> {
    let mut all = Vec::new();
    for shard in shard::working(&hub.cores) {
        all.extend(losses(hub, shard, &shard::look(&hub.cores, shard).await).await?);
    }
    all.sort_by_key(|loss| loss.slot);
    Ok(Reply::Array(all.into_iter().map(Loss::reply).collect()))
}

/// Gives up the ranges of the slots with these tokens. Replies with the directories in which the damaged files are kept.
pub async fn give_up(hub: &Hub, tokens: &[bytes::Bytes]) -> Result<Reply, String> {
    let (cores, mut places, mut broken) = (&hub.cores, Vec::new(), Vec::new());
    for shard in shard::publish(cores).await {
        shard::take(cores, shard, || Repair::EmptyCaches).await?;
        let state = shard::look(cores, shard).await;
        let lost = state.files.lost();
        let mut all = losses(hub, shard, &state).await?;
        drop(state);
        all.retain(|loss| tokens.iter().any(|token| *token == loss.token()));
        broken.extend(all.iter().filter(|loss| !loss.broken.is_empty()).map(|loss| loss.slot));
        let may_go = |loss: &Loss| {
            Vec::from_iter(
                loss.ranges.iter().filter(|of| loss.broken.is_empty() || !of.entries().element).cloned(),
            )
        };
        let ranges: Vec<_> = all.iter().flat_map(may_go).collect();
        if ranges.is_empty() {
            continue;
        }
        super::archive::note_salvage(hub).await?;
        let whole = || all.iter().filter(|loss| loss.broken.is_empty()).map(|loss| loss.slot);
        let place = shard::with_files_kept(hub, shard, async |state| {
            let _roles = hub.moves.changes.begin().await.ok_or("slots are moving: try again")?;
            let map = cores.node.map();
            let is_own = |(table, slot)| map.may_write(table, slot) && map.shard_of(slot) == shard;
            if state.files.lost() != lost || cores.published.is_replica() || !whole().all(is_own) {
                return Err("the damage or the node's role has changed meanwhile: try again".into());
            }
            shard::take(cores, shard, || Repair::Adopt(whole().collect())).await?;
            // No crash may bring back a broken value, or hide the change from other copies.
            shard::sync_log(cores, shard).await?;
            invariant!(
                whole().next().is_none() || cores.stable_lsns.upto(shard) > state.logged,
                "a stable record tells other copies of the keys that are given up"
            );
            on_store(move || state.files.give_up(&ranges)).await
        });
        let place = place.await?.display().to_string();
        tracing::warn!(
            shard = shard.0,
            slots = all.len(),
            kept_in = place,
            "an operator has given up damaged keys"
        );
        places.push(Reply::bulk(place));
    }
    shard::publish(cores).await;
    hub.has_lost_ranges.notify_one();
    // The tool deletes the broken keys next, so their slots must not wait any longer for the base of a prepared patch.
    cores.published.damage.lock().given_up = set::of(broken.iter().copied());
    if !broken.is_empty() {
        hub.moves.changes.begin().await.ok_or("slots are moving: try again")?.announce_again().await;
    }
    Ok(Reply::Array(places))
}
