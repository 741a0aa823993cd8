//! A Redis Cluster moves into a cluster, and a Redis or Redis Cluster follows it back. Looks for writes that are lost or
//! repeated in failovers and slot migrations of either side, and for data that is overwritten without consent.
//!
//! The sides are also compared before `finish`, whose own comparison would mend what is wrong.

use crate::program::Program;
use crate::redis_nodes::{Load, RedisNodes, TAGS, large_values, tagged};
use haypile_tests::args;
use haypile_tests::harness::{Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::{eventually, patiently};
use haypile_tests::redis_data::today::{self, Detail, assert_same, describe};
use haypile_tests::redis_data::words;
use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// What haypile has and Valkey cannot hold. And Valkey 9.1.0 runs MSETEX at any master, which then crashes if it
/// imports that slot.
const NOT_IN_VALKEY: &[&str] = &["XNACK", "XCFGSET", "MSETEX"];

pub fn single_node() -> Cluster {
    Cluster::start(1, &Options::shards(2).with(&["--cluster-copies", "1"]))
}

pub fn fill(server: &Server, tag: &str, without: &[&str]) {
    let lines = today::values(40, 600).into_iter().chain(large_values());
    let lines = lines.filter(|line| !without.iter().any(|name| line.starts_with(name)));
    let _some_unknown = server.client().must_all(&lines.map(|line| tagged(tag, &line)).collect::<Vec<_>>());
}

fn load_library(server: &Server, result: u32) {
    let code = format!(
        "#!lua name=shop\nredis.register_function{{function_name='f', callback=function() return {result} end, flags={{'no-writes'}}}}"
    );
    assert_eq!(patiently(server, &args!["FUNCTION", "LOAD", "REPLACE", code]).said(), "shop");
}

#[track_caller]
fn must(server: &Server, line: &str) {
    assert_eq!(patiently(server, &words(line)).error_text(), "", "{line}");
}

pub fn until(server: &Server, line: &str, reply: i64) {
    eventually(line, || server.client().ask(line).int() == Some(reply));
}

fn contents(servers: &[&Server], dbs: &[u32]) -> BTreeMap<String, Vec<String>> {
    let all = servers.iter().flat_map(|server| describe(&mut server.client(), dbs, Detail::Travelling));
    all.filter(|(key, _)| !key.starts_with("0 haypile:")).collect()
}

/// Waits until both sides have the same keys, values and expiry times. Returns the number of keys.
#[track_caller]
pub fn become_equal(redis: &[&Server], node: &Server, dbs: &[u32]) -> usize {
    let limit = Instant::now() + Duration::from_secs(40);
    loop {
        let (theirs, ours) = (contents(redis, dbs), contents(&[node], dbs));
        if theirs == ours || Instant::now() > limit {
            return assert_same(&theirs, &ours);
        }
        sleep(Duration::from_millis(100));
    }
}

pub fn masters(redis: &RedisNodes) -> Vec<&Server> {
    redis.masters.iter().map(|node| &redis.nodes[*node]).collect()
}

/// Waits until no comparison is due or running.
pub fn follows(program: &mut Program) {
    program.says("new writes follow");
    eventually("it has caught up", || {
        let text = program.text();
        assert!(program.child.try_wait().expect("it is our child").is_none());
        text.rfind("new writes follow") > text.rfind("may differ")
    });
}

#[track_caller]
pub fn fails(mut program: Program, why: &str) {
    program.says(why);
    assert!(!program.child.wait().expect("it is our child").success());
}

pub fn finish(mut program: Program) {
    program.types("finish");
    eprintln!("{}", program.succeeds());
}

/// Leaves `{b}` and `{c}` with node 2.
fn import_with_faults(redis: &mut RedisNodes, cluster: &Cluster, without: &'static [&str]) {
    let node = &cluster.nodes[0];
    for (master, (tag, _)) in redis.nodes.iter().zip(TAGS) {
        fill(master, tag, &[]);
        load_library(master, 1);
    }
    redis.must(0, "SET {b}kept 1");
    let load = Load::start(redis.nodes[2].address(), without);
    let mut import = Program::start("import", &cluster.url, &["--from", &redis.address(0)]);
    follows(&mut import);
    // The failover takes back writes that are imported already, and the address that was named is gone.
    redis.cut_replica(0);
    redis.must(0, "RENAME {b}kept {b}lost");
    until(node, "EXISTS {b}lost", 1);
    redis.fail_over(0);
    redis.open_slot(TAGS[1].1, 1, 2);
    redis.migrate_keys(TAGS[1].1, 1, 2, 30);
    load.goes_on();
    redis.close_slot(TAGS[1].1, 1, 2);
    redis.migrate_atomically(TAGS[0].1, 3, 2);
    until(node, "EXISTS {b}kept", 1);
    follows(&mut import);
    load.goes_on();
    load.end();
    assert!(become_equal(&masters(redis), node, &[0]) > 100);
    let load = Load::start(redis.nodes[2].address(), without);
    finish(import);
    load.end();
    become_equal(&masters(redis), node, &[0]);
    until(node, "FCALL_RO f 0", 1);
    until(node, "EXISTS haypile:import", 0);
}

/// `{a}` must be with node 2.
fn export_with_faults(redis: &mut RedisNodes, cluster: &mut Cluster, without: &'static [&str]) {
    let load = Load::start(cluster.nodes[0].address(), without);
    let mut export = Program::start("export", &cluster.url, &["--to", &redis.address(2), "--replace"]);
    follows(&mut export);
    load_library(&cluster.nodes[0], 2);
    let other = usize::from(cluster.first_primary() == 0);
    cluster.must(&format!("move 0-99 --yes --to {}", cluster.nodes[other].address()));
    cluster.nodes[2].kill9();
    redis.migrate_atomically(TAGS[2].1, 2, 1);
    export.says("may differ");
    eventually("others have its slots", || cluster.tool("status").1);
    follows(&mut export);
    load.goes_on();
    load.end();
    assert!(become_equal(&masters(redis), &cluster.nodes[0], &[0]) > 100);
    let load = Load::start(cluster.nodes[0].address(), without);
    finish(export);
    load.end();
    become_equal(&masters(redis), &cluster.nodes[0], &[0]);
    masters(redis).into_iter().for_each(|master| until(master, "FCALL_RO f 0", 2));
}

fn there_and_back(options: Option<Options>, without: &'static [&str]) {
    let Some(options) = options else { return };
    let (mut redis, mut cluster) = (RedisNodes::start(options, 3), Cluster::three(&[]));
    import_with_faults(&mut redis, &cluster, without);
    masters(&redis).into_iter().for_each(|master| must(master, "CLIENT UNPAUSE"));
    export_with_faults(&mut redis, &mut cluster, without);
}

#[test]
fn a_redis_cluster_moves_in_and_back_through_failovers_and_reshardings() {
    there_and_back(Options::redis_8(), &[]);
}

#[test]
#[ignore = "slow: make test-long"]
fn a_valkey_cluster_moves_in_and_back_through_failovers_and_reshardings() {
    there_and_back(Options::valkey_9(), NOT_IN_VALKEY);
}

#[test]
fn an_import_follows_masters_that_come_go_and_are_emptied_but_not_one_that_restarts() {
    let Some(options) = Options::redis_8() else { return };
    let (mut redis, cluster, slot) = (RedisNodes::start(options, 0), single_node(), TAGS[0].1);
    let node = &cluster.nodes[0];
    redis.nodes.iter().zip(TAGS).for_each(|(master, (tag, _))| fill(master, tag, &[]));
    let start = || Program::start("import", &cluster.url, &["--from", &redis.address(0)]);
    let mut first = start();
    follows(&mut first);
    let mut import = start();
    fails(first, "haypile:import has changed");
    fails(
        Program::start("export", &cluster.url, &["--to", &redis.address(0), "--replace"]),
        "has not finished",
    );
    let new = redis.add();
    redis.meet();
    import.says(&redis.address(new));
    follows(&mut import);
    redis.must(1, "FLUSHALL");
    until(node, "EXISTS {c}large:list", 0);
    become_equal(&masters(&redis), node, &[0]);
    // No comparison begins while a slot is open, so the streams alone have to get this right.
    redis.open_slot(slot, 0, new);
    import.says("slot 3300 is migrating");
    redis.migrate_keys(slot, 0, new, 100);
    redis.nodes[new].client().must_all(&[args!["ASKING"], words("RPUSH {b}large:list x")]);
    until(node, "LLEN {b}large:list", 201);
    redis.close_slot(slot, 0, new);
    redis.open_slot(slot, new, 0);
    redis.close_slot(slot, new, 0);
    // A master that vanishes before its slots are seen elsewhere counts as lost. Each look ends with the functions.
    for result in [1, 2] {
        load_library(&redis.nodes[0], result);
        until(node, "FCALL_RO f 0", result.into());
    }
    let forget = format!("CLUSTER FORGET {}", redis.id(new));
    redis.nodes[new].kill9();
    masters(&redis).into_iter().for_each(|master| drop(master.client().ask(&forget)));
    follows(&mut import);
    let keys = become_equal(&masters(&redis), node, &[0]);
    redis.nodes[2].kill9();
    redis.nodes[2].restart();
    fails(import, "has been restarted without a failover");
    eventually("it serves", || redis.must(2, "CLUSTER INFO").said().contains("cluster_state:ok"));
    fails(
        Program::start("import", &cluster.url, &["--from", &redis.address(0), "--finish"]),
        "the last copy",
    );
    assert_eq!(contents(&[node], &[0]).len(), keys);
}

#[test]
fn an_import_replays_writes_of_large_values_and_names_what_it_cannot_copy() {
    let Some(options) = Options::redis_8() else { return };
    let (redis, cluster) = (RedisNodes::start(options, 0), single_node());
    let (node, from) = (&cluster.nodes[0], redis.address(0));
    fill(&redis.nodes[0], "b", &[]);
    redis.must(1, "ARSET c 0 x");
    must(node, "SET other 1");
    fails(Program::start("import", &cluster.url, &["--from", &from]), "has keys, such as \"other\"");
    fails(Program::start("import", &cluster.url, &["--from", &from, "--replace"]), "key \"c\" of type array");
    assert_eq!(node.client().ask("GETDEL other"), Value::bulk("1"), "a failed import has dropped it");
    fails(Program::start("import", &cluster.url, &["--from", &from]), "key \"c\" of type array");
    load_library(&redis.nodes[0], 1);
    load_library(&redis.nodes[1], 2);
    let mut import = Program::start("import", &cluster.url, &["--from", &from, "--skip-unsupported"]);
    import.says("different code for the library shop");
    load_library(&redis.nodes[0], 2);
    follows(&mut import);
    // After LMOVE the list is read again, but only when APPEND has been replayed. By then it has pushes that the stream
    // has yet to bring, and which must not be repeated.
    let (mut client, push) = (redis.nodes[0].client(), words("RPUSH {b}large:list x"));
    must(node, "CLIENT PAUSE 60000 WRITE");
    let lines = ["MULTI", "LMOVE kinds:list large:list LEFT LEFT", "APPEND large:string x", "EXEC"];
    client.must_all(&lines.map(|line| tagged("b", line)));
    for _ in 0..100 {
        client.must(&push);
        sleep(Duration::from_millis(10));
    }
    must(node, "CLIENT UNPAUSE");
    client.ask("SET {b}last 1");
    until(node, "EXISTS {b}last", 1);
    become_equal(&masters(&redis), node, &[0]);
    client.ask("ACL SETUSER default -dump");
    client.must(&push);
    until(node, "LLEN {b}large:list", 302);
    assert_eq!(client.ask("WAIT 1 1200").int(), Some(0), "the import is no replica to rely on");
}

#[test]
fn replace_empties_other_tables_only_at_the_start() {
    let Some(options) = Options::redis_8() else { return };
    let (redis, cluster) = (RedisNodes::start(options, 0), single_node());
    let in_table =
        |line: &str| cluster.nodes[0].client().must_all(&[args!["SELECT", "1"], words(line)]).remove(1);
    eventually("the table is added", || in_table("SET old 1") == Value::ok());
    redis.must(0, "SET b 1");
    let mut import = Program::start("import", &cluster.url, &["--from", &redis.address(0), "--replace"]);
    follows(&mut import);
    assert_eq!(in_table("SET new 1"), Value::ok());
    finish(import);
    assert_eq!(in_table("KEYS *").items(), [Value::bulk("new")]);
}

#[test]
fn an_export_mends_what_a_failover_of_the_redis_cluster_loses_and_refuses_a_second_database() {
    let Some(options) = Options::redis_8() else { return };
    let (mut redis, cluster) = (RedisNodes::start(options, 1), single_node());
    let (node, to) = (&cluster.nodes[0], redis.address(1));
    fill(node, "b", &[]);
    let mut export = Program::start("export", &cluster.url, &["--to", &to]);
    follows(&mut export);
    redis.cut_replica(0);
    must(node, "RENAME {b}large:list {b}new");
    until(&redis.nodes[0], "EXISTS {b}new", 1);
    redis.fail_over(0);
    become_equal(&masters(&redis), node, &[0]);
    redis.open_slot(TAGS[1].1, 1, 2);
    must(node, "SET c 1");
    until(&redis.nodes[2], "CLUSTER COUNTKEYSINSLOT 7365", 1);
    redis.close_slot(TAGS[1].1, 1, 2);
    must(node, "MOVE c 3");
    fails(export, "does not take key \"c\" of database 3");
    fails(Program::start("export", &cluster.url, &["--to", &to, "--replace"]), "has keys in database 3");
}

#[test]
fn a_single_server_follows_all_tables_and_is_overwritten_only_with_consent() {
    let Some(options) = Options::valkey_9() else { return };
    let (valkey, cluster) = (Server::start(options), single_node());
    let (node, to) = (&cluster.nodes[0], valkey.address().to_string());
    let start = |more: &[&str]| Program::start("export", &cluster.url, &[&["--to", &to], more].concat());
    fill(node, "b", NOT_IN_VALKEY);
    load_library(&valkey, 1);
    fails(start(&[]), "the library shop");
    valkey.client().must_all(&[words("SELECT 5"), words("SET old 1")]);
    fails(start(&[]), "\"old\" in database 5");
    let mut export = start(&["--replace"]);
    follows(&mut export);
    fails(Program::start("import", &cluster.url, &["--from", &to, "--replace"]), "has not finished");
    assert!(!cluster.must("table list").contains("table5"), "an export adds no table");
    must(node, "COPY {b}large:hash copy DB 3");
    become_equal(&[&valkey], node, &[0, 3, 5]);
    export.kill9();
    must(node, "DEL {b}large:list");
    fails(start(&[]), "--replace drops them");
    let mut export = start(&["--replace"]);
    follows(&mut export);
    // Large values follow without being copied again.
    must(&valkey, "ACL SETUSER default -restore");
    for line in [
        "HINCRBY large:hash n 1",
        "SPOP large:set",
        "ZPOPMIN large:sorted",
        "ZADD large:sorted 7 x",
        "EXPIRE large:set 900",
    ] {
        node.client().must(&tagged("b", line));
    }
    become_equal(&[&valkey], node, &[0, 3]);
    // The only field expires on the way.
    must(&valkey, "ACL SETUSER default +restore");
    must(&valkey, "CLIENT PAUSE 600 WRITE");
    must(node, "HSETEX brief PX 300 FIELDS 1 f v");
    must(&valkey, "DEL nothing");
    must(node, "FLUSHDB");
    assert_eq!(become_equal(&[&valkey], node, &[0, 3]), 1);
    fill(node, "b", &[]);
    fails(export, "key \"{b}jobs:large\" needs a newer server");
}

#[test]
fn a_single_redis_brings_its_functions_and_must_be_unpaused_and_large_enough_to_follow() {
    let Some(options) = Options::redis_8() else { return };
    let (redis, cluster) = (Server::start(options.with(&["--repl-diskless-sync-delay", "0"])), single_node());
    let (node, address) = (&cluster.nodes[0], redis.address().to_string());
    load_library(&redis, 7);
    Program::start("import", &cluster.url, &["--from", &address, "--finish"]).succeeds();
    assert_eq!(node.client().ask("FCALL_RO f 0"), Value::Int(7));
    fails(Program::start("export", &cluster.url, &["--to", &address]), "send CLIENT UNPAUSE");
    must(&redis, "CLIENT UNPAUSE");
    let export = Program::start("export", &cluster.url, &["--to", &address]);
    must(node, "SET key value EX 900");
    until(&redis, "EXISTS key", 1);
    must(&redis, "CONFIG SET maxmemory-policy volatile-lru maxmemory 1");
    fails(export, "evicts keys");
}

fn single_redis() -> Option<Server> {
    Some(Server::start(Options::redis_8()?.with(&["--repl-diskless-sync-delay", "0"])))
}

#[test]
fn a_finished_export_is_not_repeated_while_the_cluster_is_paused() {
    let Some(redis) = single_redis() else { return };
    let (cluster, to) = (single_node(), redis.address().to_string());
    let start = || Program::start("export", &cluster.url, &["--to", &to, "--replace", "--finish"]);
    start().succeeds();
    must(&redis, "SET live 1");
    fails(start(), "A repeat would undo");
    until(&redis, "EXISTS live", 1);
    must(&cluster.nodes[0], "CLIENT UNPAUSE");
    start().succeeds();
}

#[test]
fn an_import_keeps_the_keys_of_a_lost_master_and_is_not_repeated_after_its_end() {
    let Some(options) = Options::redis_8() else { return };
    let (mut redis, cluster) = (RedisNodes::start(options, 0), single_node());
    let (node, from) = (&cluster.nodes[0], redis.address(0));
    let start = |more: &[&str]| Program::start("import", &cluster.url, &[&["--from", &from], more].concat());
    redis.must(2, "SET a 1");
    let mut import = start(&[]);
    follows(&mut import);
    let forget = format!("CLUSTER FORGET {}", redis.id(2));
    redis.nodes[2].kill9();
    redis.nodes[..2].iter().for_each(|master| drop(master.client().ask(&forget)));
    redis.must(0, "CLUSTER ADDSLOTSRANGE 10923 16383");
    import.types("finish");
    fails(import, "no replica of it has taken its slots");
    for master in 0..2 {
        eventually("it serves", || redis.must(master, "CLUSTER INFO").said().contains("cluster_state:ok"));
    }
    fails(start(&["--finish"]), "the last copy");
    until(node, "EXISTS a", 1);
    start(&["--replace", "--finish"]).succeeds();
    until(node, "EXISTS a", 0);
    fails(start(&["--replace", "--finish"]), "A repeat would undo");
}

#[test]
fn an_export_follows_moved_slots_but_keeps_the_keys_of_those_that_begin_empty() {
    let Some(redis) = single_redis() else { return };
    let mut cluster = Cluster::three(&["--cluster-copies", "1"]);
    (0..100).for_each(|key| must(&cluster.nodes[0], &format!("SET {key} 1")));
    let mut export = Program::start("export", &cluster.url, &["--to", &redis.address().to_string()]);
    follows(&mut export);
    let lost = (cluster.first_primary() + 1) % 3;
    cluster.must(&format!("move 0-99 --yes --to {}", cluster.nodes[lost].address()));
    for result in [1, 2] {
        load_library(&cluster.nodes[0], result);
        until(&redis, "FCALL_RO f 0", result.into());
    }
    cluster.nodes[lost].kill9();
    export.types("finish");
    eventually("the slots begin empty", || {
        cluster.tool("elect --accept-loss --begin-empty --yes").1 && cluster.primary_slots(lost).is_empty()
    });
    fails(export, "no replica of it has taken its slots");
    assert_eq!(contents(&[&redis], &[0]).len(), 100);
}

#[test]
fn single_servers_move_with_warnings_about_the_functions_that_cannot() {
    let (Some(one), Some(other)) = (single_redis(), single_redis()) else { return };
    let (cluster, from) = (single_node(), [&one, &other].map(|redis| redis.address().to_string()));
    let says_twice = |more: &[&str], what: &str, result| {
        let arguments = [&["--from", &from[0], "--from", &from[1], "--finish"], more].concat();
        let text = Program::start("import", &cluster.url, &arguments).succeeds();
        assert_eq!(text.matches(what).count(), 2, "{text}");
        assert_eq!(cluster.nodes[0].client().ask("FCALL_RO f 0"), Value::Int(result));
        [&one, &other].into_iter().for_each(|redis| must(redis, "CLIENT UNPAUSE"));
    };
    load_library(&cluster.nodes[0], 3);
    load_library(&one, 1);
    says_twice(&[], "the library shop: the cluster has other code", 3);
    load_library(&other, 2);
    says_twice(&["--replace"], "the library shop: the old servers have different code", 3);
    must(&other, "ACL SETUSER default -function");
    says_twice(&["--replace"], "NOPERM", 1);
    let comment: String = (0..700_000).map(|_| fastrand::alphanumeric()).collect();
    let code = format!("#!lua name=large\nredis.register_function('g', function() end) --{comment}");
    one.client().must(&args!["FUNCTION", "LOAD", code]);
    says_twice(&[], "a cluster shares at most", 1);
}

#[test]
fn an_export_names_all_that_it_deletes_and_ends_at_a_missing_permission() {
    let Some(redis) = single_redis() else { return };
    let (cluster, to) = (single_node(), redis.address().to_string());
    let start = |more: &[&str]| Program::start("export", &cluster.url, &[&["--to", &to], more].concat());
    redis.client().must_all(&["SET a 1", "SELECT 1", "SET b 1"].map(words));
    load_library(&redis, 1);
    fails(start(&[]), "in database 0, and keys, such as \"b\" in database 1, and the library shop");
    must(&cluster.nodes[0], "SET own 1");
    must(&redis, "ACL SETUSER default -restore");
    fails(start(&["--replace", "--finish"]), "NOPERM");
    must(&redis, "ACL SETUSER default +restore");
    let mut export = start(&["--replace"]);
    follows(&mut export);
    must(&redis, "MSET own 2 foreign 1");
    export.types("finish");
    assert!(export.succeeds().contains("2 keys have differed"));
}

#[test]
fn an_import_keeps_its_keys_when_a_replica_without_a_copy_takes_over() {
    let Some(options) = Options::redis_8() else { return };
    let (mut redis, cluster) = (RedisNodes::start(options, 0), single_node());
    let empty = redis.add();
    redis.meet();
    redis.must(empty, "CONFIG SET masterauth wrong");
    redis.must(empty, &format!("CLUSTER REPLICATE {}", redis.id(2)));
    for master in masters(&redis) {
        eventually("it knows the replica", || {
            master.client().ask("CLUSTER NODES").said().contains(" slave ")
        });
    }
    redis.must(2, "SET a 1");
    let mut import = Program::start("import", &cluster.url, &["--from", &redis.address(0)]);
    follows(&mut import);
    redis.must(empty, "CLUSTER FAILOVER TAKEOVER");
    fails(import, "a replica without a copy has taken over");
    until(&cluster.nodes[0], "EXISTS a", 1);
}

#[test]
fn a_repeated_import_drops_no_library_without_consent() {
    let Some(options) = Options::redis_8() else { return };
    let (redis, cluster) = (RedisNodes::start(options, 0), single_node());
    let start = || Program::start("import", &cluster.url, &["--from", &redis.address(0)]);
    let mut import = start();
    follows(&mut import);
    import.kill9();
    load_library(&cluster.nodes[0], 1);
    fails(start(), "has the library shop");
    until(&cluster.nodes[0], "FCALL_RO f 0", 1);
}

#[test]
fn a_migration_ends_at_a_value_that_is_too_long_for_its_target() {
    let (Some(options), Some(single)) = (Options::redis_8(), single_redis()) else { return };
    let (redis, cluster) = (RedisNodes::start(options, 0), single_node());
    let (node, address) = (&cluster.nodes[0], single.address().to_string());
    // The first fits into the sockets' buffers, and the second does not.
    for bytes in [1_100_000, 20_000_000] {
        let mut value = vec![0; bytes];
        fastrand::Rng::new().fill(&mut value);
        let set = args!["SET", "b", value];
        must(node, "CONFIG SET proto-max-bulk-len 1mb");
        must(&single, "CONFIG SET proto-max-bulk-len 512mb");
        must(&single, "DEL haypile:export");
        for source in [&redis.nodes[0], &single] {
            source.client().must(&set);
            let from = ["--from", &source.address().to_string(), "--replace"];
            fails(Program::start("import", &cluster.url, &from), "does not take key \"b\"");
        }
        must(node, "CONFIG SET proto-max-bulk-len 512mb");
        must(node, "FLUSHALL");
        must(&single, "FLUSHALL");
        must(&single, "CONFIG SET proto-max-bulk-len 1mb");
        node.client().must(&set);
        fails(Program::start("export", &cluster.url, &["--to", &address]), "does not take key \"b\"");
    }
}

#[test]
fn an_import_from_a_redis_cluster_leaves_alone_a_table_that_others_begin_to_use() {
    let Some(options) = Options::redis_8() else { return };
    let (redis, cluster) = (RedisNodes::start(options, 0), single_node());
    let mut import = Program::start("import", &cluster.url, &["--from", &redis.address(0)]);
    follows(&mut import);
    let mut other = cluster.nodes[0].client();
    assert_eq!(other.ask("SELECT 1"), Value::ok());
    assert_eq!(other.ask("SET order 1"), Value::ok());
    finish(import);
    assert_eq!(other.ask("GET order"), Value::bulk("1"));
}

#[test]
fn a_repeated_import_keeps_the_keys_at_which_it_has_ended() {
    let Some(options) = Options::valkey_9() else { return };
    let (valkey, cluster) =
        (RedisNodes::start(options.with(&["--cluster-databases", "8"]), 0), single_node());
    let start = || Program::start("import", &cluster.url, &["--from", &valkey.address(0)]);
    let mut import = start();
    follows(&mut import);
    let mut other = cluster.nodes[0].client();
    other.must_all(&["SELECT 5", "SET order 1"].map(words));
    assert_eq!(
        valkey.nodes[0].client().must_all(&["SELECT 5", "SET b 1"].map(words)),
        [Value::ok(), Value::ok()]
    );
    fails(import, "has begun to use database 5");
    fails(start(), "\"order\" in database 5");
    assert_eq!(other.ask("GET order"), Value::bulk("1"));
}

#[test]
fn an_export_replaces_nothing_in_a_redis_that_lacks_a_module() {
    let (redis, cluster) = (Server::start(Options::redis()), single_node());
    redis.client().ask("SET old 1");
    let mut client = cluster.nodes[0].client();
    client.must_all(&[args!["SET", "old", "2"], args!["JSON.SET", "document", "$", "1"]]);
    let options = ["--to", &redis.address().to_string(), "--replace"];
    fails(Program::start("export", &cluster.url, &options), "Nothing was dropped");
    assert_eq!(
        [redis.client().ask("GET old"), redis.client().ask("DBSIZE")],
        [Value::bulk("1"), Value::Int(1)]
    );
    client.ask("DEL document");
    finish(Program::start("export", &cluster.url, &options));
    assert_eq!(redis.client().ask("GET old"), Value::bulk("2"));
}
