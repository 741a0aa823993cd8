//! The messages of CLIENT TRACKING, between the cores of clients that cache values and the cores that own their keys.

use crate::shard::call::ClientId;
use bytes::Bytes;

/// Which invalidations a client receives.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tracker {
    /// It receives them for all keys with one of these prefixes. None: for the keys that it has read.
    pub prefixes: Option<Vec<Bytes>>,
    /// It receives none for its own changes.
    pub noloop: bool,
}

pub enum Tracking {
    /// To an owner: this client reads these keys, and keeps their values.
    Reads { client: ClientId, names: Vec<Bytes> },
    /// To all owners: a transaction of this client writes these keys and then reads them, so its own changes need no
    /// invalidation. An empty list means that the transaction has ended.
    WritesFirst { client: ClientId, names: Vec<Bytes> },
    /// From an owner: the values of these keys that a connection keeps are out of date.
    Changed { conn: u64, names: Vec<Bytes> },
    /// As `Changed`, for a BCAST client in a cluster, if this node is only a replica of the keys. Their primary has
    /// told the client already.
    Replicated { conn: u64, names: Vec<Bytes> },
    /// From an owner: the cached values of all keys are out of date, for all clients of the core.
    AllChanged,
    /// To the core of the connection that receives the invalidations of `of`. None: all keys.
    Redirected { of: ClientId, conn: u64, names: Option<Vec<Bytes>> },
    /// Back to the core of `of`: that connection is gone.
    Unreachable { conn: u64 },
}
