//! DEBUG: the few subcommands that test suites use and that are harmless. All others are refused.

use super::words::integer;
use super::{Sub, help, row, run_subcommand, spec, tell_all};
use crate::request::{Answer, Ctx, FrontCommand};
use haypile_base::error::ClientError;
use haypile_base::limits;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_commands::command::Group::Server;
use haypile_commands::command::Spec;
use haypile_commands::command::flag::{ADMIN, LOADING, NOSCRIPT, STALE};
use haypile_engine::scheduler::messages::CoreRequest;

const FLAGS: u32 = ADMIN | LOADING | STALE | NOSCRIPT;

pub const COMMANDS: &[FrontCommand] =
    &[row(Server, "debug", -2, FLAGS, |ctx, args| run_subcommand(SUBS, ctx, args))
        .with_subcommands(SUBCOMMANDS)
        .docs("1.0.0", "Depends on subcommand.", "Subcommands that test suites use")];

const SUBCOMMANDS: &[Spec] = &[
    spec(Server, "jmap", 2, FLAGS, "1.0.0", "O(1)", "Refused: there is no Java here"),
    spec(
        Server,
        "set-active-expire",
        3,
        FLAGS,
        "1.0.0",
        "O(cores)",
        "Sets whether expired keys are deleted before a client accesses them",
    ),
    spec(
        Server,
        "sleep",
        3,
        FLAGS,
        "1.0.0",
        "O(1)",
        "Answers after so many seconds; others are served meanwhile",
    ),
    spec(Server, "help", 2, LOADING | STALE, "1.0.0", "O(1)", "Prints this help"),
];

pub(super) const SUBS: &[Sub] = &[
    ("jmap", |_, _| {
        Err(ClientError::fixed("ERR DEBUG JMAP is not supported: this server is no Java program"))
    }),
    ("set-active-expire", set_active_expire),
    ("sleep", sleep),
    ("help", help),
];

fn set_active_expire(_: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let until_ms = match args.get(2) {
        b"1" => u64::MAX,
        text => integer(text).ok_or(ClientError::fixed(
            "ERR DEBUG SET-ACTIVE-EXPIRE takes 0, 1, or milliseconds since 1970 up to which keys are deleted",
        ))?,
    };
    Ok(tell_all(CoreRequest::ExpireUntil(until_ms)))
}

fn sleep(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let seconds = std::str::from_utf8(args.get(2)).ok().and_then(|text| text.parse::<f64>().ok());
    let bound = limits::DEBUG_SLEEP_MAX.as_secs_f64();
    let seconds = seconds.filter(|seconds| (0.0..=bound).contains(seconds));
    let wrong = || ClientError::new(format!("ERR DEBUG SLEEP takes seconds, from 0 to {bound}"));
    let until_ms = ctx.now_ms + (seconds.ok_or_else(wrong)? * 1000.0) as u64;
    Ok(Answer::AtTime { until_ms, reply: Reply::Ok })
}
