//! Keyspace events: for the commands in `events/commands.txt`, their names and their order must be those of
//! Redis 8.8, wherever the keys and the subscriber are.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value, split_line};
use haypile_tests::nodes::{eventually, replicate};
use std::thread::sleep;
use std::time::{Duration, Instant};

const COMMANDS: &str = include_str!("events/commands.txt");
/// All classes that there are events of.
const ALL: &str = "KEAnm";
const TIMEOUT: Duration = Duration::from_secs(20);

/// Channel and payload.
type Message = (String, String);

fn message(value: &Value) -> Message {
    match value.items() {
        [_, _, channel, payload] => (channel.said(), payload.said()),
        _ => panic!("{value:?} is no message of a pattern"),
    }
}

/// Groups of commands, which begin with empty databases.
fn groups() -> impl Iterator<Item = impl Iterator<Item = &'static str>> {
    COMMANDS.split("\n\n").map(|group| group.lines().filter(|line| !line.starts_with('#')))
}

fn listener(server: &Server) -> Client {
    let mut listener = server.client();
    listener.ask("PSUBSCRIBE __key*");
    listener
}

/// What a redis-server publishes for a command.
fn expected(client: &mut Client, listener: &mut Client, line: &str) -> Vec<Message> {
    client.must(&split_line(line).expect("words"));
    client.ask("PUBLISH __key-end x");
    let messages = std::iter::repeat_with(|| message(&listener.read().expect("a message")));
    messages.take_while(|(channel, _)| channel != "__key-end").collect()
}

#[test]
fn events_are_those_of_redis() {
    let Some(redis) = Options::redis_8() else { return };
    let redis = Server::start(redis.with(&["--notify-keyspace-events", ALL]));
    let extra = ["--notify-keyspace-events", ALL];
    let servers = [1, 2, 2].map(|cores| Server::start(Options::shards(cores).with(&extra)));
    let mut clients: Vec<_> = servers.iter().map(|server| (server.client(), listener(server))).collect();
    let (mut client, mut redis_listener) = (redis.client(), listener(&redis));
    let mut wrong = Vec::new();
    for group in groups() {
        client.ask("FLUSHALL");
        clients.iter_mut().for_each(|(client, _)| drop(client.ask("FLUSHALL")));
        for line in group {
            let expected = expected(&mut client, &mut redis_listener, line);
            for (client, listener) in &mut clients {
                client.must(&split_line(line).expect("words"));
                let found = heard(client, listener, expected.len());
                if found != expected {
                    wrong.push(format!("{line}\n  redis:   {expected:?}\n  haypile: {found:?}"));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Events may come from another core than the end mark, so they are waited for before it is published.
fn heard(client: &mut Client, listener: &mut Client, count: usize) -> Vec<Message> {
    listener.set_timeout(Duration::from_secs(2));
    let mut found: Vec<_> =
        (0..count).map_while(|_| listener.read().ok()).map(|value| message(&value)).collect();
    listener.set_timeout(TIMEOUT);
    client.ask("PUBLISH __key-end x");
    let rest = std::iter::repeat_with(|| message(&listener.read().expect("a message")));
    found.extend(rest.take_while(|(channel, _)| channel != "__key-end"));
    found
}

#[test]
fn only_the_chosen_classes_are_published() {
    let server = Server::start(Options::shards(2));
    let (mut client, mut listener) = (server.client(), listener(&server));
    let mut events = |letters: &str| {
        assert_eq!(client.must(&args!["CONFIG", "SET", "notify-keyspace-events", letters]), Value::ok());
        for line in ["SET a 1", "LPUSH l a", "LPOP l", "DEL a", "GET a"] {
            client.ask(line);
        }
        sleep(Duration::from_millis(50));
        client.ask("PUBLISH __key-end x");
        let all = std::iter::repeat_with(|| message(&listener.read().expect("a message")));
        let all = all.take_while(|(channel, _)| channel != "__key-end");
        all.map(|(channel, payload)| format!("{channel} {payload}")).collect::<Vec<_>>()
    };
    assert!(events("").is_empty() && events("A").is_empty());
    assert_eq!(events("Kg"), ["__keyspace@0__:l del", "__keyspace@0__:a del"]);
    assert_eq!(events("El$"), ["__keyevent@0__:set a", "__keyevent@0__:lpush l", "__keyevent@0__:lpop l"]);
    assert_eq!(events("Em"), ["__keyevent@0__:keymiss a"]);
    assert!(events("").is_empty());
    let refused = client.ask("CONFIG SET notify-keyspace-events Kq").error_text();
    assert!(refused.contains("Invalid event class character. Use 'Ag$lshzxeKEtmdn'."), "{refused}");
}

#[test]
fn expired_keys_and_fields_are_told_of() {
    let server = Server::start(Options::shards(2).with(&["--notify-keyspace-events", "Exh"]));
    let (mut client, mut listener) = (server.client(), listener(&server));
    client.ask("SET a 1 PX 30");
    client.ask("HSET h f 1 g 1");
    client.ask("HPEXPIRE h 30 FIELDS 1 f");
    let started = Instant::now();
    let mut found: Vec<_> = (0..4).map(|_| message(&listener.read().expect("a message"))).collect();
    assert!(started.elapsed() < TIMEOUT);
    found.sort();
    let event = |name: &str, key: &str| (format!("__keyevent@0__:{name}"), key.to_owned());
    assert_eq!(
        found,
        [event("expired", "a"), event("hexpire", "h"), event("hexpired", "h"), event("hset", "h")]
    );
}

/// Under `appendfsync always`, too, an event tells of what is there.
#[test]
fn a_subscriber_that_hears_of_a_write_finds_it() {
    for policy in ["everysec", "always"] {
        let options = Options::shards(2).appendfsync(policy).with(&["--notify-keyspace-events", "E$"]);
        let server = Server::start(options);
        let (mut client, mut reader, mut listener) = (server.client(), server.client(), listener(&server));
        for at in 0..300 {
            client.send(&args!["SET", format!("k{at}"), "v"]).expect("it is connected");
            let (_, key) = message(&listener.read().expect("a message"));
            assert_eq!(reader.ask(&format!("GET {key}")), Value::bulk("v"));
            assert_eq!(client.read().expect("an answer"), Value::ok());
        }
    }
}

/// A write may wait for its replicas for long. Its event does, too, and what its client says after it, but nothing else.
#[test]
fn messages_do_not_wait_for_the_writes_of_others() {
    let primary =
        Server::start(Options::shards(2).with(&["--consensus-level", "1", "--notify-keyspace-events", "E$"]));
    let replica = Server::start(Options::shards(1));
    replicate(&replica, &primary);
    eventually("it is there", || primary.client().ask("SET a 1") == Value::ok());
    let (mut listener, mut writer, mut other) = (listener(&primary), primary.client(), primary.client());
    replica.signal("STOP");
    writer.write_raw(b"SET a 2\r\nPUBLISH __key-own 1\r\n").expect("it is connected");
    sleep(Duration::from_millis(100));
    let mut next = || message(&listener.read().expect("a message"));
    assert_eq!(other.ask("PUBLISH __key-other 1"), Value::Int(1));
    assert_eq!(next().0, "__key-other");
    assert_eq!(other.ask("EVAL return(redis.call('publish','__key-script','1')) 0"), Value::Int(1));
    assert_eq!(next().0, "__key-script");
    replica.signal("CONT");
    assert_eq!([next().0, next().0], ["__keyevent@0__:set", "__key-own"]);
    assert_eq!([writer.read().ok(), writer.read().ok()], [Some(Value::ok()), Some(Value::Int(1))]);
}
