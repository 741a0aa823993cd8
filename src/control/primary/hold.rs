//! Holds a shard's new records back from the replicas for a moment, so that they come to rest at a known position.
//!
//! The hold is the same for all links, as if the shard were late in publishing. Otherwise their marks would not be
//! comparable, and a failover could choose a replica that lacks an acknowledged write.

use super::replicas::Replicas;
use haypile_base::slot::ShardId;
use haypile_storage::binlog::Lsn;
use std::future::poll_fn;
use std::task::Poll;
use tokio::sync::mpsc::Receiver;

/// The hold ends when this is dropped.
pub struct Hold<'r> {
    replicas: &'r Replicas,
    shard: ShardId,
}

impl Hold<'_> {
    /// `published` must be what the shard has published now, since no link can go back.
    pub fn begin(replicas: &Replicas, shard: ShardId, published: Lsn) -> Hold<'_> {
        assert!(!replicas.is_held(), "there is one hold at a time");
        replicas.set_held(Some((shard, published)));
        Hold { replicas, shard }
    }

    pub fn allow_upto(&self, lsn: Lsn) {
        self.replicas.set_held(Some((self.shard, lsn.max(self.replicas.sendable_upto(self.shard)))));
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        self.replicas.set_held(None);
    }
}

/// Receives nothing during a hold. Only for links, which are woken when it ends.
pub async fn unless_held<T>(replicas: &Replicas, from: &mut Receiver<T>) -> T {
    let received =
        poll_fn(|context| if replicas.is_held() { Poll::Pending } else { from.poll_recv(context) });
    received.await.expect("the link holds the sender")
}
