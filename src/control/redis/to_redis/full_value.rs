//! Reads the full values of keys whose records cannot be turned into commands, in a thread of its own.
//!
//! A snapshot is later than the record. If the key has another value by then, the record's value may have moved to a
//! key of a later record, and the Redis must not be without it in between. So the record's MULTI stays open until the
//! stream has reached snapshots of all shards, which also give the full values until then.

use crate::common::cores::Cores;
use crate::common::snapshot::snapshot;
use haypile_base::slot::{ShardId, SlotHash};
use haypile_commands::types::dump::Reader;
use haypile_commands::types::list::Remembered;
use haypile_engine::scheduler::messages::ReplicationSnapshot;
use haypile_replication::to_redis::changes::OwnedKey;
use haypile_replication::to_redis::full_value;
use haypile_storage::binlog::Lsn;
use haypile_storage::store::row::{Body, Extra, Version};
use haypile_storage::store::{Cached, Row};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::sync::oneshot;

const PIECES_AHEAD: usize = 8;

pub type Snapshots = BTreeMap<ShardId, ReplicationSnapshot>;

/// A key whose full value is needed, and the version of its elements that the record has written.
pub type Needed = (OwnedKey, Option<Version>);

pub enum Sent {
    /// Complete commands.
    Bytes(Vec<u8>),
    /// The key's full value was sent, as it was at this LSN of its shard, with this row. None if there was no
    /// such key.
    Key(OwnedKey, ShardId, Lsn, Option<Row>),
    /// Of all shards. The MULTI ends when the stream has reached them.
    Snapshots(Snapshots),
    Failed(String),
}

/// Begins to read these keys: from `lent`, which comes back, or from new snapshots. The channel closes after the last one.
pub fn begin(cores: Rc<Cores>, keys: Vec<Needed>, lent: Option<Snapshots>, reader: Reader) -> Receiver<Sent> {
    let (give, take) = channel(PIECES_AHEAD);
    tokio::task::spawn_local(async move {
        let last = match read_all(&cores, keys, lent, reader, give.clone()).await {
            Ok(None) => return,
            Ok(Some(snapshots)) => Sent::Snapshots(snapshots),
            Err(why) => Sent::Failed(why),
        };
        // The receiver may have given up.
        drop(give.send(last).await);
    });
    take
}

/// Returns the snapshots that the stream must reach, if there are any.
async fn read_all(
    cores: &Cores,
    keys: Vec<Needed>,
    lent: Option<Snapshots>,
    reader: Reader,
    give: Sender<Sent>,
) -> Result<Option<Snapshots>, String> {
    let (map, hash, is_lent) = (cores.node.map(), cores.node.hash, lent.is_some());
    let snapshots = match lent {
        Some(lent) => lent,
        None => snapshots(cores, keys.iter().map(|(key, _)| map.shard_of(key.slot)).collect()).await,
    };
    let (ended, end) = oneshot::channel();
    let read = move || {
        let is_replaced = keys.into_iter().try_fold(false, |is_replaced, (key, written)| {
            let shard = map.shard_of(key.slot);
            let found = read_key(key, (shard, &snapshots[&shard]), hash, reader, &give)?;
            Ok::<_, String>(is_replaced || found.is_none() || found != written)
        });
        drop(ended.send((is_replaced, snapshots)));
    };
    let thread = std::thread::Builder::new().name("key-to-redis".into()).spawn(read);
    thread.map_err(|error| format!("starting a thread that reads keys: {error}"))?;
    let (is_replaced, used) = end.await.map_err(|_| "the thread that reads keys has ended")?;
    Ok(match is_replaced? {
        _ if is_lent => Some(used),
        true => snapshots_of_all(cores).await,
        false => None,
    })
}

async fn snapshots(cores: &Cores, shards: BTreeSet<ShardId>) -> Snapshots {
    let all = cores.snapshots(&shards, false).await;
    shards.into_iter().zip(all).collect()
}

/// None if a shard gives none, as on a full disk. It takes no writes then, and must not hold up those of the others.
async fn snapshots_of_all(cores: &Cores) -> Option<Snapshots> {
    let mut all = Snapshots::new();
    for shard in cores.shards() {
        let taken = snapshot(cores, shard).await;
        let logged = |why: &String| tracing::warn!(why, "a Redis may lack a renamed value for a moment");
        all.insert(shard, taken.inspect_err(logged).ok()?);
    }
    Some(all)
}

/// Returns the version of the value's elements.
fn read_key(
    key: OwnedKey,
    (shard, snapshot): (ShardId, &ReplicationSnapshot),
    hash: SlotHash,
    reader: Reader,
    give: &Sender<Sent>,
) -> Result<Option<Version>, String> {
    let slot = snapshot.slots.iter().find(|(at, _)| (at.table, at.slot) == (key.table, key.slot));
    let row = snapshot.reader.with_snapshot(|view| -> Result<Option<Row>, String> {
        let Some((_, generation)) = slot else {
            let gone = |bytes| give.blocking_send(Sent::Bytes(bytes)).is_ok();
            return full_value::write_gone(&key, gone).map(|()| None);
        };
        let row = match view.row(*generation, &key.name).map_err(|error| error.to_string())? {
            Cached::Found(row) => Some(row),
            Cached::Absent => None,
            Cached::Miss => return Err("a read of every tier ended in memory".into()),
        };
        let mut pass = |bytes| give.blocking_send(Sent::Bytes(bytes)).is_ok();
        let written =
            full_value::write_in_multi(view, *generation, &key, row.clone(), hash, reader, &mut pass);
        written.map_err(|stop| format!("{stop:?}")).map(|()| row)
    })?;
    let version = row.as_ref().and_then(Row::version);
    let sent = give.blocking_send(Sent::Key(key, shard, Lsn(snapshot.upto), row));
    sent.map(|()| version).map_err(|_| "its receiver is gone".into())
}

/// What is to be remembered of a long list.
pub fn remembered(row: &Row) -> Option<Remembered> {
    match &row.body {
        Body::Elements { count, extra: Extra::List(ends), .. } => Some(Remembered::new(*count, *ends)),
        _ => None,
    }
}
