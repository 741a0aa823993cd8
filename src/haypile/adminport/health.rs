//! What is wrong with a node or its cluster, and what haypile does about it, in sentences. Pure.

use super::disks::DiskFigures;
use super::node::Node;
pub use super::tolerance::is_silent;
use dial::refusal::Refusal;
use haypile_base::slot::set::{self, TableSlots};
use haypile_cluster::damage::{DamagedCopies, Findings};
use haypile_cluster::map::{Map, nodes_for};
use haypile_cluster::overview::{Overview, SeenNode};
use haypile_cluster::standby::Lag;
use haypile_engine::scheduler::damage::DamageReport;
use haypile_replication::archive::status::Activity;
use haypile_replication::protocol::status::{Link, PrimaryLinkStatus};
use serde::Serialize;
use std::collections::BTreeMap;

/// How bad something is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    Good,
    /// Clients notice nothing.
    Warning,
    /// Clients wait, or get errors.
    Bad,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// The same as long as the problem lasts.
    pub id: String,
    pub state: State,
    pub what: String,
    /// What haypile does about it, or what the operator can do.
    pub doing: String,
    /// For how long the problem has lasted, in milliseconds. None: its beginning is not known.
    pub for_ms: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Health {
    pub state: State,
    pub sentence: String,
    pub problems: Vec<Problem>,
}

impl Health {
    /// The state is that of the worst problem.
    pub fn of(sentence: String, problems: Vec<Problem>) -> Health {
        let state = problems.iter().map(|problem| problem.state).max().unwrap_or(State::Good);
        Health { state, sentence, problems }
    }

    /// A health with only this problem.
    pub fn only(id: &str, what: &str, doing: &str) -> Health {
        let what = what.trim_end().to_owned();
        Health::of(what.clone(), vec![problem(id.into(), State::Bad, what, doing)])
    }
}

fn problem(id: String, state: State, what: String, doing: impl Into<String>) -> Problem {
    Problem { id, state, what, doing: doing.into(), for_ms: None }
}

/// `1 slot`, `2 slots`.
fn count(number: usize, of: &str) -> String {
    format!("{number} {of}{}", if number == 1 { "" } else { "s" })
}

/// What a silent node means for the slots that the map gives it.
#[derive(Default)]
struct AffectedSlots {
    /// The number of slots of which it has a copy.
    copies: usize,
    /// The number of slots of which it is the primary, and which still have a majority.
    replaced: usize,
    /// The number of slots of which it is the primary, and which have no majority.
    lost: usize,
}

/// The health of a cluster as one of its nodes sees it.
pub fn of_cluster(overview: &Overview, now_ms: u64) -> Health {
    let age = |seen: &SeenNode| seen.heard_ms.map(|at_ms| now_ms.saturating_sub(at_ms));
    let silent: Vec<&SeenNode> = overview.nodes.iter().filter(|seen| is_silent(seen, now_ms)).collect();
    let there = overview.nodes.len() - silent.len();
    let mut problems = Vec::new();
    if let Some(why) = &overview.read_error {
        let doing = "Until it is back, the slots of a node that fails get no new primary.";
        let what = format!("The registry does not answer: {why}");
        let for_ms = overview.read_ms.map(|at_ms| now_ms.saturating_sub(at_ms));
        problems.push(Problem { for_ms, ..problem("registry".into(), State::Warning, what, doing) });
    }
    let Some(map) = &overview.map else {
        let what = format!("{} of {} are there.", there, count(nodes_for(overview.table.copies), "node"));
        let doing = "As soon as there are enough, the slots are shared out.";
        problems.push(problem("begin".into(), State::Bad, what, doing));
        return Health::of("The cluster has not begun.".into(), problems);
    };
    let is_there = |id: &String| !silent.iter().any(|seen| seen.id == *id);
    let mut left: BTreeMap<&str, AffectedSlots> = BTreeMap::new();
    let mut wanted: BTreeMap<&str, usize> = BTreeMap::new();
    for (group, slots) in map.groups() {
        *wanted.entry(&group.primary).or_default() += slots.len();
        for member in group.members.iter().filter(|member| !is_there(member)) {
            let left = left.entry(member).or_default();
            match () {
                () if *member != group.primary => left.copies += slots.len(),
                () if group.has_majority(is_there) => left.replaced += slots.len(),
                () => left.lost += slots.len(),
            }
        }
    }
    for seen in &silent {
        let left = left.remove(&*seen.id).unwrap_or_default();
        let mut problem = Problem { for_ms: age(seen), ..of_silent(seen, &left) };
        if left.replaced > 0 && overview.read_error.as_ref().is_some_and(|why| Refusal::NoQuorum.is_in(why)) {
            problem.doing = "Its slots get no new primary until the registry has a quorum.".into();
        }
        problems.push(problem);
    }
    let mut unserved: usize = silent.iter().filter_map(|seen| wanted.get(&*seen.id)).sum();
    for seen in overview.nodes.iter().filter(|seen| is_there(&seen.id)) {
        let wanted = wanted.get(&*seen.id).copied().unwrap_or_default();
        unserved += of_present(seen, wanted, map.epoch(), &mut problems);
    }
    let lags = super::standby::lags(overview);
    problems.extend(of_copies(overview, map, now_ms).into_iter().chain(lags.iter().filter_map(of_standby)));
    let total = set::count(&map.all());
    let sentence = match (unserved, silent.len()) {
        (0, _) if problems.iter().any(|of| of.id.starts_with("damage")) => "Data is damaged.".to_owned(),
        (0, 0) if problems.is_empty() => format!("All {total} slots are served, and every node is there."),
        (0, 0) => match problems.iter().find(|problem| problem.state == State::Bad) {
            Some(problem) => format!("All {total} slots are served. {}", problem.what),
            None => format!("All {total} slots are served."),
        },
        (0, missing) => {
            format!(
                "All {total} slots are served. {missing} of {} is missing.",
                count(overview.nodes.len(), "node")
            )
        }
        (unserved, _) => format!("{unserved} of {total} slots are not served now."),
    };
    Health::of(lags.iter().fold(sentence, |all, lag| format!("{all} {}", sentence_of(lag))), problems)
}

fn sentence_of(lag: &Lag) -> String {
    format!("T{}.", &lag.text[1..])
}

fn of_standby(lag: &Lag) -> Option<Problem> {
    const LAG_MAX_MS: u64 = 30_000;
    let doing =
        "`haypile cluster status` at the standby says why. If that is gone for good, run `forget-standbys`.";
    let problem = problem(format!("standby {}", lag.address), State::Warning, sentence_of(lag), doing);
    (!lag.is_whole || lag.behind_ms > LAG_MAX_MS).then_some(problem)
}

const HEALS: &str = "The lost keys answer errors there, until they are fetched from another copy.";
const SALVAGE: &str =
    "Unless another copy heals that, restore a backup, or keep what is readable with `haypile salvage`.";

/// The copies of a cluster that are damaged or differ.
fn of_copies(overview: &Overview, map: &Map, now_ms: u64) -> Vec<Problem> {
    let heard = overview.nodes.iter().filter(|seen| !is_silent(seen, now_ms));
    let heard: Vec<_> = heard.filter_map(|seen| Some((seen, &seen.report.as_ref()?.findings))).collect();
    let everywhere = DamagedCopies(heard.iter().map(|(seen, of)| (&*seen.id, *of)).collect()).everywhere(map);
    let mut problems = Vec::new();
    if !everywhere.is_empty() {
        let what = format!("All copies of {} are damaged.", count(set::count(&everywhere), "slot"));
        problems.push(problem("damage".into(), State::Bad, what, format!("Nothing is deleted. {SALVAGE}")));
    }
    for (seen, Findings { damaged, unreplaced_files, differing, .. }) in heard {
        let node = format!("Node {}", seen.address);
        problems.extend(of_damage(&node, &set::without(damaged, &everywhere), *unreplaced_files, HEALS));
        problems.extend(of_differing(&node, differing));
    }
    problems
}

fn of_damage(node: &str, slots: &TableSlots, files: u64, doing: &str) -> Option<Problem> {
    let what = match (set::count(slots), files) {
        (0, 0) => return None,
        (0, files) => count(files as usize, "damaged file"),
        (slots, _) => count(slots, "damaged slot"),
    };
    Some(problem(format!("damage {node}"), State::Bad, format!("{node} has {what}."), doing))
}

fn of_differing(node: &str, slots: &TableSlots) -> Option<Problem> {
    let what = format!("{node} differs from another copy in {}.", count(set::count(slots), "slot"));
    let doing =
        "Nothing changes by itself. Replace the copy that you distrust with `haypile scrub --recopy`.";
    (!slots.is_empty()).then(|| problem(format!("differing {node}"), State::Warning, what, doing))
}

/// What this node's scrubs have found, and what they could not check.
fn of_scrub(report: &DamageReport, in_cluster: bool) -> Vec<Problem> {
    let mut problems = Vec::new();
    if !in_cluster {
        problems.extend(of_damage("This node", &report.slots, report.unreplaced_files, SALVAGE));
        problems.extend(of_differing("This node", &report.copies.differing_slots()));
    }
    if !report.scrub.error.is_empty() {
        let what = format!("The scrub stands still: {}", report.scrub.error);
        problems.push(problem("scrub".into(), State::Warning, what, "It is tried again."));
    }
    if report.copies.uncompared > 0 {
        let what =
            format!("The last scrub could not compare {}.", count(report.copies.uncompared as usize, "slot"));
        problems.push(problem(
            "uncompared".into(),
            State::Warning,
            what,
            "INFO damage says why. `haypile scrub` tries again.",
        ));
    }
    problems
}

fn of_silent(seen: &SeenNode, left: &AffectedSlots) -> Problem {
    let (state, doing) = match left {
        AffectedSlots { lost, .. } if *lost > 0 => {
            let slots = count(*lost, "slot");
            (
                State::Bad,
                format!(
                    "Most copies of {slots} are missing, so no other node may take them over. Start the missing nodes again."
                ),
            )
        }
        AffectedSlots { replaced, .. } if *replaced > 0 => (
            State::Bad,
            format!(
                "The others choose new primaries for {}. Clients wait meanwhile.",
                count(*replaced, "slot")
            ),
        ),
        AffectedSlots { copies: 0, .. } => (State::Warning, "It has no slots, so nothing is missing.".into()),
        _ => (
            State::Warning,
            "Other nodes serve its slots. When it is back, it copies what it has missed.".into(),
        ),
    };
    problem(format!("silent {}", seen.id), state, format!("Node {} is silent.", seen.address), doing)
}

/// Reports the problems of a node that answers. Returns how many of its slots it does not serve.
fn of_present(seen: &SeenNode, wanted: usize, epoch: u32, problems: &mut Vec<Problem>) -> usize {
    let Some(report) = &seen.report else { return 0 };
    let (id, address) = (&seen.id, &seen.address);
    // A report that is older than the map says nothing of what the map wants.
    let unserved = if report.epoch == epoch { wanted.saturating_sub(report.serves as usize) } else { 0 };
    if unserved > 0 {
        let what = format!("Node {address} does not serve {} that it is to serve.", count(unserved, "slot"));
        let doing = "It does as soon as most of their copies confirm that it is the primary.";
        problems.push(problem(format!("office {id}"), State::Bad, what, doing));
    }
    if report.copying > 0 {
        let what = format!("Node {address} lacks a part of {}.", count(report.copying as usize, "slot"));
        let doing = "It copies what is missing.";
        problems.push(problem(format!("copy {id}"), State::Warning, what, doing));
    }
    if report.disk_full {
        let what = format!("The disk of node {address} is full.");
        problems.push(problem(format!("disk {id}"), State::Bad, what, FULL));
    }
    if report.stalls {
        let state = if wanted > 0 { State::Bad } else { State::Warning };
        let doing = "It hands its slots to copies that do better. Check its machine for a slow disk, swapping and load.";
        problems.push(problem(
            format!("stalls {id}"),
            state,
            format!("Node {address} keeps stalling."),
            doing,
        ));
    }
    if report.disk_failed {
        let (state, doing) = match report.failed_slots {
            0 => (State::Warning, "Its slots are on other disks now."),
            _ => (State::Bad, "Other copies take over its slots, if there are any."),
        };
        let what = format!("A disk of node {address} has failed.");
        problems.push(problem(format!("failed disk {id}"), state, what, doing));
    }
    unserved
}

const FULL: &str =
    "It refuses writes and takes deletions. Writes go on by themselves when there is free space.";

/// The health of one node. `in_cluster`: what concerns the cluster is said elsewhere.
pub fn of_node(node: &Node, in_cluster: bool, steady_ms: u64) -> Health {
    let mut problems = of_scrub(&node.damage, in_cluster);
    if node.status.is_loading {
        let what = "This node answers LOADING.".to_owned();
        let doing = "It asks its replicas for records that it may have lost in a power failure, for ten seconds at most.";
        problems.push(problem("loading".into(), State::Bad, what, doing));
    }
    if node.status.incomplete.is_node() {
        let what = "This node answers LOADING: a full sync has not ended.".to_owned();
        let doing = match node.status.following {
            Some(_) => "It has only a part of the data until its primary has sent the rest.",
            None => {
                "Name a primary with REPLICAOF, or accept a part of the data with REPLICAOF NO ONE FORCE."
            }
        };
        problems.push(problem("incomplete".into(), State::Bad, what, doing));
    }
    if !in_cluster {
        if node.total.shards.iter().any(|shard| shard.full) {
            problems.push(problem("disk".into(), State::Bad, "The disk of this node is full.".into(), FULL));
        }
        problems.extend(node.disks.iter().filter_map(of_disk));
        let slots = node.status.slots.iter().flat_map(|slots| &slots.links).map(|(link, _)| link);
        problems
            .extend(node.status.following.iter().chain(slots).filter_map(|link| of_link(link, steady_ms)));
    }
    if node.total.shards.iter().any(|shard| shard.paced_at.is_some()) {
        let what = "Writes are slowed down.".to_owned();
        let doing =
            "RocksDB is behind with rewriting its files. Writes are admitted as fast as it can keep up.";
        problems.push(problem("pace".into(), State::Warning, what, doing));
    }
    for replica in &node.status.followers {
        if let Some(why) = &replica.blocked {
            let id = format!("follower {}:{}", replica.ip, replica.port);
            let what =
                format!("The replica {}:{} cannot store what it is sent: {why}", replica.ip, replica.port);
            problems.push(problem(id, State::Warning, what, "It goes on by itself as soon as it can."));
        }
    }
    if let Some(why) = &node.saved.error {
        let what = format!("The last backup has failed: {why}");
        problems.push(problem(
            "backup".into(),
            State::Warning,
            what,
            "Earlier backups are still there. `haypile backup` makes a new one.",
        ));
    }
    for (part, why) in &node.archived.errors {
        let (what, doing) = match part {
            Activity::Cleanup => ("keeps what it does not need", "It goes on, and removing is tried again."),
            _ => ("stands still", "The log is kept on this node's disk, and sent as soon as that succeeds."),
        };
        let what = format!("The archive {what}: {why}");
        problems.push(problem(format!("archive {part:?}"), State::Warning, what, doing));
    }
    for (kind, why) in
        node.archived.of_cluster.iter().filter_map(|(kind, (_, why))| Some((kind, why.as_ref()?)))
    {
        let (what, doing) =
            (format!("The cluster is not backed up ({kind}): {why}"), "The nodes keep trying.");
        problems.push(problem(format!("cluster {kind}"), State::Warning, what, doing));
    }
    let worst = problems.iter().max_by_key(|problem| problem.state);
    let sentence = worst.map_or("This node works.", |problem| &problem.what).to_owned();
    Health::of(sentence, problems)
}

fn of_disk(disk: &DiskFigures) -> Option<Problem> {
    let what = format!("The disk {} has failed: {}", disk.path, disk.error.as_ref()?);
    let doing = "Commands on its keys get an error. The other disks go on.";
    Some(problem(format!("failed disk {}", disk.path), State::Bad, what, doing))
}

fn of_link(link: &PrimaryLinkStatus, steady_ms: u64) -> Option<Problem> {
    let PrimaryLinkStatus { host, port, last_error, .. } = link;
    let why = last_error.as_ref().map_or(String::new(), |why| format!(": {why}"));
    let (state, what, doing) = match link.link {
        Link::Connected => return None,
        Link::Sync => {
            let doing = format!("{} of {} slots are there.", link.slots_copied, link.slots_to_copy);
            (State::Bad, format!("This node copies what {host}:{port} has."), doing)
        }
        Link::Blocked => (
            State::Bad,
            format!("This node cannot store what {host}:{port} sends{why}"),
            "It goes on by itself as soon as it can.".into(),
        ),
        Link::Connect | Link::Connecting | Link::Handshake => (
            State::Bad,
            format!("The link to the primary {host}:{port} is down{why}"),
            "This node tries again every second.".into(),
        ),
    };
    let for_ms = (link.down_since_ms > 0).then(|| steady_ms.saturating_sub(link.down_since_ms));
    Some(Problem { for_ms, ..problem(format!("link {host}:{port}"), state, what, doing) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_cluster::entries::Table;
    use haypile_cluster::map::Map;
    use haypile_cluster::overview::Report;
    use std::sync::Arc;

    const NOW_MS: u64 = 100_000;

    /// Three nodes, each the primary of three slots. `heard`: how long ago, milliseconds.
    fn cluster(heard: [u64; 3], serves: u64) -> Overview {
        let names = ["a", "b", "c"].map(|node| (node.to_owned(), "boot".to_owned()));
        let seen = |(at, (id, _)): (usize, &(String, String))| SeenNode {
            id: id.clone(),
            address: format!("h:{at}"),
            heard_ms: Some(NOW_MS - heard[at]),
            report: Some(Report { epoch: 1, serves, copies: 6, ..Report::default() }),
        };
        Overview {
            made_ms: NOW_MS,
            cluster: "shop".into(),
            own: "a".into(),
            nodes: names.iter().enumerate().map(seen).collect(),
            map: Some(Map::first(9, 3, &names, 0)),
            table: Table { slots: 9, slot_hash: "crc32".into(), copies: 3, consistency: "async".into() },
            found: Arc::default(),
            read_ms: Some(NOW_MS),
            read_error: None,
        }
    }

    fn doing(health: &Health) -> String {
        health.problems.iter().map(|problem| format!("{} {}\n", problem.what, problem.doing)).collect()
    }

    #[test]
    fn a_silent_node_is_told_with_what_it_means() {
        let health = of_cluster(&cluster([0, 500, 500], 3), NOW_MS);
        assert_eq!((health.state, health.problems.len()), (State::Good, 0));
        assert_eq!(health.sentence, "All 9 slots are served, and every node is there.");
        let health = of_cluster(&cluster([0, 500, 4_000], 3), NOW_MS);
        assert_eq!((health.state, &*health.sentence), (State::Bad, "3 of 9 slots are not served now."));
        assert!(
            doing(&health).starts_with("Node h:2 is silent. The others choose new primaries for 3 slots.")
        );
        assert_eq!(health.problems[0].for_ms, Some(4_000));
        let health = of_cluster(&cluster([0, 4_000, 4_000], 3), NOW_MS);
        assert!(doing(&health).contains("Most copies of 3 slots are missing"), "{health:?}");
    }

    #[test]
    fn the_sentence_says_why_a_cluster_that_serves_all_slots_is_bad() {
        let mut overview = cluster([0; 3], 3);
        overview.nodes[1].report.as_mut().unwrap().stalls = true;
        let health = of_cluster(&overview, NOW_MS);
        assert_eq!(health.state, State::Bad);
        assert_eq!(health.sentence, "All 9 slots are served. Node h:1 keeps stalling.");
    }

    #[test]
    fn what_a_node_does_is_compared_with_what_the_map_wants() {
        let health = of_cluster(&cluster([0; 3], 1), NOW_MS);
        assert_eq!((health.state, &*health.sentence), (State::Bad, "6 of 9 slots are not served now."));
        let mut later = cluster([0; 3], 1);
        later.nodes.iter_mut().flat_map(|seen| &mut seen.report).for_each(|report| report.epoch = 0);
        assert_eq!(of_cluster(&later, NOW_MS).state, State::Good, "it may not know the map yet");
        let new = Overview { map: None, read_error: Some("gone".into()), ..cluster([0, 0, 9_000], 0) };
        let health = of_cluster(&new, NOW_MS);
        assert!(doing(&health).contains("2 of 3 nodes are there."), "{health:?}");
        assert!(doing(&health).contains("The registry does not answer: gone"));
    }
}
