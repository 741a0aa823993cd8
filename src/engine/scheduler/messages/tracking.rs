//! The messages of CLIENT TRACKING: between the cores of clients that keep values, and the owners of their keys.

use crate::shard::call::ClientId;
use bytes::Bytes;

/// How a client is told what has changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tracker {
    /// It is told of all keys whose names begin with one of these. None: of those that it has read.
    pub prefixes: Option<Vec<Bytes>>,
    /// Not of what it changes itself.
    pub noloop: bool,
}

pub enum Tracking {
    /// To an owner: this client reads these keys, and keeps their values.
    Reads { client: ClientId, names: Vec<Bytes> },
    /// To all owners: a transaction of this client writes these keys and then reads them, so its own changes are no news to
    /// it. Without any: it has ended.
    WritesFirst { client: ClientId, names: Vec<Bytes> },
    /// From an owner: the values of these keys that a connection keeps are out of date.
    Changed { conn: u64, names: Vec<Bytes> },
    /// From an owner: those of all keys are, for all clients of the core.
    AllChanged,
    /// To the core of the connection that is told in place of `of`. None: all keys.
    Redirected { of: ClientId, conn: u64, names: Option<Vec<Bytes>> },
    /// Back to the core of `of`: that connection is gone.
    Unreachable { conn: u64 },
}
