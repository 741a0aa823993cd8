//! Connections to nodes that are known by a DNS name.
//!
//! When nodes come back at other addresses, a cached name can lead to another node of the same cluster for a while.
//! That node would redirect every command and keep the connection open, so the name would never be looked up again.

use super::Cluster;
use haypile_base::slot::assignment::Peer;
use haypile_io::peer::PeerNode;
use haypile_io::tls::socket::Socket;
use std::io;
use std::net::IpAddr;

/// Connects to a node for forwarded commands. If its address is a name, checks which node answers.
pub async fn connect_for_clients(cluster: &Cluster, peer: &Peer) -> io::Result<Socket> {
    let (config, address) = (cluster.cores.config(), peer.to_string());
    // After the loss of a data directory, several ids have the same address.
    let is_there = |(id, of): (&String, &String)| (*of == address).then(|| id.clone());
    let ids: Vec<String> = cluster.stored.borrow().nodes.iter().filter_map(is_there).collect();
    if peer.host.parse::<IpAddr>().is_ok() || ids.is_empty() {
        return Socket::connect(&peer.host, peer.port, config.tls_cluster).await;
    }
    let mut there = PeerNode::connect(&config, &peer.host, peer.port).await?;
    let found = there.node_id().await?;
    match ids.iter().any(|id| *id.as_bytes() == found) {
        true => Ok(there.into_parts().0),
        false => Err(io::Error::other("its name leads to another node")),
    }
}
