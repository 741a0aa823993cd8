//! The idempotent ids of a stream as plain values, as DUMP and XINFO need them.

use haypile_storage::store::row::StreamId;

/// The greatest limits that Redis accepts.
pub const DURATION_MAX_S: u64 = 86_400;
pub const MAX_SIZE_MAX: u64 = 10_000;

/// What a stream remembers for XADD with IDMP.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Producers {
    pub head: IdempotencyHead,
    /// Their names are unique.
    pub producers: Vec<Producer>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdempotencyHead {
    /// How long an idempotent id is remembered, seconds. Not 0.
    pub duration_s: u64,
    /// How many ids are remembered of each producer. Not 0.
    pub max_size: u64,
    /// Number of entries that were added with an idempotent id.
    pub added: u64,
    /// Number of entries that were not added, because their idempotent id was known.
    pub duplicates: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Producer {
    pub name: Vec<u8>,
    /// Idempotent ids with their entries, oldest first.
    pub ids: Vec<(Vec<u8>, StreamId)>,
}

/// Redis's defaults.
impl Default for IdempotencyHead {
    fn default() -> IdempotencyHead {
        IdempotencyHead { duration_s: 100, max_size: 100, added: 0, duplicates: 0 }
    }
}

impl Producers {
    pub fn is_unused(&self) -> bool {
        *self == Producers::default()
    }
}
