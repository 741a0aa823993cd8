//! Decides on which node a command runs.

use super::judge::Judge;
use crate::conn::state::assigning::Assigning;
use crate::request::node::Node;
use crate::request::session::Session;
use dial::refusal::{Refusal, redirection};
use haypile_base::error::ClientError;
use haypile_base::limits;
use haypile_base::resp::args::Args;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::{Slot, TableId};
use haypile_commands::command::{Group, KeyArgs, Keys, ONE_KEY, Spec, flag};
use haypile_commands::program::block;
use haypile_engine::routing::access::{APART, Elsewhere, SlotAccess, Verdict, judge};
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::context::Context;
use haypile_engine::scheduler::messages::Call;
use std::sync::Arc;

/// What that depends on, for the commands of one connection.
pub(crate) struct Routing<'c> {
    pub session: &'c Session,
    pub node: &'c Node,
    pub context: &'c Context,
    pub assigning: &'c Assigning,
}

impl Routing<'_> {
    /// Whether a command of this connection may run on this node now.
    pub fn verdict(&self, call: &Call<'_>) -> Verdict {
        let verdict = self.judge().verdict(&self.node.map, call.table, &call.command.spec, &call.args);
        if self.node.map.own().is_none() || verdict != Verdict::Serve {
            return verdict;
        }
        let table = table_of_keyless_script(call);
        table.and_then(|table| self.table_verdict(table, call.writes())).unwrap_or(verdict)
    }

    /// In a cluster: as `verdict`, for a command that may use any key of a table. `None`: the table has
    /// several primaries, or the client finds the right node itself.
    pub fn table_verdict(&self, table: TableId, writes: bool) -> Option<Verdict> {
        const ANY_KEY: Spec =
            Spec { keys: Keys::Beyond { find: |_| Ok(KeyArgs::new()), beyond: |_| true }, ..ONE_KEY };
        let (map, access) = (&self.node.map, SlotAccess { readonly: false, ..self.slot_access() });
        map.own()?;
        let is_forwarded = self.session.is_forwarded;
        if !is_forwarded && (access.elsewhere != Elsewhere::Forward || !map.has_table(table, 0)) {
            return None;
        }
        let spec = Spec { flags: if writes { flag::WRITE } else { 0 }, ..ANY_KEY };
        let verdict = judge(map, self.node.hash, access, table, &spec, &Args::new(&[], &[]));
        (verdict != Verdict::Refuse(APART)).then_some(verdict)
    }

    pub fn judge(&self) -> Judge {
        let incomplete = self.context.incomplete().slots().cloned();
        Judge::new(self.node, self.session, self.slot_access(), incomplete)
    }

    #[inline]
    pub fn slot_access(&self) -> SlotAccess {
        let (session, config, published) = (self.session, &self.node.config, &self.context.published);
        let elsewhere = match () {
            // A command is forwarded at most once. On a core's own port, clients find the right node
            // themselves.
            () if session.is_forwarded => Elsewhere::Redirect,
            () if config.slot_redirect && (session.shard_aware || !config.slot_forward) => {
                Elsewhere::Redirect
            }
            () if config.slot_forward => Elsewhere::Forward,
            () => Elsewhere::Refuse,
        };
        SlotAccess {
            elsewhere,
            readonly: session.readonly,
            // Only a cluster has leases.
            lapsed: session.awaits_fence || self.assigning.is_lapsed() && self.node.map.own().is_some(),
            lacks_copies: published.lacks_quorum(published.level(config.consensus_level))
                && !self.context.is_async(session.table),
            ports_apart: config.ports_apart(session.encrypted),
        }
    }

    /// As `forward_target`, but `None` for a command with so many arguments that only the pool may locate its
    /// keys.
    pub fn is_elsewhere(&self, call: &Call<'_>) -> Option<Arc<Peer>> {
        if call.args.len() <= limits::ARGS_PER_TURN_MAX { self.forward_target(call) } else { None }
    }

    /// The node that is to run a command, if it is another one.
    pub fn forward_target(&self, call: &Call<'_>) -> Option<Arc<Peer>> {
        match self.node.config.slot_forward.then(|| self.verdict(call)) {
            Some(Verdict::Forward(peer)) => Some(peer),
            _ => None,
        }
    }
}

/// The table of a script that names no key, or of the first script in a block that names none.
fn table_of_keyless_script(call: &Call<'_>) -> Option<TableId> {
    let table = match call.command.spec.group {
        Group::Scripting => call.table,
        Group::Transactions => block::table_of_script(&call.args)?,
        _ => return None,
    };
    call.command.spec.keys.of(&call.args).ok()?.is_empty().then_some(table)
}

/// The slot of a command's first key.
pub(crate) fn first_slot(context: &Context, call: &Call<'_>) -> Option<Slot> {
    let key = call.command.spec.keys.of(&call.args).ok()?.into_iter().next()?;
    Some(context.hash_of(call.table).slot_of(call.args.get(key.arg)))
}

/// Notes that a command from another node was refused because of its slots. That node may retry it here, and the
/// commands that it has already sent behind it must not run first. If the error names this node, the link refuses
/// them from now on, until a fence arrives. Otherwise this node lacks the slot and refuses its commands anyway, so
/// the link waits for a fence only once this node gains slots.
pub(crate) fn note_refused(session: &mut Session, map: &SlotMap, error: &ClientError) {
    let is_retried = Refusal::of(&error.0).is_not_served();
    if !session.sends_fences || !is_retried {
        return;
    }
    match map.own() {
        Some(own) if redirection(&error.0) == Some(&own.to_string()) => session.awaits_fence = true,
        Some(_) => session.was_refused = true,
        None => session.was_refused = session.knows_awaits_fence,
    }
}
