//! The sessions that latch nothing: those of a blocked command and of a WATCH. They last until their coordinator ends
//! them, or a slot leaves.

use super::{latches, shards};
use crate::conn::scope::{on_cores, with_core};
use crate::conn::tasks::unless;
use crate::conn::transactions::messages::{Answer, Failure, GARBLED, Key, Request, Response, too_large};
use crate::conn::transactions::sessions::Session;
use crate::request::{cores, transaction};
use bytes::Bytes;
use haypile_base::limits;
use haypile_base::slot::ShardId;
use haypile_engine::scheduler::messages::waiting::{BlockedUpdate, Waiting};
use haypile_engine::shard::waiters::Awaited;
use haypile_storage::store::row::Kind;
use std::collections::BTreeMap;
use std::time::Instant;

fn begin(session: &Session, keys: &[Key]) -> Result<(), Failure> {
    if keys.len() > limits::distributed::KEYS_MAX
        || keys.iter().any(|key| key.1.len() > limits::KEY_NAME_MAX_BYTES)
    {
        return Err(too_large().into());
    }
    let slots = shards::slots_of(keys);
    with_core(|core| latches::admit(core, &slots, false, false))?;
    session.state.borrow_mut().slots.extend(slots);
    Ok(())
}

fn tell(session: &Session, shard: ShardId, news: BlockedUpdate) {
    with_core(|core| core.post.tell_shard(&core.node.map, shard, session.id, news));
}

/// Takes `Request::Block`, and the requests that follow it.
pub(super) async fn block(session: &Session, keys: Vec<Key>, kind: Kind, group: Option<Bytes>) -> Response {
    if !matches!(kind, Kind::List | Kind::SortedSet | Kind::Stream) {
        return Err(GARBLED.into());
    }
    begin(session, &keys)?;
    let (awaited, by_shard) =
        (Awaited { kind, group, moves: false, since: Instant::now() }, shards::by_shard(keys));
    let shards: Vec<ShardId> = by_shard.keys().copied().collect();
    for (shard, (_, keys)) in by_shard {
        tell(session, shard, BlockedUpdate::Blocked(awaited.clone(), keys));
    }
    // By shard: the last wake-up that the coordinator does not know of, and the last that it does.
    let (mut untold, mut told) = (BTreeMap::new(), BTreeMap::new());
    let mut unknown = shards.len();
    while unknown > 0 {
        match session.wakes.receive().await {
            Some(Waiting::Wake { shard, number, .. }) => drop(untold.insert(shard, number)),
            _ => unknown -= 1,
        }
    }
    session.respond(Ok(Answer::Done));
    while session.requests.receive().await == Some(Request::Sleep) {
        for (shard, number) in std::mem::take(&mut told) {
            tell(session, shard, BlockedUpdate::FoundNothing(number));
        }
        if untold.is_empty() && unless(session.requests.ready(), session.wakes.ready()).await.is_none() {
            break;
        }
        while session.wakes.len() > 0
            && let Some(Waiting::Wake { shard, number, .. }) = session.wakes.receive().await
        {
            untold.insert(shard, number);
        }
        told.append(&mut untold);
        session.respond(Ok(Answer::Done));
    }
    shards.into_iter().for_each(|shard| tell(session, shard, BlockedUpdate::Ended));
    Err(Failure::Unavailable)
}

/// Takes `Request::Watch`, whose keys are of one table.
pub(super) async fn watch(session: &Session, keys: Vec<Key>) -> Response {
    begin(session, &keys)?;
    let table = keys.first().ok_or(GARBLED)?.0;
    let (count, names) = (keys.len(), keys.into_iter().map(|(_, name)| name).collect());
    let marks = transaction::marks(count, on_cores(cores::watch_keys(session.id, table, names)).await?);
    session.respond(Ok(Answer::Marks { marks }));
    session.requests.ready().await;
    with_core(|core| core.forget_watches_of(session.id));
    Err(Failure::Unavailable)
}
