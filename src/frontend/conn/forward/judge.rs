//! What the verdict on a command's slots depends on, besides the command and the slot map.

use super::spread;
use crate::request::node::Node;
use crate::request::non_atomic::{NOT_ATOMIC, has_different_replicas, named_slots};
use crate::request::session::Session;
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::slot::assignment::Role;
use haypile_base::slot::copies::SlotCopies;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{SlotHash, TableId};
use haypile_commands::command::{Group, Spec, flag};
use haypile_commands::program::block;
use haypile_engine::routing::access::{APART, Elsewhere, SlotAccess, TABLES_APART, Verdict, judge};
use haypile_engine::routing::cluster_view::ClusterClient;
use haypile_engine::routing::topology::SlotMap;
use std::sync::Arc;

/// Judges the commands of one connection. It can be sent to the pool with a large command.
pub(crate) struct Judge {
    hash: SlotHash,
    access: SlotAccess,
    client: Option<ClusterClient>,
    /// Slots whose full sync has not ended.
    incomplete: Option<Arc<TableSlots>>,
    distributes: Distributes,
    copies: Option<Arc<SlotCopies>>,
    requires_atomic: bool,
    /// `SlotAccess::lacks_copies` does not apply to commands that add no data.
    takes_deletions: bool,
    /// Full disks keep these slots from transactions over nodes, so DEL and UNLINK go on without them.
    with_full_replicas: Option<Arc<TableSlots>>,
}

/// Which commands run as distributed transactions if their keys are on several nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Distributes {
    Nothing,
    /// All commands except those that can be split by node, like MSET.
    WhatMustBeAtomic,
    /// All commands except reads that can be split, like MGET. For CLIENT TRACKING, a primary tracks only the keys that
    /// are read on the client's own link.
    WhatNoClientCaches,
    Everything,
}

/// Whether a connection's commands may run as distributed transactions. Cluster clients keep Redis Cluster's rules.
pub(crate) fn may_distribute(node: &Node, session: &Session) -> bool {
    let is_cluster_client = session.shard_aware && node.config.slot_redirect;
    let have_all_nodes_learned = node.published.as_ref().is_some_and(|published| published.may_distribute());
    have_all_nodes_learned && node.config.slot_forward && !is_cluster_client
}

/// A script or a transaction is refused once it has turned out to add data: see `DiskBound::has_full_replicas`.
fn may_add_no_data(spec: &Spec) -> bool {
    matches!(spec.group, Group::Scripting | Group::Transactions) || !spec.may_take_space()
}

impl Judge {
    pub(crate) fn new(
        node: &Node,
        session: &Session,
        mut access: SlotAccess,
        incomplete: Option<Arc<TableSlots>>,
    ) -> Judge {
        let distributes = match may_distribute(node, session) {
            true if !node.config.cluster_atomic_commands => Distributes::WhatMustBeAtomic,
            true if session.tracking.as_ref().is_some_and(|of| of.prefixes.is_none()) => {
                Distributes::WhatNoClientCaches
            }
            true => Distributes::Everything,
            false => Distributes::Nothing,
        };
        let (copies, requires_atomic) = (node.slot_copies.clone(), node.config.cluster_require_atomic_writes);
        // Another node is redirected to the addresses that nodes know of each other.
        let uses_view = !session.is_forwarded && (access.readonly || access.elsewhere == Elsewhere::Redirect);
        let awaits_view = uses_view && node.config.slot_forward && node.awaits_cluster_view();
        if awaits_view {
            (access.elsewhere, access.readonly) = (Elsewhere::Forward, false);
        }
        let view = (uses_view && !awaits_view).then(|| node.cluster_view()).flatten();
        let client = view.map(|view| ClusterClient {
            view,
            is_encrypted: session.encrypted,
            may_forward: node.config.slot_forward,
        });
        let takes_deletions =
            access.lacks_copies && node.published.as_ref().is_some_and(|of| of.has_quorum_for_deletions());
        let with_full_replicas = node
            .with_full_replicas
            .clone()
            .filter(|_| !requires_atomic && session.transaction.queue.is_none());
        let hash = node.hash;
        Judge {
            hash,
            access,
            client,
            incomplete,
            distributes,
            copies,
            requires_atomic,
            takes_deletions,
            with_full_replicas,
        }
    }

    pub(crate) fn without_distributing(self) -> Judge {
        Judge { distributes: Distributes::Nothing, ..self }
    }

    fn distributes(&self, spec: &Spec, args: &Args<'_>) -> bool {
        match self.distributes {
            Distributes::Nothing => false,
            _ if spec.name == "exec" => !block::changes_tables(args),
            Distributes::WhatMustBeAtomic => spread::by_keys(spec.name).is_none(),
            Distributes::WhatNoClientCaches => {
                !spec.has(flag::READONLY) || spread::by_keys(spec.name).is_none()
            }
            Distributes::Everything => true,
        }
    }

    pub(crate) fn verdict(&self, map: &SlotMap, table: TableId, spec: &Spec, args: &Args<'_>) -> Verdict {
        let verdict = |access| {
            let verdict = match &self.client {
                Some(client) => client.judge(map, access, table, spec, args),
                None => judge(map, self.hash, access, table, spec, args),
            };
            let is_apart = match &verdict {
                Verdict::Refuse(error) => {
                    self.access.elsewhere == Elsewhere::Forward && [APART, TABLES_APART].contains(error)
                }
                // Only the primary checks whether the keys have different replicas, also for forwarded commands,
                // because it is the first to know of new members of its replica groups.
                Verdict::Serve => self.has_different_replicas(map, table, spec, args),
                _ => false,
            };
            let is_split =
                || map.own().is_some() && spec.has(flag::WRITE) && spread::by_keys(spec.name).is_some();
            match is_apart {
                true if self.distributes(spec, args)
                    && !self.lacks_space_to_distribute(map, table, spec, args) =>
                {
                    Verdict::Distribute
                }
                true if self.requires_atomic && (verdict == Verdict::Serve || is_split()) => {
                    Verdict::Refuse(NOT_ATOMIC)
                }
                _ => verdict,
            }
        };
        let lacks_copies = self.access.lacks_copies && !(self.takes_deletions && may_add_no_data(spec));
        match verdict(SlotAccess { lacks_copies, ..self.access }) {
            Verdict::Serve if self.reads_incomplete(map, table, spec, args) => match self.access.elsewhere {
                Elsewhere::Refuse => Verdict::Refuse(ClientError::INCOMPLETE),
                // The primary answers instead.
                _ => verdict(SlotAccess { readonly: false, ..self.access }),
            },
            verdict => verdict,
        }
    }

    pub(crate) fn has_different_replicas(
        &self,
        map: &SlotMap,
        table: TableId,
        spec: &Spec,
        args: &Args<'_>,
    ) -> bool {
        has_different_replicas(self.copies.as_deref(), (map, self.hash), table, spec, args)
    }

    fn lacks_space_to_distribute(&self, map: &SlotMap, table: TableId, spec: &Spec, args: &Args<'_>) -> bool {
        let Some(full) = &self.with_full_replicas else { return false };
        ["del", "unlink"].contains(&spec.name)
            && named_slots((map, self.hash), table, spec, args)
                .any(|(table, slot)| set::holds(full, table, slot))
    }

    fn reads_incomplete(&self, map: &SlotMap, table: TableId, spec: &Spec, args: &Args<'_>) -> bool {
        let Some(incomplete) = &self.incomplete else { return false };
        named_slots((map, self.hash), table, spec, args).any(|(table, slot)| {
            set::holds(incomplete, table, slot) && matches!(map.role(table, slot), Role::Follows(_))
        })
    }
}
