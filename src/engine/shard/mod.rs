//! One shard: its log, its memory and its RocksDB. Command handlers run on it, and their effects are logged and made
//! visible.
//!
//! Reading order: `state` (what a turn does to a shard), `data` (the state that results from the log), `view` (what
//! handlers read), `hot` (the memory in front of RocksDB). This module knows nothing of cores, messages or scheduling.

mod budgeted_cache;
mod cache_budget;
pub mod call;
pub mod changed_keys;
pub mod data;
pub mod encoded;
pub mod files_in_memory;
pub mod flush_space;
pub(crate) mod freed;
pub mod garbage;
mod heap;
pub mod hot;
pub mod hot_elements;
pub(crate) mod invariants;
pub(crate) mod key_counts;
pub(crate) mod key_uses;
pub mod keyset;
pub mod latch;
mod memtable_expiry;
#[doc(hidden)]
pub mod patches;
pub mod ready_keys;
pub(crate) mod record_index;
pub(crate) mod resident_limit;
mod runs;
pub(crate) mod slot_count;
pub mod slot_table;
pub mod snapshot;
pub mod sorted_sets;
pub mod stable;
pub mod state;
pub mod tagged_keys;
pub(crate) mod unflushed;
pub mod view;
pub mod waiters;
pub mod watches;
pub mod watermarks;
pub mod write_batch;
