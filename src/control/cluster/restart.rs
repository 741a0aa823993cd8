//! A primary that has restarted serves its slots again only when their other copies have no newer record. Otherwise it
//! asks for an election. `haypile_cluster::restart` says why, and whom it must hear.

use super::Cluster;
use super::manager::ask_all;
use haypile_base::clock::boot_ms;
use haypile_base::limits::RESTART_WAIT_MS;
use haypile_base::slot::set::{self, SlotSet, TableSlots};
use haypile_cluster::election::Vote;
use haypile_cluster::map::{Map, ReplicaGroup};
use haypile_cluster::messages::{ClusterRequest, ClusterResponse};
use haypile_cluster::restart::{is_confirmed, newer_slots};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

const ANSWER_WAIT: Duration = Duration::from_secs(1);
const ASK_EVERY: Duration = Duration::from_millis(500);
const LEASE_CHECK_EVERY: Duration = Duration::from_millis(20);

/// What this process has learned about the data that it found at its start.
pub struct Restart {
    /// When it began to answer other nodes.
    ready_ms: Cell<Option<u64>>,
    /// Primaries of later epochs were chosen by what this process had. None until the registry or an election tells.
    first_epoch: Cell<Option<u32>>,
    /// Slots of which it has had all records at some time.
    confirmed: RefCell<TableSlots>,
    /// Slots that it has been the primary of.
    led: RefCell<TableSlots>,
    /// Slots that it leaves to an election. Voters rely on that, so they are never confirmed later.
    given_up: RefCell<TableSlots>,
    has_caught_up: Cell<bool>,
}

impl Restart {
    /// `is_new`: the node has never had a map, and so has acknowledged nothing.
    pub fn new(is_new: bool) -> Restart {
        let (ready_ms, first_epoch, confirmed, led, given_up) = Default::default();
        Restart { ready_ms, first_epoch, confirmed, led, given_up, has_caught_up: is_new.into() }
    }

    /// The last epoch that is known to be taken. Only the first call counts.
    pub fn note_epoch(&self, epoch: u32) {
        self.first_epoch.set(self.first_epoch.get().or(Some(epoch)));
    }

    pub fn note_caught_up(&self) {
        self.has_caught_up.set(true);
    }

    pub fn has_caught_up(&self) -> bool {
        self.has_caught_up.get()
    }

    /// Whether copies that do not answer are still waited for.
    pub fn waits(&self) -> bool {
        self.ready_ms.get().is_none_or(|ready_ms| boot_ms() < ready_ms + RESTART_WAIT_MS)
    }

    pub fn note_led(&self, slots: &TableSlots) {
        for all in [&self.led, &self.confirmed] {
            all.replace_with(|all| set::union(all, slots));
        }
    }

    /// An earlier process may have written records of the other slots that are lost here, but not on a replica.
    pub fn led(&self) -> TableSlots {
        self.led.borrow().clone()
    }
}

/// The groups with slots that an earlier process of this node was chosen for. After a reboot, only an election helps.
fn unconfirmed_groups<'m>(cluster: &Cluster, map: &'m Map) -> Vec<(&'m ReplicaGroup, SlotSet)> {
    let (first_epoch, confirmed) = (cluster.restart.first_epoch.get(), cluster.restart.confirmed.borrow());
    let is_inherited = |(group, _): &(&ReplicaGroup, &SlotSet)| {
        group.primary == cluster.id
            && group.start == cluster.boot_id
            && group.members.len() > 1
            && first_epoch.is_none_or(|first| group.epoch <= first)
    };
    let rest = map.groups().filter(is_inherited).map(|(group, slots)| {
        (group, confirmed.get(&group.table).map_or_else(|| slots.clone(), |confirmed| slots - confirmed))
    });
    rest.filter(|(_, slots)| !slots.is_empty()).collect()
}

fn slots_of<'g>(groups: impl IntoIterator<Item = &'g (&'g ReplicaGroup, SlotSet)>) -> TableSlots {
    let mut all = TableSlots::new();
    groups.into_iter().for_each(|(group, slots)| set::add(&mut all, group.table, slots));
    all
}

/// The slots that the map gives to this node, and that it must not serve.
pub fn unconfirmed(cluster: &Cluster) -> TableSlots {
    let Some(map) = &cluster.stored.borrow().map else { return TableSlots::new() };
    slots_of(&unconfirmed_groups(cluster, map))
}

/// Those for which its heartbeats ask for an election.
pub fn given_up(cluster: &Cluster) -> TableSlots {
    set::common(&cluster.restart.given_up.borrow(), &unconfirmed(cluster))
}

/// What `cluster status` says about them.
pub fn shown(cluster: &Cluster) -> Option<String> {
    let (slots, own) = (unconfirmed(cluster), cluster.address());
    let why = match given_up(cluster).is_empty() {
        true => "has restarted, and waits for their other copies: start any node that does not answer",
        false => {
            "has lost records of them, and they wait for an election: start any node that does not answer, or if it is \
             lost, run `haypile cluster elect`"
        }
    };
    (!slots.is_empty()).then(|| format!("slots {} are not served: {own} {why}", set::shown_all(&slots)))
}

/// Runs until the process ends, since a map that was written before its start may arrive late.
pub async fn run(cluster: Rc<Cluster>) {
    cluster.restart.ready_ms.set(Some(boot_ms()));
    let mut changed = cluster.changed.subscribe();
    loop {
        changed.mark_unchanged();
        let open = set::without(&unconfirmed(&cluster), &cluster.restart.given_up.borrow());
        let map = cluster.stored.borrow().map.clone().filter(|_| !open.is_empty());
        match map {
            Some(map) => sleep(ask_copies(&cluster, &map, &open).await).await,
            None => changed.changed().await.expect("the cluster has the sender"),
        }
    }
}

/// Confirms slots or gives them up, if the answers allow that. Returns how long to wait before the next attempt.
async fn ask_copies(cluster: &Rc<Cluster>, map: &Map, open: &TableSlots) -> Duration {
    // Without a lease the map may be old, and its members may have dropped their copies since.
    let is_due = |(group, slots): &(&ReplicaGroup, SlotSet)| {
        cluster.lease.borrow().until_ms(&cluster.id, group.voters()) > boot_ms()
            && open.get(&group.table).is_some_and(|open| slots.is_subset(open))
    };
    let groups: Vec<_> = unconfirmed_groups(cluster, map).into_iter().filter(is_due).collect();
    if groups.is_empty() {
        return LEASE_CHECK_EVERY;
    }
    let members: BTreeSet<String> = groups.iter().flat_map(|(group, _)| group.members.clone()).collect();
    let has =
        |(node, answer)| if let ClusterResponse::Has(_, has) = answer { Some((node, has)) } else { None };
    let answers = ask_all(cluster, members, ClusterRequest::Has, ANSWER_WAIT).await;
    let answers: BTreeMap<String, Vote> = answers.into_iter().filter_map(has).collect();
    let Some(own) = answers.get(&cluster.id).filter(|_| cluster.epoch() == map.epoch()) else {
        return LEASE_CHECK_EVERY;
    };
    let lost = answers.iter().fold(TableSlots::new(), |lost, (node, has)| {
        let copied = slots_of(groups.iter().filter(|(group, _)| group.has(node)));
        set::union(&lost, &set::common(&newer_slots(has, own), &copied))
    });
    let is_heard = |(group, _): &&(&ReplicaGroup, SlotSet)| {
        let waits = cluster.restart.waits() && !cluster.is_async(group.table);
        is_confirmed(group, |node| answers.contains_key(node), waits)
    };
    let (decided, slots) = match lost.is_empty() {
        true => (&cluster.restart.confirmed, slots_of(groups.iter().filter(is_heard))),
        false => {
            let slots = set::shown_all(&lost);
            tracing::warn!(
                slots,
                "other copies have records that this node has lost: asking for an election"
            );
            // All of them, because a transaction may have written some of these slots and some others.
            (&cluster.restart.given_up, open.clone())
        }
    };
    if !slots.is_empty() {
        decided.replace_with(|decided| set::union(decided, &slots));
        cluster.changed.send_replace(());
        cluster.align_or_warn().await;
    }
    ASK_EVERY
}
