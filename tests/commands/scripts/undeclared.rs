//! Scripts that use keys which they have not declared: they stay atomic, hold up nobody else, and keep nothing of a run in
//! which they lacked a key.

use super::runs::{eval, load_function};
use haypile_tests::args;
use haypile_tests::harness::{Options, Server, Value};
use haypile_tests::nodes::eventually;
use std::thread;
use std::time::Duration;

#[test]
fn clients_of_other_keys_do_not_wait() {
    let server = Server::start(Options::shards(4).with(&["--busy-reply-threshold", "600000"]));
    let (mut running, mut waiting, mut client) = (server.client(), server.client(), server.client());
    assert_eq!(client.ask("MSET a b b c c d"), Value::ok());
    let body = "local key = 'a' for i = 1, 3 do key = redis.call('get', key) end redis.call('set', key, 1) while true do end";
    load_function(&mut client, "endless", "", body);
    running.begin(&args!["FCALL", "endless", "0"]);
    eventually("it has run for a second", || {
        let stats = client.ask("FUNCTION STATS");
        !stats.items()[1].is_nil() && stats.items()[1].items()[5].int() > Some(1000)
    });
    waiting.begin(&args!["SET", "b", "other"]);
    for at in 0..20 {
        assert_eq!(client.ask(&format!("INCR other{at}")), Value::Int(1));
        assert_eq!(
            eval(&mut client, &format!("return redis.call('incr', 'other{at}')"), &["k"]),
            Value::Int(2)
        );
    }
    waiting.set_timeout(Duration::from_millis(100));
    assert!(waiting.tcp().peek(&mut [0]).is_err(), "what the script has read stays as it is");
    assert_eq!(client.ask("FUNCTION KILL"), Value::ok());
    assert!(running.read().expect("it is answered").error_text().contains("killed by user"));
    eventually("the write has run", || client.ask("GET b") == Value::bulk("other"));
    assert!(client.ask("GET d").is_nil());
}

#[test]
fn they_are_atomic_among_each_other() {
    const ADD_JOB: &str = "local id = redis.call('incr', 'id') \
        assert(redis.call('hset', 'job:' .. id, 'id', id) == 1) assert(redis.call('rpush', 'jobs', id) == id)";
    const TRANSFER: &str =
        "redis.call('decr', 'account' .. math.random(9)) redis.call('incr', 'account' .. math.random(9))";
    const SUM: &str =
        "local sum = 0 for i = 1, 9 do sum = sum + (redis.call('get', 'account' .. i) or 0) end return sum";
    let server = Server::start(Options::shards(4));
    thread::scope(|scope| {
        for mut client in (0..6).map(|_| server.client()) {
            scope.spawn(move || {
                for round in 0..200 {
                    assert_eq!(eval(&mut client, ADD_JOB, &["id"][..round % 2]).error_text(), "");
                    let transfer = args!["EVAL", TRANSFER, "0"];
                    client.must_all(&[args!["MULTI"], args!["INCR", "account1"], transfer.clone(), transfer]);
                    assert_eq!(
                        client.must_all(&[args!["DECR", "account2"], args!["EXEC"]])[1].items().len(),
                        4
                    );
                    assert_eq!(client.must(&args![["EVAL", "EVAL_RO"][round % 2], SUM, "0"]), Value::Int(0));
                }
            });
        }
    });
    assert_eq!(server.client().ask("LLEN jobs"), Value::Int(1200));
}

#[test]
fn nothing_stays_of_a_run_that_took_a_key_for_missing() {
    let server = Server::start(Options::shards(4));
    let mut client = server.client();
    let library = "#!lua name=cached\nlocal cache = {} redis.register_function('cached', function(_, args) \
        cache[args[1]] = cache[args[1]] or redis.call('get', args[1]) or 'missing' return cache[args[1]] end)";
    assert_eq!(client.must(&args!["FUNCTION", "LOAD", library]), Value::bulk("cached"));
    for key in (0..12).map(|at| format!("k{at}")) {
        assert_eq!(client.ask(&format!("SET {key} there")), Value::ok());
        for otherwise in [
            "while true do end",
            "error('missing')",
            "redis.call('set', KEYS[1], 1)",
            "redis.call('flushall')",
        ] {
            let script = format!(
                "local value = redis.call('get', '{key}') if not value then {otherwise} end return value"
            );
            assert_eq!(eval(&mut client, &script, &["wrong"]), Value::bulk("there"));
        }
        for _ in 0..2 {
            assert_eq!(client.ask(&format!("FCALL cached 0 {key}")), Value::bulk("there"));
        }
    }
    assert_eq!(client.ask("DBSIZE"), Value::Int(12));
}

#[test]
fn very_many_keys_and_long_chains_of_keys_work_too() {
    let server = Server::start(Options::shards(4));
    let mut client = server.client();
    for count in [10, 100, 3000, 10_000] {
        let link = format!("for i = 1, {count} do redis.call('set', 'k' .. i, 'k' .. i + 1) end return 1");
        assert_eq!(eval(&mut client, &link, &[]), Value::Int(1));
        let follow = "local key, steps = 'k1', -1 while key do key, steps = redis.call('getdel', key), steps + 1 end return steps";
        assert_eq!(eval(&mut client, follow, &["k1"]), Value::Int(count));
        assert_eq!(client.ask("DBSIZE"), Value::Int(0));
    }
}

#[test]
fn a_random_member_that_names_a_key_is_not_drawn_again() {
    let server = Server::start(Options::shards(4));
    let mut client = server.client();
    assert_eq!(client.ask("SADD names {names}near a b c d e f g"), Value::Int(8));
    let script = "local name = redis.call('srandmember', KEYS[1]) redis.call('incr', name)";
    client.must_all(&vec![args!["EVAL", script, "1", "names"]; 4000]);
    let counts = client.ask("MGET {names}near a b c d e f g");
    let is_fair = |count: &Value| (380..620).contains(&count.said().parse::<u32>().expect("it is a number"));
    assert!(counts.items().iter().all(is_fair), "{counts:?}");
}

#[test]
fn a_client_that_is_blocked_on_such_a_key_is_served_before_the_next_command() {
    let server = Server::start(Options::shards(4));
    let (mut blocked, mut client) = (server.client(), server.client());
    for target in (0..20).map(|at| format!("target{at}")) {
        blocked.begin(&args!["BLMOVE", "{k}queue", target, "LEFT", "LEFT", "0"]);
        eventually("it is blocked", || client.info("blocked_clients") == 1);
        let push = args!["EVAL", "return redis.call('rpush', '{k}queue', 'job')", "1", "k"];
        assert_eq!(client.must_all(&[push, args!["LLEN", target]]), [Value::Int(1), Value::Int(1)]);
        assert_eq!(blocked.read().expect("it is answered"), Value::bulk("job"));
    }
}
