//! Clients leak connections until nodes are at `maxclients`, or have no descriptors left for them.
//!
//! Looks for: failovers and forwarded commands that fail for want of a connection; an administrator who is locked out;
//! clients that get past the limit.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::eventually;

const TOO_MANY: &str = "ERR max number of clients reached";

/// Connects until a command is refused, and then many more times without a word.
fn leak(node: &Server) -> Vec<Client> {
    let accepted = |_| {
        Some(node.client()).and_then(|mut client| (client.ask("PING").said() == "PONG").then_some(client))
    };
    let mut leaked: Vec<Client> = (0..1_000).map_while(accepted).collect();
    assert!(leaked.len() < 1_000);
    leaked.extend((0..100).map(|_| node.client()));
    leaked
}

fn fails_over_despite_a_leak(options: &Options) {
    let mut cluster = Cluster::start(3, options);
    let mut client = cluster.nodes[0].client();
    assert_eq!(client.ask("PING").said(), "PONG");
    let mut leaked: Vec<_> = cluster.nodes[..2].iter().map(leak).collect();
    // The links to this node make room, which clients take at once.
    cluster.nodes[2].kill9();
    for key in 0..40 {
        eventually("the key is written", || {
            leaked.extend(cluster.nodes[..2].iter().filter(|_| key < 2).map(leak));
            client.must(&args!["SET", format!("key{key}"), "v"]) == Value::ok()
        });
    }
    assert!(cluster.tool("status").1);
    let _leaked = leak(&cluster.nodes[1]);
    assert_eq!(cluster.nodes[1].client().ask("SET refused v").error_text(), TOO_MANY);
    assert_eq!(cluster.nodes[1].client().read().unwrap().error_text(), TOO_MANY, "it has sent nothing");
    assert_eq!(client.ask("EXISTS refused"), Value::Int(0));
    let mut administrator = cluster.nodes[1].client();
    assert!(administrator.info("rejected_connections") > 0);
    let clients = administrator.ask("CLIENT LIST").said();
    let of_nodes: Vec<_> = clients.lines().filter(|line| line.contains(" cmd=haypile-cluster ")).collect();
    assert!(!of_nodes.is_empty() && of_nodes.iter().all(|line| line.contains(" flags=e ")), "{of_nodes:?}");
    assert!(administrator.ask("CLIENT KILL TYPE normal").int().unwrap() > 10);
    eventually("there is room", || cluster.nodes[1].client().ask("GET key1") == Value::bulk("v"));
}

#[test]
fn nodes_and_the_administrator_connect_beyond_maxclients() {
    fails_over_despite_a_leak(&Options::shards(1).with(&["--maxclients", "60"]));
}

#[test]
fn nodes_and_the_administrator_connect_when_clients_have_all_their_descriptors() {
    fails_over_despite_a_leak(&Options { open_files: Some(400), ..Options::shards(1) });
}
