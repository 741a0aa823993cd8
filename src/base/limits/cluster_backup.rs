//! The limits of a whole cluster's backups, archive and restores.

use std::time::Duration;

/// How often the archive takes a cut.
pub const CUT_EVERY: Duration = Duration::from_secs(1);
/// The most cuts that wait for their records to be stored, and the most memory for them.
pub const CUTS_MAX: usize = 1_000;
pub const CUTS_KEPT_BYTES: usize = 32 << 20;
/// Items travel, and are compressed, about so many bytes at a time.
pub const CHUNK_BYTES: usize = 512 << 10;
/// The most reads for backups on one node. A further one closes the one that has been idle for longest.
pub const STREAMS_MAX: usize = 4;
/// A node drops a read, a load or its log for a backup that it has not heard of for so long. A request to a bucket is
/// retried for half of that.
pub const IDLE_MAX: Duration = Duration::from_secs(600);
/// How many nodes are read or filled at once.
pub const NODES_AT_ONCE: usize = 8;
/// A backup or a restore fails after so long without progress.
pub const STALL_MAX: Duration = Duration::from_secs(30);
/// Internal: a table with slots that are not served for so long is left out. That is longer than a failover.
#[doc(hidden)]
pub const TABLE_WAIT: Duration = Duration::from_secs(15);
