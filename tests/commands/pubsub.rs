//! Publish and subscribe: what subscribers receive must be what redis-server sends, whichever cores publishers
//! and subscribers are on.

use haypile_tests::harness::{Client, Options, Server, Value, split_line};
use haypile_tests::nodes::registry::etcd_and_three;
use haypile_tests::{args, nodes};
use std::collections::BTreeMap;
use std::io::{ErrorKind, Read};
use std::net::SocketAddr;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

/// Commands of several connections, each begun by the connection's letter. Those with capital letters use RESP3.
/// Where Redis sends several things in the order of its hash table, there is only one of them.
const DIALOGUES: &[&str] = &[
    // Channels, and the commands that a subscriber may use.
    "a SUBSCRIBE x y x
     b PUBLISH x hello
     b PUBLISH y \"\"
     b PUBLISH z nobody
     a PING
     a PING hi
     a PING a b
     a GET k
     a get
     a NOSUCH
     a PUBSUB NUMPAT
     a CONFIG GET port
     a HELLO 3
     a PUBLISH x 1
     a SUBSCRIBE
     a UNSUBSCRIBE x q
     b PUBLISH x gone
     b PUBLISH y there
     a UNSUBSCRIBE
     a UNSUBSCRIBE
     a PING
     a GET k",
    // Patterns and channels count together, shard channels apart.
    "a PSUBSCRIBE x* x*
     a SUBSCRIBE xy
     a SSUBSCRIBE xy s
     b PUBLISH xy one
     b SPUBLISH xy two
     b SPUBLISH x three
     b PUBLISH x four
     a PUNSUBSCRIBE y*
     a PUNSUBSCRIBE
     a PUNSUBSCRIBE
     a SUNSUBSCRIBE xy
     b SPUBLISH xy five
     a SUNSUBSCRIBE s
     a SUNSUBSCRIBE
     a UNSUBSCRIBE a b xy
     a SUNSUBSCRIBE a",
    "a PSUBSCRIBE [xy]? h\\?llo
     b PUBLISH xa 1
     b PUBLISH hello 2
     b PUBLISH h?llo 3
     b PUBLISH \"x\\r\\n\" 4
     b PUBLISH \"y\\x00\" \"\\xff\\r\\n\"",
    // In RESP3 a subscriber may do everything.
    "A SUBSCRIBE x
     A PSUBSCRIBE y*
     A PUBLISH x self
     A PUBLISH yy self
     A SET k v
     A GET k
     A PING
     A PING hi
     b PUBLISH x other
     a SUBSCRIBE x
     b PUBLISH x both
     A PUBLISH x again
     A UNSUBSCRIBE
     A PUNSUBSCRIBE
     A UNSUBSCRIBE
     A PUBLISH x a",
    // Messages and notices are sent even to those who want no replies.
    "A SUBSCRIBE x
     A CLIENT REPLY OFF
     A PUBLISH x 1
     A GET k
     A SUBSCRIBE y
     A UNSUBSCRIBE y
     b PUBLISH x 2
     A CLIENT REPLY ON
     A CLIENT REPLY SKIP
     A SUBSCRIBE w
     A GET k",
    // RESET ends everything.
    "a SUBSCRIBE x
     a PSUBSCRIBE x
     a SSUBSCRIBE x
     a RESET
     b PUBLISH x 1
     b SPUBLISH x 1
     a GET k
     b PUBSUB CHANNELS
     b PUBSUB SHARDCHANNELS
     b PUBSUB NUMPAT
     a SUBSCRIBE x
     a QUIT
     b PUBSUB CHANNELS",
    "a SUBSCRIBE x
     c SUBSCRIBE x
     d PSUBSCRIBE x
     e PSUBSCRIBE x
     e PSUBSCRIBE y
     c SSUBSCRIBE z
     b PUBSUB CHANNELS
     b PUBSUB CHANNELS ?
     b PUBSUB CHANNELS y*
     b PUBSUB CHANNELS a b
     b PUBSUB NUMSUB
     b PUBSUB NUMSUB x z x
     b PUBSUB NUMPAT
     b PUBSUB NUMPAT x
     b PUBSUB SHARDCHANNELS
     b PUBSUB SHARDCHANNELS y
     b PUBSUB SHARDNUMSUB x z
     b PUBSUB NOSUCH
     b PUBSUB
     b PUBLISH x all
     c UNSUBSCRIBE
     b PUBLISH x all",
    // Scripts and transactions publish when what they have written counts.
    "a SUBSCRIBE x y
     c PSUBSCRIBE x*
     d SSUBSCRIBE x
     b EVAL \"redis.call('incr', KEYS[1]) return redis.call('publish', 'x', redis.call('get', KEYS[1]))\" 1 k
     b EVAL \"return {redis.call('publish', 'x', 1), redis.call('publish', 'y', 2), redis.call('spublish', 'x', 3)}\" 0
     b EVAL \"redis.call('publish', 'x', 'before') return redis.call('incr', KEYS[1], 2)\" 1 k
     b EVAL \"redis.call('publish', 'x', 1) return redis.call('publish', 'none', 'of it')\" 0
     b EVAL \"return redis.call('publish', 'none', 'of it')\" 0
     b EVAL_RO \"return redis.call('publish', 'x', 1)\" 0
     b EVAL_RO \"return redis.call('pfcount', 'x')\" 0
     b EVAL \"return redis.call('publish', 'x')\" 0
     b EVAL \"return redis.call('subscribe', 'x')\" 0
     b EVAL \"for i = 1, 30 do redis.call('set', 'undeclared' .. i, i) redis.call('publish', 'x', i) end\" 0
     b MULTI
     b INCR k
     b PUBLISH x first
     b EVAL \"redis.call('publish', 'x', 'second') return redis.call('get', KEYS[1])\" 1 k
     b PUBLISH none x
     b SPUBLISH x third
     b GET k
     b EXEC
     b MULTI
     b PUBLISH x discarded
     b DISCARD
     b WATCH k
     c PING
     b INCR k
     b MULTI
     b PUBLISH x changed
     b EXEC
     b GET k",
    // A blocked client goes on receiving.
    "A SUBSCRIBE x
     A BLPOP list 0
     b PUBLISH x 1
     b RPUSH list a
     b PUBLISH x 2",
    // A client gets its own messages behind the reply.
    "A SUBSCRIBE x
     b SUBSCRIBE x
     A PUBLISH x 1
     A MULTI
     A PUBLISH x 2
     A SET k v
     A PUBLISH x 3
     A EXEC
     A EVAL \"redis.call('publish', 'x', 4) return redis.call('publish', 'x', 5)\" 0",
];

/// How long to listen for what should not come.
const QUIET: Duration = Duration::from_millis(25);
const TIMEOUT: Duration = Duration::from_secs(20);

/// The addresses at which the connections of a dialogue are made, in turn.
fn cores(server: &Server) -> Vec<SocketAddr> {
    (0..server.options.cores).map(|core| ([127, 0, 0, 1], server.port() + 1 + core).into()).collect()
}

fn haypile(cores: u16) -> Server {
    Server::start(Options::shards(cores).with(&["--shard-aware-ports", "on"]))
}

/// Connections by letter.
struct Dialogue<'a> {
    addresses: &'a [SocketAddr],
    clients: BTreeMap<char, Client>,
}

impl Dialogue<'_> {
    fn new(addresses: &[SocketAddr]) -> Dialogue<'_> {
        Dialogue { addresses, clients: BTreeMap::new() }
    }

    fn say(&mut self, line: &str) {
        let (letter, command) = line.trim().split_once(' ').expect("a letter and a command");
        let letter = letter.chars().next().expect("a letter");
        let address = self.addresses[self.clients.len() % self.addresses.len()];
        let client = self.clients.entry(letter).or_insert_with(|| {
            let mut client = Client::connect(address).expect("it listens");
            if letter.is_uppercase() {
                client.ask("HELLO 3");
            }
            client
        });
        client.send(&split_line(command).expect("words")).expect("it is connected");
    }

    /// What has arrived, by letter.
    fn heard(&mut self) -> BTreeMap<char, Vec<u8>> {
        let read = |client: &Client| {
            let mut bytes = Vec::new();
            client.tcp().set_nonblocking(true).expect("a socket");
            match client.tcp().read_to_end(&mut bytes) {
                Ok(_) => {}
                Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock),
            }
            client.tcp().set_nonblocking(false).expect("a socket");
            bytes
        };
        let all = self.clients.iter().map(|(letter, client)| (*letter, read(client)));
        all.filter(|(_, bytes)| !bytes.is_empty()).collect()
    }
}

fn shown(heard: &BTreeMap<char, Vec<u8>>) -> String {
    heard.iter().map(|(letter, bytes)| format!("{letter}: {}\n", bytes.escape_ascii())).collect()
}

/// Waits until Redis has answered all that other clients have sent so far. Its event loop needs one turn to accept
/// a connection, and one to run a command and send what follows from it. Each PING takes a turn of its own.
fn wait_for_replies(redis: &mut Client) {
    (0..4).for_each(|_| assert_eq!(redis.ask("PING").said(), "PONG"));
}

/// Removes the keys, and waits until the subscriptions of closed connections are gone.
fn clear(client: &mut Client) {
    client.ask("FLUSHALL");
    nodes::eventually("nobody is subscribed", || {
        ["PUBSUB CHANNELS", "PUBSUB SHARDCHANNELS"].iter().all(|line| client.ask(line).items().is_empty())
            && client.ask("PUBSUB NUMPAT") == Value::Int(0)
    });
}

#[test]
fn subscribers_receive_what_redis_sends() {
    let Some(redis) = Options::redis_8().map(Server::start) else { return };
    let servers = [haypile(1), haypile(2)];
    let mut observer = redis.client();
    for text in DIALOGUES {
        clear(&mut observer);
        let redis_address = [redis.address()];
        let mut dialogue = Dialogue::new(&redis_address);
        let expected: Vec<_> = text
            .lines()
            .map(|line| {
                dialogue.say(line);
                wait_for_replies(&mut observer);
                dialogue.heard()
            })
            .collect();
        for server in &servers {
            let mut addresses = cores(server);
            for _ in 0..addresses.len() {
                clear(&mut server.client());
                answers_like(text, &addresses, &expected);
                addresses.rotate_left(1);
            }
        }
    }
}

fn answers_like(text: &str, addresses: &[SocketAddr], expected: &[BTreeMap<char, Vec<u8>>]) {
    let mut dialogue = Dialogue::new(addresses);
    for (line, expected) in text.lines().zip(expected) {
        dialogue.say(line);
        let deadline = Instant::now() + TIMEOUT;
        let mut heard = BTreeMap::new();
        while heard != *expected {
            for (letter, bytes) in dialogue.heard() {
                heard.entry(letter).or_insert_with(Vec::new).extend(bytes);
            }
            let differs = heard.iter().any(|(letter, bytes)| {
                !expected.get(letter).is_some_and(|expected| expected.starts_with(bytes))
            });
            assert!(
                !differs && Instant::now() < deadline,
                "{line}\non {} cores: {}redis: {}",
                addresses.len(),
                shown(&heard),
                shown(expected)
            );
        }
    }
    sleep(QUIET);
    assert_eq!(shown(&dialogue.heard()), "", "nothing more, after {text}");
}

fn message(value: &Value) -> (String, String) {
    match value.items() {
        [_, .., channel, payload] => (channel.said(), payload.said()),
        _ => panic!("{value:?} is no message"),
    }
}

/// As in Redis, there is one order of all messages, across all publishers and subscribers.
#[test]
fn everybody_sees_one_order() {
    const MESSAGES: usize = 3000;
    let server = haypile(2);
    let cores = cores(&server);
    let mut listeners: Vec<_> = (0..4)
        .map(|at| {
            let mut client = Client::connect(cores[at % 2]).expect("it listens");
            client.ask("PSUBSCRIBE c*");
            client
        })
        .collect();
    let mut only_some = Client::connect(cores[1]).expect("it listens");
    only_some.ask("SUBSCRIBE c1");
    let publishers: Vec<_> = (0..4)
        .map(|publisher| {
            let address = cores[publisher % 2];
            thread::spawn(move || {
                let mut client = Client::connect(address).expect("it listens");
                let publish = |at| {
                    let (channel, text) = (format!("c{}", at % 3), format!("{publisher}:{at}"));
                    // Some scripts use keys that they have not named, and so may run twice.
                    let set = if at % 8 == 0 { "'set', ARGV[3], 1" } else { "'set', KEYS[1], 1" };
                    let script = format!("redis.call({set}) return redis.call('publish', ARGV[1], ARGV[2])");
                    match at % 2 {
                        0 => args!["EVAL", script, "1", format!("k{at}"), channel, text, format!("u{at}")],
                        _ => args!["PUBLISH", channel, text],
                    }
                };
                let commands: Vec<_> = (0..MESSAGES).map(publish).collect();
                let receivers = client.must_all(&commands);
                for (at, count) in receivers.into_iter().enumerate() {
                    assert_eq!(count, Value::Int(if at % 3 == 1 { 5 } else { 4 }), "{at}");
                }
            })
        })
        .collect();
    publishers.into_iter().for_each(|publisher| publisher.join().expect("it has published all"));
    let read = |client: &mut Client, count: usize| -> Vec<_> {
        (0..count).map(|_| message(&client.read().expect("a message"))).collect()
    };
    let first = read(&mut listeners[0], 4 * MESSAGES);
    for publisher in 0..4 {
        let own = first.iter().filter_map(|(_, text)| text.strip_prefix(&format!("{publisher}:")));
        assert!(own.eq((0..MESSAGES).map(|at| at.to_string()).collect::<Vec<_>>()), "as it was published");
    }
    for client in &mut listeners[1..] {
        assert!(read(client, 4 * MESSAGES) == first, "the orders differ");
    }
    let of_one: Vec<_> = first.into_iter().filter(|(channel, _)| channel == "c1").collect();
    assert!(read(&mut only_some, of_one.len()) == of_one, "the orders differ");
}

/// A subscriber that gets a message finds what its publisher has written before, also in one pipeline.
#[test]
fn messages_do_not_overtake_writes() {
    const ROUNDS: usize = 5000;
    let server = haypile(2);
    let cores = cores(&server);
    for (publisher, listener) in [(0, 1), (1, 0), (0, 0)] {
        let mut listener = Client::connect(cores[listener]).expect("it listens");
        let mut reader = server.client();
        listener.ask("SUBSCRIBE news");
        let mut publisher = Client::connect(cores[publisher]).expect("it listens");
        let set = |at: usize| args!["SET", format!("k{}", at % 7), at.to_string()];
        let round = |at: usize| [set(at), args!["PUBLISH", "news", at.to_string()]];
        let commands: Vec<_> = (0..ROUNDS).flat_map(round).collect();
        let sending = thread::spawn(move || publisher.must_all(&commands));
        for at in 0..ROUNDS {
            let (_, text) = message(&listener.read().expect("a message"));
            assert_eq!(text, at.to_string());
            if at % 50 == 0 {
                let stored = reader.ask(&format!("GET k{}", at % 7)).said();
                assert!(stored.parse::<usize>().is_ok_and(|stored| stored >= at), "{stored} after {at}");
            }
        }
        let replies = sending.join().expect("all are answered");
        assert!(replies.chunks(2).all(|pair| pair == [Value::ok(), Value::Int(1)]));
    }
}

#[test]
fn messages_of_scripts_and_transactions_do_not_overtake_writes_either() {
    let server = haypile(2);
    let [mut listener, mut publisher] =
        [(); 2].map(|()| Client::connect(cores(&server)[0]).expect("it listens"));
    listener.ask("SUBSCRIBE news");
    let slow =
        "for _ = 1, 5000000 do end redis.call('SET', KEYS[1], 'v') redis.call('PUBLISH', 'news', 'written')";
    let script = vec![args!["EVAL", "return redis.call('PUBLISH', 'news', 'script')", "0"]];
    let transaction = vec![args!["MULTI"], args!["PUBLISH", "news", "transaction"], args!["EXEC"]];
    for (kind, publishes) in [("script", script), ("transaction", transaction)] {
        // Some are of the other core.
        for key in ["a", "b", "c", "d", "e", "f"] {
            publisher.must_all(&[vec![args!["EVAL", slow, "1", key]], publishes.clone()].concat());
            let heard = [(); 2].map(|()| message(&listener.read().expect("a message")).1);
            assert_eq!(heard, ["written", kind], "{key}");
        }
    }
}

#[test]
fn a_subscriber_that_does_not_read_is_cut_off() {
    let server = haypile(2);
    let mut client = server.client();
    let limit = args!["CONFIG", "SET", "client-output-buffer-limit", "pubsub 2mb 0 0"];
    assert_eq!(client.must(&limit), Value::ok());
    let mut lazy: Vec<_> =
        cores(&server).into_iter().map(|core| Client::connect(core).expect("it listens")).collect();
    lazy.iter_mut().for_each(|lazy| drop(lazy.ask("SUBSCRIBE c")));
    let mut busy = server.client();
    busy.ask("SUBSCRIBE c");
    let text = "x".repeat(100_000);
    let deadline = Instant::now() + TIMEOUT;
    while client.must(&args!["PUBLISH", "c", text]) != Value::Int(1) {
        assert_eq!(message(&busy.read().expect("a message")).1, text);
        assert!(Instant::now() < deadline, "they are still there");
    }
    assert_eq!(message(&busy.read().expect("a message")).1, text);
    assert_eq!(client.ask("PUBSUB NUMSUB c").items()[1], Value::Int(1));
    assert!(server.resident_bytes() < 1 << 30);
}

#[test]
fn nothing_is_left_of_ten_thousand_channels() {
    const CHANNELS: usize = 10_000;
    let server = haypile(2);
    let mut client = server.client();
    for core in cores(&server) {
        let mut listener = Client::connect(core).expect("it listens");
        let mut subscribe = args!["SUBSCRIBE"];
        subscribe.extend((0..CHANNELS).map(|at| format!("c{at}").into_bytes()));
        listener.send(&subscribe).expect("it is connected");
        for at in 1..=CHANNELS {
            assert_eq!(listener.read().expect("a notice").items()[2], Value::Int(at as i64));
        }
        assert_eq!(client.ask("PUBSUB CHANNELS").items().len(), CHANNELS);
        assert_eq!(client.info("pubsub_channels"), CHANNELS as u64);
        assert_eq!(client.ask("PUBLISH c77 hi"), Value::Int(1));
        assert_eq!(message(&listener.read().expect("a message")), ("c77".into(), "hi".into()));
        // It goes away in the middle of messages.
        let commands: Vec<_> = (0..CHANNELS).map(|at| args!["PUBLISH", format!("c{at}"), "x"]).collect();
        client.send_all(commands.iter().map(Vec::as_slice)).expect("it is connected");
        drop(listener);
        commands.iter().for_each(|_| assert!(matches!(client.read(), Ok(Value::Int(0 | 1)))));
        let deadline = Instant::now() + TIMEOUT;
        while client.info("pubsub_channels") > 0 {
            assert!(Instant::now() < deadline, "its channels are still there");
        }
        assert_eq!(client.ask("PUBSUB CHANNELS"), Value::Array(Vec::new()));
    }
}

/// Redis 7.0 takes exponential time for such patterns.
#[test]
fn patterns_of_many_stars_hold_up_nobody() {
    let server = haypile(2);
    let mut listener = server.client();
    for at in 0..20 {
        listener.ask(&format!("PSUBSCRIBE {}{at}", "a*".repeat(100)));
    }
    let mut client = server.client();
    let started = Instant::now();
    for _ in 0..100 {
        assert_eq!(client.ask(&format!("PUBLISH {}b x", "a".repeat(1000))), Value::Int(0));
    }
    assert!(started.elapsed() < TIMEOUT);
}

#[test]
fn subscribers_are_shown_and_ended_as_in_redis() {
    for server in [Server::start(Options::redis()), haypile(2)] {
        let mut client = server.client();
        let mut listeners: Vec<_> = (0..4).map(|_| server.client()).collect();
        for listener in &mut listeners {
            listener.ask("SUBSCRIBE a");
            listener.ask("PSUBSCRIBE b");
            listener.ask("SSUBSCRIBE c");
        }
        let list = client.ask("CLIENT LIST TYPE pubsub").said();
        assert_eq!(list.lines().count(), 4, "{list}");
        let facts = |line: &str| line.contains(" flags=P db=0 sub=1 psub=1 ssub=1 ");
        assert!(list.lines().all(facts), "{list}");
        for (field, count) in [("pubsub_channels", 1), ("pubsub_patterns", 1), ("pubsubshard_channels", 1)] {
            assert_eq!(client.info(field), count, "{field}");
        }
        assert_eq!(client.ask("CLIENT LIST TYPE normal").said().lines().count(), 1);
        assert_eq!(client.ask("CLIENT KILL TYPE pubsub"), Value::Int(4));
        for mut listener in listeners {
            assert_eq!(listener.read_to_close().expect("it is closed"), b"");
        }
        let deadline = Instant::now() + TIMEOUT;
        while client.ask("PUBLISH a x") != Value::Int(0) {
            assert!(Instant::now() < deadline, "they are still subscribed");
        }
    }
}

/// The ways to publish. `#` stands for the message, which also puts the key on another node each time.
const WAYS: &[&str] = &[
    "PUBLISH c #",
    "MULTI; SET k# 1; PUBLISH c #; EXEC",
    "MULTI; GET k#; PUBLISH c #; EXEC",
    "MULTI; PUBLISH c #; EXEC",
    "EVAL \"redis.call('set', KEYS[1], 1) return redis.call('publish', 'c', ARGV[1])\" 1 k# #",
    "EVAL \"return redis.call('spublish', 'c', ARGV[1])\" 0 #",
    "FCALL tell 1 k# #",
    "SPUBLISH c #",
];

#[test]
fn in_a_cluster_every_message_reaches_every_node_once_and_in_order() {
    const LIBRARY: &str = "#!lua name=l\n\
        redis.register_function('tell', function(_, args) return redis.call('publish', 'c', args[1]) end)";
    let options = ["--slot-hash", "crc16", "--shard-aware-ports", "on", "--cluster-copies", "1"];
    let Some((_dir, _registry, mut nodes)) = etcd_and_three(&options) else { return };
    nodes::take_writes(&nodes);
    let listen = |node: &Server| {
        let mut client = node.client();
        client.must(&args!["FUNCTION", "LOAD", "REPLACE", LIBRARY]);
        client.must_all(&[args!["SUBSCRIBE", "c"], args!["SSUBSCRIBE", "c"]]);
        client
    };
    let mut listeners: Vec<Client> = nodes.iter().map(listen).collect();
    nodes::eventually("the nodes know each other", || {
        nodes.iter().all(|node| node.client().ask("PUBLISH c first") == Value::Int(3))
    });
    nodes[0].client().ask("PUBLISH c begin");
    listeners.iter_mut().for_each(|of| while message(&of.read().expect("it is told")).1 != "begin" {});
    let publish = |address: SocketAddr, ways: &[&str], listeners: &mut [Client]| {
        let numbers = || (0..8 * ways.len()).map(|number| number.to_string());
        let lines: Vec<String> =
            numbers().zip(ways.iter().cycle()).map(|(at, way)| way.replace('#', &at)).collect();
        let commands = lines.iter().flat_map(|line| line.split("; "));
        let mut commands: Vec<_> = commands.map(|line| split_line(line).expect("words")).collect();
        commands.push(args!["PUBLISH", "c", "end"]);
        let replies = Client::connect(address).expect("it listens").must_all(&commands);
        assert!(!replies.iter().any(|reply| matches!(reply, Value::Error(_))), "{replies:?}");
        for listener in listeners {
            listener.set_timeout(TIMEOUT);
            let heard = std::iter::repeat_with(|| message(&listener.read().expect("it is told")).1);
            assert_eq!(
                heard.take_while(|text| text != "end").collect::<Vec<_>>(),
                numbers().collect::<Vec<_>>()
            );
        }
    };
    for node in &nodes {
        publish(node.address(), WAYS, &mut listeners);
        publish(cores(node)[0], &[WAYS[0], WAYS[3], WAYS[5], WAYS[7]], &mut listeners);
    }
    // A node that is gone keeps nothing from the others.
    nodes[2].kill9();
    publish(nodes[0].address(), &[WAYS[0], WAYS[3], WAYS[5]], &mut listeners[..2]);
}
