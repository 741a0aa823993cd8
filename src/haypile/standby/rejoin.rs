//! Turns the data of a former source into that of a standby: finds what it has written after the fork, and saves that.

use super::fork::{Fork, Side};
use super::rows::{Head, Held};
use super::site::Positions;
use super::slots::{Nodes, Own, Slot, by_primary};
use crate::cluster_backup::nodes::in_parallel;
use bytes::Bytes;
use haypile_base::limits::cluster_backup::IDLE_MAX;
use haypile_base::slot::set;
use haypile_cluster::standby::{Data, Standby};
use haypile_control::cluster_backup::items::{Item, Items};
use haypile_control::cluster_backup::messages::{Request, Response, StandbyRequest};
use haypile_replication::protocol::position::SlotName;
use haypile_storage::store::transaction_records::is_record;
use std::collections::{BTreeMap, BTreeSet};

/// What the slots of one node have written after the fork.
#[derive(Default)]
struct Dropped {
    /// Of the slots for which they are known.
    keys: BTreeMap<SlotName, BTreeSet<Bytes>>,
    unsaved: BTreeSet<SlotName>,
}

/// Gives a head to each slot that need not be copied in full.
pub fn run(own: &mut Own, standby: &Standby, fork: &Fork) -> Result<(), String> {
    let (old, new) = (fork.positions_of(Side::OldSource)?, fork.positions_of(Side::Promoted)?);
    let (nodes, mut dropped) = (&own.nodes, Dropped::default());
    let slots = by_primary(own.slots.values_mut().filter(|slot| slot.head.is_none()));
    for of_node in in_parallel(slots, |(node, slots)| save(nodes, &node, &slots, (standby, &old))) {
        let Dropped { keys, unsaved } = of_node?;
        dropped.keys.extend(keys);
        dropped.unsaved.extend(unsaved);
    }
    if !dropped.unsaved.is_empty() && standby.data != (Data::Returned { force: true }) {
        return Err(format!(
            "the logs do not have all writes of slots {} that the source lacks, so these cannot be saved. \
             `haypile cluster follow --force` drops them",
            set::shown_all(&set::of(dropped.unsaved))
        ));
    }
    let keys = |slot: &Slot| dropped.keys.get(&slot.name).zip(new.get(&slot.name));
    own.write_each(
        |slot| keys(slot).is_some(),
        |writer, slot| {
            let (keys, at) = keys(slot).expect("only such slots are meant");
            let held = Held { differing: keys.clone(), ..Held::default() };
            let rows = writer.nodes.replace_held(slot.name, &slot.held, &held);
            slot.held = held;
            writer.write(slot, rows, Some(Head::at(*at)))
        },
    )
}

fn save(
    nodes: &Nodes,
    node: &str,
    slots: &[&mut Slot],
    (standby, old): (&Standby, &Positions),
) -> Result<Dropped, String> {
    match nodes.site.ask(node, StandbyRequest::Transactions, &[])?.0 {
        Response::Transactions(open) if open.quiet_since.is_some() && open.prepared.is_empty() => {}
        _ => return Err("the last writes of clients have not ended yet".into()),
    }
    let (mut dropped, mut payload) = (Dropped::default(), Vec::new());
    for slot in slots {
        match old.get(&slot.name).copied().unwrap_or_default() {
            fork if fork == slot.own => drop(dropped.keys.insert(slot.name, BTreeSet::new())),
            fork => Item::Slot(slot.name, fork).put(&mut payload),
        }
    }
    if payload.is_empty() {
        return Ok(dropped);
    }
    let request = Request::Standby(StandbyRequest::SaveDropped { source: standby.addresses.join(",") });
    let (answer, mut last) = (nodes.site.ask_patiently((node, IDLE_MAX), &request, &payload)?.1, None);
    for item in Items(answer) {
        match (item?, last) {
            (Item::Slot(slot, _), _) => {
                last = Some(slot);
                dropped.keys.insert(slot, BTreeSet::new());
            }
            (Item::Entry((false, key), None), Some(slot)) => {
                dropped.keys.entry(slot).or_default().extend((!is_record(&key)).then_some(key));
            }
            (Item::Damaged, Some(slot)) => {
                dropped.keys.remove(&slot);
                dropped.unsaved.insert(slot);
            }
            _ => return Err("a node does not say what it has saved".into()),
        }
    }
    Ok(dropped)
}
