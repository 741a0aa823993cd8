//! Debian's nutcracker in front of two nodes in sharding mode, configured as docs/codis.md says: both agree on where each key
//! lies, and a node that is gone takes only its own keys with it.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value, free_address, installed};
use haypile_tests::nodes::eventually;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};

const SLOTS: u32 = 4;
const KEYS: usize = 10_000;

struct Proxy {
    child: Child,
    address: SocketAddr,
}

impl Proxy {
    fn start(dir: &Path, nodes: &[&Server; 2]) -> Proxy {
        let [address, stats] = [free_address(), free_address()];
        // One name for each slot, in the order of the slots.
        let servers = (0..SLOTS).map(|slot| {
            let node = nodes[usize::from(slot >= SLOTS / 2)];
            format!("    - {}:1 slot{slot}\n", node.address())
        });
        let text = format!(
            "pika:\n  listen: {address}\n  redis: true\n  hash: crc32a\n  distribution: modula\n  hash_tag: \"{{}}\"\n  \
             auto_eject_hosts: false\n  timeout: 2000\n  server_retry_timeout: 200\n  servers:\n{}",
            servers.collect::<String>()
        );
        let file = dir.join("nutcracker.yml");
        fs::write(&file, text).expect("the directory is writable");
        let log = File::create(dir.join("nutcracker.log")).expect("the directory is writable");
        let mut command = Command::new("nutcracker");
        command.arg("-c").arg(&file).args(["-a", "127.0.0.1", "-s", &stats.port().to_string()]);
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn();
        let proxy = Proxy { child: child.expect("it is installed"), address };
        eventually("the proxy listens", || Client::connect(address).is_ok());
        proxy
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.child.kill().expect("it is our child");
        self.child.wait().expect("it is our child");
    }
}

/// Plain keys, and keys with a tag in the middle.
fn keys() -> impl Iterator<Item = (String, u32)> {
    (0..KEYS).map(|number| {
        let (key, hashed) = match number % 2 {
            0 => (format!("key:{number}"), format!("key:{number}")),
            _ => (format!("user:{{{}}}:{number}", number / 10), (number / 10).to_string()),
        };
        (key, crc32fast::hash(hashed.as_bytes()) % SLOTS)
    })
}

#[test]
fn nutcracker_and_the_nodes_agree_on_where_keys_lie() {
    if !installed("nutcracker") {
        return;
    }
    let start = || {
        let mode = ["--instance-mode", "sharding", "--default-slot-num", "4"];
        Server::start(Options::shards(1).with(&mode))
    };
    let (first, mut second) = (start(), start());
    for (node, slots) in [(&first, "0-1"), (&second, "2-3")] {
        assert_eq!(node.client().ask(&format!("PKCLUSTER ADDSLOTS {slots}")).said(), "OK");
    }
    let dir = tempfile::tempdir().expect("a directory");
    let proxy = Proxy::start(dir.path(), &[&first, &second]);
    let connect = || Client::connect(proxy.address).expect("it listens");
    let mut client = connect();
    let sets: Vec<_> = keys().map(|(key, _)| args!["SET", key, key]).collect();
    for some in sets.chunks(100) {
        assert!(client.must_all(some).iter().all(|reply| *reply == Value::ok()));
    }
    let (mut one, mut other) = (first.client(), second.client());
    for (key, slot) in keys() {
        let node = if slot < SLOTS / 2 { &mut one } else { &mut other };
        assert_eq!(node.must(&args!["GET", key]), Value::bulk(&key), "{key} of slot {slot}");
    }
    // A client that knows no proxy cannot store it astray.
    let (astray, _) = keys().find(|(_, slot)| *slot == 3).expect("there are some");
    assert_eq!(one.must(&args!["SET", astray, "x"]).error_text(), "ERR Partition not found");

    second.kill9();
    let mut client = connect();
    for (key, slot) in keys().take(200) {
        let reply = client.must(&args!["GET", key]);
        match slot < SLOTS / 2 {
            true => assert_eq!(reply, Value::bulk(&key)),
            false => assert!(!reply.error_text().is_empty(), "{key}: {reply:?}"),
        }
    }
    second.restart();
    let is_back = |(key, _): (String, u32)| {
        connect().call(&args!["GET", key]).is_ok_and(|reply| reply == Value::bulk(&key))
    };
    eventually("all keys are there again", || keys().take(20).all(is_back));
}
