//! The placement: which shard of a node has each slot. It is the same for every table.
//!
//! Each shard has one run of slots until shards are added or slots are moved. From then on, and always in a cluster,
//! the placement is stored in a file of the data directory (`server/FORMAT.md`). This module does no I/O and moves no
//! data.

use haypile_base::slot::set::{self, SlotSet};
use haypile_base::slot::{CoreId, ShardId, Slot};
use haypile_base::util::versioned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Version of the file; others are refused.
const FORMAT: u32 = 1;
/// With more slots than this, neighbouring slots stay together, because cluster clients are told of each run and SCAN
/// goes run by run.
const STRIPES_MAX: u16 = 1024;

/// The shard of every slot. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    shards: u16,
    /// By slot.
    of: Arc<[ShardId]>,
}

/// Neighbouring slots of one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    pub shard: ShardId,
    pub from: Slot,
    pub last: Slot,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct PlacementFile {
    format: u32,
    shard: Vec<ShardInFile>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ShardInFile {
    id: u16,
    slots: String,
}

impl Placement {
    /// Contiguous runs of slots, shard by shard.
    pub fn even(slots: u16, shards: u16) -> Placement {
        assert!(slots > 0 && shards > 0, "a node has slots and shards");
        let shard = |slot: u16| ShardId((u32::from(slot) * u32::from(shards) / u32::from(slots)) as u16);
        Placement { shards, of: (0..slots).map(shard).collect() }
    }

    /// The cores get slots in turn, and so do the shards of each core. So any range of slots is spread evenly over the cores:
    /// that is what a node of a cluster is the primary of. `owners`: by shard.
    pub fn striped(slots: u16, owners: &[CoreId]) -> Placement {
        assert!(slots > 0 && !owners.is_empty(), "a node has slots and shards");
        let mut by_core: BTreeMap<CoreId, Vec<ShardId>> = BTreeMap::new();
        for (shard, core) in (0..).map(ShardId).zip(owners) {
            by_core.entry(*core).or_default().push(shard);
        }
        let cores: Vec<Vec<ShardId>> = by_core.into_values().collect();
        let shard = |slot: u16| {
            let stripe = usize::from(slot / Placement::stripe(slots));
            let shards = &cores[stripe % cores.len()];
            shards[stripe / cores.len() % shards.len()]
        };
        Placement { shards: owners.len() as u16, of: (0..slots).map(shard).collect() }
    }

    /// This many neighbouring slots `striped` leaves together.
    pub fn stripe(slots: u16) -> u16 {
        slots.div_ceil(STRIPES_MAX)
    }

    /// Slots of one table.
    pub fn slots(&self) -> u16 {
        self.of.len() as u16
    }

    pub fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.shards).map(ShardId)
    }

    pub fn shard_count(&self) -> u16 {
        self.shards
    }

    pub fn shard_of(&self, slot: Slot) -> ShardId {
        self.of[usize::from(slot.0)]
    }

    /// All slots of a shard. It may have none, if it is new or they have been moved away.
    pub fn slots_of(&self, shard: ShardId) -> SlotSet {
        let all = (0..self.slots()).map(Slot);
        all.filter(|slot| self.shard_of(*slot) == shard).collect()
    }

    /// This slot and its neighbours behind it on the same shard.
    pub fn run_from(&self, from: Slot) -> Run {
        let shard = self.shard_of(from);
        let others = self.of[usize::from(from.0)..].iter().position(|of| *of != shard);
        let last = others.map_or(Slot(self.slots() - 1), |behind| Slot(from.0 + behind as u16 - 1));
        Run { shard, from, last }
    }

    /// A copy with more shards, which have no slots yet.
    pub fn grown(&self, shards: u16) -> Placement {
        assert!(shards >= self.shards, "a shard has data");
        Placement { shards, of: self.of.clone() }
    }

    /// A copy with these slots on another shard, which must exist.
    pub fn moved(&self, slots: &SlotSet, to: ShardId) -> Placement {
        assert!(to.0 < self.shards, "slots move to shards of this node");
        let place = |(slot, of): (usize, &ShardId)| match slots.contains(&Slot(slot as u16)) {
            true => to,
            false => *of,
        };
        Placement { shards: self.shards, of: self.of.iter().enumerate().map(place).collect() }
    }

    /// The text of the file.
    pub fn to_toml(&self) -> String {
        let mut by_shard: BTreeMap<ShardId, SlotSet> = BTreeMap::new();
        for (slot, shard) in self.of.iter().enumerate() {
            by_shard.entry(*shard).or_default().insert(Slot(slot as u16));
        }
        let shard = |(id, slots): (&ShardId, &SlotSet)| ShardInFile { id: id.0, slots: set::shown(slots) };
        let file = PlacementFile { format: FORMAT, shard: by_shard.iter().map(shard).collect() };
        toml::to_string(&file).expect("plain tables can be written")
    }

    /// Reads what `to_toml` has written.
    ///
    /// # Errors
    /// The text is damaged, or does not fit a node with this many slots and shards.
    pub fn from_toml(text: &str, slots: u16, shards: u16) -> Result<Placement, String> {
        let file: PlacementFile = versioned::from_toml(text, FORMAT)?;
        let mut of: Vec<Option<ShardId>> = vec![None; usize::from(slots)];
        for ShardInFile { id, slots: named } in file.shard {
            if id >= shards {
                return Err(format!("it names shard {id}, and there are {shards}"));
            }
            let named = set::parse(named.as_bytes(), slots)
                .map_err(|_| format!("{named:?}, of shard {id}, names no slots below {slots}"))?;
            for slot in named {
                if of[usize::from(slot.0)].replace(ShardId(id)).is_some() {
                    return Err(format!("slot {} stands there twice", slot.0));
                }
            }
        }
        if let Some(slot) = of.iter().position(Option::is_none) {
            return Err(format!("slot {slot} stands nowhere"));
        }
        Ok(Placement { shards, of: of.into_iter().flatten().collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn every_slot_has_one_shard_and_the_shards_slots_agree() {
        for (slots, shards) in [(1024u16, 1u16), (1024, 2), (1024, 7), (16384, 3), (4, 9)] {
            let placement = Placement::even(slots, shards);
            let mut seen = 0;
            for shard in placement.shards() {
                let of = placement.slots_of(shard);
                seen += of.len();
                assert!(set::ranges(&of).len() <= 1, "an even placement has runs");
                for slot in of {
                    assert_eq!(placement.shard_of(slot), shard, "{slots}/{shards} slot {}", slot.0);
                }
            }
            assert_eq!(seen, usize::from(slots));
        }
    }

    #[test]
    fn new_shards_are_empty_and_old_slots_stay() {
        let before = Placement::even(16, 2);
        let after = before.grown(5);
        assert_eq!(after.shard_count(), 5);
        for slot in (0..16).map(Slot) {
            assert_eq!(after.shard_of(slot), before.shard_of(slot));
        }
        assert!((2..5).all(|shard| after.slots_of(ShardId(shard)).is_empty()));
        assert_ne!(after, Placement::even(16, 5), "so it must be kept");
    }

    #[test]
    fn runs_end_where_another_shard_begins() {
        let placement = Placement::even(8, 2).moved(&SlotSet::from([Slot(1), Slot(6)]), ShardId(1));
        let ends: Vec<u16> = (0..8).map(|slot| placement.run_from(Slot(slot)).last.0).collect();
        assert_eq!(ends, [0, 1, 3, 3, 7, 7, 7, 7]);
    }

    proptest! {
        #[test]
        fn what_is_kept_is_read_as_the_same(
            slots in 1u16..300,
            moves in proptest::collection::vec((0u16..300, 0u16..5), 0..60),
        ) {
            let mut placement = Placement::even(slots, 5);
            for (slot, shard) in moves {
                placement = placement.moved(&SlotSet::from([Slot(slot % slots)]), ShardId(shard));
            }
            prop_assert_eq!(Placement::from_toml(&placement.to_toml(), slots, 5), Ok(placement));
        }
    }

    #[test]
    fn texts_that_place_a_slot_twice_or_nowhere_are_refused() {
        let read = |text: &str| Placement::from_toml(text, 4, 2).map(|_| ());
        let shards = |a: &str, b: &str| {
            format!("format = 1\n[[shard]]\nid = 0\nslots = {a:?}\n[[shard]]\nid = 1\nslots = {b:?}\n")
        };
        assert_eq!(read(&shards("0-1", "2-3")), Ok(()));
        assert_eq!(read(&shards("0-2", "2-3")), Err("slot 2 stands there twice".into()));
        assert_eq!(read(&shards("0", "2-3")), Err("slot 1 stands nowhere".into()));
        assert!(read(&shards("0-1", "2-4")).is_err_and(|why| why.contains("no slots below 4")));
        assert!(read(&shards("0-1", "")).is_err());
        assert_eq!(
            read("format = 1\n[[shard]]\nid = 2\nslots = \"0-3\"\n"),
            Err("it names shard 2, and there are 2".into())
        );
        assert!(read("format = 2\nshard = []\n").is_err_and(|why| why.contains("has format 2")));
        assert!(read("").is_err());
    }
}
