//! A replica's part in a comparison: it answers its primary's requests.

use super::Comparer;
use super::messages::{Position, Request, Response};
use super::reader::Reading;
use crate::common::cores::Cores;
use haypile_base::limits::compare::{CATCH_UP_WAIT, READERS_MAX, SILENCE};
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::{ShardId, Slot, TableId, set};
use haypile_cluster::entries::{from_json, to_json};
use haypile_engine::scheduler::messages::SlotPosition;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The index and term of each slot.
type Wanted = BTreeMap<(TableId, Slot), (u64, u64)>;

pub async fn answer(comparer: &Rc<Comparer>, request: &[u8]) -> Result<String, String> {
    let response = match from_json("the request", request)? {
        Request::Begin(positions) => begin(comparer, positions).await?,
        Request::Poll(number) => {
            let reading = comparer.readings.borrow_mut().get_mut(&number).map(|(reading, asked)| {
                *asked = Instant::now();
                reading.clone()
            });
            let digests = reading.ok_or("there is no such comparison")?.poll().await?;
            if digests.is_some() {
                comparer.readings.borrow_mut().remove(&number);
            }
            Response::Digests(digests)
        }
        Request::Note { node, equal, differing } => {
            let status = comparer.cores.status.snapshot();
            let of_slots = status.slots.into_iter().flat_map(|slots| slots.links).map(|(link, _)| link);
            let mut links = status.following.into_iter().chain(of_slots);
            let link = links.find(|link| link.node.is_some_and(|id| id == *node.as_bytes()));
            let primary = link.map_or(node, |link| Peer { host: link.host, port: link.port }.to_string());
            // A node that still differs from this one differs from the primary too, and reports that itself.
            comparer.results.forget(&equal, |_| true);
            comparer.results.note_differing(&primary, &differing);
            comparer.results.store().await;
            Response::Noted
        }
    };
    Ok(to_json(&response))
}

async fn begin(comparer: &Rc<Comparer>, positions: Vec<Position>) -> Result<Response, String> {
    let cores = &comparer.cores;
    if positions.iter().any(|(_, slot, ..)| *slot >= cores.node.hash.slots()) {
        return Err("there is no such slot".into());
    }
    let (map, failed) = (cores.node.map(), cores.failed_slots());
    let wanted = positions.into_iter().map(|(table, slot, index, term)| ((table, Slot(slot)), (index, term)));
    let wanted: Wanted = wanted.filter(|((_, slot), _)| !failed.contains(slot)).collect();
    let shards = wanted.keys().map(|(_, slot)| map.shard_of(*slot)).collect();
    catch_up(cores, &shards, &wanted).await?;
    let snapshots = cores.snapshots(&shards, false).await;
    let is_equal = |at: &&SlotPosition| wanted.get(&(at.table, at.slot)) == Some(&(at.index, at.term));
    let slots =
        set::of(snapshots.iter().flat_map(|of| &of.positions).filter(is_equal).map(|at| (at.table, at.slot)));
    if comparer.readings.borrow().len() >= READERS_MAX {
        return Err("too many comparisons are under way".into());
    }
    let reading = Reading::begin(cores.clone(), snapshots, slots.clone());
    let number = cores.next_ticket();
    comparer.readings.borrow_mut().insert(number, (reading, Instant::now()));
    tokio::task::spawn_local(end_unasked(comparer.clone(), number));
    Ok(Response::Begun(number, slots))
}

/// Waits until every slot has reached or passed its position.
async fn catch_up(cores: &Cores, shards: &BTreeSet<ShardId>, wanted: &Wanted) -> Result<(), String> {
    let began = Instant::now();
    let has_reached =
        |at: &&SlotPosition| wanted.get(&(at.table, at.slot)).is_some_and(|(index, _)| at.index >= *index);
    while cores.states(shards).await.iter().flat_map(|(all, _)| all).filter(has_reached).count()
        < wanted.len()
    {
        if began.elapsed() > CATCH_UP_WAIT {
            return Err("it is too far behind".into());
        }
        // At first the primary's writes may be waiting.
        sleep(Duration::from_millis(1).max(began.elapsed() / 8)).await;
    }
    Ok(())
}

async fn end_unasked(comparer: Rc<Comparer>, number: u64) {
    while comparer.readings.borrow().get(&number).is_some_and(|(_, asked)| asked.elapsed() < SILENCE) {
        sleep(SILENCE / 4).await;
    }
    comparer.readings.borrow_mut().remove(&number);
}
