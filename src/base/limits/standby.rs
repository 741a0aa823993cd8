//! Internal: the limits of a standby cluster, and of what its source does for it.

use std::time::Duration;

/// How often a standby asks its source for a cut.
pub const ROUND_EVERY: Duration = Duration::from_millis(500);
/// About the most compressed bytes in one reply of a node. A link between two sites carries so much in a round trip.
pub const BATCH_BYTES: usize = 4 << 20;
/// The most reads for standbys on one node. A further one closes the one that has been idle for longest.
pub const STREAMS_MAX: usize = 64;
/// The most standbys of one cluster.
pub const STANDBYS_MAX: usize = 8;
/// How long a node waits for latches or for its shards. Whoever has asked it waits a little longer.
pub const WORK_WAIT: Duration = Duration::from_secs(4);
pub const ANSWER_WAIT: Duration = Duration::from_secs(5);
/// A node releases the latches of a round that has made no progress for so long. That is longer than a failover.
pub const LATCHES_IDLE_MAX: Duration = Duration::from_secs(10);
/// A standby copies a slot from its source that it finds damaged twice, so long apart. Meanwhile its own copies may heal it.
pub const DAMAGE_CHECK_EVERY: Duration = Duration::from_secs(10);
/// If a node has staged more than this, its shards are latched instead of the keys, whose names would fill the memory.
pub const LATCHED_BY_KEY_MAX_BYTES: u64 = 32 << 20;
/// A slot that is emptied in a round is copied if more than this is staged for it, since that must fit one record.
pub const FLUSHED_SLOT_MAX_BYTES: u64 = 16 << 20;
/// A slot of a former source is copied if the keys that differ have more than this.
pub const DIFFERING_MAX_BYTES: usize = 64 << 20;
