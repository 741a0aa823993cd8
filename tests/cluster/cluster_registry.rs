//! What a cluster does when etcd is gone, full or behind, and when nodes or entries are there that do not belong to it:
//! clients go on, and the log or `haypile cluster status` says what is wrong.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use haypile_tests::certificates::Certificates;
use haypile_tests::harness::{Options, Server, Value, free_address, haypile_binary, installed};
use haypile_tests::nodes::network::Network;
use haypile_tests::nodes::registry::{Registry, etcd_and_three, three};
use haypile_tests::nodes::{eventually, pk, take_writes};
use haypile_tests::{args, certificates};
use serde_json::json;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

fn says(nodes: &[Server], text: &str) {
    eventually(text, || nodes.iter().any(|node| node.log_tail().contains(text)));
}

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").arg(from).arg(to).status().expect("it runs");
    assert!(copied.success());
}

#[test]
fn a_registry_from_an_old_backup_gets_the_newest_map() {
    let Some((dir, mut registry, mut nodes)) = etcd_and_three(&[]) else { return };
    take_writes(&nodes);
    registry.stop();
    let backup = dir.path().join("backup");
    copy(registry.dir(), &backup);
    registry.restart();
    // What the backup does not know: another node has the slots of this one.
    nodes[0].kill9();
    take_writes(&nodes[1..]);
    let map = registry.entry("map/0");
    registry.stop();
    std::fs::remove_dir_all(registry.dir()).expect("it is there");
    copy(&backup, registry.dir());
    registry.restart();
    says(&nodes, "older than this node's");
    eventually("the map is back", || registry.entry("map/0") == map);
    nodes[0].restart();
    take_writes(&nodes);
    // Elections go on from there.
    nodes[1].kill9();
    take_writes(&nodes[2..]);
}

#[test]
fn a_full_or_compacted_registry_stops_no_client() {
    if !installed("etcd") {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let mut registry = Registry::start_with(dir.path(), &["--quota-backend-bytes", "1000000"]);
    let mut nodes = three(&registry, &[]);
    let revision = registry.ask("kv/range", &json!({"key": "YQ=="}))["header"]["revision"].clone();
    registry.ask("kv/compaction", &json!({"revision": revision, "physical": true}));
    take_writes(&nodes);
    let value = "x".repeat(100_000);
    let is_full = |_| {
        let said = registry.ask("kv/put", &json!({"key": "YQ==", "value": value}));
        said["error"].as_str().is_some_and(|error| error.contains("database space exceeded"))
    };
    assert!((0..100).any(is_full));
    take_writes(&nodes);
    // Now a client wants to write to it.
    nodes[0].kill9();
    says(&nodes[1..], "database space exceeded");
    // A start needs no room there.
    nodes[0].restart();
    take_writes(&nodes);
    registry.stop();
    registry.restart();
    let mut alarm = registry.ask("maintenance/alarm", &json!({"action": "GET"}))["alarms"][0].clone();
    alarm["action"] = json!("DEACTIVATE");
    registry.ask("maintenance/alarm", &alarm);
    nodes[0].kill9();
    take_writes(&nodes[1..]);
}

#[test]
#[ignore = "slow: make test-long"]
fn a_slow_registry_is_enough() {
    if !installed("etcd") {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let registry = Registry::start(dir.path());
    let network = Network::default();
    let slow = network.slow(registry.address, Duration::from_millis(300));
    let options = Options::shards(1).with(&["--cluster", &format!("etcd://{slow}/shop")]);
    let mut nodes: Vec<Server> = (0..3).map(|_| Server::start(options.clone())).collect();
    take_writes(&nodes);
    nodes[0].kill9();
    take_writes(&nodes[1..]);
}

/// While the registry takes its time, only those slots wait that change hands.
#[test]
#[ignore = "slow: make test-long"]
fn a_slow_registry_does_not_stop_the_other_slots_of_a_node() {
    if !installed("etcd") {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let registry = Registry::start(dir.path());
    // Each request takes more than 600 ms.
    let slow = Network::default().slow(registry.address, Duration::from_millis(300));
    let options = Options::shards(1).with(&["--cluster", &format!("etcd://{slow}/shop")]);
    let nodes: Vec<Server> = (0..3).map(|_| Server::start(options.clone())).collect();
    take_writes(&nodes);
    let keys = registry.keys_of(&nodes[0].address().to_string(), &nodes[0]);
    let [(_, moves), .., (stays, _)] = &*keys else { panic!("it has many slots") };
    let longest = thread::scope(|scope| {
        let (from, order) =
            (nodes[0].address(), format!("MIGRATESLOT {moves} 127.0.0.1 {}", nodes[1].port()));
        let moved = scope.spawn(move || pk(from, &order));
        let (mut client, mut longest) = (nodes[0].client(), Duration::ZERO);
        while !moved.is_finished() {
            let began = Instant::now();
            assert_eq!(client.must(&args!["SET", stays, "v"]), Value::ok());
            longest = longest.max(began.elapsed());
        }
        assert_eq!(moved.join().expect("it is asked"), "OK");
        longest
    });
    assert!(longest < Duration::from_millis(400), "{longest:?}");
}

/// A node with data of its own, in sharding mode, that has joined a cluster which has not begun.
fn with_data(registry: &Registry) -> Server {
    let mut node = Server::start(Options::shards(1).with(&["--instance-mode", "sharding"]));
    assert_eq!(pk(node.address(), "ADDSLOTS 0-1023"), "OK");
    assert_eq!(node.client().ask("SET mine v"), Value::ok());
    node.terminate();
    node.options = registry.options();
    node.restart();
    eventually("it has said that it has data", || {
        let there = registry.ask("kv/range", &json!({"key": BASE64.encode("/haypile/shop/brought")}));
        there["kvs"].is_array()
    });
    node
}

#[test]
fn a_new_cluster_waits_for_a_silent_node_that_may_have_data() {
    if !installed("etcd") {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let registry = Registry::start(dir.path());
    let mut node = with_data(&registry);
    node.kill9();
    let _others: Vec<Server> = (0..3).map(|_| Server::start(registry.options())).collect();
    let told = format!("{} may have data, and is silent", node.address());
    eventually("it is missed", || registry.status().0.contains(&told));
    node.restart();
    eventually("its data is known", || registry.status().0.contains("there are nodes with data"));
}

#[test]
fn a_node_keeps_data_without_which_its_cluster_has_begun() {
    if !installed("etcd") {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let registry = Registry::start(dir.path());
    let mut node = with_data(&registry);
    node.kill9();
    // As if nobody had ever said so.
    registry.ask("kv/deleterange", &json!({"key": BASE64.encode("/haypile/shop/brought")}));
    let _others = three(&registry, &[]);
    node.restart();
    let why = "the cluster has begun without the data of this node";
    eventually("it says so", || node.log_tail().contains(why));
    node.kill9();
    node.restart();
    eventually("it takes no part", || !registry.status().0.contains(&node.address().to_string()));
    // It has left the registry before its restart, and answers clients sooner than its cluster.
    let ask = || node.client().must(&args!["HAYPILE-CLUSTER", "\"Has\""]);
    eventually("it has started", || !ask().error_text().contains("this node is starting"));
    let said = ask();
    let said: serde_json::Value = serde_json::from_slice(said.bytes().expect("text")).expect("it is JSON");
    let positions = said["Has"][1]["positions"].as_array().expect("a list");
    assert!(positions.iter().any(|at| at[2].as_u64() > Some(0)), "its data is gone: {said}");
}

#[test]
fn data_of_another_cluster_does_not_get_into_this_one() {
    if !installed("etcd") {
        return;
    }
    let (one, two) = (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
    let (mut first, second) = (Registry::start(one.path()), Registry::start(two.path()));
    let start = |of: &Registry| Server::start(of.options().with(&["--cluster-copies", "1"]));
    let (mut node, other) = (start(&first), start(&second));
    take_writes(std::slice::from_ref(&node));
    take_writes(std::slice::from_ref(&other));
    node.terminate();
    node.options = second.options().with(&["--cluster-copies", "1"]);
    let said = node.refused_restart();
    assert!(said.contains("its data directory is of another cluster"), "{said}");
    node.options = first.options().with(&["--cluster-copies", "1"]);
    node.restart();
    take_writes(std::slice::from_ref(&node));
    // A registry that has lost everything. A new node makes a cluster of the same name: the other one keeps out of it.
    first.stop();
    std::fs::remove_dir_all(first.dir()).expect("it is there");
    first.restart();
    says(std::slice::from_ref(&node), "knows nothing of the cluster that this node is in");
    let new = start(&first);
    take_writes(std::slice::from_ref(&new));
    says(std::slice::from_ref(&node), "has another cluster of this name");
    assert_eq!(node.client().must(&args!["GET", "try1"]), Value::bulk("0"));
    assert_eq!(new.client().must(&args!["DBSIZE"]), Value::Int(40));
    let (text, code) = first.status();
    assert!(code == Some(0) && !text.contains(&node.address().to_string()), "{text}");
}

#[test]
fn a_primary_that_does_not_exist_is_replaced() {
    let Some((_dir, registry, nodes)) = etcd_and_three(&[]) else { return };
    take_writes(&nodes);
    let id = nodes[0].client().info_text();
    let id = id.lines().find_map(|line| line.strip_prefix("run_id:")).expect("it has one").trim();
    let mut map: serde_json::Value = serde_json::from_str(&registry.entry("map/0")).expect("it is JSON");
    map["epoch"] = json!(map["epoch"].as_u64().expect("it is a number") + 1);
    // As a newer version may have written it.
    map["newer"] = json!({"a": [1]});
    for range in map["ranges"].as_array_mut().expect("it is a list").iter_mut() {
        if range["primary"] == id {
            range["primary"] = json!("nobody");
            range["newest"] = json!(7);
            let members = range["members"].as_array_mut().expect("it is a list");
            members.iter_mut().filter(|member| **member == id).for_each(|member| *member = json!("nobody"));
            members.sort_by(|a, b| a.as_str().cmp(&b.as_str()));
        }
    }
    registry.set_entry("map/0", &map.to_string());
    eventually("nobody is seen", || registry.status().0.contains("nobody?"));
    take_writes(&nodes);
    eventually("another node is chosen", || registry.status().1 == Some(0));
    let map: serde_json::Value = serde_json::from_str(&registry.entry("map/0")).expect("it is JSON");
    let ranges = map["ranges"].as_array().expect("it is a list");
    assert!(map["newer"] == json!({"a": [1]}) && ranges.iter().any(|range| range["newest"] == 7), "{map}");
}

#[test]
fn a_cluster_without_enough_nodes_says_so() {
    if !installed("etcd") {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let registry = Registry::start(dir.path());
    let mut nodes: Vec<Server> =
        (0..2).map(|_| Server::start(registry.options().with(&["--cluster-copies", "3"]))).collect();
    says(&nodes, "a new cluster begins when enough nodes are there");
    let (text, code) = registry.status();
    assert_eq!(code, Some(1), "{text}");
    assert!(text.ends_with("no slots are shared out yet: that needs 3 nodes\n"), "{text}");
    let said = nodes[0].client().ask("GET k").error_text();
    assert!(said.starts_with("CLUSTERDOWN"), "{said}");
    assert!(pk(nodes[0].address(), "ADDSLOTS 0-9").starts_with("ERR"));
    nodes.push(Server::start(registry.options()));
    take_writes(&nodes);
}

/// What `haypile cluster` prints, and whether it has succeeded. `login`: user and password at etcd.
fn command(args: &[&str], login: Option<(&str, &str)>) -> (String, bool) {
    let mut command = Command::new(haypile_binary());
    command.arg("cluster").args(args);
    if let Some((user, password)) = login {
        command.args(["--etcd-user", user]).env("HAYPILE_ETCD_PASSWORD", password);
    }
    let output = command.output().expect("it runs");
    (certificates::said(&output), output.status.success())
}

/// Changes users and roles, as root once there is one.
fn administer(registry: &Registry, what: &str, body: serde_json::Value) {
    let login = registry.ask("auth/authenticate", &json!({"name": "root", "password": "root"}));
    let header = login["token"].as_str().map(|token| format!("Authorization: {token}\r\n"));
    let answer = registry.ask_with(&header.unwrap_or_default(), &format!("auth/{what}"), &body);
    assert!(answer["header"].is_object(), "{what}: {answer}");
}

const PASSWORD: &str = "hush hush";

/// `hay` may use the entries of the cluster, `guest` nothing.
fn add_users(registry: &Registry) {
    for (name, password) in [("root", "root"), ("hay", PASSWORD), ("guest", PASSWORD)] {
        administer(registry, "user/add", json!({"name": name, "password": password}));
        administer(registry, "role/add", json!({"name": name}));
        administer(registry, "user/grant", json!({"user": name, "role": name}));
    }
    let (key, end) = (BASE64.encode("/haypile/shop/"), BASE64.encode("/haypile/shop0"));
    let permission = json!({"permType": "READWRITE", "key": key, "range_end": end});
    administer(registry, "role/grant", json!({"name": "hay", "perm": permission}));
    administer(registry, "enable", json!({}));
}

#[test]
fn an_etcd_with_users_keeps_a_cluster_and_nobody_is_shown_the_password() {
    if !installed("etcd") {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let mut registry = Registry::start_with(dir.path(), &["--bcrypt-cost", "4"]);
    add_users(&registry);
    let url = registry.url.clone();
    for (login, why) in [
        (None, "this etcd has users"),
        (Some(("hay", "hush")), "the password of \"hay\" is wrong"),
        (Some(("guest", PASSWORD)), "readwrite /haypile/shop/"),
    ] {
        let (said, is_done) = command(&["status", &url], login);
        assert!(!is_done && said.contains(why) && !said.contains("hush"), "{said}");
    }
    let (said, is_done) = command(&["status", &url.replace("//", "//hay:hush@")], None);
    assert!(!is_done && said.contains("etcd_password") && !said.contains("hush"), "{said}");
    let start = |password| {
        let options = ["--etcd-user", "hay", "--etcd-password", password, "--loglevel", "debug"];
        Server::start(registry.options().with(&options))
    };
    let mut nodes = [start(PASSWORD), start(PASSWORD), start("hush")];
    says(&nodes[2..], "is wrong");
    assert_eq!(nodes[2].client().must(&args!["CONFIG", "SET", "etcd-password", PASSWORD]), Value::ok());
    take_writes(&nodes);
    let (said, is_done) = command(&["table", "add", "orders", &url], Some(("hay", PASSWORD)));
    assert!(is_done, "{said}");
    // A new password ends the tokens of the user.
    administer(&registry, "user/changepw", json!({"name": "hay", "password": PASSWORD}));
    nodes[0].kill9();
    take_writes(&nodes[1..]);
    // Without its users, it takes no token any more.
    administer(&registry, "disable", json!({}));
    registry.stop();
    registry.restart();
    nodes[0].restart();
    nodes[1].kill9();
    take_writes(&nodes[2..]);
    for node in [&nodes[0], &nodes[2]] {
        let mut client = node.client();
        assert_eq!(client.ask("CONFIG GET etcd-password").items()[1], Value::bulk("(redacted)"));
        let config: String = client.ask("CONFIG GET *").items().iter().map(Value::said).collect();
        let mut page = TcpStream::connect(node.admin_address()).expect("the admin port listens");
        write!(page, "GET /api/now HTTP/1.0\r\nHost: {}\r\n\r\n", node.admin_address()).expect("it reads");
        let mut shown = [config, client.ask("INFO everything").said(), node.log_tail()].concat();
        page.read_to_string(&mut shown).expect("it answers");
        assert!(!shown.contains("hush"), "{shown}");
    }
}

/// An etcd that is started with a file.
struct FromFile(Child, SocketAddr);

impl FromFile {
    fn start(dir: &Path, scheme: &str, more: &str) -> FromFile {
        let [clients, peers] = [free_address(), free_address()];
        let file = dir.join(format!("{}.yml", clients.port()));
        let text = format!(
            "name: one\ndata-dir: {}\nlisten-client-urls: {scheme}://{clients}\nadvertise-client-urls: {scheme}://{clients}\n\
             listen-peer-urls: http://{peers}\ninitial-advertise-peer-urls: http://{peers}\n\
             initial-cluster: one=http://{peers}\n{more}\n",
            file.with_extension("data").display()
        );
        std::fs::write(&file, text).expect("the directory is writable");
        let child = Command::new("etcd").arg("--config-file").arg(file).stderr(Stdio::null()).spawn();
        FromFile(child.expect("it is installed"), clients)
    }
}

impl Drop for FromFile {
    fn drop(&mut self) {
        self.0.kill().expect("it is our child");
        self.0.wait().expect("it is our child");
    }
}

/// A web server that answers everything with an empty object.
fn web_server() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = listener.local_addr().expect("it is bound");
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            // A client that leaves early is no fault.
            let _ = client.read(&mut [0; 4096]);
            let _ = client.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}");
            let _ = client.read_to_end(&mut Vec::new());
        }
    });
    address
}

#[test]
fn what_is_wrong_with_an_etcd_is_named() {
    if !installed("etcd") || !installed("openssl") {
        return;
    }
    let (dir, certificates) = (tempfile::tempdir().expect("a directory"), Certificates::generate());
    let [authority, certificate, key] =
        ["ca.crt", "server.crt", "server.key"].map(|name| certificates.path(name));
    let tls = format!(
        "enable-grpc-gateway: true\nclient-transport-security:\n  cert-file: {certificate}\n  key-file: {key}"
    );
    let (plain, encrypted) = (
        FromFile::start(dir.path(), "http", "enable-grpc-gateway: true"),
        FromFile::start(dir.path(), "https", &tls),
    );
    // That is what etcd 3.4 takes if the file says nothing.
    let bare = FromFile::start(dir.path(), "http", "enable-grpc-gateway: false");
    let node = Server::start(Options::shards(1).with(&["--cluster", &format!("etcd://{}/shop", bare.1)]));
    says(std::slice::from_ref(&node), "enable-grpc-gateway: true");
    let nobody = Server::prepare(Options::shards(1));
    for (url, why) in [
        (format!("etcd://{}", plain.1), "no slots are shared out yet"),
        (format!("etcd://{}", bare.1), "enable-grpc-gateway: true"),
        (format!("etcd://{},{}", bare.1, nobody.address()), "enable-grpc-gateway: true"),
        (format!("etcd://{}", encrypted.1), "write etcds:// in place of etcd://"),
        (format!("etcds://{}", plain.1), "write etcd:// in place of etcds://"),
        (format!("etcd://{}", node.address()), "not an etcd"),
        (format!("etcd://{}", node.admin_address()), "not an etcd"),
        (format!("etcd://{}", web_server()), "not an etcd"),
    ] {
        eventually(&format!("{url}: {why}"), || {
            command(&["status", &format!("{url}/shop"), "--cacert", &authority], None).0.contains(why)
        });
    }
}
