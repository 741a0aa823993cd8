//! Logs the records that a standby's slots are given, on their primary, and keeps readers from seeing a part of them.

use super::super::items::{Item, Items, Record};
use super::super::messages::Response;
use super::SlotsWithKeys;
use crate::common::cores::Cores;
use crate::common::latches::{self, Latches};
use crate::slots::change::Changes;
use bytes::Bytes;
use haypile_base::limits::standby::{LATCHES_IDLE_MAX, WORK_WAIT};
use haypile_base::slot::{ShardId, TableId, set};
use haypile_base::sometimes;
use haypile_engine::scheduler::messages::{Replicate, Replicated, ShardBatch, SlotPosition};
use haypile_engine::shard::call::ClientId;
use haypile_engine::shard::latch::LatchTarget;
use haypile_storage::binlog::Touch;
use haypile_storage::store::effects::{BodyReader, Operation, Origin, SlotRange, SlotWide};
use haypile_storage::store::tx::Change;
use smallvec::smallvec;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout};

/// Returns when the records are visible, but not yet durable. A slot takes only the record that follows its last one.
pub async fn records(cores: &Rc<Cores>, changes: &Rc<Changes>, payload: Bytes) -> Result<Response, String> {
    let (writing, map) = (changes.standby_writes.clone().read_owned().await, cores.node.map());
    let mut by_shard: BTreeMap<ShardId, VecDeque<ShardBatch>> = BTreeMap::new();
    for item in Items(payload) {
        let Item::Record(record) = item? else {
            return Err("the request has something else than records".into());
        };
        let (table, slot) = record.slot;
        if !cores.published.is_standby() || !map.may_write(table, slot) {
            return Err(format!("it is not the primary of slot {} of table {} now", slot.0, table.0));
        }
        let batches = by_shard.entry(map.shard_of(slot)).or_default();
        batches.push_back(batch(&record, batches.len() as u64 + 1)?);
    }
    let (cores, replicas, (ticket, mut answers)) = (cores.clone(), changes.replicas.clone(), cores.route());
    let mut awaited: BTreeMap<ShardId, u64> =
        by_shard.iter().map(|(shard, of)| (*shard, of.len() as u64)).collect();
    by_shard.into_iter().for_each(|(shard, batches)| cores.ask(ticket, shard, Replicate::Append(batches)));
    // It goes on if the caller stops waiting, since no slot may move while a shard can still log these records.
    let appended = spawn_local(async move {
        let (_writing, mut outcome) = (writing, Ok(Response::Done));
        while !awaited.is_empty() {
            match timeout(WORK_WAIT, answers.recv()).await {
                Ok(Some((shard, Replicated::Appended { lsn, .. }))) => {
                    awaited.retain(|of, last| (*of, *last) != (shard, lsn))
                }
                Ok(Some((shard, answer))) => {
                    awaited.remove(&shard);
                    outcome = match answer {
                        Replicated::LacksBase(table, slot) => Ok(Response::NeedsCopy(table, slot)),
                        Replicated::Refused(why) => Err(format!("shard {}: {why}", shard.0)),
                        _ => unreachable!("a shard answers what it is asked"),
                    };
                }
                _ if cores.published.any_full() => {
                    outcome = Err("its disk is full".into());
                    break;
                }
                _ => {}
            }
        }
        if !matches!(outcome, Ok(Response::Done)) {
            cores.shards().for_each(|shard| cores.ask(ticket, shard, Replicate::Abandon));
        }
        cores.end_route(ticket);
        replicas.note_growth();
        outcome
    });
    let outcome =
        timeout(WORK_WAIT, appended).await.map_err(|_| "its shards are busy, or its disk is full")?;
    outcome.map_err(|error| error.to_string())?
}

/// The body is copied, so that a value which stays in memory does not keep the whole request.
fn batch(&Record { slot: (table, slot), at, ref body, .. }: &Record, lsn: u64) -> Result<ShardBatch, String> {
    let (body, whole_slot) = (Bytes::copy_from_slice(body), [SlotRange { first: slot, last: slot }]);
    let reader = BodyReader::new(body.clone()).map_err(|error| error.to_string())?;
    let (mut operations, mut elements, mut is_valid) = (0, false, reader.origin() != Origin::COPY);
    for operation in reader {
        operations += 1;
        is_valid &= match operation.map_err(|error| error.to_string())? {
            Operation::Effect(effect) | Operation::Patch(effect) => {
                elements |= matches!(effect.change, Change::Element { .. });
                (effect.table, effect.slot) == (table, slot)
            }
            Operation::SlotWide(SlotWide::Flush { table: of, slots }) => of == table && slots == whole_slot,
            Operation::SlotWide(_) => false,
        };
    }
    if !is_valid {
        return Err("a record concerns more than its slot".into());
    }
    let touches = smallvec![Touch { table, slot, index: at.index, term: at.term }];
    Ok(ShardBatch { stream: ShardId(0), lsn, touches, body, operations, elements, shared: false })
}

/// Answers `StandbyRequest::Release`. `known` has the positions that the agent takes the slots to have.
pub async fn serve_gained(
    cores: &Cores,
    changes: &Rc<Changes>,
    tables: &BTreeSet<TableId>,
    known: &SlotsWithKeys,
) -> Result<(), String> {
    if changes.unchecked.borrow().is_empty() {
        return Ok(());
    }
    let change =
        timeout(WORK_WAIT, changes.begin_some_time()).await.map_err(|_| "other slots are changing hands")?;
    let is_checked = |at: &SlotPosition| {
        !tables.contains(&at.table)
            || known.get(&(at.table, at.slot)).is_some_and(|(its, _)| its.term == at.term)
    };
    let checked =
        set::of(cores.positions().await.into_iter().filter(is_checked).map(|at| (at.table, at.slot)));
    changes.unchecked.replace_with(|unchecked| set::without(unchecked, &checked));
    change.announce_again().await;
    if changes.unchecked.borrow().is_empty() {
        Ok(())
    } else {
        Err("it has become the primary of further slots".into())
    }
}

struct Held {
    round: u64,
    latches: Latches,
    used: Instant,
}

/// The latches of one round at a time.
#[derive(Default)]
pub struct HeldLatches(Rc<RefCell<Option<Held>>>);

impl HeldLatches {
    /// Without keys, it latches all shards. The latches of a round whose application was interrupted are kept.
    pub async fn acquire(
        &self,
        (cores, changes): (&Rc<Cores>, &Rc<Changes>),
        round: u64,
        keys: Option<SlotsWithKeys>,
    ) -> Result<(), String> {
        self.0.borrow_mut().take_if(|held| held.round != round);
        if self.0.borrow().is_some() {
            self.renew();
            return Ok(());
        }
        let names = match keys {
            Some(keys) => by_shard(cores, keys)?,
            None => cores.shards().map(|shard| (shard, LatchTarget::Shard)).collect(),
        };
        // The latches of a task whose result nobody takes are released.
        let acquired =
            spawn_local(latches::latch(ClientId::SWEEP, cores.clone(), cores.next_ticket(), names, true));
        let acquired = timeout(WORK_WAIT, acquired).await.map_err(|_| "a long command is using its keys")?;
        let latches = acquired.map_err(|error| error.to_string())?;
        sometimes!(StandbyLatched);
        let (id, all, cores, changes) = (latches.id(), self.0.clone(), cores.clone(), changes.clone());
        self.0.replace(Some(Held { round, latches, used: Instant::now() }));
        spawn_local(async move {
            while all.borrow().as_ref().is_some_and(|held| held.latches.id() == id) {
                sleep(LATCHES_IDLE_MAX / 10).await;
                let abandoned = all.borrow_mut().take_if(|held| held.used.elapsed() > LATCHES_IDLE_MAX);
                // A change that waits for commands behind these latches ends only when they are released.
                if let Some(_held) = abandoned {
                    changes
                        .unchecked
                        .replace(cores.node.assigned().map(|roles| roles.own()).unwrap_or_default());
                    if let Some(change) = changes.begin_if_free() {
                        change.announce_again().await;
                    }
                }
            }
        });
        Ok(())
    }

    pub fn renew(&self) {
        self.0.borrow_mut().iter_mut().for_each(|held| held.used = Instant::now());
    }

    pub fn release(&self) {
        self.0.take();
    }
}

fn by_shard(cores: &Cores, slots: SlotsWithKeys) -> Result<BTreeMap<ShardId, LatchTarget>, String> {
    let (map, mut keys) = (cores.node.map(), BTreeMap::<ShardId, Vec<(TableId, Bytes)>>::new());
    for ((table, slot), (_, names)) in slots.into_iter().filter(|(_, (_, names))| !names.is_empty()) {
        if !map.role(table, slot).is_primary() {
            return Err(format!("it is not the primary of slot {} of table {} now", slot.0, table.0));
        }
        keys.entry(map.shard_of(slot)).or_default().extend(names.into_iter().map(|name| (table, name)));
    }
    Ok(keys.into_iter().map(|(shard, keys)| (shard, latches::of_keys(keys))).collect())
}
