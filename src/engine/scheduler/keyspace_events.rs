//! The keyspace events of a core's shards, until they are published.
//!
//! A command's events travel with its reply, and count only once its effects are part of the turn. They are published
//! when those effects are acknowledgeable.

use bytes::Bytes;
use haypile_base::keyevent::{Classes, Event, Note, Publication};
use haypile_base::resp::reply::Reply;
use haypile_base::slot::ShardId;
use haypile_storage::binlog::Lsn;

/// A message about a key, and the record of the shard's log that it depends on.
pub struct Notice {
    pub message: Publication,
    pub shard: ShardId,
    pub lsn: Lsn,
}

/// Takes the events out of a reply. `of` is the record that they depend on; LSN 0 means that they depend on no log of
/// this core. If the command also publishes messages, everything stays in the reply for the client's core, which sends
/// it in order with the client's own messages.
pub fn take_events(
    noted: Box<(Reply, Vec<Note>)>,
    of: (ShardId, Lsn),
    classes: Classes,
    notices: &mut Vec<Notice>,
) -> Reply {
    if noted.1.iter().any(|note| matches!(note, Note::Message(_))) {
        return Reply::Noted(noted);
    }
    for note in &noted.1 {
        if let Note::Event(event) = note {
            notice(event, of, classes, notices);
        }
    }
    noted.0
}

/// Notes the messages that tell of an event.
pub fn notice(event: &Event, (shard, lsn): (ShardId, Lsn), classes: Classes, notices: &mut Vec<Notice>) {
    notices.extend(messages(event, classes).map(|message| Notice { message, shard, lsn }));
}

/// The messages that tell of an event, on the channels that are chosen.
pub fn messages(event: &Event, classes: Classes) -> impl Iterator<Item = Publication> {
    let message = |kind: &str, of: &[u8], payload: Bytes| {
        let mut channel = format!("__{kind}@{}__:", event.table.0).into_bytes();
        channel.extend_from_slice(of);
        Publication { sharded: false, channel: channel.into(), payload }
    };
    let by_key = classes
        .has(Classes::BY_KEY)
        .then(|| message("keyspace", &event.key, Bytes::from_static(event.name.as_bytes())));
    let by_name =
        classes.has(Classes::BY_NAME).then(|| message("keyevent", event.name.as_bytes(), event.key.clone()));
    by_key.into_iter().chain(by_name)
}
