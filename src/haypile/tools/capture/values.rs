//! Remembers the values that a capture has seen, in order to print whole values for the patches that follow.

use bytes::Bytes;
use haypile_base::knobs;
use haypile_base::limits::patches::{CAPTURE_VALUES_MAX_BYTES, PATCH_MIN_BYTES};
use haypile_engine::scheduler::recovery::is_touched;
use haypile_storage::binlog::Touch;
use haypile_storage::store::effects::{
    BodyError, BodyReader, Operation, encode, has_patches, origin, resolve_patches,
};
use haypile_storage::store::patch;
use haypile_storage::store::tx::Effect;
use rustc_hash::FxHashMap;
use std::convert::Infallible;

/// The memory of a value beside its bytes.
const ENTRY_BYTES: usize = 96;

/// Values by their hashes, each with the number of times that it was written and not patched since.
#[derive(Default)]
pub(super) struct Values {
    newer: FxHashMap<u64, (Bytes, u64)>,
    newer_bytes: usize,
    older: FxHashMap<u64, (Bytes, u64)>,
}

impl Values {
    /// Takes the next record. Returns its body without the patches whose bases were seen. What a commit record says
    /// of other shards stays as it is.
    pub fn expand(&mut self, touches: &[Touch], body: Bytes) -> Result<Bytes, BodyError> {
        let mut operations: Vec<Operation> = BodyReader::new(body.clone())?.collect::<Result<_, _>>()?;
        for operation in operations.chunks_mut(1).filter(|of| is_touched(touches, &of[0])) {
            let Ok(_) = resolve_patches(operation, |effect| Ok::<_, Infallible>(self.take_base(effect)));
            if let [Operation::Effect(effect)] = operation {
                patch::value(effect).into_iter().for_each(|value| self.note(value));
            }
        }
        Ok(origin(&body)
            .filter(|_| has_patches(&body))
            .map_or(body, |origin| encode(origin, &operations).into()))
    }

    fn take_base(&mut self, effect: &Effect) -> Option<Bytes> {
        let hash = patch::base_hash(patch::value(effect)?)?;
        let Some((value, count)) = self.newer.get_mut(&hash) else {
            return Some(self.older.get(&hash)?.0.clone());
        };
        *count -= 1;
        if *count > 0 {
            return Some(value.clone());
        }
        self.newer_bytes -= ENTRY_BYTES + value.len();
        Some(self.newer.remove(&hash)?.0)
    }

    fn note(&mut self, value: &[u8]) {
        // Tests have small values patched too.
        if value.len() < PATCH_MIN_BYTES / 2 && !knobs::are_on() {
            return;
        }
        if self.newer_bytes > CAPTURE_VALUES_MAX_BYTES / 2 {
            (self.older, self.newer_bytes) = (std::mem::take(&mut self.newer), 0);
        }
        let new = || {
            self.newer_bytes += ENTRY_BYTES + value.len();
            (Bytes::copy_from_slice(value), 0)
        };
        self.newer.entry(patch::hash(value)).or_insert_with(new).1 += 1;
    }
}
