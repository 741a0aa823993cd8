//! HOTKEYS and `haypile top --keys`: replies that differ from Redis's, costs that are lost or charged to the wrong key
//! on some path, a hot key that drowns among cold ones, and names that are shown to the wrong user.

use crate::json::{play, shown};
use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary};
use haypile_tests::nodes::eventually;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

fn field(client: &mut Client, name: &str) -> Value {
    let reply = client.ask("HOTKEYS GET");
    let pair = reply.items()[0].items().chunks(2).find(|pair| pair[0].said() == name);
    pair.unwrap_or_else(|| panic!("no {name} in {reply:?}"))[1].clone()
}

/// A reply with the measured numbers hidden.
fn outline(reply: &Value) -> String {
    let mut words: Vec<String> = shown(reply).split(' ').map(String::from).collect();
    for at in 1..words.len() {
        if words[at].starts_with(':')
            && ["-us", "-ms", "net-bytes"].iter().any(|of| words[at - 1].contains(of))
        {
            words[at] = ":N".into();
        }
    }
    words.join(" ")
}

/// `calls`: what follows HOTKEYS, separated by semicolons. `..` stands for a valid beginning of START.
fn compare(ours: &Server, redis: &Server, calls: &str) {
    for hello in ["HELLO 2", "HELLO 3"] {
        let mut clients = [ours, redis].map(Server::client);
        clients.iter_mut().for_each(|client| drop(client.ask(hello)));
        for call in calls.split(';').chain(["STOP", "RESET", "GET"]) {
            let call = format!("HOTKEYS {}", call.trim().replace("..", "START METRICS 1 CPU"));
            let [ours, redis] = clients.each_mut().map(|client| outline(&client.ask(call.trim())));
            assert_eq!(ours, redis, "{call}");
        }
    }
}

#[test]
fn replies_and_errors_are_those_of_redis() {
    let Some(redis) = Options::redis_8() else { return };
    compare(
        &Server::start(Options::shards(2)),
        &Server::start(redis.clone()),
        "; GET; STOP; RESET; NONE; GET x; START; START METRICS; START a b c; START METRICS 0; START METRICS x CPU;
        START METRICS 3 CPU NET CPU; START METRICS 2 CPU; START METRICS 2 CPU CPU; START METRICS 2 net NET;
        START METRICS 1 x; .. COUNT; .. COUNT 0; .. COUNT 65; .. COUNT -1; .. DURATION 0; .. DURATION 1000001;
        .. SAMPLE 0; .. SAMPLE 2147483648; .. SLOTS; .. SLOTS 1 1; .. x; .. x 1; GET; START METRICS 2 x CPU; GET;
        ..; START; RESET; STOP; STOP; GET; .. COUNT 0; GET; START METRICS 1 NET SAMPLE 2 COUNT 1 COUNT 64; GET; STOP;
        START METRICS 2 NET CPU DURATION 1000000; GET",
    );
    let bus = haypile_tests::harness::free_address().port().to_string();
    let redis = Server::start(redis.with(&["--cluster-enabled", "yes", "--cluster-port", &bus]));
    assert_eq!(redis.client().ask("CLUSTER ADDSLOTSRANGE 0 16383"), Value::ok());
    compare(
        &Server::start(Options::shards(2).with(&["--slot-hash", "crc16"])),
        &redis,
        ".. SLOTS 0; .. SLOTS 2 1; .. SLOTS 2 1 1; .. SLOTS 1 x; .. SLOTS 1 16384; .. SLOTS 1 1 SLOTS 1 2;
        .. SLOTS 4 9 1 2 3 SAMPLE 2; GET; STOP; .. SLOTS 1 7; GET; STOP; ..; GET",
    );
}

#[test]
fn bytes_are_counted_as_by_redis_on_every_path() {
    for server in
        [Options::shards(1), Options::shards(2)].into_iter().chain(Options::redis_8()).map(Server::start)
    {
        let mut client = server.client();
        let mut push = args!["RPUSH", "list"];
        push.extend(vec![vec![b'x'; 100]; 30_000]);
        assert_eq!(client.ask("HOTKEYS START METRICS 1 NET COUNT 7"), Value::ok());
        client.must(&push);
        assert_eq!(client.ask("LRANGE list 0 -1").items().len(), 30_000);
        for (at, key) in ["a", "b", "c", "d", "e"].into_iter().enumerate() {
            client.must_all(&[args!["SET", key, "x".repeat(100 * (at + 1))], args!["GET", key]]);
        }
        client.ask("MGET a b c d e");
        play(
            &mut client,
            "EVAL return(1) 1 script => :1\nGET z => nil\nHOTKEYS STOP => OK\nSTRLEN a => :100",
        );
        assert_eq!(
            shown(&field(&mut client, "by-net-bytes")),
            "(list :6480086 e :1379 d :1179 c :979 b :779 a :579 script :52)"
        );
    }
}

#[test]
fn time_is_charged_to_the_key_that_is_worked_on_and_not_to_one_that_is_waited_for() {
    let server = Server::start(Options::shards(2));
    let mut client = server.client();
    let micros = |client: &mut Client, key: &str| {
        let all = field(client, "by-cpu-time-us");
        all.items().chunks(2).find(|pair| pair[0].said() == key).and_then(|pair| pair[1].int()).unwrap_or(0)
    };
    assert_eq!(client.ask("HOTKEYS START METRICS 2 CPU NET COUNT 64"), Value::ok());
    let slow = "for i = 1, 3e7 do end";
    client.must(&args!["EVAL", slow, "1", "alone"]);
    client.must(&args!["EVAL", slow, "5", "a", "b", "c", "d", "e"]);
    assert!(micros(&mut client, "alone") > 10_000 && micros(&mut client, "e") > 2000);
    for key in ('p'..='z').map(String::from) {
        client.must(&args!["GET", &key]);
        assert!(micros(&mut client, &key) > 0, "{key}");
    }
    play(&mut client, "BLPOP idle 1 => nil\nMULTI => OK\nINCR queued => QUEUED\nEXEC => (:1)");
    assert!(micros(&mut client, "idle") < 900_000 && micros(&mut client, "queued") > 0);
    assert!(shown(&field(&mut client, "by-net-bytes")).contains("queued :34"));
}

#[test]
fn slots_samples_and_the_duration_limit_what_is_tracked() {
    let server = Server::start(Options::shards(2).with(&["--slot-hash", "crc16"]));
    let mut client = server.client();
    play(
        &mut client,
        "CLUSTER KEYSLOT a => :15495\nHOTKEYS START METRICS 1 NET SAMPLE 4 SLOTS 1 15495 => OK",
    );
    client.must_all(&(0..2000).map(|at| args!["GET", ["a", "b"][at % 2]]).collect::<Vec<_>>());
    assert_eq!(field(&mut client, "net-bytes-all-commands-selected-slots"), Value::Int(25_000));
    let keys = field(&mut client, "by-net-bytes");
    assert!(matches!(keys.items(), [key, Value::Int(4000..9000)] if key.said() == "a"), "{keys:?}");
    assert_eq!(client.info("hotkeys-tracking-active"), 1);
    play(&mut client, "HOTKEYS STOP => OK\nHOTKEYS START METRICS 1 NET DURATION 1 => OK");
    eventually("it ends", || field(&mut client, "tracking-active") == Value::Int(0));
    client.ask("GET a");
    assert_eq!(shown(&field(&mut client, "by-net-bytes")), "()");
}

#[test]
fn keys_are_shown_only_to_users_who_may_read_them() {
    let server = Server::start(Options::shards(2));
    let (mut client, mut ann) = (server.client(), server.client());
    play(
        &mut client,
        "ACL SETUSER ann on >pw +@all ~*own %W~drop db=0 => OK\nHOTKEYS START METRICS 1 NET => OK",
    );
    play(&mut ann, "AUTH ann pw => OK");
    // What is kept of this name matches her pattern.
    let long = format!("GET {}own-by-another => nil", "x".repeat(253));
    let reads = format!(
        "GET own => nil\nGET drop => nil\nGET secret => nil\n{long}
        MULTI => OK\nSELECT 1 => QUEUED\nGET unknown => QUEUED\nEXEC => (OK nil)\nSELECT 0 => OK"
    );
    play(&mut client, &reads);
    let all = field(&mut client, "by-net-bytes");
    assert!(all.items().len() == 10 && shown(&all).contains("xown... (11 more bytes)"), "{all:?}");
    assert_eq!(shown(&field(&mut ann, "by-net-bytes")), "(own :27)");
    eventually("the tool shows her key", || {
        let text = top_during(&server, &["--user", "ann", "-a", "pw"], || play(&mut client, &reads));
        assert!(
            text.lines().filter(|line| line.contains(" db")).all(|line| line.ends_with("db0 own")),
            "{text}"
        );
        text.contains("db0 own")
    });
}

fn top_during(server: &Server, words: &[&str], mut load: impl FnMut()) -> String {
    let mut top = Command::new(haypile_binary());
    top.args(["top", "--keys", "-p", &server.port().to_string()]).args(words);
    let mut top = top.stdout(Stdio::piped()).spawn().expect("it starts");
    while top.try_wait().expect("it is our child").is_none() {
        load();
    }
    let output = top.wait_with_output().expect("it has ended");
    assert!(output.status.success());
    String::from_utf8(output.stdout).expect("it is text")
}

#[test]
fn a_key_with_a_twentieth_of_the_calls_among_ten_million_is_named_within_five_seconds() {
    let server = Server::start(Options::shards(2));
    let (mut client, mut calls) = (server.client(), 0_u64);
    let mut load = |client: &mut Client, hot: bool| {
        let key =
            |at: u64| if hot && at.is_multiple_of(20) { 7_654_321 } else { at * 3_999_971 % 10_000_000 };
        client.must_all(
            &(calls..calls + 200).map(|at| args!["GET", format!("key:{:07}", key(at))]).collect::<Vec<_>>(),
        );
        calls += 200;
    };
    let began = Instant::now();
    let text = top_during(&server, &[], || load(&mut client, true));
    let first = text.lines().find(|line| line.starts_with("keys by calls"));
    assert!(first.is_some_and(|line| line.ends_with(" 5 %  db0 key:7654321")), "{text}");
    assert!(began.elapsed() < Duration::from_secs(5));
    assert!(!shown(&client.ask("SLOWLOG GET -1")).contains("HAYPILE-TOP"), "it waits on purpose");

    // Also if it comes late, when other keys have taken all counters many times.
    assert_eq!(client.ask("HOTKEYS START METRICS 1 NET COUNT 1"), Value::ok());
    (0..100).for_each(|round| load(&mut client, round >= 50));
    let keys = field(&mut client, "by-net-bytes");
    assert!(
        matches!(keys.items(), [key, Value::Int(17_000..=18_000)] if key.said() == "key:7654321"),
        "{keys:?}"
    );
}

#[test]
fn only_a_few_tools_record_at_once() {
    let server = Server::start(Options::shards(2));
    let mut others = [(); 4].map(|()| server.client());
    others.iter_mut().for_each(|other| other.begin(&args!["HAYPILE-TOP", "NODE", "10000"]));
    let mut client = server.client();
    eventually("all have begun", || client.ask("CLIENT LIST").said().matches("cmd=haypile-top").count() == 4);
    // The replication thread begins recordings, and takes the cores' requests in any order. It answers WAIT too.
    assert_eq!(client.ask("WAIT 0 0"), Value::Int(0));
    play(
        &mut client,
        "HAYPILE-TOP NODE 1000 => -ERR too many consoles and tools are looking for hot keys
        HAYPILE-TOP NODE 10001 => -ERR the duration must be between 1 and 10000
        HOTKEYS START METRICS 1 NET => OK",
    );
}

#[test]
fn redis_cli_finds_hot_keys_under_lfu_without_a_bound_on_the_disk() {
    let server = Server::start(Options::shards(2));
    let mut client = server.client();
    play(&mut client, "MSET hot 1 cold 1 => OK\nCONFIG SET maxmemory-policy allkeys-lfu => OK");
    assert!(client.ask("OBJECT FREQ cold").int().is_some(), "it holds at once");
    client.must_all(&vec![args!["GET", "hot"]; 200]);
    let output = Command::new("redis-cli").args(["--hotkeys", "-p", &server.port().to_string()]).output();
    let text = String::from_utf8(output.expect("it is installed").stdout).expect("it is text");
    let first = text.lines().find_map(|line| line.split_once("keyname: "));
    assert!(first.is_some_and(|(_, key)| key.contains("hot")), "{text}");
}
