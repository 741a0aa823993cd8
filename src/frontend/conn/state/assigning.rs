//! Tracks which slots this core may serve: applies a new slot map, and checks the lease of a primary in a
//! cluster.
//!
//! From the moment a map arrives, new commands obey it. Then the commands that this core coordinates are
//! allowed to finish, and the core sends every core a barrier behind all its earlier messages. When a core
//! has the barriers of all cores, and none of its own commands uses slots as the new map forbids, it confirms
//! the map to the replication thread. This file does not know why slots move.

use super::execs::Execs;
use crate::admin::command_table::CommandTable;
use crate::conn::client::connection::{Connection, Connections};
use crate::conn::post::Post;
use crate::request::Answer;
use crate::request::node::Node;
use haypile_base::error::ClientError;
use haypile_base::limits;
use haypile_base::metrics::slow::Stage;
use haypile_base::slot::assignment::Role;
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_commands::command::flag;
use haypile_engine::routing::topology::{Pause, SlotMap};
use haypile_engine::scheduler::context::Context;
use haypile_engine::scheduler::messages::Message;
use haypile_engine::scheduler::owner::Owner;
use haypile_engine::scheduler::published::Published;
use haypile_storage::binlog::Lsn;
use std::collections::BTreeSet;

/// The node that forwarded the command retries it after this error.
const LAPSED: ClientError =
    ClientError::fixed("ERR Partition not found: other nodes may have chosen another primary");

/// Progress of the latest change of the map on this core.
#[derive(Default)]
pub struct Assigning {
    /// The change that is being applied. `None`: the last one has been confirmed.
    ticket: Option<u64>,
    /// Commands coordinated before the change have lower numbers than this. `None`: they have finished, and
    /// the barriers are sent.
    coordinated_before: Option<u64>,
    /// Requests about all keys (SCAN, DBSIZE) must finish as well.
    with_key_scans: bool,
    /// The change that the latest barriers belong to, and how many have arrived. Barriers may arrive before
    /// the change itself.
    barriers: (u64, u16),
    /// In a cluster: when the lease expired, by the monotonic clock. Since then other nodes may have elected
    /// other primaries for the slots of this one. `None`: the lease is valid.
    lapsed_since_ms: Option<u64>,
    /// In a cluster: since when, by the same clock, too few replicas can confirm a write, or when the clients
    /// that waited for a confirmation were last disconnected.
    lacks_copies_since_ms: Option<u64>,
    /// In a cluster: whether all commands on this node's slots, whether those that write, and whether even deletions are
    /// forwarded to this node itself and retried.
    is_retrying: (bool, bool, bool),
    /// This node is a replica of another one, for all slots.
    is_replica: bool,
    /// While this node is cut off from its replicas, or its disk is full: when to look again for commands that do
    /// not end, and what each connection was waiting for at the last look.
    running: Option<(u64, BTreeSet<(u64, Awaited)>)>,
}

/// What holds back the next reply of a connection.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Awaited {
    /// The command with this number.
    Command(u64),
    Log(ShardId, Lsn),
}

impl Assigning {
    pub fn is_quiet(&self) -> bool {
        self.ticket.is_none()
    }

    pub fn ticket(&self) -> Option<u64> {
        self.ticket
    }

    pub fn note_barrier(&mut self, ticket: u64) {
        let (of, count) = &mut self.barriers;
        if ticket > *of {
            (*of, *count) = (ticket, 0);
        }
        // A barrier of a change that has been replaced meanwhile may arrive late.
        *count += u16::from(ticket == *of);
    }

    /// Begins to apply a map, which is confirmed when no earlier command uses slots as it forbids.
    /// `coordinated_before`: the commands that this core coordinates now have lower numbers.
    pub fn begin(&mut self, ticket: u64, map: &SlotMap, coordinated_before: u64) {
        (self.ticket, self.coordinated_before) = (Some(ticket), Some(coordinated_before));
        self.with_key_scans = matches!(map.pause(), Some(Pause::ToShard(_)));
    }

    /// As `begin`, for a map that is confirmed at once.
    pub fn confirm(&mut self, ticket: u64, node: &Node, post: &mut Post) {
        self.ticket = None;
        post.send(node.replication_lane(), Message::Assigned { ticket, core: node.core });
    }

    /// Advances the pending change as far as possible. `has_older`: whether the core still coordinates
    /// commands with lower numbers or, if its second argument is true, requests about all keys.
    pub fn advance(
        &mut self,
        has_older: impl Fn(u64, bool) -> bool,
        owner: &Owner,
        node: &Node,
        post: &mut Post,
    ) {
        let Some(ticket) = self.ticket else { return };
        if let Some(before) = self.coordinated_before
            && !has_older(before, self.with_key_scans)
        {
            self.coordinated_before = None;
            post.send_all(|| Message::Barrier { ticket });
        }
        // This goes through all commands that wait on this core, so it is checked last.
        if self.barriers == (ticket, node.cores) && !owner.uses_forbidden_slots() {
            self.confirm(ticket, node, post);
        }
    }
}

/// The lease of a primary, as a core sees it. `level` is the number of replicas that must have a write of
/// some table.
impl Assigning {
    /// Checks whether this node may still answer as a primary. Commands that arrived before the check may
    /// also be answered later, because the data does not change meanwhile. Returns whether commands take
    /// another route from now on.
    pub fn check_lease(&mut self, context: &Context, level: u32) -> bool {
        let since_ms = || self.lapsed_since_ms.unwrap_or(context.clock.monotonic_ms());
        self.lapsed_since_ms = context.published.is_lease_over().then(since_ms);
        if context.map.own().is_none() {
            return false;
        }
        let lacks_quorum = context.published.lacks_quorum(level);
        let confirms_nothing = lacks_quorum && !context.published.has_quorum_for_deletions();
        let now = (self.is_lapsed(), lacks_quorum, confirms_nothing);
        let since_ms = || self.lacks_copies_since_ms.unwrap_or(context.clock.monotonic_ms());
        self.lacks_copies_since_ms = confirms_nothing.then(since_ms);
        std::mem::replace(&mut self.is_retrying, now) != now
    }

    /// Whether this node has become a replica since the last call. Then it is unknown whether the writes that
    /// wait for replicas will survive.
    pub fn has_stepped_down(&mut self, published: &Published, level: u32) -> bool {
        let follows = level > 0 && published.is_replica() && !published.is_loading();
        !std::mem::replace(&mut self.is_replica, follows) && follows
    }

    pub fn is_lapsed(&self) -> bool {
        self.lapsed_since_ms.is_some()
    }

    /// Passes a handler's answer on, unless it is about all keys and this node may no longer know which keys
    /// exist.
    pub fn unless_lapsed(
        &self,
        (map, table): (&SlotMap, TableId),
        answer: Result<Answer, ClientError>,
    ) -> Result<Answer, ClientError> {
        match answer {
            Ok(answer) if answer.is_about_all_keys() && self.lacks_slots(map, table) => Err(LAPSED),
            answer => answer,
        }
    }

    /// Whether there are slots that this node should serve, and may not. A table that is being restored
    /// concerns only the clients whose `table` it is.
    pub fn lacks_slots(&self, map: &SlotMap, table: TableId) -> bool {
        let counts = |of: &TableId| *of == table || !map.is_restoring(*of);
        let are_given_up = || Some(map.assigned()?.leaving().get(map.own()?)?.keys().any(counts));
        self.is_lapsed() || are_given_up().unwrap_or(false)
    }

    /// Disconnects the clients that wait for replicas or for the disk, when this node has been cut off from
    /// its replicas for too long, or the replicas take no records. There may never be a new map that says
    /// what became of the write.
    pub fn end_cut_off(&mut self, monotonic_ms: u64, connections: &mut Connections) {
        if self.have_waited_in_vain(monotonic_ms) {
            end_clients(connections, |connection| connection.pending.awaits_log());
        }
    }

    /// As `end_cut_off`, for replies that another core or a full disk holds back. Other replies may still leave, so
    /// a client is disconnected when the same command has been running for the whole time.
    pub(crate) fn end_stuck(&mut self, monotonic_ms: u64, owner: &Owner, connections: &mut Connections) {
        let context = &owner.context;
        // A write may wait for room on this node's own disk, and no other node takes over if the registry's are full too.
        let is_full = context.map.own().is_some() && context.published.any_full();
        let (_, lacks_quorum, _) = self.is_retrying;
        if !lacks_quorum && !self.is_lapsed() && !is_full {
            self.running = None;
            return;
        }
        if self.running.as_ref().is_some_and(|(next_ms, _)| monotonic_ms < *next_ms) {
            return;
        }
        let awaited_lsn = |of: &Connection| {
            let wait = of.pending.out.log_wait()?;
            (wait.lsn > owner.shard(wait.shard).acknowledgeable(monotonic_ms))
                .then_some(Awaited::Log(wait.shard, wait.lsn))
        };
        let running = |of: &Connection| {
            let awaited = awaited_lsn(of).or_else(|| running_here(of))?;
            (!context.is_async(of.session.table)).then_some((of.id, awaited))
        };
        if let Some((_, before)) = &self.running {
            end_clients(connections, |of| running(of).is_some_and(|command| before.contains(&command)));
        }
        let now = connections.iter().filter_map(|(_, of)| running(of)).collect();
        self.running = Some((monotonic_ms + limits::FORWARD_WAIT_MS, now));
    }

    fn have_waited_in_vain(&mut self, monotonic_ms: u64) -> bool {
        let is_over = |since_ms: u64| monotonic_ms >= since_ms + limits::FORWARD_WAIT_MS;
        let lacks_copies = self.lacks_copies_since_ms.is_some_and(is_over);
        if lacks_copies {
            // Reads go on, and those that would show an unconfirmed write get the full time to wait, too.
            self.lacks_copies_since_ms = Some(monotonic_ms);
        }
        lacks_copies || self.lapsed_since_ms.is_some_and(is_over)
    }
}

/// The oldest unanswered command of a connection, if that runs on this node's keys and does not block on purpose.
fn running_here(connection: &Connection) -> Option<Awaited> {
    let (seq, timer) = connection.pending.oldest()?;
    // A command that was forwarded runs here after all if this node has got its slot since.
    let is_forwarded =
        timer.runs_here.is_none() && connection.forwarded.iter().any(|of| connection.pending.awaits(of.seq));
    let is_exempt = is_forwarded || timer.is_paused() || timer.stage == Stage::Ask;
    (!is_exempt).then_some(Awaited::Command(seq))
}

/// Whether slots of which this node was the primary have another primary now.
pub fn has_lost_slots(before: &SlotMap, now: &SlotMap) -> bool {
    let (Some(was), Some(is)) = (before.assigned(), now.assigned()) else { return false };
    let is_lost = |(table, slot, role): (TableId, Slot, &Role)| {
        role.is_primary() && !is.role(table, slot).is_primary() && !before.is_paused(table, slot)
    };
    was.iter().any(is_lost)
}

/// Whether this node has become the primary of slots that had another one.
pub fn has_new_slots(before: &SlotMap, now: &SlotMap) -> bool {
    let (Some(was), Some(is)) = (before.assigned(), now.assigned()) else { return false };
    is.iter().any(|(table, slot, role)| role.is_primary() && !was.role(table, slot).is_primary())
}

/// This node is no longer the primary. Disconnects the clients that wait for replicas to confirm a write,
/// because it is unknown whether the write will survive.
pub(crate) fn end_unconfirmed(
    connections: &mut Connections,
    commands: &CommandTable,
    execs: &Execs,
    node: &Node,
) {
    let in_cluster = !node.config.cluster.is_empty();
    // Outside a cluster, the client that changed the roles must still get its reply.
    let is_other = |name: &str| commands.find(name.as_bytes()).is_none_or(|run| !run.spec().has(flag::ADMIN));
    end_clients(connections, |Connection { pending, id, .. }| {
        pending.awaits_log()
            || in_cluster && !pending.is_empty()
            || !execs.any_of(*id) && pending.runs(is_other)
    });
}

fn end_clients(connections: &mut Connections, waits: impl Fn(&Connection) -> bool) {
    let is_client = |of: &Connection| of.session.link.is_none() && !of.session.is_own;
    let waiting = connections.select(|of| is_client(of) && waits(of));
    waiting.into_iter().for_each(|index| connections.close_now(index));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_that_waits_for_stalled_replicas_is_disconnected_after_a_while() {
        let wait_ms = limits::FORWARD_WAIT_MS;
        let mut assigning = Assigning { lacks_copies_since_ms: Some(100), ..Assigning::default() };
        assert!(!assigning.have_waited_in_vain(99 + wait_ms));
        assert!(assigning.have_waited_in_vain(100 + wait_ms));
        assert!(!assigning.have_waited_in_vain(101 + wait_ms), "others have begun to wait since");
        assert!(assigning.have_waited_in_vain(100 + 2 * wait_ms));
        let mut cut_off = Assigning { lapsed_since_ms: Some(0), ..Assigning::default() };
        assert!(cut_off.have_waited_in_vain(wait_ms) && cut_off.have_waited_in_vain(wait_ms + 1));
        assert!(!Assigning::default().have_waited_in_vain(u64::MAX));
    }

    #[test]
    fn barriers_of_an_assignment_that_was_replaced_do_not_count() {
        let mut assigning = Assigning::default();
        // One of three cores sends its barrier for change 7 after change 8 has replaced it.
        [7, 8, 7, 8, 8].into_iter().for_each(|ticket| assigning.note_barrier(ticket));
        assert_eq!(assigning.barriers, (8, 3));
    }
}
