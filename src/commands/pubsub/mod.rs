//! Publish and subscribe between all cores of a node.
//!
//! Each core has its own table of subscribers (`subscriptions`). All cores share counters of the
//! subscriptions on each core (`audience`), so a publisher knows at once whether other cores are concerned. A
//! message that concerns only the publisher's core is delivered there directly. All other messages pass
//! through the first core, which puts them in one order (`publishing`). So, as in Redis, all subscribers see
//! the messages of all channels in the same order. In a cluster, all cores also share what the other nodes report of
//! their subscribers (`other_nodes`).
//!
//! These are plain data structures. The frontend crate connects them to connections and to the queues between
//! cores.

pub mod audience;
pub mod other_nodes;
pub mod publishing;
pub mod subscriptions;

use bytes::Bytes;
use haypile_base::keyevent::Publication;
pub use haypile_base::keyevent::Space;
use haypile_base::resp::encode::{self, Protocol};
use haypile_base::resp::reply::Reply;

/// A change of a connection's subscriptions: SUBSCRIBE, UNSUBSCRIBE, or one of their variants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub space: Space,
    pub subscribe: bool,
    /// Without names, all subscriptions of this kind end.
    pub names: Vec<Bytes>,
}

impl Change {
    /// Tells the connection that it is, or is no more, subscribed to `name`. `count`: its subscriptions.
    pub fn notice(&self, name: Option<Bytes>, count: usize) -> Reply {
        let kind = match (self.space, self.subscribe) {
            (Space::Channels, true) => "subscribe",
            (Space::Channels, false) => "unsubscribe",
            (Space::Patterns, true) => "psubscribe",
            (Space::Patterns, false) => "punsubscribe",
            (Space::ShardChannels, true) => "ssubscribe",
            (Space::ShardChannels, false) => "sunsubscribe",
        };
        let name = name.map_or(Reply::Nil, Reply::bulk);
        Reply::Push(vec![Reply::text(kind), name, Reply::count(count as u64)])
    }
}

/// A message as its receivers get it: encoded once for each protocol, however many they are.
pub struct Encoded {
    text: Reply,
    by_protocol: [Option<Bytes>; 2],
}

impl Encoded {
    /// For subscribers of the channel or, with `pattern`, of a pattern that matches it.
    pub fn new(message: &Publication, pattern: Option<&Bytes>) -> Encoded {
        let kind = match (pattern, message.sharded) {
            (Some(_), _) => "pmessage",
            (None, false) => "message",
            (None, true) => "smessage",
        };
        let mut items = vec![Reply::text(kind)];
        items.extend(pattern.cloned().map(Reply::bulk));
        items.extend([message.channel.clone(), message.payload.clone()].map(Reply::bulk));
        Encoded { text: Reply::Push(items), by_protocol: [None, None] }
    }

    pub fn in_protocol(&mut self, protocol: Protocol) -> &Bytes {
        let encoded = &mut self.by_protocol[usize::from(protocol == Protocol::Resp3)];
        let encode = || {
            let mut out = Vec::new();
            encode::encode(&self.text, protocol, &mut out);
            out.into()
        };
        encoded.get_or_insert_with(encode)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notices_are_those_of_redis() {
        let message = |sharded| Publication { sharded, channel: "c".into(), payload: "hi".into() };
        let text =
            |mut notice: Encoded, protocol| String::from_utf8(notice.in_protocol(protocol).to_vec()).unwrap();
        let plain = Encoded::new(&message(false), None);
        assert_eq!(text(plain, Protocol::Resp2), "*3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$2\r\nhi\r\n");
        let sharded = Encoded::new(&message(true), None);
        assert_eq!(text(sharded, Protocol::Resp3), ">3\r\n$8\r\nsmessage\r\n$1\r\nc\r\n$2\r\nhi\r\n");
        let matched = Encoded::new(&message(false), Some(&"c*".into()));
        assert_eq!(
            text(matched, Protocol::Resp3),
            ">4\r\n$8\r\npmessage\r\n$2\r\nc*\r\n$1\r\nc\r\n$2\r\nhi\r\n"
        );
    }

    #[test]
    fn a_message_is_encoded_once_for_each_protocol() {
        let message = Publication { sharded: false, channel: "c".into(), payload: "hi".into() };
        let mut notice = Encoded::new(&message, None);
        let one = notice.in_protocol(Protocol::Resp2).clone();
        assert_eq!(notice.in_protocol(Protocol::Resp2).as_ptr(), one.as_ptr());
        assert_ne!(*notice.in_protocol(Protocol::Resp3), one);
    }
}
