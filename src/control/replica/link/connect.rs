//! Connects to a primary and sends HAYPILE-FOLLOW.

use crate::common::cores::Cores;
use crate::common::earlier_releases::end_automatic_paging;
use crate::common::whole_values::end_automatic_patching;
use crate::redis::from_redis;
use dial::refusal::Refusal;
use haypile_io::peer::PeerNode;
use haypile_io::tls::socket::Socket;
use haypile_replication::protocol::PROTOCOL;
use haypile_replication::protocol::handshake::{KEEPS_UNPREPARED, RECOVERS, Subscriber};

pub(super) type Attempt = Result<Greeted, NoLink>;

/// A connection to a primary that has accepted this node as its replica.
pub(super) struct Greeted {
    pub stream: Socket,
    /// The bytes received after the handshake.
    pub first: Vec<u8>,
    /// The primary has written at least one record in its life.
    pub has_written: bool,
}

/// Why there is no connection.
pub(super) enum NoLink {
    Failed(String),
    /// The primary is a Redis.
    Redis,
}

impl From<std::io::Error> for NoLink {
    fn from(error: std::io::Error) -> NoLink {
        NoLink::Failed(error.to_string())
    }
}

pub(super) async fn request_replication(
    cores: &Cores,
    host: &str,
    port: u16,
    wants_side_messages: bool,
) -> Attempt {
    let mut primary = PeerNode::connect(&cores.config(), host, port).await?;
    let info = primary.ask(&["INFO", "replication"]).await?;
    // An error says nothing about pages and patches.
    let lacks = |field: &str| info.as_ref().is_ok_and(|info| !info.lines().any(|line| line == field));
    let (lacks_pages, lacks_patches) = (lacks("sorted_set_pages:1"), lacks("binlog_patches:1"));
    let has_written = info.is_ok_and(|info| !info.lines().any(|line| line == "master_repl_offset:0"));
    let (config, protocol) = (cores.config(), PROTOCOL.to_string());
    let (own, ip) = (Subscriber::Node { port: config.replica_port() }.word(), &config.replica_announce_ip);
    let mut words = vec!["HAYPILE-FOLLOW", &protocol, &own, ip, "together"];
    words.extend(wants_side_messages.then_some("news"));
    let newer: &[&str] = if cores.published.is_loading() {
        &["pages", "patches", "runs", KEEPS_UNPREPARED, RECOVERS]
    } else {
        &["pages", "patches", "runs", KEEPS_UNPREPARED]
    };
    let mut said = primary.ask(&[&words[..], newer].concat()).await?;
    if said.as_ref().is_err_and(|why| Refusal::of(why) == Refusal::Syntax) {
        // The first versions with extras refuse those that they do not know.
        said = primary.ask(&words).await?;
    }
    if said.as_ref().is_err_and(|why| Refusal::of(why) == Refusal::Arity) {
        // A node of an older release uses the connection's address, and supports no extras.
        said = primary.ask(&words[..3]).await?;
    }
    said.map_err(|why| match from_redis::is_unknown(&why) {
        true => NoLink::Redis,
        false => NoLink::Failed(format!("the primary answers: {why}")),
    })?;
    if lacks_pages {
        end_automatic_paging(&cores.node, "the primary does not use them").await;
    }
    if lacks_patches && cores.node.cluster.is_none() {
        end_automatic_patching(&cores.node, "the primary does not use them").await;
    }
    let (stream, first) = primary.into_parts();
    Ok(Greeted { stream, first, has_written })
}
