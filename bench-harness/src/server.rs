//! Connects to a server and prepares the connection: login, database, protocol, nodes of a cluster. Knows
//! nothing of loads.

use crate::options::Load;
use crate::reply;
use dial::access::Server;
use dial::client::encode;
use dial::decode::{Kind, ReplyEnds};
use dial::stream::Stream;
use std::fmt;
use std::io::{Read, Write};
use std::ops::RangeInclusive;
use std::time::Duration;

/// Maximum time to wait for the reply to a set-up command.
const SETUP_TIMEOUT: Duration = Duration::from_secs(10);

/// A node and the cluster slots that it serves.
#[derive(Clone, Debug)]
pub struct Node {
    pub server: Server,
    /// Inclusive ranges of slots; empty if keys are not routed.
    pub slots: Vec<RangeInclusive<u16>>,
}

/// Connects and logs in; the returned stream is still blocking.
///
/// # Errors
/// The connection fails, or the server refuses a set-up command.
pub fn connect(server: &Server, load: &Load) -> Result<Stream, String> {
    let connected = server.connect().and_then(|stream| {
        stream.tcp().set_read_timeout(Some(SETUP_TIMEOUT))?;
        Ok(stream)
    });
    let mut stream = connected.map_err(|why| format!("no connection to {server}: {why}"))?;
    if load.resp3 {
        ask(&mut stream, &["HELLO", "3"])?;
    }
    if load.db != 0 {
        ask(&mut stream, &["SELECT", &load.db.to_string()])?;
    }
    Ok(stream)
}

/// Sends a command and returns its encoded reply.
///
/// # Errors
/// The reply is an error or no valid RESP, or none comes.
pub fn ask(stream: &mut Stream, words: &[&str]) -> Result<Vec<u8>, String> {
    let failed = |why: &dyn fmt::Display| format!("{} is answered with: {why}", words[0]);
    let mut request = Vec::new();
    encode(words, &mut request);
    stream.write_all(&request).map_err(|error| failed(&error))?;
    let (mut bytes, mut chunk, mut ends) = (Vec::new(), [0; 16 << 10], ReplyEnds::default());
    loop {
        match ends.next_extent(&bytes) {
            Ok(Some(reply)) if reply.kind == Kind::Error => {
                return Err(failed(&String::from_utf8_lossy(&bytes).trim_end()));
            }
            Ok(Some(_)) => return Ok(bytes),
            Ok(None) => {}
            Err(_) => return Err(failed(&"bytes that are not RESP")),
        }
        match stream.read(&mut chunk) {
            Ok(0) => return Err(failed(&"the end of the connection")),
            Ok(read) => bytes.extend_from_slice(&chunk[..read]),
            Err(error) => return Err(failed(&error)),
        }
    }
}

/// The nodes to connect to: the target itself, or those of its cluster.
///
/// # Errors
/// The target cannot be reached, or has no cluster.
pub fn nodes(target: &Server, load: &Load) -> Result<Vec<Node>, String> {
    if !load.cluster {
        return Ok(vec![Node { server: target.clone(), slots: Vec::new() }]);
    }
    let mut stream = connect(target, load)?;
    let reply = ask(&mut stream, &["CLUSTER", "SLOTS"])?;
    cluster_nodes(&reply, target).ok_or_else(|| format!("{target} names no nodes of a cluster"))
}

/// Parses the reply to CLUSTER SLOTS. The first node of each range is its primary.
fn cluster_nodes(reply: &[u8], asked: &Server) -> Option<Vec<Node>> {
    let mut nodes: Vec<Node> = Vec::new();
    let all = reply::first(reply).ok()??;
    let mut at = all.content;
    while at < all.length {
        let range = reply::first(&reply[at..]).ok()??;
        let mut parts = Vec::new();
        reply::flatten(&reply[at..at + range.length], &mut parts);
        let text = |n: usize| parts.get(n).and_then(|part| std::str::from_utf8(part).ok());
        let (low, high) = (text(0)?.parse().ok()?, text(1)?.parse().ok()?);
        // An empty name means the host that was asked.
        let host = text(2).filter(|host| !host.is_empty()).unwrap_or(&asked.host);
        let port = text(3)?.parse().ok()?;
        match nodes.iter_mut().find(|node| node.server.host == host && node.server.port == port) {
            Some(node) => node.slots.push(low..=high),
            None => nodes.push(Node {
                server: asked.beside(host, port),
                slots: std::iter::once(low..=high).collect(),
            }),
        }
        at += range.length;
    }
    (!nodes.is_empty()).then_some(nodes)
}

/// The processes of the nodes that get the load, each once; none if one of them is not known.
///
/// # Errors
/// As `nodes`.
pub fn process_ids(target: &Server, load: &Load) -> Result<Vec<u32>, String> {
    let pids = nodes(target, load)?.iter().map(|node| process_id(&node.server, load)).collect::<Option<_>>();
    let mut pids: Vec<u32> = pids.unwrap_or_default();
    pids.sort_unstable();
    pids.dedup();
    Ok(pids)
}

/// The server's process id according to INFO; `None` if the server is remote or does not say.
fn process_id(target: &Server, load: &Load) -> Option<u32> {
    let mut stream = connect(target, load).ok()?;
    if !stream.tcp().peer_addr().ok()?.ip().is_loopback() {
        return None;
    }
    let info = ask(&mut stream, &["INFO", "server"]).ok()?;
    let info = String::from_utf8_lossy(&info).into_owned();
    info.lines().find_map(|line| line.strip_prefix("process_id:"))?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use dial::access::Access;

    #[test]
    fn a_node_gets_all_its_ranges_and_an_empty_name_is_the_host_that_was_asked() {
        let reply = b"*3\r\n*3\r\n:0\r\n:5\r\n*3\r\n$9\r\n127.0.0.1\r\n:7001\r\n$2\r\nid\r\n\
            *3\r\n:6\r\n:9\r\n*3\r\n$0\r\n\r\n:7002\r\n$2\r\nid\r\n*3\r\n:10\r\n:11\r\n*3\r\n$9\r\n127.0.0.1\r\n:7001\r\n$2\r\nid\r\n";
        let asked = Access::default().server("127.0.0.1:7000").unwrap();
        let nodes = cluster_nodes(reply, &asked).unwrap();
        assert_eq!(nodes.len(), 2);
        assert_eq!((nodes[0].server.port, nodes[0].slots.clone()), (7001, vec![0..=5, 10..=11]));
        assert_eq!(nodes[1].server.to_string(), "127.0.0.1:7002");
        assert!(cluster_nodes(b"*0\r\n", &asked).is_none());
    }
}
