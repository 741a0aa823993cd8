//! Helpers for tests with several nodes: waiting for them, and comparing their data.

pub mod cluster;
pub mod network;
pub mod power;
pub mod registry;

use crate::args;
use crate::harness::{Client, Server, Value};
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

/// Shorter than the time limit of a test, so that the test reports what it was waiting for.
const PATIENCE: Duration = Duration::from_secs(90);

pub fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !holds() {
        assert!(Instant::now() < deadline, "not within {PATIENCE:?}: {what}");
        sleep(Duration::from_millis(20));
    }
}

/// Waits until each node has keys of many slots written.
pub fn take_writes(nodes: &[Server]) {
    for (at, node) in nodes.iter().enumerate() {
        let mut client = None;
        for key in 0..40 {
            let set = args!["SET", format!("try{key}"), at.to_string()];
            eventually("it takes writes", || {
                let said = client.get_or_insert_with(|| node.client()).call(&set);
                // A cluster disconnects those whose writes it cannot confirm.
                said.inspect_err(|_| client = None).is_ok_and(|said| said == Value::ok())
            });
        }
    }
}

/// The reply to a PKCLUSTER command, from a node that may be gone.
pub fn pk(address: SocketAddr, command: &str) -> String {
    let Ok(mut client) = Client::connect(address) else { return "no connection".into() };
    client.set_timeout(Duration::from_secs(60));
    let words: Vec<Vec<u8>> =
        format!("PKCLUSTER {command}").split(' ').map(|word| word.as_bytes().to_vec()).collect();
    match client.call(&words) {
        Ok(reply) => reply.said(),
        Err(error) => error.to_string(),
    }
}

/// The metrics page of the admin port.
pub fn metrics(server: &Server) -> String {
    admin_page(server, "/metrics")
}

/// A page of the admin port, with its headers.
pub fn admin_page(server: &Server, path: &str) -> String {
    let mut page = TcpStream::connect(server.admin_address()).expect("the admin port listens");
    let request = format!("GET {path} HTTP/1.0\r\nHost: {}\r\n\r\n", server.admin_address());
    page.write_all(request.as_bytes()).expect("it is connected");
    let mut text = String::new();
    page.read_to_string(&mut text).expect("it answers");
    text
}

/// A sentinel that changes a node's role disconnects all clients, more than once.
pub fn patiently(server: &Server, command: &[Vec<u8>]) -> Value {
    let ask = || server.client().call(command).ok();
    (0..9).find_map(|_| ask()).expect("the node runs")
}

pub fn info_text(server: &Server) -> String {
    let reply = patiently(server, &args!["INFO", "replication"]);
    String::from_utf8_lossy(reply.bytes().expect("INFO answers text")).into_owned()
}

pub fn info(server: &Server, field: &str) -> String {
    let text = info_text(server);
    let line = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':').map(str::to_owned));
    line.unwrap_or_else(|| panic!("no {field} in {text}"))
}

pub fn replicate(replica: &Server, primary: &Server) {
    let reply = replica.client().ask(&format!("REPLICAOF 127.0.0.1 {}", primary.port()));
    assert!(reply.error_text().is_empty(), "{reply:?}");
}

/// Restarts a node in the role of its configuration, as if no command had given it another.
pub fn restart_as_configured(server: &mut Server) {
    std::fs::remove_file(server.data_dir().join("role")).expect("a command has given it a role");
    server.restart();
}

pub fn is_up(replica: &Server) -> bool {
    info(replica, "role") == "slave" && info(replica, "master_link_status") == "up"
}

/// Every key of every database with its value and expiry time.
pub fn contents(server: &Server) -> BTreeMap<(usize, Vec<u8>), (Vec<u8>, i64)> {
    let mut client = server.client();
    let mut all = BTreeMap::new();
    for db in 0..16 {
        client.ask(&format!("SELECT {db}"));
        let mut cursor = b"0".to_vec();
        loop {
            let reply = client.must(&args!["SCAN", cursor, "COUNT", "500"]);
            let [next, keys] = reply.items() else { panic!("{reply:?}") };
            let keys: Vec<&[u8]> = keys.items().iter().filter_map(Value::bytes).collect();
            let asked: Vec<_> =
                keys.iter().flat_map(|key| [args!["DUMP", key], args!["PEXPIRETIME", key]]).collect();
            client.send_all(asked.iter().map(Vec::as_slice)).expect("it is connected");
            for key in keys {
                let mut answer = || {
                    let answer = client.read().expect("it answers");
                    assert_eq!(answer.error_text(), "", "{}", key.escape_ascii());
                    answer
                };
                let (dump, end) = (answer().bytes().map(<[u8]>::to_vec), answer().int());
                // The key may have expired between SCAN and DUMP.
                if let (Some(dump), Some(end)) = (dump, end) {
                    all.insert((db, key.to_vec()), (dump, end));
                }
            }
            cursor = next.bytes().expect("a cursor").to_vec();
            if cursor == b"0" {
                break;
            }
        }
    }
    all
}

pub fn caught_up(replica: &Server, primary: &Server) -> bool {
    is_up(replica) && info(replica, "slave_repl_offset") == info(primary, "master_repl_offset")
}

pub fn assert_same(replica: &Server, primary: &Server) {
    eventually("the replica catches up", || caught_up(replica, primary));
    let (have, want) = (contents(replica), contents(primary));
    let differs = want.iter().find(|(key, value)| have.get(key) != Some(value));
    assert!(differs.is_none(), "differs at {:?}", differs.map(|(key, _)| key));
    let extra = have.keys().find(|key| !want.contains_key(key));
    assert!(extra.is_none(), "only the replica has {extra:?}");
    assert!(!want.is_empty(), "there is something to compare");
}

/// Makes the node's port for clients and those of its cores reachable at another address, as for a container, and has
/// the node announce it. Returns the address that stands for the port for clients.
pub fn publish(server: &Server, cores: u16) -> SocketAddr {
    let published = |port| SocketAddr::from(([127, 0, 0, 2], port + 7));
    for port in server.port()..=server.port() + cores {
        let listener =
            TcpListener::bind(published(port)).expect("the node's ports are reserved on all addresses");
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                // The node may have ended.
                let _passed = TcpStream::connect(("127.0.0.1", port)).and_then(|node| pass(client, node));
            }
        });
    }
    let first = published(server.port());
    for (name, value) in [("ip", first.ip().to_string()), ("port", first.port().to_string())] {
        let said = server.client().ask(&format!("CONFIG SET cluster-announce-{name} {value}"));
        assert_eq!(said, Value::ok());
    }
    first
}

fn pass(client: TcpStream, node: TcpStream) -> io::Result<()> {
    for (mut from, mut to) in [(client.try_clone()?, node.try_clone()?), (node, client)] {
        thread::spawn(move || {
            // Either side may end the connection at any moment.
            let _ended = io::copy(&mut from, &mut to).and_then(|_| to.shutdown(Shutdown::Both));
        });
    }
    Ok(())
}

/// Whether, in each table, the cores' numbers of slots differ by no more than this.
pub fn is_even(counts: &[Vec<usize>], difference: usize) -> bool {
    !counts.is_empty()
        && counts.iter().all(|of| of.iter().all(|one| of.iter().all(|other| *one <= other + difference)))
}
