//! Scripts where several nodes share the slots: they may use every key of the node that runs them.

use super::runs::{eval, invalidated, tracker};
use haypile_tests::args;
use haypile_tests::harness::{Options, Server, Value};
use haypile_tests::nodes::registry::etcd_and_three;
use haypile_tests::nodes::{eventually, pk, take_writes};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

const NOT_LOCAL: &str = "ERR Script attempted to access a non local key in a cluster node";

/// Keys whose slots lie in a range, each in another one.
fn keys_in<const COUNT: usize>(slots: std::ops::Range<u32>) -> [String; COUNT] {
    let mut left: Vec<u32> = slots.collect();
    let mut keys = (0..).map(|at| format!("k{at}")).filter(|key| {
        let at = left.iter().position(|slot| *slot == crc32fast::hash(key.as_bytes()) % 1024);
        at.map(|at| left.swap_remove(at)).is_some()
    });
    std::array::from_fn(|_| keys.next().expect("they never end"))
}

fn migrate(from: &Server, slots: &str, to: &Server) {
    assert_eq!(pk(from.address(), &format!("MIGRATESLOT {slots} 127.0.0.1 {}", to.port())), "OK");
}

/// Two nodes with half of the slots each, on several shards and on one.
fn pair() -> [Server; 2] {
    let options =
        |shards| Options::shards(shards).with(&["--instance-mode", "sharding", "--slot-forward", "yes"]);
    let nodes = [3, 1].map(|shards| Server::start(options(shards)));
    assert_eq!(pk(nodes[0].address(), "ADDSLOTS 0-1023"), "OK");
    migrate(&nodes[0], "512-1023", &nodes[1]);
    nodes
}

#[test]
fn in_a_cluster_keys_with_the_tag_of_a_named_one_work_through_every_node() {
    let Some((_dir, _registry, nodes)) = etcd_and_three(&[]) else { return };
    take_writes(&nodes);
    for (node, count) in nodes.iter().zip(1..) {
        let mut client = node.client();
        assert_eq!(eval(&mut client, "return redis.call('incr', '{b}x')", &["{b}y"]), Value::Int(count));
        let found = eval(&mut client, "return redis.call('keys', '{b}*')", &["{b}y"]);
        assert_eq!(found.items(), [Value::bulk("{b}x")]);
        // `take_writes` has written 40 keys on all nodes.
        assert_eq!(eval(&mut client, "return #redis.call('keys', '*')", &["{b}y"]), Value::Int(41));
    }
}

#[test]
fn a_script_uses_all_keys_of_its_node_and_fails_as_a_whole_on_others() {
    const COUNTS: &str =
        "redis.call('incr', KEYS[1]) for _, key in ipairs(ARGV) do redis.pcall('incr', key) end return 1";
    let nodes = pair();
    let halves = [keys_in::<8>(0..512), keys_in(512..1024)];
    let mut client = nodes[0].client();
    for (own, others) in [(&halves[0], &halves[1]), (&halves[1], &halves[0])] {
        let words = |keys: &[String]| keys.iter().map(|key| key.clone().into_bytes()).collect::<Vec<_>>();
        let call = [args!["EVAL", COUNTS, "1"], words(own)].concat();
        assert_eq!(client.must(&call), Value::Int(1));
        let large = [call.clone(), vec![own[0].clone().into_bytes(); 4_200]].concat();
        assert_eq!(client.must(&large), Value::Int(1));
        let done =
            client.must_all(&[args!["MULTI"], call.clone(), args!["DECRBY", own[0], "4200"], args!["EXEC"]]);
        assert_eq!(done[3].items(), [Value::Int(1), Value::Int(3)], "{done:?}");
        assert_eq!(client.must(&[call, words(&others[..1])].concat()).error_text(), NOT_LOCAL);
        for key in own {
            assert_eq!(client.must(&args!["GET", key]), Value::bulk("3"), "{key}");
        }
    }
    for script in ["redis.call('flushall')", "redis.call('dbsize')", "redis.call('swapdb', 0, 1)"] {
        assert_eq!(eval(&mut client, script, &[]).error_text(), NOT_LOCAL);
    }
}

#[test]
fn a_transaction_with_scripts_has_the_rights_of_its_user_on_another_node() {
    let nodes = pair();
    let [mine, secret] = keys_in(512..1024);
    let mut client = nodes[0].client();
    client.ask(&format!("ACL SETUSER ann on nopass +@all ~{mine}"));
    let sha = client.must(&args!["SCRIPT", "LOAD", "return redis.call('incr', ARGV[1])"]).said();
    assert_eq!(client.ask("AUTH ann x"), Value::ok());
    let call = |key| args!["EVALSHA", sha, "1", mine, key];
    let done = client.must_all(&[args!["MULTI"], call(&mine), call(&secret), args!["EXEC"]]);
    assert_eq!(done[3].items()[0], Value::Int(1), "{done:?}");
    assert!(done[3].items()[1].error_text().contains("access"), "{done:?}");
    assert_eq!(nodes[1].client().must(&args!["EXISTS", secret]), Value::Int(0));
}

#[test]
fn a_client_is_told_of_a_change_to_what_a_script_has_read_on_another_node() {
    let nodes = pair();
    let [named, read] = keys_in(512..1024);
    let mut client = tracker(&nodes[0], "");
    assert!(eval(&mut client, &format!("return redis.call('get', '{read}')"), &[&named]).is_nil());
    nodes[1].client().must(&args!["SET", read, "new"]);
    assert_eq!(invalidated(&mut client), read);
}

/// Slots move together, and apart. Each script has counted both of its keys or none.
#[test]
fn scripts_lose_nothing_while_slots_move() {
    const COUNTS: &str = "redis.call('incr', KEYS[1]) return redis.call('incr', ARGV[1])";
    let nodes = pair();
    let ([named, near], [far]) = (keys_in(0..4), keys_in(4..8));
    let stop = AtomicBool::new(false);
    let count = |other: &str| {
        let (mut client, mut count) = (nodes[0].client(), 0);
        while !stop.load(Ordering::Relaxed) {
            let reply = client.must(&args!["EVAL", COUNTS, "1", named, other]);
            if other == near || reply.error_text() != NOT_LOCAL {
                count += 1;
                assert_eq!(reply, Value::Int(count), "{other}");
            }
        }
        count
    };
    let counted = thread::scope(|scope| {
        let counting = [&near, &far].map(|other| scope.spawn(|| count(other)));
        for (from, slots) in [(0, "0-7"), (1, "0-7"), (0, "4-7"), (0, "0-3"), (1, "4-7"), (1, "0-3")] {
            let now = || nodes[0].client().must(&args!["GET", named]);
            let before = now();
            eventually("scripts run", || now() != before || counting.iter().any(|of| of.is_finished()));
            migrate(&nodes[from], slots, &nodes[1 - from]);
        }
        stop.store(true, Ordering::Relaxed);
        counting.map(|counting| counting.join().expect("no script fails"))
    });
    for (key, count) in [(&named, counted[0] + counted[1]), (&near, counted[0]), (&far, counted[1])] {
        assert_eq!(nodes[0].client().must(&args!["GET", key]), Value::bulk(count.to_string()), "{key}");
    }
}
