//! EVAL and FCALL as commands on keys. The script runs on a `Tx`, and its writes are logged like the effects
//! of any command. So it takes effect entirely or not at all, on replicas too, and it runs again from its
//! start if data is missing in memory.
//!
//! Its arguments are the name; `BEYOND` or 0, how it runs, the number of keys and a seed; the script's hash
//! or the function's name; why it may write nothing, if so; its caller; the text that EVAL has sent; then the
//! keys and the arguments.

use super::caller::Caller;
use super::host::{Named, TxHost};
use super::registry::{self, Running};
use super::{OwnArgs, is_beyond, may_distribute, reads, server_queries};
use crate::command::{Group, KeyArg, KeyArgs, KeyCommand, Keys, ONE_KEY, Spec, flag};
use crate::script::{
    Engine, Flags, Kill, Libraries, Limits, Loading, LogLevel, Outcome, Policy, Run, Script, Sha,
};
use crate::types::dump::decode_libraries;
use bytes::Bytes;
use haypile_base::audit::Subject;
use haypile_base::error::{Again, ClientError, Stop};
use haypile_base::limits;
use haypile_base::resp::args::Args;
use haypile_base::resp::encode::Protocol;
use haypile_base::resp::reply::Reply;
use haypile_storage::store::tx::Tx;
use smallvec::SmallVec;
use std::cell::RefCell;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

const NO_SCRIPT: ClientError = ClientError::fixed("NOSCRIPT No matching script. Please use EVAL.");
const NO_FUNCTION: ClientError = ClientError::fixed("ERR Function not found");

/// What is run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Script,
    Function,
}

const fn program(name: &'static str, flags: u32) -> KeyCommand {
    let keys = Keys::Beyond { find: keys, beyond: is_beyond };
    let flags = flags | flag::ANY_VALUES | flag::ANSWERS_TOO;
    KeyCommand { spec: Spec { name, arity: -4, flags, keys, group: Group::Scripting, ..ONE_KEY }, run }
}

const WRITES: u32 = flag::WRITE | flag::DENYOOM;

/// The commands that run scripts: those that may write, and those that may not.
pub static PROGRAMS: &[KeyCommand] = &[
    program("eval", WRITES),
    program("evalsha", WRITES),
    program("fcall", WRITES),
    program("eval", 0),
    program("evalsha", 0),
    program("fcall", 0),
    program("eval_ro", 0),
    program("evalsha_ro", 0),
    program("fcall_ro", 0),
];

/// A call of a script or function.
pub struct ScriptCall<'a> {
    /// As the client has called it: `eval`, `evalsha` and so on.
    pub name: &'static str,
    pub kind: Kind,
    pub protocol: Protocol,
    /// The script's hash in hexadecimal digits, or the function's name.
    pub what: &'a [u8],
    /// The text that EVAL has sent, so that the script runs even if SCRIPT FLUSH comes first.
    pub text: &'a [u8],
    /// Why it may write nothing, if so.
    pub read_only: Option<ClientError>,
    /// It runs over all tables from the start.
    pub beyond: bool,
    /// The client tracks the keys that it reads.
    pub tracks: bool,
    pub keys: usize,
    /// The keys, and the arguments behind them.
    pub rest: Args<'a>,
    /// See `Caller::argument`.
    pub caller: Vec<u8>,
}

impl ScriptCall<'_> {
    /// The command that runs it, with its arguments.
    pub fn program(&self) -> (&'static KeyCommand, OwnArgs) {
        let writes = self.read_only.is_none();
        let fits =
            |program: &&KeyCommand| program.spec.name == self.name && program.spec.has(flag::WRITE) == writes;
        let command = PROGRAMS.iter().find(fits).expect("there is one for each name");
        let mut own = OwnArgs::for_copy_of(
            &self.rest,
            HEAD,
            80 + self.what.len() + self.caller.len() + self.text.len(),
        );
        own.push(&[self.name.as_bytes()]);
        let how = [
            u8::from(self.beyond),
            u8::from(self.kind == Kind::Function),
            u8::from(self.protocol == Protocol::Resp3),
            u8::from(self.tracks),
        ];
        // Chosen here, so that a script which has to run again draws the same numbers.
        let seed = fastrand::u64(..);
        own.push(&[&how, &(self.keys as u32).to_le_bytes(), &seed.to_le_bytes()]);
        own.push(&[self.what]);
        own.push(&[self.read_only.as_ref().map_or(&b""[..], |error| error.0.as_bytes())]);
        own.push(&[&self.caller]);
        own.push(&[self.text]);
        self.rest.iter(0).for_each(|arg| own.push(&[arg]));
        (command, own)
    }
}

/// Arguments before the keys.
pub const HEAD: usize = 6;

fn key_count(args: &Args<'_>) -> usize {
    u32::from_le_bytes(args.get(1)[4..8].try_into().expect("four bytes")) as usize
}

fn keys(args: &Args<'_>) -> Result<KeyArgs, ClientError> {
    Ok((HEAD..HEAD + key_count(args)).map(|arg| KeyArg { arg, table: None }).collect())
}

/// The command that a client has sent, from the arguments of its program.
pub fn as_sent(args: &Args<'_>) -> OwnArgs {
    let mut own = OwnArgs::default();
    let has_text = args.is(0, "eval") || args.is(0, "eval_ro");
    own.push(&[args.get(0)]);
    own.push(&[args.get(if has_text { 5 } else { 2 })]);
    own.push(&[key_count(args).to_string().as_bytes()]);
    args.iter(HEAD).for_each(|arg| own.push(&[arg]));
    own
}

/// Whether a client calls a script or function that has flags, and not `no-writes`. That counts as a write, whatever it does.
pub fn declares_writes(name: &str, args: &Args<'_>) -> bool {
    let flags = match name {
        "eval" | "eval_ro" => Flags::of(args.get(1)),
        "evalsha" | "evalsha_ro" => {
            Sha::parse(args.get(1)).and_then(|sha| registry::script(&sha)).map(|script| script.flags)
        }
        "fcall" | "fcall_ro" => {
            registry::libraries().function(args.get(1)).map(|(_, function)| function.flags)
        }
        _ => None,
    };
    flags.is_some_and(|flags| !flags.has(Flags::NO_WRITES) && !flags.has(Flags::UNDECLARED))
}

thread_local! {
    /// A script that runs within a turn is never killed.
    static NEVER: Arc<AtomicBool> = Arc::default();

    /// Made when the first script runs on a thread.
    static ENGINE: RefCell<Option<Engine>> = const { RefCell::new(None) };
}

/// Runs `work` with this thread's Lua state.
///
/// # Errors
/// There is no memory for it.
pub fn with_engine<T>(work: impl FnOnce(&mut Engine) -> T) -> Result<T, ClientError> {
    ENGINE.with_borrow_mut(|engine| {
        if engine.is_none() {
            let limits =
                Limits { memory_bytes: limits::SCRIPT_MEMORY_MAX_BYTES, compiled: limits::SCRIPTS_KEPT_MAX };
            let made = Engine::new(limits);
            *engine =
                Some(made.map_err(|error| ClientError::new(format!("ERR no memory for Lua: {error}")))?);
        }
        Ok(work(engine.as_mut().expect("made above")))
    })
}

fn run(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let head = args.get(1);
    let (is_function, resp3, tracks, count) = (head[1] != 0, head[2] != 0, head[3] != 0, key_count(args));
    let (seed, answers) = head[8..].split_first_chunk().expect("eight bytes");
    let words: SmallVec<[&[u8]; 8]> = args.iter(HEAD).collect();
    let (keys, rest) = words.split_at(count);
    let in_turn = tx.scope.steps_max < u32::MAX;
    let kill = match in_turn {
        true => Kill {
            requested: NEVER.with(Arc::clone),
            deadline: Some(Instant::now() + limits::SCRIPT_TURN_MAX),
        },
        false => Kill { deadline: tx.deadline(), ..Kill::default() },
    };
    // A script also runs over all tables if the block around it does.
    tx.scope.beyond |= is_beyond(args);
    tx.may_distribute |= may_distribute(args);
    // One with a deadline ends by itself, and keeps no other client waiting for longer.
    let _running = kill.deadline.is_none().then(|| registry::running(shown(args, tx, &kill)));
    let _known = server_queries::KnownAnswers::new(answers);
    let read_only = std::str::from_utf8(args.get(3)).unwrap_or_default();
    let read_only = (!read_only.is_empty()).then(|| ClientError::new(read_only.to_owned()));
    let table = tx.scope.table;
    let run = Run { keys, args: rest, resp3, seed: u64::from_le_bytes(*seed), kill: &kill };
    // SPOP and the like pick the same in each run, or a key that is named after their result would never be latched.
    tx.random().seed(!run.seed);
    *tx.only_removes() |= !tx.in_block;
    let mut host = TxHost {
        tx,
        main: table,
        keys: Named::new(keys),
        slots: None,
        tracks,
        read_only,
        checks_full: false,
        adds: false,
        stop: None,
        lines: Vec::new(),
        flushes: Vec::new(),
        caller: Caller::parse(args.get(4)),
    };
    let (outcome, flags) = if is_function {
        let libraries = registry::libraries();
        let (library, function) = libraries.function(args.get(2)).ok_or(NO_FUNCTION)?;
        (with_engine(|engine| engine.call(library, function, &run, &mut host))?, function.flags)
    } else {
        let script = match Sha::parse(args.get(2)).and_then(|sha| registry::script(&sha)) {
            Some(script) => script,
            None if args.get(5).is_empty() => return Err(NO_SCRIPT.into()),
            None => Arc::new(Script::new(Bytes::copy_from_slice(args.get(5)))?),
        };
        host.checks_full = script.flags.has(Flags::UNDECLARED);
        (with_engine(|engine| engine.eval(&script, &run, &mut host))?, script.flags)
    };
    let TxHost { stop, lines, flushes, caller, adds, .. } = host;
    tx.scope.table = table;
    let Some(reply) = reply_of(tx, outcome, stop)? else { return Ok(Reply::Nil) };
    if !tx.in_block {
        reads::check(tx)?;
    }
    // As in Redis, a script that has begun to write may go on, so that the consumers of a queue can empty it.
    if flags.has(Flags::ALLOW_OOM) || flags.has(Flags::UNDECLARED) || !adds {
        let full = tx.scope.full.filter(|_| adds || tx.in_block);
        tx.scope.full = full.map(|full| full.far_over.unwrap_or(full));
    }
    report(&lines, &flushes, caller);
    // As in Redis, what a script has written before an error stays.
    Ok(error_of(&reply).map_or(Reply::Ready(reply), Reply::Error))
}

/// Writes to the logs what a script has done that has run to its end.
#[inline]
fn report(lines: &[(LogLevel, Vec<u8>)], flushes: &[String], caller: Option<Caller>) {
    lines.iter().for_each(|(level, line)| log(*level, line));
    for what in flushes {
        Caller::author(caller.as_ref()).record(Subject::Keys, &format!("{what} in a script"));
    }
    caller.into_iter().for_each(Caller::note_refused);
}

/// The reply of a script that has run to its end. None if it lacks keys, and its transaction goes on to find more.
fn reply_of(tx: &Tx<'_>, outcome: Outcome, stop: Option<Stop>) -> Result<Option<Bytes>, Stop> {
    match (outcome, stop) {
        (Outcome::Reply(_), _) if tx.in_block && tx.lacks_keys() => Ok(None),
        (Outcome::Reply(reply), _) => tx.check_latches().map(|()| Some(reply)),
        (Outcome::Stopped, Some(stop @ (Stop::Cold | Stop::Again(Again::Undeclared)))) => Err(stop),
        (Outcome::Stopped, stop) => {
            tx.check_latches()?;
            Err(stop.expect("the host says why it stops a script"))
        }
        (Outcome::TimedOut(_), _) => tx.check_latches().and(Err(Stop::Long)),
        // Nothing of it is kept.
        (Outcome::Killed(reply), _) => Err(error_of(&reply).unwrap_or(NO_SCRIPT).into()),
    }
}

/// What others are shown of a script that runs on the pool.
fn shown(args: &Args<'_>, tx: &Tx<'_>, kill: &Kill) -> Running {
    let is_function = args.get(1)[1] != 0;
    // A transaction has latches on other keys, too.
    let may_use_others = tx.scope.beyond || tx.in_block || tx.has_undeclared_latches();
    let keys = args.iter(HEAD).take(if may_use_others { 0 } else { key_count(args) });
    // Only FUNCTION STATS shows the command.
    let command = if is_function { as_sent(args) } else { OwnArgs::default() };
    Running {
        name: String::from_utf8_lossy(args.get(2)).into_owned(),
        command: command.args().iter(0).map(Bytes::copy_from_slice).collect(),
        keys: keys.map(|name| (tx.scope.table, Bytes::copy_from_slice(name))).collect(),
        is_function,
        since: Instant::now(),
        kill: kill.requested.clone(),
        is_logged: AtomicBool::new(false),
    }
}

/// FUNCTION LOAD.
pub fn load_library(code: &[u8], replace: bool) -> Result<String, ClientError> {
    registry::change_libraries(|all| add_library(all, Bytes::copy_from_slice(code), replace))
}

pub(crate) fn add_library(all: &mut Libraries, code: Bytes, replace: bool) -> Result<String, ClientError> {
    with_engine(|engine| all.load(code, replace, engine, &mut Loading { log }, &loading()))?
}

pub(crate) fn add_libraries(all: &mut Libraries, payload: &[u8], policy: Policy) -> Result<(), ClientError> {
    let max_bytes = limits::SCRIPT_MEMORY_MAX_BYTES as u64;
    with_engine(|engine| all.restore(payload, policy, max_bytes, engine, &mut Loading { log }, &loading()))?
}

/// The libraries in a payload of FUNCTION DUMP. The code of those that `known` has is not run again.
pub fn libraries_in(payload: &[u8], known: &Libraries) -> Result<Libraries, ClientError> {
    let sources = decode_libraries(payload, limits::SCRIPT_MEMORY_MAX_BYTES as u64);
    let mut all = Libraries::default();
    for code in sources.map_err(|_| ClientError::fixed("ERR the payload is damaged"))? {
        match known.iter().find(|library| library.source.code == code) {
            Some(library) => all.insert(library.clone())?,
            None => drop(add_library(&mut all, code.into(), false)?),
        }
    }
    Ok(all)
}

/// FUNCTION RESTORE.
pub fn restore_libraries(payload: &[u8], policy: Policy) -> Result<(), ClientError> {
    registry::change_libraries(|all| add_libraries(all, payload, policy))
}

/// Keeps the libraries of functions in this file, and loads those that are in it.
///
/// # Errors
/// It cannot be read, or is damaged.
pub fn keep_libraries_in(file: PathBuf) -> Result<(), String> {
    registry::keep_libraries_in(file, |all, content| add_libraries(all, content, Policy::Flush))
}

fn loading() -> Kill {
    Kill { deadline: Some(Instant::now() + limits::LIBRARY_LOAD_MAX), ..Kill::default() }
}

/// The error in an encoded reply, if it is one.
fn error_of(reply: &[u8]) -> Option<ClientError> {
    let text = reply.strip_prefix(b"-")?.strip_suffix(b"\r\n")?;
    std::str::from_utf8(text).ok().map(|text| ClientError::new(text.to_owned()))
}

fn log(level: LogLevel, line: &[u8]) {
    let line = String::from_utf8_lossy(line);
    match level {
        LogLevel::Debug => tracing::trace!("script: {line}"),
        LogLevel::Verbose => tracing::debug!("script: {line}"),
        LogLevel::Notice => tracing::info!("script: {line}"),
        LogLevel::Warning => tracing::warn!("script: {line}"),
    }
}
