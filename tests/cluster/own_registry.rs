//! Nodes that keep their cluster's registry themselves: they begin, lose each other and are replaced.

use haypile_tests::args;
use haypile_tests::harness::{Options, Server, haypile_binary};
use haypile_tests::nodes::{eventually, take_writes};
use std::fs;
use std::net::TcpStream;
use std::process::Command;

fn url(nodes: &[&Server]) -> String {
    let addresses: Vec<String> = nodes.iter().map(|node| node.address().to_string()).collect();
    format!("haypile://{}/shop", addresses.join(","))
}

/// Nodes that are not started yet, each with the same line of configuration.
fn prepare(count: usize, options: &[&str]) -> Vec<Server> {
    let mut nodes: Vec<Server> = (0..count).map(|_| Server::prepare(Options::shards(1))).collect();
    let url = url(&nodes.iter().collect::<Vec<_>>());
    for node in &mut nodes {
        node.options = node.options.clone().with(&["--cluster", &url]).with(options);
    }
    nodes
}

/// What `haypile cluster status` prints, and whether all is well.
fn status(url: &str) -> (String, bool) {
    status_with(url, "")
}

fn status_with(url: &str, password: &str) -> (String, bool) {
    let mut command = Command::new(haypile_binary());
    command.args(["cluster", "status", url]);
    if !password.is_empty() {
        command.env("HAYPILE_PASSWORD", password);
    }
    let output = command.output();
    let output = output.expect("it runs");
    let said = [output.stdout, output.stderr].concat();
    (String::from_utf8(said).expect("it prints text"), output.status.success())
}

#[test]
fn three_nodes_need_nothing_else() {
    let password = ["--requirepass", "secret", "--masterauth", "secret"];
    let mut nodes = prepare(3, &password);
    nodes.iter_mut().for_each(Server::restart);
    // One address is enough to find the others.
    let first = url(&[&nodes[0]]);
    eventually("every slot has a primary", || status_with(&first, "secret").1);
    let served = |node: &Server| {
        let mut client = node.client();
        client.ask("AUTH secret");
        let replies = (0..50).map(|key| client.ask(&format!("SET key{key} value")));
        replies.filter(|reply| reply.said() != "OK").count() == 0
    };
    eventually("all nodes serve", || nodes.iter().all(served));
    // Each may be the one that leads.
    for lost in 0..3 {
        nodes[lost].kill9();
        eventually("the others take over", || served(&nodes[(lost + 1) % 3]));
        nodes[lost].restart();
        let url = url(&nodes.iter().collect::<Vec<_>>());
        eventually("it is back", || status_with(&url, "secret").1 && served(&nodes[lost]));
    }
}

/// Whether the node is a voter of the registry, and that change of members has ended. Until then Raft needs a majority of
/// the old members too, so the loss of a second one stops the registry.
fn has_joined(node: &Server) -> bool {
    let file = fs::read_to_string(node.data_dir().join("registry")).unwrap_or_default();
    let between =
        |text: &str, from: &str, to: &str| Some(text.rsplit_once(from)?.1.split_once(to)?.0.to_owned());
    let id = file.lines().next().and_then(|begin| between(begin, "\"id\":", "}"));
    let voters = between(&file, "\"configs\":[[", "]]");
    id.zip(voters).is_some_and(|(id, voters)| !voters.contains('[') && voters.split(',').any(|one| one == id))
}

#[test]
fn members_of_the_registry_can_be_replaced() {
    let mut nodes = prepare(3, &[]);
    nodes.iter_mut().for_each(Server::restart);
    take_writes(&nodes);
    let file = |node: &Server| fs::read_to_string(node.data_dir().join("registry")).unwrap_or_default();
    let names = |keeper: &Server, node: &Server| file(keeper).contains(&node.address().to_string());
    // One without its directory has forgotten what it has promised: it joins as another one.
    let known = file(&nodes[0]).lines().next().expect("it keeps something").to_owned();
    nodes[0].kill9();
    fs::remove_dir_all(nodes[0].data_dir()).expect("it is there");
    nodes[0].restart();
    eventually("it keeps the registry again", || names(&nodes[0], &nodes[1]) && has_joined(&nodes[0]));
    assert!(!file(&nodes[0]).contains(&known));
    take_writes(&nodes);
    // A new machine for one that is lost: its own line says so.
    nodes[1].kill9();
    let mut next = Server::prepare(Options::shards(1));
    next.options = next.options.clone().with(&["--cluster", &url(&[&nodes[0], &next, &nodes[2]])]);
    next.restart();
    eventually("it keeps the registry", || names(&next, &nodes[2]));
    // With the first, it is most of those that keep it.
    eventually("it is a voter", || has_joined(&next));
    nodes[2].kill9();
    eventually("the registry answers", || status(&url(&[&next])).0.contains(&next.address().to_string()));
}

#[test]
fn one_of_three_can_go_on_alone() {
    let mut nodes = prepare(3, &[]);
    nodes.iter_mut().for_each(Server::restart);
    take_writes(&nodes);
    nodes.iter_mut().for_each(Server::kill9);
    for lost in &nodes[1..] {
        fs::remove_dir_all(lost.data_dir()).expect("it is there");
    }
    let run = |args: &[&str]| {
        let output = Command::new(haypile_binary()).arg("cluster").args(args).output().expect("it runs");
        assert!(output.status.success(), "{args:?}: {output:?}");
    };
    run(&["rescue-registry", "--yes", &nodes[0].data_dir().display().to_string()]);
    nodes[0].restart();
    let url = url(&[&nodes[0]]);
    eventually("it leads", || status(&url).0.contains("are not served"));
    // It may have had no time to copy what the others were to write.
    run(&["elect", "--accept-loss", "--begin-empty", "--yes", &url]);
    // The others join it, with nothing but their lines.
    nodes[1..].iter_mut().for_each(Server::restart);
    take_writes(&nodes);
    eventually("all keep it again", || {
        let known = fs::read_to_string(nodes[2].data_dir().join("registry")).unwrap_or_default();
        nodes.iter().all(|node| known.contains(&node.address().to_string()))
    });
}

#[test]
fn voters_that_keep_their_files_follow_a_rescued_one() {
    let mut nodes = prepare(3, &[]);
    nodes.iter_mut().for_each(Server::restart);
    take_writes(&nodes);
    eventually("all vote", || nodes.iter().all(has_joined));
    nodes[0].kill9();
    // The others go on, so they have a leader, and entries that the first one lacks.
    take_writes(&nodes[1..]);
    let mut rescue = Command::new(haypile_binary());
    let output = rescue.args(["cluster", "rescue-registry", "--yes"]).arg(nodes[0].data_dir()).output();
    assert!(output.expect("it runs").status.success());
    nodes[0].restart();
    // The indexes after a rescue begin with these digits.
    let rescued = format!("\"index\":{}", (1_u64 << 44) / 100_000);
    let follows = |node: &Server| {
        let file = fs::read_to_string(node.data_dir().join("registry")).unwrap_or_default();
        file.contains(&rescued) && has_joined(node)
    };
    eventually("all vote in the rescued registry", || nodes.iter().all(follows));
    take_writes(&nodes);
    nodes[0].kill9();
    take_writes(&nodes[1..]);
}

#[test]
fn a_leader_that_takes_long_to_stop_is_replaced_meanwhile() {
    let mut nodes = prepare(3, &[]);
    nodes.iter_mut().for_each(Server::restart);
    take_writes(&nodes);
    eventually("all vote", || nodes.iter().all(has_joined));
    let renew = args!["HAYPILE-REGISTRY", r#"{"cluster":"shop","ask":{"KeepAlive":""}}"#];
    let leads = |node: &Server| node.client().must(&renew).said().contains("Done");
    let mut at = None;
    eventually("one leads", || {
        at = nodes.iter().position(leads);
        at.is_some()
    });
    let mut leader = nodes.remove(at.expect("it was found"));
    // The stop waits a minute for this script.
    let mut busy = leader.client();
    assert_eq!(busy.ask("CONFIG SET busy-reply-threshold 100").said(), "OK");
    busy.send(&args!["EVAL", "while true do end", "0"]).expect("it is connected");
    eventually("it runs", || leader.client().ask("PING").error_text().starts_with("BUSY"));
    leader.signal("TERM");
    eventually("it takes no connections", || TcpStream::connect(leader.address()).is_err());
    eventually("another one leads", || nodes.iter().any(leads));
    assert!(leader.alive(), "the others had to wait for the end of its process");
    leader.kill9();
}

#[test]
fn what_cannot_work_is_said() {
    let mut nodes = [Server::prepare(Options::shards(1)), Server::prepare(Options::shards(1))];
    let [first, second] = [0, 1].map(|at| nodes[at].address().to_string());
    for (node, servers) in nodes.iter_mut().zip([[&first, &second], [&second, &first]]) {
        let url = format!("haypile://{},{}/shop", servers[0], servers[1]);
        node.options = node.options.clone().with(&["--cluster", &url, "--cluster-copies", "1"]);
    }
    nodes[0].restart();
    let says = |node: &Server, text: &str| eventually(text, || node.log_tail().contains(text));
    says(&nodes[0], "all nodes that are to keep it must be there");
    nodes[1].restart();
    says(&nodes[0], "names other nodes for it, or in another order");
    let (said, _) = status(&format!("haypile://{first}/else"));
    assert!(said.contains("this node is in the cluster shop, not else"), "{said}");
    nodes[0].terminate();
    fs::write(nodes[0].data_dir().join("registry"), "nothing\n").expect("it is writable");
    nodes[0].restart();
    says(&nodes[0], "the registry's file is damaged: copying it from other nodes");
}
