//! A real etcd for tests of clusters.

use super::eventually;
use crate::harness::{Options, Server, free_address, haypile_binary, installed};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

pub struct Registry {
    pub child: Child,
    /// Where it answers.
    pub address: SocketAddr,
    /// Of a cluster in it.
    pub url: String,
    peers: SocketAddr,
    dir: PathBuf,
}

impl Registry {
    pub fn start(dir: &Path) -> Registry {
        Registry::start_with(dir, &[])
    }

    /// `options`: further ones of etcd.
    pub fn start_with(dir: &Path, options: &[&str]) -> Registry {
        let [address, peers] = [free_address(), free_address()];
        let dir = dir.join("etcd");
        let child = spawn(&dir, address, peers, options);
        let registry = Registry { child, address, url: format!("etcd://{address}/shop"), peers, dir };
        registry.answers();
        registry
    }

    fn answers(&self) {
        eventually("etcd answers", || self.status().1 != Some(2));
    }

    pub fn stop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Starts it again behind `stop`, on what is in its directory.
    pub fn restart(&mut self) {
        self.child = spawn(&self.dir, self.address, self.peers, &[]);
        self.answers();
    }

    /// Where its data is. To be copied and replaced while it is stopped.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// What `haypile cluster status` prints, and its exit code.
    pub fn status(&self) -> (String, Option<i32>) {
        let output = Command::new(haypile_binary()).args(["cluster", "status", &self.url]).output();
        let output = output.expect("it runs");
        (String::from_utf8(output.stdout).expect("it prints text"), output.status.code())
    }

    /// Keys of different slots of which the node at this address is the primary, with their slots. `through`: any node.
    pub fn keys_of(&self, address: &str, through: &Server) -> Vec<(String, i64)> {
        let text = self.status().0;
        let line = text.lines().find(|line| line.split_whitespace().nth(1) == Some(address));
        let slots = line.and_then(|line| line.split([' ', ',']).next()).expect("it has slots");
        let (first, last) = slots.split_once('-').unwrap_or((slots, slots));
        let slots = first.parse::<i64>().expect("a number")..=last.parse().expect("a number");
        let (mut client, mut keys) = (through.client(), BTreeMap::new());
        for key in (0..1_000).map(|n| format!("key{n}")) {
            let slot = client.ask(&format!("CLUSTER KEYSLOT {key}")).int().expect("a slot");
            if slots.contains(&slot) {
                keys.insert(slot, key);
            }
        }
        keys.into_iter().map(|(slot, key)| (key, slot)).collect()
    }

    pub fn options(&self) -> Options {
        Options::shards(1).with(&["--cluster", &self.url])
    }

    /// Asks its JSON gateway.
    pub fn ask(&self, what: &str, body: &Value) -> Value {
        self.ask_with("", what, body)
    }

    /// The same with further headers, each with the end of its line.
    pub fn ask_with(&self, headers: &str, what: &str, body: &Value) -> Value {
        let mut stream = TcpStream::connect(self.address).expect("it runs");
        let body = body.to_string();
        let head = format!(
            "POST /v3/{what} HTTP/1.0\r\nHost: etcd\r\n{headers}Content-Length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all((head + &body).as_bytes()).expect("it reads");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("it answers text");
        let (_, body) = answer.split_once("\r\n\r\n").expect("it is HTTP");
        serde_json::from_str(body).unwrap_or_else(|error| panic!("{error}: {answer}"))
    }

    /// An entry of the cluster.
    pub fn entry(&self, name: &str) -> String {
        let answer = self.ask("kv/range", &json!({"key": BASE64.encode(format!("/haypile/shop/{name}"))}));
        let value = answer["kvs"][0]["value"].as_str().unwrap_or_else(|| panic!("{name}: {answer}"));
        String::from_utf8(BASE64.decode(value).expect("it is base64")).expect("it is text")
    }

    pub fn set_entry(&self, name: &str, value: &str) {
        let key = BASE64.encode(format!("/haypile/shop/{name}"));
        let answer = self.ask("kv/put", &json!({"key": key, "value": BASE64.encode(value)}));
        assert!(answer["header"].is_object(), "{answer}");
    }
}

fn spawn(dir: &Path, clients: SocketAddr, peers: SocketAddr, options: &[&str]) -> Child {
    let (for_clients, for_peers) = (format!("http://{clients}"), format!("http://{peers}"));
    let mut command = Command::new("etcd");
    command.arg("--data-dir").arg(dir).args(["--name", "one", "--log-level", "error"]).args(options);
    command.args(["--listen-client-urls", &for_clients, "--advertise-client-urls", &for_clients]);
    command.args(["--listen-peer-urls", &for_peers, "--initial-advertise-peer-urls", &for_peers]);
    command.args(["--initial-cluster", &format!("one={for_peers}")]);
    let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    child.expect("it is installed")
}

/// etcd, in a directory of its own, and `three`. `None`: it is not installed.
pub fn etcd_and_three(options: &[&str]) -> Option<(TempDir, Registry, Vec<Server>)> {
    if !installed("etcd") {
        return None;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let registry = Registry::start(dir.path());
    let nodes = three(&registry, options);
    Some((dir, registry, nodes))
}

/// Three nodes of a cluster whose slots are shared out.
pub fn three(registry: &Registry, options: &[&str]) -> Vec<Server> {
    let nodes: Vec<Server> = (0..3).map(|_| Server::start(registry.options().with(options))).collect();
    eventually("every slot has a primary", || registry.status().1 == Some(0));
    let knows = |node: &Server| {
        let reply = node.client().ask("GET none");
        // Until it does, it lets clients wait.
        assert!(reply.is_nil() || reply.error_text().starts_with("CLUSTERDOWN"), "{reply:?}");
        reply.is_nil()
    };
    eventually("every node knows them", || nodes.iter().all(knows));
    nodes
}

impl Drop for Registry {
    fn drop(&mut self) {
        self.stop();
    }
}
