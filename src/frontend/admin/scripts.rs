//! EVAL, EVALSHA, SCRIPT, FCALL and FUNCTION. `program/script.rs` in `haypile-commands` knows how a script
//! runs.

use super::words::{fields, too_many};
use super::{Sub, help, is_cluster, row, run_subcommand, shared, spec};
use crate::request::{Answer, Called, Ctx, FrontCommand, FrontHandler};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::resp::number::parse_i64;
use haypile_base::resp::reply::Reply;
use haypile_base::util::quoted;
use haypile_commands::change::{Change, LibraryChange};
use haypile_commands::command::Group::Scripting;
use haypile_commands::command::flag::{
    ADMIN, ALLOW_BUSY, DENYOOM, LOOKS_ONLY, MAY_REPLICATE, NOSCRIPT, READONLY, RUNS_SCRIPT, SKIP_MONITOR,
    STALE, WRITE,
};
use haypile_commands::command::{KeyArg, KeyArgs, Keys, Spec};
use haypile_commands::program::caller::Caller;
use haypile_commands::program::registry::{self, Running};
use haypile_commands::program::runs_script;
use haypile_commands::program::script::{self, Kind, with_engine};
use haypile_commands::script::{Flags, Policy, Script, Sha, refusal};
use std::sync::Arc;
use std::sync::atomic::Ordering;

const RUNS: u32 = RUNS_SCRIPT | NOSCRIPT | STALE | SKIP_MONITOR | LOOKS_ONLY;
const AS_RUN: &str = "Depends on what is run";

/// A command that runs a script or function.
const fn calls(name: &'static str, flags: u32, run: FrontHandler) -> FrontCommand {
    row(Scripting, name, -3, RUNS | flags, run).with_keys(Keys::Find(keys))
}

pub const COMMANDS: &[FrontCommand] = &[
    calls("eval", MAY_REPLICATE, eval).docs("2.6.0", AS_RUN, "Runs a Lua script"),
    calls("evalsha", MAY_REPLICATE, evalsha).docs(
        "2.6.0",
        AS_RUN,
        "Runs a Lua script that the server knows, by its SHA1",
    ),
    calls("eval_ro", READONLY, eval).docs("7.0.0", AS_RUN, "Runs a Lua script that writes nothing"),
    calls("evalsha_ro", READONLY, evalsha).docs(
        "7.0.0",
        AS_RUN,
        "Runs a Lua script that writes nothing, by its SHA1",
    ),
    calls("fcall", MAY_REPLICATE, fcall).docs("7.0.0", AS_RUN, "Runs a function"),
    calls("fcall_ro", READONLY, fcall).docs("7.0.0", AS_RUN, "Runs a function that writes nothing"),
    row(Scripting, "haypile-script", -7, RUNS | MAY_REPLICATE | ADMIN, run_for).docs(
        "0.3.0",
        AS_RUN,
        "Runs a script for a client of another node; sent by nodes only",
    ),
    row(Scripting, "script", -2, 0, |ctx, args| run_subcommand(SCRIPT_SUBS, ctx, args))
        .with_subcommands(SCRIPT_ROWS)
        .docs("2.6.0", "Depends on the subcommand", "Manages scripts"),
    row(Scripting, "function", -2, 0, |ctx, args| run_subcommand(FUNCTION_SUBS, ctx, args))
        .with_subcommands(FUNCTION_ROWS)
        .docs("7.0.0", "Depends on the subcommand", "Manages functions"),
];

const FUNCTIONS: &str = "O(N), N: the number of functions";

const FUNCTION_ROWS: &[Spec] = &[
    sub("delete", 3, WRITE, "O(1)", "Deletes a library with its functions"),
    sub("dump", 2, 0, FUNCTIONS, "Returns all libraries in a form for RESTORE"),
    sub("flush", -2, WRITE, FUNCTIONS, "Deletes all libraries"),
    sub("help", 2, STALE, "O(1)", "Shows this text"),
    sub("kill", 2, ALLOW_BUSY, "O(1)", "Ends the functions that run; nothing of them is kept"),
    sub("list", -2, 0, FUNCTIONS, "Shows the libraries"),
    sub("load", -3, WRITE | DENYOOM, "O(1) without the library's own code", "Adds a library"),
    sub("restore", -3, WRITE | DENYOOM, FUNCTIONS, "Adds the libraries that DUMP has returned"),
    sub("stats", 2, ALLOW_BUSY, "O(1)", "Shows what runs, and how many functions there are"),
];

pub const FUNCTION_SUBS: &[Sub] = &[
    ("delete", |ctx, args| change_libraries(ctx, LibraryChange::Delete(Bytes::copy_from_slice(args.get(2))))),
    ("dump", |_, _| Ok(Reply::bulk(registry::libraries().dump()).into())),
    ("flush", function_flush),
    ("help", help),
    ("kill", |_, _| kill(true)),
    ("list", |_, args| registry::libraries().list(args.iter(2)).map(Answer::Reply)),
    ("load", function_load),
    ("restore", function_restore),
    ("stats", function_stats),
];

fn change_libraries(ctx: &Ctx<'_>, change: LibraryChange) -> Result<Answer, ClientError> {
    if shared::is_in_cluster(ctx) {
        return Ok(shared::change(ctx, Change::Libraries(change)));
    }
    registry::change_libraries(|all| change.apply(all)).map(Answer::Reply)
}

fn function_flush(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    if args.len() > 3 {
        return Err(too_many(args));
    }
    if args.len() == 3 && !args.is(2, "sync") && !args.is(2, "async") {
        return Err(ClientError::fixed("ERR FUNCTION FLUSH only supports SYNC|ASYNC option"));
    }
    change_libraries(ctx, LibraryChange::Flush)
}

fn function_load(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let replace = args.len() > 3 && args.is(2, "replace");
    if args.len() != 3 + usize::from(replace) {
        return Err(ClientError::new(format!("ERR Unknown option given: {}", quoted(args.get(2)))));
    }
    change_libraries(
        ctx,
        LibraryChange::Load { code: Bytes::copy_from_slice(args.get(args.len() - 1)), replace },
    )
}

fn function_restore(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    if args.len() > 4 {
        return Err(too_many(args));
    }
    let policy = Policy::parse(args.iter(3).next())?;
    change_libraries(ctx, LibraryChange::Restore { payload: Bytes::copy_from_slice(args.get(2)), policy })
}

fn function_stats(_: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    let running = registry::all_running(true).into_iter().next().map_or(Reply::Nil, |running| {
        let command = running.command.iter().cloned().map(Reply::bulk).collect();
        fields([
            ("name", Reply::bulk(running.name.clone())),
            ("command", Reply::Array(command)),
            ("duration_ms", Reply::Int(running.since.elapsed().as_millis() as i64)),
        ])
    });
    Ok(fields([("running_script", running), ("engines", registry::libraries().stats())]).into())
}

const fn sub(
    name: &'static str,
    arity: i32,
    flags: u32,
    complexity: &'static str,
    summary: &'static str,
) -> Spec {
    spec(Scripting, name, arity, NOSCRIPT | flags, "2.6.0", complexity, summary)
}

const SCRIPT_ROWS: &[Spec] = &[
    sub("exists", -3, 0, "O(N), N: the number of scripts", "Tells which scripts the server knows"),
    sub("flush", -2, 0, "O(N), N: the number of scripts", "Forgets all scripts"),
    sub("help", 2, STALE, "O(1)", "Shows this text"),
    sub("kill", 2, ALLOW_BUSY, "O(1)", "Ends the scripts that run; nothing of them is kept"),
    sub("load", 3, STALE, "O(N), N: the length of the script", "Stores a script without running it"),
];

pub const SCRIPT_SUBS: &[Sub] = &[
    ("exists", script_exists),
    ("flush", script_flush),
    ("help", help),
    ("kill", |_, _| kill(false)),
    ("load", script_load),
];

fn key_count(args: &Args<'_>) -> Result<usize, ClientError> {
    let count = parse_i64(args.get(2)).ok_or(ClientError::NOT_INTEGER)?;
    let count =
        usize::try_from(count).map_err(|_| ClientError::fixed("ERR Number of keys can't be negative"))?;
    if count > args.len() - 3 {
        return Err(ClientError::fixed("ERR Number of keys can't be greater than number of args"));
    }
    Ok(count)
}

fn keys(args: &Args<'_>) -> Result<KeyArgs, ClientError> {
    Ok((3..3 + key_count(args)?).map(|arg| KeyArg { arg, table: None }).collect())
}

/// The name under which the command stands in its table.
fn called_name(args: &Args<'_>) -> &'static str {
    let row = COMMANDS.iter().find(|row| args.is(0, row.spec.name));
    row.expect("it was found by its name").spec.name
}

fn called(
    ctx: &Ctx<'_>,
    args: &Args<'_>,
    kind: Kind,
    what: Vec<u8>,
    flags: Flags,
) -> Result<Answer, ClientError> {
    let (name, keys) = (called_name(args), key_count(args)?);
    if flags.has(Flags::NO_CLUSTER) && is_cluster(ctx) {
        return Err(ClientError::fixed(refusal::NO_CLUSTER));
    }
    let is_ro = name.ends_with("_ro");
    if is_ro && !flags.has(Flags::NO_WRITES) && !flags.has(Flags::UNDECLARED) {
        return Err(ClientError::fixed(refusal::MAY_WRITE));
    }
    let writes_nothing = is_ro || flags.has(Flags::NO_WRITES);
    let read_only = writes_nothing.then_some(ClientError::fixed(refusal::READ_ONLY));
    Ok(Answer::Script(Box::new(Called { name, kind, what, keys, read_only, sent_for: None })))
}

/// The arguments of HAYPILE-SCRIPT before those of the client.
const BEFORE: usize = 4;

/// Whether a command calls a script or function that counts as a write, whatever it does.
pub fn declares_writes(spec: &Spec, args: &Args<'_>) -> bool {
    if spec.name != "haypile-script" {
        return script::declares_writes(spec.name, args);
    }
    let call = args.part(BEFORE, args.len() - BEFORE);
    COMMANDS.iter().any(|row| call.is(0, row.spec.name) && script::declares_writes(row.spec.name, &call))
}

/// `haypile-script user rules client eval ...`: runs a script or function for a client of another node.
fn run_for(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    // Any other user could give itself rights in this way.
    if !ctx.session.user.is_free {
        return Err(ClientError::fixed("NOPERM only nodes say whose rights a script has"));
    }
    let call = args.part(BEFORE, args.len() - BEFORE);
    let row = COMMANDS.iter().find(|row| call.is(0, row.spec.name) && runs_script(&row.spec));
    let row = row.ok_or(ClientError::SYNTAX)?;
    row.spec.names_fit(&call)?;
    let answer = (row.run)(ctx, &call)?;
    let Answer::Script(called) = answer else { return Err(ClientError::SYNTAX) };
    let caller = Caller::foreign(args.get(1), args.get(2), args.get(3));
    Ok(Answer::Script(Box::new(Called { sent_for: Some((BEFORE, caller)), ..*called })))
}

fn eval(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    key_count(args)?;
    let script = registry::script_of(args.get(1))?;
    called(ctx, args, Kind::Script, script.name.as_bytes().to_vec(), script.flags)
}

fn evalsha(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    const SHA_DIGITS: usize = 40;
    let unknown = ClientError::fixed("NOSCRIPT No matching script. Please use EVAL.");
    // Redis looks at the length of the name first, and at its digits last.
    if args.get(1).len() != SHA_DIGITS {
        return Err(unknown);
    }
    key_count(args)?;
    let script = Sha::parse(args.get(1)).and_then(|sha| registry::script(&sha)).ok_or(unknown)?;
    called(ctx, args, Kind::Script, args.get(1).to_vec(), script.flags)
}

fn fcall(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let libraries = registry::libraries();
    let (_, function) =
        libraries.function(args.get(1)).ok_or(ClientError::fixed("ERR Function not found"))?;
    parse_i64(args.get(2)).ok_or(ClientError::fixed("ERR Bad number of keys provided"))?;
    called(ctx, args, Kind::Function, args.get(1).to_vec(), function.flags)
}

fn script_load(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let script = Arc::new(Script::new(Bytes::copy_from_slice(args.get(2)))?);
    with_engine(|engine| engine.check(&script))??;
    if shared::is_in_cluster(ctx) {
        return Ok(shared::change(ctx, Change::LoadScript(script.text.clone())));
    }
    let sha = script.sha.to_string();
    registry::add_script(script);
    Ok(Reply::bulk(sha).into())
}

fn script_exists(_: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let knows = |name: &[u8]| Sha::parse(name).is_some_and(|sha| registry::script(&sha).is_some());
    Ok(Reply::Array(args.iter(2).map(|name| Reply::Int(i64::from(knows(name)))).collect()).into())
}

fn script_flush(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    if args.len() > 3 || args.len() == 3 && !args.is(2, "sync") && !args.is(2, "async") {
        return Err(ClientError::fixed("ERR SCRIPT FLUSH only support SYNC|ASYNC option"));
    }
    if shared::is_in_cluster(ctx) {
        return Ok(shared::change(ctx, Change::FlushScripts));
    }
    registry::forget_scripts();
    Ok(Reply::Ok.into())
}

/// Ends all scripts, or functions, that run on the pool.
fn kill(functions: bool) -> Result<Answer, ClientError> {
    let running: Vec<Arc<Running>> = registry::all_running(functions);
    if running.is_empty() {
        let other = registry::all_running(!functions).first().map(|other| other.busy());
        return Err(ClientError::fixed(other.unwrap_or("NOTBUSY No scripts in execution right now.")));
    }
    running.iter().for_each(|script| script.kill.store(true, Ordering::Relaxed));
    Ok(Reply::Ok.into())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn a_script_that_is_not_for_clusters_is_refused_there_only() {
        let call = |flags: &str| format!("EVAL #!lua\tflags={flags}\nreturn\t1 0");
        let (mut cluster, mut single) = (Bench::cluster(2), Bench::new());
        assert_eq!(single.run(&call("no-cluster")), "runs a script");
        assert_eq!(cluster.run(&call("allow-stale")), "runs a script");
        let refused = "-ERR Can not run script on cluster, 'no-cluster' flag is set.";
        assert_eq!(cluster.run(&call("no-cluster")), refused);
    }
}
