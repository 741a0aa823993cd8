//! Valkey's COMMANDLOG: the slow log, and the logs of large requests and replies.

use super::slowlog::{entry_count, entry_reply, len, newest};
use super::{Sub, help, row, run_subcommand, spec, tell_all};
use crate::request::{Answer, Ctx, FrontCommand};
use haypile_base::error::ClientError;
use haypile_base::metrics::slow::CommandLog;
use haypile_base::resp::args::Args;
use haypile_commands::command::Group::Server;
use haypile_commands::command::Spec;
use haypile_commands::command::flag::{ADMIN, LOADING, STALE};
use haypile_engine::scheduler::messages::CoreRequest;

const FLAGS: u32 = ADMIN | LOADING | STALE;
const PER_ENTRY: &str = "O(N) where N is the number of entries";

pub const COMMANDS: &[FrontCommand] =
    &[row(Server, "commandlog", -2, 0, |ctx, args| run_subcommand(SUBS, ctx, args))
        .with_subcommands(SUBCOMMANDS)
        .docs("8.1.0", "Depends on subcommand.", "Slow and large commands")];

const SUBCOMMANDS: &[Spec] = &[
    spec(Server, "get", 4, FLAGS, "8.1.0", PER_ENTRY, "Answers the newest entries of a log"),
    spec(Server, "len", 3, FLAGS, "8.1.0", PER_ENTRY, "Answers how many entries a log has"),
    spec(Server, "reset", 3, FLAGS, "8.1.0", PER_ENTRY, "Empties a log"),
    spec(Server, "help", 2, LOADING | STALE, "8.1.0", "O(1)", "Prints this help"),
];

pub(super) const SUBS: &[Sub] = &[
    ("get", get),
    ("len", |ctx, args| Ok(len(ctx, log(args)?))),
    ("reset", |_, args| Ok(tell_all(CoreRequest::ResetCommandLog(log(args)?)))),
    ("help", help),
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

fn get(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let count = entry_count(args.get(2))?;
    Ok(newest(ctx, log(args)?, count, entry_reply))
}
