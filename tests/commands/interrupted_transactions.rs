//! Transactions and scripts whose clients, or whose node, leave them in the middle.

use haypile_tests::harness::{Client, Options, Server, Value, raise_open_files};
use haypile_tests::nodes::eventually;
use haypile_tests::{args, nodes};
use std::time::Duration;

#[test]
fn ten_thousand_clients_watch_one_key() {
    const WATCHERS: usize = 10_000;
    raise_open_files(WATCHERS as u32 + 1_000);
    let server = Server::start(Options { cores: 2, ..Options::shards(2).with(&["--maxclients", "11000"]) });
    let mut writer = server.client();
    let mut clients: Vec<Client> = (0..WATCHERS).map(|_| server.client()).collect();
    // All are asked before the first is read: on a busy machine each waits some milliseconds for its turn.
    let mut ask_all = |commands: &[Vec<Vec<u8>>]| -> Vec<Value> {
        for client in &mut clients {
            client.send_all(commands.iter().map(Vec::as_slice)).expect("it is connected");
        }
        let mut last =
            |client: &mut Client| commands.iter().map(|_| client.read().expect("an answer")).last();
        clients.iter_mut().filter_map(&mut last).collect()
    };
    for (changes, ran) in [(true, 0), (false, WATCHERS)] {
        ask_all(&[args!["WATCH", "watched"], args!["MULTI"], args!["INCR", "{watched}count"]]);
        if changes {
            writer.ask("INCR watched");
        }
        let done = ask_all(&[args!["EXEC"]]);
        assert_eq!(done.iter().filter(|reply| !reply.is_nil()).count(), ran);
    }
    assert_eq!(writer.ask("GET {watched}count").said(), WATCHERS.to_string());
}

/// Writes for some seconds; or for ever.
const WRITES: &str =
    "for at = 1, tonumber(ARGV[1]) do redis.call('set', KEYS[1], at) redis.call('set', 'other', at) end";

#[test]
fn nothing_is_left_of_a_killed_script_that_has_written() {
    let server = Server::start(Options { cores: 2, ..Options::shards(4) });
    let mut client = server.client();
    let code = format!("#!lua name=l\nredis.register_function('f', function(KEYS, ARGV) {WRITES} end)");
    assert_eq!(client.must(&args!["FUNCTION", "LOAD", code]), Value::bulk("l"));
    for (call, kill) in [(args!["EVAL", WRITES], "SCRIPT KILL"), (args!["FCALL", "f"], "FUNCTION KILL")] {
        let mut busy = server.client();
        busy.send(&[call, args!["1", "named", "1e15"]].concat()).expect("it is connected");
        eventually("it runs, and is killed", || client.ask(kill) == Value::ok());
        let error = busy.read().expect("it is answered").error_text();
        assert!(error.contains("killed by user"), "{error}");
        assert_eq!(client.ask("EXISTS named other"), Value::Int(0));
        assert_eq!(busy.ask("DEL named other"), Value::Int(0), "nobody holds them any more");
    }
}

#[test]
fn a_transaction_that_began_on_a_primary_writes_nothing_on_a_replica() {
    let [node, primary] = [2, 1].map(|shards| Server::start(Options::shards(shards)));
    let mut client = node.client();
    for line in ["WATCH a", "MULTI", "SET a 1"] {
        client.ask(line);
    }
    nodes::replicate(&node, &primary);
    let refused =
        "EXECABORT Transaction discarded because of: READONLY You can't write against a read only replica.";
    assert_eq!(client.ask("EXEC").error_text(), refused);
    assert_eq!(client.ask("EXISTS a"), Value::Int(0));
}

/// Whatever a client was doing when it went away: nothing is left of it, and what it had not ordered has not happened.
#[test]
fn a_client_may_go_away_at_each_stage() {
    let server = Server::start(Options { cores: 2, ..Options::shards(2) });
    let long = args!["EVAL", WRITES, "1", "script", "20000"];
    let stages: [&[Vec<Vec<u8>>]; 8] = [
        &[args!["WATCH", "a"]],
        &[args!["WATCH", "a"], args!["MULTI"]],
        &[args!["WATCH", "a"], args!["MULTI"], args!["SET", "a", "1"], args!["SET", "b", "1"]],
        &[args!["MULTI"], args!["SET", "c", "1"], args!["SET", "d", "1"], args!["EXEC"]],
        std::slice::from_ref(&long),
        &[args!["MULTI"], long.clone(), args!["EXEC"]],
        &[args!["SUBSCRIBE", "news"], args!["PSUBSCRIBE", "*"]],
        &[args!["BLPOP", "nothing", "0"]],
    ];
    for stage in stages {
        for is_answered in [false, true] {
            let mut client = server.client();
            client.send_all(stage.iter().map(Vec::as_slice)).expect("it is connected");
            if is_answered {
                std::thread::sleep(Duration::from_millis(20));
            }
        }
    }
    let mut client = server.client();
    eventually("only this client is left", || client.ask("CLIENT LIST").said().lines().count() == 1);
    assert_eq!(client.ask("EXISTS a b"), Value::Int(0));
    let whole = client.ask("EXISTS c d").int();
    assert!(matches!(whole, Some(0 | 2)), "{whole:?}");
    assert_eq!(client.ask("PUBLISH news x"), Value::Int(0));
    assert_eq!(client.ask("RPUSH nothing x"), Value::Int(1));
    eventually("no script holds its keys", || client.ask("SET script x") == Value::ok());
    assert_eq!(client.ask("LLEN nothing"), Value::Int(1), "nobody waits for it");
}

#[test]
fn a_library_that_takes_long_to_load_runs_on_every_core() {
    let server = Server::start(Options::shards(2));
    let mut client = server.client();
    let code = "#!lua name=slow\nfor i=1,1e6 do end\nredis.register_function('f', function() return 7 end)";
    assert_eq!(client.must(&args!["FUNCTION", "LOAD", code]), Value::bulk("slow"));
    for key in 0..8 {
        assert_eq!(client.ask(&format!("FCALL f 1 key{key}")), Value::Int(7));
    }
}

/// Waits until an EVAL runs. FUNCTION KILL tells that, and leaves the script alone.
fn await_script(client: &mut Client) {
    eventually("the script runs", || client.ask("FUNCTION KILL").error_text().starts_with("BUSY"));
}

#[test]
fn a_script_that_came_with_its_text_runs_although_scripts_are_flushed_meanwhile() {
    let server = Server::start(Options::shards(1));
    let (mut endless, mut waiting, mut other) = (server.client(), server.client(), server.client());
    endless.begin(&args!["EVAL", "redis.call('del',KEYS[1]) while true do end", "1", "k"]);
    await_script(&mut other);
    waiting.begin(&args!["EVAL", "return redis.call('incr',KEYS[1])", "1", "k"]);
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(other.ask("SCRIPT FLUSH"), Value::ok());
    assert_eq!(other.ask("SCRIPT KILL"), Value::ok());
    assert_eq!(waiting.read().expect("it is answered"), Value::Int(1));
}

#[test]
fn a_pause_is_answered_when_the_writes_that_had_begun_have_ended() {
    let server = Server::start(Options::shards(1));
    let (mut writer, mut control) = (server.client(), server.client());
    let offset = |client: &mut Client| client.info("master_repl_offset");
    let long = "redis.call('set',KEYS[1],'v') while true do end";
    writer.begin(&args!["EVAL", long, "1", "k"]);
    await_script(&mut control);
    let mut behind = server.client();
    behind.begin(&args!["SET", "k", "behind"]);
    std::thread::sleep(Duration::from_millis(100));
    let paused = std::thread::scope(|scope| {
        let pausing = scope.spawn(|| {
            assert_eq!(control.ask("CLIENT PAUSE 60000 WRITE"), Value::ok());
            offset(&mut control)
        });
        std::thread::sleep(Duration::from_millis(2500));
        assert!(!pausing.is_finished());
        assert_eq!(server.client().ask("SCRIPT KILL"), Value::ok());
        pausing.join().expect("it is answered")
    });
    assert_eq!(behind.read().expect("it is answered"), Value::ok());
    assert_eq!(offset(&mut control), paused);
}

#[test]
fn a_pause_waits_for_the_writes_of_clients_that_have_disconnected() {
    let server = Server::start(Options { cores: 2, ..Options::shards(2) });
    let [mut endless, mut behind, mut control] = [(); 3].map(|()| server.client());
    endless.begin(&args!["EVAL", "redis.call('del',KEYS[1]) while true do end", "1", "k"]);
    await_script(&mut control);
    behind.begin(&args!["SET", "k", "behind"]);
    std::thread::sleep(Duration::from_millis(100));
    assert_eq!(control.ask("CLIENT KILL TYPE normal"), Value::Int(2));
    let pausing = std::thread::spawn(move || {
        assert_eq!(control.ask("CLIENT PAUSE 60000 WRITE"), Value::ok());
        control.info("master_repl_offset")
    });
    std::thread::sleep(Duration::from_millis(300));
    let mut client = server.client();
    assert_eq!(client.ask("SCRIPT KILL"), Value::ok());
    eventually("the write has run", || client.ask("GET k") == Value::bulk("behind"));
    assert_eq!(pausing.join().expect("it is answered"), client.info("master_repl_offset"));
}

#[test]
fn a_pause_stops_a_pattern_delete_halfway() {
    let server = Server::start(Options::shards(1));
    let [mut endless, mut deleting, mut control, mut client] = [(); 4].map(|()| server.client());
    client.must_all(&(0..10_000).map(|n| args!["SET", format!("k{n}"), "v"]).collect::<Vec<_>>());
    let mut script = args!["EVAL", "redis.call('del',KEYS[1]) while true do end", "100"];
    script.extend((0..100).map(|n| format!("k{n}").into_bytes()));
    endless.begin(&script);
    await_script(&mut control);
    deleting.begin(&args!["PKPATTERNMATCHDEL", "k*", "string"]);
    std::thread::sleep(Duration::from_millis(300));
    control.begin(&args!["CLIENT", "PAUSE", "600000", "WRITE"]);
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(client.ask("SCRIPT KILL"), Value::ok());
    assert_eq!(control.read().expect("it is answered"), Value::ok());
    let left = control.ask("DBSIZE");
    assert_ne!(left, Value::Int(0));
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(control.ask("DBSIZE"), left);
    assert_eq!(control.ask("CLIENT UNPAUSE"), Value::ok());
    assert_eq!(deleting.read().expect("it is answered"), Value::Int(10_000));
}

#[test]
fn pauses_in_transactions_do_not_wait_for_each_other() {
    let server = Server::start(Options::shards(1));
    let [mut endless, mut first, mut second] = [(); 3].map(|()| server.client());
    endless.begin(&args!["EVAL", "redis.call('del',KEYS[1]) while true do end", "1", "k"]);
    await_script(&mut first);
    for client in [&mut first, &mut second] {
        client.must_all(&[args!["MULTI"], args!["CLIENT", "PAUSE", "600000", "WRITE"]]);
        client.send(&args!["EXEC"]).expect("it is connected");
    }
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(server.client().ask("SCRIPT KILL"), Value::ok());
    for client in [&mut first, &mut second] {
        assert_eq!(client.read().expect("it is answered"), Value::Array(vec![Value::ok()]));
    }
}

#[test]
fn a_pause_that_waits_for_a_write_is_answered_when_it_ends() {
    let server = Server::start(Options::shards(1));
    let (mut writer, mut control) = (server.client(), server.client());
    writer.begin(&args!["EVAL", "redis.call('set',KEYS[1],'v') while true do end", "1", "k"]);
    await_script(&mut control);
    assert_eq!(control.ask("CLIENT PAUSE 200 WRITE"), Value::ok());
    control.begin(&args!["CLIENT", "PAUSE", "600000", "WRITE"]);
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(server.client().ask("CLIENT UNPAUSE"), Value::ok());
    assert_eq!(control.read().expect("it is answered"), Value::ok());
}

#[test]
fn the_expiry_of_a_watched_key_that_was_on_disk_fails_the_transaction() {
    let mut server = Server::start(Options::shards(1));
    // A start reads the first and the last blocks, so other keys must fill these.
    for others in ["{t}a", "{t}z"] {
        haypile_tests::filling::fill(&mut server.client(), others, 0..1000, 1000, &[]);
    }
    let (mut client, began) = (server.client(), std::time::Instant::now());
    assert_eq!(
        [client.ask("SET {t}soon 1 PX 4000"), client.ask("SET {t}late 1 EX 9999")],
        [Value::ok(), Value::ok()]
    );
    server.terminate();
    let [mut soon, mut late] = [crate::cold_reads::start_cold(&mut server), server.client()];
    // That keeps the key from being deleted, as a backlog of other keys would.
    assert_eq!(soon.ask("CLIENT PAUSE 60000 WRITE"), Value::ok());
    assert_eq!([soon.ask("WATCH {t}soon"), late.ask("WATCH {t}late")], [Value::ok(), Value::ok()]);
    let was_watched_in_time = began.elapsed() < Duration::from_secs(4);
    std::thread::sleep(Duration::from_millis(4100));
    let block = [args!["MULTI"], args!["GET", "other"], args!["EXEC"]];
    assert!(soon.must_all(&block)[2].is_nil() || !was_watched_in_time);
    assert!(!late.must_all(&block)[2].is_nil());
}

/// Its commits are applied one key in each turn.
fn with_slow_commits() -> Server {
    let under = ["env", "HAYPILE_KNOBS=commit-piece-ops=1"].map(String::from).into();
    Server::start(Options { under, ..Options::shards(1) })
}

#[test]
fn nobody_counts_or_lists_a_part_of_a_large_commit() {
    const KEYS: usize = 3000;
    let server = with_slow_commits();
    let (mut writer, mut reader) = (server.client(), server.client());
    let keys = || (0..KEYS).map(|key| format!("k{key}"));
    let set: Vec<_> = args!["MSET"].into_iter().chain(keys().flat_map(|key| args![key, "1"])).collect();
    let delete: Vec<_> = args!["DEL"].into_iter().chain(keys().map(String::into_bytes)).collect();
    std::thread::scope(|scope| {
        let writes = scope.spawn(|| (0..10).for_each(|_| drop((writer.must(&set), writer.must(&delete)))));
        while !writes.is_finished() {
            let counts = [reader.ask("KEYS *").items().len(), reader.ask("DBSIZE").int().unwrap() as usize];
            assert!(counts.iter().all(|count| [0, KEYS].contains(count)), "{counts:?}");
        }
    });
}

#[test]
fn a_ttl_that_a_large_commit_sets_during_watch_is_noticed() {
    let server = with_slow_commits();
    let (mut writer, mut watcher) = (server.client(), server.client());
    assert_eq!(
        [watcher.ask("DEBUG SET-ACTIVE-EXPIRE 0"), watcher.ask("SET last 1")],
        [Value::ok(), Value::ok()]
    );
    let script = "for key = 1, 50000 do redis.call('set', key, 1) end redis.call('pexpire', 'last', 3000)";
    let offset = watcher.info("master_repl_offset");
    writer.send(&args!["EVAL", script, "0"]).expect("it runs");
    (0..1_000_000).find(|_| watcher.info("master_repl_offset") > offset).expect("it is logged");
    assert_eq!(watcher.ask("WATCH last"), Value::ok());
    let was_there = watcher.ask("EXISTS last") == Value::Int(1);
    std::thread::sleep(Duration::from_millis(3100));
    assert!(
        watcher.must_all(&[args!["MULTI"], args!["INCR", "other"], args!["EXEC"]])[2].is_nil() || !was_there
    );
}
