//! Lets a participant prepare and log a small change of a large value as a patch. The coordinator sends whole values, and
//! the participant compares them with those under its latches.

use super::latches::Latches;
use super::{scope, shards};
use crate::conn::transactions::messages::Key;
use haypile_base::limits::patches::PATCHES_PER_RECORD_MAX;
use haypile_base::patching;
use haypile_base::slot::ShardId;
use haypile_engine::scheduler::messages::ShardWork;
use haypile_engine::shard::encoded::is_large;
use haypile_engine::shard::latch::LatchTarget;
use haypile_engine::shard::patches::{may_get_patch, resolve_prepared, with_patches};
use haypile_engine::shard::snapshot::SnapshotSource;
use haypile_storage::store::StoreError;
use haypile_storage::store::effects::Operation;
use haypile_storage::store::tx::Effect;
use rustc_hash::FxHashSet;
use std::collections::{BTreeMap, BTreeSet};

fn key_of(effect: &Effect) -> Key {
    (effect.table, effect.name.to_bytes())
}

/// The patches of some effects, by their indexes.
#[derive(Default)]
pub(super) struct Patches(BTreeMap<usize, Operation>);

impl Patches {
    /// This waits for the shards, so whatever allows the write must be checked afterwards.
    pub async fn find(latches: &Latches, effects: &[Effect]) -> Patches {
        let (mut found, map) = (Patches::default(), scope::map());
        if !patching::is_on_over_nodes() || is_large(effects) || !effects.iter().any(may_get_patch) {
            return found;
        }
        if !latches.cover(effects) {
            return found;
        }
        let shard_of = |effect: &Effect| map.shard_of(effect.slot);
        let shards: BTreeSet<ShardId> = effects.iter().filter(|of| may_get_patch(of)).map(shard_of).collect();
        for shard in shards {
            let (indexes, own): (Vec<_>, Vec<_>) =
                effects.iter().cloned().enumerate().filter(|(_, effect)| shard_of(effect) == shard).unzip();
            let keys: FxHashSet<Key> = own.iter().map(key_of).collect();
            let keys = LatchTarget::Keys(keys.into_iter().collect());
            let read =
                shards::read(latches.session.id, shard, keys, move |source| Ok(with_patches(&own, source)));
            // If the shard cannot be read, it gets whole values, or refuses the write.
            let operations = read.await.ok().flatten().unwrap_or_default();
            let patches =
                indexes.into_iter().zip(operations).filter(|(_, of)| matches!(of, Operation::Patch(_)));
            found.0.extend(patches.take(PATCHES_PER_RECORD_MAX - found.0.len()));
        }
        found
    }

    /// The operations of a `ShardWork`. `effects` must begin with those that the patches were found for.
    pub fn add_to(mut self, effects: Vec<Effect>) -> Vec<Operation> {
        let with_patch = |(at, effect)| std::iter::once(Operation::Effect(effect)).chain(self.0.remove(&at));
        effects.into_iter().enumerate().flat_map(with_patch).collect()
    }
}

/// Gives a prepare record that was read from a shard its whole values. A key that a salvage has removed stays removed.
pub(super) fn resolve(
    work: &mut ShardWork,
    shard: &SnapshotSource<'_, '_>,
    is_given_up: bool,
) -> Result<(), StoreError> {
    resolve_prepared(&mut work.operations, shard, is_given_up)?;
    let key = |operation: &Operation| key_of(shards::effect_of(operation));
    let lost: FxHashSet<Key> =
        work.operations.iter().filter(|of| matches!(of, Operation::Patch(_))).map(key).collect();
    if !lost.is_empty() {
        tracing::error!(keys = ?lost, "a prepared transaction cannot change keys whose values are lost");
        work.operations.retain(|operation| !lost.contains(&key(operation)));
    }
    Ok(())
}
