//! The state of a connection that commands read and change. Knows nothing of sockets.

use super::forwarded_writes::ForwardedWrites;
use super::tracking::Tracking;
use super::transaction::Transaction;
use bytes::Bytes;
use haypile_base::audit::{self, Author, Subject};
use haypile_base::error::ClientError;
use haypile_base::limits;
use haypile_base::meter::Account;
use haypile_base::metrics::commands::CommandNames;
use haypile_base::resp::encode::Protocol;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{Slot, TableId};
use haypile_commands::acl::{User, Users};
use haypile_commands::pubsub::subscriptions::Counts;
use haypile_replication::protocol::handshake::{Extras, RedisPeer, Subscriber};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The mode set by CLIENT REPLY.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyMode {
    On,
    Off,
    /// The next command's reply is not sent.
    SkipNext,
}

/// The state of one client connection.
pub struct Session {
    /// Unique on this node, never used again.
    pub id: u64,
    pub table: TableId,
    /// The client has logged in, or did not have to when it connected.
    pub authenticated: bool,
    /// The ACL user whose rights the connection has.
    pub user: Arc<User>,
    pub protocol: Protocol,
    pub reply_mode: ReplyMode,
    pub name: Bytes,
    pub lib_name: Bytes,
    pub lib_ver: Bytes,
    /// READONLY was sent (Redis Cluster).
    pub readonly: bool,
    pub no_evict: bool,
    pub no_touch: bool,
    /// MONITOR was sent.
    pub monitoring: bool,
    /// CLIENT TRACKING is on.
    pub tracking: Option<Box<Tracking>>,
    /// Another client redirects its invalidations to this one, which therefore stays on its core.
    pub is_told: bool,
    /// How many channels and patterns the connection is subscribed to.
    pub subscriptions: Counts,
    /// Peer and own address as CLIENT LIST shows them.
    pub addr: String,
    pub laddr: String,
    pub fd: i32,
    /// Milliseconds by the monotonic clock.
    pub connected_ms: u64,
    pub last_command_ms: u64,
    /// Dropping this ends the client's KEYS.
    pub(crate) awaits_keys: Option<Arc<()>>,
    pub last_command: CommandNames,
    pub commands: u64,
    /// The connection came in on this core's own port: the client knows where keys live, so the connection
    /// never moves.
    pub shard_aware: bool,
    /// The connection uses TLS.
    pub encrypted: bool,
    /// The Redis primary that this node replicates from sends its writes through this connection, which may
    /// therefore write where clients may not.
    pub is_primary: bool,
    /// This node has opened the connection to itself.
    pub is_own: bool,
    /// This core is the client: the number of its link to another node.
    pub link: Option<u64>,
    /// Another node forwards its clients' commands on this connection. They are never forwarded again.
    pub is_forwarded: bool,
    /// That node sends a fence after a command was refused that may be served a moment later. Until the fence
    /// arrives every command is refused, so that none overtakes the retry.
    pub sends_fences: bool,
    pub awaits_fence: bool,
    /// That node also sends a fence after the error `AWAITS_FENCE`, which one of an earlier version does not.
    pub knows_awaits_fence: bool,
    /// Since the last fence, a command was refused whose slot this node did not have.
    pub was_refused: bool,
    /// That node wants to know the ids that stand for `$` in XREAD.
    pub wants_ids: bool,
    /// That node wants to know for which slots this one answers commands about all keys.
    pub wants_slots: bool,
    /// That node wants WATCH to answer with the marks of its keys, in case EXEC runs as a distributed transaction.
    pub wants_marks: bool,
    /// The connection is about to become the replication link to this replica.
    pub follower: Option<Subscriber>,
    /// The host at which that replica says that it is reached.
    pub follower_host: Option<String>,
    /// The side messages that this replica accepts in addition to records and full syncs.
    pub follower_extras: Extras,
    /// What a Redis that is about to become a replica has said of itself.
    pub redis_peer: Option<Box<RedisPeer>>,
    pub(crate) limited: Option<Box<Limited>>,
    pub written: Written,
    pub transaction: Transaction,
}

/// The state of a connection under `client_limits`.
#[derive(Default)]
pub(crate) struct Limited {
    /// For its table and for its user.
    pub accounts: [Option<Account>; 2],
    /// What `Session::commands` was when a command was charged. One that cannot start comes again with that number.
    pub charged: Option<u64>,
    /// The error that its next command gets, and whether the connection is closed then.
    pub refusal: Option<(ClientError, bool)>,
    /// A command that counts has run, and its reply may be unsent.
    pub awaits_reply: bool,
    /// When its next command is looked at again, by the monotonic clock.
    pub due_ms: u64,
}

/// What a connection receives in addition to its replies: MONITOR lines, pub/sub messages and invalidations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Hears {
    pub commands: bool,
    pub messages: bool,
    pub changes: bool,
}

/// What a connection has written. In sharding mode its WAIT is about this.
#[derive(Default)]
pub struct Written {
    /// Another node has run some of the writes, and only that node knows which replicas have them.
    pub elsewhere: bool,
    pub(crate) forwarded: ForwardedWrites,
    /// The slot of an unconfirmed write has had another primary since, even if it is back by now.
    pub(crate) has_moved: bool,
    /// The tables in which other nodes have run its scripts. These may have written on any node.
    pub(crate) by_scripts: BTreeSet<TableId>,
    slots: TableSlots,
    /// More slots were written than are remembered: it may be any.
    any: bool,
}

impl Written {
    pub fn note(&mut self, table: TableId, slot: Slot) {
        if self.any || !self.slots.entry(table).or_default().insert(slot) {
            return;
        }
        if set::count(&self.slots) > limits::WRITTEN_SLOTS_MAX {
            self.note_any();
        }
    }

    pub fn note_any(&mut self) {
        self.any = true;
        self.slots.clear();
    }

    /// The slots; `None`: any.
    pub fn slots(&self) -> Option<&TableSlots> {
        (!self.any).then_some(&self.slots)
    }

    /// Forgets what this node does not have. Returns whether there was any.
    pub fn forget_elsewhere(&mut self, is_here: impl Fn(TableId, Slot) -> bool) -> bool {
        self.forget_moved(is_here);
        std::mem::take(&mut self.elsewhere) | std::mem::take(&mut self.has_moved)
    }

    /// Forgets the slots that this node does not have, and remembers for the next WAIT if there were any.
    pub(crate) fn forget_moved(&mut self, is_here: impl Fn(TableId, Slot) -> bool) {
        let before = set::count(&self.slots);
        self.slots.iter_mut().for_each(|(table, slots)| slots.retain(|slot| is_here(*table, *slot)));
        self.has_moved |= set::count(&self.slots) < before;
    }

    /// The primaries have satisfied a WAIT. The slots of this node, `own`, join those of the others, where
    /// confirmed writes are told from later ones.
    pub(crate) fn confirm(&mut self, own: &Arc<Peer>) {
        for (table, slots) in std::mem::take(&mut self.slots) {
            slots.into_iter().for_each(|slot| self.forwarded.at(own, table).note(slot));
        }
        self.forwarded.confirm();
    }
}

impl Session {
    /// In RESP2, messages cannot be told from replies, so a subscriber can only use few commands.
    pub fn only_listens(&self) -> bool {
        self.protocol == Protocol::Resp2 && self.subscriptions.any()
    }

    pub fn hears(&self) -> Hears {
        Hears {
            commands: self.monitoring,
            messages: self.subscriptions.any(),
            changes: self.tracking.is_some(),
        }
    }

    pub(crate) fn author(&self) -> Author {
        Author::new(&self.user.name, &self.addr)
    }

    /// Records a command that begins, if it is FLUSHALL or FLUSHDB.
    #[inline]
    pub(crate) fn audit_flush(&self, command: &str, table: Option<TableId>) {
        match audit::flush(command, table) {
            // The node of the client has made the event.
            Some(what) if self.is_forwarded => self.author().log(&format!("{what} for a client of its own")),
            Some(what) => self.author().record(Subject::Keys, &what),
            None => {}
        }
    }

    pub fn is_on_unix_socket(&self) -> bool {
        // No other client has this port.
        !self.is_own && self.addr.ends_with(":0")
    }

    /// A session for a new connection that is not logged in, and has no rights yet.
    pub fn new(id: u64, addr: String, laddr: String, monotonic_ms: u64) -> Session {
        Session {
            id,
            awaits_keys: None,
            table: TableId(0),
            authenticated: false,
            user: User::nobody(),
            protocol: Protocol::Resp2,
            reply_mode: ReplyMode::On,
            name: Bytes::new(),
            lib_name: Bytes::new(),
            lib_ver: Bytes::new(),
            readonly: false,
            no_evict: false,
            no_touch: false,
            monitoring: false,
            tracking: None,
            is_told: false,
            subscriptions: Counts::default(),
            addr,
            laddr,
            fd: -1,
            connected_ms: monotonic_ms,
            last_command_ms: monotonic_ms,
            last_command: [""; 2],
            commands: 0,
            shard_aware: false,
            encrypted: false,
            is_primary: false,
            is_own: false,
            link: None,
            is_forwarded: false,
            sends_fences: false,
            awaits_fence: false,
            knows_awaits_fence: false,
            was_refused: false,
            wants_ids: false,
            wants_slots: false,
            wants_marks: false,
            follower: None,
            follower_host: None,
            follower_extras: Extras::default(),
            redis_peer: None,
            limited: None,
            written: Written::default(),
            transaction: Transaction::default(),
        }
    }

    /// A session with the rights of the node itself.
    fn trusted(id: u64, addr: String, laddr: String, monotonic_ms: u64) -> Session {
        Session { authenticated: true, user: User::itself(), ..Session::new(id, addr, laddr, monotonic_ms) }
    }

    /// A session for the connection through which a Redis primary sends its writes.
    pub fn of_primary(id: u64, addr: String, monotonic_ms: u64) -> Session {
        Session { is_primary: true, ..Session::trusted(id, addr.clone(), addr, monotonic_ms) }
    }

    /// A session for a connection through which this node changes its own keys, as a client would.
    pub fn of_this_node(id: u64, monotonic_ms: u64) -> Session {
        let name = Bytes::from_static(b"slotsmgrt");
        Session { is_own: true, name, ..Session::trusted(id, "self:0".into(), "self:0".into(), monotonic_ms) }
    }

    /// A session for a core's link to another node.
    pub fn of_link(id: u64, link: u64, peer: String, monotonic_ms: u64) -> Session {
        let (laddr, name) = ("self:0".into(), Bytes::from_static(b"forward"));
        Session { link: Some(link), name, ..Session::trusted(id, peer, laddr, monotonic_ms) }
    }

    /// Logs the connection in as the default user, if that needs no password.
    pub fn begin_login(&mut self, users: &Users) {
        self.user = users.default_user().clone();
        self.authenticated = !users.must_log_in();
    }

    /// RESET. The id, the addresses and the times stay.
    pub fn reset(&mut self, users: &Users) {
        self.table = TableId(0);
        self.begin_login(users);
        self.protocol = Protocol::Resp2;
        self.reply_mode = ReplyMode::On;
        self.name = Bytes::new();
        self.readonly = false;
        self.no_evict = false;
        self.no_touch = false;
        self.monitoring = false;
        self.tracking = None;
        self.subscriptions = Counts::default();
        self.transaction.queue = None;
    }
}
