//! A client connection to another node, for commands whose replies are a line or a short text.

pub mod client;

use crate::tls::socket::Socket;
use client::{Client, Value};
use haypile_base::config::Config;
use haypile_base::node_id::NodeId;
use haypile_base::slot::assignment::Peer;
use std::io;
use std::time::Duration;
use tokio::time::timeout;

/// Timeout for connecting and logging in.
pub const CONNECT_WAIT: Duration = Duration::from_secs(10);
/// Longest accepted text: the positions of all slots of all tables.
const TEXT_MAX_BYTES: usize = 64 << 20;

/// A client connection to another node.
pub struct PeerNode {
    client: Client<Socket>,
}

/// Whether this is the address of this node.
pub fn is_own_address(config: &Config, peer: &Peer) -> bool {
    let own = |host: &str| config.bind.iter().any(|address| address.ip.to_string() == host);
    let announced = [config.announced_port(config.port), config.announced_link_port()];
    let is_announced = peer.host == config.cluster_announce_ip && announced.contains(&peer.port);
    is_announced
        || [config.port, config.link_port()].contains(&peer.port)
            && (own(&peer.host) || ["localhost", "127.0.0.1"].contains(&&*peer.host))
}

/// A reply: a text or a number, or the text of an error.
pub type Line = Result<String, String>;

impl PeerNode {
    /// Connects, and logs in with `masteruser` and `masterauth`.
    pub async fn connect(config: &Config, host: &str, port: u16) -> io::Result<PeerNode> {
        timeout(CONNECT_WAIT, PeerNode::log_in(config, host, port)).await?
    }

    async fn log_in(config: &Config, host: &str, port: u16) -> io::Result<PeerNode> {
        let stream = Socket::connect(host, port, config.tls_replication).await?;
        let mut peer = PeerNode { client: Client::new(stream, TEXT_MAX_BYTES) };
        if config.masterauth.is_set() {
            let (user, password) = (config.node_user(), config.masterauth.as_bytes());
            let words: &[&[u8]] =
                if user.is_empty() { &[b"AUTH", password] } else { &[b"AUTH", user, password] };
            let said = peer.ask(words).await?;
            said.map_err(|why| io::Error::other(format!("AUTH failed: {why}")))?;
        }
        Ok(peer)
    }

    /// The address at which the other node reaches this one.
    pub fn own_address(&self, config: &Config) -> io::Result<Peer> {
        let host = match &*config.cluster_announce_ip {
            "" => self.client.stream().local_addr()?.ip().to_string(),
            announced => announced.to_owned(),
        };
        Ok(Peer { host, port: config.announced_link_port() })
    }

    /// The other node's id.
    pub async fn node_id(&mut self) -> io::Result<NodeId> {
        let info = self.ask_within(CONNECT_WAIT, &["INFO", "server"]).await?.map_err(io::Error::other)?;
        let id = info.lines().find_map(|line| line.strip_prefix("run_id:"));
        let id = id.and_then(|id| NodeId::try_from(id.trim().as_bytes()).ok());
        id.ok_or_else(|| io::Error::other("its INFO has no run_id"))
    }

    /// Like `ask`, with a timeout.
    pub async fn ask_within(&mut self, wait: Duration, words: &[impl AsRef<[u8]>]) -> io::Result<Line> {
        timeout(wait, self.ask(words)).await?
    }

    /// Sends a command and waits for its reply.
    pub async fn ask(&mut self, words: &[impl AsRef<[u8]>]) -> io::Result<Line> {
        self.send(words).await?;
        self.answer().await
    }

    /// Sends a command, whose reply `answer` returns.
    pub async fn send(&mut self, words: &[impl AsRef<[u8]>]) -> io::Result<()> {
        self.client.add(words);
        self.client.flush().await
    }

    pub async fn answer(&mut self) -> io::Result<Line> {
        match self.client.read().await? {
            Value::Text(text) => Ok(Ok(String::from_utf8_lossy(&text).into_owned())),
            Value::Int(number) => Ok(Ok(number.to_string())),
            Value::Error(why) => Ok(Err(why)),
            other => Err(io::Error::other(format!("unexpected reply: {other:?}"))),
        }
    }

    /// The socket, and the bytes received behind the last reply.
    pub fn into_parts(self) -> (Socket, Vec<u8>) {
        self.client.into_parts()
    }
}
