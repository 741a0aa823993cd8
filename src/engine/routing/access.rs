//! Decides whether this node serves a command now, makes it wait, forwards it or refuses it, by the roles of its keys'
//! slots.

use super::topology::{Pause, SlotMap};
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::slot::assignment::{Peer, Role};
use haypile_base::slot::{Slot, SlotHash, TableId};
use haypile_commands::command::{Group, Spec, flag};
use haypile_commands::program::block;
use haypile_storage::store::StoreError;
use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::sync::Arc;

/// What to do with a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Serve,
    /// A slot is about to move or to change its primary: try again later.
    Wait,
    /// All keys are in slots of this node's peer.
    Forward(Arc<Peer>),
    Refuse(ClientError),
    /// In a cluster: it runs as a distributed transaction, because its keys have several primaries, or because it writes
    /// and they have different replicas.
    Distribute,
}

/// What becomes of a command on slots that another node serves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Elsewhere {
    #[default]
    Refuse,
    /// It is answered with MOVED, as in Redis Cluster.
    Redirect,
    /// The other node runs it.
    Forward,
}

/// How a client is answered for slots that this node does not serve as their primary.
#[derive(Clone, Copy, Debug, Default)]
pub struct SlotAccess {
    pub elsewhere: Elsewhere,
    /// The client has sent READONLY: it accepts reads of slots of which this node is a replica.
    pub readonly: bool,
    /// The lease has lapsed, so the cluster may have elected another primary. Until this node knows, it serves nothing
    /// as a primary. Nor does it on a link that waits for a fence.
    pub lapsed: bool,
    /// Too few copies of its slots are connected to confirm a write: in a cluster writes wait for them.
    pub lacks_copies: bool,
    /// The offset that this client must add to the ports under which this node knows other nodes.
    pub ports_apart: i32,
}

/// For a command, or transaction, whose keys are on several nodes of a cluster. Clients match its beginning,
/// which is Redis's text.
pub const APART: ClientError = ClientError::fixed(
    "CROSSSLOT Keys in request don't hash to the same slot. Use a hash tag, or give the table one primary: \
     `haypile cluster table set TABLE --layout single`",
);

/// `APART`, or the same without its hint on a node that is in no cluster.
pub fn apart_in(map: &SlotMap) -> ClientError {
    const IN_NO_CLUSTER: ClientError =
        ClientError::fixed("CROSSSLOT Keys in request don't hash to the same slot");
    if map.own().is_some() { APART } else { IN_NO_CLUSTER }
}

/// For a forwarded command that could overtake a refused one. In a cluster the node names itself with MOVED
/// instead. Outside a cluster it does not know under which address the other node knows it.
pub const AWAITS_FENCE: ClientError =
    ClientError::fixed("ERR Partition not found: earlier commands on this link have to be retried first");

/// For MOVE, and COPY with another table.
pub const TABLES_APART: ClientError =
    ClientError::fixed("CROSSSLOT the two tables have the slot of this key on different nodes");

/// For a command or transaction that uses two tables whose keys lie in different slots.
pub const OTHER_SLOT_COUNT: ClientError =
    ClientError::fixed("ERR the two tables have different numbers of slots");

/// Checks the slots of every key of a command. `usual`: the slot hash for tables that this node does not
/// have.
pub fn judge(
    map: &SlotMap,
    usual: SlotHash,
    access: SlotAccess,
    table: TableId,
    spec: &Spec,
    args: &Args<'_>,
) -> Verdict {
    if map.serves_all() {
        return Verdict::Serve;
    }
    let write = spec.has(flag::WRITE);
    // It uses more keys than it names.
    let goes_beyond = spec.keys.go_beyond(args);
    let mut whole = BTreeSet::new();
    if goes_beyond {
        // It may contain FLUSHALL, or FLUSHDB of another table.
        let may_empty = write && spec.group == Group::Transactions;
        if map.pause().is_some_and(|pause| may_empty || matches!(pause, Pause::ToShard(_))) {
            return Verdict::Wait;
        }
        if map.own().is_some() {
            let Some(tables) = whole_tables(map, table, spec, args) else { return Verdict::Refuse(APART) };
            whole = tables;
        }
    }
    // Invalid arguments are reported by the command itself.
    let Ok(keys) = spec.keys.of(args) else { return Verdict::Serve };
    let hash = map.hash_of(table, usual);
    let (mut verdict, mut is_here, mut there) = (Verdict::Serve, false, None);
    let comes_back = OnceCell::new();
    let apart = if keys.iter().any(|key| key.table.is_some()) { TABLES_APART } else { apart_in(map) };
    let named = keys.iter().map(|key| (key.table, hash.slot_of(args.get(key.arg))));
    // All slots of such a table are on one node, so the first one stands for them.
    let first = whole.into_iter().map(|of| ((of != table).then_some(of), Slot(0)));
    for (other, slot) in named.chain(first) {
        let table = other.unwrap_or(table);
        // A handler uses one slot hash for both tables.
        if other.is_some() && map.hash_of(table, usual) != hash {
            return Verdict::Refuse(OTHER_SLOT_COUNT);
        }
        let mut role = map.role(table, slot);
        let is_unknown =
            || *role == Role::Absent && map.assigned().is_some_and(|of| of.slots(table).is_some());
        if let Some(own) = map.own()
            && (role.is_primary() && (access.lapsed || access.lacks_copies && write) || is_unknown())
        {
            // In a cluster it is forwarded to this node itself, and so retried until the slot's primary is known.
            role = comes_back.get_or_init(|| Role::Leaving(own.clone()));
        }
        match role {
            Role::Primary if access.lapsed => return Verdict::Refuse(AWAITS_FENCE),
            Role::Primary if map.is_paused(table, slot) => (verdict, is_here) = (Verdict::Wait, true),
            Role::Primary => is_here = true,
            Role::Leaving(_) if map.is_restoring(table) => return Verdict::Refuse(RESTORING),
            Role::Leaving(_) if map.is_damaged(table, slot) => {
                return Verdict::Refuse(ClientError::reading_failed(&StoreError::Lost));
            }
            Role::Follows(_) if !write && (access.readonly || access.elsewhere == Elsewhere::Refuse) => {
                is_here = true;
            }
            Role::Moved(peer) | Role::Leaving(peer) | Role::Follows(peer)
                if access.elsewhere == Elsewhere::Forward =>
            {
                if there.replace(peer).is_some_and(|other| other != peer) {
                    return Verdict::Refuse(apart);
                }
            }
            // In a cluster it is left only for a table that does not exist, such as the target of a MOVE.
            Role::Absent
                if other.is_some() && map.own().is_some() && access.elsewhere == Elsewhere::Forward =>
            {
                return Verdict::Refuse(ClientError::fixed("ERR DB index is out of range"));
            }
            role => return Verdict::Refuse(refusal(role, slot, access)),
        }
    }
    match there {
        None => verdict,
        Some(_) if is_here => Verdict::Refuse(apart),
        Some(peer) => Verdict::Forward(peer.clone()),
    }
}

const RESTORING: ClientError = ClientError::fixed("CLUSTERDOWN this table is being restored");

/// In a cluster: the tables in which a command may use any key. `None`: one of them has several primaries.
fn whole_tables(map: &SlotMap, table: TableId, spec: &Spec, args: &Args<'_>) -> Option<BTreeSet<TableId>> {
    let own = || BTreeSet::from([table]);
    match if spec.group == Group::Transactions { block::whole_tables(args) } else { Some(own()) } {
        Some(tables) => tables.iter().all(|of| map.is_on_one_node(Some(*of))).then_some(tables),
        // If one node has all tables, any of them stands for the others.
        None => map.is_on_one_node(None).then(own),
    }
}

/// The error for a slot that is not served here.
fn refusal(role: &Role, slot: Slot, access: SlotAccess) -> ClientError {
    let redirect = access.elsewhere != Elsewhere::Refuse;
    let moved = |peer: &Peer| {
        let peer = peer.with_port_moved(access.ports_apart);
        ClientError::new(format!("MOVED {} {peer}", slot.0))
    };
    match role {
        Role::Moved(peer) | Role::Leaving(peer) | Role::Follows(peer) if redirect => moved(peer),
        Role::Follows(_) => ClientError::READONLY,
        Role::Leaving(peer) => {
            ClientError::new(format!("ERR Partition not found: it is being moved to {peer}"))
        }
        _ => ClientError::fixed("ERR Partition not found"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing::placement::Placement;
    use haypile_base::resp::args::Span;
    use haypile_base::slot::CoreId;
    use haypile_base::slot::assignment::Assignment;
    use haypile_base::slot::set;
    use haypile_base::slot::set::TableSlots;
    use haypile_commands::command::{self, KeyArgs, Keys, ONE_KEY};
    use haypile_commands::program::{BEYOND, OwnArgs};

    const HASH: SlotHash = SlotHash::Crc32 { slots: 4 };

    /// A key name for each of the four slots.
    fn names() -> [String; 4] {
        let of = |slot| {
            let name = |n: &u32| HASH.slot_of(format!("k{n}").as_bytes()) == Slot(slot);
            format!("k{}", (0..).find(name).expect("some key lies there"))
        };
        [of(0), of(1), of(2), of(3)]
    }

    fn verdict(map: &SlotMap, redirect: bool, call: &str) -> Verdict {
        let elsewhere = if redirect { Elsewhere::Redirect } else { Elsewhere::Refuse };
        verdict_in(map, SlotAccess { elsewhere, ..SlotAccess::default() }, call)
    }

    fn verdict_in(map: &SlotMap, access: SlotAccess, call: &str) -> Verdict {
        let words: Vec<&str> = call.split(' ').collect();
        let (mut bytes, mut spans) = (Vec::new(), Vec::new());
        for word in words {
            spans.push(Span { start: bytes.len() as u32, len: word.len() as u32 });
            bytes.extend_from_slice(word.as_bytes());
        }
        let args = Args::new(&bytes, &spans);
        let command =
            command::all().find(|command| args.is(0, command.spec.name)).expect("it is a command on keys");
        judge(map, HASH, access, TableId(0), &command.spec, &args)
    }

    #[test]
    fn only_slots_that_are_here_are_served_and_only_own_ones_written() {
        let peer = Arc::new(Peer { host: "h".into(), port: 7 });
        let mut roles = Assignment::default();
        roles.add_table(TableId(0), 4);
        let one = |slot: u16| set::parse(slot.to_string().as_bytes(), 4).expect("it is a set");
        roles.set(TableId(0), &one(0), &Role::Primary);
        roles.set(TableId(0), &one(1), &Role::Follows(peer.clone()));
        roles.set(TableId(0), &one(2), &Role::Moved(peer));
        let roles = SlotMap::new(Placement::even(4, 1), vec![CoreId(0)]).assign(Some(Arc::new(roles)));
        let [own, replicated, moved, absent] = names();
        let refused = |text: &str| Verdict::Refuse(ClientError::new(text.to_owned()));
        assert_eq!(verdict(&roles, false, &format!("SET {own} v")), Verdict::Serve);
        assert_eq!(verdict(&roles, false, &format!("GET {replicated}")), Verdict::Serve);
        let readonly = "READONLY You can't write against a read only replica.";
        assert_eq!(verdict(&roles, false, &format!("SET {replicated} v")), refused(readonly));
        assert_eq!(
            verdict(&roles, false, &format!("MGET {own} {absent}")),
            refused("ERR Partition not found")
        );
        assert_eq!(verdict(&roles, false, &format!("GET {moved}")), refused("ERR Partition not found"));
        assert_eq!(verdict(&roles, true, &format!("GET {moved}")), refused("MOVED 2 h:7"));
        assert_eq!(verdict(&roles, true, &format!("SET {replicated} v")), refused("MOVED 1 h:7"));
        assert_eq!(verdict(&roles, true, &format!("GET {replicated}")), refused("MOVED 1 h:7"));
        let readonly = SlotAccess { elsewhere: Elsewhere::Redirect, readonly: true, ..SlotAccess::default() };
        assert_eq!(verdict_in(&roles, readonly, &format!("GET {replicated}")), Verdict::Serve);
        assert_eq!(verdict(&roles, true, &format!("GET {absent}")), refused("ERR Partition not found"));
        let roles = roles.paused(Some(Pause::ToNode(TableSlots::from([(TableId(0), one(0))]))));
        assert_eq!(verdict(&roles, false, &format!("GET {own}")), Verdict::Wait);
        let both = format!("MSET {own} v {absent} v");
        assert_eq!(
            verdict(&roles, false, &both),
            refused("ERR Partition not found"),
            "waiting would not help"
        );
    }

    #[test]
    fn a_transaction_that_may_use_any_table_runs_where_all_tables_are() {
        const ALL_KEYS: Keys = Keys::Beyond { find: |_| Ok(KeyArgs::new()), beyond: |_| true };
        let [here, there] = [7, 8].map(|port| Arc::new(Peer { host: "h".into(), port }));
        let mut roles = Assignment::default();
        for table in [0, 1].map(TableId) {
            roles.add_table(table, 4);
            roles.set(table, &set::all(4), &Role::Primary);
        }
        let map = SlotMap::new(Placement::even(4, 1), vec![CoreId(0)]).reached_at(Some(here));
        let block = OwnArgs::of_words([&b"exec"[..], &[BEYOND]].into_iter());
        let verdicts = |map: &SlotMap| {
            [Group::Server, Group::Transactions].map(|group| {
                let spec = Spec { flags: flag::WRITE, keys: ALL_KEYS, group, ..ONE_KEY };
                judge(map, HASH, SlotAccess::default(), TableId(0), &spec, &block.args())
            })
        };
        let together = map.assign(Some(Arc::new(roles.clone())));
        assert_eq!(verdicts(&together), [Verdict::Serve, Verdict::Serve]);
        let last = set::parse(b"3", 4).expect("it is a set");
        let leaves = Pause::ToNode(TableSlots::from([(TableId(1), last.clone())]));
        assert_eq!(verdicts(&together.paused(Some(leaves))), [Verdict::Serve, Verdict::Wait]);
        roles.set(TableId(1), &last, &Role::Moved(there));
        let apart = map.assign(Some(Arc::new(roles)));
        assert_eq!(verdicts(&apart), [Verdict::Serve, Verdict::Refuse(APART)]);
    }

    #[test]
    fn commands_are_passed_on_only_if_one_node_has_all_their_keys() {
        let peers = [7, 8].map(|port| Arc::new(Peer { host: "h".into(), port }));
        let mut roles = Assignment::default();
        roles.add_table(TableId(0), 4);
        let one = |slot: u16| set::parse(slot.to_string().as_bytes(), 4).expect("it is a set");
        roles.set(TableId(0), &one(0), &Role::Primary);
        roles.set(TableId(0), &one(1), &Role::Follows(peers[0].clone()));
        roles.set(TableId(0), &one(2), &Role::Moved(peers[0].clone()));
        roles.set(TableId(0), &one(3), &Role::Leaving(peers[1].clone()));
        let roles = SlotMap::new(Placement::even(4, 1), vec![CoreId(0)]).assign(Some(Arc::new(roles)));
        let [own, replicated, moved, leaving] = names();
        let forward = SlotAccess { elsewhere: Elsewhere::Forward, ..SlotAccess::default() };
        let of = |call: String| verdict_in(&roles, forward, &call);
        assert_eq!(of(format!("GET {own}")), Verdict::Serve);
        assert_eq!(of(format!("MGET {replicated} {moved}")), Verdict::Forward(peers[0].clone()));
        assert_eq!(of(format!("SET {leaving} v")), Verdict::Forward(peers[1].clone()));
        assert_eq!(of(format!("MGET {own} {moved}")), Verdict::Refuse(apart_in(&roles)));
        assert_eq!(of(format!("MGET {moved} {leaving}")), Verdict::Refuse(apart_in(&roles)));
        let readonly = SlotAccess { readonly: true, ..forward };
        assert_eq!(verdict_in(&roles, readonly, &format!("GET {replicated}")), Verdict::Serve);
        let here = Arc::new(Peer { host: "here".into(), port: 1 });
        let (roles, lapsed) = (roles.reached_at(Some(here.clone())), SlotAccess { lapsed: true, ..forward });
        assert_eq!(verdict_in(&roles, forward, &format!("GET {own}")), Verdict::Serve);
        let sort = |by: &str| verdict_in(&roles, forward, &format!("SORT {own} BY {by}"));
        assert_eq!((sort("nosort"), sort("user:*")), (Verdict::Serve, Verdict::Refuse(APART)));
        assert_eq!(verdict_in(&roles, lapsed, &format!("GET {own}")), Verdict::Forward(here.clone()));
        let alone = SlotAccess { lacks_copies: true, ..forward };
        assert_eq!(verdict_in(&roles, alone, &format!("GET {own}")), Verdict::Serve);
        assert_eq!(verdict_in(&roles, alone, &format!("SET {own} v")), Verdict::Forward(here.clone()));
        assert_eq!(
            verdict_in(&roles, lapsed, &format!("GET {replicated}")),
            Verdict::Forward(peers[0].clone())
        );
        let mut unknown = Assignment::default();
        let get = format!("GET {own}");
        let of = |assigned: &Assignment| {
            verdict_in(&roles.assign(Some(Arc::new(assigned.clone()))), forward, &get)
        };
        assert!(matches!(of(&unknown), Verdict::Refuse(_)), "there is no such table");
        unknown.add_table(TableId(0), 4);
        assert_eq!(of(&unknown), Verdict::Forward(here), "no map has come yet");
    }
}
