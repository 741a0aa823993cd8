//! SLOWLOG: which commands took long, and where.

use super::{Sub, help, row, run_subcommand, spec, tell_all};
use crate::request::{Answer, Ctx, FrontCommand, cores};
use haypile_base::error::ClientError;
use haypile_base::metrics::slow::{Cause, CommandLog, SlowEntry};
use haypile_base::resp::args::Args;
use haypile_base::resp::number;
use haypile_base::resp::reply::Reply;
use haypile_commands::command::Group::Server;
use haypile_commands::command::Spec;
use haypile_commands::command::flag::{ADMIN, LOADING, STALE};
use haypile_engine::scheduler::messages::CoreRequest;

const FLAGS: u32 = ADMIN | LOADING | STALE;
const PER_ENTRY: &str = "O(N) where N is the number of entries";

pub const COMMANDS: &[FrontCommand] =
    &[row(Server, "slowlog", -2, 0, |ctx, args| run_subcommand(SUBS, ctx, args))
        .with_subcommands(SUBCOMMANDS)
        .docs("2.2.12", "Depends on subcommand.", "Commands about the slow log")];

const SUBCOMMANDS: &[Spec] = &[
    spec(Server, "get", -2, FLAGS, "2.2.12", PER_ENTRY, "Answers the slow log's entries"),
    spec(Server, "len", 2, FLAGS, "2.2.12", "O(cores)", "Answers how many entries there are"),
    spec(Server, "reset", 2, FLAGS, "2.2.12", PER_ENTRY, "Empties the slow log"),
    spec(Server, "stages", -2, FLAGS, "7.2.0", PER_ENTRY, "Answers where slow commands were slow"),
    spec(Server, "help", 2, LOADING | STALE, "6.2.0", "O(1)", "Prints this help"),
];

pub(super) const SUBS: &[Sub] = &[
    ("get", |ctx, args| entries(ctx, args, entry_reply)),
    ("len", |ctx, _| Ok(len(ctx, CommandLog::Slow))),
    ("reset", |_, _| Ok(tell_all(CoreRequest::ResetSlow))),
    ("stages", stages),
    ("help", help),
];

/// Entries returned if no count is given; as in Redis.
const ENTRIES_DEFAULT: usize = 10;

pub(super) fn entry_reply(entry: &SlowEntry) -> Reply {
    let words = entry.words.iter().map(|word| Reply::bulk(word.to_vec())).collect();
    Reply::Array(vec![
        Reply::Int(entry.id as i64),
        Reply::Int(entry.at_s as i64),
        Reply::Int(entry.micros as i64),
        Reply::Array(words),
        Reply::bulk(entry.addr.clone()),
        Reply::bulk(entry.name.clone()),
    ])
}

/// A separate command, because clients expect six parts in an entry of SLOWLOG GET.
fn stages(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    entries(ctx, args, |entry| {
        let (id, micros) = (Reply::Int(entry.id as i64), Reply::Int(entry.micros as i64));
        let cause = entry.stage.cause().map_or("", Cause::name);
        Reply::Array(vec![id, micros, Reply::bulk(entry.stage.name()), Reply::bulk(cause)])
    })
}

/// How many entries a client asks for; -1 means all.
pub(super) fn entry_count(arg: &[u8]) -> Result<usize, ClientError> {
    let wanted = number::parse_i64(arg).filter(|count| *count >= -1);
    let wrong = ClientError::fixed("ERR count should be greater than or equal to -1");
    Ok(usize::try_from(wanted.ok_or(wrong)?).unwrap_or(usize::MAX))
}

fn entries(ctx: &mut Ctx<'_>, args: &Args<'_>, show: fn(&SlowEntry) -> Reply) -> Result<Answer, ClientError> {
    let count = match args.len() {
        2 => ENTRIES_DEFAULT,
        3 => entry_count(args.get(2))?,
        _ => return Err(ClientError::SYNTAX),
    };
    Ok(newest(ctx, CommandLog::Slow, count, show))
}

/// Answers with the newest entries of all cores together.
pub(super) fn newest(ctx: &Ctx<'_>, log: CommandLog, count: usize, show: fn(&SlowEntry) -> Reply) -> Answer {
    let count = count.min(ctx.node.config.command_log_max_len(log));
    cores::command_log(log, count).on_cores(move |_, by_core| {
        let mut entries: Vec<SlowEntry> = by_core.into_iter().flatten().collect();
        entries.sort_by_key(|entry| std::cmp::Reverse(entry.id));
        Reply::Array(entries.iter().take(count).map(show).collect())
    })
}

/// Each core keeps as many entries as the whole log may have, so the sum is cut.
pub(super) fn len(ctx: &Ctx<'_>, log: CommandLog) -> Answer {
    let max_len = ctx.node.config.command_log_max_len(log);
    cores::command_log(log, max_len)
        .on_cores(move |_, by_core| Reply::count(by_core.iter().flatten().take(max_len).count() as u64))
}
