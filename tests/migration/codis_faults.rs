//! Keys move under Codis while something is wrong with the other node, with the client that has asked, or with the keys.

use haypile_tests::harness::{Client, Options, Server, Value, pretended};
use haypile_tests::nodes::eventually;
use haypile_tests::{args, nodes};
use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

fn slot_of(name: &str) -> u32 {
    crc32fast::hash(name.as_bytes()) % 1024
}

/// What a node does that is to take keys.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Answer {
    Refuses,
    Lies,
    Closes,
    /// To keys, it answers nothing.
    IsSilent,
    /// It answers nothing at all.
    IsDead,
}

/// Returns its port.
fn target(answer: Answer) -> u16 {
    pretended(move |words| {
        let reply = match answer {
            Answer::IsDead => "",
            _ if words[0] != "SLOTSRESTORE-ASYNC" => "+OK\r\n",
            Answer::Refuses => "*3\r\n$22\r\nSLOTSRESTORE-ASYNC-ACK\r\n$2\r\n-1\r\n$2\r\nno\r\n",
            Answer::Lies => ":7\r\n",
            Answer::Closes => return None,
            Answer::IsSilent => "",
        };
        Some(reply.into())
    })
}

/// What the proxy is told of a command.
fn wrapped(source: &mut Client, key: &str, command: &[Vec<u8>]) -> Value {
    source.must(&[args!["SLOTSMGRT-EXEC-WRAPPER", key], command.to_vec()].concat())
}

#[test]
fn a_node_that_refuses_closes_or_lies_costs_no_key() {
    let source = Server::start(Options::shards(2));
    let (mut client, mut items) = (source.client(), 1);
    client.ask("RPUSH k x");
    let closed = "ERR interrupted: connection closed";
    for (answer, error, of_async) in [
        (Answer::Refuses, "ERR error on slotsrestore, migration failed", closed),
        (Answer::Lies, "ERR error on slotsrestore, migration failed", closed),
        (Answer::Closes, "IOERR error or timeout reading from target", closed),
        (
            Answer::IsSilent,
            "IOERR error or timeout reading from target",
            "ERR interrupted: migration timeout",
        ),
    ] {
        let port = target(answer);
        // A late answer would count as silence.
        let timeout_ms = if answer == Answer::IsSilent { 300 } else { 30_000 };
        for (line, error) in [
            (format!("SLOTSMGRTONE 127.0.0.1 {port} {timeout_ms} k"), error),
            (format!("SLOTSMGRTONE-ASYNC 127.0.0.1 {port} {timeout_ms} 200 0 k"), of_async),
        ] {
            items += 1;
            let pushed = wrapped(&mut client, "k", &args!["RPUSH", "k", "x"]);
            assert_eq!(pushed.items().last(), Some(&Value::Int(items)), "{answer:?}: it is here, and whole");
            assert_eq!(client.ask(&line).error_text(), error, "{answer:?}: {line}");
        }
    }
    assert_eq!(client.ask("LLEN k"), Value::Int(items));
}

#[test]
fn a_cancelled_move_leaves_its_keys_here() {
    let nodes = [Server::start(Options::shards(2)), Server::start(Options::shards(1))];
    let mut client = nodes[0].client();
    let line = |port: u16| format!("SLOTSMGRTTAGSLOT-ASYNC 127.0.0.1 {port} 30000 200 0 {} 50", slot_of("k"));
    client.ask("SET k v");
    for answer in [Answer::IsDead, Answer::IsSilent] {
        let (at, line) = (nodes[0].address(), line(target(answer)));
        let asking = thread::spawn(move || Client::connect(at).expect("it listens").ask(&line));
        thread::sleep(Duration::from_millis(200));
        eventually("the move is cancelled", || client.ask("SLOTSMGRT-ASYNC-CANCEL") == Value::Int(1));
        assert_eq!(asking.join().expect("it only asks").error_text(), "ERR interrupted: canceled");
        assert_eq!(wrapped(&mut client, "k", &args!["GET", "k"]).items()[1], Value::bulk("v"));
    }
    eventually("it moves to another node", || {
        client.ask(&line(nodes[1].port())).items().get(1) == Some(&Value::Int(0))
    });
    assert_eq!(nodes[1].client().ask("GET k"), Value::bulk("v"));
}

#[test]
fn a_slot_in_two_migrations_loses_and_doubles_no_key() {
    const KEYS: usize = 2_000;
    const SLOT: u32 = 7;
    let [source, one, other] = [2, 1, 1].map(|shards| Server::start(Options::shards(shards)));
    let names = (0..).map(|number| format!("k{number}")).filter(|name| slot_of(name) == SLOT);
    let names: Vec<String> = names.take(KEYS).collect();
    let mut fill = args!["MSET"];
    names.iter().for_each(|name| fill.extend(args![name, name]));
    assert_eq!(source.client().must(&fill), Value::ok());
    thread::scope(|scope| {
        for target in [&one, &other] {
            let mut client = source.client();
            let line = format!("SLOTSMGRTTAGSLOT-ASYNC 127.0.0.1 {} 5000 200 0 {SLOT} 50", target.port());
            scope.spawn(move || {
                eventually("the slot is empty", || match client.ask(&line) {
                    Value::Array(counts) => counts[1] == Value::Int(0),
                    busy => {
                        assert_eq!(busy.error_text(), "ERR the specified DB is being migrated");
                        false
                    }
                });
            });
        }
    });
    assert_eq!(source.client().ask("DBSIZE"), Value::Int(0));
    let mut read = args!["MGET"];
    read.extend(names.iter().map(|name| name.as_bytes().to_vec()));
    let [one, other] = [one, other].map(|node| node.client().must(&read));
    for ((name, one), other) in names.iter().zip(one.items()).zip(other.items()) {
        let there: Vec<String> =
            [one, other].into_iter().filter(|value| !value.is_nil()).map(Value::said).collect();
        assert_eq!(there, std::slice::from_ref(name));
    }
}

/// Runs a command as a proxy does while its slot moves from the first node to the second.
fn ask(clients: &mut [Client; 2], command: &[Vec<u8>]) -> Value {
    let key = String::from_utf8_lossy(&command[1]).into_owned();
    loop {
        match wrapped(&mut clients[0], &key, command).items() {
            [Value::Int(0), _] => return clients[1].must(command),
            [Value::Int(1), _] => thread::sleep(Duration::from_millis(2)),
            [Value::Int(2), reply] => return reply.clone(),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn keys_may_end_change_and_grow_while_they_move() {
    const PUSHES: usize = 400;
    const PUSHED: usize = 1_000;
    let nodes = [Server::start(Options::shards(2)), Server::start(Options::shards(1))];
    let connect = || [nodes[0].client(), nodes[1].client()];
    thread::scope(|scope| {
        let mut clients = connect();
        scope.spawn(move || {
            let items: Vec<Vec<u8>> = (0..PUSHED).map(|item| item.to_string().into_bytes()).collect();
            let push = [args!["RPUSH", "{m}list"], items].concat();
            for pushed in 1..=PUSHES {
                assert_eq!(ask(&mut clients, &push), Value::Int((pushed * PUSHED) as i64));
            }
        });
        let mut clients = connect();
        scope.spawn(move || {
            for round in 0..300 {
                ask(&mut clients, &args!["SET", format!("{{m}}end{round}"), "v", "PX", "20"]);
                ask(&mut clients, &args!["DEL", "{m}kind"]);
                let made = match round % 3 {
                    0 => ask(&mut clients, &args!["SADD", "{m}kind", "x"]),
                    1 => ask(&mut clients, &args!["HSET", "{m}kind", "f", "v"]),
                    _ => ask(&mut clients, &args!["ZADD", "{m}kind", "1", "x"]),
                };
                assert_eq!(made, Value::Int(1), "round {round}");
            }
        });
        let line =
            format!("SLOTSMGRTTAGSLOT-ASYNC 127.0.0.1 {} 20000 200 0 {} 50", nodes[1].port(), slot_of("m"));
        thread::sleep(Duration::from_millis(200));
        eventually("the slot is empty", || {
            nodes[0].client().ask(&line).items().get(1) == Some(&Value::Int(0))
        });
    });
    assert_eq!(nodes[0].client().ask("DBSIZE"), Value::Int(0));
    let mut there = nodes[1].client();
    assert_eq!(there.ask("LLEN {m}list"), Value::Int((PUSHES * PUSHED) as i64));
    assert_eq!(there.ask("TYPE {m}kind").said(), "zset");
    eventually("the others have ended", || there.ask("DBSIZE") == Value::Int(2));
}

/// A codis-server that only notes the names of its keys. Returns its port.
fn codis_server(keys: Arc<Mutex<BTreeSet<String>>>) -> u16 {
    pretended(move |words| {
        let mut keys = keys.lock().expect("nobody panics with it");
        let reply = match (&words[0][..], &words[1..]) {
            ("DEL", names) => {
                keys.retain(|key| !names.contains(key));
                ":1\r\n"
            }
            ("SLOTSRESTORE-ASYNC", [what, name, ..]) => {
                if what == "delete" {
                    keys.remove(name)
                } else {
                    keys.insert(name.clone())
                };
                "*3\r\n$22\r\nSLOTSRESTORE-ASYNC-ACK\r\n$1\r\n0\r\n$1\r\n1\r\n"
            }
            _ => "+OK\r\n",
        };
        Some(reply.into())
    })
}

/// Makes a string, a stream and a list in slot 7. They are sent in the order of their names, which are returned.
fn one_of_each(client: &mut Client, entry: &str) -> Vec<String> {
    let names = (0..).map(|number| format!("k{number}")).filter(|name| slot_of(name) == 7);
    let mut names: Vec<String> = names.take(3).collect();
    names.sort();
    client.must(&args!["SET", names[0], "v"]);
    client.must(&args!["XADD", names[1], "*", "f", entry]);
    client.must(&args!["RPUSH", names[2], "x"]);
    names
}

fn can_be_deleted(client: &mut Client, names: &[String]) {
    for (name, command) in names.iter().zip(["DEL", "DEL", "LPOP"]) {
        let told = wrapped(client, name, &args![command, name]);
        assert_eq!(told.items()[0], Value::Int(2), "{command} {name}: {told:?}");
    }
}

/// Not even on a node that does not know what its former primary has sent.
#[test]
fn a_key_that_cannot_move_keeps_nobody_from_deleting_others() {
    for promoted in [false, true] {
        let (source, copies) = (Server::start(Options::shards(2)), Arc::new(Mutex::new(BTreeSet::new())));
        let (port, mut client) = (codis_server(copies.clone()), source.client());
        if promoted {
            let primary = Server::start(Options::shards(1));
            nodes::replicate(&source, &primary);
            eventually("it follows", || nodes::caught_up(&source, &primary));
            assert_eq!(client.ask("REPLICAOF NO ONE"), Value::ok());
        }
        let names = one_of_each(&mut client, "v");
        if promoted {
            copies.lock().expect("nobody panics with it").insert(names[2].clone());
            let told = wrapped(&mut client, &names[2], &args!["DEL", names[2]]);
            assert_eq!(told.items()[0], Value::Int(1), "its copy would come back");
        }
        let mut noted_bytes = || {
            let told = client.ask(&format!("SLOTSMGRTTAGSLOT-ASYNC 127.0.0.1 {port} 5000 200 0 7 50"));
            assert!(told.error_text().contains("codis-server has no streams"), "{told:?}");
            fs::metadata(source.data_dir().join("sent-0")).expect("keys were sent").len()
        };
        let first = noted_bytes();
        assert_eq!([noted_bytes(), noted_bytes()], [first; 2], "the list of what was sent does not grow");
        can_be_deleted(&mut client, &names);
        assert_eq!(*copies.lock().expect("nobody panics with it"), BTreeSet::new(), "promoted: {promoted}");
    }
}

#[test]
fn a_key_that_is_too_large_for_the_other_node_keeps_nobody_from_deleting_others() {
    let [source, target] = [1, 2].map(|shards| Server::start(Options::shards(shards)));
    assert_eq!(target.client().ask("CONFIG SET proto-max-bulk-len 1mb"), Value::ok());
    let mut client = source.client();
    let names = one_of_each(&mut client, &"x".repeat(3 << 20));
    let told = client.ask(&format!("SLOTSMGRTTAGSLOT-ASYNC 127.0.0.1 {} 5000 200 0 7 50", target.port()));
    assert_eq!(told.error_text(), "ERR interrupted: connection closed");
    can_be_deleted(&mut client, &names);
    assert_eq!(target.client().ask("DBSIZE"), Value::Int(0));
}

const ACKNOWLEDGED: &str = "*3\r\n$22\r\nSLOTSRESTORE-ASYNC-ACK\r\n$1\r\n0\r\n$1\r\n1\r\n";

/// A node of haypile without replicas, whose answers to messages are these. Returns its port, and all that it is sent.
fn haypile(mut answer: impl FnMut(&[String]) -> String + Send + 'static) -> (u16, Arc<Mutex<Vec<String>>>) {
    let heard = Arc::new(Mutex::new(Vec::new()));
    let lines = heard.clone();
    let port = pretended(move |words| {
        lines.lock().expect("nobody panics with it").push(words.join(" "));
        Some(match &words[0][..] {
            "SLOTSRESTORE-ASYNC" => answer(words),
            "INFO" => "+haypile_version:1\r\n".into(),
            "CLIENT" => "+id=7 addr=127.0.0.1:5 laddr=127.0.0.1:6\r\n".into(),
            "WAITAOF" => "*2\r\n:1\r\n:0\r\n".into(),
            _ => "+OK\r\n".into(),
        })
    });
    (port, heard)
}

/// Begins a move to a silent `haypile`, and cancels it when that has heard of so many keys in all. A timeout could end
/// the move during the greeting, before any key is sent.
fn give_up(source: &Server, line: &str, heard: &Mutex<Vec<String>>, keys: usize) {
    let mut asking = source.client();
    asking.write_raw(format!("{line}\r\n").as_bytes()).expect("it is connected");
    eventually("the keys are sent", || {
        let heard = heard.lock().expect("nobody panics with it");
        heard.iter().filter(|line| line.starts_with("SLOTSRESTORE-ASYNC object")).count() >= keys
    });
    assert_eq!(source.client().ask("SLOTSMGRT-ASYNC-CANCEL"), Value::Int(1));
    assert_eq!(asking.read().expect("it is answered").error_text(), "ERR interrupted: canceled");
}

/// The kernel goes on sending what a connection has that was only closed.
#[test]
fn a_connection_that_is_given_up_is_aborted() {
    let source = Server::start(Options::shards(1));
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let port = listener.local_addr().expect("it is bound").port();
    source.client().ask("SET k v");
    let told = source.client().ask(&format!("SLOTSMGRTONE 127.0.0.1 {port} 300 k"));
    assert_eq!(told.error_text(), "IOERR error or timeout reading from target");
    let mut there = listener.accept().expect("it has connected").0;
    let ended = std::io::copy(&mut there, &mut std::io::sink());
    assert_eq!(ended.map_err(|error| error.kind()), Err(ErrorKind::ConnectionReset));
}

#[test]
fn a_connection_that_is_given_up_is_ended_there_before_keys_are_sent_again() {
    let (source, (port, heard)) = (Server::start(Options::shards(1)), haypile(|_| String::new()));
    source.client().ask("SET k v");
    for sent in 1..=2 {
        give_up(&source, &format!("SLOTSMGRTONE 127.0.0.1 {port} 30000 k"), &heard, sent);
    }
    let mut heard = heard.lock().expect("nobody panics with it").clone();
    heard.retain(|line| line.contains("KILL") || line.contains("delete"));
    let delete = "SLOTSRESTORE-ASYNC delete k";
    assert_eq!(heard, [delete, "CLIENT KILL ID 7 ADDR 127.0.0.1:5", delete]);
}

#[test]
fn a_tag_has_moved_only_when_all_of_its_keys_have() {
    const KEYS: i64 = 10_050;
    let [source, target] = [1, 1].map(|shards| Server::start(Options::shards(shards)));
    let (mut client, mut fill) = (source.client(), args!["MSET"]);
    client.set_timeout(Duration::from_secs(100));
    (0..KEYS).for_each(|key| fill.extend(args![format!("{{t}}{key}"), "v"]));
    assert_eq!(client.must(&fill), Value::ok());
    let told = client.ask(&format!("SLOTSMGRTTAGONE 127.0.0.1 {} 90000 {{t}}0", target.port()));
    assert_eq!((told, client.ask("DBSIZE")), (Value::Int(KEYS), Value::Int(0)));
}

#[test]
fn a_large_collection_that_ends_on_its_way_does_not_stay_there() {
    let source = Server::start(Options::shards(1));
    let (mut client, mut other, mut size) = (source.client(), source.client(), 0);
    let push = [args!["RPUSH", "k"], vec![vec![b'x'; 5_000]; 100]].concat();
    (0..20).for_each(|_| drop(client.must(&push)));
    let (port, heard) = haypile(move |words| {
        if words[1] == "list" {
            if size == 0 {
                other.ask("PEXPIRE k 1");
                eventually("it has ended", || other.ask("EXISTS k") == Value::Int(0));
            }
            size += words.len() - 5;
        }
        format!("*3\r\n+SLOTSRESTORE-ASYNC-ACK\r\n+0\r\n+{size}\r\n")
    });
    assert_eq!(client.ask(&format!("SLOTSMGRTONE 127.0.0.1 {port} 9000 k")), Value::Int(0));
    let mut heard = heard.lock().expect("nobody panics with it").clone();
    assert_eq!(heard.last().and_then(|line| line.split(' ').next()), Some("WAITAOF"));
    heard.retain(|line| line.starts_with("SLOTSRESTORE-ASYNC") && !line.contains(" list "));
    assert_eq!(heard, ["SLOTSRESTORE-ASYNC delete k"; 2]);
}

#[test]
fn a_key_that_may_have_a_copy_is_not_made_to_end_earlier() {
    let (source, (port, heard)) = (Server::start(Options::shards(1)), haypile(|_| String::new()));
    let mut client = source.client();
    for line in ["SET k v", "SET ends v EX 1000", "HSET h f v"] {
        client.ask(line);
    }
    give_up(&source, &format!("SLOTSMGRTONE-ASYNC 127.0.0.1 {port} 30000 200 0 k ends h"), &heard, 3);
    for (key, line, code) in [
        ("k", "PEXPIRE k 100", 1),
        ("k", "SET k w PX 100", 1),
        ("k", "SET k w", 2),
        ("ends", "EXPIRE ends 500", 1),
        ("ends", "APPEND ends w", 2),
        ("ends", "EXPIRE ends 2000", 2),
        ("h", "HPEXPIRE h 100 FIELDS 1 f", 1),
        ("h", "HSET h g v", 2),
    ] {
        let told = client.ask(&format!("SLOTSMGRT-EXEC-WRAPPER {key} {line}"));
        assert_eq!(told.items()[0], Value::Int(code), "{line}");
    }
    assert_eq!(client.ask("PTTL k"), Value::Int(-1));
}

#[test]
fn no_key_is_deleted_after_a_start_until_it_is_known_which_have_copies() {
    let mut source = Server::start(Options::shards(1));
    source.client().ask("MSET sent 1 other 1");
    source.terminate();
    // So many that it takes a while to look for them.
    let names = (0..200_000).map(|number| format!("gone{number}")).chain(["sent".into()]);
    let words: Vec<String> = ["127.0.0.1:1".into()].into_iter().chain(names).collect();
    let bulks: String = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
    fs::write(source.data_dir().join("sent-0"), format!("*{}\r\n{bulks}", words.len()))
        .expect("it is writable");
    source.restart();
    let mut client = source.client();
    let mut deletes = |key: &str| wrapped(&mut client, key, &args!["DEL", key]).items()[0] == Value::Int(2);
    assert!(!deletes("sent"));
    eventually("it knows that the other has none", || deletes("other"));
    assert!(!deletes("sent"));
}

/// Has a node send `{t}a` and `{t}b` without getting an answer, and deletes them there. Then asks it to move their slot
/// again. `elsewhere`: to a replica that has taken the other node's place.
fn copies_go_with_their_keys(elsewhere: bool) {
    let (source, mut messages) = (Server::start(Options::shards(1)), 0);
    let first = haypile(move |_| {
        messages += 1;
        if messages > 4 { ACKNOWLEDGED.into() } else { String::new() }
    });
    let mut client = source.client();
    let line = |port: u16| format!("SLOTSMGRTTAGSLOT-ASYNC 127.0.0.1 {port} 30000 200 0 {} 50", slot_of("t"));
    client.ask("MSET {t}a 1 {t}b 2");
    give_up(&source, &line(first.0), &first.1, 2);
    assert_eq!(client.ask("DEL {t}a {t}b"), Value::Int(2));
    let (port, heard) = if elsewhere { haypile(|_| ACKNOWLEDGED.into()) } else { first };
    heard.lock().expect("nobody panics with it").clear();
    assert_eq!(client.ask(&line(port)).items(), [Value::Int(0), Value::Int(0)]);
    let mut heard = heard.lock().expect("nobody panics with it").clone();
    heard.retain(|line| line.starts_with("SLOTSRESTORE-ASYNC"));
    assert_eq!(heard, ["SLOTSRESTORE-ASYNC delete {t}a", "SLOTSRESTORE-ASYNC delete {t}b"]);
}

#[test]
fn the_copies_of_all_deleted_keys_of_a_tag_go() {
    copies_go_with_their_keys(false);
}

#[test]
fn copies_go_from_a_node_that_has_taken_the_place_of_the_other() {
    copies_go_with_their_keys(true);
}

#[test]
fn a_stream_is_copied_again_if_its_groups_change_on_its_way() {
    let source = Server::start(Options::shards(1));
    let (mut client, mut other) = (source.client(), source.client());
    client.ask("XADD k 1-1 f v");
    let mut writes = vec!["XREADGROUP GROUP g c STREAMS k >", "XGROUP CREATE k g 0"];
    let (port, heard) = haypile(move |words| {
        if let Some(line) = writes.pop_if(|_| words[1] == "object") {
            assert_eq!(other.ask(line).error_text(), "");
        }
        ACKNOWLEDGED.into()
    });
    assert_eq!(client.ask(&format!("SLOTSMGRTONE 127.0.0.1 {port} 5000 k")), Value::Int(1));
    let heard = heard.lock().expect("nobody panics with it");
    assert_eq!(heard.iter().filter(|line| line.starts_with("SLOTSRESTORE-ASYNC object")).count(), 3);
}
