//! In a cluster: asks the replication thread for the table of a database that this node lacks.

use super::client::connection::{ConnIndex, Connections};
use super::forward::cluster::{ClusterState, TableRequest, TableSearch};
use super::scope::{after, ask_shared};
use super::tasks::Tasks;
use haypile_base::config::Config;
use haypile_base::error::ClientError;
use haypile_base::slot::TableId;
use haypile_commands::change::SharedRequest;

/// Finds out for a connection's next command whether another node has added a table. `None`: the connection is
/// retried when that is known. If this node still lacks the table then, the cluster has none.
pub(crate) fn search(
    cluster: &mut ClusterState,
    tasks: &mut Tasks,
    connections: &Connections,
    index: ConnIndex,
    table: TableId,
    now_ms: u64,
) -> Option<Result<(), ClientError>> {
    if let Err(error) = cluster.may_ask_for(table, now_ms) {
        return Some(Err(error));
    }
    let (conn, seq) = (connections[index].id, connections[index].pending.next_seq());
    let searches = &mut cluster.table_searches;
    // A response to an earlier question must not be taken for that to a new one.
    if let Some(search) = searches.get(&conn).filter(|search| search.seq == seq || search.outcome.is_none()) {
        return search.outcome.clone();
    }
    searches.retain(|conn, _| connections.by_id(*conn).is_some());
    searches.insert(conn, TableSearch { seq, outcome: None });
    after(tasks, ask_shared(SharedRequest::FindTable(table)), move |core, outcome| {
        let (tables, at_ms) = (&mut core.cluster.new_tables, core.owner.context.clock.monotonic_ms());
        if let Err(error) = outcome.clone()
            && !matches!(tables.get(&table), Some(TableRequest::Open))
        {
            tables.insert(table, TableRequest::Failed { error, at_ms });
        }
        core.cluster.table_searches.entry(conn).and_modify(|search| search.outcome = Some(outcome));
        core.connections.retry(conn);
    });
    None
}

/// Has the replication thread add a table. Blocked connections are retried when it has answered.
///
/// # Errors
/// The last request has just failed.
pub(crate) fn request(
    cluster: &mut ClusterState,
    tasks: &mut Tasks,
    config: &Config,
    table: TableId,
    now_ms: u64,
) -> Result<(), ClientError> {
    if table.0 >= config.databases {
        return Err(ClientError::fixed("ERR DB index is out of range"));
    }
    cluster.may_ask_for(table, now_ms)?;
    if !matches!(cluster.new_tables.insert(table, TableRequest::Open), Some(TableRequest::Open)) {
        after(tasks, ask_shared(SharedRequest::AddTable(table)), move |core, outcome| {
            let at_ms = core.owner.context.clock.monotonic_ms();
            match outcome {
                Ok(()) => core.cluster.new_tables.remove(&table),
                Err(error) => core.cluster.new_tables.insert(table, TableRequest::Failed { error, at_ms }),
            };
            core.connections.retry_blocked();
        });
    }
    Ok(())
}
