//! Connections that a node or a tool keeps, and that the other side closes meanwhile: the next command must not fail for
//! that, and nothing may be applied twice.

use haypile_tests::args;
use haypile_tests::harness::{Options, Server, Value, haypile_binary, pretended};
use haypile_tests::nodes::eventually;
use std::process::{Command, Stdio};

#[test]
fn keys_move_after_the_target_has_killed_its_clients() {
    let [source, target] = [2, 1].map(|shards| Server::start(Options::shards(shards)));
    let (mut here, mut there) = (source.client(), target.client());
    let (to, slot) = (format!("127.0.0.1 {} 20000", target.port()), crc32fast::hash(b"t") % 1024);
    for line in [
        format!("SLOTSMGRTONE {to} {{t}}k"),
        format!("SLOTSMGRTTAGONE {to} {{t}}k"),
        format!("SLOTSMGRTSLOT {to} {slot}"),
        format!("SLOTSMGRTTAGSLOT {to} {slot}"),
        format!("SLOTSMGRTONE-ASYNC {to} 200 0 {{t}}k"),
        format!("SLOTSMGRTTAGONE-ASYNC {to} 200 0 {{t}}k"),
        format!("SLOTSMGRTSLOT-ASYNC {to} 200 0 {slot} 50"),
        format!("SLOTSMGRTTAGSLOT-ASYNC {to} 200 0 {slot} 50"),
        format!("MIGRATE 127.0.0.1 {} {{t}}k 0 20000", target.port()),
        format!("SLOTSMGRTONE {to} {{t}}k"),
    ] {
        assert_eq!(here.ask("RPUSH {t}k a b"), Value::Int(2));
        let reply = here.ask(&line);
        let moved = reply.items().first().unwrap_or(&reply);
        assert!([Value::Int(1), Value::ok()].contains(moved), "{line}: {reply:?}");
        assert_eq!((here.ask("DBSIZE"), there.ask("LLEN {t}k")), (Value::Int(0), Value::Int(2)), "{line}");
        there.ask("DEL {t}k");
        there.ask("CLIENT KILL TYPE normal");
    }
}

#[test]
fn a_collection_whose_acknowledgement_is_lost_is_not_added_to_itself() {
    let (source, mut items, mut closes) = (Server::start(Options::shards(1)), 0, true);
    let (counted, count) = std::sync::mpsc::channel();
    let port = pretended(move |words| {
        match (&words[0][..], words.get(1).map(String::as_str)) {
            ("SLOTSRESTORE-ASYNC", Some("delete")) => items = 0,
            ("SLOTSRESTORE-ASYNC", Some("list")) => items += words.len() - 5,
            ("SLOTSRESTORE-ASYNC", _) => {}
            _ => return Some("+OK\r\n".into()),
        }
        counted.send(items).expect("the test waits");
        let is_lost = items > 0 && std::mem::take(&mut closes);
        (!is_lost).then(|| format!("*3\r\n+SLOTSRESTORE-ASYNC-ACK\r\n+0\r\n+{items}\r\n"))
    });
    let mut client = source.client();
    client.ask("RPUSH k a b c");
    assert_eq!(client.ask(&format!("SLOTSMGRTONE 127.0.0.1 {port} 20000 k")), Value::Int(1));
    let counts: Vec<usize> = count.try_iter().collect();
    assert_eq!((counts.iter().max(), counts.last()), (Some(&3), Some(&3)), "{counts:?}");
}

#[test]
fn a_slot_moves_although_the_target_kills_its_clients_during_the_copy() {
    let sharding = Options::shards(1).with(&["--instance-mode", "sharding"]);
    let [source, target] = [(); 2].map(|()| Server::start(sharding.clone()));
    let (mut here, mut there, slot) = (source.client(), target.client(), crc32fast::hash(b"k") % 1024);
    assert_eq!(here.ask(&format!("PKCLUSTER ADDSLOTS {slot}")), Value::ok());
    assert_eq!(here.ask("SET k v"), Value::ok());
    let mut watching = source.client();
    let connections = watching.info("total_connections_received");
    // The target cannot copy the slot until it has the password.
    assert_eq!(here.ask("CONFIG SET requirepass secret"), Value::ok());
    here.begin(&args!["PKCLUSTER", "MIGRATESLOT", slot.to_string(), "127.0.0.1", target.port().to_string()]);
    eventually("it has tried twice", || watching.info("total_connections_received") >= connections + 2);
    assert_eq!(there.ask("CLIENT KILL TYPE normal"), Value::Int(1));
    assert_eq!(there.ask("CONFIG SET masterauth secret"), Value::ok());
    assert_eq!(here.read().expect("it answers"), Value::ok());
    assert_eq!(there.ask("APPEND k w"), Value::Int(2));
}

#[test]
fn top_refuses_an_interval_that_is_no_number() {
    let server = Server::start(Options::shards(1));
    let words = ["top", "--once", "--interval-s", "nan", "-p", &server.port().to_string()];
    let output = Command::new(haypile_binary()).args(words).output().expect("it runs");
    assert!(String::from_utf8_lossy(&output.stderr).contains("must be a number"), "{output:?}");
}

#[test]
fn top_goes_on_after_the_server_has_closed_its_connection() {
    let server = Server::start(Options::shards(1));
    let mut client = server.client();
    let mut top = Command::new(haypile_binary());
    top.args(["top", "-p", &server.port().to_string(), "--once", "--interval-s", "3"]);
    let mut top = top.stdout(Stdio::null()).spawn().expect("it runs");
    eventually("it has asked", || client.ask("CLIENT LIST").said().contains("cmd=info"));
    assert_eq!(client.ask("CLIENT KILL TYPE normal"), Value::Int(1));
    assert!(top.wait().expect("it is our child").success());
}
