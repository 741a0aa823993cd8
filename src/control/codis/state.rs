//! The state that is kept from one move of keys to the next.

use super::target::{ClientIdentity, Target};
use crate::common::connections::next_client_id;
use crate::common::cores::Cores;
use crate::slots::orders::{Orders, Refused};
use bytes::Bytes;
use haypile_base::clock::{now_ms, steady_ms};
use haypile_base::invariant;
use haypile_base::limits;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::{Slot, TableId, tag_of};
use haypile_engine::scheduler::messages::KeyMove;
use haypile_io::peer::client::Client;
use rustc_hash::{FxHashMap, FxHashSet};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::net::UnixStream;
use tokio::sync::{Mutex, oneshot, watch};
use tokio::task::JoinHandle;

/// The moves of all databases.
pub struct Codis {
    pub orders: Rc<Orders>,
    tables: RefCell<FxHashMap<TableId, Rc<TableMoves>>>,
}

/// The moves of one database.
pub struct TableMoves {
    pub cores: Rc<Cores>,
    /// Knows this node's role and its replicas, and moves a slot as a unit in sharding mode.
    pub orders: Rc<Orders>,
    pub table: TableId,
    /// The client id under which the cores watch the keys (`CoreRequest::WatchKeys`).
    pub watcher: u64,
    /// Locked by the current move.
    pub state: Mutex<MoveState>,
    pub under_way: RefCell<Option<UnderWay>>,
    /// The current target, and how often and when the connection to it was last used.
    pub connected: RefCell<Option<Connected>>,
    /// How many clients have asked for a move that has not ended.
    pub asked: Cell<usize>,
    /// The clients that wait for the current move to end.
    pub fences: RefCell<Vec<oneshot::Sender<Reply>>>,
    pub cancelled: watch::Sender<u64>,
    pub closes_when_idle: Cell<bool>,
    /// Clients' writes are held for this move.
    pub holds_writes: Cell<bool>,
    /// How often this node had become a replica at the last check.
    pub times_replica: Cell<u64>,
    /// Locked while this node deletes keys. Cancelling a move takes this lock first, so it never interrupts a
    /// deletion.
    pub deletes: Mutex<()>,
}

/// What one move leaves to the next.
#[derive(Default)]
pub struct MoveState {
    /// A client connection to this node, and when it was made.
    pub here: Option<(Client<UnixStream>, Instant)>,
    pub there: Option<Target>,
    /// The last connection on which keys may have been sent.
    pub last_there: Option<ClientIdentity>,
    /// Keys that are still here, or have been deleted here since, and of which the other node has copies.
    pub unsettled: BTreeSet<Bytes>,
    /// On a promoted replica, whose old primary may have sent copies too: keys that certainly have no copy
    /// any more. Only those of the last failed step are listed.
    pub uncopied: BTreeSet<Bytes>,
    /// The target that has no copies of those keys.
    pub uncopied_at: Option<Peer>,
    /// Keys were deleted here, but the deletion may not be on disk. No client may use them on the target yet:
    /// a power failure would bring them back here, and they would be moved again over what was written there.
    pub unsynced: bool,
    pub tags: Option<Tags>,
    pub slot_move: Option<SlotMove>,
}

/// The keys of a slot that have one of some tags, by tag. Some of them may be gone.
pub struct Tags {
    pub slot: Slot,
    keys: FxHashMap<Bytes, FxHashSet<Bytes>>,
}

impl Tags {
    /// `names`: all keys with this tag, and all with some others.
    pub fn new(slot: Slot, tag: &[u8], names: Vec<Bytes>) -> Tags {
        let mut keys: FxHashMap<Bytes, FxHashSet<Bytes>> = FxHashMap::default();
        keys.entry(Bytes::copy_from_slice(tag)).or_default();
        for name in names {
            if let Some(tag) = tag_of(&name) {
                keys.entry(Bytes::copy_from_slice(tag)).or_default().insert(name);
            }
        }
        Tags { slot, keys }
    }

    /// Adds what was already known about the same slot. An empty set is the only record that a tag's keys
    /// have moved, and without it that tag would be looked up again and again.
    pub fn with(mut self, known: Option<Tags>) -> Tags {
        for (tag, names) in known.filter(|known| known.slot == self.slot).into_iter().flat_map(|of| of.keys) {
            self.keys.entry(tag).or_default().extend(names);
        }
        self
    }

    pub fn knows(&self, tag: &[u8]) -> bool {
        self.keys.contains_key(tag)
    }

    /// Adds new keys to those tags whose other keys are known.
    pub fn add(&mut self, names: Vec<Bytes>) {
        for name in names {
            if let Some(group) = tag_of(&name).and_then(|tag| self.keys.get_mut(tag)) {
                group.insert(name);
            }
        }
    }

    /// Removes keys that have moved.
    pub fn remove(&mut self, names: &[Bytes]) {
        for name in names {
            if let Some(group) = tag_of(name).and_then(|tag| self.keys.get_mut(tag)) {
                group.remove(name);
            }
        }
    }

    /// This key and all others with its tag, or as many of them as may go together.
    pub fn group_of(&self, name: &Bytes) -> Vec<Bytes> {
        let group = tag_of(name).and_then(|tag| self.keys.get(tag));
        let others = group.into_iter().flatten().filter(|other| *other != name);
        std::iter::once(name).chain(others).take(limits::KEYS_IN_SLOT_MAX).cloned().collect()
    }
}

pub struct UnderWay {
    pub plan: KeyMove,
    pub keys: Vec<Bytes>,
    pub moved: u64,
}

#[derive(Clone)]
pub struct Connected {
    pub address: Peer,
    pub times: u64,
    pub used_ms: u64,
    pub timeout: Duration,
}

/// A slot that is being moved as a unit.
pub struct SlotMove {
    pub slot: Slot,
    pub keys: u64,
    pub done: JoinHandle<Result<(), Refused>>,
}

impl Codis {
    pub fn new(orders: Rc<Orders>) -> Codis {
        Codis { orders, tables: RefCell::default() }
    }

    pub fn of(&self, table: TableId) -> Rc<TableMoves> {
        let new = || {
            Rc::new(TableMoves {
                cores: self.orders.cores.clone(),
                orders: self.orders.clone(),
                table,
                watcher: next_client_id(&self.orders.cores.shared),
                state: Mutex::default(),
                under_way: RefCell::default(),
                connected: RefCell::default(),
                asked: Cell::default(),
                fences: RefCell::default(),
                cancelled: watch::channel(0).0,
                closes_when_idle: Cell::default(),
                holds_writes: Cell::default(),
                times_replica: Cell::default(),
                deletes: Mutex::default(),
            })
        };
        self.tables.borrow_mut().entry(table).or_insert_with(new).clone()
    }

    /// Ends what is under way.
    pub fn cancel(&self) {
        self.tables.borrow().values().for_each(|of| of.cancelled.send_modify(|times| *times += 1));
    }
}

impl TableMoves {
    /// Runs before and after each step of a move.
    pub(super) fn check(&self, state: &MoveState) {
        invariant!(self.asked.get() > 0, "a fence waits for every move");
        invariant!(self.under_way.borrow().is_none(), "no step is abandoned halfway");
        invariant!(!self.holds_writes.get(), "the writes of clients are held only during a step");
        invariant!(
            state.unsettled.is_disjoint(&state.uncopied),
            "a key with a copy is not marked as having none"
        );
        invariant!(
            state.there.as_ref().is_none_or(Target::is_idle),
            "a connection on which messages may still arrive is not kept"
        );
        invariant!(
            state.there.as_ref().map(|of| &of.address)
                == self.connected.borrow().as_ref().map(|of| &of.address),
            "the status names the target that is connected"
        );
    }

    pub fn status(&self) -> Reply {
        let connected = self.connected.borrow();
        let Some(Connected { address, times, used_ms, timeout }) = connected.as_ref() else {
            return Reply::NilArray;
        };
        let number = |number: u64| Reply::bulk(number.to_string());
        let since_ms = steady_ms().saturating_sub(*used_ms);
        let batch = self.under_way.borrow().as_ref().map_or(Reply::NilArray, UnderWay::shown);
        let waiting = (self.fences.borrow().len() + self.asked.get()) as u64;
        let facts = [
            ("host", Reply::text(&address.host)),
            ("port", number(address.port.into())),
            ("used", number(*times)),
            ("timeout", number(timeout.as_millis() as u64)),
            ("lastuse", number(now_ms().saturating_sub(since_ms))),
            ("since_lastuse", number(since_ms)),
            ("sending_msgs", number(u64::from(self.under_way.borrow().is_some()))),
            ("blocked_clients", number(waiting)),
            ("batched_iterator", batch),
        ];
        Reply::Array(facts.into_iter().flat_map(|(name, fact)| [Reply::text(name), fact]).collect())
    }
}

impl UnderWay {
    fn shown(&self) -> Reply {
        let number = |number: usize| Reply::bulk(number.to_string());
        let keys = self.keys.iter().cloned().map(Reply::bulk).collect();
        let KeyMove { timeout, bulks_max, bytes_max, .. } = self.plan;
        let facts = [
            ("keys", Reply::Array(vec![number(self.keys.len()), Reply::Array(keys)])),
            ("timeout", number(timeout.as_millis() as usize)),
            ("maxbulks", number(bulks_max)),
            ("maxbytes", number(bytes_max)),
            ("estimate_msgs", number(self.keys.len())),
            ("removed_keys", number(self.moved as usize)),
            ("chunked_vals", number(0)),
            ("iterators", Reply::Array(vec![number(self.keys.len()), Reply::NilArray])),
        ];
        Reply::Array(facts.into_iter().flat_map(|(name, fact)| [Reply::text(name), fact]).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_with_the_same_tag_are_known_until_they_have_moved() {
        let names = |names: &[&'static str]| -> Vec<Bytes> {
            names.iter().map(|name| Bytes::from_static(name.as_bytes())).collect()
        };
        let mut tags = Tags::new(Slot(1), b"t", names(&["{t}a", "{t}b", "{u}a"]));
        let group = |tags: &Tags, name: &'static str| {
            let mut group = tags.group_of(&Bytes::from_static(name.as_bytes()));
            group.sort();
            group
        };
        assert_eq!(group(&tags, "{t}new"), names(&["{t}a", "{t}b", "{t}new"]));
        assert_eq!(group(&tags, "plain"), names(&["plain"]));
        tags.remove(&names(&["{t}a", "{t}b", "plain"]));
        tags.add(names(&["{t}c", "{t}c", "{v}a"]));
        assert!(tags.knows(b"t") && !tags.knows(b"v"), "{{v}} may have others");
        assert_eq!(group(&tags, "{t}a"), names(&["{t}a", "{t}c"]));
        let tags = Tags::new(Slot(1), b"v", names(&["{v}a"])).with(Some(tags));
        assert!(tags.knows(b"u") && tags.knows(b"v"));
        assert_eq!(group(&tags, "{t}a"), names(&["{t}a", "{t}c"]));
        assert!(!Tags::new(Slot(2), b"v", Vec::new()).with(Some(tags)).knows(b"t"), "it is in another slot");
    }
}
