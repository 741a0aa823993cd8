//! MIGRATE: keys that are lost or overwritten, and a target that keeps other clients waiting.

use crate::json::{play, shown};
use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use std::net::TcpListener;

#[test]
fn keys_move_to_a_redis_and_from_it() {
    let (ours, theirs) = (Server::start(Options::shards(2)), Server::start(Options::redis()));
    for (from, to) in [(&ours, &theirs), (&theirs, &ours)] {
        let (mut source, mut target, at) =
            (from.client(), to.client(), format!("MIGRATE 127.0.0.1 {}", to.port()));
        play(
            &mut target,
            "FLUSHALL => OK\nSELECT 2 => OK\nSET taken old => OK\nACL SETUSER ann on >secret ~* +@all => OK",
        );
        play(
            &mut source,
            &format!(
                "FLUSHALL => OK
                SELECT 1 => OK
                MSET a 1 b 2 taken new => OK
                EXPIRE a 1000 => :1
                XADD s 1-1 f v => 1-1
                {at} none 2 5000 => NOKEY
                {at} a 2 5000 COPY => OK
                {at} b 2 5000 KEYS a => -ERR When using MIGRATE KEYS option, the key argument must be set to the empty string
                {at} a 99 5000 COPY => -ERR Target instance replied with error: ERR DB index is out of range
                {at}  2 5000 AUTH2 ann secret KEYS taken b none s => -ERR Target instance replied with error: BUSYKEY Target key name already exists.
                MGET a b taken => (1 nil new)
                {at} taken 2 5000 REPLACE => OK
                DBSIZE => :1"
            ),
        );
        play(&mut target, "MGET a b taken => (1 2 new)\nXLEN s => :1\nTTL b => :-1");
        assert!(target.ask("TTL a").int().is_some_and(|ttl| (900..=1000).contains(&ttl)));
    }
}

/// Accepts the connection of a MIGRATE, up to its first RESTORE.
fn until_restore(listener: &TcpListener) -> Client {
    let mut source = Client::on(listener.accept().expect("it connects").0).expect("it is a socket");
    while source.read().expect("a command").items()[0].said() != "RESTORE" {
        source.write_raw(b"+OK\r\n").expect("it reads");
    }
    source
}

#[test]
fn a_key_stays_until_the_target_has_its_newest_value() {
    let server = Server::start(Options::shards(1).with(&["--slowlog-log-slower-than", "0"]));
    let (mut mover, mut other) = (server.client(), server.client());
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("it is bound").port().to_string();
    play(&mut other, "SET k old => OK\nXADD s 1-1 f v => 1-1");
    mover.send(&args!["MIGRATE", "127.0.0.1", port, "k", "0", "3000", "AUTH", "secret"]).expect("it reads");
    let _silent = until_restore(&listener);
    assert!(mover.read().expect("a reply").error_text().starts_with("IOERR"));
    assert!(!shown(&other.ask("SLOWLOG GET")).contains("secret"));
    for (key, change) in [("k", "SET k newer GET => old"), ("s", "XGROUP CREATE s newer 0 => OK")] {
        mover.send(&args!["MIGRATE", "127.0.0.1", port, key, "0", "20000"]).expect("it reads");
        let mut source = until_restore(&listener);
        play(&mut other, change);
        source.write_raw(b"+OK\r\n").expect("it reads");
        let again = shown(&source.read().expect("it is sent again"));
        assert!(again.contains("newer") && again.ends_with(" REPLACE)"), "{again}");
        play(&mut other, &format!("EXISTS {key} => :1"));
        source.write_raw(b"+OK\r\n").expect("it reads");
        assert_eq!(mover.read().expect("a reply"), Value::ok());
        play(&mut other, &format!("EXISTS {key} => :0"));
    }
    other.ask("SET k v");
    assert_ne!(mover.ask(&format!("MIGRATE 127.0.0.1 {} k 0 5000 REPLACE", server.port())), Value::ok());
    play(&mut other, "GET k => v");
}
