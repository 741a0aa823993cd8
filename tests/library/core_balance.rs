//! The plan that evens out the slots of a node's cores, for more cores and nodes than a test can start.

use haypile_base::slot::set::{self, SlotSet, TableSlots};
use haypile_base::slot::{CoreId, Slot, TableId};
use haypile_engine::routing::balance::CoreBalance;
use haypile_engine::routing::placement::Placement;
use haypile_engine::routing::topology::SlotMap;
use haypile_tests::nodes::is_even;

#[test]
fn any_numbers_of_nodes_cores_and_shards_become_even() {
    let numbers = [(1, 2), (2, 2), (2, 3), (3, 3), (4, 2), (4, 9), (7, 7), (16, 16)];
    for (slots, (cores, shards)) in
        [1024, 16384, 100].into_iter().flat_map(|slots| numbers.map(|of| (slots, of)))
    {
        let owners: Vec<CoreId> = (0..shards).map(|shard| CoreId(shard * cores / shards)).collect();
        for nodes in [1, 3, 4, 11] {
            let range =
                |node: u32| (slots * node / nodes..slots * (node + 1) / nodes).map(|slot| Slot(slot as u16));
            let own = TableSlots::from([
                (TableId(0), range(0).collect()),
                (TableId(1), range(nodes - 1).collect()),
            ]);
            let counts = |map: &SlotMap| -> Vec<Vec<usize>> {
                let on = |own: &SlotSet, core| {
                    own.iter().filter(|slot| map.owner(map.shard_of(**slot)) == core).count()
                };
                own.values().map(|own| owners.iter().map(|core| on(own, *core)).collect()).collect()
            };
            let new = SlotMap::new(Placement::striped(slots as u16, &owners), owners.clone());
            let stripe = usize::from(Placement::stripe(slots as u16));
            assert!(
                is_even(&counts(&new), stripe) && !CoreBalance::new(&new, &own).is_uneven(),
                "{:?}",
                counts(&new)
            );
            if slots > 1024 && cores > 4 {
                continue;
            }
            let (mut old, mut moved) = (new.placed(Placement::even(slots as u16, shards)), 0);
            while let Some((slots, to)) = CoreBalance::new(&old, &own).next_move(&SlotSet::new(), |_| true) {
                moved += slots.len();
                old = old.placed(old.placement().moved(&slots, to));
            }
            assert!(is_even(&counts(&old), 1) && moved <= set::count(&own), "{moved}: {:?}", counts(&old));
        }
    }
}
