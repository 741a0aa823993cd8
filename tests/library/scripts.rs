//! The script engine compared with Redis 8: the same scripts and libraries, in both protocols, must give the same
//! bytes. `commands/scripts.rs` is about scripts in a node.

use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::resp::encode::{Protocol, encode};
use haypile_base::resp::reply::Reply;
use haypile_commands::script::*;
use haypile_tests::harness::{Client, Options, Server, installed, split_line};
use haypile_tests::{args, harness};
use std::time::{Duration, Instant};

/// Passes the commands of our scripts on to a Redis of its own.
struct Forwarding(Client);

/// Some of the commands that Redis refuses in scripts.
const NOT_ALLOWED: [&str; 7] = ["multi", "eval", "subscribe", "debug", "script", "function", "fcall"];

impl Host for Forwarding {
    fn call(&mut self, args: &Args<'_>, resp3: bool) -> Result<Bytes, Stopped> {
        if NOT_ALLOWED.iter().any(|name| args.is(0, name)) {
            return Ok(format!("-{}\r\n", refusal::NOT_ALLOWED).into());
        }
        self.0.ask(if resp3 { "HELLO 3" } else { "HELLO 2" });
        let args: Vec<Vec<u8>> = args.iter(0).map(<[u8]>::to_vec).collect();
        self.0.send(&args).expect("it is connected");
        let (value, reply) = self.0.read_raw().expect("an answer");
        Ok(match value.error_text() {
            text if text.starts_with("ERR unknown command") => {
                format!("-{}\r\n", refusal::UNKNOWN_COMMAND).into()
            }
            text if text.starts_with("ERR wrong number of arg") => {
                format!("-{}\r\n", refusal::WRONG_ARITY).into()
            }
            _ => reply.into(),
        })
    }

    fn may_call(&mut self, args: &Args<'_>) -> Option<bool> {
        (args.get(0) != b"nosuch").then_some(true)
    }

    fn fits_arity(&mut self, args: &Args<'_>) -> bool {
        !args.is(0, "get") || args.len() == 2
    }

    fn log(&mut self, _: LogLevel, _: &[u8]) {}
}

/// Our side, which answers the commands for scripts like a server.
struct Ours {
    engine: Engine,
    libraries: Libraries,
    host: Forwarding,
    resp3: bool,
}

impl Ours {
    fn new(server: &Server) -> Ours {
        let engine = Engine::new(Limits { memory_bytes: 64 << 20, compiled: 100 }).expect("there is memory");
        Ours { engine, libraries: Libraries::default(), host: Forwarding(server.client()), resp3: false }
    }

    fn kill() -> Kill {
        Kill { deadline: Some(Instant::now() + Duration::from_secs(20)), ..Kill::default() }
    }

    fn answer(&mut self, command: &[Vec<u8>]) -> Vec<u8> {
        let words: Vec<Bytes> = command.iter().map(|word| word.clone().into()).collect();
        let name = String::from_utf8_lossy(&words[0]).to_lowercase();
        let reply = match &name[..] {
            "function" => self.function(&words[1..]).unwrap_or_else(Reply::Error),
            "eval" => match Script::new(words[1].clone()) {
                Ok(script) => return self.run(&words, |engine, run, host| engine.eval(&script, run, host)),
                Err(error) => Reply::Error(error),
            },
            "fcall" => match self.libraries.function(&words[1]) {
                Some((library, function)) => {
                    let (library, function) = (library.clone(), function.clone());
                    return self.run(&words, |engine, run, host| engine.call(&library, &function, run, host));
                }
                None => Reply::Error(ClientError::fixed("ERR Function not found")),
            },
            name => panic!("{name} is not for scripts"),
        };
        let mut out = Vec::new();
        encode(&reply, if self.resp3 { Protocol::Resp3 } else { Protocol::Resp2 }, &mut out);
        out
    }

    fn run(
        &mut self,
        words: &[Bytes],
        run: impl FnOnce(&mut Engine, &Run<'_>, &mut Forwarding) -> Outcome,
    ) -> Vec<u8> {
        let keys: usize = String::from_utf8_lossy(&words[2]).parse().expect("a number of keys");
        let words: Vec<&[u8]> = words[3..].iter().map(|word| &word[..]).collect();
        let (keys, args) = words.split_at(keys);
        let options = Run { keys, args, resp3: self.resp3, seed: 0, kill: &Ours::kill() };
        match run(&mut self.engine, &options, &mut self.host) {
            Outcome::Reply(reply) => reply.to_vec(),
            outcome => panic!("{outcome:?}"),
        }
    }

    fn function(&mut self, words: &[Bytes]) -> Result<Reply, ClientError> {
        let Ours { engine, libraries, host, .. } = self;
        Ok(match &String::from_utf8_lossy(&words[0])[..] {
            "LOAD" => {
                let code = words[words.len() - 1].clone();
                Reply::bulk(libraries.load(code, words.len() == 3, engine, host, &Ours::kill())?)
            }
            "LIST" => libraries.list(words[1..].iter().map(|word| &word[..]))?,
            "DELETE" => libraries.delete(&words[1]).map(|()| Reply::Ok)?,
            "FLUSH" => {
                libraries.flush();
                Reply::Ok
            }
            "STATS" => {
                let engines = (Reply::text("engines"), libraries.stats());
                Reply::Map(vec![(Reply::text("running_script"), Reply::Nil), engines])
            }
            "DUMP" => Reply::bulk(libraries.dump()),
            "RESTORE" => {
                let policy = Policy::parse(words.get(2).map(|word| &word[..]))?;
                libraries.restore(&words[1], policy, 1 << 20, engine, host, &Ours::kill())?;
                Reply::Ok
            }
            name => panic!("FUNCTION {name}"),
        })
    }
}

/// Runs the commands on both sides, in both protocols.
fn compare(commands: &[Vec<Vec<u8>>]) {
    let Some(redis) = Options::redis_8() else {
        return;
    };
    let (reference, own) = (Server::start(redis.clone()), Server::start(redis));
    let (mut redis, mut ours) = (reference.client(), Ours::new(&own));
    let mut different = Vec::new();
    for resp3 in [false, true] {
        redis.ask(if resp3 { "HELLO 3" } else { "HELLO 2" });
        ours.resp3 = resp3;
        for command in commands {
            redis.send(command).expect("it is connected");
            let (_, expected) = redis.read_raw().expect("an answer");
            let reply = ours.answer(command);
            if reply != expected {
                let command: Vec<_> = command.iter().map(|word| String::from_utf8_lossy(word)).collect();
                let (expected, reply) = (expected.escape_ascii(), reply.escape_ascii());
                different.push(format!("{}\n    redis: {expected}\n    ours:  {reply}", command.join(" ")));
            }
        }
    }
    assert!(different.is_empty(), "{} replies differ:\n{}", different.len(), different.join("\n"));
}

fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with("# "))
}

/// Each line is a script, which gets the same keys and arguments.
fn compare_scripts(text: &str) {
    let command = |script: &str| {
        // Others have backslashes of their own.
        let has_lines = script.starts_with("#!") || script.starts_with("\\n");
        let script = if has_lines { script.replace("\\n", "\n") } else { script.to_owned() };
        args!["EVAL", script, "2", "k1", "k2", "a", "b c", "3"]
    };
    compare(&lines(text).map(command).collect::<Vec<_>>());
}

#[test]
fn types_errors_and_environment() {
    compare_scripts(include_str!("scripts/language.txt"));
}

#[test]
fn json() {
    compare_scripts(include_str!("scripts/json.txt"));
}

/// Wherever a number of Lua becomes text or a reply.
#[test]
fn numbers() {
    const NUMBERS: &str = "0.1 -0.1 1/3 3 1e15+0.5 1e17 -1e17 2^53 2^62 2^62+1024 2^63 -2^63 1e19 1e21 1e23 1e-5 1e-7 \
                           0.000123456 5e-324 1.7e308 123456789012345678901234 tonumber('-0') 1/0 -1/0 0/0 -(0/0)";
    const USES: [&str; 9] = [
        "redis.call('echo', n)",
        "redis.pcall('incrby', 'count', n), redis.call('del', 'count')",
        "n, {double = n}, {map = {n}}",
        "tostring(n), n .. '', string.format('%s', n), table.concat({n})",
        "redis.sha1hex(n)",
        "pcall(cjson.encode, {n})",
        "cjson.encode_invalid_numbers(true), cjson.encode(n), cjson.encode_invalid_numbers(false)",
        "cmsgpack.pack(n), {double = cmsgpack.unpack(cmsgpack.pack(n))}",
        "struct.pack('d', n)",
    ];
    let command = |number, used| args!["EVAL", format!("local n = {number} return {{{used}}}"), "0"];
    let commands = NUMBERS.split(' ').flat_map(|number| USES.map(|used| command(number, used)));
    compare(&commands.collect::<Vec<_>>());
}

#[test]
fn binary_formats() {
    compare_scripts(include_str!("scripts/binary.txt"));
}

#[test]
fn libraries() {
    let commands: Vec<_> = lines(include_str!("scripts/libraries.txt"))
        .map(|line| split_line(line).expect("quotes are closed"))
        .collect();
    compare(&commands);
}

#[test]
fn libraries_move_between_redis_and_us() {
    if !installed("redis-server") {
        return;
    }
    let server = Server::start(Options::redis());
    let (mut redis, mut ours) = (server.client(), Ours::new(&server));
    let code = |name: &str, function: &str| {
        // Long enough that Redis compresses it.
        let comment = "the same words again and again ".repeat(20);
        format!(
            "#!lua name={name}\n-- {comment}\nredis.register_function('{function}', function() return '{name}' end)"
        )
    };
    for (name, function) in [("one", "f"), ("two", "g")] {
        redis.must(&args!["FUNCTION", "LOAD", code(name, function)]);
    }
    let dump = |reply: harness::Value| reply.bytes().expect("a payload").to_vec();
    let from_redis = dump(redis.ask("FUNCTION DUMP"));
    assert_eq!(ours.answer(&args!["FUNCTION", "RESTORE", from_redis]), b"+OK\r\n");
    assert_eq!(ours.answer(&args!["FCALL", "g", "0"]), b"$3\r\ntwo\r\n");
    let from_us = ours.libraries.dump();
    redis.ask("FUNCTION FLUSH");
    assert_eq!(redis.must(&args!["FUNCTION", "RESTORE", from_us]).said(), "OK");
    assert_eq!(redis.ask("FCALL f 0").said(), "one");

    let mut broken = from_us.clone();
    broken[20] ^= 1;
    let key = dump({
        redis.ask("SET k v");
        redis.ask("DUMP k")
    });
    // A library with a function that another one has, and one with a syntax error.
    let mut library = |code: String| {
        redis.ask("FUNCTION FLUSH");
        redis.must(&args!["FUNCTION", "LOAD", code]);
        dump(redis.ask("FUNCTION DUMP"))
    };
    let taken = library(code("three", "f"));
    let new = library(code("one", "h"));
    redis.ask("FUNCTION FLUSH");
    redis.must(&args!["FUNCTION", "RESTORE", from_us]);
    for payload in [&broken, &key, &taken, &new, &from_us, &b"short".to_vec(), &Vec::new()] {
        for policy in ["APPEND", "replace", "FLUSH", "other"] {
            let command = args!["FUNCTION", "RESTORE", payload, policy];
            redis.send(&command).expect("it is connected");
            let (_, expected) = redis.read_raw().expect("an answer");
            let reply = ours.answer(&command);
            assert_eq!(reply.escape_ascii().to_string(), expected.escape_ascii().to_string(), "{policy}");
            assert_eq!(ours.answer(&args!["FCALL", "f", "0"]).len(), redis_len(&mut redis), "{policy}");
        }
    }
}

/// The length of Redis's reply to the same call.
fn redis_len(redis: &mut Client) -> usize {
    redis.send(&args!["FCALL", "f", "0"]).expect("it is connected");
    redis.read_raw().expect("an answer").1.len()
}
