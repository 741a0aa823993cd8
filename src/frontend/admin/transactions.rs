//! MULTI, EXEC, DISCARD, WATCH and UNWATCH. What EXEC runs is put together in `conn`.

use super::cluster::DISABLED;
use super::row;
use super::shared::{ONLY_NODES, may_be_node};
use crate::request::session::Session;
use crate::request::transaction::{Queue, marks};
use crate::request::{Answer, Ctx, FrontCommand, cores};
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_commands::command::Group::{Cluster, Transactions};
use haypile_commands::command::Keys;
use haypile_commands::command::flag::{
    ADMIN, ALLOW_BUSY, FAST, LOADING, LOOKS_ONLY, MAY_REPLICATE, NO_MULTI, NOSCRIPT, RUNS_IN_MULTI,
    SKIP_MONITOR, STALE,
};
use haypile_commands::program::block::{Mark, WatchedKey};
use haypile_engine::scheduler::messages::CoreRequest;

const FLAGS: u32 = NOSCRIPT | LOADING | STALE | FAST | ALLOW_BUSY;

pub const COMMANDS: &[FrontCommand] = &[
    row(Transactions, "multi", 1, FLAGS | RUNS_IN_MULTI, multi).docs(
        "1.2.0",
        "O(1)",
        "Begins a transaction: commands are queued until EXEC",
    ),
    row(
        Transactions,
        "exec",
        1,
        NOSCRIPT | LOADING | STALE | SKIP_MONITOR | RUNS_IN_MULTI | LOOKS_ONLY | MAY_REPLICATE,
        exec,
    )
    .docs("1.2.0", "Depends on the queued commands", "Runs all queued commands as one"),
    row(Transactions, "discard", 1, FLAGS | RUNS_IN_MULTI, discard).docs(
        "2.0.0",
        "O(N), N: the number of queued commands",
        "Ends a transaction without running it",
    ),
    row(Transactions, "watch", -2, FLAGS | RUNS_IN_MULTI, watch)
        .with_keys(Keys::Span { first: 1, last: -1, step: 1 })
        .docs(
            "2.2.0",
            "O(1) for each key",
            "Makes the next EXEC run only if these keys have not changed until then",
        ),
    row(Transactions, "unwatch", 1, FLAGS, unwatch).docs("2.2.0", "O(1)", "Forgets all watched keys"),
    row(
        Cluster,
        "haypile-transaction",
        2,
        ADMIN | NOSCRIPT | NO_MULTI | LOADING | STALE | ALLOW_BUSY | SKIP_MONITOR,
        distributed,
    )
    .docs(
        "0.2.0",
        "O(N) in the length of the argument",
        "Carries the messages of transactions over several nodes; sent by nodes only",
    ),
];

fn distributed(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    ctx.node.map.own().ok_or(DISABLED)?;
    // The messages read and write any key of any table.
    if !may_be_node(ctx) {
        return Err(ONLY_NODES);
    }
    // The connection carries the transactions of many clients.
    ctx.session.no_evict = true;
    Ok(Answer::Distributed)
}

fn multi(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    if ctx.session.transaction.queue.is_some() {
        return Err(ClientError::fixed("ERR MULTI calls can not be nested"));
    }
    ctx.session.transaction.queue = Some(Queue::default());
    Ok(Reply::Ok.into())
}

fn exec(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    match &ctx.session.transaction.queue {
        None => Err(ClientError::fixed("ERR EXEC without MULTI")),
        Some(_) => Ok(Answer::Exec),
    }
}

fn discard(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    if ctx.session.transaction.queue.take().is_none() {
        return Err(ClientError::fixed("ERR DISCARD without MULTI"));
    }
    Ok(forget_watched(ctx.session, Reply::Ok))
}

fn unwatch(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    Ok(forget_watched(ctx.session, Reply::Ok))
}

/// Answers with `reply`, and makes every core forget what this connection watches.
pub fn forget_watched(session: &mut Session, reply: Reply) -> Answer {
    session.transaction.watched.clear();
    match std::mem::take(&mut session.transaction.watches) {
        true => Answer::Background(reply, CoreRequest::StopWatchingKeys(session.id), Box::new(|_, _, _| {})),
        false => reply.into(),
    }
}

fn watch(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let (table, transaction) = (ctx.session.table, &mut ctx.session.transaction);
    if transaction.queue.is_some() {
        return Err(ClientError::fixed("ERR WATCH inside MULTI is not allowed"));
    }
    let names = transaction.not_watched(table, args);
    if names.is_empty() {
        return Ok(Reply::Ok.into());
    }
    transaction.watches = true;
    Ok(cores::watch_keys(ctx.session.id, table, names.clone().into()).then(move |ctx, found| {
        let marks = marks(names.len(), found);
        let reply = match ctx.session.wants_marks {
            true => Reply::bulk(marks.iter().flat_map(Mark::to_bytes).collect::<Vec<u8>>()),
            false => Reply::Ok,
        };
        let watched = names.into_iter().zip(marks).map(|(name, mark)| WatchedKey { table, name, mark });
        ctx.session.transaction.watched.extend(watched);
        Ok(reply.into())
    }))
}
