//! Tells empty nodes at the addresses of the URL where the cluster is.
//!
//! Once the cluster has left the addresses that such nodes know, they could not find it, and would form a second one.

use super::links::Links;
use super::{Invitation, RegistryRequest, RegistryUrl};
use crate::registry::voters::ChosenBy;
use dial::refusal::Refusal;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const EVERY: Duration = Duration::from_millis(300);
/// How long the nodes of a new cluster wait for an invitation before they form a registry.
pub const WAIT: Duration = Duration::from_secs(1);

/// Runs until the process ends.
pub async fn send(url: &RegistryUrl, links: &Arc<Links>) {
    loop {
        let mut sent = JoinSet::new();
        if let Some(invitation) = due(url) {
            // Any other node may have been emptied a moment ago. Members ignore an invitation.
            let leader = url.known().leader.clone();
            let may_be_empty = |server: &&String| !url.is_own(server) && Some(*server) != leader.as_ref();
            for server in url.servers.iter().filter(may_be_empty).cloned() {
                let (links, ask) = (links.clone(), RegistryRequest::Invite(invitation.clone()));
                sent.spawn(async move {
                    // Often nothing is there.
                    let error = timeout(EVERY, links.ask_soon(&server, ask)).await.ok()?.err()?;
                    Refusal::OtherCluster.is_in(&error.to_string()).then_some(server)
                });
            }
        }
        sleep(EVERY).await;
        let strangers = sent.join_all().await.into_iter().flatten().collect();
        url.known().strangers = strangers;
    }
}

fn due(url: &RegistryUrl) -> Option<Invitation> {
    let known = url.known();
    (known.cluster_id.is_some() && known.chosen_by != Some(ChosenBy::Url))
        .then(|| Invitation { servers: url.servers.clone(), nodes: known.nodes.clone() })
}

pub fn receive(url: &RegistryUrl, Invitation { servers, nodes }: Invitation) {
    let mut known = url.known();
    let needs_way_in = known.cluster_id.is_none() || known.nodes.is_empty();
    // With further addresses in its URL, this node is meant for another cluster.
    if needs_way_in && url.servers.iter().all(|server| servers.contains(server)) {
        if known.nodes.is_empty() && !nodes.is_empty() {
            tracing::info!(nodes = nodes.join(" "), "the cluster runs on other nodes already: joining it");
        }
        known.nodes = nodes;
    }
}
