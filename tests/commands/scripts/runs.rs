//! Scripts in one node: their random numbers, their flags, commands that would wait, and clients that track keys.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::{caught_up, eventually, replicate};
use std::collections::BTreeSet;

pub fn eval(client: &mut Client, script: &str, keys: &[&str]) -> Value {
    let keys: Vec<Vec<u8>> = keys.iter().map(|key| key.as_bytes().to_vec()).collect();
    client.must(&[args!["EVAL", script, keys.len().to_string()], keys].concat())
}

pub fn load_function(client: &mut Client, name: &str, flags: &str, body: &str) {
    let code = format!(
        "#!lua name={name}\nredis.register_function{{function_name='{name}', flags={{{flags}}}, \
         callback=function(KEYS, ARGV) {body} end}}"
    );
    assert_eq!(client.must(&args!["FUNCTION", "LOAD", "REPLACE", code]), Value::bulk(name));
}

#[test]
fn random_numbers_differ_between_calls_cores_and_starts() {
    const DRAW: &str = "return math.random(1e9) .. ' ' .. math.random(1e9)";
    let mut server = Server::start(Options::shards(2));
    let mut drawn = BTreeSet::new();
    for _ in 0..2 {
        let mut client = server.client();
        load_function(&mut client, "draw", "", DRAW);
        for key in (0..20).map(|at| format!("k{at}")) {
            for call in [args!["EVAL", DRAW, "1", key], args!["FCALL", "draw", "1", key]] {
                assert!(drawn.insert(client.must(&call).said()), "{drawn:?}");
            }
        }
        server.terminate();
        server.restart();
    }
}

#[test]
fn a_script_that_runs_again_draws_the_same_numbers() {
    let server = Server::start(Options::shards(2));
    // With other numbers it would ask something new in each run, and never end.
    let script = "return redis.call('pubsub', 'numsub', math.random(1e9))[2]";
    assert_eq!(eval(&mut server.client(), script, &[]), Value::Int(0));
}

#[test]
fn a_seeded_sequence_goes_on_in_later_scripts_on_any_core() {
    let server = Server::start(Options::shards(2));
    let mut client = server.client();
    let all = "math.randomseed(1) local all = {} for at = 1, 9 do all[at] = math.random(1e6) end return all";
    let all = eval(&mut client, all, &[]);
    // As in Redis.
    assert_eq!(all.items()[..2], [Value::Int(41_631), Value::Int(454_493)]);
    assert_eq!(eval(&mut client, "math.randomseed(1) return math.random(1e6)", &[]), all.items()[0]);
    for (at, next) in all.items().iter().enumerate().skip(1) {
        let runs_again = "local drawn = math.random(1e6) redis.call('dbsize') return drawn";
        let script = if at % 3 == 0 { runs_again } else { "return math.random(1e6)" };
        assert_eq!(eval(&mut client, script, &[&format!("k{at}")]), *next, "number {at}");
    }
}

#[test]
fn numbers_reach_commands_in_their_shortest_form() {
    let server = Server::start(Options::shards(1));
    let mut client = server.client();
    assert_eq!(eval(&mut client, "return redis.call('echo', 0.1)", &[]), Value::bulk("0.1"));
    let counted = eval(&mut client, "return redis.call('incrby', KEYS[1], 1e17)", &["k"]);
    assert_eq!(counted, Value::Int(100_000_000_000_000_000));
}

#[test]
fn no_command_waits_in_a_script() {
    let server = Server::start(Options::shards(2));
    let mut client = server.client();
    client.must_all(&[args!["XGROUP", "CREATE", "s", "g", "$", "MKSTREAM"], args!["RPUSH", "full", "x"]]);
    let mut call = |line: &str| client.ask(&format!("EVAL return(redis.call(unpack(ARGV))) 0 {line}"));
    for line in [
        "BLPOP a b 0",
        "BRPOP a 0",
        "BRPOPLPUSH a b 0",
        "BLMOVE a b LEFT RIGHT 0",
        "BLMPOP 0 1 a LEFT",
        "BZPOPMIN a 0",
        "BZPOPMAX a 0",
        "BZMPOP 0 1 a MIN",
        "XREAD BLOCK 0 STREAMS s $",
        "XREADGROUP GROUP g c BLOCK 0 STREAMS s >",
    ] {
        let reply = call(line);
        assert!(reply.is_nil(), "{line}: {reply:?}");
    }
    assert_eq!(call("BLMOVE full a LEFT RIGHT 0"), Value::bulk("x"));
    assert_eq!(call("WAIT 1 0"), Value::Int(0));
    assert_eq!(call("WAITAOF 0 1 0").items()[1], Value::Int(0));
}

#[test]
fn a_script_with_flags_is_a_write_unless_it_says_otherwise() {
    const WRITES: &str = "#!lua\nreturn 1";
    let [node, primary] = [2, 1].map(|shards| Server::start(Options::shards(shards)));
    let (mut client, mut queued) = (node.client(), node.client());
    for server in [&node, &primary] {
        load_function(&mut server.client(), "writes", "'allow-oom'", "return 1");
        load_function(&mut server.client(), "reads", "'no-writes'", "return 1");
    }
    let sha = client.must(&args!["SCRIPT", "LOAD", WRITES]).said();
    for code in ["NOREPLICAS", "READONLY"] {
        queued.must_all(&[args!["MULTI"], args!["EVAL", WRITES, "0"]]);
        match code {
            "NOREPLICAS" => assert_eq!(client.ask("CONFIG SET min-replicas-to-write 1"), Value::ok()),
            _ => {
                replicate(&node, &primary);
                // During its full sync it answers LOADING.
                eventually("it has caught up", || caught_up(&node, &primary));
            }
        }
        for call in [args!["EVAL", WRITES, "0"], args!["EVALSHA", sha, "0"], args!["FCALL", "writes", "0"]] {
            assert!(client.must(&call).error_text().starts_with(code), "{code}");
        }
        let aborted = queued.ask("EXEC").error_text();
        assert!(
            aborted.starts_with(&format!("EXECABORT Transaction discarded because of: {code}")),
            "{aborted}"
        );
        for script in ["return 1", "#!lua flags=no-writes\nreturn 1"] {
            assert_eq!(eval(&mut client, script, &[]), Value::Int(1));
        }
        assert_eq!(client.ask("FCALL reads 0"), Value::Int(1));
        assert!(eval(&mut client, "redis.call('set', 'k', 1)", &[]).error_text().starts_with(code));
        assert_eq!(client.ask("CONFIG SET min-replicas-to-write 0"), Value::ok());
    }
}

pub fn tracker(server: &Server, options: &str) -> Client {
    let mut client = server.client();
    client.ask("HELLO 3");
    assert_eq!(client.ask(&format!("CLIENT TRACKING ON{options}")), Value::ok());
    client
}

/// The key that the next message calls out of date; `*` for all.
pub fn invalidated(client: &mut Client) -> String {
    match client.read().expect("a message") {
        Value::Push(words) if words[1].is_nil() => "*".into(),
        Value::Push(words) => words[1].items()[0].said(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_keys_that_a_script_reads_are_tracked_and_no_others() {
    const READS: &str = "redis.call('incr', 'runs') return redis.call('get', redis.call('get', 'pointer'))";
    for shards in [1, 3] {
        let server = Server::start(Options::shards(shards));
        let mut other = server.client();
        load_function(&mut other, "reads", "", READS);
        let script = args!["EVAL", READS, "1", "named"];
        let calls = [
            ("", vec![script.clone()]),
            ("", vec![args!["FCALL", "reads", "1", "named"]]),
            ("", vec![args!["MULTI"], script.clone(), args!["EXEC"]]),
            (" OPTIN", vec![args!["CLIENT", "CACHING", "YES"], script.clone()]),
            (
                " OPTIN",
                vec![args!["MULTI"], args!["CLIENT", "CACHING", "YES"], script.clone(), args!["EXEC"]],
            ),
        ];
        for (options, commands) in calls {
            other.ask("MSET pointer target target 1 runs 0");
            let mut client = tracker(&server, options);
            client.must_all(&commands);
            assert_eq!(other.ask("GET runs"), Value::bulk("1"), "only one run counts");
            other.ask("MSET named 1 runs 0");
            for key in ["target", "pointer"] {
                other.must(&args!["SET", key, "2"]);
                assert_eq!(invalidated(&mut client), key, "{shards} shards{options}");
            }
        }
    }
}

#[test]
fn a_client_is_told_to_forget_what_cannot_be_tracked() {
    let server = Server::start(Options::shards(2));
    let mut client = tracker(&server, " NOLOOP");
    let reads_its_write = "redis.call('set', 'k', 1) return redis.call('get', 'k')";
    assert_eq!(eval(&mut client, reads_its_write, &["k"]), Value::bulk("1"));
    assert_eq!(invalidated(&mut client), "k");
    let others_each_time = "return redis.call('exists', 'k' .. os.clock())";
    assert_eq!(eval(&mut client, others_each_time, &[]), Value::Int(0));
    assert_eq!(invalidated(&mut client), "*");
}

/// Redis 8.8 sends the line feed as it is, and clients then read two replies.
#[test]
fn an_error_of_a_script_is_one_line() {
    let server = Server::start(Options::shards(1));
    for script in ["error('x\\ny')", "error({err='x\\ny'})"] {
        assert!(eval(&mut server.client(), script, &[]).error_text().contains("x y script: "));
    }
}

#[test]
fn a_swap_of_tables_changes_no_watched_key_that_has_expired() {
    let server = Server::start(Options::shards(1));
    let mut client = server.client();
    for (ttl_ms, runs) in [(1, true), (100_000, false)] {
        client.must_all(&[
            args!["DEBUG", "SET-ACTIVE-EXPIRE", "0"],
            args!["SET", "k", "v", "PX", ttl_ms.to_string()],
        ]);
        std::thread::sleep(std::time::Duration::from_millis(20));
        let lines = ["WATCH k", "SWAPDB 0 1", "MULTI", "PING", "EXEC"];
        assert_eq!(!lines.map(|line| client.ask(line))[4].is_nil(), runs);
    }
}

/// A Redis before 7.0 may pass scripts on as they are. HAYPILE-AT 0 is how an append-only file comes in.
#[test]
fn a_script_that_an_old_redis_has_run_does_the_same_here() {
    let server = Server::start(Options::shards(2));
    let mut client = server.client();
    let script = "redis.call('zadd', KEYS[2], 0.3, 'm') \
                  redis.call('rpush', KEYS[1], math.random(1000000), 0.1, redis.call('zscore', KEYS[2], 'm'))";
    client.must_all(&[
        args!["MULTI"],
        args!["HAYPILE-AT", "0"],
        args!["EVAL", script, "2", "l", "z"],
        args!["EXEC"],
    ]);
    let items = ["170829", "0.10000000000000001", "0.29999999999999999"].map(Value::bulk);
    assert_eq!(client.ask("LRANGE l 0 -1").items(), items);
}

#[test]
fn monitor_shows_a_script_once() {
    let server = Server::start(Options::shards(4));
    let (mut monitor, mut client) = (server.client(), server.client());
    assert_eq!(monitor.ask("MONITOR"), Value::ok());
    eval(&mut client, "return redis.call('mget', 'a', 'b', 'c')", &[]);
    client.ask("GET a");
    for command in ["\"EVAL\"", "\"GET\""] {
        let line = monitor.read().expect("there is a line").said();
        assert!(line.contains(command), "{line}");
    }
}

#[test]
fn only_the_reads_of_a_script_count_as_hits_and_misses() {
    let server = Server::start(Options::shards(4));
    let mut client = server.client();
    assert_eq!(client.ask("MSET a 1 b 1"), Value::ok());
    eval(&mut client, "redis.call('incr', 'a') redis.call('incr', 'c') redis.call('mget', 'b', 'd')", &[]);
    assert_eq!([client.info("keyspace_hits"), client.info("keyspace_misses")], [1, 1]);
}
