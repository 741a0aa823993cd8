//! Long pipelines, as `redis-cli --pipe` sends them: whatever the commands look like, a core must not work on them
//! again and again while they wait. And what stands behind a command that takes its time.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::eventually;
use std::io::Write;
use std::thread;
use std::time::Duration;

const COMMANDS: usize = 48_000;

/// CPU time that the server has used, in ticks of the kernel.
fn cpu_ticks(pid: u32) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("it is running");
    let fields = stat.rsplit(')').next().expect("its name ends").split_whitespace();
    fields.skip(11).take(2).map(|ticks| ticks.parse::<u64>().expect("a number")).sum()
}

/// The CPU time that the server takes for a pipeline of these commands.
fn cost(server: &Server, command: impl Fn(usize) -> String) -> u64 {
    let mut client: Client = server.client();
    let pid = server.pid();
    let bytes: String = (0..COMMANDS).map(command).collect();
    let mut stream = client.tcp().try_clone().expect("a socket");
    let before = cpu_ticks(pid);
    thread::scope(|scope| {
        scope.spawn(move || stream.write_all(bytes.as_bytes()).expect("it reads"));
        for _ in 0..COMMANDS {
            let reply = client.read().expect("an answer to each");
            assert!(!matches!(reply, Value::Error(_)), "{reply:?}");
        }
    });
    cpu_ticks(pid) - before
}

fn resp(words: &[&str]) -> String {
    let words = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len()));
    format!("*{}\r\n{}", words.len(), words.collect::<String>())
}

#[test]
fn text_and_commands_on_one_key_cost_no_more_than_others() {
    let options = Options::shards(2).with(&["--move-connections", "no"]);
    let server = Server::start(options);
    let usual = cost(&server, |at| resp(&["SET", &format!("key:{at}"), "value"]));
    let text = cost(&server, |at| format!("SET key:{at} value\r\n"));
    // Whichever core the connection is on, half of these keys are on the other one.
    let one_key = cost(&server, |at| {
        resp(&["HSET", &format!("hash:{}", at / (COMMANDS / 16)), &format!("field:{at}"), "value"])
    });
    println!("ticks for {COMMANDS} commands: usual {usual}, text {text}, one key {one_key}");
    assert!(text < 2 * usual + 10, "{text} ticks for text, {usual} otherwise");
    assert!(one_key < 3 * usual + 10, "{one_key} ticks with one key, {usual} otherwise");
}

/// Sends all commands before it reads any reply, as redis-py and Jedis do with a pipeline. In each part is a large command.
fn send_first(arg: &str, parts: usize) {
    const PAIRS: usize = 10_000;
    const KEYS: usize = 5_000;
    let server = Server::start(Options::shards(2));
    let mut client = server.client();
    client.set_timeout(Duration::from_secs(30));
    assert_eq!(client.ask(&format!("SET key {}", "v".repeat(100))), Value::ok());
    let gets = resp(&["GET", "key", arg]) + &resp(&["GET", "key"]);
    let part = gets.repeat(PAIRS) + &resp(&[&["EXISTS"][..], &["key"; KEYS]].concat());
    let stream = client.tcp().try_clone().expect("a socket");
    stream.set_write_timeout(Some(Duration::from_secs(30))).expect("it is one");
    for _ in 0..parts {
        (&stream).write_all(part.as_bytes()).expect("it is taken");
    }
    for _ in 0..parts {
        for _ in 0..PAIRS {
            let refused = client.read().expect("an answer to each");
            assert!(refused.error_text().starts_with("ERR wrong number"));
            assert_eq!(client.read().expect("an answer to each").bytes().map(<[u8]>::len), Some(100));
        }
        assert_eq!(client.read().expect("an answer to each"), Value::Int(KEYS as i64));
    }
}

/// More than the kernel takes on both sides.
#[test]
fn a_long_pipeline_may_be_sent_before_any_reply_is_read() {
    send_first("an argument that is too much", 60);
}

/// More than the server may store before it runs.
#[test]
fn a_long_pipeline_of_long_commands_may_be_sent_first() {
    send_first(&"x".repeat(1500), 15);
}

#[test]
fn a_long_command_as_text_waits_for_its_turn() {
    let server = Server::start(Options::shards(1));
    let mut client = server.client();
    let items: Vec<String> = (0..5_000).map(|item| item.to_string()).collect();
    client.write_raw(format!("PING\r\nRPUSH l {}\r\n", items.join(" ")).as_bytes()).expect("it is connected");
    assert_eq!(client.read().expect("an answer"), Value::Simple(b"PONG".to_vec()));
    assert_eq!(client.read().expect("an answer"), Value::Int(5_000));
    assert_eq!(client.ask("LRANGE l 0 1"), Value::Array(vec![Value::bulk("0"), Value::bulk("1")]));
}

#[test]
fn nothing_runs_behind_shutdown() {
    let mut server = Server::start(Options::shards(1));
    let mut client = server.client();
    client.write_raw(b"SHUTDOWN\r\nSET k v\r\n").expect("it reads");
    assert_eq!(client.read_to_close().expect("it is closed"), b"");
    assert!(server.wait_for_end().success());
    server.restart();
    assert_eq!(server.client().ask("GET k"), Value::NilBulk);
}

fn pushes(count: usize) -> String {
    resp(&["RPUSH", "pushed", &"x".repeat(4_000)]).repeat(count)
}

fn with_client_buffers_of(size: &str) -> Server {
    Server::start(Options::shards(2).with(&["--maxmemory-clients", size]))
}

#[test]
fn nothing_runs_for_a_client_that_has_left_while_its_long_pipeline_waited() {
    let server = with_client_buffers_of("64MiB");
    let mut admin = server.client();
    for first in ["BLPOP jobs 0", "WAIT 1 0", "CLIENT PAUSE 600000 WRITE"] {
        // The first is more than the kernel takes. The second is just enough that the server stops reading.
        for (no_evict, count) in [("off", 2_500), ("on", 66)] {
            let mut client = server.client();
            assert_eq!(client.ask(&format!("CLIENT NO-EVICT {no_evict}")), Value::ok());
            client.tcp().set_write_timeout(Some(Duration::from_secs(30))).unwrap();
            client.write_raw(format!("{first}\r\n{}", pushes(count)).as_bytes()).expect(first);
            eventually("it waits", || admin.info("blocked_clients") == 1);
            thread::sleep(Duration::from_millis(200));
            client.end_writing().unwrap();
            eventually("it is gone", || admin.info("connected_clients") == 1);
            assert_eq!(admin.ask("CLIENT UNPAUSE"), Value::ok());
            assert_eq!(admin.ask("RPUSH jobs one"), Value::Int(1));
            assert_eq!(admin.ask("LPOP jobs"), Value::bulk("one"), "{first}");
            assert_eq!(admin.ask("LLEN pushed"), Value::Int(0), "{first}");
        }
    }
}

#[test]
fn pipelines_that_are_larger_than_the_buffers_of_clients_outlast_a_pause() {
    let server = with_client_buffers_of("32MiB");
    let (mut admin, pipeline) = (server.client(), pushes(4_000));
    assert_eq!(admin.ask("CLIENT PAUSE 3000 WRITE"), Value::ok());
    thread::scope(|scope| {
        for _ in 0..4 {
            let (mut client, pipeline) = (server.client(), pipeline.as_bytes());
            client.set_timeout(Duration::from_secs(30));
            scope.spawn(move || {
                client.write_raw(pipeline).unwrap();
                (0..4_000).for_each(|_| assert_eq!(client.read().unwrap().error_text(), ""));
            });
        }
    });
    assert_eq!(admin.ask("LLEN pushed"), Value::Int(16_000));
}

#[test]
fn a_transaction_runs_to_its_end_though_its_client_has_no_more_to_say() {
    let server = Server::start(Options::shards(2));
    let mut client = server.client();
    let sent = b"MULTI\r\nSET k v\r\nDEBUG SLEEP 0.2\r\nCONFIG SET timeout 500\r\nEXEC\r\n";
    client.write_raw(sent).expect("it reads");
    client.end_writing().expect("it is open");
    let said = String::from_utf8(client.read_to_close().expect("it is closed")).expect("text");
    assert!(said.ends_with("*3\r\n+OK\r\n+OK\r\n+OK\r\n"), "{said}");
}

#[test]
fn bytes_are_refused_only_when_the_command_before_them_has_ended() {
    let server = Server::start(Options::shards(2).with(&["--proto-max-bulk-len", "1mb"]));
    let raised =
        [args!["CONFIG", "SET", "proto-max-bulk-len", "4mb"], args!["SET", "k", vec![b'x'; 2 << 20]]];
    assert_eq!(server.client().must_all(&raised), [Value::ok(), Value::ok()]);
    let mut client = server.client();
    client.write_raw(b"BLPOP list 0.2\r\n*x\r\n").expect("it reads");
    let said = String::from_utf8(client.read_to_close().expect("it is closed")).expect("text");
    assert_eq!(said, "*-1\r\n-ERR Protocol error: invalid multibulk length\r\n");
}
