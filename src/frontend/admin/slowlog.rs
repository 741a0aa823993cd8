//! SLOWLOG: which commands took long, and where.

use super::{Sub, done, extract_all, help, ok_or_error, run_subcommand, spec};
use crate::request::{Answer, Ctx, FrontCommand};
use haypile_base::error::ClientError;
use haypile_base::metrics::commands::CommandStats;
use haypile_base::metrics::slow::SlowEntry;
use haypile_base::resp::args::Args;
use haypile_base::resp::number;
use haypile_base::resp::reply::Reply;
use haypile_commands::command::Group::Server;
use haypile_commands::command::Spec;
use haypile_commands::command::flag::{ADMIN, LOADING, STALE};
use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse};

const FLAGS: u32 = ADMIN | LOADING | STALE;
const PER_ENTRY: &str = "O(N) where N is the number of entries";

pub const COMMANDS: &[FrontCommand] = &[FrontCommand {
    spec: Spec {
        subcommands: &[
            spec(Server, "get", -2, FLAGS, "2.2.12", PER_ENTRY, "Answers the slow log's entries"),
            spec(Server, "len", 2, FLAGS, "2.2.12", "O(cores)", "Answers how many entries there are"),
            spec(Server, "reset", 2, FLAGS, "2.2.12", PER_ENTRY, "Empties the slow log"),
            spec(Server, "stages", -2, FLAGS, "7.2.0", PER_ENTRY, "Answers where slow commands were slow"),
            spec(Server, "help", 2, LOADING | STALE, "6.2.0", "O(1)", "Prints this help"),
        ],
        ..spec(Server, "slowlog", -2, 0, "2.2.12", "Depends on subcommand.", "Commands about the slow log")
    },
    run: |ctx, args| run_subcommand(SUBS, ctx, args),
}];

pub(super) const SUBS: &[Sub] = &[
    ("get", get),
    ("len", len),
    ("reset", |_, _| Ok(Answer::AskAll(CoreRequest::ResetSlow, Box::new(|_, responses| done(responses))))),
    ("stages", stages),
    ("help", |_, _| Ok(help("SLOWLOG", COMMANDS[0].spec.subcommands))),
];

/// Entries returned if no count is given; as in Redis.
const ENTRIES_DEFAULT: usize = 10;

fn get(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    entries(ctx, args, entry_reply)
}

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
        Reply::Array(vec![id, micros, Reply::bulk(entry.stage.name())])
    })
}

/// How many entries a client asks for; -1 means all.
pub(super) fn entry_count(arg: &[u8]) -> Result<usize, ClientError> {
    let wanted = number::parse_i64(arg).filter(|count| *count >= -1);
    let wrong = ClientError::fixed("ERR count should be greater than or equal to -1");
    Ok(usize::try_from(wanted.ok_or(wrong)?).unwrap_or(usize::MAX))
}

fn entries(ctx: &mut Ctx<'_>, args: &Args<'_>, show: fn(&SlowEntry) -> Reply) -> Result<Answer, ClientError> {
    let mut count = ENTRIES_DEFAULT;
    if args.len() > 3 {
        return Err(ClientError::fixed("ERR syntax error"));
    }
    if args.len() == 3 {
        count = entry_count(args.get(2))?;
    }
    let count = count.min(ctx.node.config.slowlog_max_len as usize);
    let fold = move |_: &mut Ctx<'_>, responses| {
        ok_or_error(newest(responses, count).map(|entries| Reply::Array(entries.iter().map(show).collect())))
    };
    Ok(Answer::AskAll(CoreRequest::Slow { count }, Box::new(fold)))
}

fn len(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    let count = ctx.node.config.slowlog_max_len as usize;
    let fold = move |_: &mut Ctx<'_>, responses| {
        ok_or_error(newest(responses, count).map(|entries| Reply::Int(entries.len() as i64)))
    };
    Ok(Answer::AskAll(CoreRequest::Slow { count }, Box::new(fold)))
}

/// The newest entries of all cores together.
pub(super) fn newest(responses: Vec<CoreResponse>, count: usize) -> Result<Vec<SlowEntry>, ClientError> {
    let slow = |response| if let CoreResponse::Slow(entries) = response { Some(entries) } else { None };
    let mut entries: Vec<SlowEntry> = extract_all(responses, slow)?.into_iter().flatten().collect();
    entries.sort_by_key(|entry| std::cmp::Reverse(entry.id));
    entries.truncate(count);
    Ok(entries)
}

/// The sum of the cores' command statistics.
pub(super) fn command_stats(responses: Vec<CoreResponse>) -> Result<CommandStats, ClientError> {
    let commands =
        |response| if let CoreResponse::Report(report) = response { Some(report.commands) } else { None };
    let mut sum = CommandStats::default();
    extract_all(responses, commands)?.iter().for_each(|core| sum.add(core));
    Ok(sum)
}
