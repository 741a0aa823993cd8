//! Valkey's COMMANDLOG: the slow log, and the logs of large requests and replies.

use super::slowlog::{entry_count, entry_reply, newest};
use super::{Sub, done, help, ok_or_error, run_subcommand, spec};
use crate::request::{Answer, Ctx, FrontCommand};
use haypile_base::error::ClientError;
use haypile_base::metrics::slow::{CommandLog, SlowEntry};
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_commands::command::Group::Server;
use haypile_commands::command::Spec;
use haypile_commands::command::flag::{ADMIN, LOADING, STALE};
use haypile_engine::scheduler::messages::CoreRequest;

const FLAGS: u32 = ADMIN | LOADING | STALE;
const PER_ENTRY: &str = "O(N) where N is the number of entries";

pub const COMMANDS: &[FrontCommand] = &[FrontCommand {
    spec: Spec {
        subcommands: &[
            spec(Server, "get", 4, FLAGS, "8.1.0", PER_ENTRY, "Answers the newest entries of a log"),
            spec(Server, "len", 3, FLAGS, "8.1.0", PER_ENTRY, "Answers how many entries a log has"),
            spec(Server, "reset", 3, FLAGS, "8.1.0", PER_ENTRY, "Empties a log"),
            spec(Server, "help", 2, LOADING | STALE, "8.1.0", "O(1)", "Prints this help"),
        ],
        ..spec(Server, "commandlog", -2, 0, "8.1.0", "Depends on subcommand.", "Slow and large commands")
    },
    run: |ctx, args| run_subcommand(SUBS, ctx, args),
}];

pub(super) const SUBS: &[Sub] = &[
    ("get", get),
    ("len", len),
    ("reset", reset),
    ("help", |_, _| Ok(help("COMMANDLOG", COMMANDS[0].spec.subcommands))),
];

fn log(args: &Args<'_>) -> Result<CommandLog, ClientError> {
    match &args.get(args.len() - 1).to_ascii_lowercase()[..] {
        b"slow" => Ok(CommandLog::Slow),
        b"large-request" => Ok(CommandLog::LargeRequest),
        b"large-reply" => Ok(CommandLog::LargeReply),
        _ => Err(ClientError::fixed(
            "ERR type should be one of the following: slow, large-request, large-reply",
        )),
    }
}

fn entries(ctx: &Ctx<'_>, log: CommandLog, count: usize, show: fn(&[SlowEntry]) -> Reply) -> Answer {
    let count = count.min(ctx.node.config.command_log_max_len(log));
    let fold = move |_: &mut Ctx<'_>, responses| ok_or_error(newest(responses, count).map(|all| show(&all)));
    Answer::AskAll(CoreRequest::CommandLog { log, count }, Box::new(fold))
}

fn get(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let count = entry_count(args.get(2))?;
    Ok(entries(ctx, log(args)?, count, |all| Reply::Array(all.iter().map(entry_reply).collect())))
}

fn len(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    Ok(entries(ctx, log(args)?, usize::MAX, |all| Reply::count(all.len() as u64)))
}

fn reset(_: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    Ok(Answer::AskAll(CoreRequest::ResetCommandLog(log(args)?), Box::new(|_, responses| done(responses))))
}
