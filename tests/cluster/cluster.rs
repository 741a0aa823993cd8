//! Nodes of a cluster find each other through a real etcd, and clients work through any of them.

use haypile_tests::harness::{Client, Options, Server, Value, free_address, haypile_binary, installed};
use haypile_tests::nodes::registry::{Registry, etcd_and_three};
use haypile_tests::nodes::{eventually, patiently, pk, take_writes};
use haypile_tests::{args, nodes};
use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// Writes and reads keys of all slots through one node.
fn works(node: &Server, round: &str) {
    let mut client = node.client();
    let keys: Vec<String> = (0..300).map(|n| format!("{round}-{n}")).collect();
    let set: Vec<_> = keys.iter().map(|key| args!["SET", key, key]).collect();
    assert!(client.must_all(&set).iter().all(|reply| *reply == Value::ok()));
    let get: Vec<_> = keys.iter().map(|key| args!["GET", key]).collect();
    for (key, reply) in keys.iter().zip(client.must_all(&get)) {
        assert_eq!(reply, Value::bulk(key));
    }
}

/// Waits until this node has keys of many slots written. Returns how long that took.
fn takes_writes(node: &Server) -> Duration {
    let began = Instant::now();
    let mut client = node.client();
    for n in 0..60 {
        let set = args!["SET", format!("try{n}"), "v"];
        eventually("it is written", || match client.call(&set) {
            Ok(reply) => reply == Value::ok(),
            Err(_) => {
                client = node.client();
                false
            }
        });
    }
    began.elapsed()
}

fn all_take_writes(nodes: &[Server]) {
    for node in nodes {
        takes_writes(node);
    }
}

#[test]
fn slots_move_between_nodes_that_find_each_other() {
    if !installed("etcd") {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let mut registry = Registry::start(dir.path());
    let options = registry.options().with(&["--cluster-copies", "1"]);
    let mut nodes = vec![Server::start(options.clone())];
    takes_writes(&nodes[0]);
    nodes.extend((0..2).map(|_| Server::start(options.clone())));
    all_take_writes(&nodes);
    let (text, code) = registry.status();
    assert_eq!(code, Some(0), "{text}");
    assert!(text.ends_with("table 0 (1 copies, async): all 1024 slots are served\n"), "{text}");
    assert!(text.contains(&format!("0-1023           {} ", nodes[0].address())), "{text}");
    // Slots move to the others while clients work.
    thread::scope(|scope| {
        let writers: Vec<_> = nodes
            .iter()
            .enumerate()
            .map(|(at, node)| scope.spawn(move || works(node, &format!("moving{at}"))))
            .collect();
        for (to, slots) in [(1, "300-599"), (2, "600-1023")] {
            let command = format!("MIGRATESLOT {slots} 127.0.0.1 {}", nodes[to].port());
            assert_eq!(pk(nodes[0].address(), &command), "OK");
        }
        writers.into_iter().for_each(|writer| writer.join().expect("no client fails"));
    });
    nodes.iter().enumerate().for_each(|(at, node)| works(node, &format!("moved{at}")));
    let (text, _) = registry.status();
    let moved = format!("{:<28} yes             300       0\n", nodes[1].address().to_string());
    assert!(text.contains(&moved), "{text}");
    let other = format!("0-9 127.0.0.1 {}", nodes[1].port());
    let by_hand =
        ["DELSLOTS 0-9", "AWAITSLOTS 0-9", &format!("TAKESLOTS {other}"), &format!("DROPSLOTS {other}")];
    for command in by_hand {
        let said = pk(nodes[0].address(), command);
        assert!(said.contains("the cluster says which node has which slots"), "{command}: {said}");
    }
    // Without the registry, and through a start without it, everything goes on.
    registry.child.kill().expect("it is our child");
    nodes.iter().enumerate().for_each(|(at, node)| works(node, &format!("alone{at}")));
    nodes[1].kill9();
    nodes[1].restart();
    all_take_writes(&nodes);
    nodes.iter().enumerate().for_each(|(at, node)| works(node, &format!("again{at}")));
}

/// Counts these keys through one node, each several times in a pipeline, until it is told to stop.
fn counts_in_order(node: &Server, keys: &[(String, i64)], stop: &AtomicBool) {
    let (mut client, mut sums) = (node.client(), vec![0; keys.len()]);
    while !stop.load(Ordering::Relaxed) {
        let commands: Vec<_> = (0..4).flat_map(|_| keys).map(|(key, _)| args!["INCR", key]).collect();
        for (at, reply) in client.must_all(&commands).into_iter().enumerate() {
            let at = at % keys.len();
            sums[at] += 1;
            assert_eq!(reply, Value::Int(sums[at]), "{}", keys[at].0);
        }
        // Slots move only to a node that keeps up.
        thread::sleep(Duration::from_millis(10));
    }
}

/// Moves slots that the first node has from node to node, again and again.
fn move_around(nodes: &[Server], slots: &str, is_over: impl Fn() -> bool) {
    let mut moved = 0;
    eventually("slots move again and again", || {
        for (from, to) in [(0, 1), (1, 2), (2, 0)] {
            let command = format!("MIGRATESLOT {slots} 127.0.0.1 {}", nodes[to].port());
            // Refused unless it has them.
            moved += u32::from(pk(nodes[from].address(), &command) == "OK");
        }
        moved >= 12 || is_over()
    });
}

/// Keys of slots that a node has, and the range of these slots.
fn keys_to_move(registry: &Registry, node: &Server) -> (Vec<(String, i64)>, String) {
    let keys = registry.keys_of(&node.address().to_string(), node);
    let slots = format!("{}-{}", keys[0].1, keys[keys.len() - 1].1);
    (keys, slots)
}

/// A node may know that a slot has another primary before that one does. So it may refuse a command, and have the
/// slot when the next one of the same client comes.
#[test]
fn no_command_overtakes_another_one_of_its_client_while_slots_move() {
    let Some((_dir, registry, nodes)) = etcd_and_three(&[]) else { return };
    take_writes(&nodes);
    let ((keys, slots), stop) = (keys_to_move(&registry, &nodes[0]), AtomicBool::new(false));
    thread::scope(|scope| {
        let (nodes, stop) = (&nodes, &stop);
        let parts = keys.chunks(keys.len().div_ceil(6)).enumerate();
        let clients: Vec<_> = parts
            .map(|(at, keys)| scope.spawn(move || counts_in_order(&nodes[at % 3], keys, stop)))
            .collect();
        move_around(nodes, &slots, || clients.iter().any(|client| client.is_finished()));
        stop.store(true, Ordering::Relaxed);
        clients.into_iter().for_each(|client| client.join().expect("nothing is overtaken"));
    });
}

#[test]
fn flushall_leaves_out_no_slot_that_moves() {
    let Some((_dir, registry, nodes)) = etcd_and_three(&[]) else { return };
    take_writes(&nodes);
    let (keys, slots) = keys_to_move(&registry, &nodes[0]);
    thread::scope(|scope| {
        let mover = scope.spawn(|| move_around(&nodes, &slots, || false));
        let (mut client, mut emptied) = (nodes[2].client(), 0);
        while !mover.is_finished() {
            let set: Vec<_> = keys.iter().map(|(key, _)| args!["SET", key, "v"]).collect();
            assert!(client.must_all(&set).iter().all(|reply| *reply == Value::ok()));
            let said = client.ask("FLUSHALL");
            if said != Value::ok() {
                assert!(said.error_text().starts_with("CLUSTERDOWN"), "{said:?}");
                continue;
            }
            emptied += 1;
            let get: Vec<_> = keys.iter().map(|(key, _)| args!["GET", key]).collect();
            let left: Vec<_> = client.must_all(&get).into_iter().filter(|reply| !reply.is_nil()).collect();
            assert_eq!(left, [], "it was answered OK");
        }
        assert!(emptied > 0);
        mover.join().expect("they move");
    });
}

/// The names that a whole SCAN finds, as often as it does.
fn scanned(client: &mut Client) -> Vec<String> {
    let (mut cursor, mut found) = ("0".to_owned(), Vec::new());
    loop {
        let reply = client.ask(&format!("SCAN {cursor} COUNT 50"));
        let [next, names] = reply.items() else { panic!("{reply:?}") };
        found.extend(names.items().iter().map(Value::said));
        cursor = next.said();
        if cursor == "0" {
            found.sort();
            return found;
        }
    }
}

/// What one of Pika's ranges holds, read page by page. `rest`: what stands behind its start.
fn ranged(client: &mut Client, command: &str, start: &str, rest: &str) -> Vec<String> {
    let (mut from, mut found) = (start.to_owned(), Vec::new());
    while !from.is_empty() {
        let reply = client.ask(&format!("{command} {from} {rest}"));
        let [next, names] = reply.items() else { panic!("{reply:?}") };
        found.extend(names.items().iter().map(Value::said));
        from = next.said();
    }
    found
}

/// Each node has copies of two thirds of the keys.
#[test]
fn ranges_hold_the_keys_of_all_nodes_once() {
    let Some((_dir, _registry, nodes)) = etcd_and_three(&["--cluster-copies", "2"]) else { return };
    let names: Vec<String> = (100..400).map(|n| format!("key{n}")).collect();
    let set: Vec<_> = names.iter().map(|name| args!["SET", name, "v"]).collect();
    assert!(nodes[0].client().must_all(&set).iter().all(|reply| *reply == Value::ok()));
    assert_eq!(nodes[0].client().ask("SADD key200.5 m"), Value::Int(1));
    for node in &nodes {
        let client = &mut node.client();
        assert_eq!(ranged(client, "SCANX string", "key", "COUNT 70"), names);
        assert_eq!(ranged(client, "SCANX set", "key", ""), ["key200.5"]);
        let ends_with_5 = ranged(client, "SCANX string", "key", "MATCH *5 COUNT 7");
        assert!(ends_with_5.iter().eq(names.iter().filter(|name| name.ends_with('5'))), "{ends_with_5:?}");
        assert_eq!(ranged(client, "PKSCANRANGE string", "key150", "key249 LIMIT 30"), names[50..150]);
        let backward = ranged(client, "PKRSCANRANGE string", "key249", "key150 LIMIT 30");
        assert!(backward.iter().eq(names[50..150].iter().rev()), "{backward:?}");
        let page = client.ask("PKSCANRANGE string_with_value key150 key249 LIMIT 2");
        let pairs = ["key150", "v", "key151", "v"].map(Value::bulk);
        assert_eq!(page, Value::Array(vec![Value::bulk("key152"), Value::Array(pairs.into())]));
        let said = client.ask("SCANX string key COUNT 0").error_text();
        assert_eq!(said, "ERR value is not an integer or out of range");
        // Where only one node could answer, it does not.
        assert_eq!(client.ask("MULTI"), Value::ok());
        assert_eq!(client.ask("SCANX string key"), Value::Simple(b"QUEUED".to_vec()));
        let said = client.ask("EXEC");
        assert!(said.items()[0].error_text().starts_with("CROSSSLOT "), "{said:?}");
        let said = client.must(&args!["EVAL", "return redis.call('SCANX', 'string', 'key')", "0"]);
        assert!(said.error_text().contains("CROSSSLOT "), "{said:?}");
        let said = client.ask("PKPATTERNMATCHDEL * string").error_text();
        assert_eq!(said, "ERR This command is not supported in current configuration");
    }
}

#[test]
fn no_key_is_missed_or_counted_twice_when_its_slot_moves() {
    let Some((_dir, registry, nodes)) = etcd_and_three(&[]) else { return };
    take_writes(&nodes);
    let (keys, slots) = keys_to_move(&registry, &nodes[0]);
    let mut client = nodes[2].client();
    assert_eq!(client.ask("FLUSHALL"), Value::ok());
    let set: Vec<_> = keys.iter().map(|(key, _)| args!["SET", key, "v"]).collect();
    assert!(client.must_all(&set).iter().all(|reply| *reply == Value::ok()));
    let mut names: Vec<String> = keys.into_iter().map(|(key, _)| key).collect();
    names.sort();
    thread::scope(|scope| {
        let (mover, mut answered) = (scope.spawn(|| move_around(&nodes, &slots, || false)), 0);
        while !mover.is_finished() {
            let commands = ["DBSIZE", "KEYS *", "RANDOMKEY", "SCANX string k COUNT 1000"];
            let replies = commands.map(|command| client.ask(command));
            let error = replies.iter().map(Value::error_text).find(|error| !error.is_empty());
            if let Some(error) = error {
                assert!(error.starts_with("CLUSTERDOWN"), "{error}");
                continue;
            }
            answered += 1;
            let [count, listed, any, ranged] = replies;
            assert_eq!(count, Value::Int(names.len() as i64));
            let mut listed: Vec<String> = listed.items().iter().map(Value::said).collect();
            listed.sort();
            assert_eq!(listed, names);
            assert!(names.contains(&any.said()), "{any:?}");
            assert!(
                ranged.items()[1].items().iter().map(Value::said).eq(names.iter().cloned()),
                "{ranged:?}"
            );
            let mut found = scanned(&mut client);
            found.dedup();
            assert_eq!(found, names);
        }
        assert!(answered > 0);
        mover.join().expect("they move");
    });
}

/// Such a client scans each core of each node by itself.
#[test]
fn cluster_clients_find_each_key_on_one_core() {
    let options = ["--slot-hash", "crc16", "--shard-aware-ports", "on"];
    let Some((_dir, _registry, nodes)) = etcd_and_three(&options) else { return };
    let mut names: Vec<String> = (0..300).map(|n| format!("key{n}")).collect();
    let set: Vec<_> = names.iter().map(|name| args!["SET", name, "v"]).collect();
    assert!(nodes[0].client().must_all(&set).iter().all(|reply| *reply == Value::ok()));
    let of_core = |node: &Server| {
        let mut address = node.address();
        address.set_port(node.port() + 1);
        scanned(&mut Client::connect(address).expect("its core listens"))
    };
    let mut found: Vec<String> = nodes.iter().flat_map(of_core).collect();
    found.sort();
    names.sort();
    assert_eq!(found, names);
}

#[test]
fn another_node_takes_over_from_one_that_is_killed() {
    let Some((_dir, mut registry, mut nodes)) = etcd_and_three(&[]) else { return };
    all_take_writes(&nodes);
    let text = registry.status().0;
    assert!(nodes.iter().all(|node| text.contains(&format!("{} ", node.address()))), "{text}");
    works(&nodes[0], "before");
    // Each node has copies of all slots by now.
    thread::sleep(Duration::from_secs(2));
    for killed in 0..2 {
        // The second one is only paused: it must not go on as if nothing had happened.
        match killed {
            0 => nodes[0].kill9(),
            _ => nodes[1].signal("STOP"),
        }
        let took = takes_writes(&nodes[2]);
        eprintln!("node {killed} was replaced after {took:?}");
        assert!(took < TAKES_OVER_WITHIN, "{took:?}");
        let mut client = nodes[2].client();
        for n in 0..300 {
            let key = format!("before-{n}");
            assert_eq!(client.must(&args!["GET", key]), Value::bulk(&key));
            assert_eq!(client.must(&args!["SET", format!("since-{n}"), killed.to_string()]), Value::ok());
        }
        match killed {
            0 => nodes[0].restart(),
            _ => nodes[1].signal("CONT"),
        }
        let mut client = nodes[killed].client();
        for n in 0..300 {
            let value = client.must(&args!["GET", format!("since-{n}")]);
            assert_eq!(value, Value::bulk(killed.to_string()), "it serves nothing old");
        }
        all_take_writes(&nodes);
        // It copies what it has missed.
        thread::sleep(Duration::from_secs(4));
    }
    // The nodes know the last map, and need no registry to start.
    registry.child.kill().expect("it is our child");
    nodes.iter_mut().for_each(Server::kill9);
    nodes.iter_mut().for_each(Server::restart);
    all_take_writes(&nodes);
    works(&nodes[1], "alone");
}

/// From the end of a primary to the next answered write to any of its slots. On a busy machine everything takes longer.
const TAKES_OVER_WITHIN: Duration = Duration::from_secs(10);

/// There can be no election: the only other node that answers is less than most.
#[test]
fn a_stopping_node_gives_its_slots_to_any_node_that_takes_them() {
    let Some((_dir, registry, mut nodes)) = etcd_and_three(&[]) else { return };
    take_writes(&nodes);
    let is_copied = |node: &Server| nodes::info_text(node).matches("state=connected,behind=0").count() == 2;
    eventually("all have copies of every slot", || nodes.iter().all(is_copied));
    let keys = registry.keys_of(&nodes[0].address().to_string(), &nodes[0]);
    nodes[2].signal("STOP");
    let mut client = nodes[0].client();
    for (key, _) in &keys {
        assert_eq!(client.must(&args!["SET", key, "late"]), Value::ok());
    }
    drop(client);
    nodes[0].terminate();
    let (text, of) = (registry.status().0, nodes[0].address().to_string());
    let line = text.lines().find(|line| line.starts_with(&of)).expect("it is still known");
    assert_eq!(line.split_whitespace().nth(2), Some("0"), "{text}");
    nodes[2].signal("CONT");
    for (key, _) in &keys {
        let get = || nodes[1].client().call(&args!["GET", key]);
        eventually("nothing is lost", || get().is_ok_and(|said| said == Value::bulk("late")));
    }
}

#[test]
fn cluster_info_says_whether_all_slots_are_served() {
    let Some((_dir, registry, mut nodes)) = etcd_and_three(&[]) else { return };
    assert!(nodes::cluster::tool(&registry.url, "set --topology shown --yes").1);
    let info = |node: &Server| node.client().ask("CLUSTER INFO").said();
    eventually("all are", || nodes.iter().all(|node| info(node).contains("cluster_state:ok")));
    for text in nodes.iter().map(info) {
        assert!(text.contains("cluster_slots_ok:1024") && !text.contains("epoch:0\r"), "{text}");
    }
    // The last one cannot take the place of the others, nor keep its own.
    nodes[..2].iter_mut().for_each(Server::kill9);
    eventually("none is", || {
        let text = info(&nodes[2]);
        text.contains("cluster_state:fail") && text.contains("cluster_slots_ok:0")
    });
}

#[test]
fn what_most_copies_have_survives_each_of_them() {
    let Some((_dir, _registry, mut nodes)) = etcd_and_three(&["--cluster-consistency", "majority"]) else {
        return;
    };
    let (address, stop) = (nodes[2].address(), AtomicBool::new(false));
    let answered = thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let (mut answered, mut client) = (Vec::new(), None);
            for n in 0.. {
                if stop.load(Ordering::Relaxed) {
                    break;
                }
                let connected = client.get_or_insert_with(|| Client::connect(address).expect("it runs"));
                connected.set_timeout(Duration::from_secs(20));
                match connected.call(&args!["SET", format!("key{n}"), n.to_string()]) {
                    Ok(reply) if reply == Value::ok() => answered.push(n),
                    Ok(_) => {}
                    Err(_) => client = None,
                }
            }
            answered
        });
        for killed in [0, 1, 0] {
            thread::sleep(Duration::from_secs(1));
            nodes[killed].kill9();
            takes_writes(&nodes[2]);
            nodes[killed].restart();
            takes_writes(&nodes[killed]);
        }
        stop.store(true, Ordering::Relaxed);
        writer.join().expect("it ends")
    });
    assert!(answered.len() > 100, "{} writes", answered.len());
    let mut client = nodes[0].client();
    for n in answered {
        let value = client.must(&args!["GET", format!("key{n}")]);
        assert_eq!(value, Value::bulk(n.to_string()), "key{n} was answered");
    }
}

/// Whether a write that has to wait for copies is done. A read behind it waits, too.
fn reads_what_it_has_written(nodes: &mut [Server], key: &str, value: &str) -> bool {
    let mut client = nodes[0].client();
    nodes[1..].iter_mut().for_each(Server::kill9);
    thread::sleep(Duration::from_millis(200));
    let commands = [args!["SET", key, value], args!["GET", key]];
    client.send_all(commands.iter().map(Vec::as_slice)).expect("it is connected");
    nodes[1..].iter_mut().for_each(Server::restart);
    let is_done = client.read().is_ok_and(|reply| reply == Value::ok());
    if is_done {
        assert_eq!(
            client.read().expect("it is answered"),
            Value::bulk(value),
            "it was sent behind the write"
        );
    }
    is_done
}

#[test]
fn no_read_overtakes_a_write_that_waits_for_copies() {
    let with = ["--cluster-consistency", "majority"];
    let Some((_dir, registry, mut nodes)) = etcd_and_three(&with) else { return };
    let key = registry.keys_of(&nodes[0].address().to_string(), &nodes[0]).swap_remove(0).0;
    let is_done = |round: u32| {
        take_writes(&nodes);
        reads_what_it_has_written(&mut nodes, &key, &round.to_string())
    };
    assert!((0..5).any(is_done), "the copies come back in time");
}

#[test]
fn commands_about_many_keys_work_through_every_node() {
    let Some((_dir, _registry, nodes)) = etcd_and_three(&[]) else { return };
    for (at, node) in nodes.iter().enumerate() {
        let mut client = node.client();
        assert_eq!(client.ask("FLUSHALL"), Value::ok());
        assert_eq!(client.ask("RANDOMKEY"), Value::NilBulk);
        let keys: Vec<String> = (0..200).map(|n| format!("{at}:{n}")).collect();
        let with = |name: &str, words: &[String]| {
            std::iter::once(name.into())
                .chain(words.iter().map(|word| word.clone().into_bytes()))
                .collect::<Vec<_>>()
        };
        let pairs: Vec<String> = keys.iter().flat_map(|key| [key.clone(), key.clone()]).collect();
        assert_eq!(client.must(&with("MSET", &pairs)), Value::ok());
        let mut asked = keys.clone();
        asked.insert(7, "nobody".into());
        let mut values: Vec<Value> = keys.iter().map(Value::bulk).collect();
        values.insert(7, Value::NilBulk);
        assert_eq!(client.must(&with("MGET", &asked)), Value::Array(values));
        assert_eq!(client.must(&with("EXISTS", &asked)), Value::Int(200));
        assert_eq!(client.must(&with("TOUCH", &keys[..50])), Value::Int(50));
        assert_eq!(client.ask("MSET a 1 b").error_text(), "ERR wrong number of arguments for 'mset' command");
        assert_eq!(client.ask("DBSIZE"), Value::Int(200));
        assert_eq!(client.ask("KEYS *").items().len(), 200);
        assert!(keys.contains(&client.ask("RANDOMKEY").said()));
        let mut all = keys.clone();
        all.sort();
        assert_eq!(scanned(&mut client), all, "each key once");
        assert_eq!(client.must(&with("DEL", &keys[..150])), Value::Int(150));
        assert_eq!(client.must(&with("UNLINK", &keys)), Value::Int(50));
        // Messages reach the subscribers of every node.
        let mut listeners: Vec<Client> = nodes.iter().map(Server::client).collect();
        listeners.iter_mut().for_each(|listener| drop(listener.ask("SUBSCRIBE news")));
        assert_eq!(client.ask("PUBLISH news hello"), Value::Int(3));
        for listener in &mut listeners {
            assert_eq!(listener.read().expect("it is told").items()[2], Value::bulk("hello"));
        }
    }
}

#[test]
fn commands_with_thousands_of_keys_work_through_every_node() {
    let Some((_dir, _registry, nodes)) = etcd_and_three(&[]) else { return };
    for (at, node) in nodes.iter().enumerate() {
        let mut client = node.client();
        let keys: Vec<String> = (0..20_000).map(|n| format!("{at}:{n}")).collect();
        let with = |name: &str, words: &mut dyn Iterator<Item = &String>| {
            std::iter::once(name.into())
                .chain(words.map(|word| word.clone().into_bytes()))
                .collect::<Vec<_>>()
        };
        let pairs = with("MSET", &mut keys.iter().flat_map(|key| [key, key]));
        assert_eq!(client.must(&pairs), Value::ok());
        let values = keys.iter().map(Value::bulk).collect();
        assert_eq!(client.must(&with("MGET", &mut keys.iter())), Value::Array(values));
        assert_eq!(client.must(&with("EXISTS", &mut keys.iter())), Value::Int(20_000));
        assert_eq!(client.must(&with("DEL", &mut keys.iter())), Value::Int(20_000));
        assert_eq!(client.must(&with("EXISTS", &mut keys.iter())), Value::Int(0));
        let error = client.must(&pairs[..pairs.len() - 1]).error_text();
        assert_eq!(error, "ERR wrong number of arguments for 'mset' command");
        // On one key, which is on another node for two of the three.
        assert_eq!(client.must(&with("SADD", &mut keys.iter())), Value::Int(19_999));
        let all = with("SADD", &mut std::iter::once(&"set".to_owned()).chain(&keys));
        assert_eq!(client.must(&all), Value::Int(20_000));
        assert_eq!(client.ask("SCARD set"), Value::Int(20_000 * (at as i64 + 1)));
    }
}

#[test]
fn a_node_with_other_data_does_not_join() {
    if !installed("etcd") {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let registry = Registry::start(dir.path());
    let mut node = Server::start(registry.options().with(&["--cluster-copies", "1"]));
    takes_writes(&node);
    let mut other = Server::start(Options::shards(1).with(&["--instance-mode", "sharding"]));
    assert_eq!(pk(other.address(), "ADDSLOTS 0-9"), "OK");
    other.terminate();
    other.options = node.options.clone();
    let said = other.refused_restart();
    assert!(said.contains("it has slots of its own"), "{said}");
    node.terminate();
    node.options = registry.options();
    let said = node.refused_restart();
    assert!(said.contains("the cluster was made with other settings"), "{said}");
}

#[test]
fn a_copied_directory_does_not_join() {
    if !installed("etcd") {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let registry = Registry::start(dir.path());
    let mut node = Server::start(registry.options().with(&["--cluster-copies", "1"]));
    takes_writes(&node);
    node.terminate();
    let copy = dir.path().join("copy");
    let copied = Command::new("cp").arg("-a").arg(node.data_dir()).arg(&copy).status().expect("it runs");
    assert!(copied.success());
    node.restart();
    let port = free_address().port();
    let mut command = Command::new(haypile_binary());
    command.args(["server", "--cores", "1", "--memory-budget", "256MiB", "--cluster", &registry.url]);
    command
        .args(["--cluster-copies", "1", "--port", &port.to_string(), "--admin-bind", "", "--data-dir"])
        .arg(&copy);
    let log = dir.path().join("log");
    let mut second =
        command.stderr(fs::File::create(&log).expect("it is writable")).spawn().expect("it runs");
    let mut ended = None;
    eventually("the copy ends", || {
        ended = second.try_wait().expect("it is our child");
        ended.is_some()
    });
    let text = fs::read_to_string(&log).expect("it is text");
    assert_eq!(ended.and_then(|status| status.code()), Some(1), "{text}");
    assert!(text.contains("has the identity of this one"), "{text}");
    assert!(node.alive());
}

#[test]
fn the_others_follow_a_node_to_the_address_that_config_set_gives_it() {
    let Some((_dir, registry, mut nodes)) = etcd_and_three(&[]) else { return };
    let (before, address) = (nodes[0].address().to_string(), nodes::publish(&nodes[0], 0).to_string());
    let is_at = |address: &str| {
        let text = registry.status().0;
        text.lines().any(|line| line.split_whitespace().next() == Some(address))
    };
    eventually("the registry has the new address", || is_at(&address));
    let (key, _) = registry.keys_of(&address, &nodes[1]).swap_remove(0);
    assert_eq!(nodes[1].client().ask("CONFIG SET slot-redirect yes slot-forward no"), Value::ok());
    let told = |at: &str| {
        let said = nodes[1].client().ask(&format!("GET {key}")).error_text();
        said.starts_with("MOVED ") && said.ends_with(&format!(" {at}"))
    };
    eventually("clients are sent there", || told(&address));
    assert_eq!(nodes[1].client().ask("CONFIG SET slot-forward yes"), Value::ok());
    all_take_writes(&nodes);
    // Without CONFIG REWRITE it has its old address again. The other one still leads to it, and not to a copy of it.
    nodes[0].terminate();
    nodes[0].restart();
    eventually("the registry has the old address", || is_at(&before));
    all_take_writes(&nodes);
    assert!(nodes[0].alive());
}

/// A connection that brings commands of another node's clients, to a node whose lease ends and goes on. False: another one
/// has become the primary meanwhile.
fn waits_for_the_fence(nodes: &[Server], round: usize) -> bool {
    // In each round another one: who was replaced has no slots.
    let node = &nodes[round % nodes.len()];
    let own = node.port();
    let others = || nodes.iter().filter(move |other| other.port() != own);
    let fence = |link: &mut Client| assert_eq!(link.ask("HAYPILE-FORWARDED ORDERED"), Value::ok());
    let set = |link: &mut Client, key: &str| link.must(&args!["SET", key, "v"]);
    let (mut link, mut other) = (node.client(), node.client());
    let (mut key, mut tried) = (String::new(), 0);
    eventually("it is the primary of some", || {
        (key, tried) = (format!("fence{round}-{tried}"), tried + 1);
        fence(&mut link);
        set(&mut link, &key) == Value::ok()
    });
    others().for_each(|node| node.signal("STOP"));
    eventually("its lease is over", || set(&mut link, &key) != Value::ok());
    others().for_each(|node| node.signal("CONT"));
    let began = Instant::now();
    let goes_on = loop {
        fence(&mut other);
        match set(&mut other, &key) == Value::ok() {
            false if began.elapsed() < Duration::from_secs(5) => thread::sleep(Duration::from_millis(20)),
            goes_on => break goes_on,
        }
    };
    if goes_on {
        let refused = set(&mut link, &key).error_text();
        assert!(refused.starts_with("MOVED "), "it was sent before what is to be repeated: {refused}");
        fence(&mut link);
        assert_eq!(set(&mut link, &key), Value::ok());
    }
    goes_on
}

#[test]
fn nothing_overtakes_a_command_that_was_refused_for_a_moment() {
    let Some((_dir, _registry, nodes)) = etcd_and_three(&[]) else { return };
    assert!((0..5).any(|round| waits_for_the_fence(&nodes, round)), "its lease goes on");
}

/// As when addresses are given out anew. That member has an older copy of the primary's slots.
#[test]
fn a_member_that_gets_the_address_of_a_dead_primary_is_not_followed() {
    let Some((dir, registry, mut nodes)) = etcd_and_three(&["--cluster-consistency", "majority"]) else {
        return;
    };
    take_writes(&nodes);
    let keys = registry.keys_of(&nodes[0].address().to_string(), &nodes[0]);
    let set = |through: &Server, value: &str| {
        for (key, _) in &keys {
            eventually("it is written", || patiently(through, &args!["SET", key, value]) == Value::ok());
        }
    };
    set(&nodes[1], "old");
    thread::sleep(Duration::from_secs(1));
    nodes[2].kill9();
    take_writes(&nodes[..2]);
    set(&nodes[1], "new");
    nodes[0].kill9();
    fs::rename(nodes[0].data_dir(), dir.path().join("dead")).expect("it is moved");
    fs::rename(nodes[2].data_dir(), nodes[0].data_dir()).expect("it is moved");
    nodes[0].restart();
    take_writes(&nodes[..2]);
    for (key, _) in &keys {
        assert_eq!(patiently(&nodes[1], &args!["GET", key]), Value::bulk("new"), "{key}");
    }
}
