//! From where the backups, the archive and the standbys of a cluster still need this node's logs.

use haypile_base::limits::cluster_backup::IDLE_MAX;
use haypile_base::slot::ShardId;
use haypile_cluster::backups::Kind;
use haypile_storage::binlog::Lsn;
use std::collections::BTreeMap;
use std::time::Instant;

/// LSNs by shard.
#[derive(Default)]
pub(crate) struct ForBackups {
    /// With when they were last asked for.
    asked: BTreeMap<Kind, (Vec<u64>, Instant)>,
    pub(crate) standbys: Vec<Vec<u64>>,
}

impl ForBackups {
    /// None renews the last request.
    pub(crate) fn keep(&mut self, kind: Kind, from: Option<Vec<u64>>) {
        let from = from.or(self.asked.remove(&kind).map(|(from, _)| from));
        self.asked.extend(from.map(|from| (kind, (from, Instant::now()))));
    }

    pub(super) fn needs(&self, shard: ShardId) -> Option<Lsn> {
        let current = self.asked.values().filter(|(_, asked)| asked.elapsed() < IDLE_MAX);
        current
            .map(|(from, _)| from)
            .chain(&self.standbys)
            .filter_map(|from| from.get(usize::from(shard.0)).copied().map(Lsn))
            .min()
    }
}
