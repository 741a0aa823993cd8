//! The limits of commands that need several nodes of a cluster: distributed transactions, and the first command in a
//! database.

use std::time::Duration;

/// How long a command waits until its database has a table. After a failure, a core refuses the commands in that
/// database for `NEW_TABLE_RETRY_MS` without asking again.
pub const NEW_TABLE_WAIT: Duration = Duration::from_secs(10);
pub const NEW_TABLE_RETRY_MS: u64 = 1_000;

/// The most keys of one transaction. A core handles all of them within one turn.
pub const KEYS_MAX: usize = 50_000;
/// The most bytes that one transaction reads from the nodes, and the most that it writes.
pub const BYTES_MAX: usize = 64 << 20;
/// How long one attempt may take to latch its keys and to run, and how long each phase of its commit may take.
pub const ATTEMPT_MS: u64 = 10_000;
/// How often a script may find that a key is busy which it had not declared, before it latches all keys.
pub const CONFLICTS_MAX: u32 = 8;
/// How many transactions of one node can wait for reads from other nodes at once. Each needs a thread.
pub const THREADS: usize = 16;
/// A read of a range ends after this many bytes.
pub const PAGE_BYTES: usize = 1 << 20;

/// How often each end of a link shows that it is alive.
pub const PING_MS: u64 = 500;
/// A link is closed after so long without a sign of life, and its transactions lose their latches. That is also
/// how long the other nodes wait before they elect a new primary.
pub const SILENCE_MS: u64 = 3_000;
/// The most transactions, watches and blocked commands on one link.
pub const SESSIONS_PER_LINK_MAX: usize = 100_000;

/// How long a decision is kept for a coordinator that has not acknowledged it. A coordinator asks for at most
/// `2 * ATTEMPT_MS`.
pub const DECISION_KEPT_MS: u64 = 60_000;
/// How often a core deletes the decisions that no participant needs, and how many at a time.
pub const FORGET_EVERY_MS: u64 = 250;
pub const FORGET_AT_ONCE_MAX: usize = 2_000;
/// How many transactions in doubt each core names for `cluster status`.
pub const IN_DOUBT_SHOWN_MAX: usize = 8;
/// After a replica has applied a prepare record or a decision, it syncs its logs without delay for this long.
pub const SYNC_AT_ONCE_MS: u64 = 100;
/// A core logs at most one write that is not atomic in this time.
pub const NON_ATOMIC_LOG_MS: u64 = 60_000;
