//! The plain path: a shortcut for a command on one key, whether it runs here or on another node. The `Gate`
//! is checked once for several commands of a pipeline, instead of for each.
//!
//! Every other command takes the full path through `dispatch.rs`, and so does a plain one unless the gate is
//! open.

use crate::admin::command_table::CommandTable;
use crate::conn::client::connection::{ConnIndex, Connections, Flow};
use crate::conn::core::Core;
use crate::request::Run;
use crate::request::route::shard_of;
use crate::request::session::Session;
use haypile_base::limits;
use haypile_base::resp::args::Args;
use haypile_base::slot::assignment::{Peer, Role};
use haypile_base::slot::{ShardId, Slot};
use haypile_commands::acl::User;
use haypile_commands::acl::commands::{self, Command};
use haypile_commands::command::{KeyCommand, Spec, flag};
use haypile_engine::routing::access::{Elsewhere, SlotAccess};
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::context::Context;
use haypile_engine::shard::call::{Call, ClientId};
use smallvec::SmallVec;
use std::sync::Arc;

/// Where a command runs.
enum Destination {
    Here(ShardId),
    There(Arc<Peer>),
}

/// What is known of a connection's next commands.
#[derive(Default)]
pub struct PlainPath {
    /// The gate is open: only a command's own arguments, and where its slot is, can stop it.
    is_clear: bool,
    /// Set only in sharding mode.
    access: SlotAccess,
    /// The last command that took this path, and how its name was spelled: the next is often the same.
    last: Option<&'static KeyCommand>,
    last_name: SmallVec<[u8; 16]>,
    /// The connection's user may do everything. Otherwise `checked` is the last command's entry in the ACL
    /// table.
    is_free: bool,
    checked: Option<&'static Command>,
    /// The slots of the first arguments of the commands that were parsed ahead. If one of them selects
    /// another table, all behind it take the full path.
    pub slots: SmallVec<[Slot; limits::LOOK_AHEAD_COMMANDS]>,
    /// The slot of the next command.
    pub slot: Option<Slot>,
}

impl PlainPath {
    /// Checks the gate for a connection. The result holds until a command other than a plain one has run, or
    /// the core does something other than running commands.
    pub fn check(&mut self, core: &Core, index: ConnIndex) {
        let (session, state) = (&core.connections[index].session, core.node_state());
        self.is_free = session.user.is_free;
        let mut gate = core.gate(index);
        gate.is_limited = gate.is_limited && core.holding.limiter.concerns(session);
        self.is_clear = core.has_plain_path && gate.is_open(session, state);
        if state.is_sharded {
            self.access = core.routing(index).slot_access();
        }
    }

    /// Runs a plain command, if the gate is open. `None`: it has to take the full path. `bytes` is the
    /// command as the client has sent it.
    #[inline(always)]
    pub fn run(
        &mut self,
        core: &mut Core,
        index: ConnIndex,
        client: ClientId,
        args: &Args<'_>,
        bytes: &[u8],
    ) -> Option<Flow> {
        let planned = self.plain(&core.commands, &core.connections, index, args).and_then(|command| {
            let table = core.connections[index].session.table;
            let destination = match core.node.map.assigned() {
                None => Destination::Here(match self.slot {
                    Some(slot) => core.node.map.shard_of(slot),
                    None => shard_of(&core.node.map, core.owner.context.hash_of(table), args.get(1)),
                }),
                Some(_) => {
                    let (session, context) = (&mut core.connections[index].session, &core.owner.context);
                    self.destination(session, &core.node.map, context, &command.spec, args.get(1), bytes)?
                }
            };
            Some((command, table, destination))
        });
        self.is_clear = planned.is_some();
        let (command, table, destination) = planned?;
        if !command.spec.changes_one_key() {
            core.owner.end_batches();
        }
        let flow = match destination {
            Destination::Here(shard) => {
                core.one_shard(index, client, &Call { command, table, shard, slot: self.slot, args: *args })
            }
            Destination::There(peer) => core.forwarder().forward_plain(index, command, bytes, &peer),
        };
        if flow == Flow::Next {
            core.note_command(index, [command.spec.name, ""]);
            if core.node.map.assigned().is_some() {
                core.node.note_table(table, command.spec.has(flag::WRITE));
            }
        }
        Some(flow)
    }

    /// Where a command runs in sharding mode. `None`: the full path has to decide that.
    fn destination(
        &self,
        session: &mut Session,
        map: &SlotMap,
        context: &Context,
        spec: &Spec,
        key: &[u8],
        bytes: &[u8],
    ) -> Option<Destination> {
        let (table, writes) = (session.table, spec.has(flag::WRITE));
        let slot = self.slot.unwrap_or_else(|| context.hash_of(table).slot_of(key));
        match map.role(table, slot) {
            Role::Primary if writes && self.access.lacks_copies => None,
            Role::Primary => {
                if writes {
                    session.written.note(table, slot);
                }
                Some(Destination::Here(map.shard_of(slot)))
            }
            Role::Follows(_) if self.access.readonly => None,
            Role::Moved(peer) | Role::Leaving(peer) | Role::Follows(peer) => {
                // An inline command cannot be forwarded as it is, and a long one is not to be copied.
                let is_short = bytes.starts_with(b"*") && bytes.len() < limits::REPLY_SHARE_MIN_BYTES;
                let leaves = is_short && self.access.elsewhere == Elsewhere::Forward;
                if leaves && writes && map.own().is_some() {
                    session.written.forwarded.at(peer, table).note(slot);
                }
                leaves.then(|| Destination::There(peer.clone()))
            }
            Role::Absent => None,
        }
    }

    /// The command, if it may take this path.
    fn plain(
        &mut self,
        table: &CommandTable,
        connections: &Connections,
        index: ConnIndex,
        args: &Args<'_>,
    ) -> Option<&'static KeyCommand> {
        if !self.is_clear {
            return None;
        }
        let command = match self.last {
            Some(last) if *args.get(0) == self.last_name[..] => last,
            _ => match table.find(args.get(0))? {
                Run::Keys(command) if command.spec.is_plain() => {
                    self.checked = None;
                    self.last_name = SmallVec::from_slice(args.get(0));
                    command
                }
                _ => return None,
            },
        };
        self.last = Some(command);
        let fits = command.spec.arity_allows(args.len()) && args.get(1).len() <= limits::KEY_NAME_MAX_BYTES;
        (fits && (self.is_free || self.may_run(&connections[index].session.user, args))).then_some(command)
    }

    /// Whether a user who may not do everything may run the last command.
    fn may_run(&mut self, user: &User, args: &Args<'_>) -> bool {
        self.checked = self.checked.or_else(|| commands::called(args));
        self.checked.is_some_and(|command| user.check_command(command, args).is_ok())
    }
}
