//! The console in a real browser: what the page says of a node and of a cluster while its nodes die and come back.

mod figures;
mod top;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use haypile_tests::harness::{Options, Server, Value, haypile_binary, installed, prepared};
use haypile_tests::nodes::registry::etcd_and_three;
use haypile_tests::nodes::{eventually, is_up, replicate};
use haypile_tests::{args, harness, repository};
use serde_json::Value as Json;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

/// A page that is open in Chromium (`clients/page.js`).
struct Page {
    child: Child,
    input: Option<ChildStdin>,
    output: BufReader<ChildStdout>,
}

impl Page {
    fn open(server: &Server) -> Page {
        let script = repository().join("tests/clients/page.js");
        let mut command = Command::new("node");
        command.env("NODE_PATH", prepared("HAYPILE_NODE_MODULES", "node/node_modules"));
        command.arg(script).arg(format!("http://{}/", server.admin_address()));
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = child.expect("node is installed");
        let (input, output) = (child.stdin.take(), child.stdout.take().expect("piped"));
        Page { child, input, output: BufReader::new(output) }
    }

    fn ask(&mut self, what: &str) -> Json {
        writeln!(self.input.as_ref().expect("it is open"), "{what}").expect("it reads");
        self.answer()
    }

    fn answer(&mut self) -> Json {
        let mut line = String::new();
        self.output.read_line(&mut line).expect("it prints text");
        serde_json::from_str(&line).expect("it answers")
    }

    fn text(&mut self) -> String {
        self.ask("text").as_str().expect("text").to_owned()
    }

    /// Waits until the page says something; returns all that it says then.
    fn says(&mut self, what: &str) -> String {
        let mut text = String::new();
        eventually(what, || {
            text = self.text();
            text.contains(what)
        });
        text
    }

    /// The texts of a table's rows, the one with its titles included. While a page is made anew, there are none.
    fn rows(&mut self, table: &str) -> Vec<Vec<String>> {
        let mut rows: Vec<Vec<String>> = Vec::new();
        eventually("the table is shown", || {
            rows = serde_json::from_value(self.ask(&format!("rows {table}"))).expect("rows of texts");
            !rows.is_empty()
        });
        rows
    }

    /// Waits until each row below the titles is as expected. The headline is ahead of the tables, since it leaves out
    /// the reports of nodes that are older than the map.
    fn await_rows(&mut self, table: &str, holds: impl Fn(&[String]) -> bool) -> Vec<Vec<String>> {
        let mut rows: Vec<Vec<String>> = Vec::new();
        eventually(&format!("the table {table} is up to date"), || {
            let now = self.rows(table);
            if now != rows {
                println!("{now:?}");
            }
            rows = now;
            rows[1..].iter().all(|row| holds(row.as_slice()))
        });
        rows
    }

    /// Waits for this state. It can change once more when the nodes first report on a new map.
    fn await_state(&mut self, state: &str) {
        eventually(&format!("the state is {state}"), || self.ask("state") == state);
    }

    /// Goes to another page of the console.
    fn open_page(&mut self, name: &str) {
        assert_eq!(self.ask(&format!("open {name}")), Json::Null);
    }

    /// Looks at the page on a phone, a tablet and a desk, in light and dark. Keeps pictures if `HAYPILE_SHOTS` names a directory.
    fn fits(&mut self, name: &str) {
        for (width, scheme) in
            [(390, "light"), (390, "dark"), (800, "light"), (1280, "light"), (1280, "dark")]
        {
            let beyond = self.ask(&format!("size {width} {scheme}"));
            assert!(
                beyond.as_i64().is_some_and(|beyond| beyond <= 0),
                "{name}, {width}: {beyond} pixels too wide"
            );
            assert_eq!(self.ask("broken"), serde_json::json!([]), "{name}, {width}: addresses on two lines");
            if let Ok(dir) = std::env::var("HAYPILE_SHOTS") {
                self.ask(&format!("shot {dir}/{name}-{width}-{scheme}.png"));
            }
        }
    }

    /// The same for all pages of a cluster.
    fn all_fit(&mut self, name: &str) {
        for page in ["Nodes", "Tables", "Slots", "Moves", "Clients", "Top", "Events", "Now"] {
            self.open_page(page);
            self.fits(&format!("{name}-{page}"));
        }
    }

    /// Nothing went wrong in the browser, and it asked no other server.
    fn close(self) {
        self.close_after(&[]);
    }

    /// The same, but for answers with these codes, which the browser notes.
    fn close_after(mut self, refusals: &[&str]) {
        self.input = None;
        let noted = self.answer();
        let noted = noted.as_array().expect("a list").iter().map(|line| line.as_str().expect("text"));
        let unexpected: Vec<&str> =
            noted.filter(|line| !refusals.iter().any(|code| line.contains(code))).collect();
        assert!(unexpected.is_empty(), "{unexpected:?}");
        assert!(self.child.wait().expect("it is our child").success());
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        // It ends with its input, and may have ended already.
        self.input = None;
        let _ended = self.child.wait();
    }
}

fn has_browser() -> bool {
    installed("chromium") && installed("node")
}

#[test]
#[ignore = "slow: make test-long"]
fn the_page_is_true_while_a_node_of_a_cluster_dies_and_comes_back() {
    if !has_browser() {
        return;
    }
    let Some((_dir, mut registry, mut nodes)) = etcd_and_three(&[]) else { return };
    let mut page = Page::open(&nodes[0]);
    page.says("All 1024 slots are served, and every node is there.");
    page.await_state("good");
    page.open_page("Nodes");
    let rows =
        page.await_rows("Nodes", |row| row[1] == "now" && (row[3] == "683 of 683" || row[3] == "682 of 682"));
    assert_eq!(rows.len(), 4, "{rows:?}");
    for node in &nodes {
        let address = node.address().to_string();
        assert!(rows.iter().any(|row| row[0].starts_with(&address)), "{address} in {rows:?}");
    }
    page.open_page("Slots");
    assert_eq!(page.await_rows("Ranges", |row| row[4] == "as wanted").len(), 4);
    page.ask("point 1023 64 16");
    assert!(page.text().contains("Slot 1023: primary "));
    page.ask("back");
    assert_eq!(page.rows("Nodes").len(), 4, "as every browser goes back");
    page.all_fit("good");

    nodes[1].kill9();
    let dead = nodes[1].address().to_string();
    let text = page.says(&format!("Node {dead} is silent."));
    assert!(text.contains("Since "), "{text}");
    let text = page.says("1 of 3 nodes is missing.");
    assert!(
        text.contains("All 1024 slots are served") && text.contains("it copies what it has missed"),
        "{text}"
    );
    page.await_state("warning");
    page.ask(&format!("cause Node {dead} is silent."));
    eventually("it is still shown", || page.rows("Nodes").iter().any(|row| row[0].starts_with(&dead)));
    let rows = page.rows("Nodes");
    let row = rows.iter().find(|row| row[0].starts_with(&dead)).expect("it is still shown");
    assert!(row[1].ends_with("ago: old") && row[2].starts_with("was "), "{row:?}");
    page.open_page("Slots");
    page.await_rows("Ranges", |row| row[2] != dead && row[4] == "a copy is missing");
    page.all_fit("dead");
    // Most copies are missing now.
    nodes[2].kill9();
    page.says("1024 of 1024 slots are not served now.");
    assert_eq!(page.ask("state"), "bad");
    page.says("so no other node may take them over");
    page.open_page("Slots");
    let rows = page.rows("Ranges");
    assert!(rows[1..].iter().all(|row| row[4].contains("not served")), "{rows:?}");
    page.all_fit("lost");

    nodes[1].restart();
    nodes[2].restart();
    page.says("All 1024 slots are served, and every node is there.");
    page.await_state("good");
    // One that hangs makes no node look silent.
    harness::signal(registry.child.id(), "STOP");
    for _ in 0..40 {
        std::thread::sleep(Duration::from_millis(200));
        let text = page.text();
        assert!(!text.contains(&format!("Node {} is silent", nodes[0].address())), "{text}");
    }
    registry.child.kill().expect("it is our child");
    page.says("The registry does not answer");
    assert!(page.text().contains("All 1024 slots are served."));
    page.close();
}

#[test]
fn the_page_of_a_node_without_a_cluster_shows_what_it_does() {
    if !has_browser() {
        return;
    }
    let primary = Server::start(Options::shards(2));
    let mut client = primary.client();
    assert_eq!(client.ask("CONFIG SET slowlog-log-slower-than 1"), Value::ok());
    for n in 0..2_000 {
        client.must(&args!["SET", format!("key:{n}"), "v".repeat(1000)]);
    }
    let mut page = Page::open(&primary);
    page.says("This node works.");
    let text = page.says("This node has no replicas.");
    assert!(text.contains("none so far") && !text.contains("What each node does"), "{text}");
    let rows = page.rows("Latency");
    assert!(rows.iter().any(|row| row[0] == "set" && row[1] == "2,000"), "{rows:?}");
    assert!(page.rows("Slow commands").len() > 1);
    // An estimate: while the first files come, a new key may count as an old one.
    let space = &page.rows("Space by table")[1];
    let keys: u32 = space[1].replace(',', "").parse().expect("a number");
    assert!(space[0] == "0" && (1_800..=2_000).contains(&keys), "{space:?}");
    assert_eq!(
        page.ask("tab 8"),
        serde_json::json!(["Now", "Clients", "Top", "5 minutes", "1 hour", "Clients", "JSON", "Metrics"])
    );
    eventually("the graph has points", || page.ask("graph keys")["points"].as_u64() > Some(0));
    assert_eq!(page.ask("graph clients")["figure"], "1");
    page.open_page("Clients");
    let rows = page.rows("Clients");
    assert!(rows.len() == 2 && rows[1][4] == "set", "{rows:?}");
    page.open_page("Now");

    // What others say of themselves is text.
    let name = "<img/src=x/onerror=document.title='caught'>";
    let replica = Server::start(Options::shards(1).with(&["--replica-announce-ip", name]));
    replicate(&replica, &primary);
    eventually("it follows", || is_up(&replica));
    page.says(name);
    assert_eq!(client.ask("SAVE"), Value::ok());
    eventually("the backup is shown", || !page.text().contains("none so far"));
    page.fits("node");
    let mut following = Page::open(&replica);
    following.says("This node works.");
    drop(primary);
    following.says("is down");
    following.says("This node tries again every second");
    assert_eq!(following.ask("state"), "bad");
    following.close();
    page.says("This node does not answer.");
    assert_eq!(page.ask("state"), "unknown");
}

/// A node of a cluster that is in a file and has one copy of each slot.
fn joined(dir: &Path) -> Server {
    let url = format!("file://{}/shop", dir.display());
    let node = Server::start(Options::shards(1).with(&["--cluster", &url, "--cluster-copies", "1"]));
    eventually("it serves", || node.client().ask("GET none").is_nil());
    node
}

/// Gives a table of the cluster a name that no command would give it.
fn rename(dir: &Path, name: &str, next: &str) {
    let lock = File::create(dir.join("shop.lock")).expect("it is there");
    lock.lock().expect("others have it only for a moment");
    let file = dir.join("shop");
    let mut content: Json = serde_json::from_slice(&fs::read(&file).expect("the registry")).expect("JSON");
    let entry = &mut content["entries"]["map/0"]["value"];
    let mut map: Json = serde_json::from_str(entry.as_str().expect("text")).expect("the map");
    map["epoch"] = (map["epoch"].as_u64().expect("a number") + 1).into();
    let tables = map["tables"].as_array_mut().expect("tables");
    tables.iter_mut().find(|table| table["name"] == name).expect("it was added")["name"] = next.into();
    *entry = map.to_string().into();
    fs::write(dir.join("next"), content.to_string()).expect("it is written");
    fs::rename(dir.join("next"), file).expect("it takes its place");
}

#[test]
fn orders_from_the_page_are_done_and_shown() {
    if !has_browser() {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let (node, other) = (joined(dir.path()), joined(dir.path()));
    let addresses = [&node, &other].map(|node| node.address().to_string());
    let url = format!("file://{}/shop", dir.path().display());
    let added = Command::new(haypile_binary())
        .args(["cluster", "table", "add", "orders", "--copies", "1", &url])
        .status();
    assert!(added.expect("it runs").success());
    // What others have named is text.
    let name = "<img/src=x/onerror=document.title='caught'>";
    rename(dir.path(), "orders", name);
    let mut client = node.client();
    for n in 0..1_000 {
        client.must(&args!["SET", format!("key:{n}"), "v".repeat(100)]);
    }
    let mut page = Page::open(&node);
    page.says("All 2048 slots are served, and every node is there.");
    page.open_page("Tables");
    page.says(name);
    page.open_page("Moves");
    page.ask("press Rebalance …");
    page.says("none of its users has a password");
    page.ask("press Close");

    client.must(&args!["ACL", "SETUSER", name, "on", ">secret", "~*", "&*", "+@all"]);
    eventually("the page knows", || {
        page.ask("press Rebalance …");
        let asks = page.text().contains("Password");
        if !asks {
            page.ask("press Close");
        }
        asks
    });
    page.ask(&format!("fill User {name}"));
    page.ask("fill Password guess");
    page.ask("press Show the plan");
    page.says("Wrong name or password.");
    page.ask("fill Password secret");
    page.ask("press Show the plan");
    page.says("The plan");
    page.fits("plan");
    page.ask("press Rebalance");
    page.says("The nodes do this now");
    page.ask("press Close");
    page.open_page("Nodes");
    // The slots that each node serves, if these are those that it is to serve.
    let shares = |page: &mut Page| {
        let rows = page.rows("Nodes");
        addresses.each_ref().map(|address| {
            let row = rows.iter().find(|row| row[0].starts_with(address));
            let (is, wanted) = row?[2].split_once(" of ")?;
            (is == wanted).then(|| is.replace(',', "").parse::<u32>().ok()).flatten()
        })
    };
    // The first node had the first table alone.
    eventually("both have about as many slots", || {
        shares(&mut page).iter().all(|slots| slots.is_some_and(|slots| (900..1_150).contains(&slots)))
    });
    page.open_page("Events");
    page.says(&format!("{name} at {}", addresses[0]));
    page.says("wants copies and primaries to be spread evenly");
    // The password is known until the page is closed.
    page.open_page("Nodes");
    page.ask(&format!("order drain {}", addresses[1]));
    page.says("The plan");
    page.ask("press Drain");
    page.says("The nodes do this now");
    page.ask("press Close");
    eventually("one has all slots", || shares(&mut page) == [Some(2048), Some(0)]);
    page.says("is to be empty");
    page.fits("drained");
    for n in 0..1_000 {
        assert_eq!(client.ask(&format!("GET key:{n}")), Value::bulk("v".repeat(100)));
    }
    page.close_after(&["401"]);
}

/// What the admin port answers, with its headers. It may close the connection before it has read everything.
pub fn said(server: &Server, line: &str, headers: &str, body: &str) -> String {
    let address = server.admin_address();
    let mut stream = TcpStream::connect(address).expect("the admin port listens");
    let head = format!("{line} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n{headers}\r\n");
    stream.write_all((head + body).as_bytes()).expect("it is connected");
    let mut answer = Vec::new();
    let _closed = stream.read_to_end(&mut answer);
    String::from_utf8(answer).expect("it answers text")
}

#[test]
fn orders_are_taken_only_from_users_who_may_do_everything() {
    let dir = tempfile::tempdir().expect("a directory");
    let node = joined(dir.path());
    let order = |headers: &str, body: &str| {
        said(&node, "POST /api/orders?plan", &format!("{headers}Content-Length: {}\r\n", body.len()), body)
    };
    let by = |user: &str| format!("X-Haypile: 1\r\nAuthorization: Basic {}\r\n", BASE64.encode(user));
    let rebalance = r#"{"order":"rebalance"}"#;
    let refuses = |answer: &str, code: &str, why: &str| {
        assert!(answer.starts_with(&format!("HTTP/1.1 {code} ")) && answer.contains(why), "{answer}");
    };
    refuses(
        &order(&by("default:"), rebalance),
        "403",
        "ACL SETUSER admin on '>SECRET' allkeys allchannels +@all",
    );
    let mut client = node.client();
    assert_eq!(client.ask("ACL SETUSER ann on >secret ~* &* +@all"), Value::ok());
    assert_eq!(client.ask("ACL SETUSER bob on >secret ~* +@read"), Value::ok());
    // Pages of other sites cannot send the header, nor get the leave to do so.
    let ann = by("ann:secret");
    refuses(&order(&ann.replace("X-Haypile: 1\r\n", ""), rebalance), "403", "X-Haypile: 1");
    refuses(&order(&format!("{ann}Origin: http://evil.example\r\n"), rebalance), "403", "another site");
    let asked = "Origin: http://evil.example\r\nAccess-Control-Request-Method: POST\r\nAccess-Control-Request-Headers: x-haypile\r\n";
    let leave = said(&node, "OPTIONS /api/orders", asked, "").to_lowercase();
    assert!(leave.starts_with("http/1.1 405") && !leave.contains("access-control"), "{leave}");

    refuses(&order("X-Haypile: 1\r\n", rebalance), "401", "www-authenticate: Basic");
    refuses(&order(&by("bob:secret"), rebalance), "403", "may not do everything");
    refuses(&order(&by("default:"), rebalance), "403", "has no password");
    refuses(&order(&ann, "drain everything"), "400", "no order");
    refuses(&order(&ann, r#"{"order":"format"}"#), "400", "no order");
    refuses(&order(&ann, &" ".repeat(100_000)), "413", "too long");
    let mut endless = TcpStream::connect(node.admin_address()).expect("it listens");
    let head = format!("POST /api/orders HTTP/1.1\r\nHost: x\r\n{ann}Content-Length: 9\r\n\r\n{{");
    endless.write_all(head.as_bytes()).expect("it is connected");
    assert!(said(&node, "GET /healthz", "", "").ends_with("ok\n"), "others are answered meanwhile");
    let mut answer = String::new();
    endless.read_to_string(&mut answer).expect("it is answered");
    refuses(&answer, "408", "too long to arrive");
    assert!(order(&ann, rebalance).starts_with("HTTP/1.1 200 "), "{}", order(&ann, rebalance));

    for _ in 0..5 {
        refuses(&order(&by("ann:guess"), rebalance), "401", "wrong name or password");
    }
    refuses(&order(&ann, rebalance), "429", "for a minute");
    assert!(said(&node, "GET /api/now", "", "").contains("\"health\""));
}
