//! Reads the full values of keys whose records cannot be turned into commands, in a thread of its own.

use crate::common::cores::Cores;
use haypile_base::slot::{ShardId, SlotHash};
use haypile_commands::types::dump::Reader;
use haypile_commands::types::list::Remembered;
use haypile_engine::scheduler::messages::ReplicationSnapshot;
use haypile_replication::to_redis::changes::OwnedKey;
use haypile_replication::to_redis::full_value;
use haypile_storage::binlog::Lsn;
use haypile_storage::store::row::{Body, Extra};
use haypile_storage::store::{Cached, Row};
use std::collections::BTreeSet;
use std::rc::Rc;
use tokio::sync::mpsc::{Receiver, Sender, channel};

const PIECES_AHEAD: usize = 8;

pub enum Sent {
    /// Complete commands.
    Bytes(Vec<u8>),
    /// The key's full value was sent, as it was at this LSN of its shard, with this row. None if there was no
    /// such key.
    Key(OwnedKey, ShardId, Lsn, Option<Row>),
    Failed(String),
}

/// Begins to read these keys. The channel closes after the last one.
pub fn begin(cores: Rc<Cores>, keys: Vec<OwnedKey>, reader: Reader) -> Receiver<Sent> {
    let (give, take) = channel(PIECES_AHEAD);
    tokio::task::spawn_local(async move {
        let map = cores.node.map();
        let shards: BTreeSet<ShardId> = keys.iter().map(|key| map.shard_of(key.slot)).collect();
        let snapshot = cores.snapshots(&shards, false).await;
        let snapshot: Vec<(ShardId, ReplicationSnapshot)> = shards.into_iter().zip(snapshot).collect();
        let (hash, failure) = (cores.node.hash, give.clone());
        let read = move || {
            for key in keys {
                let shard = map.shard_of(key.slot);
                let of = snapshot.iter().find(|(of, _)| *of == shard).map(|(_, snapshot)| snapshot);
                if let Err(why) = read_key(key, (shard, of.expect("it was asked for")), hash, reader, &give) {
                    // The receiver may have given up.
                    return drop(give.blocking_send(Sent::Failed(why)));
                }
            }
        };
        if let Err(error) = std::thread::Builder::new().name("key-to-redis".into()).spawn(read) {
            // Closing the channel alone would say that all keys are sent.
            drop(failure.send(Sent::Failed(format!("starting a thread that reads keys: {error}"))).await);
        }
    });
    take
}

fn read_key(
    key: OwnedKey,
    (shard, snapshot): (ShardId, &ReplicationSnapshot),
    hash: SlotHash,
    reader: Reader,
    give: &Sender<Sent>,
) -> Result<(), String> {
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
    let sent = give.blocking_send(Sent::Key(key, shard, Lsn(snapshot.upto), row));
    sent.map_err(|_| "its receiver is gone".into())
}

/// What is to be remembered of a long list.
pub fn remembered(row: &Row) -> Option<Remembered> {
    match &row.body {
        Body::Elements { count, extra: Extra::List(ends), .. } => Some(Remembered::new(*count, *ends)),
        _ => None,
    }
}
