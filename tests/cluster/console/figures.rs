//! The console's figures: totals that count something twice, links taken for clients, graphs that begin only when
//! the page opens, client names shown without a login, and failures of nodes that leave no event.

use super::{BASE64, Page, has_browser, said};
use base64::Engine;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::eventually;
use haypile_tests::{args, old};
use serde_json::{Value as Json, json};

pub const MARKUP: &str = "<img/src=x/onerror=document.title='caught'>";

pub fn api(node: &Server, path: &str) -> Json {
    let answer = said(node, &format!("GET /api/{path}"), "X-Haypile: 1\r\n", "");
    let body = answer.strip_prefix("HTTP/1.1 200 ").and_then(|rest| rest.split_once("\r\n\r\n"));
    serde_json::from_str(body.unwrap_or_else(|| panic!("{answer}")).1).expect("it is JSON")
}

fn totals(node: &Server) -> Json {
    api(node, "now")["totals"].take()
}

/// The commands that the clients of all nodes have sent, as one node has heard.
fn commands(node: &Server) -> u64 {
    let now = api(node, "now");
    let nodes = now["cluster"]["nodes"].as_array().expect("it is in a cluster");
    nodes.iter().filter_map(|of| of["actual"]["usage"]["commands"].as_u64()).sum()
}

fn write_keys(client: &mut Client) {
    for n in 0..60 {
        assert_eq!(client.ask(&format!("SET key:{n} value")), Value::ok());
    }
}

#[test]
fn totals_count_each_key_command_error_and_client_once() {
    let cluster = Cluster::start(3, &Options::shards(2));
    let nodes = &cluster.nodes;
    let mut clients = [nodes[0].client(), nodes[1].client()];
    // This drops the commands with which the test has waited for the cluster.
    for node in nodes {
        assert_eq!(node.client().ask("CONFIG RESETSTAT"), Value::ok());
    }
    eventually("the graphs have begun", || {
        api(&nodes[2], "history")["clients"].as_array().is_some_and(|of| of.contains(&json!(2)))
    });
    write_keys(&mut clients[0]);
    for n in 0..30 {
        assert!(clients[1].ask(&format!("LPUSH key:{n} x")).error_text().starts_with("WRONGTYPE"));
    }
    // A script may put data into the first word of its error.
    let failed =
        clients[1].must(&args!["EVAL", "return redis.error_reply(ARGV[1])", "1", "key:1", "secret<b> x"]);
    assert!(failed.error_text().starts_with("secret<b>"), "{failed:?}");
    assert_eq!(clients[1].must(&args!["CLIENT", "SETNAME", MARKUP]), Value::ok());
    let errors = json!({"WRONGTYPE": 30, "other": 1});
    for node in nodes {
        eventually("every node has the totals", || {
            let totals = totals(node);
            // A link that is just being made counts as a client until its first heartbeat.
            (92..100).contains(&commands(node))
                && (&totals["keys"], &totals["clients"], &totals["errors"])
                    == (&json!(60), &json!(2), &errors)
        });
    }
    eventually("INFO counts no links", || clients[0].info("connected_clients") == 1);
    assert!(clients[0].info("cluster_connections") >= 4);
    let sums = totals(&nodes[2]);
    assert!(
        sums["file_bytes"].as_u64() < Some(1 << 20) && sums["log_bytes"].as_u64() > Some(1 << 20),
        "{sums}"
    );
    eventually("the errors are in the history", || api(&nodes[2], "history")["errors_last_hour"] == errors);
    if !has_browser() {
        return;
    }

    let mut page = Page::open(&nodes[2]);
    page.says("31 errors in the last hour");
    let graph = page.ask("graph keys");
    assert_eq!((&graph["figure"], &graph["values"]), (&json!("60"), &json!(["0", "20", "40", "60"])));
    let graph = page.ask("graph clients");
    assert!(graph["points"].as_u64() >= Some(2) && graph["times"][1].is_string(), "{graph}");
    assert_eq!(page.rows("Errors by kind")[1][2..], ["30", "30"]);
    page.open_page("Clients");
    page.says("2 clients");
    let rows = page.rows("Clients");
    let named = rows.iter().find(|row| row[0].ends_with(MARKUP)).unwrap_or_else(|| panic!("{rows:?}"));
    assert_eq!([&named[1], &named[5]], [&nodes[1].address().to_string(), "client|setname"]);
    page.fits("clients");
    page.ask("fill Filter onerror");
    page.says("1 of 2 clients");

    page.open_page("Moves");
    page.says("automatic rebalancing is off");
    cluster.must("table add jobs --layout single --slots 16");
    page.open_page("Tables");
    page.says("jobs");
    let rows = page.rows("Tables");
    assert_eq!([&rows[1][2], &rows[1][3], &rows[2][3]], ["spread 3 primaries", "1,024", "16"]);
    assert!(rows[2][2].starts_with("single primary 127."), "{rows:?}");
    page.close();
}

#[test]
fn what_a_link_has_sent_before_a_reset_is_not_taken_from_the_commands_of_clients() {
    let cluster = Cluster::start(1, &Options::shards(1).with(&["--cluster-copies", "1"]));
    let (mut link, mut client) = (cluster.nodes[0].client(), cluster.nodes[0].client());
    link.must_all(&vec![args!["PING"]; 40]);
    assert_eq!(client.ask("CONFIG RESETSTAT"), Value::ok());
    link.must(&args!["HAYPILE-REGISTRY", "{}"]);
    write_keys(&mut client);
    eventually("all writes are counted", || {
        totals(&cluster.nodes[0])["keys"] == 60 && commands(&cluster.nodes[0]) >= 60
    });
}

#[test]
#[ignore = "slow: make test-long"]
fn a_node_that_falls_silent_and_comes_back_is_among_the_events() {
    let mut cluster = Cluster::three(&["--cluster-rebalance", "yes"]);
    let mut client = cluster.nodes[0].client();
    write_keys(&mut client);
    assert_eq!(client.ask("WAIT 2 0"), Value::Int(2), "so the crash loses none");
    let address = cluster.nodes[1].address().to_string();
    let events = |cluster: &Cluster| {
        let events = api(&cluster.nodes[0], "events");
        let texts = events["events"].as_array().expect("a list").iter().rev();
        texts.map(|event| event["what"].as_str().expect("text").to_owned()).collect::<Vec<_>>()
    };
    let (silent, back) = (format!("{address} fell silent"), format!("{address} came back"));
    cluster.nodes[1].kill9();
    let last_is =
        |cluster: &Cluster, what| events(cluster).iter().rfind(|of| of.starts_with(&address)) == Some(what);
    eventually("it is among the events", || last_is(&cluster, &silent));
    eventually("the new primaries count its keys", || {
        let totals = totals(&cluster.nodes[0]);
        totals["keys_complete"] == true && totals["keys"] == 60
    });
    let clients = api(&cluster.nodes[0], "clients");
    let listed = clients["nodes"].as_array().expect("a list").iter().find(|of| of["address"] == address);
    assert_eq!(listed.expect("it is named")["error"], "it is silent");
    if has_browser() {
        let mut page = Page::open(&cluster.nodes[0]);
        page.says("Automatic rebalancing waits");
        page.fits("waiting");
        page.open_page("Events");
        page.says(&silent);
        page.close();
    }
    cluster.nodes[1].restart();
    eventually("it has come back", || last_is(&cluster, &back));
    let all = events(&cluster);
    let since = &all[all.iter().rposition(|what| *what == silent).expect("it is still there")..];
    assert!(since.iter().any(|what| what.starts_with("election")), "the cause comes first: {all:?}");
    assert!(since[1..].iter().filter(|what| what.starts_with(&address)).eq([&back]), "once each: {all:?}");
    eventually("the tool prints them", || {
        let printed = cluster.tool("events").0;
        printed.contains(&silent) && printed.contains(&back)
    });
}

#[test]
fn clients_are_shown_without_a_login_only_if_client_list_needs_none() {
    let node = Server::start(Options::shards(1));
    let mut client = node.client();
    assert_eq!(client.ask("CLIENT SETNAME billing"), Value::ok());
    let ask = |headers: &str| said(&node, "GET /api/clients", headers, "");
    let by = |user: &str| format!("X-Haypile: 1\r\nAuthorization: Basic {}\r\n", BASE64.encode(user));
    let refuses = |headers: &str, code: &str| {
        let answer = ask(headers);
        assert!(answer.starts_with(&format!("HTTP/1.1 {code} ")) && !answer.contains("billing"), "{answer}");
    };
    eventually("it has started", || ask("X-Haypile: 1\r\n").contains("billing"));
    refuses("", "403");
    refuses("X-Haypile: 1\r\nOrigin: http://other.example\r\n", "403");
    assert_eq!(client.ask("ACL SETUSER default -client|list"), Value::ok());
    refuses("X-Haypile: 1\r\n", "403");
    assert_eq!(client.ask("ACL SETUSER default +@all >secret"), Value::ok());
    assert_eq!(client.ask("ACL SETUSER bob on >secret ~* +@read"), Value::ok());
    refuses("X-Haypile: 1\r\n", "401");
    refuses(&by("default:guess"), "401");
    refuses(&by("bob:secret"), "403");
    let answer = ask(&by("default:secret"));
    assert!(answer.contains("billing") && answer.contains("cache-control: no-store"), "{answer}");
    assert!(!api(&node, "now").to_string().contains("billing"));
    if !has_browser() {
        return;
    }

    let mut page = Page::open(&node);
    page.open_page("Clients");
    assert!(!page.says("Password").contains("billing"));
    page.ask("fill Password guess");
    page.ask("press Show the clients");
    page.says("Wrong name or password.");
    page.fits("login");
    page.ask("fill Password secret");
    page.ask("press Show the clients");
    page.says("billing");
    page.close_after(&["401"]);
}

#[test]
#[ignore = "builds an earlier version, which takes minutes"]
fn a_node_of_an_earlier_version_is_shown_as_far_as_it_reports() {
    let mut cluster = Cluster::three(&[]);
    cluster.nodes[1].kill9();
    cluster.nodes[1].options.binary = Some(old::program("01355c2d"));
    cluster.nodes[1].restart();
    let (node, address) = (&cluster.nodes[0], cluster.nodes[1].address().to_string());
    let _client = node.client();
    eventually("its links are not counted as clients", || {
        let totals = totals(node);
        totals["earlier_versions"] == json!([address]) && totals["clients"] == 1
    });
    let clients = api(node, "clients");
    let listed = clients["nodes"].as_array().expect("a list").iter().find(|of| of["address"] == address);
    assert!(listed.expect("it is named")["error"].to_string().contains("earlier version"), "{clients}");
    eventually("its own console understands the others", || {
        api(&cluster.nodes[1], "now")["health"]["state"] == "good"
    });
}
