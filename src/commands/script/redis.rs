//! The functions of the table `redis`.

use super::convert::{digits, error, number_of, to_lua, truncated};
use super::raised::{Raised, SourceLine, table};
use super::state::{Ended, RunState};
use super::{LogLevel, Sha, Stopped};
use haypile_base::resp::args::{Args, Span};
use haypile_base::resp::encode::general;
use haypile_base::util::until_zero;
use mlua::{Error, Lua, MultiValue, Result, Table, Value};
use scoped_tls_hkt::scoped_thread_local;
use std::rc::Rc;

/// The host of the running script, borrowed for the time of the run.
pub struct BorrowedHost<'a>(pub &'a mut (dyn super::Host + 'a));

impl<'a, 'b: 'a> scoped_tls_hkt::ReborrowMut<'a> for BorrowedHost<'b> {
    type Result = BorrowedHost<'a>;
    fn reborrow_mut(&'a mut self) -> BorrowedHost<'a> {
        BorrowedHost(&mut *self.0)
    }
}

scoped_thread_local!(pub static mut HOST: for<'a> BorrowedHost<'a>);

/// The version of Redis whose behaviour scripts can rely on.
const VERSION: &str = "7.4.0";
const VERSION_NUMBER: u32 = 0x0007_0400;

const REPLICATION: [(&str, i64); 5] =
    [("REPL_NONE", 0), ("REPL_AOF", 1), ("REPL_SLAVE", 2), ("REPL_REPLICA", 2), ("REPL_ALL", 3)];

/// The table for scripts of EVAL.
pub fn for_scripts(lua: &Lua, state: &Rc<RunState>) -> Result<Table> {
    let redis = for_functions(lua, state)?;
    redis.raw_set("replicate_commands", lua.create_function(|_, _: MultiValue| Ok(true))?)?;
    // There is no debugger.
    redis.raw_set("breakpoint", lua.create_function(|_, _: MultiValue| Ok(false))?)?;
    redis.raw_set("debug", lua.create_function(|_, _: MultiValue| Ok(()))?)?;
    Ok(redis)
}

/// The table for functions of libraries while they run.
pub fn for_functions(lua: &Lua, state: &Rc<RunState>) -> Result<Table> {
    let redis = for_loading(lua)?;
    REPLICATION.iter().try_for_each(|(name, value)| redis.raw_set(*name, *value))?;
    let own = state.clone();
    redis.raw_set("call", lua.create_function(move |lua, args: MultiValue| call(lua, &own, &args))?)?;
    let own = state.clone();
    let pcall = move |lua: &Lua, args: MultiValue| match call(lua, &own, &args) {
        Err(error) if own.ended.get().is_none() => super::raised::landed(lua, &error),
        result => result,
    };
    redis.raw_set("pcall", lua.create_function(pcall)?)?;
    redis.raw_set("error_reply", lua.create_function(|lua, args: MultiValue| error_reply(lua, &args))?)?;
    redis.raw_set("status_reply", lua.create_function(|lua, args: MultiValue| single(lua, "ok", &args))?)?;
    redis.raw_set("sha1hex", lua.create_function(|lua, args: MultiValue| sha1hex(lua, &args))?)?;
    redis.raw_set("set_repl", lua.create_function(|_, args: MultiValue| set_repl(&args))?)?;
    let own = state.clone();
    redis.raw_set("acl_check_cmd", lua.create_function(move |_, args: MultiValue| may_call(&own, &args))?)?;
    let own = state.clone();
    redis.raw_set("setresp", lua.create_function(move |_, args: MultiValue| set_protocol(&own, &args))?)?;
    Ok(redis)
}

/// What libraries may use while they are loaded, except `register_function`.
pub fn for_loading(lua: &Lua) -> Result<Table> {
    let redis = lua.create_table()?;
    redis.raw_set("REDIS_VERSION", VERSION)?;
    redis.raw_set("REDIS_VERSION_NUM", VERSION_NUMBER)?;
    for (number, name) in ["LOG_DEBUG", "LOG_VERBOSE", "LOG_NOTICE", "LOG_WARNING"].into_iter().enumerate() {
        redis.raw_set(name, number)?;
    }
    redis.raw_set("log", lua.create_function(|lua, args: MultiValue| log(lua, &args))?)?;
    Ok(redis)
}

fn call(lua: &Lua, state: &RunState, args: &MultiValue) -> Result<Value> {
    let (text, spans) = command(state, args)?;
    if state.ended.get().is_some() {
        return Err(Raised::End.into());
    }
    let reply = HOST.with(|host| {
        let reply = host.0.call(&Args::new(&text, &spans), state.resp3.get());
        if host.0.is_trial() {
            state.limit_trial();
        }
        reply
    });
    let reply = reply.map_err(|Stopped| {
        state.ended.set(Some(Ended::Stopped));
        Error::from(Raised::End)
    })?;
    match reply.strip_prefix(b"-") {
        None => state.make(lua, reply.len(), || to_lua(lua, &reply)),
        Some(text) => {
            let text = text.strip_suffix(b"\r\n").unwrap_or(text).to_vec();
            Err(Raised::Table { text, from_command: true }.into())
        }
    }
}

/// The arguments of a command: their text, and where each stands in it.
fn command(state: &RunState, args: &MultiValue) -> Result<(Vec<u8>, Vec<Span>)> {
    if args.is_empty() {
        return Err(table("ERR Please specify at least one argument for this redis lib call"));
    }
    let (mut text, mut spans) = (Vec::with_capacity(64), Vec::with_capacity(args.len()));
    let digits = |number| match HOST.with(|host| host.0.repeats_a_redis()) {
        true => general(number, 17),
        false => digits(number),
    };
    for arg in args {
        let start = text.len();
        match arg {
            Value::String(arg) => text.extend_from_slice(&arg.as_bytes()),
            Value::Integer(arg) => text.extend_from_slice(digits(*arg as f64).as_bytes()),
            Value::Number(arg) => text.extend_from_slice(digits(*arg).as_bytes()),
            _ => return Err(table("ERR Lua redis lib command arguments must be strings or integers")),
        }
        spans.push(Span { start: start as u32, len: (text.len() - start) as u32 });
        state.made(text.len())?;
    }
    Ok((text, spans))
}

fn may_call(state: &RunState, args: &MultiValue) -> Result<bool> {
    let (text, spans) = command(state, args)?;
    let args = Args::new(&text, &spans);
    if !HOST.with(|host| host.0.fits_arity(&args)) {
        return Err(table("ERR Wrong number of args for redis.acl_check_cmd()"));
    }
    let allowed = HOST.with(|host| host.0.may_call(&args));
    allowed.ok_or_else(|| table("ERR Invalid command passed to redis.acl_check_cmd()"))
}

/// A table with one text, or with an error if there is not exactly one text.
fn single(lua: &Lua, name: &str, args: &MultiValue) -> Result<Table> {
    let reply = lua.create_table()?;
    match (args.front(), args.len()) {
        (Some(text @ Value::String(_)), 1) => reply.raw_set(name, text)?,
        _ => reply.raw_set("err", "ERR wrong number or type of arguments")?,
    }
    Ok(reply)
}

/// Adds the code `ERR` to a text without one.
fn error_reply(lua: &Lua, args: &MultiValue) -> Result<Table> {
    let (Some(Value::String(given)), 1) = (args.front(), args.len()) else { return single(lua, "err", args) };
    let given = given.as_bytes();
    // Redis takes it for a C string.
    let text = until_zero(&given);
    let text = text.strip_prefix(b"-").unwrap_or(text);
    let reply = lua.create_table()?;
    match text.contains(&b' ') {
        true => reply.raw_set("err", lua.create_string(text)?)?,
        false => reply.raw_set("err", lua.create_string([b"ERR ", text].concat())?)?,
    }
    Ok(reply)
}

/// The text of a string or number; for others, like Redis, no text.
fn text(lua: &Lua, value: &Value) -> Result<Vec<u8>> {
    Ok(lua.coerce_string(value.clone())?.map_or_else(Vec::new, |text| text.as_bytes().to_vec()))
}

fn sha1hex(lua: &Lua, args: &MultiValue) -> Result<String> {
    let (Some(value), 1) = (args.front(), args.len()) else {
        return Err(table("ERR wrong number of arguments"));
    };
    Ok(Sha::of(&text(lua, value)?).to_string())
}

fn log(lua: &Lua, args: &MultiValue) -> Result<()> {
    let (Some(level), 2..) = (args.front(), args.len()) else {
        return Err(table("ERR redis.log() requires two arguments or more."));
    };
    let level = match number(level) {
        None => return Err(table("ERR First argument must be a number (log level).")),
        Some(0) => LogLevel::Debug,
        Some(1) => LogLevel::Verbose,
        Some(2) => LogLevel::Notice,
        Some(3) => LogLevel::Warning,
        Some(_) => return Err(table("ERR Invalid log level.")),
    };
    let mut words = args.iter().skip(1).map(|arg| text(lua, arg)).collect::<Result<Vec<_>>>()?;
    words.retain(|word| !word.is_empty());
    HOST.with(|host| host.0.log(level, &words.join(&b' ')));
    Ok(())
}

fn number(value: &Value) -> Option<i64> {
    match value {
        Value::String(text) => text.to_str().ok()?.trim().parse::<f64>().ok().map(truncated),
        value => number_of(value).map(truncated),
    }
}

fn set_protocol(state: &RunState, args: &MultiValue) -> Result<()> {
    let (Some(version), 1) = (args.front(), args.len()) else {
        return Err(table("ERR redis.setresp() requires one argument."));
    };
    match number(version) {
        Some(version @ 2..=3) => state.resp3.set(version == 3),
        _ => return Err(table("ERR RESP version must be 2 or 3.")),
    }
    Ok(())
}

/// Everything that a script changes is replicated; this only checks the flags.
fn set_repl(args: &MultiValue) -> Result<()> {
    let (Some(flags), 1) = (args.front(), args.len()) else {
        return Err(table("ERR redis.set_repl() requires one argument."));
    };
    match number(flags).unwrap_or(0) {
        0..=3 => Ok(()),
        _ => Err(table("ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.")),
    }
}

/// The reply for a script or function that has failed, with its name and the place of the error as Redis adds them.
pub fn failure(text: &[u8], name: &str, place: Option<&SourceLine>) -> Vec<u8> {
    let mut whole = until_zero(text).to_vec();
    if let Some((source, line)) = place {
        whole.extend_from_slice(format!(" script: {name}, on {source}:{line}.").as_bytes());
    }
    let mut reply = Vec::new();
    error(&whole, &mut reply);
    reply
}
