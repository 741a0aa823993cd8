//! The clients that are blocked in WAIT or WAITAOF.

use super::attached::AttachedReplicas;
use crate::common::cores::Cores;
use haypile_base::clock::steady_ms;
use haypile_base::error::ClientError;
use haypile_base::invariant;
use haypile_base::limits;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::CoreId;
use haypile_base::slot::set::{self, TableSlots};
use haypile_engine::scheduler::messages::{CoreResponse, LogEnd};
use haypile_storage::binlog::Lsn;

/// A client in WAIT or WAITAOF.
pub struct Wait {
    pub client: u64,
    pub from: CoreId,
    pub ticket: u64,
    pub upto: Vec<LogEnd>,
    pub slots: Option<TableSlots>,
    /// None counts the replicas that have applied the writes. Some counts those that have them on disk, and
    /// says whether this node must have them on disk too.
    pub durable: Option<bool>,
    pub replicas: u64,
    pub until_ms: u64,
}

impl Wait {
    /// The reply, and whether the condition is met.
    fn answer(&self, cores: &Cores, attached: &AttachedReplicas) -> (Reply, bool) {
        // As a replica this node may rewind the writes, and its own replicas would acknowledge that as well.
        if cores.published.is_replica() {
            return (ClientError::NOW_A_REPLICA.into(), true);
        }
        if !self.is_here(cores) {
            return (ClientError::WRITTEN_ELSEWHERE.into(), true);
        }
        if self.is_lost(cores) {
            return (ClientError::DISK_FAILED.into(), true);
        }
        let replicas = attached.acknowledged(self.durable.is_some(), &self.upto, self.slots.as_ref());
        let Some(here) = self.durable else {
            return (Reply::Int(replicas as i64), replicas >= self.replicas);
        };
        let local = self.is_local(cores);
        let counts = vec![Reply::Int(i64::from(local)), Reply::Int(replicas as i64)];
        (Reply::Array(counts), replicas >= self.replicas && (local || !here))
    }

    /// Whether this node is still the primary of the slots.
    fn is_here(&self, cores: &Cores) -> bool {
        let (Some(assigned), Some(slots)) = (cores.node.assigned(), &self.slots) else { return true };
        set::each(slots).all(|(table, slot)| assigned.role(table, slot).is_primary())
    }

    /// Whether some of the writes may be on a disk that has failed.
    fn is_lost(&self, cores: &Cores) -> bool {
        let failed = cores.failed_slots();
        !failed.is_empty()
            && self.slots.as_ref().is_none_or(|slots| slots.values().any(|of| !of.is_disjoint(&failed)))
    }

    /// Whether this node has the writes on disk.
    fn is_local(&self, cores: &Cores) -> bool {
        self.upto.iter().all(|end| !cores.awaits_sync(end.shard, Lsn(end.lsn)))
    }

    fn end(&self, cores: &Cores, reply: Reply) {
        invariant!(
            matches!(reply, Reply::Error(_) | Reply::Silent)
                || !cores.published.is_replica() && self.is_here(cores),
            "only the primary of a write confirms it"
        );
        cores.respond(self.from, self.ticket, CoreResponse::Replication(reply));
    }
}

/// All waiting clients.
#[derive(Default)]
pub struct Waits {
    all: Vec<Wait>,
    /// The logs are being synced for them.
    pub syncs: bool,
}

impl Waits {
    /// Whether a sync must begin: a client waits for this node's disk, and no sync is running for it.
    pub fn begins_to_sync(&mut self, cores: &Cores) -> bool {
        let wants = |wait: &Wait| wait.durable == Some(true) && !wait.is_local(cores);
        let begins = !self.syncs && self.all.iter().any(wants);
        self.syncs |= begins;
        begins
    }

    pub fn add(&mut self, cores: &Cores, attached: &AttachedReplicas, wait: Wait) {
        let (reply, done) = wait.answer(cores, attached);
        if done || self.all.len() >= limits::REPLICA_WAITS_MAX {
            return wait.end(cores, reply);
        }
        self.all.push(wait);
    }

    /// Answers a client as after its timeout, or with this error.
    pub fn stop(
        &mut self,
        cores: &Cores,
        attached: &AttachedReplicas,
        client: u64,
        error: Option<ClientError>,
    ) {
        for wait in self.all.extract_if(.., |wait| wait.client == client) {
            let reply = error.clone().map_or_else(|| wait.answer(cores, attached).0, Reply::Error);
            wait.end(cores, reply);
        }
    }

    /// Answers the clients whose condition is met.
    pub fn check(&mut self, cores: &Cores, attached: &AttachedReplicas) {
        self.all.retain(|wait| {
            let (reply, done) = wait.answer(cores, attached);
            if done {
                wait.end(cores, reply);
            }
            !done
        });
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// The earliest deadline, as `steady_ms` counts.
    pub fn soonest_ms(&self) -> Option<u64> {
        self.all.iter().map(|wait| wait.until_ms).min()
    }

    /// Lets all clients go without a reply, as the process stops.
    pub fn end_all(&mut self, cores: &Cores) {
        self.all.drain(..).for_each(|wait| wait.end(cores, Reply::Silent));
    }

    /// Answers the clients whose deadline has passed.
    pub fn end_late(&mut self, cores: &Cores, attached: &AttachedReplicas) {
        let now_ms = steady_ms();
        for wait in self.all.extract_if(.., |wait| wait.until_ms <= now_ms) {
            wait.end(cores, wait.answer(cores, attached).0);
        }
    }
}
