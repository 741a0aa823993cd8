//! Functions, scripts, users and `notify-keyspace-events` that are set at one node hold at all: at once, after
//! restarts, with each kind of registry, and after an upgrade. No change holds at one node only, and none locks
//! the nodes out.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use haypile_tests::harness::{Client, Options, Server, Value, installed};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::eventually;
use haypile_tests::nodes::registry::{Registry, three};
use haypile_tests::{args, old};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, thread};

/// The last release whose nodes share nothing.
const EARLIER: &str = "01355c2d";

/// A library with one function of the same name.
fn library(name: &str, value: &str) -> String {
    format!("#!lua name={name}\nredis.register_function('{name}', function() return '{value}' end)")
}

fn load(node: &Server, name: &str, value: &str) -> String {
    said(node, &args!["FUNCTION", "LOAD", "REPLACE", library(name, value)])
}

fn said(node: &Server, command: &[Vec<u8>]) -> String {
    node.client().call(command).expect("it answers").said()
}

fn ask(node: &Server, line: &str) -> String {
    node.client().ask(line).said()
}

#[track_caller]
fn all_say(nodes: &[Server], line: &str, expected: &str) {
    for node in nodes {
        let said = ask(node, line);
        assert!(said.starts_with(expected), "{line} at {}: {said}", node.address());
    }
}

fn events(node: &Server) -> String {
    node.client().ask("CONFIG GET notify-keyspace-events").items()[1].said()
}

fn logged_in(node: &Server, login: &str) -> Option<Client> {
    let mut client = node.client();
    (client.ask(&format!("AUTH {login}")) == Value::ok()).then_some(client)
}

fn functions_are_shared(nodes: &[Server]) {
    assert_eq!(load(&nodes[0], "greet", "hello"), "greet");
    all_say(nodes, "FCALL greet 0", "hello");
    assert_eq!(
        said(&nodes[1], &args!["FUNCTION", "LOAD", library("greet", "x")]),
        "ERR Library 'greet' already exists"
    );
    assert_eq!(load(&nodes[1], "greet", "hi"), "greet");
    all_say(nodes, "FCALL greet 1 key", "hi");
    let dump = nodes[2].client().ask("FUNCTION DUMP").bytes().expect("a payload").to_vec();
    for command in ["FUNCTION DELETE greet", "FUNCTION FLUSH"] {
        assert_eq!(ask(&nodes[2], command), "OK");
        all_say(nodes, "FCALL greet 0", "ERR Function not found");
        assert_eq!(said(&nodes[0], &args!["FUNCTION", "RESTORE", dump]), "OK");
        all_say(nodes, "FCALL greet 0", "hi");
    }
    let noise: String =
        (0..60_000u64).map(|n| format!("{:010}", n * 2_654_435_761 % 9_999_999_967)).collect();
    assert!(load(&nodes[0], "large", &noise).contains("a cluster shares at most"));
    all_say(nodes, "FCALL large 0", "ERR Function not found");
}

fn scripts_are_shared(nodes: &[Server]) {
    let loaded = said(&nodes[0], &args!["SCRIPT", "LOAD", b"return 'loaded' -- \xff".to_vec()]);
    all_say(nodes, &format!("EVALSHA {loaded} 0"), "loaded");
    let hash_of = |text: &str| said(&nodes[0], &args!["EVAL", "return redis.sha1hex(ARGV[1])", "0", text]);
    let evaluated = ["return 'a'", "return 'b'", "return 'c'"].map(|text| {
        said(&nodes[0], &args!["EVAL", text, "0"]);
        hash_of(text)
    });
    all_say(nodes, &format!("EVALSHA {} 0", evaluated[0]), "a");
    let exists = format!("SCRIPT EXISTS {} {}", evaluated[1], hash_of("unknown"));
    assert_eq!(nodes[1].client().ask(&exists).items(), [Value::Int(1), Value::Int(0)]);
    let queued = [args!["MULTI"], args!["EVALSHA", evaluated[2], "0"], args!["EXEC"]];
    assert_eq!(nodes[2].client().must_all(&queued)[2].items(), [Value::bulk("c")]);
    assert_eq!(ask(&nodes[1], "SCRIPT FLUSH"), "OK");
    for hash in [&loaded, &evaluated[0]] {
        all_say(nodes, &format!("EVALSHA {hash} 0"), "NOSCRIPT");
    }
    let large = format!("return 1 --{}", "x".repeat(600_000));
    assert!(said(&nodes[0], &args!["SCRIPT", "LOAD", large]).contains("a cluster shares at most"));
}

fn concurrent_changes_end_the_same(nodes: &[Server]) {
    let created: Vec<String> = thread::scope(|scope| {
        let change = |(at, node): (usize, &Server)| {
            for round in 0..4 {
                assert_eq!(load(node, "contested", &format!("{at}-{round}")), "contested");
                assert_eq!(ask(node, &format!("ACL SETUSER many ~{at}-{round}")), "OK");
            }
            said(node, &args!["FUNCTION", "LOAD", library("once", &at.to_string())])
        };
        let threads: Vec<_> =
            nodes.iter().enumerate().map(|node| scope.spawn(move || change(node))).collect();
        threads.into_iter().map(|thread| thread.join().expect("it succeeds")).collect()
    });
    assert_eq!(created.iter().filter(|said| *said == "once").count(), 1, "{created:?}");
    for line in ["FUNCTION DUMP", "ACL LIST"] {
        assert!(nodes.iter().all(|node| node.client().ask(line) == nodes[0].client().ask(line)), "{line}");
    }
    let users = nodes[0].client().ask("ACL LIST");
    let many = users.items().iter().map(Value::said).find(|line| line.starts_with("user many"));
    assert_eq!(many.expect("it is there").matches('~').count(), 4 * nodes.len());
}

/// Leaves the function `greet`, the user `ann` and the events `Ex`. Returns the hash of a loaded script.
fn everything_is_shared(nodes: &[Server]) -> String {
    functions_are_shared(nodes);
    scripts_are_shared(nodes);
    concurrent_changes_end_the_same(nodes);
    let queued = [
        args!["MULTI"],
        args!["SCRIPT", "LOAD", "return 'kept'"],
        args!["CONFIG", "SET", "notify-keyspace-events", "Ex", "timeout", "777"],
        args!["ACL", "SETUSER", "ann", "on", ">swordfish", "~*", "+@read"],
        args!["EXEC"],
    ];
    let replies = nodes[1].client().must_all(&queued).remove(4);
    assert_eq!(replies.items()[1..], [Value::ok(), Value::ok()]);
    let hash = replies.items()[0].said();
    nodes.iter().for_each(|node| has_everything(node, &hash));
    let timeouts = nodes.iter().map(|node| node.client().ask("CONFIG GET timeout").items()[1].said());
    assert_eq!(timeouts.collect::<Vec<_>>(), ["0", "777", "0"], "other parameters are each node's own");
    assert!(
        ask(&nodes[0], "CONFIG SET notify-keyspace-events KA timeout x").starts_with("ERR CONFIG SET failed")
    );
    assert!(nodes.iter().all(|node| events(node) == "xE"));
    hash
}

#[track_caller]
fn has_everything(node: &Server, hash: &str) {
    assert_eq!(ask(node, &format!("EVALSHA {hash} 0")), "kept");
    assert_eq!(ask(node, "FCALL greet 0"), "hi");
    assert_eq!(events(node), "xE");
    assert!(logged_in(node, "ann swordfish").is_some());
}

#[test]
fn nodes_that_restart_or_join_have_the_state_of_the_cluster() {
    let mut cluster = Cluster::three(&[]);
    let hash = everything_is_shared(&cluster.nodes);
    cluster.nodes[2].kill9();
    eventually("the others take changes", || load(&cluster.nodes[0], "later", "yes") == "later");
    assert_eq!(cluster.nodes[1].client().ask("ACL DELUSER many"), Value::Int(1));
    cluster.nodes[2].restart();
    cluster.nodes.push(Server::start(cluster.nodes[0].options.clone()));
    for node in &cluster.nodes[2..] {
        eventually("it has caught up", || ask(node, "FCALL later 0") == "yes");
        has_everything(node, &hash);
        assert!(node.client().ask("ACL GETUSER many").is_nil());
    }
}

#[test]
fn a_node_that_dies_while_it_takes_a_library_does_not_bring_it_back() {
    let mut cluster = Cluster::three(&[]);
    assert_eq!(load(&cluster.nodes[0], "kept", "yes"), "kept");
    // From now on the node gets no further than to the file of the shared state.
    let file = cluster.nodes[2].data_dir().join("shared.json");
    let before = fs::read(&file).unwrap();
    fs::remove_file(&file).and_then(|()| fs::create_dir(&file)).unwrap();
    load(&cluster.nodes[0], "deleted", "no");
    assert_eq!(ask(&cluster.nodes[1], "FCALL deleted 0"), "no");
    cluster.nodes[2].kill9();
    fs::remove_dir(&file).and_then(|()| fs::write(&file, before)).unwrap();
    eventually("the others take changes", || load(&cluster.nodes[0], "later", "yes") == "later");
    assert_eq!(ask(&cluster.nodes[0], "FUNCTION DELETE deleted"), "OK");
    cluster.nodes[2].restart();
    eventually("it has caught up", || ask(&cluster.nodes[2], "FCALL later 0") == "yes");
    all_say(&cluster.nodes, "FCALL kept 0", "yes");
    all_say(&cluster.nodes, "FCALL deleted 0", "ERR Function not found");
}

fn bytes_in(dir: &Path) -> u64 {
    let files = fs::read_dir(dir).expect("it is there");
    files.map(|file| file.and_then(|file| file.metadata()).expect("it is there").len()).sum()
}

#[test]
fn scripts_do_not_fill_the_registry() {
    let dir = tempfile::tempdir().expect("a directory");
    let url = format!("file://{}/shop", dir.path().display());
    let nodes = (0..3).map(|_| Server::start(Options::shards(1).with(&["--cluster", &url]))).collect();
    let cluster = Cluster { nodes, url };
    cluster.await_served();
    everything_is_shared(&cluster.nodes);
    let values = dir.path().join("shop.values");
    let before = bytes_in(&values);
    for number in 0..50 {
        said(&cluster.nodes[0], &args!["EVAL", format!("return {number}"), "0"]);
    }
    assert_eq!(bytes_in(&values), before, "EVAL writes nothing");
    for number in 0..12 {
        let text = format!("return '{number}' --{}", "x".repeat(500_000));
        let hash = said(&cluster.nodes[0], &args!["SCRIPT", "LOAD", text]);
        assert_eq!(ask(&cluster.nodes[1], &format!("EVALSHA {hash} 0")), number.to_string());
    }
    assert!((4 << 20..6 << 20).contains(&bytes_in(&values)), "{}", bytes_in(&values));
    assert!(
        fs::metadata(dir.path().join("shop")).expect("it is there").len() < 100_000,
        "each poll reads this"
    );
    assert_eq!(ask(&cluster.nodes[2], "SCRIPT FLUSH"), "OK");
    assert!(bytes_in(&values) <= before);
}

/// All values in etcd, and what the bulky ones have in Base64.
fn content_of(registry: &Registry) -> String {
    let range = json!({"key": BASE64.encode("/haypile/shop/"), "range_end": BASE64.encode("/haypile/shop0")});
    let decoded = |text: &str| String::from_utf8_lossy(&BASE64.decode(text).unwrap_or_default()).into_owned();
    let answer = registry.ask("kv/range", &range);
    let values = answer["kvs"].as_array().expect("it has entries").iter();
    let values = values.map(|entry| decoded(entry["value"].as_str().unwrap_or_default()));
    values.map(|value| decoded(value.split_once(' ').map_or("", |(_, content)| content)) + &value).collect()
}

fn copy(from: &Path, to: &Path) {
    old::succeeds(Command::new("cp").arg("-a").args([from, to]));
}

#[test]
fn without_the_registry_nothing_changes_and_nothing_is_lost() {
    if !installed("etcd") {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let (mut registry, backup) = (Registry::start(dir.path()), dir.path().join("backup"));
    let mut nodes = three(&registry, &[]);
    registry.stop();
    copy(registry.dir(), &backup);
    registry.restart();
    let hash = everything_is_shared(&nodes);
    let content = content_of(&registry);
    assert!(content.contains("user ann on") && !content.contains("swordfish"), "{content}");
    registry.stop();
    for change in
        ["FUNCTION FLUSH", "SCRIPT FLUSH", "ACL DELUSER ann", "CONFIG SET notify-keyspace-events KA"]
    {
        assert!(ask(&nodes[0], change).starts_with("ERR nothing was changed"), "{change}");
    }
    assert!(said(&nodes[0], &args!["SCRIPT", "LOAD", "return 'new'"]).starts_with("ERR nothing was changed"));
    nodes.iter_mut().for_each(Server::kill9);
    for node in &mut nodes {
        node.restart();
        has_everything(node, &hash);
        assert_eq!(said(node, &args!["SCRIPT", "LOAD", "return 'kept'"]), hash);
        assert_eq!(load(node, "greet", "hi"), "greet");
        assert_eq!(ask(node, "CONFIG SET notify-keyspace-events Ex"), "OK");
    }
    // Another node may have added bob meanwhile.
    assert!(ask(&nodes[0], "ACL DELUSER bob").starts_with("ERR nothing was changed"));
    fs::remove_dir_all(registry.dir()).expect("it is stopped");
    copy(&backup, registry.dir());
    registry.restart();
    eventually("the nodes bring the backup up to date", || content_of(&registry).contains("user ann on"));
    let late = Server::start(registry.options());
    eventually("a new node gets it from there", || ask(&late, "FCALL greet 0") == "hi");
    nodes.iter().chain([&late]).for_each(|node| has_everything(node, &hash));
}

fn serve_all_keys(nodes: &[Server], login: &str) {
    for node in nodes {
        eventually("it reaches the others", || {
            logged_in(node, login).is_some_and(|mut client| client.ask("DBSIZE").int().is_some())
        });
    }
}

#[test]
fn users_are_shared_and_cannot_lock_the_nodes_out() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("users.acl");
    fs::write(&file, "user filed on >first ~* +@all\n").expect("it is writable");
    let mut cluster = Cluster::three(&["--aclfile", file.to_str().expect("text")]);
    let nodes = &mut cluster.nodes;
    let mut filed = logged_in(&nodes[1], "filed first").expect("every node has it");
    fs::write(&file, "user bob on >builder ~* &* +@all -acl\n").expect("it is writable");
    assert_eq!(ask(&nodes[0], "ACL LOAD"), "OK");
    assert!(filed.call(&args!["PING"]).is_err(), "its user is gone");
    let mut bob = logged_in(&nodes[2], "bob builder").expect("every node has it");
    let swap = json!({"Swap": {"unchanged": [], "entries": [["~users", ""]], "lease": null}});
    let request = json!({"cluster": "shop", "ask": {"Change": swap}}).to_string();
    for command in [args!["HAYPILE-REGISTRY", request], args!["HAYPILE-CLUSTER", "SHARED", "\"Users\""]] {
        assert!(bob.call(&command).expect("it answers").error_text().starts_with("NOPERM"));
    }
    for change in ["CONFIG SET requirepass one", "ACL SETUSER default off", "ACL SETUSER default -get"] {
        assert!(ask(&nodes[0], change).contains("masteruser and masterauth"), "{change}");
    }
    all_say(&nodes[..2], "CONFIG SET masterauth one", "OK");
    assert!(ask(&nodes[0], "CONFIG SET requirepass one").contains(&nodes[2].address().to_string()));
    all_say(&nodes[2..], "CONFIG SET masterauth one", "OK");
    assert_eq!(ask(&nodes[0], "CONFIG SET requirepass one"), "OK");
    all_say(nodes, "PING", "NOAUTH");
    serve_all_keys(nodes, "one");
    let as_default = |node: &Server, line: &str| logged_in(node, "one").expect("it is right").ask(line);
    assert_eq!(as_default(&nodes[1], "CONFIG GET requirepass").items()[1].said(), "(redacted)");
    assert_eq!(as_default(&nodes[1], "ACL LOAD"), Value::ok());
    all_say(nodes, "PING", "NOAUTH");
    assert_eq!(as_default(&nodes[1], "ACL SETUSER own on >own ~* &* +@all"), Value::ok());
    assert_eq!(logged_in(&nodes[2], "own own").expect("it is there").ask("ACL DELUSER own"), Value::Int(1));
    nodes[2].kill9();
    nodes[2].options = nodes[2].options.clone().with(&["--masterauth", "one"]);
    nodes[2].restart();
    all_say(nodes, "PING", "NOAUTH");
    serve_all_keys(nodes, "one");
}

/// `program`: None for today's.
fn restart_with(cluster: &mut Cluster, at: usize, program: Option<PathBuf>) {
    cluster.nodes[at].terminate();
    cluster.nodes[at].options.binary = program;
    cluster.nodes[at].restart();
    cluster.await_served();
}

#[test]
#[ignore = "builds an earlier version, which takes minutes"]
fn an_upgrade_keeps_all_functions_and_gives_nobody_rights() {
    let mut cluster =
        Cluster::start(3, &Options { binary: Some(old::program(EARLIER)), ..Options::shards(1) });
    for (at, node) in cluster.nodes.iter().enumerate() {
        load(node, &format!("only{at}"), "here");
        load(node, "clash", &at.to_string());
    }
    restart_with(&mut cluster, 0, None);
    restart_with(&mut cluster, 1, None);
    assert_eq!(load(&cluster.nodes[0], "mixed", "here"), "mixed");
    all_say(&cluster.nodes[1..], "FCALL mixed 0", "ERR Function not found");
    let (said, is_done) = cluster.tool("users share --yes");
    assert!(!is_done && said.contains(&cluster.nodes[2].address().to_string()), "{said}");
    restart_with(&mut cluster, 2, None);
    let nodes = &cluster.nodes;
    for name in ["only0", "only1", "only2", "mixed"] {
        eventually("all have it", || {
            nodes.iter().all(|node| ask(node, &format!("FCALL {name} 0")) == "here")
        });
    }
    eventually("one wins", || {
        nodes.iter().all(|node| ask(node, "FCALL clash 0") == ask(&nodes[0], "FCALL clash 0"))
    });
    let has_saved = |node: &&Server| {
        let mut files = fs::read_dir(node.data_dir()).expect("it is there").flatten();
        files.any(|file| file.file_name().to_string_lossy().starts_with("functions-"))
    };
    assert_eq!(nodes.iter().filter(has_saved).count(), 2);
    assert_eq!(ask(&nodes[0], "ACL SETUSER ann on >a ~* +@all"), "OK");
    assert_eq!(ask(&nodes[1], "ACL SETUSER bob on >b ~* +@read"), "OK");
    assert!(logged_in(&nodes[1], "ann a").is_none());
    let (said, is_done) = cluster.tool("users share --yes");
    assert!(!is_done && said.contains("user ann differs") && said.contains("--from"), "{said}");
    eventually("the nodes take one's users", || {
        cluster.tool(&format!("users share --yes --from {}", nodes[1].address())).1
    });
    assert!(
        nodes.iter().all(|node| logged_in(node, "bob b").is_some() && logged_in(node, "ann a").is_none())
    );
    assert_eq!(ask(&nodes[2], "ACL SETUSER bob off"), "OK");
    assert!(nodes.iter().all(|node| logged_in(node, "bob b").is_none()));
    assert!(cluster.must("users share").contains("already"));
    restart_with(&mut cluster, 2, Some(old::program(EARLIER)));
    assert_eq!(load(&cluster.nodes[2], "meanwhile", "here"), "meanwhile");
    restart_with(&mut cluster, 2, None);
    eventually("a downgrade loses nothing", || {
        cluster.nodes.iter().all(|node| ask(node, "FCALL meanwhile 0") == "here")
    });
}
