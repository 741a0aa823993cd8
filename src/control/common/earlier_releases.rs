//! Keeps this node from writing sorted sets in pages while an earlier release may have to read them.

use super::blocking::blocking_io;
use super::node::NodeInfo;
use haypile_base::paging;
use std::fs::{self, File};

/// A connected replica that cannot read pages.
pub(crate) struct EarlierReplica(());

impl EarlierReplica {
    pub async fn connected(node: &NodeInfo) -> EarlierReplica {
        paging::with_conditions(|of| of.earlier_replicas += 1);
        let replica = EarlierReplica(());
        end_automatic_paging(node, "a replica cannot read them").await;
        replica
    }
}

impl Drop for EarlierReplica {
    fn drop(&mut self) {
        paging::with_conditions(|of| of.earlier_replicas -= 1);
    }
}

/// This outlasts the link and a restart: the other node may come back, and may then be this one's replica. The members
/// of a cluster decide together instead.
pub(crate) async fn end_automatic_paging(node: &NodeInfo, why: &'static str) {
    if node.cluster.is_some() || !paging::with_conditions(|of| std::mem::take(&mut of.has_file)) {
        return;
    }
    tracing::warn!(why, "sorted sets get no new pages until sorted_set_pages is yes");
    remove_file(node, paging::FILE).await;
}

/// Durably removes a file of the data directory.
pub(super) async fn remove_file(node: &NodeInfo, file: &'static str) {
    let dir = node.data_dir.clone();
    let remove = move || fs::remove_file(dir.join(file)).and_then(|()| File::open(dir)?.sync_all());
    if let Err(error) = blocking_io(remove).await {
        tracing::error!(error, file, "remove this file before the next start");
    }
}
