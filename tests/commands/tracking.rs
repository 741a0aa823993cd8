//! CLIENT TRACKING: clients that go on using a value which others have changed. What redis-server says in the same place is
//! compared in dialogues/tracking.txt.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::{caught_up, eventually, pk, replicate};
use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

const ALL: &str = "*";

fn tracker(server: &Server, options: &str) -> Client {
    let mut client = server.client();
    client.ask("HELLO 3");
    assert_eq!(client.ask(&format!("CLIENT TRACKING ON {options}")), Value::ok());
    client
}

/// The keys that a push message calls out of date; `ALL` for all.
fn out_of_date(message: &Value) -> Option<Vec<String>> {
    let Value::Push(words) = message else { return None };
    assert_eq!(words[0], Value::bulk("invalidate"));
    Some(match &words[1] {
        Value::Null => vec![ALL.into()],
        names => names.items().iter().map(Value::said).collect(),
    })
}

/// Waits until a client was told that all of these keys are out of date, and no others.
fn hears(client: &mut Client, keys: &[&str], why: &str) {
    let mut missing: BTreeSet<&str> = keys.iter().copied().collect();
    while !missing.is_empty() {
        let message = client.read().unwrap_or_else(|error| panic!("{why}: {error}, {missing:?} missing"));
        for name in out_of_date(&message).unwrap_or_else(|| panic!("{why}: {message:?}")) {
            assert!(missing.remove(&name[..]), "{why}: {name}");
        }
    }
}

#[test]
fn whatever_changes_a_key_is_told() {
    let server = Server::start(Options { cores: 2, ..Options::shards(4) });
    let (mut client, mut other) = (tracker(&server, ""), server.client());
    client.set_timeout(Duration::from_secs(10));
    let keys = ["a", "b", "c", "d", "e", "f", "g", "h"];
    for change in [
        "MSET a 1 b 1 c 1 d 1 e 1 f 1 g 1 h 1",
        "DEL a b c d e f g h",
        "EVAL for_i=1,#KEYS_do_redis.call('set',KEYS[i],i)_end 8 a b c d e f g h",
        "EVAL for_i=1,#ARGV_do_redis.call('incr',ARGV[i])_end 0 a b c d e f g h",
        "UNLINK a b c d e f g h",
    ] {
        let read: Vec<_> = keys.iter().map(|key| args!["GET", key]).collect();
        client.must_all(&read);
        let words: Vec<_> = change.split(' ').map(|word| word.replace('_', " ").into_bytes()).collect();
        assert_eq!(other.must(&words).error_text(), "", "{change}");
        hears(&mut client, &keys, change);
    }
    // The client would hear nothing of keys that are deleted before it has read them again.
    assert_eq!(other.ask("DEBUG SET-ACTIVE-EXPIRE 0"), Value::ok());
    client.ask("MGET a b c d e f g h");
    other.ask("MULTI");
    keys.iter().for_each(|key| drop(other.ask(&format!("SET {key} 1 PX 1000"))));
    other.ask("EXEC");
    hears(&mut client, &keys, "a transaction");
    client.ask("MULTI");
    keys.iter().for_each(|key| drop(client.ask(&format!("GET {key}"))));
    client.ask("EXEC");
    assert_eq!(other.ask("DEBUG SET-ACTIVE-EXPIRE 1"), Value::ok());
    hears(&mut client, &keys, "the end of their time");
    client.ask("MGET a b");
    other.ask("SWAPDB 0 1");
    hears(&mut client, &[ALL], "SWAPDB");
    // Nothing else has come.
    assert_eq!(client.ask("PING"), Value::Simple(b"PONG".to_vec()));
}

/// A client keeps what it reads, and drops what it is told to, while others write. In the end it has nothing old.
#[test]
fn nothing_old_is_kept_under_load() {
    const KEYS: usize = 40;
    const ROUNDS: usize = 3000;
    let server = Server::start(Options { cores: 2, ..Options::shards(4) });
    let done = AtomicBool::new(false);
    let kept = thread::scope(|scope| {
        for writer in 0..2 {
            let (mut client, done) = (server.client(), &done);
            scope.spawn(move || {
                for round in 0.. {
                    let key = format!("k{}", (round * 7 + writer) % KEYS);
                    match round % 3 {
                        0 => client.must(&args!["INCR", key]),
                        1 => client.must(&args![
                            "MSET",
                            key,
                            round.to_string(),
                            format!("k{}", round % KEYS),
                            "0"
                        ]),
                        _ => client.must(&args!["DEL", key]),
                    };
                    if done.load(Ordering::Relaxed) {
                        break;
                    }
                }
            });
        }
        let (mut client, mut kept) = (tracker(&server, ""), HashMap::new());
        for round in 0..ROUNDS {
            let keys: Vec<String> = (0..5).map(|at| format!("k{}", (round * 3 + at * 5) % KEYS)).collect();
            let reads: Vec<_> = keys.iter().map(|key| args!["GET", key]).collect();
            client.send_all(reads.iter().map(Vec::as_slice)).expect("it is connected");
            for key in keys {
                let value = next_reply(&mut client, &mut kept);
                kept.insert(key, value);
            }
        }
        done.store(true, Ordering::Relaxed);
        (client, kept)
    });
    let (mut client, mut kept) = kept;
    thread::sleep(Duration::from_millis(300));
    // A core answers a writer before it tells other cores, and may stall in between. DBSIZE waits for all cores, and
    // what they have told meanwhile comes before the next reply.
    for command in ["DBSIZE", "PING"] {
        client.send(&args![command]).expect("it is connected");
        next_reply(&mut client, &mut kept);
    }
    let mut other = server.client();
    for (key, value) in kept {
        let now = other.must(&args!["GET", key]);
        assert_eq!((value.said(), value.is_nil()), (now.said(), now.is_nil()), "{key}");
    }
}

fn next_reply(client: &mut Client, kept: &mut HashMap<String, Value>) -> Value {
    loop {
        let reply = client.read().expect("an answer");
        let Some(names) = out_of_date(&reply) else { return reply };
        names.iter().for_each(|name| drop(kept.remove(name)));
    }
}

#[test]
fn the_table_is_bounded() {
    const KEYS: usize = 500;
    let server = Server::start(Options { cores: 2, ..Options::shards(4) });
    let (mut client, mut other) = (tracker(&server, ""), server.client());
    assert_eq!(other.ask("CONFIG SET tracking-table-max-keys 100"), Value::ok());
    let mut kept = HashMap::new();
    for at in 0..KEYS {
        client.send(&args!["GET", format!("k{at}")]).expect("it is connected");
        let value = next_reply(&mut client, &mut kept);
        kept.insert(format!("k{at}"), value);
    }
    eventually("the client was told of all that the table has not", || {
        client.send(&args!["PING"]).expect("it is connected");
        next_reply(&mut client, &mut kept);
        let known = other.info("tracking_total_keys");
        assert!(known <= 100 && other.info("tracking_total_items") == known);
        kept.len() as u64 == known
    });
    assert_eq!(other.info("tracking_clients"), 1);
    drop(client);
    eventually("a client that is gone is forgotten", || {
        other.info("tracking_clients") == 0 && other.info("tracking_total_keys") == 0
    });
}

/// It is told once more when it reads again: that everything is out of date.
#[test]
fn a_client_that_reads_nothing_takes_no_memory() {
    const KEYS: usize = 100_000;
    let server = Server::start(Options { cores: 2, ..Options::shards(2) });
    let (mut client, mut other) = (tracker(&server, "BCAST"), server.client());
    let id = client.ask("CLIENT ID").int().expect("a number");
    let name = "x".repeat(1000);
    for batch in 0..KEYS / 1000 {
        let sets: Vec<_> = (0..1000).map(|at| args!["SET", format!("{name}{batch}:{at}"), ""]).collect();
        other.must_all(&sets);
    }
    let line = other.ask(&format!("CLIENT LIST ID {id}")).said();
    let waiting = line.split(' ').find_map(|field| field.strip_prefix("omem=")).expect("it has a buffer");
    assert!((1..4 << 20).contains(&waiting.parse::<usize>().expect("a number")), "{line}");
    client.set_timeout(Duration::from_secs(20));
    let mut heard = 0;
    loop {
        let names = out_of_date(&client.read().expect("more comes")).expect("it has sent nothing");
        if names == [ALL] {
            break;
        }
        heard += names.len();
    }
    assert!(heard < KEYS, "{heard}");
}

#[test]
fn a_client_that_waits_for_a_key_is_told_at_once() {
    let server = Server::start(Options { cores: 2, ..Options::shards(2) });
    let (mut client, mut other) = (tracker(&server, ""), server.client());
    client.ask("MGET a b c d");
    client.send(&args!["BLPOP", "queue", "0"]).expect("it is connected");
    eventually("it waits", || other.info("blocked_clients") == 1);
    other.ask("MSET a 1 b 1 c 1 d 1");
    hears(&mut client, &["a", "b", "c", "d"], "behind BLPOP");
    other.ask("RPUSH queue x");
    assert_eq!(client.read().expect("an answer"), Value::Array(vec![Value::bulk("queue"), Value::bulk("x")]));
}

/// Its command runs when the message comes, finds nothing, and waits on.
#[test]
fn a_client_that_is_woken_in_vain_is_told_all_the_same() {
    let server = Server::start(Options::shards(1));
    let (mut client, mut other) = (tracker(&server, ""), server.client());
    for round in ["1", "2", "3"] {
        client.ask("GET x");
        client.send(&args!["BLPOP", "queue", "0"]).expect("it is connected");
        eventually("it waits", || other.info("blocked_clients") == 1);
        // The item has expired when it looks.
        other.must_all(&[
            args!["MULTI"],
            args!["HAYPILE-AT", "1000"],
            args!["RPUSH", "queue", "1"],
            args!["PEXPIRE", "queue", "1"],
            args!["SET", "x", round],
            args!["EXEC"],
        ]);
        hears(&mut client, &["x"], "behind BLPOP");
        other.ask("RPUSH queue 2");
        assert_eq!(client.read().expect("an answer").items()[1], Value::bulk("2"));
    }
    client.ask("GET x");
    client.send(&args!["WAIT", "1", "0"]).expect("it is connected");
    eventually("it waits for replicas", || other.info("blocked_clients") == 1);
    other.ask("SET x 4");
    hears(&mut client, &["x"], "behind WAIT");
}

/// It reads by other connections, and sends nothing.
#[test]
fn a_client_that_only_listens_is_told_each_time_that_everything_has_changed() {
    let server = Server::start(Options { cores: 2, ..Options::shards(2) });
    let (mut client, mut other) = (tracker(&server, "BCAST"), server.client());
    for change in ["FLUSHALL", "FLUSHALL", "SWAPDB 0 1"] {
        other.ask("SET k 1");
        // Each core may have told of the change before.
        while out_of_date(&client.read().expect("it is told")).expect("it has sent nothing") == [ALL] {}
        other.ask(change);
        hears(&mut client, &[ALL], change);
    }
}

#[test]
fn clients_of_a_replica_are_told_what_the_primary_changes() {
    let (primary, replica) = (Server::start(Options::shards(2)), Server::start(Options::shards(1)));
    replicate(&replica, &primary);
    let mut other = primary.client();
    other.ask("MSET a 1 b 1");
    eventually("the replica has it", || caught_up(&replica, &primary));
    let mut client = tracker(&replica, "");
    assert_eq!(client.ask("MGET a b"), Value::Array(vec![Value::bulk("1"), Value::bulk("1")]));
    other.ask("MSET a 2 b 2");
    hears(&mut client, &["a", "b"], "a write of the primary");
    client.ask("GET a");
    other.ask("FLUSHALL");
    hears(&mut client, &[ALL], "FLUSHALL on the primary");
}

#[test]
fn another_node_tracks_what_it_has_read() {
    let options = || Options::shards(2).with(&["--instance-mode", "sharding", "--slot-forward", "yes"]);
    let (left, right) = (Server::start(options()), Server::start(options()));
    assert_eq!(pk(left.address(), "ADDSLOTS 0-1023"), "OK");
    assert_eq!(pk(left.address(), &format!("MIGRATESLOT 512-1023 127.0.0.1 {}", right.port())), "OK");
    let refused = left.client().ask("CLIENT TRACKING ON BCAST").error_text();
    assert!(refused.contains("outside a cluster, BCAST"), "{refused}");
    let (mut client, mut other) = (tracker(&left, ""), left.client());
    let key = |second| {
        let is_there = |key: &String| (crc32fast::hash(key.as_bytes()) % 1024 >= 512) == second;
        (0..).map(|at| format!("k{at}")).find(is_there).expect("half of them are")
    };
    let (here, there) = (key(false), key(true));
    other.must_all(&[args!["SET", here, "1"], args!["SET", there, "1"]]);
    assert_eq!(client.must(&args!["GET", here]), Value::bulk("1"));
    assert_eq!(client.must(&args!["GET", there]), Value::bulk("1"));
    other.must(&args!["SET", there, "2"]);
    hears(&mut client, &[&there], "a key of the other node");
    other.must(&args!["SET", here, "2"]);
    hears(&mut client, &[&here], "a key of this node");
    other.must(&args!["DEL", there]);
    client.must(&args!["GET", here]);
    client.send(&args!["BLPOP", there, "0"]).expect("it is connected");
    eventually("it waits there", || right.client().info("blocked_clients") == 1);
    other.must(&args!["SET", here, "3"]);
    hears(&mut client, &[&here], "behind BLPOP on the other node");
}

#[test]
fn a_client_with_noloop_hears_of_keys_that_it_has_written_and_read_in_one_pipeline() {
    let server = Server::start(Options::shards(2));
    let (mut client, mut other) = (tracker(&server, "NOLOOP"), server.client());
    // Some are of the other core.
    for key in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        let replies = client.must_all(&[args!["SET", key, "own"], args!["GET", key]]);
        assert_eq!(replies, [Value::ok(), Value::bulk("own")]);
        assert_eq!(other.must(&args!["SET", key, "other"]), Value::ok());
        hears(&mut client, &[key], "another client has written it");
    }
}

#[test]
fn each_prefix_has_a_message_of_its_own() {
    let server = Server::start(Options::shards(1));
    let mut client = tracker(&server, "BCAST PREFIX b: PREFIX a:");
    server.client().ask("MSET b:1 v a:1 v c:1 v a:2 v b:2 v");
    for names in [["a:1", "a:2"], ["b:1", "b:2"]] {
        assert_eq!(out_of_date(&client.read().expect("it is told")).expect("a message"), names);
    }
}

#[test]
fn a_transaction_is_not_told_of_what_it_writes_before_it_reads() {
    let server = Server::start(Options::shards(2));
    let mut client = tracker(&server, "");
    for key in ["a", "b", "c", "d"] {
        let replies =
            client.must_all(&[args!["MULTI"], args!["SET", key, "1"], args!["GET", key], args!["EXEC"]]);
        assert_eq!(replies[3], Value::Array(vec![Value::ok(), Value::bulk("1")]));
        // A message would come before the second reply.
        (0..2).for_each(|_| assert_eq!(client.ask("DBSIZE").int().map(|_| key), Some(key)));
        assert_eq!(client.ask(&format!("SET {key} 2")), Value::ok());
        hears(&mut client, &[key], "it has read the key");
    }
    client.must_all(&[
        args!["MULTI"],
        args!["GET", "e"],
        args!["SET", "e", "1"],
        args!["GET", "e"],
        args!["EXEC"],
    ]);
    hears(&mut client, &["e"], "it has read the old value, too");
}

#[test]
fn without_active_expiry_what_a_command_finds_expired_is_deleted_and_told() {
    let server = Server::start(Options::shards(2));
    let (mut client, mut other) = (tracker(&server, "NOLOOP"), server.client());
    for line in ["DEBUG SET-ACTIVE-EXPIRE 0", "SET k v PX 20", "HSET h a 1 b 2", "HPEXPIRE h 20 FIELDS 1 a"] {
        other.ask(line);
    }
    thread::sleep(Duration::from_millis(50));
    client.set_timeout(Duration::from_secs(10));
    for (read, key) in [("GET k", "k"), ("HGET h a", "h")] {
        assert!(client.ask(read).is_nil());
        hears(&mut client, &[key], read);
    }
    assert_eq!((other.info("expired_keys"), other.ask("HGET h b")), (1, Value::bulk("2")));
}

#[test]
fn a_client_with_noloop_hears_of_keys_that_it_has_written_and_read_again_in_a_transaction() {
    let server = Server::start(Options::shards(2));
    let (mut client, mut other) = (tracker(&server, "NOLOOP"), server.client());
    for key in ["a", "b", "c", "d"] {
        let get = args!["GET", key];
        client.must_all(&[get.clone(), args!["MULTI"], args!["SET", key, "own"], get, args!["EXEC"]]);
        other.must(&args!["SET", key, "other"]);
        hears(&mut client, &[key], "it was read after the client's own write");
    }
}
