//! What a core keeps for its clients only in a cluster, beside distributed transactions.

use super::replica_waits::ReplicaWait;
use super::watches::Watches;
use crate::conn::pubsub::tracking::TrackingAtNodes;
use haypile_base::error::ClientError;
use haypile_base::limits::distributed::NEW_TABLE_RETRY_MS;
use haypile_base::slot::TableId;
use rustc_hash::FxHashMap;

#[derive(Default)]
pub(crate) struct ClusterState {
    pub tracking: TrackingAtNodes,
    pub watches: Watches,
    /// By connection.
    pub replica_waits: FxHashMap<u64, ReplicaWait>,
    pub new_tables: FxHashMap<TableId, TableRequest>,
    /// By connection.
    pub table_searches: FxHashMap<u64, TableSearch>,
}

/// A request for the table of a database that clients of this core wait for.
pub(crate) enum TableRequest {
    Open,
    /// `at_ms` is by the monotonic clock.
    Failed {
        error: ClientError,
        at_ms: u64,
    },
}

/// The question whether a database has a table, for a command that only counts or lists its keys.
pub(crate) struct TableSearch {
    /// The number of the command's reply. The outcome holds for no later command.
    pub seq: u64,
    pub outcome: Option<Result<(), ClientError>>,
}

impl ClusterState {
    /// A client has disconnected.
    pub fn forget(&mut self, conn: u64) {
        self.watches.by_conn.remove(&conn);
        self.replica_waits.remove(&conn);
    }

    /// Fails if a request about this table has just failed. The rest of a pipeline must not wait for the same
    /// failure one by one.
    pub(crate) fn may_ask_for(&self, table: TableId, now_ms: u64) -> Result<(), ClientError> {
        match self.new_tables.get(&table) {
            Some(TableRequest::Failed { error, at_ms }) if now_ms < at_ms + NEW_TABLE_RETRY_MS => {
                Err(error.clone())
            }
            _ => Ok(()),
        }
    }
}
