//! Stops patches for a peer that needs whole values.

use crate::common::whole_values::{WholeValues, end_automatic_patching};
use crate::primary::context::PrimaryContext;
use haypile_replication::protocol::handshake::{Extras, Subscriber};

/// None if the peer applies patches to data of its own.
pub(super) async fn stop(context: &PrimaryContext, peer: Subscriber, extras: Extras) -> Option<WholeValues> {
    let why = match peer {
        Subscriber::Node { .. } if extras.patches => return None,
        Subscriber::Node { .. } => "a replica cannot read patches",
        Subscriber::Capture(_) if extras.is_temporary => return Some(WholeValues::needed()),
        Subscriber::Capture(_) => "a change capture has connected",
    };
    let (whole, node) = (WholeValues::needed(), &context.cores.node);
    // The replicas learn of it when they connect again. After a failover, the peer turns to one of them.
    if end_automatic_patching(node, why).await && node.cluster.is_none() {
        context.replicas.end_links();
    }
    Some(whole)
}
