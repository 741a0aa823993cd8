//! `haypile cluster config`: a parameter holds at all nodes or at none, also after restarts and at nodes that join. No
//! password is stored or shown, and no value locks the operator out for good.

use haypile_tests::harness::{Options, Server};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::eventually;
use std::fs;

fn value(node: &Server, name: &str) -> String {
    node.client().ask(&format!("CONFIG GET {name}")).items()[1].said()
}

fn values(cluster: &Cluster, name: &str) -> Vec<String> {
    cluster.nodes.iter().map(|node| value(node, name)).collect()
}

#[track_caller]
fn refused(cluster: &Cluster, arguments: &str, expected: &str) -> String {
    let (said, has_succeeded) = cluster.tool(arguments);
    assert!(!has_succeeded && said.contains(expected), "{arguments}: {said}");
    said
}

#[test]
fn a_parameter_holds_at_nodes_that_run_restart_or_join_until_it_is_unset() {
    let mut cluster = Cluster::three(&["--slowlog-max-len", "50"]);
    assert_eq!(cluster.must("config diff"), "all 3 nodes have the same parameters\n");
    assert_eq!(cluster.nodes[0].client().ask("CONFIG SET slowlog-max-len 60").said(), "OK");
    let said = refused(&cluster, "config diff", "slowlog_max_len is not set for the cluster");
    assert_eq!((said.lines().count(), said.matches("\"50\"").count()), (4, 2), "{said}");

    cluster.must(&format!("config set slowlog-max-len 70 reply_max_bytes 64mb {}", cluster.url));
    assert_eq!(values(&cluster, "slowlog-max-len"), ["70"; 3]);
    assert_eq!(cluster.must("config get"), "reply_max_bytes = \"67108864\"\nslowlog_max_len = \"70\"\n");
    assert_eq!(cluster.must("config get slowlog-max-len").matches("\"70\"").count(), 4);
    cluster.must("config diff");
    let mut client = cluster.nodes[1].client();
    assert!(client.ask("CONFIG SET slowlog-max-len 1").said().contains("is set for the whole cluster"));
    assert_eq!(client.ask("CONFIG SET slowlog-max-len 70").said(), "OK");

    cluster.nodes[2].terminate();
    refused(&cluster, "config diff", "does not answer");
    eventually("it is set without that node", || {
        cluster.tool("config set slowlog-log-slower-than -1 notify-keyspace-events Eg").1
    });
    cluster.nodes[2].restart();
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("node.toml");
    fs::write(&file, "slowlog_max_len = 40\n").expect("it is writable");
    let arguments = ["--cluster", &cluster.url, "--config", file.to_str().expect("it is text")];
    cluster.nodes.push(Server::start(Options::shards(1).with(&arguments)));
    eventually("all have it", || values(&cluster, "slowlog-log-slower-than") == ["-1"; 4]);
    assert_eq!(values(&cluster, "notify-keyspace-events"), ["gE"; 4]);
    assert_eq!(cluster.nodes[3].client().ask("CONFIG REWRITE").said(), "OK");
    let text = fs::read_to_string(&file).expect("it is there");
    assert!(text.contains("slowlog_max_len = 40") && !text.contains("reply_max_bytes"), "{text}");

    eventually("it is a member", || cluster.tool("config diff").0.starts_with("all 4 nodes"));
    cluster.must("config unset slowlog-max-len");
    eventually("each has its own", || values(&cluster, "slowlog-max-len") == ["60", "50", "50", "40"]);

    // Without the registry.
    cluster.nodes.iter_mut().for_each(Server::kill9);
    cluster.nodes[0].restart();
    assert_eq!(value(&cluster.nodes[0], "reply-max-bytes"), "67108864");
}

#[test]
fn what_one_node_refuses_is_set_at_none() {
    let mut cluster = Cluster::three(&[]);
    for (words, why) in [
        ("port 7", "each node's own"),
        ("cluster-config no", "each node's own"),
        ("cluster-rack a", "each node's own"),
        ("data_dirs /a", "each node's own"),
        ("tls-ciphers x", "each node's own"),
        ("cores 1", "only at a start"),
        ("cluster-copies 2", "table set"),
        ("appendfsync often", "appendfsync: "),
        ("timeout_s 8", "given twice"),
        ("masterauth hunter2", "is a password"),
        ("requirepass hunter2", "is a password"),
        ("requirepass=hunter2 x", "no parameter"),
        ("loglevel", "a name and a value"),
    ] {
        assert!(!refused(&cluster, &format!("config set timeout 900 {words}"), why).contains("hunter2"));
    }
    refused(&cluster, "config get masterauth", "is secret");
    refused(&cluster, "config unset timeuot", "no parameter");
    let mut client = cluster.nodes[0].client();
    assert!(client.ask("HAYPILE-CLUSTER CONFIG SET masterauth hunter2").said().contains("is a password"));
    assert_eq!(client.ask("ACL SETUSER ann on >secret +@all -config").said(), "OK");
    assert_eq!(client.ask("AUTH ann secret").said(), "OK");
    assert!(client.ask("HAYPILE-CLUSTER CONFIG SET timeout 900").said().starts_with("NOPERM"));

    // That is enough for one shard, and too little for four.
    let bound = "max-disk-bytes 200mb";
    cluster.must(&format!("config set {bound} slowlog-max-len 9"));
    cluster.nodes.push(Server::start(Options::shards(4).with(&["--cluster", &cluster.url])));
    let large = cluster.nodes[3].address();
    let line = format!("{large} refuses the cluster's max_disk_bytes");
    eventually("status names it", || cluster.tool("status").0.contains(&line));
    eventually("it takes the others", || values(&cluster, "slowlog-max-len") == ["9"; 4]);
    cluster.must("config unset max-disk-bytes");
    refused(&cluster, &format!("config set timeout 900 {bound}"), &format!("{large}: max_disk_bytes"));
    assert_eq!([values(&cluster, "timeout"), values(&cluster, "max-disk-bytes")], [["0"; 4]; 2]);
    assert_eq!(cluster.must("config get"), "slowlog_max_len = \"9\"\n");
}

#[test]
fn a_start_acts_on_the_parameters_unless_it_is_told_not_to() {
    let mut cluster =
        Cluster::start(1, &Options::shards(1).appendfsync("always").with(&["--cluster-copies", "1"]));
    cluster.must("config set appendfsync no acl-pubsub-default allchannels");
    let node = &mut cluster.nodes[0];
    node.kill9();
    let unsynced = node.data_dir().join("unsynced");
    fs::remove_file(&unsynced).expect("it has run without syncs");
    node.restart();
    assert!(unsynced.exists(), "an election must know that it may lose writes");
    cluster.await_served();
    let mut client = cluster.nodes[0].client();
    assert_eq!(client.ask("ACL SETUSER ann +publish").said(), "OK");
    assert_eq!(client.ask("ACL DRYRUN ann PUBLISH news 1").said(), "OK");

    cluster.must("config set maxclients 1");
    let node = &mut cluster.nodes[0];
    node.kill9();
    node.options = node.options.clone().with(&["--cluster-config", "off"]);
    node.restart();
    assert_ne!(value(node, "maxclients"), "1");
    cluster.await_served();
    cluster.must("config unset maxclients");
    assert!(!cluster.must("config get").contains("maxclients"));
}

#[test]
fn a_node_lifts_the_parameters_without_a_quorum() {
    let mut cluster = Cluster::three(&["--maxclients", "300"]);
    cluster.must("config set maxclients 200 timeout 900 cluster-backup-keep 20");
    let all = |node: &Server| ["maxclients", "timeout", "cluster-backup-keep"].map(|name| value(node, name));
    eventually("it has them", || all(&cluster.nodes[0]) == ["200", "900", "20"]);
    cluster.nodes[1..].iter_mut().for_each(Server::kill9);
    let (node, mut client) = (&cluster.nodes[0], cluster.nodes[0].client());
    assert_eq!(client.ask("CONFIG SET timeout 800 cluster-config no").said(), "OK");
    assert_eq!(all(node), ["300", "800", "20"]);
    assert!(client.ask("CONFIG SET timeout 700 cluster-config yes").said().contains("for the whole cluster"));
    assert_eq!(all(node), ["300", "800", "20"]);
    assert_eq!(client.ask("CONFIG SET cluster-config yes").said(), "OK");
    assert_eq!(all(node), ["200", "900", "20"]);
}

#[test]
fn no_change_brings_two_parameters_into_conflict() {
    let dir = tempfile::tempdir().expect("a directory");
    let [own, other] = ["own", "other"].map(|name| dir.path().join(name).display().to_string());
    let mut cluster = Cluster::three(&[]);
    cluster.must(&format!("config set cluster_backup {other}"));
    refused(&cluster, &format!("config set cluster_archive {other}"), "two locations");

    // The node with the first address makes the changes, and so has to ask this one.
    let node =
        cluster.nodes.iter_mut().max_by_key(|node| node.address().to_string()).expect("there are three");
    node.terminate();
    node.options = node.options.clone().with(&["--cluster-backup", &own]);
    node.restart();
    let why = format!("{}: cluster_archive", node.address());
    cluster.await_served();
    cluster.must(&format!("config set cluster_archive {own}"));
    refused(&cluster, "config unset cluster_backup", &why);
    assert_eq!(values(&cluster, "cluster-archive"), [&*own; 3]);
    assert_eq!(values(&cluster, "cluster-backup"), [&*other; 3]);
    cluster.must("config unset cluster_backup cluster_archive");
}

#[test]
fn a_rewritten_file_has_the_password_that_another_node_has_set() {
    let mut cluster = Cluster::start(1, &Options::shards(1).with(&["--cluster-copies", "1"]));
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("node.toml");
    fs::write(&file, "").expect("it is writable");
    let with_file = ["--config", file.to_str().expect("it is text")];
    cluster.nodes.push(Server::start(cluster.nodes[0].options.clone().with(&with_file)));
    cluster.await_served();
    let mut clients = [0, 1].map(|at| cluster.nodes[at].client());
    let mut run = |nodes: &[usize], command: &str| {
        nodes.iter().for_each(|at| assert_eq!(clients[*at].ask(command).said(), "OK", "{command}"));
    };
    run(&[0, 1], "AUTH default any");
    run(&[0, 1], "CONFIG SET masterauth first");
    run(&[0], "CONFIG SET requirepass first");
    eventually("it has the password", || cluster.nodes[1].client().ask("PING").said().starts_with("NOAUTH"));
    run(&[1], "CONFIG REWRITE");
    let text = fs::read_to_string(&file).expect("it is there");
    assert!(text.contains("requirepass = \"first\""), "{text}");

    // Now it can know only the hash.
    run(&[0], "ACL SETUSER nodes on >secret ~* &* +@all");
    run(&[0, 1], "CONFIG SET masteruser nodes masterauth secret");
    run(&[0], "CONFIG SET requirepass second");
    eventually("it has the password", || cluster.nodes[1].client().ask("AUTH second").said() == "OK");
    run(&[1], "CONFIG REWRITE");
    let replacement = Server::start(Options::shards(1).with(&with_file));
    assert!(replacement.client().ask("AUTH first").said().starts_with("WRONGPASS"));
    assert_eq!(replacement.client().ask("AUTH second").said(), "OK");
}
