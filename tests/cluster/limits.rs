//! `client_limits`: a table or a user gets its rate and no more, on one node and over several. No command is lost or
//! reordered by waiting, and neither other clients, nor the nodes, nor the administrator are held.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::{eventually, metrics};
use haypile_tests::old::succeeds;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

fn limit(node: &Server, limits: &str) -> String {
    node.client().call(&args!["CONFIG", "SET", "client-limits", limits]).expect("it answers").said()
}

fn limit_all(cluster: &Cluster, limits: &str) {
    succeeds(Command::new(haypile_binary()).args([
        "cluster",
        "config",
        "set",
        "client-limits",
        limits,
        &cluster.url,
    ]));
}

fn after(node: &Server, line: &str) -> Client {
    let mut client = node.client();
    assert_eq!(client.ask(line), Value::ok());
    client
}

fn metric(node: &Server, name: &str, of: &str) -> u64 {
    let (page, start) = (metrics(node), format!("haypile_limit_{name}{{limit=\"{of}\"}} "));
    page.lines().find_map(|line| line.strip_prefix(&start)?.parse().ok()).expect("it has the metric")
}

#[test]
fn commands_over_a_rate_wait_in_order_and_hold_nobody_else() {
    let node = Server::start(Options::shards(2).with(&["--client-limits", "table 0 ops=200"]));
    let (mut client, began) = (node.client(), Instant::now());
    let replies = client.must_all(&vec![args!["INCR", "count"]; 400]);
    assert!(began.elapsed() > Duration::from_millis(950));
    assert!(replies.into_iter().eq((1..=400).map(Value::Int)));
    let others =
        ["MSET a 1 b 2", "EVAL return 0", "KEYS *", "SCAN 0", "PUBLISH a b", "BLPOP l 0.01", "FLUSHDB"];
    client.must_all(&others.map(|line| line.split(' ').map(Vec::from).collect()));
    assert_eq!(metric(&node, "commands_total", "table 0"), 407, "each is charged once");

    // One reply uses up the bytes of a quarter of an hour.
    assert_eq!(limit(&node, "table 0 bytes=1000"), "OK");
    client.must_all(&[args!["SETRANGE", "long", "999999", "x"], args!["GET", "long"]]);
    let (slowed, mut impatient) = (metric(&node, "slowed_total", "table 0"), node.client());
    client.send(&args!["APPEND", "large", vec![b'x'; 8 << 20]]).expect("it is connected");
    impatient.send(&args!["SET", "dropped", "1"]).expect("it is connected");
    eventually("both wait", || metric(&node, "slowed_total", "table 0") == slowed + 2);
    drop(impatient);
    eventually("one is gone", || metric(&node, "connections", "table 0") == 1);
    assert_eq!(after(&node, "SELECT 1").ask("INCR count"), Value::Int(1));
    assert_eq!(node.client().ask("PING").said(), "PONG");
    assert!(node.client().info_text().contains("db0:keys=1,"));
    assert_eq!(limit(&node, ""), "OK");
    assert_eq!(client.read().expect("it answers"), Value::Int(8 << 20));
    assert_eq!(client.ask("EXISTS dropped"), Value::Int(0));
}

#[test]
fn sentinels_and_keys_that_codis_moves_are_not_limited() {
    let limits = ["--client-limits", "table 0 bytes=1000 connections=1 refuse"];
    let (node, source) = (Server::start(Options::shards(1).with(&limits)), Server::start(Options::shards(1)));
    let mut debtor = node.client();
    debtor.must_all(&[args!["SETRANGE", "long", "999999", "x"], args!["GET", "long"]]);
    let mut subscriber = node.client();
    assert_eq!(subscriber.ask("SUBSCRIBE __sentinel__:hello").items().len(), 3);
    assert_eq!(node.client().ask("PUBLISH __sentinel__:hello greeting"), Value::Int(1));
    for line in ["PUBLISH news greeting", "SUBSCRIBE __sentinel__:hello news"] {
        assert!(node.client().ask(line).error_text().starts_with("ERR max number of clients"), "{line}");
    }
    for command in ["SLOTSMGRTTAGONE 127.0.0.1 PORT 30000", "SLOTSMGRTTAGONE-ASYNC 127.0.0.1 PORT 30000 0 0"]
    {
        let moving = format!("{} key", command.replace("PORT", &node.port().to_string()));
        assert_eq!(after(&source, "SET key value").ask(&moving), Value::Int(1), "{command}");
    }
}

#[test]
fn what_was_within_a_limit_is_not_owed_when_it_is_lowered() {
    let node = Server::start(Options::shards(1).with(&["--client-limits", "table 0 bytes=1mb refuse"]));
    let lower = args!["CONFIG", "SET", "client-limits", "table 0 bytes=1000 refuse"];
    let replies =
        node.client().must_all(&[args!["SET", "a", vec![b'x'; 900_000]], lower, args!["EXISTS", "a"]]);
    assert_eq!(replies[2], Value::Int(1));
}

#[test]
fn a_user_over_its_limits_is_refused() {
    let node = Server::start(Options::shards(2));
    for wrong in
        ["table a ops=1", "user ann", "user ann ops=0", "table 1 ops=1; table 1 bytes=1", "table 1 op=1"]
    {
        assert!(limit(&node, wrong).starts_with("ERR CONFIG SET failed"), "{wrong}");
    }
    let mut admin = after(&node, "ACL SETUSER ann on >secret ~* +@all");
    assert_eq!(limit(&node, "user ann refuse connections=1 bytes=1k"), "OK");
    assert_eq!(
        admin.ask("CONFIG GET client-limits").items()[1].said(),
        "user ann bytes=1000 connections=1 refuse"
    );
    let (mut ann, mut second) = (after(&node, "AUTH ann secret"), after(&node, "AUTH ann secret"));
    let large = args!["APPEND", "large", vec![b'x'; 8 << 20]];
    ann.must(&large);
    let error = "ERR rate limit exceeded for user ann";
    assert_eq!(ann.call(&large).expect("it answers").said(), error);
    assert_eq!(["MULTI", "DEL large"].map(|line| ann.ask(line).said()), ["OK", error]);
    assert!(ann.ask("EXEC").said().starts_with("EXECABORT"));
    assert_eq!(admin.ask("STRLEN large"), Value::Int(8 << 20));
    assert_eq!(second.ask("GET a").said(), "ERR max number of clients reached for user ann");
    assert!(second.read().is_err());
    assert_eq!(
        ["refused_total", "connections_rejected_total"].map(|name| metric(&node, name, "user ann")),
        [2, 1]
    );
    drop(ann);
    assert_eq!(limit(&node, "user ann connections=1"), "OK");
    eventually("there is room again", || after(&node, "AUTH ann secret").ask("GET a").is_nil());
}

#[test]
fn a_client_that_tries_again_is_not_refused_for_ever() {
    let node = Server::start(Options::shards(1).with(&["--client-limits", "table 0 bytes=1000 refuse"]));
    let mut client = node.client();
    client.must(&args!["SET", "a", vec![b'x'; 3000]]);
    eventually("it is served again", || {
        client.info_text();
        (0..100).any(|_| client.ask("EXISTS a") == Value::Int(1))
    });
    assert_eq!(limit(&node, "table 0 bytes=1mb"), "OK");
    let before = metric(&node, "bytes_total", "table 0");
    assert_eq!(["MULTI", "GET a", "EXEC"].map(|line| client.ask(line))[2].items().len(), 1);
    assert!(metric(&node, "bytes_total", "table 0") > before + 3000, "the reply of EXEC counts");
}

#[test]
fn a_transaction_may_be_longer_than_the_limit_of_a_second() {
    let node = Server::start(Options::shards(1).with(&["--client-limits", "table 0 ops=100 refuse"]));
    let commands = [vec![args!["MULTI"]], vec![args!["INCR", "count"]; 200], vec![args!["EXEC"]]].concat();
    assert_eq!(node.client().must_all(&commands)[201].items().last(), Some(&Value::Int(200)));
}

/// The commands a second that these clients get together, over two seconds.
fn rate(clients: &mut [Client]) -> f64 {
    let (began, pipeline) =
        (Instant::now(), (0..100).map(|at| args!["GET", at.to_string()]).collect::<Vec<_>>());
    let run = |client: &mut Client| {
        let rounds = (0..).take_while(|_| began.elapsed() < Duration::from_secs(2));
        rounds.map(|_| client.must_all(&pipeline).len()).sum::<usize>()
    };
    let all: usize = thread::scope(|scope| {
        let threads: Vec<_> = clients.iter_mut().map(|client| scope.spawn(|| run(client))).collect();
        threads.into_iter().map(|thread| thread.join().expect("it ends")).sum()
    });
    all as f64 / began.elapsed().as_secs_f64()
}

#[test]
fn a_rate_holds_for_all_nodes_together() {
    let cluster = Cluster::three(&["--default-slot-num", "30"]);
    limit_all(&cluster, "table 0 ops=1000");
    let mut clients: Vec<Client> = cluster.nodes.iter().map(Server::client).collect();
    for nodes in [3, 1] {
        eventually("they get the rate", || {
            let rate = rate(&mut clients[..nodes]);
            println!("{rate:.0} a second at {nodes} nodes");
            (900.0..1100.0).contains(&rate)
        });
    }
}

#[test]
fn connections_count_over_all_nodes_and_those_of_nodes_do_not() {
    let mut cluster = Cluster::three(&["--default-slot-num", "30", "--cluster-consistency", "majority"]);
    limit_all(&cluster, "user default connections=1");
    let mut client = cluster.nodes[0].client();
    assert_eq!(client.ask("CLIENT TRACKING ON BCAST"), Value::ok());
    assert!(client.ask("GET a").is_nil());
    cluster.nodes[2].kill9();
    cluster.nodes[2].restart();
    eventually("another node refuses", || {
        cluster.nodes[2].client().ask("GET a").said().contains("max number of clients")
    });
    eventually("the one client reaches all", || client.ask("MGET a b c d e f").items().len() == 6);
    assert_eq!(metric(&cluster.nodes[1], "connections_rejected_total", "user default"), 0);
    assert_eq!(metric(&cluster.nodes[1], "commands_total", "user default"), 0);
    cluster.must("config unset client-limits");
    cluster.await_served();
}
