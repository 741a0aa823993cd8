//! Chooses the nodes that vote in the built-in registry: three or five that are up, spread over racks and
//! machines. Pure.

use crate::entries::{Entry, MAP, NODES, from_json, to_json, value_of};
use crate::inventory::Inventory;
use crate::map::Map;
use crate::placement::NodeState;
use crate::registry::{ChosenBy, Found, VOTERS, VoterChange, Voters};
use haypile_base::invariant;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A voter that has been silent for this long is replaced. Unlike its slots, that copies next to nothing.
const SILENT_MAX_MS: u64 = 10_000;

type All = BTreeMap<String, Found>;

/// These are parts of the entry so that they go when the node is rolled back to an earlier version.
#[derive(Serialize, Deserialize)]
struct EntryWithId {
    #[serde(flatten)]
    entry: Entry,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    raft_id: Option<u64>,
    /// As in its `Vote`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    lossy: bool,
    /// Its version knows the unprepared elements of large values.
    #[serde(default)]
    unprepared: bool,
    /// Its version reads prepare records with patches.
    #[serde(default)]
    prepared_patches: bool,
    /// Its version can be a node of a standby cluster.
    #[serde(default)]
    standbys: bool,
}

/// What a node writes about itself below `NODES`.
pub fn entry_text(entry: Entry, raft_id: Option<u64>, lossy: bool) -> String {
    to_json(&EntryWithId { entry, raft_id, lossy, unprepared: true, prepared_patches: true, standbys: true })
}

fn entries_with_ids(found: &All) -> Result<BTreeMap<&str, EntryWithId>, String> {
    let nodes = found.iter().filter_map(|(key, there)| Some((key.strip_prefix(NODES)?, there)));
    nodes.map(|(id, there)| Ok((id, from_json("the entry of a node", &there.value)?))).collect()
}

/// Internal: whether a node has a version that knows no unprepared elements.
#[doc(hidden)]
pub fn any_lacks_unprepared(found: &All) -> Result<bool, String> {
    Ok(entries_with_ids(found)?.values().any(|node| !node.unprepared))
}

/// Internal: whether all nodes have a version that reads prepare records with patches.
#[doc(hidden)]
pub fn all_read_prepared_patches(found: &All) -> Result<bool, String> {
    Ok(entries_with_ids(found)?.values().all(|node| node.prepared_patches))
}

/// The address of a node whose version knows no standby clusters.
pub(crate) fn first_without_standbys(found: &All) -> Result<Option<String>, String> {
    Ok(entries_with_ids(found)?.into_values().find(|node| !node.standbys).map(|node| node.entry.address))
}

/// The cluster chooses once it has begun, and has no node of an earlier version.
pub fn chosen_by(found: &All) -> Result<ChosenBy, String> {
    let are_upgraded = entries_with_ids(found)?.values().all(|node| node.raft_id.is_some());
    Ok(if are_upgraded && found.contains_key(MAP) { ChosenBy::Cluster } else { ChosenBy::Url })
}

/// Tells operators which nodes keep the voters of the built-in registry from changing, if any do.
pub(crate) fn awaited_upgrades(found: &All) -> Result<Option<String>, String> {
    let earlier = entries_with_ids(found)?.into_values().filter(|node| node.raft_id.is_none());
    let addresses: BTreeSet<String> = earlier.map(|node| node.entry.address).collect();
    let named = Vec::from_iter(addresses).join(" ");
    Ok((!named.is_empty()).then(|| {
        format!(
            "the registry's voters stay where they are until all nodes are upgraded: upgrade {named} first, or \
             `replace` those that are lost"
        )
    }))
}

/// The ids of the nodes that may have lost records, and have not caught up since.
pub(crate) fn lossy(found: &All) -> Result<BTreeSet<&str>, String> {
    Ok(entries_with_ids(found)?.into_iter().filter(|(_, node)| node.lossy).map(|(id, _)| id).collect())
}

/// None in etcd or a file, and while a node of an earlier version leads the registry.
pub(crate) fn read(found: &All) -> Result<Option<Voters>, String> {
    value_of(found, VOTERS, "the registry's voters")
}

/// The ids of the nodes, by their ids in the Raft group. Nodes of an earlier version are found by address.
pub(crate) fn nodes<'f>(found: &'f All, voters: &Voters) -> Result<BTreeMap<u64, &'f str>, String> {
    let at = |address: &str| voters.addresses.iter().find(|(_, of)| *of == address).map(|(id, _)| *id);
    let mut entries: Vec<_> = entries_with_ids(found)?.into_iter().collect();
    // Of two nodes at one address, the later in this order counts.
    entries.sort_by_key(|(_, node)| node.raft_id.is_some());
    Ok(entries
        .iter()
        .filter_map(|(id, node)| Some((node.raft_id.or_else(|| at(&node.entry.address))?, *id)))
        .collect())
}

/// Whether the registry needs a node. `named` is `Registry::nodes`, for when the leader does not tell.
pub fn votes(found: &All, named: &[String], node: &str) -> Result<bool, String> {
    let entries = entries_with_ids(found)?;
    Ok(match (entries.get(node), read(found)?) {
        (Some(EntryWithId { raft_id: Some(id), .. }), Some(voters)) => voters.addresses.contains_key(id),
        (node, _) => node.is_some_and(|node| named.contains(&node.entry.address)),
    })
}

/// The number of slots that need a node. One that is no member any more may have the last copy.
pub fn slots_needing(map: &Map, node: &str) -> usize {
    let used = map.groups().filter(|(group, _)| group.voters().chain(group.joining()).any(|id| id == node));
    used.map(|(_, slots)| slots.len()).sum()
}

/// What operators are told of a drained node that no slot needs.
pub fn describe_empty(address: &str, votes: bool) -> String {
    match votes {
        true => format!("{address} has no slots, but still votes in the registry: do not stop it yet"),
        false => format!("{address} is empty: it can be stopped"),
    }
}

/// What operators are told of a drained node that so many slots need.
pub fn describe_drained(address: &str, slots: usize, votes: bool) -> String {
    match slots {
        0 => describe_empty(address, votes),
        _ => format!("{address} is being emptied: {slots} slots still need it"),
    }
}

/// Whether a line is from `describe_drained`.
pub(crate) fn is_about_drain(line: &str, address: &str) -> bool {
    line.starts_with(&format!("{address} is being emptied: "))
        || [false, true].into_iter().any(|votes| line == describe_empty(address, votes))
}

/// How many racks or machines may fail, whichever they are, so that `needed` nodes are left. `places` has the
/// place of each node. -1 if there are too few already.
pub(crate) fn may_fail<'p>(places: impl Iterator<Item = &'p str>, needed: usize) -> i32 {
    let mut sizes = BTreeMap::<&str, usize>::new();
    places.for_each(|place| *sizes.entry(place).or_default() += 1);
    let mut sizes: Vec<usize> = sizes.into_values().collect();
    sizes.sort_unstable();
    (1..=sizes.len()).filter(|left| sizes[..*left].iter().sum::<usize>() >= needed).count() as i32 - 1
}

#[derive(Clone, Copy)]
struct Candidate<'c> {
    id: u64,
    address: &'c str,
    rack: &'c str,
    machine: &'c str,
    standing: Standing,
}

/// Of the nodes that spread the voters equally well, the first in this order is taken.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Standing {
    Leader,
    Voter,
    SilentVoter,
    Other,
    LostVoter,
}

/// The change that is due, if any. `silent` says since when nodes are silent.
pub fn change(
    found: &All,
    (map, known): (&Map, &Inventory),
    silent: &BTreeMap<String, u64>,
    now_ms: u64,
) -> Result<Option<VoterChange>, String> {
    let (Some(voters), ChosenBy::Cluster) = (read(found)?, chosen_by(found)?) else { return Ok(None) };
    let [from] = &voters.sets[..] else { return Ok(None) };
    let candidate = |(id, name): (u64, &str)| {
        let (node, entry) = (known.nodes.get(name)?, known.entries.get(name)?);
        let is_recent = silent.get(name).is_none_or(|since_ms| now_ms.abs_diff(*since_ms) < SILENT_MAX_MS);
        let standing = match (from.contains(&id), node.state) {
            // The vote goes last, because an election in the registry would lengthen the pause of slots that move.
            (votes, _) if node.leaves && (!votes || slots_needing(map, name) == 0) => return None,
            (true, NodeState::There) if voters.leader == Some(id) => Standing::Leader,
            (true, NodeState::There) => Standing::Voter,
            (true, NodeState::Silent) if is_recent => Standing::SilentVoter,
            (true, _) => Standing::LostVoter,
            (false, NodeState::There) => Standing::Other,
            (false, _) => return None,
        };
        Some(Candidate { id, address: &entry.address, rack: &node.rack, machine: &node.machine, standing })
    };
    let chosen = choose(nodes(found, &voters)?.into_iter().filter_map(candidate).collect(), from);
    let to: BTreeMap<u64, String> = chosen.iter().map(|node| (node.id, node.address.to_owned())).collect();
    invariant!(matches!(to.len(), 0..=3 | 5), "the registry gets five voters, or at most three: {to:?}");
    invariant!(
        chosen.iter().all(|node| node.standing != Standing::LostVoter) || to.len() <= from.len(),
        "a lost voter is replaced before the quorum grows: {from:?} to {to:?}"
    );
    let is_so = from.iter().eq(to.keys()) && to.iter().all(|(id, at)| voters.addresses.get(id) == Some(at));
    // Voters become fewer than three only with the cluster, and not while a successor is away.
    let staying: BTreeSet<String> =
        known.nodes.iter().filter(|(_, node)| !node.leaves).map(|(id, _)| known.address(id)).collect();
    let are_enough = to.len() >= from.len().min(staying.len()).clamp(1, 3);
    Ok((!is_so && are_enough).then(|| VoterChange { from: from.clone(), to }))
}

fn choose<'c>(mut all: Vec<Candidate<'c>>, voters: &BTreeSet<u64>) -> Vec<Candidate<'c>> {
    all.sort_by_key(|node| (node.standing, node.address));
    let usable = all.partition_point(|node| node.standing != Standing::LostVoter);
    if usable < 3 {
        // Nothing is gained by a second voter, nor by removing a lost third one, which may come back.
        all.truncate(voters.len().min(3));
        return all;
    }
    all.truncate(usable);
    let present: Vec<Candidate> = all.iter().filter(|node| voters.contains(&node.id)).copied().collect();
    let has_racks = all.iter().any(|node| node.rack != all[0].rack);
    let mut best = Vec::new();
    while best.len() < 5
        && let Some(at) = (0..all.len()).min_by_key(|at| neighbours(&all[*at], &best))
    {
        best.push(all.remove(at));
    }
    let tolerance = |nodes: &[Candidate]| {
        may_fail(
            nodes.iter().map(|node| if has_racks { node.rack } else { node.machine }),
            nodes.len() / 2 + 1,
        )
    };
    // Five of which three share a rack are worse than three in three racks.
    if best.len() < 5 || tolerance(&best) < tolerance(&best[..3]) {
        best.truncate(3);
    }
    if present.len() == best.len() && crowding(&present) <= crowding(&best) { present } else { best }
}

/// How many of the others are in a node's rack, and on its machine.
fn neighbours(node: &Candidate, others: &[Candidate]) -> (usize, usize) {
    let in_rack = others.iter().filter(|other| other.rack == node.rack).count();
    (in_rack, others.iter().filter(|other| other.machine == node.machine).count())
}

fn crowding(nodes: &[Candidate]) -> (usize, usize) {
    nodes.iter().map(|node| neighbours(node, nodes)).fold((0, 0), |sum, of| (sum.0 + of.0, sum.1 + of.1))
}
