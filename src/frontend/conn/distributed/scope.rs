//! What most tasks of distributed transactions need of their core: the map, new ids, and sessions on other nodes.

use crate::conn::scope::with_core;
use crate::conn::transactions::links::Remote;
use crate::conn::transactions::messages::Key;
use haypile_base::slot::assignment::Peer;
use haypile_engine::routing::topology::SlotMap;
use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) fn new_id() -> u64 {
    with_core(|core| core.distributed.new_id())
}

/// Opens a session on a node, which may be this one.
pub(crate) fn open(peer: &Arc<Peer>, id: u64) -> Remote {
    with_core(|core| core.distributed.open(peer, id, &core.owner.context, &mut core.post))
}

/// Groups keys by the nodes that this one takes for their primaries, in the order in which all nodes latch.
pub(crate) fn by_node(map: &SlotMap, keys: impl IntoIterator<Item = Key>) -> BTreeMap<Arc<Peer>, Vec<Key>> {
    let (usual, mut all) = (with_core(|core| core.node.hash), BTreeMap::<_, Vec<Key>>::new());
    for (table, name) in keys {
        all.entry(map.node_of(table, map.hash_of(table, usual).slot_of(&name)))
            .or_default()
            .push((table, name));
    }
    all
}

pub(crate) fn map() -> SlotMap {
    with_core(|core| core.node.map.clone())
}
