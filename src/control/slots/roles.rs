//! This node's roles for slots in sharding mode, and the links to the primaries of those that it replicates.
//!
//! The order of the steps protects acknowledged writes. This node writes a slot only when no more records of
//! another node can arrive for it, and accepts another node's records only when no command that has begun
//! here can still write the slot.

use super::change::{Change, Changes};
use super::copied::Copied;
use crate::common::cores::Cores;
use crate::replica::discard::Discard;
use crate::replica::links::{Link, LinkTo, Links};
use crate::replica::primaries::Primaries;
use haypile_base::knobs;
use haypile_base::node_id::NodeId;
use haypile_base::slot::assignment::{Assignment, Peer, Role};
use haypile_base::slot::set::{self, SlotSet, TableSlots};
use haypile_base::slot::{ShardId, TableId};
use haypile_base::term::TERM_CHANCE_BITS;
use haypile_base::{invariant, sometimes};
use haypile_engine::scheduler::messages::{Replicate, Replicated, SlotPosition};
use haypile_replication::protocol::openings::Opening;
use haypile_replication::protocol::position::{Position, Positions};
use haypile_replication::protocol::status::{self, PrimaryLinkStatus, SlotCounts};
use haypile_storage::binlog::{epoch_term, renewed_term};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

/// The roles of a node in sharding mode.
pub struct Roles {
    cores: Rc<Cores>,
    pub changes: Rc<Changes>,
    links: Rc<Links>,
    pub primaries: Primaries,
    slot_links: RefCell<BTreeMap<LinkName, SlotLink>>,
    /// In a cluster: slots that are copied over separate links, because a link delivers no records for its
    /// other slots during a full sync.
    apart: RefCell<TableSlots>,
    /// In a cluster: slots that this node leads, and does not serve until a replica has copied them.
    awaiting_copies: RefCell<TableSlots>,
    /// Slots of links that have ended before everything was copied.
    unfinished: RefCell<TableSlots>,
    copied: Copied,
    /// By the node that slots are being moved to: why it is not known whether it has taken over.
    unsettled: RefCell<BTreeMap<Arc<Peer>, String>>,
}

/// Slots by the epoch in which this node became their primary, and by whether it may have lost records of
/// that epoch.
pub type NewTerms = BTreeMap<(u32, bool), TableSlots>;

/// The primary, and whether this is the separate link for slots that are being copied.
type LinkName = (Arc<Peer>, bool);

struct SlotLink {
    slots: TableSlots,
    /// Slots that may be incomplete here until the link's full sync is over.
    arriving: TableSlots,
    link: Link,
}

impl Roles {
    pub fn new(cores: Rc<Cores>, changes: Rc<Changes>, links: Rc<Links>) -> Roles {
        Roles {
            copied: Copied::read(&cores.node.data_dir),
            cores,
            changes,
            links,
            primaries: Primaries::default(),
            slot_links: RefCell::default(),
            apart: RefCell::default(),
            awaiting_copies: RefCell::default(),
            unfinished: RefCell::default(),
            unsettled: RefCell::default(),
        }
    }

    pub fn assigned(&self) -> Arc<Assignment> {
        self.cores.node.assigned().expect("a node with roles is in sharding mode")
    }

    /// The slots that other nodes may replicate from this one. A slot that is still being copied here is left
    /// out: its position is not known yet, so whatever a replica has of it would count as diverged. So is a
    /// slot that is being handed to another node, which may have records that this node lost in a power
    /// failure. So are its own slots while it recovers their records.
    pub fn offered(&self, to: Option<NodeId>) -> TableSlots {
        let mut offered =
            if self.cores.published.is_loading() { TableSlots::new() } else { self.assigned().own() };
        for leaving in self.assigned().leaving().values() {
            offered = set::union(&offered, &set::common(leaving, &self.awaiting_copies.borrow()));
        }
        let incomplete = self.incomplete_for(to);
        for SlotLink { slots, arriving, link } in self.slot_links.borrow().values() {
            let facts = link.facts();
            // A slot can also arrive through the log. Its own primary, and the nodes of a cluster, ask a replica
            // only for records that they lack, and must get them.
            let is_chain = facts.node != to && self.cores.config().cluster.is_empty();
            let is_behind = facts.link == status::Link::Connected && !facts.caught_up;
            let unknown =
                if !facts.complete || is_chain && is_behind { arriving } else { &TableSlots::new() };
            offered = set::union(&offered, &set::without(&set::without(slots, unknown), &incomplete));
        }
        let copied = set::without(&to.map(|to| self.copied.of(&to)).unwrap_or_default(), &incomplete);
        for replicated in self.assigned().replicated().values() {
            offered = set::union(&offered, &set::common(replicated, &copied));
        }
        self.cores.without_failed(offered)
    }

    /// Outside a cluster: keeps the file `copied` up to date. Runs until the process ends.
    pub async fn note_copied(&self) {
        let synced = |of: &SlotLink| {
            let facts = Some(of.link.facts()).filter(|facts| facts.complete && facts.caught_up)?;
            Some((facts.node?, set::without(&of.slots, &facts.missing)))
        };
        let mut changes = self.cores.slot_changes();
        loop {
            self.copied.add(|| self.slot_links.borrow().values().filter_map(synced).collect()).await;
            changes.changed().await.expect("the cores have the sender");
        }
    }

    /// The slots that a node is not sent until their full sync has ended. Their own primary is: it asks for them only to
    /// recover records that it has lost.
    pub fn incomplete_for(&self, node: Option<NodeId>) -> TableSlots {
        let Some(incomplete) = self.cores.published.incomplete.get().slots().cloned() else {
            return TableSlots::new();
        };
        let links = self.slot_links.borrow();
        let from_it = links.values().filter(|of| node.is_some() && of.link.facts().node == node);
        from_it.fold((*incomplete).clone(), |rest, of| set::without(&rest, &of.slots))
    }

    fn note_unfinished(&self, slots: &TableSlots) {
        self.unfinished.replace_with(|unfinished| set::union(unfinished, slots));
    }

    pub fn note_unsettled(&self, now: BTreeMap<Arc<Peer>, String>) {
        let before = std::mem::replace(&mut *self.unsettled.borrow_mut(), now.clone());
        for (peer, why) in now.iter().filter(|(peer, why)| before.get(*peer) != Some(why)) {
            tracing::warn!(%peer, why, "slots that were being moved there are served by neither node: asking on");
        }
    }

    /// The slots whose move has not been settled, as lines of `name:value`.
    pub fn unsettled_shown(&self) -> String {
        let unsettled = self.unsettled.borrow();
        let mut text = String::new();
        for (at, (peer, slots)) in self.assigned().leaving().iter().enumerate() {
            let slots = slots.iter().map(|(table, slots)| format!("db{}:{}", table.0, set::shown(slots)));
            let slots = slots.collect::<Vec<_>>().join(" ");
            text.push_str(&format!("unsettled{at}_slots:{slots}\r\nunsettled{at}_target:{peer}\r\n"));
            if let Some(why) = unsettled.get(peer) {
                text.push_str(&format!("unsettled{at}_error:{why}\r\n"));
            }
        }
        text
    }

    pub fn links(&self) -> Vec<(Arc<Peer>, PrimaryLinkStatus)> {
        let links = self.slot_links.borrow();
        links.iter().map(|((peer, _), of)| (peer.clone(), of.link.facts())).collect()
    }

    /// In a cluster: the primaries from which this node has copied all slots of which it is a member.
    pub fn synced_primaries(&self) -> Vec<Arc<Peer>> {
        let links = self.slot_links.borrow();
        let has_all = |facts: PrimaryLinkStatus| facts.complete && facts.missing.is_empty();
        let synced = links.iter().filter(|((_, is_apart), of)| !is_apart && has_all(of.link.facts()));
        synced.map(|((peer, _), _)| peer.clone()).collect()
    }

    /// In a cluster, before roles change: sets the slots that are copied over separate links.
    pub fn copy_apart(&self, slots: TableSlots) {
        *self.apart.borrow_mut() = slots;
    }

    /// Whether `copy_apart` with these slots would leave all links as they are.
    pub fn would_keep_links(&self, slots: &TableSlots) -> bool {
        let apart = self.apart.borrow();
        let is_same = |replicated| set::common(replicated, slots) == set::common(replicated, &apart);
        *slots == *apart || self.assigned().replicated().values().all(is_same)
    }

    /// In a cluster, before roles change: sets the slots that replicas may copy although this node does not serve them.
    pub fn await_copies(&self, slots: TableSlots) {
        *self.awaiting_copies.borrow_mut() = slots;
        self.cores.note_slots_changed();
    }

    pub fn awaiting_copies(&self) -> TableSlots {
        self.awaiting_copies.borrow().clone()
    }

    /// The separate links for slots that are being copied.
    pub fn copying(&self) -> Vec<(Arc<Peer>, TableSlots, PrimaryLinkStatus)> {
        let links = self.slot_links.borrow();
        let apart = links.iter().filter(|((_, is_apart), _)| *is_apart);
        apart.map(|((peer, _), of)| (peer.clone(), of.slots.clone(), of.link.facts())).collect()
    }

    /// The links that an assignment needs, with their slots.
    fn wanted(&self, assigned: &Assignment) -> BTreeMap<LinkName, TableSlots> {
        let (apart, mut wanted) = (self.apart.borrow(), BTreeMap::new());
        for (peer, slots) in assigned.replicated() {
            let rest = set::without(&slots, &apart);
            wanted.insert((peer.clone(), true), set::without(&slots, &rest));
            wanted.insert((peer, false), rest);
        }
        wanted.retain(|_, slots| !slots.is_empty());
        wanted
    }

    /// The slots to which links may write.
    pub fn linked(&self) -> TableSlots {
        set::of(self.slot_links.borrow().values().flat_map(|of| set::each(&of.slots)))
    }

    /// Under these roles each slot has one writer: this node, or one link to its primary.
    fn check_links(&self, roles: &Assignment) {
        if !knobs::are_on() {
            return;
        }
        let links = self.slot_links.borrow();
        for (name, of) in links.iter() {
            let replica = Role::Follows(name.0.clone());
            for (table, slot) in set::each(&of.slots) {
                let role = roles.role(table, slot);
                invariant!(*role == replica, "{name:?} writes {slot:?} only for a replica: {role:?}");
            }
            invariant!(
                links.iter().all(|(other, its)| other == name || !set::meet(&of.slots, &its.slots)),
                "no other link writes the slots of {name:?}"
            );
        }
    }

    /// Whether some link has not begun yet.
    pub fn lacks_links(&self) -> bool {
        let links = self.slot_links.borrow();
        !self.wanted(&self.assigned()).keys().all(|name| links.contains_key(name))
    }

    pub fn is_replica(&self) -> bool {
        !self.slot_links.borrow().is_empty()
    }

    pub fn show(&self) {
        let assigned = self.assigned();
        let count = |slots: &TableSlots| set::count(slots) as u64;
        let links = self.slot_links.borrow();
        let counts = SlotCounts {
            primary: count(&assigned.own()),
            followed: assigned.replicated().values().map(count).sum(),
            links: links.values().map(|of| (of.link.facts(), count(&of.slots))).collect(),
            leaving: assigned.leaving().values().map(count).sum(),
        };
        self.cores.status.change(|status| status.slots = Some(counts));
    }

    /// Ends all links to primaries, when the process stops.
    pub fn end(&self) {
        self.slot_links.borrow_mut().clear();
    }

    /// Run at the start. Removes data of slots that this node does not have: a crash during a change may have
    /// left it.
    pub async fn begin(&self, change: &Change) {
        let assigned = self.assigned();
        let positions = self.cores.positions().await;
        let left = |at: &&SlotPosition| !assigned.role(at.table, at.slot).is_here();
        let mut gone = set::of(positions.iter().filter(left).map(|at| (at.table, at.slot)));
        let unnamed: Vec<TableId> = gone.keys().copied().filter(|table| self.is_forgotten(*table)).collect();
        if !unnamed.is_empty() {
            gone.retain(|table, _| !unnamed.contains(table));
            self.add_unnamed(change, unnamed).await;
        }
        self.empty(&gone).await;
        self.forget_incomplete().await;
        // It is unknown whether the copies were complete when the process ended.
        assigned.replicated().values().for_each(|slots| self.note_unfinished(slots));
        self.start_links(&TableSlots::new(), &TableSlots::new(), false);
    }

    /// Whether a table that has data was left out of `slots.toml` by mistake. Earlier versions also wrote the
    /// file when they refused the first start in sharding mode because of keys in databases that it did not
    /// name. A table that is deleted on purpose is emptied first.
    fn is_forgotten(&self, table: TableId) -> bool {
        let assigned = self.assigned();
        // A table beyond `databases` has no keys, or this start would have been refused, too.
        let may_have_keys = table.0 < self.cores.node.tables;
        may_have_keys
            && assigned.slots(table).is_none()
            && assigned.iter().all(|(.., role)| role.is_primary())
    }

    /// Makes this node the primary of tables that `slots.toml` does not name.
    async fn add_unnamed(&self, change: &Change, tables: Vec<TableId>) {
        let (mut next, slots) = ((*self.assigned()).clone(), self.cores.node.hash.slots());
        for table in tables {
            tracing::warn!(table = table.0, "slots.toml does not name this table, which has data: adding it");
            next.add_table(table, slots);
            next.set(table, &set::all(slots), &Role::Primary);
        }
        if let Err(why) = self.assign(change, next, &TableSlots::new()).await {
            tracing::error!(why, "tables with data are not served until the next start");
        }
    }

    /// Brings a new assignment into force. This node's data of the slots in `discard` is deleted.
    pub async fn assign(
        &self,
        change: &Change,
        next: Assignment,
        discard: &TableSlots,
    ) -> Result<(), String> {
        let before = self.assigned();
        self.end_links(&next, discard).await;
        let gained = set::without(&next.own(), &before.own());
        invariant!(
            gained.is_empty() || self.cores.node.cluster.is_none(),
            "in a cluster, only `begin_terms` makes a primary"
        );
        self.check_links(&next);
        self.copied.remove(discard).await;
        // The new term begins after all records that came from other nodes.
        let gained = self.cores.shards_of(gained.values().flatten());
        self.cores.ask_these(&gained, |_| Replicate::BeginTerm).await;
        self.enter(change, next, discard).await
    }

    /// Like `assign`, for the map of a cluster. `terms` are the slots of which this node becomes the primary,
    /// each of which gets an opening record of the new term.
    pub async fn begin_terms(
        &self,
        change: &Change,
        next: Assignment,
        terms: &NewTerms,
    ) -> Result<(), String> {
        self.end_links(&next, &TableSlots::new()).await;
        self.check_links(&next);
        invariant!(
            set::of(terms.values().flat_map(set::each)) == set::without(&next.own(), &self.assigned().own()),
            "a term begins for exactly the slots that are gained"
        );
        // The quorum must cover these slots before any core can acknowledge a write to them.
        self.changes.replicas.expect_to_write(next.own());
        let (map, before) = (self.cores.node.map(), self.positions_of(terms).await);
        for ((epoch, anew), slots) in terms {
            let term = self.choose_term((*epoch, *anew), slots, &before).await;
            let shards = self.cores.shards_of(slots.values().flatten());
            let open = |shard| {
                let slots = set::each(slots).filter(|(_, slot)| map.shard_of(*slot) == shard).collect();
                Replicate::TakeOffice { slots, term, anew: *anew }
            };
            let opened = self.cores.ask_these(&shards, open).await;
            for (shard, opened) in shards.iter().zip(opened) {
                if let Replicated::InOffice { own } = opened {
                    self.changes.replicas.note_opened(*shard, own);
                }
            }
        }
        sometimes!(TermOpened, !terms.is_empty());
        let entered = self.enter(change, next, &TableSlots::new()).await;
        self.changes.replicas.expect_to_write(TableSlots::new());
        entered
    }

    /// Saves which positions the term follows before any log has it. Otherwise a kill in between would have the replicas
    /// copy slots that agree.
    async fn choose_term(&self, (epoch, anew): (u32, bool), slots: &TableSlots, before: &Positions) -> u64 {
        let positions = || set::each(slots).map(|slot| (slot, before.get(slot)));
        let mut term = epoch_term(epoch, fastrand::u64(..));
        if anew {
            term = renewed_term(positions().map(|(_, at)| at.term).fold(term, u64::max), fastrand::u64(..));
        }
        let opened = positions().filter(|(_, at)| anew || at.term >> TERM_CHANCE_BITS != u64::from(epoch));
        let opening = |at: Position| Opening::between(at, Position { index: at.index + 1, term });
        self.cores.openings.save(opened.filter_map(|(slot, at)| Some((slot, opening(at)?))).collect()).await;
        term
    }

    /// Nothing but their opening records is written to these slots until the roles are in force.
    async fn positions_of(&self, terms: &NewTerms) -> Positions {
        if terms.is_empty() {
            return Positions::default();
        }
        let is_gained = |at: &SlotPosition| terms.values().any(|slots| set::holds(slots, at.table, at.slot));
        self.cores.positions().await.into_iter().filter(is_gained).collect()
    }

    /// Brings roles into force for which everything is prepared.
    async fn enter(&self, change: &Change, next: Assignment, discard: &TableSlots) -> Result<(), String> {
        let before = self.assigned();
        invariant!(
            before.here().keys().all(|table| next.slots(*table) == before.slots(*table)),
            "a table is emptied before it is removed"
        );
        invariant!(!set::meet(discard, &next.own()), "a primary does not discard its data");
        if let Err(why) = change.persist(&next).await {
            self.start_links(&TableSlots::new(), &TableSlots::new(), false);
            return Err(why);
        }
        let (had, has) = (before.here(), next.here());
        let (lost, arriving) = (set::without(&had, &has), set::without(&has, &had));
        change.assign(next).await;
        self.empty(&lost).await;
        self.forget_incomplete().await;
        self.start_links(discard, &arriving, true);
        // A primary that has crashed asks only those for lost records whose INFO says that they are replicas.
        self.show();
        Ok(())
    }

    /// Writes the assignment to disk and discards this node's data of these slots.
    pub async fn discard(
        &self,
        change: &Change,
        next: &Assignment,
        slots: &TableSlots,
    ) -> Result<(), String> {
        change.persist(next).await?;
        self.empty(slots).await;
        Ok(())
    }

    /// No full sync goes on for slots that this node has given up, or of which it is the primary.
    async fn forget_incomplete(&self) {
        let replicated = set::of(self.assigned().replicated().values().flat_map(set::each));
        self.links.incomplete().retain(&replicated).await;
    }

    /// Empties slots, as if they had never been written.
    async fn empty(&self, slots: &TableSlots) {
        invariant!(!set::meet(slots, &self.assigned().here()), "only slots that were given up are emptied");
        invariant!(!set::meet(slots, &self.linked()), "no link writes slots that are being emptied");
        self.copied.remove(slots).await;
        let mut positions = self.cores.positions().await;
        positions.retain(|at| set::holds(slots, at.table, at.slot));
        positions.iter_mut().for_each(|at| (at.index, at.term) = (0, 0));
        let map = self.cores.node.map();
        let shards: BTreeSet<ShardId> = positions.iter().map(|at| map.shard_of(at.slot)).collect();
        let of = |shard| positions.iter().filter(|at| map.shard_of(at.slot) == shard).copied().collect();
        self.cores.ask_these(&shards, |shard| Replicate::Adopt(of(shard))).await;
    }

    /// Ends the links whose slots change.
    pub async fn end_links(&self, next: &Assignment, discard: &TableSlots) {
        let wanted = self.wanted(next);
        self.keep_links(|name, of| wanted.get(name) == Some(&of.slots) && !set::meet(&of.slots, discard))
            .await;
    }

    /// Ends the links whose primaries lacked some of these slots. The next assignment begins them again, and
    /// so asks again.
    pub async fn end_links_without(&self, slots: &TableSlots) {
        self.keep_links(|_, of| !set::meet(&of.link.facts().missing, slots)).await;
    }

    /// Ends the links that write any of these slots, in whatever table, until `resume_links`. A link decides when it begins
    /// which shards get its records.
    pub async fn suspend_links(&self, slots: &SlotSet) {
        self.keep_links(|_, of| of.slots.values().all(|replicated| replicated.is_disjoint(slots))).await;
    }

    pub fn resume_links(&self) {
        if self.lacks_links() {
            self.start_links(&TableSlots::new(), &TableSlots::new(), true);
        }
    }

    /// Ends all links except those for which `goes_on` returns true.
    async fn keep_links(&self, goes_on: impl Fn(&LinkName, &SlotLink) -> bool) {
        let all = std::mem::take(&mut *self.slot_links.borrow_mut());
        let (kept, ended): (BTreeMap<_, _>, BTreeMap<_, _>) =
            all.into_iter().partition(|(name, of)| goes_on(name, of));
        *self.slot_links.borrow_mut() = kept;
        for (_, of) in ended {
            if !of.link.facts().complete {
                self.note_unfinished(&of.arriving);
            }
            of.link.stop().await;
        }
    }

    /// Begins the missing links. `arriving` are slots that this node did not have before. For `named`, see
    /// `LinkTo`.
    fn start_links(&self, discard: &TableSlots, arriving: &TableSlots, named: bool) {
        let wanted = self.wanted(&self.assigned());
        [discard, arriving].into_iter().for_each(|slots| self.note_unfinished(slots));
        let arriving = self.unfinished.take();
        let mut links = self.slot_links.borrow_mut();
        for (name, slots) in wanted {
            if links.contains_key(&name) {
                continue;
            }
            let (Peer { host, port }, primaries) = ((*name.0).clone(), self.primaries.clone());
            let to = LinkTo { host, port, slots: Some(slots.clone()), named, primaries };
            let discard = Discard::Slots(discard.clone());
            let link = self.links.begin(to, discard, None);
            links.insert(name, SlotLink { slots, arriving: arriving.clone(), link });
        }
        drop(links);
        self.check_links(&self.assigned());
        self.cores.note_slots_changed();
    }
}
