//! This node as a replica of Redis: the primary's keys, and then all its writes, become commands to this server.
//!
//! The primary sees a replica, and this server sees a client. Any error reply to that client means that the data
//! would differ from the primary's, so it stops the replication. This module does not know how a command runs, and the sockets are in the
//! control crate.
//!
//! | file | contents |
//! |---|---|
//! | `unsupported` | keys of types that haypile does not have |
//! | `skipped_keys` | when such keys expire |
//! | `rdb` | reads the keys of an RDB file |
//! | `restore` | makes the commands that store such a key |
//! | `failure` | why a connection ends |
//! | `commands` | reads the commands of the replication stream |
//! | `stream` | Redis's replication protocol, as a state machine |
//! | `replies` | reads the replies of this server |

pub mod commands;
mod failure;
pub mod rdb;
pub mod replies;
pub mod restore;
pub mod skipped_keys;
pub mod stream;
#[cfg(test)]
mod tests;
pub mod unsupported;

pub use commands::StreamPosition;
use haypile_base::util::locked;
use std::sync::Mutex;
use std::time::Instant;

/// Capacity that an empty receive buffer keeps.
const BUFFER_KEEP_BYTES: usize = 1 << 20;

/// A primary, and how to log in there.
#[derive(Clone, Debug)]
pub struct Target {
    pub host: String,
    pub port: u16,
    /// The connection is encrypted.
    pub encrypted: bool,
    pub login: stream::Login,
}

/// Where to resume a replication stream: everything before it has been applied, and nothing behind it except
/// `done_behind` commands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resume {
    /// The replication id of the primary.
    pub replid: String,
    pub position: StreamPosition,
    /// Number of commands already applied of a transaction that begins there.
    pub done_behind: u32,
}

/// State of the link to a Redis primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    #[default]
    Connecting,
    /// Connected; the primary has not begun to send data.
    Greeting,
    /// A full copy is being applied.
    Copying,
    Streaming,
    /// The connection has ended. The next attempt follows after a pause.
    Pausing,
}

/// State of the link. Counters count from the first connection on, `stream_errors` and `skipped` from the last copy.
#[derive(Clone, Debug, Default)]
pub struct Status {
    pub phase: Phase,
    /// The replication id of the primary; empty while it is not known.
    pub replid: String,
    /// Bytes of the stream that were applied and answered by this server.
    pub offset: u64,
    /// When bytes were last received from the primary.
    pub heard: Option<Instant>,
    pub copies: u64,
    /// How often the stream was resumed without a full copy.
    pub resumptions: u64,
    /// Keys of full copies that this server has stored.
    pub keys: u64,
    /// Commands of the stream that this server has applied.
    pub commands: u64,
    /// Writes that the primary has and this node lacks, because this server refused them or does not know them. Shown
    /// as `redis_stream_errors`.
    pub stream_errors: u64,
    /// The stream has stopped at one of these writes.
    pub is_stopped: bool,
    /// Commands that were left out because this server does not know them. They also count as errors.
    pub unknown_commands: u64,
    /// Keys of types that haypile does not have, and data of modules, that were left out since the last copy began.
    pub skipped: u64,
    /// Since the last copy the primary has sent scripts. From then on it may name them by their hash, and this server has them
    /// only in memory.
    pub has_scripts: bool,
    /// Keys are left out that the primary still has. Their expiry times are only in memory.
    pub has_skipped_keys: bool,
    /// Why the last connection ended.
    pub last_error: String,
}

/// The state as others see it. To be locked briefly.
pub type SharedStatus = Mutex<Status>;

pub fn update(status: &SharedStatus, change: impl FnOnce(&mut Status)) {
    // A panic cannot leave a half-made change: readers change nothing.
    change(&mut locked(status));
}
