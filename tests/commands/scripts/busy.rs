//! Scripts that run beyond `busy-reply-threshold`.

use super::runs::load_function;
use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::eventually;
use std::thread::sleep;
use std::time::Duration;

const ENDLESS: &str = "while true do end";

fn is_busy(reply: &Value) -> bool {
    reply.error_text().starts_with("BUSY Redis is busy running a script. You can only call ")
}

fn kill(client: &mut Client, command: &str, running: &mut Client) {
    assert_eq!(client.ask(command), Value::ok());
    assert!(running.read().expect("it is answered").error_text().contains("killed by user"));
}

#[test]
fn clients_that_wait_for_its_keys_get_busy_and_others_are_served() {
    let server = Server::start(Options::shards(3));
    let (mut running, mut client) = (server.client(), server.client());
    assert_eq!(client.ask("CONFIG SET busy-reply-threshold 0"), Value::ok());
    load_function(&mut client, "endless", "", ENDLESS);
    running.send(&args!["FCALL", "endless", "1", "k"]).expect("it is connected");
    eventually("it runs", || !client.ask("FUNCTION STATS").items()[1].is_nil());
    let commands = [
        args!["GET", "k"],
        args!["MSET", "k", "1", "a", "1", "b", "1", "c", "1", "d", "1"],
        args!["EVAL", "return 1", "1", "k"],
        args!["FLUSHALL"],
    ];
    let mut waiting = commands.each_ref().map(|command| {
        let mut client = server.client();
        client.send(command).expect("it is connected");
        client
    });
    sleep(Duration::from_millis(200));
    assert_eq!(client.ask("CONFIG SET lua-time-limit 10"), Value::ok());
    for (client, command) in waiting.iter_mut().zip(&commands) {
        assert!(is_busy(&client.read().expect("it is answered")));
        assert!(is_busy(&client.must(command)), "also one that comes later");
    }
    assert_eq!(client.ask("MSET a 2 b 2 c 2 d 2"), Value::ok());
    kill(&mut client, "FUNCTION KILL", &mut running);
    assert_eq!(client.ask("EXISTS k a b c d"), Value::Int(4));
    assert_eq!(client.must(&commands[1]), Value::ok());
}

#[test]
fn all_clients_get_busy_if_it_may_use_any_key() {
    let server = Server::start(Options::shards(2));
    let (mut running, mut client, mut queued) = (server.client(), server.client(), server.client());
    assert_eq!(client.ask("CONFIG SET busy-reply-threshold 10"), Value::ok());
    load_function(&mut client, "endless", "", ENDLESS);
    let roams = format!("redis.call('set', 'unnamed', 1) {ENDLESS}");
    for (call, kills, other) in [
        (args!["EVAL", ENDLESS, "0"], "SCRIPT KILL", "FUNCTION KILL"),
        (args!["EVAL", roams, "1", "k"], "SCRIPT KILL", "FUNCTION KILL"),
        (args!["FCALL", "endless", "0"], "FUNCTION KILL", "SCRIPT KILL"),
    ] {
        queued.must_all(&[args!["MULTI"], args!["INCR", "count"]]);
        running.send_all([&call[..], &args!["PING"]]).expect("it is connected");
        eventually("it is busy", || is_busy(&client.ask("PING")));
        assert!(client.ask("GET other").error_text().contains(kills));
        assert!(is_busy(&client.ask(other)));
        assert!(
            queued.ask("EXEC").error_text().starts_with("EXECABORT Transaction discarded because of: BUSY")
        );
        if kills == "FUNCTION KILL" {
            let stats = client.ask("FUNCTION STATS");
            assert_eq!(stats.items()[1].items()[3].items(), ["fcall", "endless", "0"].map(Value::bulk));
        }
        kill(&mut client, kills, &mut running);
        assert_eq!(running.read().expect("it is answered").said(), "PONG");
        assert_eq!(client.ask("EXISTS count unnamed"), Value::Int(0));
    }
}

#[test]
fn shutdown_nosave_ends_it_and_keeps_nothing_of_it() {
    let mut server = Server::start(Options::shards(2));
    let (mut running, mut client) = (server.client(), server.client());
    client.must_all(&[args!["SET", "k", "before"], args!["CONFIG", "SET", "busy-reply-threshold", "10"]]);
    running.send(&args!["EVAL", format!("redis.call('del', 'k') {ENDLESS}"), "0"]).expect("it is connected");
    eventually("it is busy", || is_busy(&client.ask("PING")));
    client.send(&args!["SHUTDOWN", "NOSAVE"]).expect("it is connected");
    eventually("it ends", || !server.alive());
    assert!(server.wait_for_end().success());
    server.restart();
    assert_eq!(server.client().ask("GET k"), Value::bulk("before"));
}

#[test]
fn a_blocked_client_that_was_turned_away_keeps_its_place() {
    let server = Server::start(Options::shards(2));
    let [mut running, mut client, mut moving, mut behind] = [(); 4].map(|()| server.client());
    assert_eq!(client.ask("CONFIG SET busy-reply-threshold 50"), Value::ok());
    moving.send(&args!["BLMOVE", "from", "to", "LEFT", "LEFT", "0"]).expect("it is connected");
    behind.send(&args!["BLMOVE", "to", "last", "LEFT", "LEFT", "0"]).expect("it is connected");
    eventually("both wait", || client.info("blocked_clients") == 2);
    running.send(&args!["EVAL", ENDLESS, "1", "to"]).expect("it is connected");
    eventually("it runs", || is_busy(&client.ask("DEL to")));
    assert_eq!(client.ask("LPUSH from early"), Value::Int(1));
    sleep(Duration::from_millis(200));
    assert_eq!(client.ask("LPOP from"), Value::bulk("early"));
    kill(&mut client, "SCRIPT KILL", &mut running);
    sleep(Duration::from_millis(300));
    assert_eq!(client.ask("LPUSH from late"), Value::Int(1));
    for waiting in [&mut moving, &mut behind] {
        waiting.set_timeout(Duration::from_secs(10));
        assert_eq!(waiting.read().expect("it is served"), Value::bulk("late"));
    }
}
