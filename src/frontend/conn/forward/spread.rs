//! Commands that several nodes of a cluster run, each its share: how they are split, and how the replies are
//! merged.
//!
//! Each node runs its share atomically, but not at the same moment as the others. A command about all keys
//! starts again if a slot has changed its primary meanwhile, and was left out or counted twice. This file
//! does not know how shares and replies travel.

use super::scans::Scan;
use crate::admin::ranges;
use crate::conn::client::pending::ReplyTicket;
use crate::request::large_command::is_large_command;
use bytes::Bytes;
use dial::decode::ReplyEnds;
use haypile_base::error::ClientError;
use haypile_base::limits;
use haypile_base::resp::args::Args;
use haypile_base::resp::encode;
use haypile_base::resp::number::parse_i64;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{SlotHash, TableId};
use haypile_commands::command::options::RangeOptions;
use haypile_commands::types::name_range::Found;
use haypile_engine::routing::access::{APART, Verdict};
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::messages::{NodeCommand, OwnedCall, Ranged};
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;
use std::sync::Arc;

/// How the replies are merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Merge {
    /// Numbers are added.
    Sum,
    /// As `Sum`. A node that does not answer counts as 0, and is not asked again.
    SumOfThere,
    Ok,
    /// As `Ok`, and it is about all tables.
    OkOfTables,
    /// Each reply has an item for each of its keys.
    ByKey,
    /// The items of all replies are one list.
    All,
    /// The reply is any that is not nil.
    Any,
    /// Each reply has the first names of a range, in order, and so has the merged one, with at most `limit`
    /// names. `values`: each name is followed by its value.
    Range {
        limit: usize,
        backward: bool,
        values: bool,
    },
}

/// A node of an earlier version searches all its slots for a range, including those of which it is a replica.
const TOO_OLD: ClientError =
    ClientError::fixed("ERR this needs all nodes of the cluster, and one has an earlier version");

/// For commands whose keys may be on several nodes: how the replies are merged, and how many arguments belong
/// to a key.
pub fn by_keys(name: &str) -> Option<(Merge, usize)> {
    match name {
        "mget" => Some((Merge::ByKey, 1)),
        "mset" => Some((Merge::Ok, 2)),
        "del" | "unlink" | "exists" | "touch" => Some((Merge::Sum, 1)),
        _ => None,
    }
}

/// For commands that are about all nodes: how the replies are merged. Also `None` if the arguments are
/// invalid, which any node can report.
pub fn over_nodes(name: &str, args: &Args<'_>) -> Option<Merge> {
    let range = |from, word| {
        let RangeOptions { limit, .. } = RangeOptions::parse(args, from, word).ok()?;
        let (backward, values) = (name == "pkrscanrange", args.is(1, "string_with_value"));
        Some(Merge::Range { limit, backward, values })
    };
    match name {
        "dbsize" => Some(Merge::Sum),
        "publish" | "spublish" => Some(Merge::SumOfThere),
        "flushdb" => Some(Merge::Ok),
        "flushall" => Some(Merge::OkOfTables),
        "keys" => Some(Merge::All),
        "pkrscanrange" | "pkscanrange" => range(4, "LIMIT"),
        "randomkey" => Some(Merge::Any),
        "scanx" => range(3, "COUNT"),
        _ => None,
    }
}

/// What one node runs of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Share {
    pub of: u64,
    /// How often the command has started again.
    round: u32,
    /// Which of the command's keys, counted from 0.
    pub keys: Vec<usize>,
}

impl Share {
    /// How long the share waits before it is retried. The pause grows with each round, because nodes are
    /// still busy with the last.
    pub fn pause_ms(&self) -> u64 {
        limits::FORWARD_PAUSE_MS << self.round.min(6)
    }
}

struct Spread {
    ticket: ReplyTicket,
    /// `None`: the command has no keys.
    call: Option<OwnedCall>,
    round: u32,
    /// How many complete rounds have left out slots or counted some twice.
    uneven: u32,
    outstanding: usize,
    replies: NodeReplies,
}

/// What nodes have answered, to be made into one reply.
pub struct NodeReplies {
    merge: Merge,
    /// How many keys the command has.
    keys: usize,
    /// Each reply, with the keys that it is about.
    all: Vec<(Vec<usize>, Reply)>,
}

/// The commands of one core's clients that run on several nodes now.
#[derive(Default)]
pub struct Spreads {
    last: u64,
    under_way: FxHashMap<u64, Spread>,
    /// By connection, with the number of its reply. A SCAN is a barrier, so a connection has at most one.
    pub(super) scans: FxHashMap<u64, (u64, Scan)>,
}

impl Spreads {
    /// Registers a command with `keys` keys, and returns its number.
    pub fn begin(&mut self, ticket: ReplyTicket, merge: Merge, call: Option<OwnedCall>, keys: usize) -> u64 {
        self.last += 1;
        let replies = NodeReplies { merge, keys, all: Vec::new() };
        let spread = Spread { ticket, call, round: 0, uneven: 0, outstanding: 0, replies };
        self.under_way.insert(self.last, spread);
        self.last
    }

    /// Adds a share for one more node.
    pub fn share(&mut self, of: u64, keys: Vec<usize>) -> Share {
        let spread = self.under_way.get_mut(&of).expect("it is under way until all have answered");
        spread.outstanding += 1;
        Share { of, round: spread.round, keys }
    }

    /// The command, if it has keys and is still wanted.
    pub fn call(&self, of: u64) -> Option<&OwnedCall> {
        self.under_way.get(&of)?.call.as_ref()
    }

    /// Withdraws a share that was not run. The caller splits a share with keys anew; a command about whole
    /// nodes starts again. Returns false if it has started again already.
    pub fn withdraw(&mut self, share: &Share) -> bool {
        let spread = self.under_way.get_mut(&share.of).filter(|of| of.round == share.round);
        let Some(spread) = spread else { return false };
        spread.outstanding -= 1;
        if share.keys.is_empty() {
            (spread.round, spread.outstanding) = (spread.round + 1, 0);
            spread.replies.all.clear();
        }
        true
    }

    pub(crate) fn has_any_of(&self, conn: u64) -> bool {
        self.under_way.values().any(|spread| spread.ticket.conn() == conn)
    }

    /// The connection does not exist any more.
    pub fn forget(&mut self, conn: u64) {
        if !self.under_way.is_empty() {
            self.under_way.retain(|_, spread| spread.ticket.conn() != conn);
        }
        self.scans.remove(&conn);
    }

    /// Whether the command goes to all nodes, including those without slots, and a node that does not answer
    /// counts as 0.
    pub fn is_for_all(&self, of: u64) -> bool {
        self.under_way.get(&of).is_some_and(|spread| spread.replies.merge == Merge::SumOfThere)
    }

    pub fn is_for_all_tables(&self, of: u64) -> bool {
        self.under_way.get(&of).is_some_and(|spread| spread.replies.merge == Merge::OkOfTables)
    }

    /// Whether a command about all keys has left out slots that have changed their primary meanwhile, or has counted
    /// some twice. `last`: the reply that was missing.
    pub fn is_uneven(&self, share: &Share, last: &[u8], map: &SlotMap, table: TableId) -> bool {
        let is_it = |of: &&Spread| of.round == share.round && of.outstanding == 1 && of.call.is_none();
        let Some(Spread { replies, .. }) = self.under_way.get(&share.of).filter(is_it) else { return false };
        let before = replies.all.iter().map(|(_, reply)| match reply {
            Reply::Ready(reply) => &reply[..],
            _ => &[],
        });
        let (all, Some(assigned)) = (before.chain([last]), map.assigned()) else { return false };
        let mut left = match replies.merge {
            Merge::SumOfThere => return false,
            // RANDOMKEY needs only one key, so slots that were left out do not matter once a node has found one.
            Merge::Any if all.clone().any(|reply| !is_nil(behind_slots(reply))) => return false,
            Merge::OkOfTables => {
                assigned.with(|_| true).into_iter().filter(|(of, _)| !map.is_restoring(*of)).collect()
            }
            _ => TableSlots::from([(table, set::all(assigned.slots(table).unwrap_or(0)))]),
        };
        let (count, mut named) = (set::count(&left), 0);
        for reply in all {
            // None: it is an error, or the reply of an earlier version.
            let Some(slots) = slots_in(reply) else { return false };
            named += set::count(&slots);
            left = set::without(&left, &slots);
        }
        // Emptying a slot twice does no harm.
        let empties = matches!(replies.merge, Merge::Ok | Merge::OkOfTables);
        set::count(&left) > 0 || named > count && !empties
    }

    /// Counts a round that has left out slots or counted some twice. Returns false if there were too many to
    /// extend the deadline.
    pub fn note_uneven(&mut self, of: u64) -> bool {
        let Some(spread) = self.under_way.get_mut(&of) else { return false };
        spread.uneven += 1;
        spread.uneven <= limits::UNEVEN_ROUNDS_MAX
    }

    /// Takes a node's reply. Returns all of them when it was the last.
    pub fn answered(&mut self, share: &Share, reply: Reply) -> Option<(ReplyTicket, NodeReplies)> {
        let spread = self.under_way.get_mut(&share.of).filter(|of| of.round == share.round)?;
        spread.replies.all.push((share.keys.clone(), reply));
        spread.outstanding -= 1;
        if spread.outstanding > 0 {
            return None;
        }
        let spread = self.under_way.remove(&share.of).expect("checked above");
        Some((spread.ticket, spread.replies))
    }
}

/// The slots for which a node has answered. Its reply names them alone, or before the part for the client.
fn slots_in(reply: &[u8]) -> Option<TableSlots> {
    let named = reply.strip_prefix(b"*2\r\n").unwrap_or(reply).strip_prefix(b"+OK ")?;
    let line = named.split(|byte| *byte == b'\r').next()?;
    set::parse_all(std::str::from_utf8(line).ok()?).ok()
}

/// The part of a node's reply that is for the client.
pub(crate) fn behind_slots(reply: &[u8]) -> &[u8] {
    let named = reply.strip_prefix(b"*2\r\n+OK ").unwrap_or_default();
    named.iter().position(|byte| *byte == b'\n').map_or(reply, |end| &named[end + 1..])
}

fn is_nil(reply: &[u8]) -> bool {
    reply.starts_with(b"$-1\r") || reply.starts_with(b"_")
}

impl NodeReplies {
    /// Whether merging the replies takes too long for a core's turn.
    pub fn are_long(&self) -> bool {
        let bytes = |(_, reply): &(_, Reply)| if let Reply::Ready(bytes) = reply { bytes.len() } else { 0 };
        is_large_command(self.keys, self.all.iter().map(bytes).sum())
    }

    /// The reply to the client: the first error, if there is any.
    pub fn into_one(self) -> Reply {
        if let Merge::Range { limit, backward, values } = self.merge {
            let found = self.all.into_iter().map(|(_, reply)| ranged(reply, values));
            let found = found.collect::<Result<Vec<_>, _>>();
            return found
                .map_or_else(|error| error, |all| ranges::found_reply(Found::merged(all, limit, backward)));
        }
        let (mut sum, mut items) =
            (0, vec![Bytes::new(); if self.merge == Merge::ByKey { self.keys } else { 0 }]);
        for (keys, reply) in self.all {
            if let Err(reply) = add(self.merge, &keys, reply, &mut sum, &mut items) {
                return reply;
            }
        }
        match self.merge {
            Merge::Sum | Merge::SumOfThere => Reply::Int(sum),
            Merge::Ok | Merge::OkOfTables => Reply::Ok,
            Merge::Any => items.pop().map_or(Reply::Nil, Reply::Ready),
            Merge::Range { .. } => unreachable!("merged above"),
            Merge::ByKey | Merge::All => {
                let mut all = Vec::new();
                encode::array_header(items.len(), &mut all);
                items.iter().for_each(|item| all.extend_from_slice(item));
                Reply::Ready(all.into())
            }
        }
    }
}

/// # Errors
/// The reply, if it is not what was expected: an error.
fn add(
    merge: Merge,
    keys: &[usize],
    reply: Reply,
    sum: &mut i64,
    items: &mut Vec<Bytes>,
) -> Result<(), Reply> {
    let Reply::Ready(bytes) = reply else { return Err(reply) };
    let bytes = bytes.slice_ref(behind_slots(&bytes));
    let line = bytes.split(|byte| *byte == b'\r').next().unwrap_or_default();
    let number = || parse_i64(line.get(1..)?);
    match (merge, line.first()) {
        (Merge::Sum | Merge::SumOfThere, Some(b':')) => *sum = sum.saturating_add(number().unwrap_or(0)),
        (Merge::Ok | Merge::OkOfTables, Some(b'+')) => {}
        (Merge::Any, Some(b'$' | b'_')) => {
            if !is_nil(&bytes) {
                items.push(bytes);
            }
        }
        (Merge::ByKey | Merge::All, Some(b'*')) => {
            for (at, item) in items_of(&bytes).ok_or(Reply::Ready(bytes))?.into_iter().enumerate() {
                match keys.get(at) {
                    Some(key) if merge == Merge::ByKey => items[*key] = item,
                    _ => items.push(item),
                }
            }
        }
        _ => return Err(Reply::Ready(bytes)),
    }
    Ok(())
}

/// The items of an array, encoded as it is.
pub(super) fn items_of(array: &Bytes) -> Option<Vec<Bytes>> {
    let count = array.strip_prefix(b"*")?.split(|byte| *byte == b'\r').next()?;
    let mut rest = array.slice_ref(array.get(count.len() + 3..)?);
    let mut next = || ReplyEnds::default().next(&rest).ok()?.map(|length| rest.split_to(length));
    (0..parse_i64(count)?).map(|_| next()).collect()
}

/// The content of an encoded string.
pub(super) fn text(item: Bytes) -> Option<Bytes> {
    let begins = item.iter().position(|byte| *byte == b'\n')? + 1;
    (begins + 2 <= item.len()).then(|| item.slice(begins..item.len() - 2))
}

/// What a node has found of a range.
///
/// # Errors
/// The reply, if it is an error; `TOO_OLD`, if it does not name its slots.
fn ranged(reply: Reply, values: bool) -> Result<Ranged, Reply> {
    let Reply::Ready(bytes) = &reply else { return Err(reply) };
    if bytes.starts_with(b"-") {
        return Err(reply);
    }
    let found = || {
        slots_in(bytes)?;
        let [next, listed] = items_of(&bytes.slice_ref(behind_slots(bytes)))?.try_into().ok()?;
        let texts: Vec<Bytes> = items_of(&listed)?.into_iter().map(text).collect::<Option<_>>()?;
        let entry = |of: &[Bytes]| (of[0].clone(), of.get(1).cloned());
        let entries = texts.chunks(1 + usize::from(values)).map(entry).collect();
        Some(Found { entries, next: text(next).filter(|next| !next.is_empty()) })
    };
    found().ok_or(Reply::Error(TOO_OLD))
}

/// What other nodes have to run of a command that cannot run here alone.
///
/// # Errors
/// Its keys are on several nodes and it cannot be split, or no node is known to have them.
pub fn parts(
    call: &OwnedCall,
    map: &SlotMap,
    hash: SlotHash,
    verdict: Verdict,
) -> Result<Vec<NodeCommand>, ClientError> {
    let args = call.call().args;
    match verdict {
        Verdict::Forward(peer) => {
            let first = call.command.spec.keys.of(&args)?.into_iter().next();
            let slot = first.map(|key| hash.slot_of(args.get(key.arg)));
            let mut encoded = Vec::new();
            encode::command(args.iter(0), &mut encoded);
            Ok(vec![NodeCommand { peer, keys: Vec::new(), slot, encoded: encoded.into() }])
        }
        Verdict::Refuse(error) => {
            let (_, width) = by_keys(call.command.spec.name)
                .filter(|_| error == APART && map.own().is_some())
                .ok_or(error)?;
            let words = args.len() - 1;
            if !words.is_multiple_of(width) {
                return Err(ClientError::wrong_arity(call.command.spec.name));
            }
            Ok(cut_by_node(call, map, hash, 0..words / width))
        }
        Verdict::Serve | Verdict::Wait | Verdict::Distribute => Ok(Vec::new()),
    }
}

/// Splits a command by the nodes that have these of its keys.
pub fn cut_by_node(
    call: &OwnedCall,
    map: &SlotMap,
    hash: SlotHash,
    keys: impl IntoIterator<Item = usize>,
) -> Vec<NodeCommand> {
    let args = call.call().args;
    let (_, width) = by_keys(call.command.spec.name).expect("checked when it began");
    let mut shares: BTreeMap<Arc<Peer>, Vec<usize>> = BTreeMap::new();
    for key in keys {
        let slot = hash.slot_of(args.get(1 + key * width));
        shares.entry(map.node_of(call.table, slot)).or_default().push(key);
    }
    let part = |(peer, keys): (_, Vec<usize>)| NodeCommand {
        peer,
        slot: None,
        encoded: cut(&args, &keys, width).into(),
        keys,
    };
    shares.into_iter().map(part).collect()
}

/// The command with only some of its keys, encoded. `width`: how many arguments belong to a key.
fn cut(args: &Args<'_>, keys: &[usize], width: usize) -> Vec<u8> {
    let mut encoded = Vec::new();
    let own = keys.iter().flat_map(|key| (0..width).map(move |next| 1 + key * width + next));
    let words: Vec<&[u8]> = std::iter::once(0).chain(own).map(|at| args.get(at)).collect();
    encode::command(words.into_iter(), &mut encoded);
    encoded
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::multi_shard::own_slots;
    use haypile_base::slot::CoreId;
    use haypile_base::slot::assignment::{Assignment, Role};
    use haypile_engine::routing::placement::Placement;

    fn answered(merge: Merge, keys: usize, replies: &[(&[usize], &'static str)]) -> String {
        let (mut spreads, ticket) = (Spreads::default(), ReplyTicket::new(7, 1));
        let of = spreads.begin(ticket, merge, None, keys);
        let shares: Vec<Share> = replies.iter().map(|(keys, _)| spreads.share(of, keys.to_vec())).collect();
        let mut last = None;
        for (share, (_, reply)) in shares.iter().zip(replies) {
            assert!(last.is_none(), "not before all have answered");
            last = spreads.answered(share, Reply::Ready(Bytes::from_static(reply.as_bytes())));
        }
        let (to, replies) = last.expect("all have answered");
        assert!(to == ticket && spreads.under_way.is_empty());
        let mut text = Vec::new();
        encode::encode(&replies.into_one(), encode::Protocol::Resp2, &mut text);
        String::from_utf8(text).expect("it is text")
    }

    #[test]
    fn every_slot_is_emptied_and_counted_once() {
        let mut assigned = Assignment::default();
        [0, 3].into_iter().for_each(|table| assigned.add_table(TableId(table), 4));
        let own = set::parse_all("0-1 3:2").expect("they are slots");
        assigned.set_all(&own, &Role::Primary);
        let map = SlotMap::new(Placement::even(4, 1), vec![CoreId(0)]).assign(Some(Arc::new(assigned)));
        let is_uneven = |merge, first: &'static str, last: &str| {
            let (mut spreads, ticket) = (Spreads::default(), ReplyTicket::new(7, 1));
            let of = spreads.begin(ticket, merge, None, 0);
            let [one, two] = [(); 2].map(|()| spreads.share(of, Vec::new()));
            assert!(!spreads.is_uneven(&one, first.as_bytes(), &map, TableId(0)), "a reply is missing");
            assert!(spreads.answered(&one, Reply::Ready(Bytes::from_static(first.as_bytes()))).is_none());
            spreads.is_uneven(&two, last.as_bytes(), &map, TableId(0))
        };
        let in_table = |first, last| is_uneven(Merge::Ok, first, last);
        assert!(!in_table("+OK 0-1\r\n", "+OK 2-3\r\n") && !in_table("+OK 0-3\r\n", "+OK \r\n"));
        assert!(in_table("+OK 0-1\r\n", "+OK 3\r\n"), "slot 2 had another primary for each of them");
        assert!(!in_table("+OK 0\r\n", "+OK\r\n"), "an earlier version does not say it");
        assert!(!in_table("-ERR no\r\n", "+OK 0\r\n"), "the client gets the error");
        assert!(is_uneven(Merge::OkOfTables, "+OK 0-3\r\n", "+OK 3:0-2\r\n"));
        assert!(!is_uneven(Merge::OkOfTables, "+OK 0-3 3:0-1\r\n", "+OK 3:2-3\r\n"));

        assert!(!in_table("+OK 0-2\r\n", "+OK 2-3\r\n"), "emptied twice");
        let counted = |first, last| is_uneven(Merge::Sum, first, last);
        assert!(!counted("*2\r\n+OK 0-1\r\n:5\r\n", "*2\r\n+OK 2-3\r\n:7\r\n"));
        assert!(counted("*2\r\n+OK 0-1\r\n:5\r\n", "*2\r\n+OK 3\r\n:7\r\n"));
        assert!(counted("*2\r\n+OK 0-2\r\n:5\r\n", "*2\r\n+OK 2-3\r\n:7\r\n"), "counted twice");
        assert!(!counted("*2\r\n+OK 0-1\r\n:5\r\n", ":7\r\n"), "an earlier version does not say it");
        let any = |first, last| is_uneven(Merge::Any, first, last);
        assert!(!any("*2\r\n+OK 0\r\n$1\r\nk\r\n", "*2\r\n+OK 3\r\n$-1\r\n"), "it is there");
        assert!(any("*2\r\n+OK 0\r\n$-1\r\n", "*2\r\n+OK 3\r\n_\r\n"), "there may be others");

        let mut said = Vec::new();
        let answer = Reply::Array(vec![own_slots(&map, None), Reply::Int(5)]);
        encode::encode(&answer, encode::Protocol::Resp2, &mut said);
        assert_eq!((slots_in(&said), behind_slots(&said)), (Some(own), &b":5\r\n"[..]));
    }

    #[test]
    fn what_begins_anew_again_and_again_waits_longer_each_time() {
        let mut spreads = Spreads::default();
        let of = spreads.begin(ReplyTicket::new(7, 1), Merge::All, None, 0);
        let pauses = [(); 9].map(|()| {
            let [share, _] = [(); 2].map(|()| spreads.share(of, Vec::new()));
            assert!(spreads.withdraw(&share));
            share.pause_ms()
        });
        assert_eq!(pauses, [20, 40, 80, 160, 320, 640, 1280, 1280, 1280]);
        let few = (0..9).take_while(|_| spreads.note_uneven(of)).count();
        assert_eq!(few, limits::UNEVEN_ROUNDS_MAX as usize, "rounds that a node has not done do not count");
    }

    #[test]
    fn replies_of_several_nodes_become_one() {
        assert_eq!(answered(Merge::Sum, 3, &[(&[0, 2], ":2\r\n"), (&[1], ":1\r\n")]), ":3\r\n");
        assert_eq!(answered(Merge::Ok, 0, &[(&[], "+OK\r\n"), (&[], "+OK\r\n")]), "+OK\r\n");
        let two: [(&[usize], &str); 2] =
            [(&[1], "*1\r\n$1\r\nb\r\n"), (&[0, 2], "*2\r\n$-1\r\n$2\r\n\r\n\r\n")];
        assert_eq!(answered(Merge::ByKey, 3, &two), "*3\r\n$-1\r\n$1\r\nb\r\n$2\r\n\r\n\r\n");
        assert_eq!(
            answered(Merge::All, 0, &[(&[], "*0\r\n"), (&[], "*1\r\n$1\r\nk\r\n")]),
            "*1\r\n$1\r\nk\r\n"
        );
        assert_eq!(
            answered(
                Merge::All,
                0,
                &[(&[], "*2\r\n+OK 0-3\r\n*1\r\n$1\r\nk\r\n"), (&[], "*2\r\n+OK \r\n*0\r\n")]
            ),
            "*1\r\n$1\r\nk\r\n"
        );
        assert_eq!(answered(Merge::Sum, 0, &[(&[], "*2\r\n+OK 0\r\n:2\r\n"), (&[], ":1\r\n")]), ":3\r\n");
        assert_eq!(answered(Merge::Any, 0, &[(&[], "$1\r\nk\r\n"), (&[], "$-1\r\n")]), "$1\r\nk\r\n");
        assert_eq!(answered(Merge::Any, 0, &[(&[], "$-1\r\n")]), "$-1\r\n");
        assert_eq!(answered(Merge::Sum, 2, &[(&[0], "-ERR no\r\n"), (&[1], ":1\r\n")]), "-ERR no\r\n");
    }

    #[test]
    fn ranges_of_several_nodes_are_one_range() {
        let range = |limit, backward, values, replies: [&'static str; 2]| {
            answered(Merge::Range { limit, backward, values }, 0, &replies.map(|reply| (&[][..], reply)))
        };
        // One node continues at e, the other one has nothing more.
        let two = [
            "*2\r\n+OK 0-1\r\n*2\r\n$1\r\ne\r\n*2\r\n$1\r\na\r\n$1\r\nc\r\n",
            "*2\r\n+OK 2-3\r\n*2\r\n$0\r\n\r\n*3\r\n$1\r\nb\r\n$1\r\nd\r\n$1\r\nf\r\n",
        ];
        let listed = |next: &str, names: &[&str]| {
            let names: String = names.iter().map(|name| format!("${}\r\n{name}\r\n", name.len())).collect();
            format!("*2\r\n${}\r\n{next}\r\n*{}\r\n{names}", next.len(), names.matches('$').count())
        };
        assert_eq!(range(3, false, false, two), listed("d", &["a", "b", "c"]));
        assert_eq!(range(9, false, false, two), listed("e", &["a", "b", "c", "d"]), "e is not there");
        let backward = [
            "*2\r\n+OK 0-1\r\n*2\r\n$0\r\n\r\n*2\r\n$1\r\nc\r\n$2\r\n\r\n\r\n",
            "*2\r\n+OK 2-3\r\n*2\r\n$1\r\na\r\n*2\r\n$1\r\nb\r\n$1\r\n2\r\n",
        ];
        assert_eq!(range(9, true, true, backward), listed("a", &["c", "\r\n", "b", "2"]));
        assert_eq!(range(1, true, true, backward), listed("b", &["c", "\r\n"]));
        assert_eq!(range(9, false, false, [two[0], "-ERR no\r\n"]), "-ERR no\r\n");
        let old = range(9, false, false, [two[0], "*2\r\n$0\r\n\r\n*1\r\n$1\r\nb\r\n"]);
        assert_eq!(old, format!("-{}\r\n", TOO_OLD.0), "it may be a copy");
    }

    #[test]
    fn unfitting_replies_are_merged_without_a_panic() {
        let most = ":9223372036854775807\r\n";
        assert_eq!(answered(Merge::Sum, 0, &[(&[], most), (&[], ":1\r\n")]), most);
        assert_eq!(items_of(&Bytes::from_static(b"*0\n")), None);
    }
}
