//! Error types: the errors sent to clients, the reasons why a handler stops without a reply, and fatal
//! faults.

use crate::clock::steady_ms;
use crate::slot::{ShardId, TableId};
use bytes::Bytes;
use std::borrow::Cow;
use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};

/// The text of an error reply, without the leading `-` and without CRLF: `ERR syntax error`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientError(pub Cow<'static, str>);

impl ClientError {
    pub const SYNTAX: ClientError = ClientError::fixed("ERR syntax error");
    pub const NOT_INTEGER: ClientError = ClientError::fixed("ERR value is not an integer or out of range");
    pub const NOT_FLOAT: ClientError = ClientError::fixed("ERR value is not a valid float");
    pub const OVERFLOW: ClientError = ClientError::fixed("ERR increment or decrement would overflow");
    /// Reported once for all earlier writes of the client, since its later writes may all run on this node.
    pub const WRITTEN_ELSEWHERE: ClientError = ClientError::fixed(
        "ERR another node has run writes of this client, or has their slots now: this one cannot tell who has them",
    );
    pub const NO_SUCH_KEY: ClientError = ClientError::fixed("ERR no such key");
    pub const OUT_OF_RANGE: ClientError = ClientError::fixed("ERR index out of range");
    /// Pika's error for a range whose end is before its start.
    pub const WRONG_RANGE: ClientError = ClientError::fixed("ERR Invalid argument: error in given range");
    pub const WRONG_TYPE: ClientError =
        ClientError::fixed("WRONGTYPE Operation against a key holding the wrong kind of value");
    pub const KEY_TOO_LONG: ClientError = ClientError::fixed("ERR key name is longer than 65535 bytes");
    pub const NOW_A_REPLICA: ClientError = ClientError::fixed(
        "UNBLOCKED force unblock from blocking operation, instance state changed (master -> replica?)",
    );
    pub const MOVING: ClientError = ClientError::fixed("TRYAGAIN slots are moving");
    pub const NOT_LOCAL: ClientError =
        ClientError::fixed("ERR Script attempted to access a non local key in a cluster node");
    pub const TOO_MANY_KEYS: ClientError = ClientError::fixed("ERR too many keys for one reply, use SCAN");
    pub const NAME_TOO_LONG: ClientError = ClientError::fixed("ERR member name is longer than 65535 bytes");
    pub const BAD_PAYLOAD: ClientError = ClientError::fixed("ERR Bad data format");
    pub const STRING_TOO_LONG: ClientError =
        ClientError::fixed("ERR string exceeds maximum allowed size (proto-max-bulk-len)");

    pub const READONLY: ClientError =
        ClientError::fixed("READONLY You can't write against a read only replica.");

    pub const DISK_FULL: ClientError =
        ClientError::fixed("ERR no space left on the disk: writes are refused until there is");

    /// The data has reached its bound on the disk. Clients know this text from Redis's bound on memory.
    pub const OOM: ClientError =
        ClientError::fixed("OOM command not allowed when used memory > 'maxmemory'.");

    /// Internal: the keys are being copied from a primary.
    #[doc(hidden)]
    pub const INCOMPLETE: ClientError =
        ClientError::fixed("LOADING a full sync has not ended, so this node has only a part of the data");

    pub const DISK_FAILED: ClientError =
        ClientError::fixed("ERR a disk has failed: the keys on it cannot be read or written");

    /// The reply to a command whose data could not be read.
    pub fn reading_failed(why: &dyn Display) -> ClientError {
        ClientError::new(format!("ERR reading failed: {why}"))
    }

    /// The same, and logs it. Clients may ask for a damaged key all the time, so that happens at most once a second.
    pub fn reading_failed_in(shard: ShardId, why: &dyn Display) -> ClientError {
        static LOGGED_S: AtomicU64 = AtomicU64::new(u64::MAX);
        let now_s = steady_ms() / 1000;
        if LOGGED_S.swap(now_s, Ordering::Relaxed) != now_s {
            tracing::error!(shard = shard.0, %why, "reading failed");
        }
        ClientError::reading_failed(why)
    }

    pub const fn fixed(text: &'static str) -> ClientError {
        ClientError(Cow::Borrowed(text))
    }

    pub fn new(text: impl Into<String>) -> ClientError {
        ClientError(Cow::Owned(text.into()))
    }

    /// Redis's error for a wrong number of arguments.
    pub fn wrong_arity(command: &str) -> ClientError {
        ClientError::new(format!("ERR wrong number of arguments for '{command}' command"))
    }

    /// Redis's error for an expiry time out of range.
    pub fn invalid_expire(command: &str) -> ClientError {
        ClientError::new(format!("ERR invalid expire time in '{command}' command"))
    }
}

/// Why a program (a script or a transaction) has to run again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Again {
    /// It must run over all tables: it uses all keys, or others than `Keys` can get it.
    Undeclared,
    /// It needs latches on these keys, which it has not declared.
    Keys(Vec<(TableId, Bytes)>),
    /// It needs the answer to this query about the server (`program/server_queries.rs` in the commands
    /// crate).
    Asks(Bytes),
    /// It reads these keys for a client that tracks keys; the flag says whether it changed the key first
    /// (`program/reads.rs` in the commands crate). The list is empty if there are too many keys, or different
    /// ones in each run.
    Reads(Vec<(Bytes, bool)>),
}

/// Why a handler returned without a reply. After `Cold`, `Long` and `LongReply`, the owner of the shard
/// provides what is missing and runs the handler again from its start.
#[derive(Debug)]
pub enum Stop {
    /// The client's mistake: it gets this error, and the command has no effect.
    Client(ClientError),
    /// A row or element is not in memory; the source has noted which.
    Cold,
    /// The work exceeds a turn: the command must run on the pool.
    Long,
    /// A program must run again under other conditions.
    Again(Again),
    /// The reply has so many entries that it should be sent in parts while it is produced.
    LongReply,
    /// Reading failed because of a damaged block or an I/O error. The client gets an error, and the text is
    /// logged.
    Fault(String),
}

impl From<ClientError> for Stop {
    fn from(e: ClientError) -> Stop {
        Stop::Client(e)
    }
}

/// A failure after which the process cannot go on: it is logged once, and the process ends.
#[derive(Debug, thiserror::Error)]
#[error("{doing}: {why}")]
pub struct Fault {
    pub doing: String,
    pub why: String,
}

impl Fault {
    pub fn new(doing: impl Into<String>, why: impl std::fmt::Display) -> Fault {
        Fault { doing: doing.into(), why: why.to_string() }
    }
}
