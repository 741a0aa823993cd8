//! The work of the cluster leader: it distributes the slots of a new cluster, and runs elections.
//!
//! Having one leader only avoids conflicts. Two leaders do no harm, because a map is written only over the
//! one that it was derived from.

use super::{All, Cluster, planning};
use haypile_base::clock::{boot_ms, now_ms};
use haypile_base::slot::set::{self, SlotSet, TableSlots};
use haypile_base::{invariant, sometimes};
use haypile_cluster::change::{describe, next_epoch, write};
use haypile_cluster::election::{Vote, choose};
use haypile_cluster::entries::{
    EPOCH, Entry, LEADER, MAP, NODE_WITH_DATA, TABLE, Table, entries, from_json, to_json,
};
use haypile_cluster::inventory::missing;
use haypile_cluster::layout;
use haypile_cluster::map::{ChangedGroups, Map, ReplicaGroup, nodes_for};
use haypile_cluster::member::{Heartbeat, VoteRequest};
use haypile_cluster::messages::{ClusterRequest, ClusterResponse};
use haypile_cluster::registry::{Found, NEW};
use haypile_cluster::restart::may_elect;
use haypile_cluster::topology::Topology;
use haypile_cluster::voters::slots_needing;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::timeout;

/// Another node takes over when the leader has been silent for this long. etcd has no shorter leases.
const LEASE_S: u32 = 2;
/// A new cluster begins when no node has joined for this long.
const QUIET_MS: u64 = 1_000;
const BRINGS_DATA: &str =
    "there are nodes with data: when all have come, `haypile cluster elect` begins with the newest";
/// How long a node that has stepped down leaves the leadership to others. It is longer than the lease plus
/// the time that they need to notice.
const REST_MS: u64 = 5_000;
/// How long a node may take to answer a pre-vote. `VOTE_WAIT` is the same for the vote.
const PRE_VOTE_WAIT: Duration = Duration::from_secs(1);
const VOTE_WAIT: Duration = Duration::from_secs(3);

/// More epochs than can have been used since the backup from which a registry was restored. No epoch may be
/// used twice.
const LOST_EPOCHS_MAX: u32 = 1_000;

#[derive(Default)]
pub struct Manager {
    /// The registry lease under which this node leads, or tries to.
    lease: Option<String>,
    /// Before the cluster has begun: its nodes, and since when that list is unchanged.
    waiting: (Vec<(String, String)>, u64),
    /// The state of the cluster, as lines for operators.
    pub lines: Vec<String>,
    /// This node does not try to lead before this time.
    rests_until_ms: u64,
}

impl Manager {
    pub async fn tick(&mut self, cluster: &Rc<Cluster>, found: &All) -> Result<(), String> {
        if !self.leads(cluster, found).await.map_err(|error| error.to_string())? {
            if boot_ms() >= self.rests_until_ms {
                self.lines.clear();
            }
            return Ok(());
        }
        let Some(there) = found.get(MAP) else { return self.begin(cluster, found).await };
        let map: Map = from_json("the map", &there.value)?;
        let mut failed = Ok(());
        for call in due_elections(cluster, &map) {
            match elect(cluster, &map, call).await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                // The other elections may still succeed.
                Err(why) => failed = Err(why),
            }
        }
        let now_ms = boot_ms();
        let is_bound = |heartbeat: &Heartbeat| heartbeat.has_promised && heartbeat.epoch == map.epoch();
        let is_bound =
            is_bound(&cluster.heartbeat()) || cluster.member.borrow().heartbeats(now_ms).any(is_bound);
        if is_bound && failed.is_ok() {
            // Some nodes have made promises to an election that failed. A new map releases them.
            sometimes!(FailedElectionVoided);
            return cluster.change_map(&map, &ChangedGroups::new()).await;
        }
        self.lines = planning::replan(cluster, found, &map).await?;
        failed
    }

    async fn leads(&mut self, cluster: &Cluster, found: &All) -> std::io::Result<bool> {
        let registry = &cluster.registry;
        // A node that hears fewer than half of the others cannot run elections, so it steps down.
        if self.lease.is_some() && hears_few(cluster) {
            self.lease = None;
            self.rests_until_ms = boot_ms() + REST_MS;
        }
        if boot_ms() < self.rests_until_ms {
            return Ok(false);
        }
        if let Some(lease) = &self.lease
            && !registry.keep_alive(lease).await?
        {
            self.lease = None;
        }
        let is_outsider =
            |leader: &Found| cluster.outsiders.borrow().iter().any(|id| leader.value == id.as_bytes());
        match found.get(LEADER) {
            Some(leader) if !is_outsider(leader) => {
                Ok(self.lease.is_some() && leader.value == cluster.id.as_bytes())
            }
            vacant => {
                if self.lease.is_none() {
                    self.lease = Some(registry.lease(LEASE_S).await?);
                }
                let unchanged = [(LEADER, vacant.map_or(NEW, |outsider| outsider.revision))];
                registry.swap(&unchanged, &[(LEADER, &*cluster.id)], self.lease.as_deref()).await
            }
        }
    }

    /// Writes the first map, as soon as there are enough nodes.
    async fn begin(&mut self, cluster: &Rc<Cluster>, found: &All) -> Result<(), String> {
        let table = found.get(TABLE).ok_or("the registry has no table")?;
        let table: Table = from_json("the table", &table.value)?;
        let boot_ms = boot_ms();
        let alive = cluster.heard();
        let is_there = |(id, _): &(String, _)| *id == cluster.id || alive.contains(id);
        let nodes = entries(found)?.into_iter().filter(is_there).map(|(id, entry)| (id, entry.start));
        let nodes: Vec<(String, String)> = nodes.collect();
        if self.waiting.0 != nodes {
            let needed = nodes_for(table.copies);
            tracing::info!(nodes = nodes.len(), needed, "a new cluster begins when enough nodes are there");
            self.waiting = (nodes, boot_ms);
            return Ok(());
        }
        if nodes.len() < nodes_for(table.copies) || boot_ms < self.waiting.1 + QUIET_MS {
            return Ok(());
        }
        let all: BTreeSet<String> = nodes.iter().map(|(id, _)| id.clone()).collect();
        let has_data = |(_, reply): &(String, ClusterResponse)| match reply {
            ClusterResponse::Has(_, vote) => vote.has_data(),
            _ => false,
        };
        let answers = ask_all(cluster, all, ClusterRequest::Has, PRE_VOTE_WAIT).await;
        if answers.len() < nodes.len() {
            return Err("a node does not say whether it has data".into());
        }
        if answers.iter().any(has_data) {
            // The nodes with the newest data may not have joined yet. Only an operator can know.
            self.lines = vec![BRINGS_DATA.into()];
            return Ok(());
        }
        let known: BTreeMap<String, Entry> = entries(found)?.into_iter().collect();
        let is_asked = |id: &str| nodes.iter().any(|(node, _)| node == id);
        if found.contains_key(NODE_WITH_DATA)
            && let Some(address) = missing(&known, is_asked)
        {
            let until = "the cluster begins when it is there, or another node at its address";
            self.lines = vec![format!("{address} may have data, and is silent: {until}")];
            return Ok(());
        }
        let locations = known.iter().filter(|(id, _)| is_asked(id)).map(|(id, entry)| entry.location(id));
        let asked = known.iter().filter(|(id, _)| is_asked(id)).map(|(_, entry)| entry);
        let topology = Topology::of_first_map(asked.clone().map(|entry| entry.topology));
        let layout = match layout::of_first_table(asked) {
            Ok(layout) => layout,
            Err(why) => {
                self.lines = vec![why];
                return Ok(());
            }
        };
        let map = Map::first_of((table.slots, layout), usize::from(table.copies), locations, now_ms());
        let map = map.with_topology(map.epoch(), topology);
        let (epoch, text) = (map.epoch().to_string(), to_json(&map));
        let with_data = found.get(NODE_WITH_DATA).map_or(NEW, |there| there.revision);
        let unchanged = [(MAP, NEW), (EPOCH, NEW), (NODE_WITH_DATA, with_data)];
        let entries = [(MAP, &*text), (EPOCH, &*epoch)];
        if cluster.registry.swap(&unchanged, &entries, None).await.map_err(|error| error.to_string())? {
            tracing::info!(nodes = nodes.len(), "the cluster begins");
            cluster.learn(map).await?;
        }
        Ok(())
    }
}

/// Drained nodes that have been stopped do not count: they stay listed for a while, and may be most of all.
fn hears_few(cluster: &Cluster) -> bool {
    let (silent, stored, leaving) =
        (cluster.heartbeat().silent, cluster.stored.borrow(), cluster.leaving.borrow());
    let is_empty = |id: &str| stored.map.as_ref().is_some_and(|map| slots_needing(map, id) == 0);
    let stopped = silent.iter().filter(|id| leaving.contains(*id) && is_empty(id)).count();
    2 * (silent.len() - stopped) > stored.nodes.len() - stopped
}

/// The elections that may be due: for slots whose primary is missed by one of its voters, has rebooted, or
/// has given them up.
fn due_elections(cluster: &Cluster, map: &Map) -> Vec<VoteRequest> {
    let own = cluster.heartbeat();
    let member = cluster.member.borrow();
    let heartbeats: BTreeMap<&str, &Heartbeat> =
        member.heartbeats(boot_ms()).chain([&own]).map(|heartbeat| (&*heartbeat.from, heartbeat)).collect();
    let is_missed = |node: &String| heartbeats.values().any(|heartbeat| heartbeat.misses.contains(node));
    let mut open: BTreeMap<(&String, &String), TableSlots> = BTreeMap::new();
    for (group, slots) in map.groups() {
        let ReplicaGroup { primary, start, members, .. } = group;
        let said = heartbeats.get(&**primary);
        let lasts = members.len() == 1
            || said.is_some_and(|heartbeat| heartbeat.start == *start) && !is_missed(primary);
        let given_up =
            said.filter(|heartbeat| heartbeat.epoch == map.epoch()).map(|heartbeat| &heartbeat.open);
        let slots: SlotSet = match lasts {
            false => slots.clone(),
            true => given_up.and_then(|open| Some(open.get(&group.table)? & slots)).unwrap_or_default(),
        };
        if !slots.is_empty() {
            set::add(open.entry((primary, start)).or_default(), group.table, &slots);
        }
    }
    let call = |((against, start), slots): ((&String, &String), TableSlots)| VoteRequest {
        epoch: map.epoch(),
        against: against.clone(),
        start: start.clone(),
        slots,
    };
    open.into_iter().map(call).collect()
}

/// Runs an election. Returns false if the pre-vote finds no majority.
async fn elect(cluster: &Rc<Cluster>, map: &Map, call: VoteRequest) -> Result<bool, String> {
    let open = &call.slots;
    let is_open = |(group, slots): &(&ReplicaGroup, &SlotSet)| {
        open.get(&group.table).is_some_and(|open| !slots.is_disjoint(open))
    };
    let groups = || map.groups().filter(is_open);
    invariant!(call.epoch == map.epoch(), "the promises last as long as the map that is replaced");
    invariant!(
        groups().all(|(group, _)| group.primary == call.against && group.start == call.start),
        "the voters await the end of the lease of the primary that is replaced: {call:?}"
    );
    let alive = cluster.heard();
    let voters: BTreeSet<&String> = groups().flat_map(|(group, _)| group.voters()).collect();
    let asked = voters.into_iter().filter(|node| **node == cluster.id || alive.contains(*node)).cloned();
    let would = ask_all(cluster, asked.collect(), ClusterRequest::Would(call.clone()), PRE_VOTE_WAIT).await;
    let is_yes = |reply: &ClusterResponse| matches!(reply, ClusterResponse::Heard { yes: true, .. });
    let would = would.into_iter().filter(|(_, reply)| is_yes(reply)).map(|(node, _)| node);
    let would: BTreeSet<String> = would.collect();
    let restarted = restarted_nodes(cluster);
    let decidable = |votes: &dyn Fn(&String) -> bool| {
        let is_enough = |(group, _): &(&ReplicaGroup, _)| {
            may_elect(group, votes, |voter| restarted.contains(voter) && !cluster.is_async(group.table))
        };
        let mut all = TableSlots::new();
        groups().filter(is_enough).for_each(|(group, slots)| set::add(&mut all, group.table, slots));
        set::common(&call.slots, &all)
    };
    if decidable(&|voter| would.contains(voter)).is_empty() {
        return Ok(false);
    }
    let slots = set::shown_all(&call.slots);
    tracing::warn!(slots, primary = call.against, "most copies miss their primary: choosing another one");
    let (epoch, before) = next_epoch(&*cluster.registry, map).await?;
    let votes = ask_all(cluster, would, ClusterRequest::Vote(call.clone()), VOTE_WAIT).await.into_iter();
    let votes: BTreeMap<String, Vote> = votes
        .filter_map(
            |(node, reply)| if let ClusterResponse::Voted(vote) = reply { Some((node, vote)) } else { None },
        )
        .collect();
    let chosen = choose(map, &decidable(&|voter| votes.contains_key(voter)), &votes, epoch, now_ms());
    if chosen.is_empty() {
        return Err(format!("too few have voted for a primary of slots {slots}"));
    }
    sometimes!(VotesCollected);
    let next = map.with(epoch, &chosen);
    let event =
        cluster.event(format!("election: {}", describe(map, &chosen, |node| cluster.address_of(node))));
    write(&*cluster.registry, before, &next, event).await?;
    cluster.learn(next).await?;
    Ok(true)
}

/// The nodes whose data no other copy has confirmed yet.
fn restarted_nodes(cluster: &Cluster) -> BTreeSet<String> {
    let (own, member) = (cluster.heartbeat(), cluster.member.borrow());
    let heartbeats = member.heartbeats(boot_ms()).chain([&own]);
    heartbeats.filter(|said| said.has_restarted).map(|said| said.from.clone()).collect()
}

/// Sends a request to these nodes, and returns the responses that arrive in time.
pub async fn ask_all(
    cluster: &Rc<Cluster>,
    nodes: BTreeSet<String>,
    request: ClusterRequest,
    wait: Duration,
) -> Vec<(String, ClusterResponse)> {
    let ask = |node: String| {
        let (cluster, request) = (cluster.clone(), request.clone());
        tokio::task::spawn_local(async move {
            let answer = timeout(wait, cluster.ask(&node, &request)).await;
            match answer.unwrap_or_else(|_| Err("it does not answer".into())) {
                Ok(reply) => Some((node, reply)),
                Err(why) => {
                    tracing::info!(node, why, "a member does not answer a request");
                    None
                }
            }
        })
    };
    let asked: Vec<_> = nodes.into_iter().map(ask).collect();
    let mut answers = Vec::new();
    for answer in asked {
        answers.extend(answer.await.ok().flatten());
    }
    answers
}

/// Writes this node's map back to the registry. That is needed if the registry has an older map or none,
/// after a restore from a backup, or has a map without tables, written by a version that does not know them.
pub async fn restore(cluster: &Cluster, found: &All) -> Result<(), String> {
    let map = cluster.stored.borrow().map.clone().ok_or("there is no newer map")?;
    let revision = |key| found.get(key).map_or(NEW, |there| there.revision);
    let last: u32 = found.get(EPOCH).map_or(Ok(0), |there| from_json("the epoch", &there.value))?;
    let (text, epoch) = (to_json(&map), last.max(map.epoch()).saturating_add(LOST_EPOCHS_MAX).to_string());
    let (unchanged, mut entries) =
        ([(MAP, revision(MAP)), (EPOCH, revision(EPOCH))], vec![(MAP, &*text), (EPOCH, &*epoch)]);
    let table = Table::rewritten(found.get(TABLE), &map)?;
    entries.extend(table.as_deref().map(|table| (TABLE, table)));
    // The swap does nothing if another node has changed the map since it was read.
    if cluster.registry.swap(&unchanged, &entries, None).await.map_err(|error| error.to_string())? {
        let epoch = map.epoch();
        tracing::warn!(
            epoch,
            "the registry's map was older than this node's, as from a backup, or lacked its tables: it has this one again"
        );
    }
    Ok(())
}
