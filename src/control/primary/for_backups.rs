//! From where the backups and the archive of a cluster still need this node's logs.

use haypile_base::limits::cluster_backup::IDLE_MAX;
use haypile_base::slot::ShardId;
use haypile_cluster::backups::Kind;
use haypile_storage::binlog::Lsn;
use std::collections::BTreeMap;
use std::time::Instant;

/// The LSNs by shard, and when they were last asked for.
#[derive(Default)]
pub(crate) struct ForBackups(BTreeMap<Kind, (Vec<u64>, Instant)>);

impl ForBackups {
    /// None renews the last request.
    pub(crate) fn keep(&mut self, kind: Kind, from: Option<Vec<u64>>) {
        let from = from.or(self.0.remove(&kind).map(|(from, _)| from));
        self.0.extend(from.map(|from| (kind, (from, Instant::now()))));
    }

    pub(super) fn needs(&self, shard: ShardId) -> Option<Lsn> {
        let current = self.0.values().filter(|(_, asked)| asked.elapsed() < IDLE_MAX);
        current.filter_map(|(from, _)| from.get(usize::from(shard.0)).copied().map(Lsn)).min()
    }
}
