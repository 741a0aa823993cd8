//! Lua states that run scripts and functions: how a run begins and ends.

use super::convert::{Names, Protocols};
use super::library::{BAD_NAME, Function, Library, Source};
use super::raised::{self, Raised, SourceLine};
use super::random::Random;
use super::redis::{self, BorrowedHost, HOST};
use super::state::{Ended, Kill, RunState};
use super::{Flags, Host, LogLevel, Script, Sha, Stopped, binary, bit, json, msgpack, pattern};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use mlua::{HookTriggers, Lua, LuaOptions, LuaString, MultiValue, StdLib, Table, Value};
use rustc_hash::FxHashMap;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::LazyLock;
use std::time::Instant;

/// Lua instructions between two checks of `Kill`: some tens of microseconds.
const INSTRUCTIONS_PER_CHECK: u32 = 10_000;

#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Memory of one Lua state. A script that needs more ends with an error.
    pub memory_bytes: usize,
    /// Scripts, and libraries, that an engine keeps compiled.
    pub compiled: usize,
}

/// One run of a script or function.
pub struct Run<'a> {
    pub keys: &'a [&'a [u8]],
    pub args: &'a [&'a [u8]],
    /// The client's protocol.
    pub resp3: bool,
    /// For `math.random`, unless a script has called `math.randomseed`. To run a stopped script again, give the same.
    pub seed: u64,
    pub kill: &'a Kill,
}

/// How a run has ended. Replies are encoded for the client's protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The script's result or error.
    Reply(Bytes),
    /// The host has said `Stopped`.
    Stopped,
    /// `Kill::requested` was set.
    Killed(Bytes),
    /// The deadline has passed.
    TimedOut(Bytes),
}

/// A Lua state with Redis's library, reused for one script after the other. One for each thread that runs scripts.
pub struct Engine {
    lua: Lua,
    limits: Limits,
    state: Rc<RunState>,
    random: Random,
    json: json::Options,
    names: Names,
    entries: Entries,
    compiled: FxHashMap<Sha, mlua::Function>,
    /// The functions of each library that has run here, by name. What their code remembers between calls stays in this
    /// engine, and is lost whenever the library is loaded again.
    loaded: HashMap<Sha, HashMap<String, mlua::Function>>,
}

/// What `environment.lua` returns.
struct Entries {
    compile_script: mlua::Function,
    run_script: mlua::Function,
    load_library: mlua::Function,
    run_function: mlua::Function,
}

/// An error that a script has not caught.
struct Failure {
    text: Vec<u8>,
    place: Option<SourceLine>,
}

impl Engine {
    /// # Errors
    /// The memory limit does not even suffice for the library.
    pub fn new(limits: Limits) -> mlua::Result<Engine> {
        let lua = Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::default())?;
        lua.set_memory_limit(limits.memory_bytes)?;
        let (state, random, json) =
            (RunState::new(limits.memory_bytes), Random::default(), json::Options::new());
        let functions = rust_functions(&lua, &state, &random, &json)?;
        let environment = lua.load(include_str!("environment.lua")).set_name("=environment");
        let entries: Table = environment.call((lua.globals(), functions))?;
        // Scripts have globals of their own. But whenever one stops for a disk read, mlua searches these for the name
        // of each function on the stack.
        lua.set_globals(lua.create_table()?)?;
        let entries = Entries {
            compile_script: entries.raw_get("compile_script")?,
            run_script: entries.raw_get("run_script")?,
            load_library: entries.raw_get("load_library")?,
            run_function: entries.raw_get("run_function")?,
        };
        let hooked = state.clone();
        let triggers = HookTriggers::new().every_nth_instruction(INSTRUCTIONS_PER_CHECK);
        lua.set_global_hook(triggers, move |lua, _| hooked.hook(lua))?;
        let (names, compiled, loaded) = (Names::new(&lua)?, FxHashMap::default(), HashMap::new());
        Ok(Engine { lua, limits, state, random, json, names, entries, compiled, loaded })
    }

    /// Compiles a script, as SCRIPT LOAD does.
    ///
    /// # Errors
    /// Lua's syntax error, for the client.
    pub fn check(&mut self, script: &Script) -> Result<(), ClientError> {
        self.compiled(script).map(|_| ())
    }

    fn compiled(&mut self, script: &Script) -> Result<mlua::Function, ClientError> {
        if let Some(compiled) = self.compiled.get(&script.sha) {
            return Ok(compiled.clone());
        }
        if self.compiled.len() >= self.limits.compiled {
            self.compiled.clear();
        }
        // The time of the script before is over.
        self.state.begin(&Kill::default());
        let text = self.lua.create_string(&script.text[script.lua_from..]);
        let made = text.and_then(|text| self.entries.compile_script.call::<(Value, Value)>(text));
        let why = match made {
            Ok((Value::Function(made), _)) => {
                self.compiled.insert(script.sha, made.clone());
                return Ok(made);
            }
            Ok((_, why)) => String::from_utf8_lossy(&text_of(&why)).into_owned(),
            Err(error) => raised::plain(&error),
        };
        Err(ClientError::new(format!("ERR Error compiling script (new function): {why}")))
    }

    /// Runs a script.
    pub fn eval(&mut self, script: &Script, run: &Run<'_>, host: &mut dyn Host) -> Outcome {
        match self.compiled(script) {
            Ok(compiled) => {
                let entry = self.entries.run_script.clone();
                self.run(&entry, &compiled, &script.name, run, host)
            }
            Err(error) => refused(&error),
        }
    }

    /// Loads a library to find out which functions it has.
    ///
    /// # Errors
    /// As FUNCTION LOAD says them, except for names that are taken.
    pub fn load(&mut self, source: Source, host: &mut dyn Host, kill: &Kill) -> Result<Library, ClientError> {
        self.begin(kill);
        let functions = HOST.set(BorrowedHost(host), || self.register(&source));
        let functions = match (self.state.ended.take(), functions) {
            (Some(Ended::Killed), _) => {
                Err(ClientError::new(format!("ERR Error registering functions: {KILLED}")))
            }
            (Some(_), _) => {
                Err(ClientError::fixed("ERR Error registering functions: ERR FUNCTION LOAD timeout"))
            }
            (None, functions) => functions,
        };
        self.tidy();
        Ok(Library { functions: functions?, source })
    }

    fn register(&mut self, source: &Source) -> Result<Vec<Function>, ClientError> {
        let text = self.lua.create_string(&source.code[source.lua_from..]);
        let made = text.and_then(|text| self.entries.load_library.call::<(Value, Value)>(text));
        let registered = match made {
            Ok((Value::Table(registered), _)) => registered,
            Ok((what, why)) => {
                let what = if what.is_nil() { "compiling function" } else { "registering functions" };
                let why = text_of(&why);
                return Err(ClientError::new(format!("ERR Error {what}: {}", String::from_utf8_lossy(&why))));
            }
            Err(error) => return Err(broken(error)),
        };
        let (mut functions, mut callable) = (Vec::new(), HashMap::new());
        for entry in registered.sequence_values::<Table>() {
            let (function, callback) = entry.and_then(|entry| declared(&entry)).map_err(broken)?;
            callable.insert(function.name.clone(), callback);
            functions.push(function);
        }
        if functions.is_empty() {
            return Err(ClientError::fixed("ERR No functions registered"));
        }
        if self.loaded.len() >= self.limits.compiled {
            self.loaded.clear();
        }
        self.loaded.insert(source.sha, callable);
        Ok(functions)
    }

    /// Runs a function of a library.
    pub fn call(
        &mut self,
        library: &Library,
        function: &Function,
        run: &Run<'_>,
        host: &mut dyn Host,
    ) -> Outcome {
        let sha = library.source.sha;
        // Its lines for the log were written when it was loaded first.
        let mut silent = Loading { log: |_, _| {} };
        if !self.loaded.contains_key(&sha)
            && let Err(error) = self.load(library.source.clone(), &mut silent, run.kill)
        {
            // It has loaded before, with more time.
            return match run.kill.deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                true => Outcome::TimedOut(format!("-{}\r\n", error.0).into()),
                false => refused(&error),
            };
        }
        let callback = self.loaded.get(&sha).and_then(|functions| functions.get(&function.name)).cloned();
        let Some(callback) = callback else { return refused(&ClientError::fixed("ERR Function not found")) };
        let entry = self.entries.run_function.clone();
        let outcome = self.run(&entry, &callback, &function.name, run, host);
        if !matches!(outcome, Outcome::Reply(_)) || host.is_trial() {
            // What the library remembers may be half changed, or untrue.
            self.loaded.remove(&sha);
        }
        outcome
    }

    fn begin(&self, kill: &Kill) {
        self.state.begin(kill);
        self.json.reset();
    }

    fn run(
        &mut self,
        entry: &mlua::Function,
        called: &mlua::Function,
        name: &str,
        run: &Run<'_>,
        host: &mut dyn Host,
    ) -> Outcome {
        self.begin(run.kill);
        match host.repeats_a_redis() {
            true => self.random.begin_as_old_redis(),
            false => self.random.begin(run.seed),
        }
        let reply = HOST.set(BorrowedHost(host), || self.reply(entry, called, name, run));
        self.random.end(self.state.ended.get().is_none());
        self.tidy();
        let place = self.state.ended_at.take();
        let ended = |text: &str| redis::failure(text.as_bytes(), name, place.as_ref()).into();
        match self.state.ended.take() {
            None => Outcome::Reply(reply.into()),
            Some(Ended::Stopped) => Outcome::Stopped,
            Some(Ended::Killed) => Outcome::Killed(ended(KILLED)),
            Some(Ended::TimedOut) => Outcome::TimedOut(ended("ERR Script exceeded its time limit")),
        }
    }

    fn reply(&self, entry: &mlua::Function, called: &mlua::Function, name: &str, run: &Run<'_>) -> Vec<u8> {
        let result = self.result(entry, called, run).and_then(|result| match result {
            Ok(value) => {
                let script_resp3 = self.state.resp3.get();
                let mut reply = Vec::new();
                Protocols { state: &self.state, names: &self.names, script_resp3, client_resp3: run.resp3 }
                    .encode(&value, &mut reply)?;
                Ok(reply)
            }
            Err(failure) => Ok(redis::failure(&failure.text, name, failure.place.as_ref())),
        });
        result.unwrap_or_else(|error| {
            redis::failure(format!("ERR {}", raised::plain(&error)).as_bytes(), name, None)
        })
    }

    fn result(
        &self,
        entry: &mlua::Function,
        called: &mlua::Function,
        run: &Run<'_>,
    ) -> mlua::Result<Result<Value, Failure>> {
        let results: MultiValue = entry.call((called, self.list(run.keys)?, self.list(run.args)?))?;
        let mut results = results.into_iter();
        let (ok, first) = (results.next(), results.next().unwrap_or(Value::Nil));
        if ok == Some(Value::Boolean(true)) {
            return Ok(Ok(first));
        }
        let place = match (results.next(), results.next()) {
            (Some(Value::String(source)), Some(line)) => {
                Some((source.to_string_lossy(), line.as_i64().unwrap_or(-1)))
            }
            _ => None,
        };
        Ok(Err(Failure { text: text_of(&first), place }))
    }

    fn list(&self, texts: &[&[u8]]) -> mlua::Result<Table> {
        let bytes = texts.iter().map(|text| text.len() + 1).sum();
        self.state.make(&self.lua, bytes, || {
            let list = self.lua.create_table_with_capacity(texts.len(), 0)?;
            for (index, text) in texts.iter().enumerate() {
                list.raw_set(index + 1, self.lua.create_string(text)?)?;
            }
            Ok(list)
        })
    }

    /// Leaves most of the memory to the next script. Lua collects garbage only when memory in use has doubled, and a
    /// limit that is reached in the meantime is an error.
    fn tidy(&mut self) {
        let is_full = |lua: &Lua| lua.used_memory() > self.limits.memory_bytes / 4;
        if is_full(&self.lua) {
            self.collect();
        }
        if is_full(&self.lua) {
            self.forget();
            self.collect();
        }
    }

    fn collect(&self) {
        // Fails only if a finalizer does, and scripts can make none.
        let _ = self.lua.gc_collect();
    }

    /// Drops everything that is compiled, after SCRIPT FLUSH or FUNCTION FLUSH. What is needed again is compiled again.
    pub fn forget(&mut self) {
        self.compiled.clear();
        self.loaded.clear();
    }
}

const KILLED: &str = "ERR Script killed by user with SCRIPT KILL...";

fn refused(error: &ClientError) -> Outcome {
    let mut reply = Vec::new();
    super::convert::error(error.0.as_bytes(), &mut reply);
    Outcome::Reply(reply.into())
}

fn broken(error: mlua::Error) -> ClientError {
    ClientError::new(format!("ERR Error registering functions: {}", raised::plain(&error)))
}

fn text_of(value: &Value) -> Vec<u8> {
    value.as_string().map_or_else(Vec::new, |text| text.as_bytes().to_vec())
}

/// A function as `register_function` has noted it.
fn declared(entry: &Table) -> mlua::Result<(Function, mlua::Function)> {
    let name: LuaString = entry.raw_get("name")?;
    let description: Option<LuaString> = entry.raw_get("description")?;
    let description = description.map(|text| Bytes::copy_from_slice(&text.as_bytes()));
    let mut flags = Flags::default();
    for flag in entry.raw_get::<Table>("flags")?.sequence_values::<LuaString>() {
        flags |= Flags::named(&flag?.as_bytes()).unwrap_or_default();
    }
    Ok((Function { name: name.to_string_lossy(), description, flags }, entry.raw_get("callback")?))
}

/// For libraries that are loaded: they can call nothing.
pub struct Loading {
    pub log: fn(LogLevel, &[u8]),
}

impl Host for Loading {
    fn call(&mut self, _: &Args<'_>, _: bool) -> Result<Bytes, Stopped> {
        Err(Stopped)
    }

    fn may_call(&mut self, _: &Args<'_>) -> Option<bool> {
        None
    }

    fn log(&mut self, level: LogLevel, message: &[u8]) {
        (self.log)(level, message);
    }
}

/// The library `os`: as in Redis, only a clock to measure durations, in seconds.
fn os(lua: &Lua) -> mlua::Result<Table> {
    static BEGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    lua.create_table_from([("clock", lua.create_function(|_, ()| Ok(BEGIN.elapsed().as_secs_f64()))?)])
}

/// What `environment.lua` gets as `rust`.
fn rust_functions(
    lua: &Lua,
    state: &Rc<RunState>,
    random: &Random,
    json: &json::Options,
) -> mlua::Result<Table> {
    let rust = lua.create_table()?;
    let own = state.clone();
    let landed = move |lua: &Lua, error: Value| match error {
        _ if own.ended.get().is_some() => Err(Raised::End.into()),
        Value::Error(error) => raised::landed(lua, &error),
        Value::String(text) => raised::without_location(lua, text),
        value => Ok(value),
    };
    rust.raw_set("landed", lua.create_function(landed)?)?;
    let own = state.clone();
    rust.raw_set("ended", lua.create_function(move |_, ()| Ok(own.ended.get().is_some()))?)?;
    rust.raw_set("place", lua.create_function(|lua, ()| Ok(raised::raised_at(lua)))?)?;
    let (draw, seed) = random.functions(lua)?;
    rust.raw_set("random", draw)?;
    rust.raw_set("randomseed", seed)?;
    let libraries = lua.create_table()?;
    libraries.raw_set("bit", bit::library(lua)?)?;
    libraries.raw_set("cjson", json::library(lua, state, json)?)?;
    libraries.raw_set("cmsgpack", msgpack::library(lua, state)?)?;
    libraries.raw_set("os", os(lua)?)?;
    libraries.raw_set("struct", binary::library(lua)?)?;
    rust.raw_set("libraries", libraries)?;
    rust.raw_set("strings", pattern::functions(lua, state)?)?;
    rust.raw_set("flags", lua.create_table_from(Flags::all().map(|name| (name, true)))?)?;
    rust.raw_set("bad_name", BAD_NAME)?;
    rust.raw_set("redis_for_scripts", redis::for_scripts(lua, state)?)?;
    rust.raw_set("redis_for_functions", redis::for_functions(lua, state)?)?;
    rust.raw_set("redis_for_loading", redis::for_loading(lua)?)?;
    Ok(rust)
}
