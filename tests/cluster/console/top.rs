//! The page Top: forwarded commands that count twice, nodes that are left out silently, keys that are taken for markup
//! or shown without a login.

use super::figures::{MARKUP, api};
use super::{Page, has_browser, said};
use haypile_tests::args;
use haypile_tests::harness::{Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::eventually;
use serde_json::json;

/// Repeats `load` until `look` has returned.
fn during<T: Send>(mut load: impl FnMut(), look: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let looking = scope.spawn(look);
        while !looking.is_finished() {
            load();
        }
        looking.join().expect("it has found what it looks for")
    })
}

#[test]
fn the_busiest_of_all_nodes_are_counted_once() {
    let mut cluster = Cluster::three(&[]);
    let mut clients = [1, 2].map(|at| cluster.nodes[at].client());
    let mut add = args!["SADD", "crowd"];
    add.extend((0..700).map(|at| format!("m{at}").into_bytes()));
    clients[0].must_all(&[
        add,
        args!["SET", "long", "x".repeat(100_000)],
        args!["CLIENT", "SETNAME", "billing"],
    ]);
    let hot = args!["INCR", b"hot\x1b\xff"];
    let load = || {
        clients[0].must_all(&[hot.clone(), hot.clone(), args!["SCARD", "crowd"], args!["GET", "long"]]);
        clients[1].must(&hot);
    };
    during(load, || {
        eventually("they are named", || {
            let top = api(&cluster.nodes[0], "top");
            println!("{top}");
            let first = |list: &str| &top["lists"][list]["names"][0];
            let total = |list: &str| top["lists"][list]["total"].as_u64().unwrap_or(0);
            assert!(
                total("key_calls") <= total("client_calls") && total("key_calls") == total("table_calls")
            );
            top["missing"] == json!({})
                && first("key_calls")["name"] == r"hot\u{1b}\xff"
                && first("key_bytes")["name"] == "long"
                && total("key_nanos") > 0
                && *first("value_bytes") == json!({"name": "long", "table": 0, "amount": 100_000})
                && *first("value_elements") == json!({"name": "crowd", "table": 0, "amount": 700})
                && first("client_calls")["name"].to_string().contains(" billing")
                && first("user_calls")["name"] == "default"
                && first("table_calls")["name"] == "0"
        });
    });
    cluster.nodes[2].kill9();
    let answer = cluster.nodes[0].client().ask("HAYPILE-TOP CLUSTER 1").said();
    let top: serde_json::Value = serde_json::from_str(&answer).expect("it is JSON");
    assert!(top["missing"][cluster.nodes[2].address().to_string()].is_string(), "{top}");
}

#[test]
fn keys_are_shown_as_text_and_after_a_login() {
    let node = Server::start(Options::shards(1));
    let mut client = node.client();
    assert_eq!(client.ask("ACL SETUSER default >secret"), Value::ok());
    eventually("it has started", || {
        said(&node, "GET /api/top", "X-Haypile: 1\r\n", "").starts_with("HTTP/1.1 401")
    });
    if !has_browser() {
        return;
    }
    let mut page = Page::open(&node);
    page.open_page("Top");
    page.says("Password");
    page.ask("fill Password secret");
    let load = || {
        client.must(&args!["MSET", MARKUP, "value", "x".repeat(200), "value"]);
        std::thread::sleep(std::time::Duration::from_millis(10));
    };
    during(load, || {
        page.ask("press Show the keys");
        page.says("<img/src=x/onerror");
        assert_eq!(page.rows("Keys by calls")[1][2], "50 %");
        page.fits("top");
    });
    page.close_after(&["401"]);
}
