//! Tests of the engine alone: ends, limits, and what a bad script leaves behind. What scripts return is compared with
//! redis-server in `tests/library/scripts.rs`.

use super::*;
use proptest::prelude::*;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

const LIMITS: Limits = Limits { memory_bytes: 16 << 20, compiled: 10 };

/// Counts its calls, and stops the script at the command `stop`.
#[derive(Default)]
struct Counting {
    calls: Vec<String>,
    lines: Vec<String>,
}

impl Host for Counting {
    fn call(&mut self, args: &Args<'_>, _resp3: bool) -> Result<Bytes, Stopped> {
        let command: Vec<_> = args.iter(0).map(String::from_utf8_lossy).collect();
        self.calls.push(command.join(" "));
        match args.get(0) {
            b"stop" => Err(Stopped),
            b"fail" => Ok(Bytes::from_static(b"-ERR failed\r\n")),
            _ => Ok(Bytes::from_static(b"+OK\r\n")),
        }
    }

    fn may_call(&mut self, args: &Args<'_>) -> Option<bool> {
        (args.get(0) != b"nosuch").then_some(true)
    }

    fn log(&mut self, level: LogLevel, message: &[u8]) {
        self.lines.push(format!("{level:?} {}", String::from_utf8_lossy(message)));
    }
}

struct Machine {
    engine: Engine,
    host: Counting,
    kill: Kill,
}

impl Machine {
    fn new() -> Machine {
        Machine { engine: Engine::new(LIMITS).unwrap(), host: Counting::default(), kill: Kill::default() }
    }

    fn run(&mut self, text: &str) -> Outcome {
        let script = Script::new(text.to_owned().into()).unwrap();
        let run = Run { keys: &[], args: &[], resp3: false, seed: 1, kill: &self.kill };
        self.engine.eval(&script, &run, &mut self.host)
    }

    fn reply(&mut self, text: &str) -> String {
        match self.run(text) {
            Outcome::Reply(reply) => String::from_utf8_lossy(&reply).into_owned(),
            outcome => panic!("{text}: {outcome:?}"),
        }
    }

    /// The engine still does what it should.
    #[track_caller]
    fn is_usable(&mut self) {
        let script = "local t = {} for i = 1, 100 do t[i] = tostring(i) end redis.call('x') return table.concat(t):len()";
        assert_eq!(self.reply(script), ":192\r\n");
    }
}

#[test]
fn a_stop_cannot_be_caught() {
    let mut machine = Machine::new();
    for stop in [
        "redis.call('stop')",
        "redis.pcall('stop')",
        "pcall(redis.call, 'stop')",
        "pcall(function() redis.call('stop') end)",
        "xpcall(function() redis.call('stop') end, function() redis.call('late') end)",
        "xpcall(function() error('x') end, function() redis.call('stop') end)",
        "coroutine.resume(coroutine.create(function() redis.call('stop') end))",
        "pcall(coroutine.wrap(function() pcall(redis.call, 'stop') redis.call('late') end))",
        "load(function() redis.call('stop') end)",
        "table.sort({1, 2, 3}, function() redis.call('stop') end)",
        "string.gsub('abc', '.', function() pcall(redis.call, 'stop') end)",
        "local t = setmetatable({}, {__index = function() redis.call('stop') end}) pcall(function() return t.x end)",
    ] {
        let script = format!("redis.call('first') {stop} redis.call('late') return 1");
        assert_eq!(machine.run(&script), Outcome::Stopped, "{stop}");
        assert_eq!(machine.host.calls, ["first", "stop"], "{stop}");
        machine.host.calls.clear();
        machine.is_usable();
        machine.host.calls.clear();
    }
}

/// The time for which this thread has run, nanoseconds.
fn cpu_time() -> u64 {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    text.split(' ').next().unwrap().parse().unwrap()
}

/// Lua calls a handler of errors some 200 times if it raises errors itself.
#[test]
fn a_stop_takes_no_longer_than_a_few_errors() {
    let mut machine = Machine::new();
    for stop in ["redis.call('stop')", "xpcall(function() redis.call('stop') end, tostring)"] {
        let [failed, stopped] = ["redis.call('fail')", stop].map(|script| {
            machine.run(script);
            let begun = cpu_time();
            (0..50).for_each(|_| drop(machine.run(script)));
            cpu_time() - begun
        });
        // The clock may count in steps of some milliseconds.
        assert!(stopped < 20 * failed.max(10_000_000), "{stop}: {stopped} ns, and {failed} ns for an error");
    }
}

#[test]
fn what_never_ends_is_ended() {
    let mut machine = Machine::new();
    for endless in [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "pcall(function() while true do end end) redis.call('late')",
        "xpcall(function() while true do end end, function() while true do end end) redis.call('late')",
        "local c = coroutine.wrap(function() while true do end end) while true do pcall(c) end",
        "coroutine.resume(coroutine.create(function() while true do end end)) redis.call('late')",
        "local function f() return f() end f()",
        "load(function() while true do end end) redis.call('late')",
        "load(function() return ' ' end) redis.call('late')",
        "while true do redis.sha1hex('x') end",
        "string.find(string.rep('a', 5000), '.-.-.-.-b')",
        "string.gsub(string.rep('a', 5000), '.-.-.-.-b', '')",
        "for _ in string.gmatch(string.rep('a', 5000), '.-.-.-.-b') do end",
        "local t = {} for i = 1, 2e5 do t[i] = -i end while true do table.sort(t) t[1], t[2e5] = t[2e5], t[1] end",
        "local t = {} for i = 1, 900 do t = {t, t} end return t",
        "local t = {} for i = 1, 900 do t = {t, t} end return cjson.encode(t)",
        "local t = {} for i = 1, 15 do t = {t, t, t, t, t, t, t, t} end return cmsgpack.pack(t)",
    ] {
        machine.kill.deadline = Some(Instant::now() + Duration::from_millis(50));
        assert!(matches!(machine.run(endless), Outcome::TimedOut(_)), "{endless}");
        assert!(machine.host.calls.is_empty(), "{endless}");
        machine.kill.deadline = None;
        machine.kill.requested.store(true, Ordering::Relaxed);
        assert!(matches!(machine.run(endless), Outcome::Killed(_)), "{endless}");
        machine.kill.requested.store(false, Ordering::Relaxed);
        machine.is_usable();
        machine.host.calls.clear();
    }
}

#[test]
fn what_is_too_large_is_an_error() {
    let mut machine = Machine::new();
    for (script, error) in [
        ("local s = 'x' while true do s = s .. s end", "not enough memory"),
        ("return string.rep('x', 2^40)", ""),
        ("return string.rep('x', 2^27)", "not enough memory"),
        ("local t = {} while true do t[#t + 1] = {} end", "not enough memory"),
        ("local function f() return 1 + f() end return f()", "stack overflow"),
        ("local function f() return string.gsub('a', 'a', f) end return f()", "stack overflow"),
        ("local function f() return coroutine.wrap(f)() end return f()", "C stack overflow"),
        ("return string.find(string.rep('a', 1e6), string.rep('a?', 1e6))", "pattern too complex"),
        ("return string.rep('', 2^31 - 1)", ""),
        ("return table.insert({}, -2^31, 1)", "position out of bounds"),
        ("return table.insert({}, 2^31, 1)", "position out of bounds"),
        ("local t = {} t[1] = t return t", "reached lua stack limit"),
        ("local t = {} for i = 1, 100000 do t[i] = i end return unpack(t)", "too many results to unpack"),
        ("local t = {} for i = 1, 7900 do t[i] = 'x' .. i end return redis.call('many', unpack(t))", "OK"),
        ("redis.call(string.rep('x', 10^7))", ""),
        (
            "local s, t = string.rep('x', 2^20), {} for i = 1, 7000 do t[i] = s end redis.call(unpack(t))",
            "not enough",
        ),
        ("cjson.encode_sparse_array(false, 0) return cjson.encode({[2^50] = 1})", "not enough memory"),
        ("cjson.decode_max_depth(2^30) return cjson.decode(string.rep('[', 1e6))", "too many nested"),
        ("return cmsgpack.unpack(string.rep('\\145', 1e6))", "Bad data format"),
        ("return cmsgpack.unpack('\\221\\255\\255\\255\\255' .. string.rep('\\1', 1e7))", ""),
        ("return struct.pack('!1073741824i', 1)", ""),
        ("return struct.unpack(string.rep('c0', 1e5), '')", "needs a previous size"),
        ("return struct.unpack(string.rep('b', 1e5), string.rep('x', 1e5))", ""),
        ("return {cmsgpack.unpack(string.rep('\\1', 1e5))}", ""),
        ("return loadstring('return 1' .. string.rep(' and 1', 1e5))", ""),
        ("return loadstring('return ' .. string.rep('(', 1e5))", ""),
    ] {
        machine.kill.deadline = Some(Instant::now() + Duration::from_secs(10));
        let reply = machine.reply(script);
        assert!(reply.contains(error), "{script}: {reply}");
        machine.is_usable();
        machine.host.calls.clear();
    }
}

#[test]
fn a_script_changes_nothing_for_the_next() {
    let mut machine = Machine::new();
    for script in [
        "x = 1",
        "redis.call = nil",
        "string.rep = nil",
        "rawset(string, 'rep', nil)",
        "rawset(_G, 'redis', nil)",
        "setmetatable(_G, nil)",
        "getmetatable(_G).__index = nil",
        "getmetatable('').__index = nil",
        "getmetatable('').__index.rep = nil",
        "table.insert(redis, 'x')",
        "table.insert(_G, 'x')",
        "KEYS = nil",
        "_G.KEYS = nil",
        "for name in pairs(_G) do rawset(_G, name, nil) end",
        "local n, t = pairs(_G) t.redis = nil",
        "collectgarbage('stop')",
        "redis.setresp(3)",
    ] {
        machine.run(script);
        machine.is_usable();
        let left =
            "return {tostring(redis[1]), tostring(rawget(_G, 1)), tostring(rawget(_G, 'x')), type(KEYS)}";
        assert_eq!(
            machine.reply(left),
            "*4\r\n$3\r\nnil\r\n$3\r\nnil\r\n$3\r\nnil\r\n$5\r\ntable\r\n",
            "{script}"
        );
    }
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let mut machine = Machine::new();
    let script = "return tostring(math.random()) .. math.random(100) .. math.random(-5, 5)";
    let first = machine.reply(script);
    machine.reply("return math.random()");
    assert_eq!(machine.reply(script), first);
}

#[test]
fn the_host_gets_lines_for_the_log() {
    let mut machine = Machine::new();
    machine.reply("redis.log(redis.LOG_WARNING, 'a', 1, {}, 'b') redis.log(redis.LOG_DEBUG, 'c')");
    assert_eq!(machine.host.lines, ["Warning a 1 b", "Debug c"]);
    assert_eq!(machine.reply("return redis.acl_check_cmd('get', 'x')"), ":1\r\n");
    assert!(machine.reply("return redis.acl_check_cmd('nosuch')").starts_with("-ERR Invalid command passed"));
}

/// What the pattern functions return for a text and a pattern, without the source locations of errors.
const PATTERN_SCRIPT: &str = r#"
    local text, pattern = ARGV[1], ARGV[2]
    local said = {}
    local function say(...)
        for i = 1, select('#', ...) do said[#said + 1] = tostring((select(i, ...))) end
        said[#said + 1] = '|'
    end
    for _, start in ipairs({1, 3, -2}) do
        say(pcall(string.find, text, pattern, start))
        say(pcall(string.match, text, pattern, start))
    end
    say(pcall(string.gsub, text, pattern, '<%0%1>'))
    say(pcall(string.gsub, text, pattern, '%2', 2))
    say(pcall(string.gsub, text, pattern, function(...) say(...) return select('#', ...) > 1 and 'x' end))
    say(pcall(string.gsub, text, pattern, {a = 'A', b = false, ab = 1}, 3))
    say(pcall(function() for one, two in string.gmatch(text, pattern) do say(one, two) end end))
    return (table.concat(said, ' '):gsub('[%w_]+:%d+: ', ''))
"#;

proptest! {
    #[test]
    fn patterns_mean_what_they_do_in_lua(
        text in "[ab1 ()]{0,12}",
        items in prop::collection::vec(
            prop::sample::select(vec![
                "a", "b", ".", "%a", "%D", "%s", "%w", "[ab]", "[^a]", "[a-b1]", "[%d(]", "[]a]", "%b()", "%f[%w]", "(",
                ")", "(", ")", "()", "%1", "%2", "^", "$", "*", "+", "-", "?", "%", "[", "]", "%(", "%)",
            ]),
            0..9,
        ),
    ) {
        let pattern = items.concat();
        let lua = mlua::Lua::new();
        lua.globals().set("ARGV", vec![text.clone(), pattern.clone()]).unwrap();
        let expected: String = lua.load(PATTERN_SCRIPT).set_name("=lua").eval().unwrap();
        let mut machine = Machine::new();
        let args = [text.as_bytes(), pattern.as_bytes()];
        let script = Script::new(PATTERN_SCRIPT.into()).unwrap();
        let run = Run { keys: &[], args: &args, resp3: false, seed: 1, kill: &machine.kill };
        let outcome = machine.engine.eval(&script, &run, &mut machine.host);
        let expected = format!("${}\r\n{expected}\r\n", expected.len());
        prop_assert_eq!(outcome, Outcome::Reply(expected.into()));
    }
}

#[test]
fn an_ended_script_says_where_it_was() {
    let mut machine = Machine::new();
    machine.kill.requested.store(true, Ordering::Relaxed);
    let Outcome::Killed(reply) = machine.run("\nwhile true do pcall(type, 1) end") else {
        panic!("it goes on")
    };
    let reply = String::from_utf8_lossy(&reply).into_owned();
    assert!(reply.starts_with("-ERR Script killed by user with SCRIPT KILL... script: "), "{reply}");
    assert!(reply.ends_with(", on @user_script:2.\r\n"), "{reply}");
}

#[test]
fn a_stopped_function_leaves_nothing_behind() {
    let Machine { mut engine, mut host, kill } = Machine::new();
    let code = "#!lua name=a\nlocal n = 0 redis.register_function('f', function(keys) n = n + 1 redis.call(keys[1]) return n end)";
    let mut libraries = Libraries::default();
    assert_eq!(libraries.load(code.into(), false, &mut engine, &mut host, &kill), Ok("a".to_owned()));
    let mut call = |command: &'static str| {
        let (library, function) = libraries.function(b"F").unwrap();
        let run = Run { keys: &[command.as_bytes()], args: &[], resp3: false, seed: 1, kill: &kill };
        engine.call(library, function, &run, &mut host)
    };
    let count = |count: &'static str| Outcome::Reply(count.into());
    assert_eq!([call("get"), call("get")], [count(":1\r\n"), count(":2\r\n")]);
    assert_eq!(call("stop"), Outcome::Stopped);
    assert_eq!(call("get"), count(":1\r\n"));
}

#[test]
fn the_oldest_scripts_are_evicted() {
    let script =
        |number: usize| Arc::new(Script::new(format!("return {number} -- {:500}", "").into()).unwrap());
    let mut scripts = Scripts::new(10_000);
    (0..100).for_each(|number| scripts.insert(script(number)));
    scripts.insert(script(99));
    let kept: Vec<usize> = (0..100).filter(|number| scripts.get(&script(*number).sha).is_some()).collect();
    assert_eq!(kept, (100 - scripts.len()..100).collect::<Vec<_>>());
    assert!(scripts.len() > 10 && scripts.bytes() <= 10_000);
    assert!(scripts.has(script(99).sha.to_string().to_uppercase().as_bytes()) && !scripts.has(b"x"));
    scripts.insert(Arc::new(Script::new(" ".repeat(10_000).into()).unwrap()));
    assert_eq!(scripts.len(), kept.len(), "one that is too large changes nothing");
    scripts.flush();
    assert!(scripts.is_empty() && scripts.bytes() == 0);
}

#[test]
fn names_of_scripts() {
    let name = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    let sha = Sha::of(b"return 1");
    assert_eq!(sha.to_string(), name);
    assert_eq!(Sha::parse(name.to_uppercase().as_bytes()), Some(sha));
    for bad in ["", "e0e1", &name[1..], &name.replace('e', "g")] {
        assert_eq!(Sha::parse(bad.as_bytes()), None, "{bad}");
    }
}
