//! Commands about the whole server: time, size, databases, shutdown. Changes to tables are only requested
//! here; the shards carry them out.

use super::{is_cluster, request_about_all_keys, row};
use crate::request::{Answer, Ctx, FrontCommand, cores};
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_commands::command::Group::Server;
use haypile_commands::command::flag::{
    ADMIN, ALLOW_BUSY, DANGEROUS, FAST, LOADING, NO_MULTI, NOSCRIPT, READONLY, STALE, WRITE,
};
use haypile_commands::command::options;

use haypile_base::resp::reply::Reply;
use haypile_storage::store::tx::WholeTables;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const END: u32 = ADMIN | NOSCRIPT | LOADING | STALE | NO_MULTI | ALLOW_BUSY;
const AT_ONCE: &str = "O(1): what was there is erased in the background";

// `FAST` means that a command may run before earlier ones are answered. So commands that ask other cores do
// not have it, whatever Redis says of them (DBSIZE, SWAPDB).
pub const COMMANDS: &[FrontCommand] = &[
    row(Server, "time", 1, LOADING | STALE | FAST, time).docs("2.6.0", "O(1)", "Answers the server's clock"),
    row(Server, "haypile-at", 2, ADMIN, |_, _| Err(ClientError::fixed("ERR HAYPILE-AT without MULTI"))).docs(
        "0.3.0",
        "O(1)",
        "Says when the commands behind it in a transaction or script have happened; sent by \
         `haypile import` only",
    ),
    row(Server, "dbsize", 1, READONLY, dbsize).docs(
        "1.0.0",
        "O(1), O(N) where the keys are few",
        "Answers how many keys the database has: an estimate where they are many",
    ),
    row(Server, "flushdb", -1, WRITE | DANGEROUS, flushdb).docs("1.0.0", AT_ONCE, "Empties the database"),
    row(Server, "flushall", -1, WRITE | DANGEROUS, flushall).docs("1.0.0", AT_ONCE, "Empties all databases"),
    row(Server, "swapdb", 3, WRITE | DANGEROUS, swapdb).docs("4.0.0", "O(1)", "Swaps two databases"),
    row(Server, "monitor", 1, ADMIN | NOSCRIPT | LOADING | STALE, |_, _| Ok(Answer::Monitor)).docs(
        "1.0.0",
        "O(1)",
        "Shows every command that comes from now on",
    ),
    row(Server, "shutdown", -1, END, shutdown).docs("1.0.0", "O(1)", "Stops the server; nothing is lost"),
    row(Server, "lastsave", 1, LOADING | STALE | FAST | DANGEROUS, lastsave).docs(
        "1.0.0",
        "O(1)",
        "Answers when the last backup was made, or else when the server started",
    ),
];

/// The current time. The turn's time has only milliseconds.
pub fn wall_clock() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock stands after 1970")
}

fn time(_: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    let now_us = haypile_base::clock::distinct_us();
    let parts = [now_us / 1_000_000, now_us % 1_000_000].map(|part| part.to_string());
    Ok(Reply::Array(parts.map(Reply::bulk).into()).into())
}

fn dbsize(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    let request = cores::db_size(ctx.session.table, ctx.node.map.clone());
    Ok(request_about_all_keys(ctx, request, |counts| Reply::count(counts.iter().sum())))
}

fn flushdb(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    options::flush_option(args)?;
    ctx.session.audit_flush("flushdb", Some(ctx.session.table));
    Ok(Answer::WholeTables(WholeTables::Flush { table: Some(ctx.session.table) }))
}

fn flushall(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    options::flush_option(args)?;
    ctx.session.audit_flush("flushall", None);
    Ok(Answer::WholeTables(WholeTables::Flush { table: None }))
}

fn swapdb(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    if is_cluster(ctx) {
        return Err(ClientError::fixed("ERR SWAPDB is not allowed in cluster mode"));
    }
    let [a, b] = options::swapped(args, ctx.node.config.databases)?;
    Ok(if a == b { Reply::Ok.into() } else { Answer::WholeTables(WholeTables::Swap { a, b }) })
}

/// In Redis, SAVE and NOSAVE are about a snapshot. Here the log already holds every acknowledged write, so
/// NOSAVE and NOW only skip writing the memtables to files, and the next start takes longer.
fn shutdown(_: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let (mut save, mut nosave, mut now, mut abort) = (false, false, false, false);
    for at in 1..args.len() {
        match () {
            () if args.is(at, "SAVE") => save = true,
            () if args.is(at, "NOSAVE") => nosave = true,
            () if args.is(at, "NOW") => now = true,
            () if args.is(at, "ABORT") => abort = true,
            () if args.is(at, "FORCE") => (),
            () => return Err(ClientError::SYNTAX),
        }
    }
    if (save && nosave) || (abort && args.len() > 2) {
        return Err(ClientError::SYNTAX);
    }
    if abort {
        // A shutdown starts at once, and then no command is served any more.
        return Err(ClientError::fixed("ERR No shutdown in progress."));
    }
    Ok(Answer::Shutdown { skip_flush: nosave || now })
}

fn lastsave(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    Ok(Reply::Int(ctx.node.saves.lock().saved_s as i64).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;
    use haypile_base::resp::number;
    use haypile_base::slot::TableId;
    use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse};

    #[test]
    fn texts_are_those_of_redis() {
        let mut bench = Bench::new();
        for (call, reply) in [
            ("SWAPDB a 1", "-ERR invalid first DB index"),
            ("SWAPDB 1 b", "-ERR invalid second DB index"),
            ("SWAPDB 99 a", "-ERR invalid second DB index"),
            ("SWAPDB 1 999999999999", "-ERR invalid second DB index"),
            ("SWAPDB 1 99", "-ERR DB index is out of range"),
            ("SWAPDB 1 1", "OK"),
            ("FLUSHALL foo", "-ERR syntax error"),
            ("FLUSHALL ASYNC SYNC", "-ERR syntax error"),
            ("FLUSHDB x", "-ERR syntax error"),
            ("SHUTDOWN foo", "-ERR syntax error"),
            ("SHUTDOWN ABORT", "-ERR No shutdown in progress."),
            ("SHUTDOWN SAVE NOSAVE", "-ERR syntax error"),
            ("SHUTDOWN ABORT NOW", "-ERR syntax error"),
            ("LASTSAVE", ":1700000000"),
            ("LASTSAVE x", "-ERR wrong number of arguments for 'lastsave' command"),
        ] {
            assert_eq!(bench.run(call), reply, "{call}");
        }
        assert_eq!(Bench::cluster(1).run("SWAPDB 0 1"), "-ERR SWAPDB is not allowed in cluster mode");
    }

    #[test]
    fn what_changes_tables_is_named() {
        let mut bench = Bench::new();
        bench.run("SELECT 2");
        let is =
            |answer, wanted: WholeTables| matches!(answer, Ok(Answer::WholeTables(wide)) if wide == wanted);
        assert!(is(bench.answer("FLUSHDB async"), WholeTables::Flush { table: Some(TableId(2)) }));
        assert!(is(bench.answer("FLUSHALL SYNC"), WholeTables::Flush { table: None }));
        assert!(is(bench.answer("SWAPDB 1 2"), WholeTables::Swap { a: TableId(1), b: TableId(2) }));
    }

    #[test]
    fn shutdown_hurries_when_told() {
        let mut bench = Bench::new();
        for (call, wanted) in [
            ("SHUTDOWN", false),
            ("SHUTDOWN SAVE FORCE", false),
            ("SHUTDOWN NOSAVE", true),
            ("SHUTDOWN save now", true),
        ] {
            assert!(
                matches!(bench.answer(call), Ok(Answer::Shutdown { skip_flush }) if skip_flush == wanted),
                "{call}"
            );
        }
    }

    #[test]
    fn sizes_of_all_cores_are_summed() {
        let mut bench = Bench::new();
        assert_eq!(
            bench.run_with("DBSIZE", |_| vec![CoreResponse::Count(2), CoreResponse::Count(40)]),
            ":42"
        );
        let broken =
            |_: &CoreRequest| vec![CoreResponse::Count(2), CoreResponse::Failed("reading\r\nfailed".into())];
        assert_eq!(bench.run_with("DBSIZE", broken), "-ERR reading  failed");
    }

    #[test]
    fn time_has_microseconds() {
        let Ok(Answer::Reply(Reply::Array(parts))) = Bench::new().answer("TIME") else { panic!("an array") };
        let [Reply::Bulk(seconds), Reply::Bulk(micros)] = &parts[..] else { panic!("two strings") };
        let number = |text: &[u8]| number::parse_i64(text).expect("a number");
        assert!(number(seconds) > 1_700_000_000 && number(micros) < 1_000_000);
    }
}
