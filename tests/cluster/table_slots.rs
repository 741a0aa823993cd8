//! Each table has its own number of slots, and waits for replicas only as its own consistency demands.
//!
//! The faults looked for: a key that is sought in the slot it would have in another table; a table that comes back from
//! a backup with another number of slots; a reply in an `async` table that waits for replicas, or behind a reply that
//! does; and a reply in a `majority` table that does not wait.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::registry::etcd_and_three;
use haypile_tests::nodes::{eventually, pk};
use haypile_tests::old::succeeds;
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread::{self, sleep};
use std::time::Duration;

const KEYS: usize = 120;

fn in_table(node: &Server, table: u32) -> Client {
    let mut client = node.client();
    client.set_timeout(Duration::from_secs(60));
    eventually("the node has the table", || client.ask(&format!("SELECT {table}")) == Value::ok());
    client
}

fn haypile(arguments: &[&str]) -> String {
    succeeds(Command::new(haypile_binary()).args(arguments)).trim().to_owned()
}

fn names() -> Vec<String> {
    (0..KEYS).map(|key| format!("key{key}")).collect()
}

/// Gives each key its table's number and its name as its value.
fn write(node: &Server, table: u32) {
    let sets: Vec<_> = names().iter().map(|name| args!["SET", name, format!("{table}:{name}")]).collect();
    eventually("the table takes writes", || {
        let mut client = in_table(node, table);
        // A cluster disconnects those whose writes it cannot confirm.
        client.send_all(sets.iter().map(Vec::as_slice)).is_ok()
            && sets.iter().all(|_| client.read().is_ok_and(|reply| reply == Value::ok()))
    });
}

fn has_all(node: &Server, table: u32) -> bool {
    let mget = [args!["MGET"], names().into_iter().map(String::into_bytes).collect()].concat();
    let values: Vec<Value> = names().iter().map(|name| Value::bulk(format!("{table}:{name}"))).collect();
    in_table(node, table).call(&mget).is_ok_and(|reply| reply.items() == values)
}

fn has_slots(node: &Server, table: u32, slots: usize) -> bool {
    pk(node.address(), &format!("INFO TABLE {table}")).contains(&format!("partition_num: {slots}\r\n"))
}

/// How many of the seven slots of table 1 a node has.
fn copies(node: &Server) -> usize {
    pk(node.address(), "INFO SLOT db1:0-6").matches("binlog_offset").count()
}

/// Makes a node the primary of all slots of a table, and waits until every node knows that.
fn move_all(cluster: &Cluster, (table, slots): (u32, usize), to: usize, address: SocketAddr) {
    let (said, is_accepted) =
        cluster.tool(&format!("move 0-{} --table {table} --to {address} --yes", slots - 1));
    assert!(is_accepted || said.contains("already"), "{said}");
    for (at, node) in cluster.nodes.iter().enumerate() {
        let line = if at == to { "Role: Master".to_owned() } else { format!("master: {address}") };
        let count =
            || pk(node.address(), &format!("INFO SLOT db{table}:0-{}", slots - 1)).matches(&line).count();
        eventually("the slots have moved", || count() == slots);
    }
}

/// Checks the commands about all keys of a table that `write` has filled.
fn assert_whole(node: &Server, table: u32, slots: usize) {
    assert!(has_slots(node, table, slots) && has_all(node, table));
    let mut client = in_table(node, table);
    let expected: BTreeSet<String> = names().into_iter().collect();
    assert_eq!(client.ask("DBSIZE").int(), Some(KEYS as i64));
    assert_eq!(client.ask("KEYS *").items().iter().map(Value::said).collect::<BTreeSet<_>>(), expected);
    assert!(expected.contains(&client.ask("RANDOMKEY").said()));
    let (mut cursor, mut found) = ("0".to_owned(), BTreeSet::new());
    for page in 1.. {
        assert!(page <= slots, "SCAN visits slots that the table does not have: {cursor}");
        let reply = client.ask(&format!("SCAN {cursor} COUNT 1000"));
        let [next, keys] = reply.items() else { panic!("{reply:?}") };
        found.extend(keys.items().iter().map(Value::said));
        cursor = next.said();
        if cursor == "0" {
            break;
        }
    }
    assert_eq!(found, expected);
}

#[test]
fn a_table_has_its_own_number_of_slots() {
    let mut cluster = Cluster::start(3, &Options::shards(2));
    for (slots, why) in [("0", "invalid value"), ("many", "invalid value"), ("1025", "1 to 1024 slots")] {
        let (said, is_added) = cluster.tool(&format!("table add wrong --slots {slots}"));
        assert!(!is_added && said.contains(why), "{slots}: {said}");
    }
    cluster.must("table add few --slots 7 --consistency majority");
    cluster.must("table add one --slots 1 --consistency majority");
    (0..3).for_each(|table| write(&cluster.nodes[table as usize], table));
    for node in &cluster.nodes {
        [(0, 1024), (1, 7), (2, 1)].into_iter().for_each(|(table, slots)| assert_whole(node, table, slots));
        // The CRC-32 of `123456789` is 3421780262.
        assert_eq!(in_table(node, 1).ask("CLUSTER KEYSLOT 123456789"), Value::Int(3_421_780_262 % 7));
        for command in ["MOVE key1 0", "COPY key1 copy DB 2"] {
            let refused = in_table(node, 1).ask(command).error_text();
            assert_eq!(refused, "ERR the two tables have different numbers of slots", "{command}");
        }
    }
    let status = cluster.must("status");
    assert!(status.contains("few (3 copies, majority): all 7 slots are served"), "{status}");

    let address = cluster.nodes[0].address();
    let (said, is_moved) = cluster.tool(&format!("move 7 --table 1 --to {address} --yes"));
    assert!(!is_moved && said.contains("up to 6"), "{said}");
    [(1, 7), (2, 1)].into_iter().for_each(|table| move_all(&cluster, table, 0, address));
    let mut client = in_table(&cluster.nodes[0], 1);
    let script = args!["EVAL", "return #redis.call('KEYS', '*')", "0"];
    assert_eq!(client.must(&script), Value::Int(KEYS as i64), "other tables do not matter");
    let script = args!["EVAL", "redis.call('SELECT', 2) return redis.call('GET', 'key1')", "0"];
    assert!(!client.must(&script).error_text().is_empty(), "it would look in the wrong slot");
    let transaction = [args!["MULTI"], args!["SELECT", "1"], args!["DBSIZE"], args!["EXEC"]];
    let replies =
        format!("{:?}", in_table(&cluster.nodes[0], 2).must_all(&transaction).last().map(Value::items));
    assert!(!replies.contains("Int("), "it has counted the keys of one slot: {replies}");

    // The node comes back without its data, and gets it by a full sync.
    cluster.nodes[0].kill9();
    fs::remove_dir_all(cluster.nodes[0].data_dir()).expect("it is there");
    eventually("others have taken over", || (1..3).all(|table| has_all(&cluster.nodes[1], table)));
    cluster.nodes[0].restart();
    eventually("it has copies again", || copies(&cluster.nodes[0]) == 7);
    eventually("it counts as a node", || {
        cluster.tool(&format!("move 0-6 --table 1 --to {address} --plan")).1
    });
    move_all(&cluster, (1, 7), 0, address);
    assert_whole(&cluster.nodes[0], 1, 7);

    cluster.must("table remove few --yes");
    eventually("no node has it", || cluster.nodes.iter().all(|node| !has_slots(node, 1, 7)));
    eventually("its number is free", || {
        let is_first = cluster.must("table add other --slots 100").starts_with("table 1:");
        is_first || !cluster.tool("table remove other --yes").1
    });
    assert_eq!(in_table(&cluster.nodes[1], 1).ask("DBSIZE"), Value::Int(0));
    write(&cluster.nodes[1], 1);
    assert_whole(&cluster.nodes[2], 1, 100);
}

/// Replaces a stopped node's data by a backup.
fn restore(node: &Server, backup: &str) {
    let restored = node.data_dir().with_extension("restored");
    haypile(&["restore", backup, restored.to_str().expect("it is text")]);
    fs::rename(node.data_dir(), node.data_dir().with_extension("lost")).expect("it is there");
    fs::rename(restored, node.data_dir()).expect("it is on the same disk");
}

#[test]
fn backups_and_exports_keep_the_keys_of_a_table_with_few_slots() {
    let mut cluster = Cluster::start(3, &Options::shards(2));
    cluster.must("table add few --slots 7 --consistency majority");
    write(&cluster.nodes[0], 1);
    // With one copy, nothing but the backup of its own node knows of the table's only slot.
    cluster.must("table add one --slots 1 --copies 1");
    write(&cluster.nodes[0], 2);
    let backup = |node: &Server| haypile(&["backup", "-p", &node.port().to_string()]);
    let backups: Vec<String> = cluster.nodes.iter().map(backup).collect();
    cluster.nodes.iter_mut().for_each(Server::kill9);
    let url = cluster.url.replace("/shop", "/shop2");
    for (node, backup) in cluster.nodes.iter_mut().zip(&backups) {
        restore(node, backup);
        node.options = Options::shards(2).with(&["--cluster", &url]);
        node.restart();
    }
    cluster.url = url;
    eventually("all nodes have joined", || cluster.tool("elect").0.contains("its nodes bring data"));
    cluster.must("elect --accept-loss --yes");
    cluster.await_served();
    for node in &cluster.nodes {
        eventually("the keys are back", || has_all(node, 1) && has_all(node, 2));
        assert!(has_slots(node, 1, 7) && has_slots(node, 2, 1));
    }

    let node = &mut cluster.nodes[0];
    eventually("it has all copies", || copies(node) == 7);
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("all.rdb").to_str().expect("it is text").to_owned();
    let (plain, port) = (Server::start(Options::shards(1)), node.port().to_string());
    eventually("its export has the keys", || {
        haypile(&["export", &file, "-p", &port, "--partial"]);
        assert_eq!(plain.client().ask("FLUSHALL"), Value::ok());
        haypile(&["import", &file, "-p", &plain.port().to_string()]);
        has_all(&plain, 1)
    });
    node.kill9();
    haypile(&["check", node.data_dir().to_str().expect("it is text")]);
}

#[test]
fn a_node_of_an_earlier_version_takes_no_part_while_a_table_has_its_own_slots() {
    let Some((_dir, registry, _nodes)) = etcd_and_three(&[]) else { return };
    let tool = Cluster { nodes: Vec::new(), url: registry.url.clone() };
    tool.must("table add few --slots 7");
    registry.set_entry("nodes/old", r#"{"address":"127.0.0.1:1","start":"boot","tables":16}"#);
    eventually("the status says why", || registry.status().0.contains("127.0.0.1:1 has an earlier version"));
    let (said, is_added) = tool.tool("table add more --slots 8");
    assert!(!is_added && said.contains("127.0.0.1:1 has an earlier version"), "{said}");
    tool.must("table remove few --yes");
    eventually("it may take part", || !registry.status().0.contains("has an earlier version"));
    assert!(!tool.must("table list").contains("few"));
}

/// Another way to a node, on which its replicas get nothing while `is_stalled`. Heartbeats and forwarded commands pass,
/// so the node keeps its lease.
fn relay(target: SocketAddr, is_stalled: &Arc<AtomicBool>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let (address, is_stalled) = (listener.local_addr().expect("it is bound"), is_stalled.clone());
    let connect = move |client: TcpStream| -> io::Result<()> {
        let (node, is_replica) = (TcpStream::connect(target)?, Arc::new(AtomicBool::new(false)));
        let (back, is_stalled, is_held) =
            ((node.try_clone()?, client.try_clone()?), is_stalled.clone(), is_replica.clone());
        thread::spawn(move || {
            pass(back, |_| {
                while is_held.load(SeqCst) && is_stalled.load(SeqCst) {
                    sleep(Duration::from_millis(5));
                }
            })
        });
        thread::spawn(move || {
            pass((client, node), |bytes| {
                is_replica.fetch_or(bytes.windows(14).any(|word| word == b"HAYPILE-FOLLOW"), SeqCst);
            })
        });
        Ok(())
    };
    // The node may not listen yet.
    thread::spawn(move || listener.incoming().flatten().for_each(|client| drop(connect(client))));
    address
}

/// Copies bytes until either side ends. `before` sees them first.
fn pass((mut from, mut to): (TcpStream, TcpStream), before: impl Fn(&[u8])) -> io::Result<()> {
    let mut bytes = vec![0; 64 << 10];
    to.set_nodelay(true)?;
    while let Ok(length @ 1..) = from.read(&mut bytes) {
        before(&bytes[..length]);
        if to.write_all(&bytes[..length]).is_err() {
            break;
        }
    }
    from.shutdown(Shutdown::Both).and(to.shutdown(Shutdown::Both))
}

const ORDERS: u32 = 1;

/// Tables 0 and 2 are `async`, and `ORDERS` is `majority`. The first node is the primary of everything.
fn mixed_cluster(is_stalled: &Arc<AtomicBool>) -> Cluster {
    let options = Options::shards(2).with(&["--default-slot-num", "16", "--repl-timeout", "3"]);
    let mut nodes: Vec<Server> = (0..3).map(|_| Server::prepare(options.clone())).collect();
    let addresses: Vec<SocketAddr> = nodes.iter().map(|node| relay(node.address(), is_stalled)).collect();
    let url = format!("haypile://{},{},{}/shop", addresses[0], addresses[1], addresses[2]);
    for (node, address) in nodes.iter_mut().zip(&addresses) {
        let port = address.port().to_string();
        node.options = options.clone().with(&["--cluster-announce-port", &port, "--cluster", &url]);
        node.restart();
    }
    let cluster = Cluster { nodes, url };
    cluster.await_served();
    cluster.must("table add orders --consistency majority");
    cluster.must("table add cache");
    (0..3).for_each(|table| move_all(&cluster, (table, 16), 0, addresses[0]));
    (0..3).for_each(|table| write(&cluster.nodes[0], table));
    cluster
}

/// Runs a command of each kind that takes its own way through a node. The keys lie on both shards.
fn use_table(node: &Server, table: u32) {
    let mut client = in_table(node, table);
    for name in &names()[..8] {
        assert_eq!(client.must(&args!["SET", name, "new"]), Value::ok());
        assert_eq!(client.must(&args!["GET", name]), Value::bulk("new"));
    }
    assert_eq!(client.ask("MSET a 1 b 2 c 3 d 4 e 5 f 6"), Value::ok());
    assert_eq!(client.ask("MGET a b c d e f").items()[5], Value::bulk("6"));
    let transaction = [args!["MULTI"], args!["INCR", "a"], args!["INCR", "d"], args!["EXEC"]];
    assert_eq!(client.must_all(&transaction)[3].items(), [Value::Int(2), Value::Int(5)]);
    assert_eq!(client.must(&args!["EVAL", "return redis.call('INCR', KEYS[1])", "1", "b"]), Value::Int(3));
    let members = (0..5000).map(|member| member.to_string().into_bytes());
    assert_eq!(
        client.must(&args!["SADD", "set"].into_iter().chain(members).collect::<Vec<_>>()),
        Value::Int(5000)
    );
    assert_eq!(client.ask("SMEMBERS set").items().len(), 5000);
    assert_eq!(client.must(&args!["SET", "long", "x".repeat(2 << 20)]), Value::ok());
    let mut blocked = in_table(node, table);
    blocked.send(&args!["BLPOP", "list", "0"]).expect("it is connected");
    assert_eq!(client.ask("RPUSH list job"), Value::Int(1));
    assert_eq!(blocked.read().expect("it is served").items()[1], Value::bulk("job"));
    assert_eq!(client.ask("FLUSHDB"), Value::ok());
    assert_eq!(client.ask("GET a"), Value::NilBulk);
}

/// Sends commands, and reads the replies to all but the last.
fn begin(node: &Server, table: u32, commands: &[&str]) -> (String, Client) {
    let (mut client, (last, others)) = (in_table(node, table), commands.split_last().expect("there is one"));
    others.iter().for_each(|command| assert_eq!(client.ask(command).error_text(), ""));
    client
        .send(&last.split('|').map(|word| word.as_bytes().to_vec()).collect::<Vec<_>>())
        .expect("it is connected");
    (commands.join(", "), client)
}

/// The start of what a client has been sent. It is empty if there is nothing, or the client is disconnected.
fn unread(client: &Client) -> String {
    let mut bytes = [0; 200];
    client.set_timeout(Duration::from_millis(1));
    let length = client.tcp().peek(&mut bytes).unwrap_or(0);
    String::from_utf8_lossy(&bytes[..length]).into_owned()
}

/// Asserts that no client has been answered, unless with an error because it has waited too long.
fn assert_unconfirmed(waiting: &[(String, Client)]) {
    for (what, client) in waiting {
        let reply = unread(client);
        assert!(
            reply.is_empty()
                || reply.starts_with("-CLUSTERDOWN")
                || reply.contains("may have run there or not"),
            "{what}: {reply}"
        );
    }
}

fn set_repl_timeout(cluster: &Cluster, seconds: u32) {
    for node in &cluster.nodes {
        assert_eq!(node.client().ask(&format!("CONFIG SET repl-timeout {seconds}")), Value::ok());
    }
}

#[test]
fn only_a_majority_table_waits_for_stalled_replicas() {
    let is_stalled = Arc::new(AtomicBool::new(false));
    let cluster = mixed_cluster(&is_stalled);
    let [primary, other, _] = &cluster.nodes[..] else { panic!("there are three") };
    let mut counter = in_table(primary, ORDERS);
    let mut await_keys = |new: usize| {
        eventually("the write has run", || counter.ask("DBSIZE").int() == Some((KEYS + new) as i64));
    };
    let undeclared = "EVAL|return redis.call('INCR', 'counter')|0";
    let mut subscriber = primary.client();
    assert_eq!(subscriber.ask("CONFIG SET notify-keyspace-events E$"), Value::ok());
    assert_eq!(subscriber.ask("SUBSCRIBE __keyevent@2__:incrby").items().len(), 3);

    // The writes below begin only while the stalled links last.
    set_repl_timeout(&cluster, 600);
    is_stalled.store(true, SeqCst);
    // A script that may read any table goes on as long as there is nothing unconfirmed to read.
    assert_eq!(begin(primary, 2, &["SET k v", undeclared]).1.read().expect("it is answered"), Value::Int(1));
    assert_eq!(subscriber.read().expect("the event comes").items()[2], Value::bulk("counter"));
    let mut waiting = vec![
        begin(primary, ORDERS, &["SET|first|v"]),
        begin(primary, 0, &["SET moved v", "MOVE|moved|1"]),
        begin(primary, 2, &["MULTI", "SET {both} v", "SELECT 1", "SET {both} v", "EXEC"]),
        begin(primary, ORDERS, &["MSET|m1|v|m2|v|m3|v|m4|v"]),
    ];
    await_keys(7);
    // These are more than a node has links to another.
    for number in 0..40 {
        waiting.push(begin(other, ORDERS, &[&format!("SET|forwarded{number}|v")]));
        await_keys(8 + number);
    }
    set_repl_timeout(&cluster, 3);
    waiting.push(begin(primary, ORDERS, &["GET|first"]));
    waiting.push(begin(primary, 0, &["MULTI", "SELECT 1", "GET first", "EXEC"]));
    [primary, other].into_iter().for_each(|node| use_table(node, 2));
    assert_eq!(in_table(other, 0).ask("INCR n"), Value::Int(1));
    assert_unconfirmed(&waiting);

    // After a while the node gives up on its replicas, and lets no write to `orders` begin.
    let mut late = Vec::new();
    eventually("a write is refused", || {
        late.push(begin(primary, ORDERS, &[&format!("SET|late{}|v", late.len())]));
        sleep(Duration::from_millis(250));
        late.iter().any(|(_, client)| unread(client).starts_with("-CLUSTERDOWN"))
    });
    waiting.append(&mut late);
    assert_eq!(primary.client().ask("CONFIG SET appendfsync always"), Value::ok());
    [primary, other].into_iter().for_each(|node| use_table(node, 2));
    assert_eq!(in_table(other, 0).ask("INCR n"), Value::Int(2));
    waiting.push(begin(primary, 2, &["EVAL|redis.call('SELECT', 1) return redis.call('GET', 'first')|0"]));
    sleep(Duration::from_millis(300));
    assert_unconfirmed(&waiting);

    is_stalled.store(false, SeqCst);
    write(other, ORDERS);
    assert_eq!(in_table(other, ORDERS).ask("GET first"), Value::bulk("v"));
}

fn is_disconnected(client: &Client) -> bool {
    client.set_timeout(Duration::from_millis(1));
    match client.tcp().peek(&mut [0]) {
        Ok(length) => length == 0,
        Err(error) => error.kind() == std::io::ErrorKind::ConnectionReset,
    }
}

#[test]
#[ignore = "slow: make test-long"]
fn a_client_whose_reply_another_core_holds_for_stalled_replicas_is_disconnected() {
    let is_stalled = Arc::new(AtomicBool::new(false));
    let cluster = mixed_cluster(&is_stalled);
    let primary = &cluster.nodes[0];
    let blocked = [ORDERS, 2].map(|table| begin(primary, table, &["BLPOP|list|0"]).1);
    eventually("they are blocked", || primary.client().info("blocked_clients") == 2);
    is_stalled.store(true, SeqCst);
    let mut waiting = vec![begin(primary, ORDERS, &["MSET|m1|v|m2|v|m3|v|m4|v"])];
    waiting.extend((0..8).map(|number| begin(primary, ORDERS, &[&format!("SET|held{number}|v")])));
    for (what, client) in &waiting {
        eventually(what, || is_disconnected(client) || unread(client).starts_with("-CLUSTERDOWN"));
    }
    assert!(!blocked.iter().any(is_disconnected));
    is_stalled.store(false, SeqCst);
}
