//! In sharding mode with `slot-forward`, a client works with all slots through any node.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::{eventually, pk};
use haypile_tests::simulator::in_simulated_time;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const SLOTS: u32 = 1024;

fn slot(key: &str) -> u32 {
    crc32fast::hash(key.as_bytes()) % SLOTS
}

/// A key in the first or second half of the slots.
fn key(name: &str, second: bool) -> String {
    let fits = |key: &String| (slot(key) >= SLOTS / 2) == second;
    (0..).map(|n| format!("{name}{n}")).find(fits).expect("half of them do")
}

fn options(shards: u16) -> Options {
    Options::shards(shards).with(&["--instance-mode", "sharding", "--slot-forward", "yes"])
}

fn is_ok(server: &Server, command: &str) {
    assert_eq!(pk(server.address(), command), "OK", "{command}");
}

/// Two nodes with half of the slots each. The second one is a replica of the first half.
fn pair() -> (Server, Server) {
    let (left, right) = (Server::start(options(2)), Server::start(options(1)));
    is_ok(&left, "ADDSLOTS 0-1023");
    is_ok(&left, &format!("MIGRATESLOT 512-1023 127.0.0.1 {}", right.port()));
    is_ok(&right, "ADDSLOTS 0-511");
    is_ok(&right, &format!("SLOTSSLAVEOF 127.0.0.1 {} 0-511", left.port()));
    eventually("the first half is followed", || {
        pk(left.address(), "INFO slot 0-511").matches("SlaveBinlogSync").count() == 512
    });
    (left, right)
}

#[test]
fn every_kind_of_command_works_through_the_other_node() {
    let (left, right) = pair();
    for (through, at, second) in [(&left, &right, true), (&right, &left, false)] {
        let (mut client, mut owner) = (through.client(), at.client());
        let [text, count, list, hash, sorted] =
            ["text", "count", "list", "hash", "sorted"].map(|name| key(name, second));
        assert_eq!(client.must(&args!["SET", text, "there"]), Value::ok());
        assert_eq!(owner.must(&args!["GET", text]), Value::bulk("there"));
        assert_eq!(client.must(&args!["GET", text]), Value::bulk("there"));
        assert_eq!(
            client.ask(&format!("LPUSH {text} x")).error_text(),
            owner.ask(&format!("LPUSH {text} x")).error_text()
        );
        // A pipeline over both nodes is answered in its order, and what it does to one key stays in order, too.
        let near = key("near", !second);
        let commands: Vec<_> = (0..500).flat_map(|_| [args!["INCR", count], args!["INCR", near]]).collect();
        let replies = client.must_all(&commands);
        let expected: Vec<_> = (1..=500).flat_map(|n| [Value::Int(n), Value::Int(n)]).collect();
        assert_eq!(replies, expected);
        let long = "y".repeat(3 << 20);
        assert_eq!(client.must(&args!["SET", text, long]), Value::ok());
        assert_eq!(client.must(&args!["STRLEN", text]), Value::Int(3 << 20));
        assert_eq!(client.must(&args!["GET", text]), Value::bulk(&long));
        // Several keys, in both protocols, in another table.
        client.must(&args!["HSET", hash, "a", "1", "b", "2"]);
        client.must(&args!["ZADD", sorted, "1.5", "m"]);
        assert_eq!(client.must(&args!["EXISTS", hash, sorted, count]), Value::Int(3));
        assert_eq!(
            client.ask(&format!("MGET {count} {near}")).error_text(),
            "CROSSSLOT Keys in request don't hash to the same slot"
        );
        client.ask("HELLO 3");
        owner.ask("HELLO 3");
        for line in [format!("HGETALL {hash}"), format!("ZSCORE {sorted} m"), format!("GET {near}x")] {
            assert_eq!(client.ask(&line), owner.ask(&line), "{line}");
        }
        client.ask("HELLO 2");
        // Transactions and scripts.
        client.ask("MULTI");
        assert_eq!(client.must(&args!["INCR", count]), Value::Simple("QUEUED".into()));
        client.must(&args!["STRLEN", count]);
        assert_eq!(client.ask("EXEC"), Value::Array(vec![Value::Int(501), Value::Int(3)]));
        let script = "return redis.call('INCRBY', KEYS[1], ARGV[1])";
        assert_eq!(client.must(&args!["EVAL", script, "1", count, "9"]), Value::Int(510));
        let sha = client.must(&args!["SCRIPT", "LOAD", script]).said();
        assert_eq!(client.must(&args!["EVALSHA", sha, "1", count, "1"]), Value::Int(511));
        client.ask("MULTI");
        client.must(&args!["INCR", count]);
        client.must(&args!["INCR", near]);
        assert!(client.ask("EXEC").error_text().starts_with("EXECABORT"));
        assert_eq!(client.must(&args!["GET", count]), Value::bulk("511"));
        // Blocking commands wait there, and end with their client.
        for _ in 0..2 {
            let mut waiting = through.client();
            waiting.send(&args!["BLPOP", list, "0"]).expect("it is connected");
            eventually("it waits", || owner.info("blocked_clients") == 1);
            client.must(&args!["RPUSH", list, "item"]);
            assert_eq!(waiting.read().expect("it is served").items()[1], Value::bulk("item"));
            waiting.send(&args!["BLPOP", list, "0"]).expect("it is connected");
            eventually("it waits again", || owner.info("blocked_clients") == 1);
            drop(waiting);
            eventually("nobody waits any more", || owner.info("blocked_clients") == 0);
        }
    }
}

#[test]
fn a_script_on_the_other_node_has_the_rights_of_who_calls_it() {
    let (left, right) = pair();
    let (mine, other) = (key("mine", true), key("other", true));
    let (mut admin, mut ann) = (left.client(), left.client());
    assert_eq!(admin.must(&args!["SET", mine, "1"]), Value::ok());
    assert_eq!(admin.must(&args!["SET", other, "2"]), Value::ok());
    assert_eq!(admin.ask("ACL SETUSER ann on nopass (~mine* +@all -set)"), Value::ok());
    assert_eq!(ann.ask("AUTH ann x"), Value::ok());
    assert_eq!(ann.must(&args!["GET", mine]), Value::bulk("1"));
    assert!(ann.must(&args!["GET", other]).error_text().starts_with("NOPERM"));
    let get = "return redis.call('get', ARGV[1])";
    assert_eq!(ann.must(&args!["EVAL", get, "1", mine, mine]), Value::bulk("1"));
    for (script, argument) in [(get, &other), ("return redis.call('set', KEYS[1], ARGV[1])", &mine)] {
        let said = ann.must(&args!["EVAL", script, "1", mine, argument]).error_text();
        assert!(said.contains("ACL failure in script"), "{said}");
    }
    let logged = right.client().ask("ACL LOG");
    assert_eq!(logged.items()[0].items()[9], Value::bulk("ann"), "{logged:?}");
    let tricky = args!["HAYPILE-SCRIPT", "ann", "~* +@all", "", "EVAL", get, "1", mine, other];
    assert!(ann.must(&tricky).error_text().starts_with("NOPERM"));
}

#[test]
fn writes_to_a_table_that_the_other_node_lacks_get_into_no_other() {
    let (node, classic) =
        (Server::start(options(1)), Server::start(Options::shards(1).with(&["--databases", "1"])));
    is_ok(&node, "ADDTABLE 1 1024");
    is_ok(&node, &format!("TAKESLOTS 0-1023 127.0.0.1 {} 1", classic.port()));
    let mut client = node.client();
    assert_eq!(client.ask("SELECT 1"), Value::ok());
    assert_ne!(client.call(&args!["SET", "k", "v"]).ok(), Some(Value::ok()));
    assert_eq!(classic.client().ask("DBSIZE"), Value::Int(0));
}

#[test]
fn a_pause_does_not_wait_for_who_waits_at_another_node() {
    let (node, other) = pair();
    let mut waiting = node.client();
    waiting.send(&args!["BLPOP", key("list", true), "0"]).expect("it is connected");
    eventually("it waits there", || other.client().info("blocked_clients") == 1);
    let began = Instant::now();
    assert_eq!(node.client().ask("CLIENT PAUSE 60000 WRITE"), Value::ok());
    assert!(began.elapsed() < Duration::from_millis(1_900));
}

#[test]
fn a_write_that_comes_back_to_a_paused_node_is_held() {
    let (node, other) = (Server::start(options(1)), Server::start(options(1)));
    is_ok(&node, "ADDSLOTS 0-1023");
    let move_slot =
        |from, to: &Server| is_ok(from, &format!("MIGRATESLOT {} 127.0.0.1 {}", slot("k"), to.port()));
    move_slot(&node, &other);
    let (mut writer, mut here, mut there) = (node.client(), node.client(), other.client());
    assert_eq!(there.ask("CLIENT PAUSE 600000 WRITE"), Value::ok());
    writer.send(&args!["SET", "k", "v"]).expect("it is connected");
    eventually("it is held there", || there.info("blocked_clients") == 1);
    assert_eq!(here.ask("CLIENT PAUSE 600000 WRITE"), Value::ok(), "it does not wait for the other pause");
    move_slot(&other, &node);
    assert_eq!(there.ask("CLIENT UNPAUSE"), Value::ok());
    thread::sleep(Duration::from_millis(500));
    assert!(here.ask("GET k").is_nil());
    assert_eq!(here.ask("CLIENT UNPAUSE"), Value::ok());
    assert_eq!(writer.read().expect("it is answered"), Value::ok());
    assert_eq!(here.ask("GET k"), Value::bulk("v"));
}

#[test]
fn wait_says_when_another_node_has_run_the_writes() {
    let (left, right) = pair();
    let (here, there) = (key("here", false), key("there", true));
    let mut client = left.client();
    let elsewhere = |reply: Value| reply.error_text().starts_with("ERR another node has run writes");
    for wait in ["WAIT 1 30000", "WAITAOF 1 1 30000"] {
        assert_eq!(client.must(&args!["SET", there, "1"]), Value::ok());
        assert!(elsewhere(client.ask(wait)), "{wait}");
    }
    assert_eq!(client.must(&args!["SET", here, "1"]), Value::ok());
    assert_eq!(client.ask("WAIT 1 30000"), Value::Int(1), "it was told once");

    // It waits for ever, and its slot goes.
    client.send(&args!["WAIT", "2", "0"]).expect("it is connected");
    eventually("it waits", || left.client().info("blocked_clients") == 1);
    is_ok(&left, &format!("MIGRATESLOT {} 127.0.0.1 {}", slot(&here), right.port()));
    assert!(elsewhere(client.read().expect("it is answered")));
}

/// Three nodes. The first one takes the second for the primary of `far`, whose slot has moved on to the third.
fn three_with(far: &str) -> [Server; 3] {
    let [first, second, third] = [(); 3].map(|()| Server::start(options(1)));
    is_ok(&first, "ADDSLOTS 0-1023");
    is_ok(&first, &format!("MIGRATESLOT 512-1023 127.0.0.1 {}", second.port()));
    is_ok(&second, &format!("MIGRATESLOT {} 127.0.0.1 {}", slot(far), third.port()));
    [first, second, third]
}

#[test]
fn no_command_overtakes_another_while_its_slot_moves_back() {
    let (far, other) = (key("far", true), key("other", true));
    let [first, second, third] = three_with(&far);
    is_ok(&first, &format!("MIGRATESLOT 0-511 127.0.0.1 {}", third.port()));
    let (mut client, mut at_second, mut at_third) = (first.client(), second.client(), third.client());
    for at in [&mut at_second, &mut at_third] {
        assert_eq!(at.ask("CLIENT PAUSE 600000 WRITE"), Value::ok());
    }
    // The second node refuses the read, and holds the writes. The read is retried when the first write has ended.
    let commands = [
        args!["SET", key("slow", false), "v"],
        args!["GET", far],
        args!["SET", other, "v"],
        args!["SET", far, "later"],
    ];
    client.send_all(commands.iter().map(Vec::as_slice)).expect("it is connected");
    for at in [&mut at_second, &mut at_third] {
        eventually("a write is held", || at.info("blocked_clients") == 1);
    }
    is_ok(&third, &format!("MIGRATESLOT {} 127.0.0.1 {}", slot(&far), second.port()));
    assert_eq!(at_second.ask("CLIENT UNPAUSE"), Value::ok());
    thread::sleep(Duration::from_millis(200));
    assert_eq!(at_third.ask("CLIENT UNPAUSE"), Value::ok());
    let replies = commands.map(|_| client.read().expect("it is answered"));
    assert_eq!(replies, [Value::ok(), Value::NilBulk, Value::ok(), Value::ok()]);
    assert_eq!(client.must(&args!["GET", far]), Value::bulk("later"));
}

#[test]
fn a_command_is_retried_with_the_rights_that_it_was_sent_with() {
    let far = key("far", true);
    let [first, _second, _third] = three_with(&far);
    let mut client = first.client();
    assert_eq!(client.ask("ACL SETUSER ann on nopass ~other* +@all"), Value::ok());
    let replies = client.must_all(&[args!["SET", far, "v"], args!["AUTH", "ann", "x"], args!["GET", far]]);
    assert_eq!(replies[..2], [Value::ok(), Value::ok()]);
    assert!(replies[2].error_text().starts_with("NOPERM"));
}

/// Clients that only know one node notice nothing when slots move back and forth.
#[test]
fn moving_slots_lose_no_command_and_double_none() {
    let (left, right) = (Server::start(options(1)), Server::start(options(1)));
    is_ok(&left, "ADDSLOTS 0-1023");
    let stop = AtomicBool::new(false);
    let keys: Vec<String> = (0..).map(|n| format!("k{n}")).filter(|key| slot(key) < 8).take(8).collect();
    let counts = thread::scope(|scope| {
        let writer = |keys: &'_ [String]| {
            let (mut client, mut sums) = (left.client(), vec![0; keys.len()]);
            while !stop.load(Ordering::Relaxed) {
                // Each key several times: what follows a command must not overtake it.
                let commands: Vec<_> = (0..3).flat_map(|_| keys).map(|key| args!["INCR", key]).collect();
                for (at, reply) in client.must_all(&commands).into_iter().enumerate() {
                    let sum = &mut sums[at % keys.len()];
                    let count = reply.int().unwrap_or_else(|| panic!("{reply:?}"));
                    assert_eq!(count, *sum + 1, "what one client sends is done once, and in its order");
                    *sum = count;
                }
            }
            sums
        };
        let (first, second) = keys.split_at(4);
        let writers = [first, second].map(|keys| scope.spawn(move || writer(keys)));
        for round in 0..6 {
            thread::sleep(Duration::from_millis(150));
            let (from, to) = if round % 2 == 0 { (&left, &right) } else { (&right, &left) };
            is_ok(from, &format!("MIGRATESLOT 0-7 127.0.0.1 {}", to.port()));
        }
        stop.store(true, Ordering::Relaxed);
        writers.map(|writer| writer.join().expect("no writer fails")).concat()
    });
    let mut client = left.client();
    for (key, count) in keys.iter().zip(counts) {
        assert_eq!(client.must(&args!["GET", key]), Value::bulk(count.to_string()), "{key}");
    }
}

#[test]
fn a_node_that_is_gone_is_named_and_found_again() {
    let (left, mut right) = pair();
    let (mut client, count) = (left.client(), key("count", true));
    client.set_timeout(Duration::from_secs(20));
    assert_eq!(client.must(&args!["INCR", count]), Value::Int(1));
    right.kill9();
    let began = Instant::now();
    let mut others: Client = left.client();
    client.send(&args!["GET", count]).expect("it is connected");
    assert_eq!(others.must(&args!["SET", key("near", false), "v"]), Value::ok(), "nobody else waits");
    let error = client.read().expect("it is answered").error_text();
    assert_eq!(error, "CLUSTERDOWN the node that has this slot cannot be reached");
    assert!(began.elapsed() < Duration::from_secs(12));
    right.restart();
    eventually("it is found again", || client.must(&args!["GET", count]) == Value::bulk("1"));
}

/// A command on several keys may take as long as it likes at a node that is well.
#[test]
#[ignore = "takes a minute: make test-long"]
fn nobody_waits_for_ever_for_a_node_that_hangs() {
    let (left, right) = pair();
    let (one, other, mut client) = (key("one", true), key("other", true), left.client());
    client.set_timeout(Duration::from_secs(150));
    right.signal("STOP");
    let error = client.must(&args!["EXISTS", one, other]).error_text();
    assert_eq!(error, "CLUSTERDOWN the node that has this slot cannot be reached");
    let error = client.must(&args!["DEL", one, other]).error_text();
    assert!(error.ends_with("was lost: the command may have run there or not"), "{error}");
    right.signal("CONT");
    eventually("it is found again", || client.must(&args!["EXISTS", one, other]) == Value::Int(0));
}

#[test]
fn a_pause_of_the_other_node_ends_no_wait() {
    in_simulated_time(|| {
        let (left, right) = pair();
        let (list, one, other) = (key("list", true), key("one", true), key("other", true));
        let (mut waits, mut held, mut owner) = (left.client(), left.client(), right.client());
        waits.send(&args!["BLPOP", list, "0"]).expect("it is connected");
        eventually("it waits there", || owner.info("blocked_clients") == 1);
        assert_eq!(owner.ask("CLIENT PAUSE 600000 ALL"), Value::ok());
        held.send(&args!["EXISTS", one, other]).expect("it is connected");
        thread::sleep(Duration::from_secs(85));
        assert_eq!(owner.ask("CLIENT UNPAUSE"), Value::ok());
        assert_eq!(held.read().expect("it is answered"), Value::Int(0));
        assert_eq!(owner.must(&args!["RPUSH", list, "x"]), Value::Int(1));
        assert_eq!(
            waits.read().expect("it is answered"),
            Value::Array(vec![Value::bulk(&list), Value::bulk("x")])
        );
    });
}

/// Pauses `right`, and sends it more through `left` than its sockets take. Each client awaits 15 replies.
fn fill_links(left: &Server, right: &Server) -> Vec<Client> {
    // One client alone may not have enough commands under way.
    let mut writers: Vec<Client> = (0..400).map(|_| left.client()).collect();
    let pushes = vec![args!["RPUSH", key("list", true), "x".repeat(4_000)]; 15];
    assert_eq!(right.client().ask("CLIENT PAUSE 600000 WRITE"), Value::ok());
    // The node may take all of the first half before it stops reading. The last wait is longer than the kernel waits
    // for a machine that is gone.
    for (half, seconds) in writers.chunks_mut(200).zip([2, 15]) {
        for writer in half {
            writer.send_all(pushes.iter().map(Vec::as_slice)).expect("it is connected");
        }
        thread::sleep(Duration::from_secs(seconds));
    }
    assert!(has_unread_input(right));
    writers
}

#[test]
fn writes_outlast_a_pause_of_the_other_node_that_fills_their_links() {
    let (left, right) = pair();
    let writers = fill_links(&left, &right);
    assert_eq!(right.client().ask("CLIENT UNPAUSE"), Value::ok());
    for mut writer in writers {
        for _ in 0..15 {
            assert_eq!(writer.read().expect("it is answered").error_text(), "");
        }
    }
    assert_eq!(right.client().must(&args!["LLEN", key("list", true)]), Value::Int(6_000));
}

/// They could overwrite what their clients have written since.
#[test]
fn the_writes_of_full_links_that_have_ended_do_not_run_after_a_pause() {
    let (mut left, right) = pair();
    let _writers = fill_links(&left, &right);
    let mut admin = right.client();
    assert!(admin.info("blocked_clients") > 0);
    left.kill9();
    eventually("the links are gone", || admin.info("blocked_clients") == 0);
    assert_eq!(admin.ask("CLIENT UNPAUSE"), Value::ok());
    assert_eq!(admin.must(&args!["RPUSH", key("list", true), "x"]), Value::Int(1));
}

/// Whether a client of this node has sent bytes that the node has not read.
fn has_unread_input(node: &Server) -> bool {
    const ESTABLISHED: &str = "01";
    let table = std::fs::read_to_string("/proc/net/tcp").expect("Linux has it");
    let address = format!("0100007F:{:04X}", node.port());
    table.lines().any(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, local, _, state, queues, ..] = fields[..] else { return false };
        local == address && state == ESTABLISHED && !queues.ends_with(":00000000")
    })
}

#[test]
fn no_read_finds_what_a_later_write_may_have_done_at_a_node_that_is_lost() {
    let (left, mut right) = pair();
    let (text, mut client) = (key("text", true), left.client());
    let other = (0..).map(|n| key(&format!("other{n}-"), true)).find(|key| slot(key) != slot(&text));
    let other = other.expect("there are others");
    assert_eq!(client.must(&args!["SET", text, "old"]), Value::ok());
    client.set_timeout(Duration::from_secs(20));
    right.signal("STOP");
    let commands = [args!["GET", text], args!["GET", other], args!["SET", text, "new"], args!["GET", text]];
    client.send_all(commands.iter().map(Vec::as_slice)).expect("it is connected");
    eventually("they are being passed on", || has_unread_input(&right));
    thread::sleep(Duration::from_millis(300));
    right.kill9();
    right.restart();
    let replies = [(); 4].map(|()| client.read().expect("it is answered"));
    // The others are sent again.
    let is_unknown = |reply: Value| reply.error_text().contains("may have run there or not");
    assert_eq!(replies.map(is_unknown), [true, false, true, false]);
}

/// Pipelines are passed on in batches, as they came.
#[test]
fn a_pipeline_is_answered_by_every_node_alike() {
    let (left, right) = pair();
    let [text, hash] = ["text", "hash"].map(|name| key(name, true));
    let near = key("near", false);
    let gets = format!("GET {text}|GET {near}|").repeat(40);
    let lines = format!(
        "SET {text} there|GET {text}|LPUSH {text} x|INCR {near}|GET {near}|STRLEN {text}|NOSUCH|CLIENT REPLY SKIP|GET {text}|\
         GET {near}|HSET {hash} a 1|HGETALL {hash}|CLIENT REPLY OFF|GET {text}|CLIENT REPLY ON|GET {hash}|{gets}\
         DEL {text}|DEL {near}|DEL {hash}|GET {text}|QUIT"
    );
    let mut bytes = Vec::new();
    for (at, line) in lines.split('|').enumerate() {
        let words: Vec<&str> = line.split(' ').collect();
        match at % 7 {
            // As typed by hand.
            6 => bytes.extend_from_slice(format!("{line}\r\n").as_bytes()),
            _ => {
                bytes.extend_from_slice(format!("*{}\r\n", words.len()).as_bytes());
                words.iter().for_each(|word| bytes.extend(format!("${}\r\n{word}\r\n", word.len()).bytes()));
            }
        }
    }
    for protocol in ["HELLO 2", "HELLO 3"] {
        let [left, right] = [&left, &right].map(|node| {
            let mut client = node.client();
            client.ask(protocol);
            client.write_raw(&bytes).expect("it is connected");
            String::from_utf8_lossy(&client.read_to_close().expect("it is answered")).into_owned()
        });
        assert_eq!(left, right, "{protocol}");
        assert_eq!(left.matches("there").count(), 41, "{left}");
    }
}

#[test]
fn a_command_whose_slot_moves_waits_no_longer_than_it_says() {
    let (left, right) = pair();
    let list = key("list", true);
    let (mut client, at) = (left.client(), slot(&list));
    client.set_timeout(Duration::from_secs(30));
    thread::scope(|scope| {
        let began = Instant::now();
        client.send(&args!["BLPOP", list, "5"]).expect("it is connected");
        let reply = scope.spawn(move || (client.read().expect("it is answered"), began.elapsed()));
        eventually("it waits", || right.client().info("blocked_clients") == 1);
        thread::sleep(Duration::from_millis(2_500));
        // It goes on waiting at its client's node, and then at the other one again.
        for (from, to) in [(&right, &left), (&left, &right)] {
            is_ok(from, &format!("MIGRATESLOT {at} 127.0.0.1 {}", to.port()));
        }
        let (reply, took) = reply.join().expect("it is answered");
        assert!(reply.is_nil(), "{reply:?}");
        assert!((Duration::from_millis(4_900)..Duration::from_secs(7)).contains(&took), "{took:?}");
    });
}

#[test]
fn a_client_that_goes_ends_no_command_of_another_one() {
    let (left, right) = pair();
    let (list, mut owner) = (key("list", true), right.client());
    let [mut first, mut second] = [left.client(), left.client()];
    for (client, item) in [(&mut first, "a"), (&mut second, "b")] {
        client.send(&args!["BLPOP", list, "0"]).expect("it is connected");
        eventually("it waits", || owner.info("blocked_clients") == 1);
        if item == "a" {
            owner.must(&args!["RPUSH", list, item]);
            assert_eq!(client.read().expect("it is served").items()[1], Value::bulk(item));
        }
    }
    // The second one waits on the link that the first one had.
    drop(first);
    thread::sleep(Duration::from_millis(200));
    owner.must(&args!["RPUSH", list, "b"]);
    assert_eq!(second.read().expect("it is served").items()[1], Value::bulk("b"));
}

/// Its client's node hears of the move late.
#[test]
fn who_waits_for_new_entries_misses_none_when_the_stream_moves() {
    let (left, right) = pair();
    let (third, stream) = (Server::start(options(1)), key("stream", true));
    let add = |node: &Server, value: &str| node.client().must(&args!["XADD", stream, "*", "n", value]).said();
    add(&right, "old");
    let mut client = left.client();
    client.set_timeout(Duration::from_secs(30));
    client.send(&args!["XREAD", "BLOCK", "0", "STREAMS", stream, "$"]).expect("it is connected");
    eventually("it waits", || right.client().info("blocked_clients") == 1);
    left.signal("STOP");
    let moved = pk(right.address(), &format!("MIGRATESLOT {} 127.0.0.1 {}", slot(&stream), third.port()));
    let id = add(&third, "new");
    left.signal("CONT");
    assert_eq!(moved, "OK");
    let reply = client.read().expect("it is answered");
    let entries = reply.items()[0].items()[1].items();
    assert_eq!((entries.len(), entries[0].items()[0].said()), (1, id));
}

#[test]
fn scripts_and_transactions_with_many_arguments_run_on_the_other_node() {
    let (left, _right) = pair();
    let (mut client, list, many) = (left.client(), key("list", true), vec![b"x".to_vec(); 5_000]);
    assert_eq!(client.ask("MULTI"), Value::ok());
    assert_eq!(client.must(&[args!["RPUSH", list], many.clone()].concat()).said(), "QUEUED");
    assert_eq!(client.ask("EXEC"), Value::Array(vec![Value::Int(5_000)]));
    let script = args!["EVAL", "return redis.call('llen', KEYS[1]) + #ARGV", "1", list];
    assert_eq!(client.must(&[script, many].concat()), Value::Int(10_000));
}

#[test]
fn a_script_with_many_arguments_waits_while_its_slot_changes_hands() {
    let (left, right) = pair();
    let (count, stop) = (key("count", true), AtomicBool::new(false));
    let script = args!["EVAL", "return redis.call('incr', KEYS[1])", "1", count];
    let script = [script, vec![b"x".to_vec(); 5_000]].concat();
    let counted: usize = thread::scope(|scope| {
        let counting = [&left, &left, &right, &right].map(|node| {
            let (mut client, script, stop) = (node.client(), &script, &stop);
            let goes_on = move |_: &u32| !stop.load(Ordering::Relaxed);
            scope.spawn(move || {
                (0..).take_while(goes_on).filter(|_| client.must(script).int().is_some()).count()
            })
        });
        let moves = [(&right, &left), (&left, &right)].repeat(5).into_iter().map(|(from, to)| {
            thread::sleep(Duration::from_millis(50));
            pk(from.address(), &format!("MIGRATESLOT {} 127.0.0.1 {}", slot(&count), to.port()))
        });
        let told: Vec<String> = moves.collect();
        stop.store(true, Ordering::Relaxed);
        assert_eq!(told, ["OK"; 10]);
        counting.into_iter().map(|thread| thread.join().expect("it only asks")).sum()
    });
    assert_eq!(left.client().must(&args!["GET", count]).said(), counted.to_string());
}
