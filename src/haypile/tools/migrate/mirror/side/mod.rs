//! The source or the target, as a client sees it: a cluster or a node of haypile, or a Redis that may be a Redis Cluster.

mod cluster_nodes;
pub mod haypile;
mod loss;
pub mod primary;
pub mod redis;

use super::feed::Subscription;
use crate::tools::migrate::libraries::Libraries;
use crate::tools::migrate::source::link::Ended;
use crate::tools::migrate::source::redis::client::KeyValue;
use crate::tools::migrate::target::by_key::{DbKey, Step};
use dial::client::Reply;
use primary::{Address, Primary, Request};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Source,
    Target,
}

/// The replies to a request, none of which is an error.
pub struct Answer {
    pub replies: Vec<Reply>,
    pub from: Address,
    /// The offset of its replication stream at that moment, or 0 if it does not say.
    pub offset: u64,
}

/// What `Side::look` has found.
pub struct Topology {
    /// It changes whenever keys may have moved, or writes may have been lost.
    pub version: String,
    /// Why clients cannot switch now, although all slots are served.
    pub unsettled: Option<String>,
}

/// The keys that a write has failed for, and why.
pub type Failures = Vec<(DbKey, String)>;

pub trait Side {
    /// What messages call it.
    fn name(&self) -> &'static str;

    /// Finds the primaries and their slots anew. `Ended::Lost` while some are unknown or unreachable.
    fn look(&mut self) -> Result<Topology, Ended>;

    fn primaries(&mut self) -> &mut [Primary];

    /// The links that together carry all writes.
    fn subscriptions(&self) -> Vec<Subscription>;

    /// Whether it is followed by its keyspace events.
    fn reads_events(&self) -> bool {
        false
    }

    /// Where SCAN has to be sent to find all keys.
    fn databases(&self) -> Vec<(Address, u32)>;

    /// Whether it knows PEXPIRETIME.
    fn tells_expiry(&self) -> bool;

    /// Runs requests on different keys, each where its key is.
    fn ask(&mut self, requests: &[Request<'_>]) -> Vec<Result<Answer, String>>;

    /// Gives keys these values. An error if it can never hold one of them. `skips`: metadata of modules is left out.
    fn store(&mut self, values: &[(&DbKey, &KeyValue)], skips: bool) -> Result<Failures, String>;

    /// Runs commands of the source. Returns the keys for which they may have had another effect.
    fn replay(&mut self, steps: &[Step]) -> Vec<DbKey>;

    fn ask_at(&mut self, address: &str, db: u32, words: &[&[u8]]) -> Result<Reply, String> {
        let primary = self.primaries().iter_mut().find(|primary| *primary.address == *address);
        primary.ok_or_else(|| format!("{address} is no primary any more"))?.ask(db, words)
    }

    fn libraries(&mut self) -> Result<Libraries, String> {
        let mut all = Libraries::default();
        for primary in self.primaries() {
            all.add(Libraries::read(primary.ask(0, &["FUNCTION", "DUMP"]))?)?;
        }
        Ok(all)
    }

    fn set_libraries(&mut self, wanted: &Libraries) -> Result<(), String> {
        for primary in self.primaries() {
            if Libraries::read(primary.ask(0, &["FUNCTION", "DUMP"]))? != *wanted {
                primary.ask(0, &[&b"FUNCTION"[..], b"RESTORE", &wanted.dump(), b"FLUSH"])?;
            }
        }
        Ok(())
    }
}
