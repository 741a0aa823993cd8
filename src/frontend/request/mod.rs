//! What a client's request consists of and where it runs: the session, the core's view of the node, the route
//! to the shards, and the coordinator of a multi-shard transaction. This file has the types of a handler for
//! a command about the connection or the server.
//!
//! This module knows no such command (`admin` has them), no sockets (`conn` owns them), and not RocksDB.

pub mod acl_log;
pub mod client_line;
pub mod compute;
pub(crate) mod cores;
pub(crate) mod forwarded_writes;
pub(crate) mod hot_keys;
pub mod large_command;
pub mod multi_shard;
pub mod node;
pub(crate) mod non_atomic;
pub mod redact;
pub mod route;
mod sent_rows;
pub mod session;
pub mod tracking;
pub mod transaction;

use haypile_base::error::ClientError;
use haypile_base::keyevent::Publication;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::{CoreId, SlotHash};
use haypile_commands::command::{KeyCommand, Spec};
use haypile_commands::program::script::Kind;
use haypile_commands::pubsub::Change;
use haypile_commands::pubsub::other_nodes::Subscribers;
use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse};
use haypile_replication::protocol::handshake::Subscriber;
use haypile_storage::store::tx::WholeTables;
use node::Node;
use session::Session;

/// What a command about the connection or the server can read and change. Lives on the connection's core.
pub struct Ctx<'a> {
    pub session: &'a mut Session,
    pub node: &'a mut Node,
    /// Milliseconds since the epoch, when the core last read its clock.
    pub now_ms: u64,
}

impl Ctx<'_> {
    pub fn hash(&self) -> SlotHash {
        self.node.hash
    }
}

/// Makes the reply from the cores' responses, ordered by core.
pub type Fold = Box<dyn FnOnce(&mut Ctx<'_>, Vec<CoreResponse>) -> Reply>;

/// Decides from the cores' responses, ordered by core, how the command continues.
pub type Then = Box<dyn FnOnce(&mut Ctx<'_>, Vec<CoreResponse>) -> Result<Answer, ClientError>>;

/// Updates the node's state on the requesting core, after the reply has been sent. The number is the current
/// time, milliseconds since the epoch.
pub type Later = Box<dyn FnOnce(&mut Node, u64, Vec<CoreResponse>)>;

/// The result of a command about the connection or the server.
pub enum Answer {
    Reply(Reply),
    /// Send the reply, then close the connection.
    Close(Reply),
    /// Send a request to every core, then make the reply of the responses. A barrier: runs after all earlier
    /// commands of the connection are answered, and holds back the later ones.
    AskAll(CoreRequest, Fold),
    /// Send a request to every core, then continue as the responses say. A barrier until the command is
    /// answered.
    AskThen(CoreRequest, Then),
    /// The same at the core's next tick.
    AskAtTick(CoreRequest, Then),
    /// Send the reply at once, and a request to every core in the background: no barrier, and it goes on if
    /// the connection closes.
    Background(Reply, CoreRequest, Later),
    /// Send a request to one core, then make the reply of its response. A barrier.
    AskOne(CoreId, CoreRequest, Fold),
    /// Change whole tables, atomically over all shards. Answered with +OK.
    WholeTables(WholeTables),
    /// Send the reply at this time. A barrier.
    AtTime {
        until_ms: u64,
        reply: Reply,
    },
    /// Send the commands of every core to this connection from now on (MONITOR). Answered with +OK.
    Monitor,
    /// Send this client invalidations for the keys that it caches from now on, or with `None` no longer.
    /// Answered with +OK.
    Track(Option<Box<tracking::Tracking>>),
    /// Change what the connection is subscribed to. Answered with a notice for each name.
    Subscriptions(Change),
    /// Count the subscribers of another node, and send it their keyspace events on this connection.
    Subscribers(Box<Reported>),
    /// Pass the argument to the sessions of distributed transactions. There is no reply.
    Distributed,
    /// Send a message to the subscribers of its channel. Answered with their number.
    Publish(Publication),
    /// Run this script or function.
    Script(Box<Called>),
    /// Run the command that stands among the arguments, if its key has not moved to another node.
    Wrapped,
    /// Run the queued commands.
    Exec,
    /// Answer +OK, then hand the connection to the replication thread: it becomes the link to this replica.
    Follower(Subscriber),
    /// Hand the connection of a Redis replica to the replication thread, which answers it.
    RedisFollower,
    /// Stop the server. There is no reply. `skip_flush`: do not write the memtables to files first.
    Shutdown {
        skip_flush: bool,
    },
}

impl Answer {
    /// Whether the answer changes or reads the set of all keys: then no slot may change its shard meanwhile.
    pub fn is_about_all_keys(&self) -> bool {
        match self {
            Answer::AskAll(request, _) | Answer::AskThen(request, _) | Answer::AskOne(_, request, _) => {
                request.looks_at_keys()
            }
            Answer::WholeTables(_) => true,
            _ => false,
        }
    }
}

impl From<Reply> for Answer {
    fn from(reply: Reply) -> Answer {
        Answer::Reply(reply)
    }
}

pub type FrontHandler = fn(&mut Ctx<'_>, &Args<'_>) -> Result<Answer, ClientError>;

/// A command about the connection or the server: it does not read or write keys through a shard.
pub struct FrontCommand {
    pub spec: Spec,
    pub run: FrontHandler,
}

/// A command and the kind of its handler: on keys of a shard, or about the connection or server.
#[derive(Clone, Copy)]
pub enum Run {
    Keys(&'static KeyCommand),
    Front(&'static FrontCommand),
}

impl Run {
    pub fn spec(self) -> &'static Spec {
        match self {
            Run::Keys(command) => &command.spec,
            Run::Front(command) => &command.spec,
        }
    }
}

/// What one core of another node reports of its subscribers.
#[derive(Debug)]
pub struct Reported {
    pub(crate) node: Peer,
    pub(crate) changed: Vec<Subscribers>,
}

/// A script or function that a client has called. `read_only`: the error for its writes, if it may not write.
pub struct Called {
    pub name: &'static str,
    pub kind: Kind,
    pub what: Vec<u8>,
    pub keys: usize,
    pub read_only: Option<ClientError>,
    /// Set if another node has forwarded the call for a client: how many arguments stand before it, and the
    /// client's rights.
    pub sent_for: Option<(usize, Vec<u8>)>,
}
