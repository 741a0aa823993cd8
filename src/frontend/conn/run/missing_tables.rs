//! In a cluster, a database gets its table when a command first uses it. The command waits meanwhile.
//!
//! SELECT itself never waits and never fails for such a database: many clients ignore its error, and would go
//! on in database 0. Reads wait like writes, because another node may have added the table a moment ago.
//! Commands that count or list keys only ask the registry, because tools send them to every database.

use crate::conn::client::connection::{ConnIndex, Flow};
use crate::conn::core::Core;
use crate::conn::new_tables;
use crate::request::Run;
use crate::request::node::Node;
use crate::request::session::Session;
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::TableId;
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
pub(crate) fn find(node: &Node, session: &Session, run: Run, args: &Args<'_>) -> Option<TableId> {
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

/// Holds a command back until a table that it uses exists, or answers it.
pub(crate) fn stop(core: &mut Core, index: ConnIndex, table: TableId, run: Run, args: &Args<'_>) -> Flow {
    let now_ms = core.owner.context.clock.monotonic_ms();
    let called = run.spec().called(args);
    let is_queued = core.connections[index].session.transaction.queue.is_some();
    let reply = match reply_without_keys(run.spec(), args).filter(|_| !is_queued) {
        Some(_) if core.holds_call(index, run, args) => None,
        Some(reply) => {
            new_tables::search(&mut core.cluster, &mut core.tasks, &core.connections, index, table, now_ms)
                .map(|outcome| outcome.and(reply))
        }
        None => new_tables::request(&mut core.cluster, &mut core.tasks, &core.node.config, table, now_ms)
            .err()
            .map(Err),
    };
    match reply {
        None => return Flow::Blocked,
        Some(Err(error)) => core.refuse(index, error, Some(called)),
        Some(Ok(reply)) => {
            core.connections[index].reply(reply);
            core.record_immediate(index, called, false, args.len(), |at| args.get(at));
            if core.gate(index).is_monitored {
                core.observer().started(index, run, args);
            }
            core.note_any_command(index, called);
        }
    }
    Flow::Next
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
