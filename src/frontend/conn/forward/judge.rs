//! What the verdict on a command's slots depends on, besides the command and the slot map.

use crate::request::node::Node;
use crate::request::session::Session;
use haypile_base::resp::args::Args;
use haypile_base::slot::{SlotHash, TableId};
use haypile_commands::command::Spec;
use haypile_engine::routing::access::{Elsewhere, SlotAccess, Verdict, judge};
use haypile_engine::routing::cluster_view::ClusterClient;
use haypile_engine::routing::topology::SlotMap;

/// Judges the commands of one connection. It can be sent to the pool with a large command.
pub(crate) struct Judge {
    hash: SlotHash,
    access: SlotAccess,
    client: Option<ClusterClient>,
}

impl Judge {
    pub(crate) fn new(node: &Node, session: &Session, access: SlotAccess) -> Judge {
        // Another node is redirected to the addresses that nodes know of each other.
        let uses_view = !session.is_forwarded && (access.readonly || access.elsewhere == Elsewhere::Redirect);
        if uses_view && node.config.slot_forward && node.awaits_cluster_view() {
            let access = SlotAccess { elsewhere: Elsewhere::Forward, readonly: false, ..access };
            return Judge { hash: node.hash, access, client: None };
        }
        let client = uses_view.then(|| node.cluster_view()).flatten().map(|view| ClusterClient {
            view,
            is_encrypted: session.encrypted,
            may_forward: node.config.slot_forward,
        });
        Judge { hash: node.hash, access, client }
    }

    pub(crate) fn verdict(&self, map: &SlotMap, table: TableId, spec: &Spec, args: &Args<'_>) -> Verdict {
        match &self.client {
            Some(client) => client.judge(map, self.access, table, spec, args),
            None => judge(map, self.hash, self.access, table, spec, args),
        }
    }
}
