//! Changes where slots are: this node's role for them, and the shard that has them.
//!
//! There is one change at a time. Each is sent to all cores, which confirm it when no earlier command can
//! still use the slots in the old way.

use crate::common::blocking::blocking_io;
use crate::common::cores::Cores;
use crate::primary::replicas::Replicas;
use haypile_base::limits;
use haypile_base::slot::assignment::{Assignment, Peer, Role};
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{ShardId, Slot};
use haypile_base::{invariant, sometimes};
use haypile_cluster::layout::RestrictedTables;
use haypile_engine::routing::files;
use haypile_engine::routing::placement::Placement;
use haypile_engine::routing::topology::{LAST_MAP_TICKET, Pause, SlotMap};
use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse, Message};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, OwnedMutexGuard, RwLock};
use tokio::time::timeout;

const RECOVER_EVERY: Duration = Duration::from_millis(500);
const RECOVERY_SLOW: Duration = Duration::from_secs(1);

pub struct Changes {
    cores: Rc<Cores>,
    pub replicas: Rc<Replicas>,
    /// Locked by the current change.
    turn: Arc<Mutex<()>>,
    /// The right to make a change, reserved for the hand-over of these slots, and the number of that
    /// reservation.
    awaited: RefCell<Option<(TableSlots, u64, Change)>>,
    /// How often the right has been asked for since the start.
    requests: Cell<u64>,
    /// In a cluster: the tables that are not always served.
    pub restricted: RefCell<RestrictedTables>,
    /// In a cluster: the slots that the cores were last told to serve.
    served: RefCell<TableSlots>,
    /// When to try again to take over the slots whose records of transactions are damaged, if there are such.
    recover_at: Cell<Option<Instant>>,
    /// Held for reading while shards log the records of a standby, which are no commands that a pause would wait for.
    pub standby_writes: Arc<RwLock<()>>,
    /// The slots of which this node was the primary at the last announcement.
    led: RefCell<TableSlots>,
    /// In a standby: those that may be at another moment than the rest of the cluster, and so are not served. A new
    /// primary may have only a part of the last round.
    pub unchecked: RefCell<TableSlots>,
}

/// The exclusive right to change where slots are.
pub struct Change {
    of: Rc<Changes>,
    _turn: OwnedMutexGuard<()>,
}

impl Changes {
    pub fn new(cores: Rc<Cores>, replicas: Rc<Replicas>) -> Changes {
        Changes {
            cores,
            replicas,
            turn: Arc::default(),
            awaited: RefCell::default(),
            requests: Cell::default(),
            restricted: RefCell::default(),
            served: RefCell::default(),
            recover_at: Cell::default(),
            standby_writes: Arc::default(),
            led: RefCell::default(),
            unchecked: RefCell::default(),
        }
    }

    pub fn served(&self) -> TableSlots {
        self.served.borrow().clone()
    }

    pub fn is_under_way(&self) -> bool {
        self.turn.try_lock().is_err()
    }

    pub fn are_paused(&self, slots: &TableSlots) -> bool {
        let map = self.cores.node.map();
        set::each(slots).all(|(table, slot)| map.is_paused(table, slot))
    }

    /// For assertions: the slots of which `slots.toml` makes this node the primary. None if the disk does not tell.
    pub fn own_on_disk(&self) -> Option<TableSlots> {
        Some(files::read(&files::path(&self.cores.node.data_dir)).ok()??.own())
    }

    fn with_turn(self: &Rc<Self>, turn: OwnedMutexGuard<()>) -> Change {
        invariant!(self.cores.node.map().pause().is_none(), "no change leaves slots paused");
        Change { of: self.clone(), _turn: turn }
    }

    /// Lets the cores serve the slots whose records of transactions have been healed, or whose standby was promoted.
    pub fn retry_unrecovered(self: &Rc<Self>) {
        let is_promoted = !self.cores.published.is_standby() && !self.unchecked.borrow().is_empty();
        if (is_promoted || self.recover_at.get().is_some_and(|at| at <= Instant::now()))
            && let Some(change) = self.begin_if_free()
        {
            tokio::task::spawn_local(async move { change.announce_again().await });
        }
    }

    /// Waits for the right to change slots. None if another change takes too long.
    pub async fn begin(self: &Rc<Self>) -> Option<Change> {
        timeout(limits::SLOT_CHANGE_WAIT, self.begin_some_time()).await.ok()
    }

    /// Like `begin`, however long it takes.
    pub async fn begin_some_time(self: &Rc<Self>) -> Change {
        self.requests.update(|requests| requests + 1);
        self.with_turn(self.turn.clone().lock_owned().await)
    }

    /// Takes the right if no task holds it or waits for it. This does not count among the `requests`.
    pub fn begin_if_free(self: &Rc<Self>) -> Option<Change> {
        Some(self.with_turn(self.turn.clone().try_lock_owned().ok()?))
    }

    /// How often the right has been asked for: a change that can wait gives way when this grows.
    pub fn requests(&self) -> u64 {
        self.requests.get()
    }

    /// The right to change these slots, if it is reserved for them.
    pub fn awaited(&self, slots: &TableSlots) -> Option<Change> {
        self.awaited.borrow_mut().take_if(|(of, ..)| *of == *slots).map(|(.., change)| change)
    }
}

impl Change {
    fn cores(&self) -> &Cores {
        &self.of.cores
    }

    /// Reserves this right for the next change of these slots, for a short time.
    pub fn reserve_for(self, slots: TableSlots) {
        let (of, number) = (self.of.clone(), self.cores().next_ticket());
        *of.awaited.borrow_mut() = Some((slots, number, self));
        tokio::task::spawn_local(async move {
            tokio::time::sleep(limits::SLOT_AWAITED).await;
            let late = of.awaited.borrow_mut().take_if(|(_, kept, _)| *kept == number);
            drop(late);
        });
    }

    /// Lets no command begin on these slots, and waits until no earlier one uses them. Not written to disk, so a crash
    /// ends it. False if some command takes too long.
    pub async fn pause(&self, pause: Pause) -> bool {
        invariant!(self.cores().node.map().pause().is_none(), "a pause does not replace another");
        let paused = self.cores().node.map().paused(Some(pause));
        let drained = async {
            self.announce(paused, true).await;
            drop(self.of.standby_writes.write().await);
        };
        timeout(limits::SLOT_HOLD_WAIT, drained).await.is_ok()
    }

    /// Lets commands on paused slots continue.
    pub async fn resume(&self) {
        let map = self.cores().node.map();
        if map.pause().is_some() {
            self.announce(map.paused(None), false).await;
        }
    }

    /// Writes roles to disk, without telling the cores. After an error the old ones are there.
    pub async fn persist(&self, next: &Assignment) -> Result<(), String> {
        let node = &self.cores().node;
        let now = node.assigned().expect("roles change in sharding mode");
        let (file, next) = (files::path(&node.data_dir), next.clone());
        let written = blocking_io(move || files::write(&file, Some(&now), &next)).await;
        written.map_err(|error| format!("writing slots.toml failed: {error}"))
    }

    /// Brings roles into force, and waits until no command uses slots that this node loses. Ends a pause.
    pub async fn assign(&self, next: Assignment) {
        invariant!(
            self.of.own_on_disk().is_none_or(|own| own == next.own()),
            "slots are gained and given up on disk first"
        );
        // Draining is needed only if slots are lost. Otherwise no command can do harm, and a long one would
        // hold up an election.
        let before = self.cores().node.assigned();
        let loses = before.as_ref().is_some_and(|before| before.loses_by(&next));
        let next = Arc::new(next);
        let map = self.cores().node.map().assign(Some(next.clone())).paused(None);
        if self.cores().consensus_level() > 0 || map.own().is_some() {
            // Until all cores have the new map, any of them may write slots that are being lost or gained,
            // and those writes need their replicas.
            let owned = before.map(|before| before.own()).unwrap_or_default();
            self.of.replicas.expect_to_write(set::union(&owned, &next.own()));
            self.announce(map.clone(), false).await;
        }
        *self.cores().node.map.borrow_mut() = map.clone();
        self.cores().note_slots_changed();
        self.of.replicas.expect_to_write(TableSlots::new());
        self.announce(map, loses).await;
    }

    /// Sends the cores the same roles again, after `restricted` has changed.
    pub async fn announce_again(&self) {
        self.announce(self.cores().node.map(), false).await;
    }

    /// Makes commands without keys run on this shard.
    pub async fn use_for_any(&self, shard: ShardId) {
        self.announce(self.cores().node.map().with_any_shard(shard), false).await;
    }

    /// Gives this node another address in its cluster, also where its roles name it.
    pub async fn rename(&self, before: &Arc<Peer>, own: Arc<Peer>) {
        let map = self.cores().node.map();
        let assigned = map.assigned().map(|assigned| {
            let mut next = (**assigned).clone();
            let leaving = next.leaving().remove(before).unwrap_or_default();
            next.set_all(&leaving, &Role::Leaving(own.clone()));
            Arc::new(next)
        });
        self.announce(map.assign(assigned).reached_at(Some(own)), false).await;
    }

    /// Gives paused slots to another shard, and ends the pause. Replacing `placement.toml` commits the
    /// change.
    ///
    /// # Errors
    /// The file could not be written. Nothing has changed then.
    pub async fn place(&self, next: Placement) -> Result<(), String> {
        let Cores { node, placements, .. } = self.cores();
        placements.set_changing(true);
        let (file, map, after) = (files::placement_path(&node.data_dir), node.map(), next.clone());
        let before = map.placement().clone();
        let stands_still = |slot: Slot| {
            self.cores().published.disks.has_failed(before.shard_of(slot))
                || matches!(map.pause(), Some(Pause::ToShard(paused)) if paused.contains(&slot))
        };
        invariant!(
            (0..next.slots())
                .map(Slot)
                .all(|slot| next.shard_of(slot) == before.shard_of(slot) || stands_still(slot)),
            "slots change shards only when no command uses them"
        );
        if let Err(error) = blocking_io(move || files::write_placement(&file, &before, &after)).await {
            placements.set_changing(false);
            return Err(format!("writing placement.toml failed: {error}"));
        }
        sometimes!(PlacementStored);
        placements.note_committed();
        // The slots stay paused, because no core may serve them on the new shard before all cores know of it.
        self.announce(map.placed(next), false).await;
        placements.set_changing(false);
        self.resume().await;
        Ok(())
    }

    /// Notes the slots that a node of a standby gains, and keeps clients from them.
    fn without_unchecked(&self, map: SlotMap) -> SlotMap {
        let Some((roles, own)) = map.assigned().zip(map.own()) else { return map };
        let (led, mut unchecked) = (roles.own(), self.of.unchecked.borrow_mut());
        let gained = set::without(&led, &self.of.led.replace(led.clone()));
        *unchecked = set::common(&led, &set::union(&unchecked, &gained));
        unchecked.retain(|_, slots| self.cores().published.is_standby() && !slots.is_empty());
        if unchecked.is_empty() {
            return map;
        }
        let mut served = Assignment::clone(roles);
        served.set_all(&unchecked, &Role::Leaving(own.clone()));
        map.assign(Some(Arc::new(served)))
    }

    /// Sends the map to all cores, and waits until they have it. With `drain`, it also waits until no command
    /// uses slots as the map forbids.
    async fn announce(&self, map: SlotMap, drain: bool) {
        *self.cores().node.map.borrow_mut() = map.clone();
        let map = self.without_unchecked(map);
        let for_clients = |(roles, own): (&Arc<Assignment>, &Arc<Peer>)| {
            self.of.restricted.borrow().roles_for_clients(roles, own)
        };
        let mut map = match map.assigned().zip(map.own()).and_then(for_clients) {
            Some(roles) => map
                .assign(Some(Arc::new(roles)))
                .with_restoring(self.of.restricted.borrow().restoring.clone()),
            None => map,
        };
        if let Some((roles, own)) = map.assigned().zip(map.own()) {
            // No command may find the keys of a prepared transaction unlatched.
            // Gained slots count as served only after their recovery, because `pause` may stop waiting for it.
            let led = roles.own();
            let before = self.of.served.replace_with(|served| set::common(served, &led));
            let unrecovered = self.recover_transactions(set::without(&led, &before)).await;
            self.of.served.replace(set::without(&led, &unrecovered));
            self.of.recover_at.set((!unrecovered.is_empty()).then(|| Instant::now() + RECOVER_EVERY));
            if !unrecovered.is_empty() {
                let mut served = Assignment::clone(roles);
                served.set_all(&unrecovered, &Role::Leaving(own.clone()));
                map = map.assign(Some(Arc::new(served)));
                // Clients wait only for the first attempt to heal them.
                if !self.cores().published.damage.lock().why_unhealed.is_empty() {
                    map = map.with_damaged(unrecovered);
                }
            }
        }
        let message = |ticket| {
            LAST_MAP_TICKET.store(ticket, Ordering::SeqCst);
            Message::Slots { ticket, map: map.clone(), drain }
        };
        self.cores().broadcast_and_wait(message).await;
    }

    /// Returns those of the slots that must not be served, because their records are damaged.
    async fn recover_transactions(&self, gained: TableSlots) -> TableSlots {
        if gained.is_empty() {
            return gained;
        }
        let (began, slots) = (Instant::now(), set::count(&gained));
        let responses = self.cores().ask_cores(CoreRequest::RecoverTransactions(Arc::new(gained))).await;
        let took = began.elapsed();
        if took > RECOVERY_SLOW {
            tracing::warn!(
                slots,
                ?took,
                "slots have waited for the disk, to find their prepared transactions"
            );
        }
        responses.iter().fold(TableSlots::new(), |all, response| match response {
            CoreResponse::Unrecovered(slots) => set::union(&all, slots),
            _ => all,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::testing::{assignment, cores, write_slots};
    use haypile_storage::binlog::Lsn;
    use std::task::{Context, Poll, Waker};

    #[test]
    fn writes_need_their_copies_until_all_cores_know_that_slots_are_lost() {
        let dir = tempfile::tempdir().unwrap();
        let cores = cores(dir.path());
        write_slots(&cores);
        let changes = Rc::new(Changes::new(cores.clone(), Rc::new(Replicas::new(cores.clone()))));
        let waking = &mut Context::from_waker(Waker::noop());
        let Poll::Ready(change) = Box::pin(changes.begin_some_time()).as_mut().poll(waking) else {
            panic!("there is no other change")
        };
        let mut losing = Box::pin(change.assign(assignment(&Role::Absent)));
        assert!(losing.as_mut().poll(waking).is_pending());
        changes.replicas.forget(1);
        assert_eq!(cores.published.acknowledged(ShardId(0), 1), Some(Lsn::ZERO));
    }

    #[test]
    fn slots_are_not_served_if_the_recovery_of_their_transactions_was_given_up() {
        let dir = tempfile::tempdir().unwrap();
        let cores = cores(dir.path());
        write_slots(&cores);
        let map = cores.node.map().reached_at(Peer::parse("here:1").map(Arc::new));
        let changes = Rc::new(Changes::new(cores.clone(), Rc::new(Replicas::new(cores))));
        let change = changes.begin_if_free().unwrap();
        let waking = &mut Context::from_waker(Waker::noop());
        assert!(Box::pin(change.announce(map, true)).as_mut().poll(waking).is_pending());
        assert!(changes.served().is_empty());
    }
}
