//! In a cluster, a database gets its table when a command first uses it. The command waits meanwhile.
//!
//! SELECT itself never waits and never fails for such a database: many clients ignore its error, and would go
//! on in database 0. Reads wait like writes, because another node may have added the table a moment ago.
//! Commands that count or list keys only ask the registry, because tools send them to every database.

use super::missing_scripts::ask;
use super::state::{TableRequest, TableSearch};
use crate::conn::client::connection::{ConnIndex, Flow};
use crate::conn::core::Core;
use crate::conn::stats::observe;
use crate::request::Run;
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::TableId;
use haypile_commands::change::SharedRequest;
use haypile_commands::command::options::{KeyScanOptions, ScanOptions};
use haypile_commands::command::{Group, Spec, flag};

/// Whether a command about the connection or the server needs the selected table.
fn uses_keys(spec: &Spec) -> bool {
    spec.group == Group::Generic
        || spec.has(flag::RUNS_SCRIPT)
        || matches!(spec.name, "watch" | "dbsize" | "flushdb" | "flushall")
        || spec.name.starts_with("slots")
}

/// The first table that a command uses and this node lacks.
pub(crate) fn find(core: &Core, index: ConnIndex, run: Run, args: &Args<'_>) -> Option<TableId> {
    let (session, node) = (&core.connections[index].session, &core.node);
    // The node that has forwarded a command knows the table, and retries until this one does.
    if node.map.own().is_none() || session.is_forwarded {
        return None;
    }
    let is_missing = |table: &TableId| !node.map.has_table(*table, 0) && table.0 < node.config.databases;
    let named = || match run.spec() {
        spec @ Spec { name: "move" | "copy", .. } => {
            spec.keys.of(args).ok()?.iter().find_map(|key| key.table)
        }
        _ => None,
    };
    let selected = match run {
        Run::Keys(_) => Some(session.table),
        Run::Front(command) => uses_keys(&command.spec).then_some(session.table),
    };
    let queued = || match (run.spec().name, &session.transaction.queue) {
        ("select", Some(_)) => str::from_utf8(args.get(1)).ok()?.parse().ok().map(TableId),
        _ => None,
    };
    selected.filter(is_missing).or_else(|| named().or_else(queued).filter(is_missing))
}

/// Holds a command back until its tables exist, or refuses it. `None`: it may run.
pub(crate) fn stopped(core: &mut Core, index: ConnIndex, run: Run, args: &Args<'_>) -> Option<Flow> {
    let table = find(core, index, run, args)?;
    let called = run.spec().called(args);
    let is_queued = core.connections[index].session.transaction.queue.is_some();
    let reply = match reply_without_keys(run.spec(), args).filter(|_| !is_queued) {
        Some(_) if core.holds_call(index, run, args) => None,
        Some(reply) => search(core, index, table).map(|outcome| outcome.and(reply)),
        None => request(core, table).err().map(Err),
    };
    match reply {
        None => return Some(Flow::Blocked),
        Some(Err(error)) => core.refuse(index, error, Some(called)),
        Some(Ok(reply)) => {
            core.connections[index].reply(reply);
            core.record_immediate(index, called, false, args.len(), |at| args.get(at));
            if core.gate(index).is_monitored {
                observe::started(core, index, run, args);
            }
            core.note_any_command(index, called);
        }
    }
    Some(Flow::Next)
}

/// What a command that counts or lists keys answers in an empty database.
fn reply_without_keys(spec: &Spec, args: &Args<'_>) -> Option<Result<Reply, ClientError>> {
    Some(match spec.name {
        "dbsize" => Ok(Reply::Int(0)),
        "keys" => Ok(Reply::Array(Vec::new())),
        "randomkey" => Ok(Reply::Nil),
        "scan" => ScanOptions::cursor(args.get(1))
            .and_then(|_| KeyScanOptions::parse(args))
            .map(|_| Reply::scanned(0, Vec::new())),
        _ => return None,
    })
}

/// Finds out for a connection's next command whether another node has added a table. `None`: the connection is
/// retried when that is known. If this node still lacks the table then, the cluster has none.
fn search(core: &mut Core, index: ConnIndex, table: TableId) -> Option<Result<(), ClientError>> {
    if let Err(error) = core.cluster.may_ask_for(table, core.owner.context.clock.monotonic_ms()) {
        return Some(Err(error));
    }
    let (conn, seq) = (core.connections[index].id, core.connections[index].pending.next_seq());
    let searches = &mut core.cluster.table_searches;
    // A response to an earlier question must not be taken for that to a new one.
    if let Some(search) = searches.get(&conn).filter(|search| search.seq == seq || search.outcome.is_none()) {
        return search.outcome.clone();
    }
    searches.retain(|conn, _| core.connections.by_id(*conn).is_some());
    searches.insert(conn, TableSearch { seq, outcome: None });
    ask(core, SharedRequest::FindTable(table), move |core, outcome| {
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
pub(crate) fn request(core: &mut Core, table: TableId) -> Result<(), ClientError> {
    if table.0 >= core.node.config.databases {
        return Err(ClientError::fixed("ERR DB index is out of range"));
    }
    core.cluster.may_ask_for(table, core.owner.context.clock.monotonic_ms())?;
    if !matches!(core.cluster.new_tables.insert(table, TableRequest::Open), Some(TableRequest::Open)) {
        ask(core, SharedRequest::AddTable(table), move |core, outcome| {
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
