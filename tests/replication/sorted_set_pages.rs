//! Sorted sets in pages that differ from Redis's on a node, its replicas, or after a crash; and pages that are written
//! although a release without them may need the data.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::{assert_same, eventually, info, is_up, replicate, restart_as_configured};
use haypile_tests::old::succeeds;
use std::process::Command;

const KEYS: [&str; 4] = ["a", "b", "c", "d"];

/// One command, or a few with `;` between them. Key `d` outgrows its pages now and then.
fn draw(random: &mut fastrand::Rng) -> String {
    let (key, other) = (KEYS[random.usize(..4)], KEYS[random.usize(..4)]);
    let names = if key == "d" { 1600 } else { 700 };
    let (member, rank, count) =
        (format!("m{}", random.u32(..names)), random.i32(-600..600), random.i32(1..120));
    let (score, end) = (random.i32(..).rem_euclid(90), rank + count);
    let higher = score + count / 10;
    match random.u8(..64) {
        0..12 => format!("ZADD {key} {score} {member}"),
        12..20 => (0..3 * count).fold(format!("ZADD {key} CH"), |line, _| {
            format!("{line} {} m{}", random.u8(..90), random.u32(..names))
        }),
        20..26 => format!("ZINCRBY {key} 1 {member};ZINCRBY {key} -1 {member};ZADD {key} {score} m1"),
        26..32 => format!("ZREM {key} {member} m1;ZADD {key} {score} m1"),
        32 => format!("ZPOPMIN {key} {count};ZPOPMAX {key}"),
        33 => format!("ZREMRANGEBYRANK {key} {rank} {end}"),
        34 => format!("ZREMRANGEBYSCORE {key} ({score} {higher}"),
        35 => format!("ZRANGESTORE {other} {key} 0 {}", 5 * count),
        36 => format!("MULTI;ZADD {key} 1 {member};COPY {key} {other} REPLACE;ZREM {other} {member};EXEC"),
        37 => format!("MULTI;ZPOPMIN {key} 60;RENAME {key} e;ZADD e 0 {member};RENAME e {key};EXEC"),
        38 => format!("EXPIREAT {key} 4000000000;PERSIST {other}"),
        39 => format!("ZINTERCARD 2 {key} {other};ZDIFF 2 {key} {other}"),
        40..46 => format!("ZRANK {key} {member};ZSCORE {key} {member};ZCOUNT {key} {score} ({higher}"),
        46..52 => format!("ZRANGE {key} {rank} {end} WITHSCORES;ZRANGE {key} {rank} {end} REV"),
        52..58 => format!("ZRANGE {key} {score} {higher} BYSCORE LIMIT {} {count}", count % 50),
        _ => format!("ZRANGE {key} {higher} ({score} BYSCORE REV LIMIT {} {count}", count % 7),
    }
}

fn state(server: &Server) -> Vec<Value> {
    let reads = KEYS.map(|key| [args!["ZRANGE", key, "0", "-1", "WITHSCORES"], args!["EXPIRETIME", key]]);
    server.client().must_all(reads.as_flattened())
}

fn configure(server: &Server, setting: &str) {
    assert_eq!(server.client().ask(&format!("CONFIG SET sorted-set-pages {setting}")), Value::ok());
}

#[test]
fn sets_are_as_in_redis_with_pages_and_without() {
    let [mut node, replica, late_replica, redis_replica, redis] =
        [Options::shards(2), Options::shards(3), Options::shards(1), Options::redis(), Options::redis()]
            .map(Server::start);
    replicate(&replica, &node);
    assert_eq!(redis_replica.client().ask(&format!("REPLICAOF 127.0.0.1 {}", node.port())), Value::ok());
    let mut random = fastrand::Rng::with_seed(23);
    for round in 0..60 {
        configure(&node, if (20..35).contains(&round) { "no" } else { "auto" });
        let lines = (0..80).map(|_| draw(&mut random)).collect::<Vec<_>>().join(";");
        let commands: Vec<Vec<_>> =
            lines.split(';').map(|line| line.split(' ').map(Vec::from).collect()).collect();
        let [ours, theirs] = [&node, &redis].map(|server| server.client().must_all(&commands));
        for ((ours, theirs), line) in ours.iter().zip(&theirs).zip(lines.split(';')) {
            assert_eq!(ours, theirs, "round {round}: {line:.80}");
        }
        for key in KEYS {
            let ask = |line: String| node.client().ask(&line);
            let sorted = |reply: &Value| {
                let mut pairs: Vec<_> = reply.items().chunks(2).map(|pair| format!("{pair:?}")).collect();
                pairs.sort();
                pairs
            };
            let all = sorted(&ask(format!("ZRANGE {key} 0 -1 WITHSCORES")));
            assert_eq!(sorted(&ask(format!("ZSCAN {key} 0 COUNT 2000")).items()[1]), all);
        }
        let expected = state(&redis);
        for (name, server) in [("node", &node), ("replica", &replica), ("Redis replica", &redis_replica)] {
            eventually(&format!("the {name} is right in round {round}"), || state(server) == expected);
        }
        match round {
            10 | 45 => node.end(),
            15 | 50 => node.kill9(),
            _ => continue,
        }
        node.restart();
        eventually("it has recovered", || state(&node) == expected);
    }
    replicate(&late_replica, &node);
    assert_same(&late_replica, &node);
}

/// Pages take a third of the space.
fn has_pages(server: &Server) -> bool {
    server.client().ask("MEMORY USAGE z").int().expect("it exists") < 500 * 20
}

fn writes_pages(server: &Server) -> bool {
    let add = (0..500).fold("ZADD z".to_owned(), |line, at| format!("{line} {at} m{at}"));
    assert_eq!(["DEL z", &add].map(|line| server.client().ask(line))[1], Value::Int(500));
    assert_eq!(info(server, "sorted_set_pages") == "1", has_pages(server));
    has_pages(server)
}

/// Greets a node as a replica that knows no pages.
fn follow_as_earlier_release(client: &mut Client) -> Value {
    let refusal = client.ask("HAYPILE-FOLLOW none 1").error_text();
    let version = refusal.split(' ').find(|word| word.parse::<u32>().is_ok()).expect("it names its version");
    client.must(&args!["HAYPILE-FOLLOW", version, "1", "", "together", "news"])
}

#[test]
fn a_node_that_has_had_pages_refuses_replicas_of_earlier_releases() {
    let [node, replica] = [Options::shards(2), Options::shards(1)].map(Server::start);
    assert!(writes_pages(&node));
    replicate(&replica, &node);
    assert_same(&replica, &node);
    for mut server in [replica, node] {
        for stop in [Server::kill9, Server::end, Server::end] {
            assert!(follow_as_earlier_release(&mut server.client()).error_text().contains("in pages"));
            assert_eq!(info(&server, "sorted_set_pages"), "1");
            stop(&mut server);
            server.restart();
        }
    }
}

#[test]
fn no_pages_are_written_once_a_replica_of_an_earlier_release_has_come() {
    let mut node = Server::start(Options::shards(1));
    assert_eq!(info(&node, "sorted_set_pages"), "1");
    let mut earlier = node.client();
    assert_eq!(follow_as_earlier_release(&mut earlier), Value::ok());
    eventually("it is noticed", || !node.data_dir().join("sorted-set-pages").exists());
    configure(&node, "yes");
    assert!(!writes_pages(&node));
    drop(earlier);
    eventually("the operator's word counts", || info(&node, "sorted_set_pages") == "1");
    assert!(writes_pages(&node));
    node.kill9();
    node.restart();
    for (setting, keeps) in [("auto", true), ("no", false)] {
        configure(&node, setting);
        assert_eq!(node.client().ask(&format!("ZADD z 1 {setting}")), Value::Int(1));
        assert_eq!(has_pages(&node), keeps);
    }
    configure(&node, "auto");
    assert!(!writes_pages(&node), "the replica may come back");
}

#[test]
fn a_promoted_replica_writes_pages_only_if_its_primary_did() {
    for (setting, writes) in [("auto", true), ("no", false)] {
        let [primary, mut replica] = [Options::shards(1), Options::shards(1)].map(Server::start);
        configure(&primary, setting);
        replicate(&replica, &primary);
        eventually("the link is up", || is_up(&replica));
        replica.end();
        restart_as_configured(&mut replica);
        assert_eq!(writes_pages(&replica), writes);
    }
}

#[test]
fn a_replica_goes_on_with_pages_if_its_primary_refuses_info() {
    let [primary, replica] = [Options::shards(1), Options::shards(1)].map(Server::start);
    assert_eq!(primary.client().ask("ACL SETUSER copier on >secret ~* &* +@all -info"), Value::ok());
    assert_eq!(replica.client().ask("CONFIG SET masteruser copier masterauth secret"), Value::ok());
    replicate(&replica, &primary);
    eventually("the link is up", || is_up(&replica));
    assert_eq!(info(&replica, "sorted_set_pages"), "1");
}

#[test]
fn a_new_member_reads_no_page_and_a_new_score_only_one() {
    let mut node = Server::start(Options::shards(1).with(&["--direct-reads", "yes"]));
    // So long that the pages are in several blocks. A start reads the first.
    let add = (0..500).fold("ZADD z".to_owned(), |line, at| format!("{line} {at} {at:050}"));
    assert_eq!(node.client().ask(&add), Value::Int(500));
    node.terminate();
    node.restart();
    let mut client = node.client();
    assert_eq!(client.ask("ZCARD z"), Value::Int(500));
    for (line, reads) in [("ZADD z 160 new".to_owned(), 0), (format!("ZADD z CH 330 {:050}", 499), 1)] {
        let before = client.info("cold_reads");
        assert_eq!(client.ask(&line), Value::Int(1));
        assert_eq!(client.info("cold_reads") - before, reads, "{line}");
    }
    assert_eq!(client.ask("ZRANK z new"), Value::Int(161));
}

#[test]
fn a_restored_node_goes_on_with_pages() {
    let (node, dir) = (Server::start(Options::shards(1)), tempfile::tempdir().expect("it is writable"));
    assert!(writes_pages(&node));
    assert_eq!(node.client().ask("SAVE"), Value::ok());
    let backup = std::fs::read_dir(node.data_dir().join("dump"))
        .expect("it is there")
        .flatten()
        .find(|entry| entry.path().is_dir());
    succeeds(
        Command::new(haypile_binary()).arg("restore").arg(backup.expect("it is made").path()).arg(dir.path()),
    );
    let restored = Server::start_on(dir.path(), Options::shards(1));
    assert!(has_pages(&restored) && writes_pages(&restored));
}

#[test]
fn a_cluster_writes_pages_only_while_all_members_agree() {
    let cluster = Cluster::three(&[]);
    for (setting, field) in [("auto", "1"), ("no", "0"), ("yes", "1")] {
        configure(&cluster.nodes[2], setting);
        eventually("all know it", || {
            cluster.nodes.iter().all(|node| info(node, "sorted_set_pages") == field)
        });
        assert_eq!(writes_pages(&cluster.nodes[0]), field == "1");
    }
}

#[test]
fn a_former_primary_takes_back_its_changes_of_pages_also_in_its_log() {
    let [mut former, next] = [Options::shards(1), Options::shards(1)].map(Server::start);
    replicate(&next, &former);
    eventually("the link is up", || is_up(&next));
    assert!(writes_pages(&former));
    assert_same(&next, &former);
    assert_eq!(next.client().ask("REPLICAOF NO ONE"), Value::ok());
    // A member that is added alone is pending in the row.
    assert_eq!(former.client().ask("ZADD z 7 gone 7 too"), Value::Int(2));
    assert_eq!(former.client().ask("ZADD z 7 lost"), Value::Int(1));
    assert_eq!(next.client().ask("ZADD z 7 kept"), Value::Int(1));
    assert_eq!(next.client().ask("ZPOPMAX z 60").items().len(), 120);
    replicate(&former, &next);
    eventually("it has rewound", || info(&former, "rewound_keys") == "1");
    assert_same(&former, &next);
    former.end();
    let log = succeeds(Command::new(haypile_binary()).arg("binlog").arg(former.data_dir()));
    let lines: Vec<serde_json::Value> = log.lines().flat_map(serde_json::from_str).collect();
    let operations = lines.iter().flat_map(|line| line["operations"].as_array()).flatten();
    let both = ["put_element", "delete_element"];
    for (member, expected) in [(b"gone", &both[..]), (b"lost", &both), (b"kept", &both[..1])] {
        let sub = format!("02c01c000000000000{:08x}", u32::from_be_bytes(*member));
        let of_member = operations.clone().filter(|of| of["element_hex"] == sub);
        assert_eq!(of_member.map(|of| &of["op"]).collect::<Vec<_>>(), expected, "{sub}");
    }
}
