//! A session is what one transaction, watch or blocked command has on one node. This file has what the rest of the core
//! must know of the sessions on this node, and brings them their requests. `distributed/participant.rs` serves them.

use super::messages::{Failure, Key, Request, Response, TableSlot};
use super::stream::Stream;
use crate::conn::client::connection::Connections;
use crate::conn::state::holding::WriteGuard;
use crate::conn::tasks::Mailbox;
use bytes::Bytes;
use haypile_base::invariant;
use haypile_base::limits::distributed::SESSIONS_PER_LINK_MAX;
use haypile_base::slot::{ShardId, TableId};
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::messages::waiting::Waiting;
use haypile_engine::scheduler::messages::{ClientId, CoreResponse, MultiShardId};
use haypile_engine::shard::latch::LatchTarget;
use rustc_hash::FxHashMap;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

/// A coordinator sends a second request before the first is answered only to end the session.
const UNANSWERED_MAX: usize = 4;

/// Where a session's responses go.
pub(crate) enum Coordinator {
    /// On this core.
    Here(Mailbox<Response>),
    There(Rc<RefCell<Stream>>),
    /// The session was made from prepare records.
    Gone,
}

/// Latches on one shard.
pub(crate) struct Held {
    pub holder: MultiShardId,
    pub shard: ShardId,
    pub names: LatchTarget,
}

impl Held {
    /// One of the latched keys, with which `Step::TurnAway` finds the latch. For a whole shard, any name will do.
    pub fn key(&self) -> Option<Key> {
        match &self.names {
            LatchTarget::Keys(keys) => keys.first().cloned(),
            _ => Some((TableId(0), Bytes::new())),
        }
    }
}

/// How far a session has got with its commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    #[default]
    Running,
    /// Its prepare records are being logged and copied.
    Preparing,
    Prepared,
    /// Its decision is being logged and copied.
    Deciding,
    Decided,
    /// It is prepared, and the coordinator is gone. With the id and the home slot of its transaction.
    InDoubt(u64, TableSlot),
}

#[derive(Default)]
pub(crate) struct SessionState {
    /// The slots of the session's keys. With `is_whole` the session uses all other slots of the node, too.
    pub slots: BTreeSet<TableSlot>,
    pub is_whole: bool,
    /// The session has latches or waits for them, so its slots cannot move.
    pub is_latching: bool,
    pub held: Vec<Held>,
    /// The session may still write, so a pause of writes has to wait for it.
    pub write: Option<WriteGuard>,
    /// The session may neither prepare nor commit any more: it has lost slots, or its transaction was declared aborted.
    pub is_abandoned: bool,
    pub phase: Phase,
    /// When it began to write, by the monotonic clock.
    pub writes_since_ms: Option<u64>,
}

pub(crate) struct Session {
    /// Also stands for a client in the engine.
    pub id: u64,
    pub requests: Mailbox<Request>,
    /// Gets an item whenever slots are lost.
    pub losses: Mailbox<()>,
    /// For a blocked command: what its shards say.
    pub wakes: Mailbox<Waiting>,
    pub state: RefCell<SessionState>,
    coordinator: Coordinator,
}

impl Session {
    pub fn respond(&self, response: Response) {
        match &self.coordinator {
            Coordinator::Here(responses) => responses.send(response),
            Coordinator::There(stream) => stream.borrow_mut().put(self.id, &response),
            Coordinator::Gone => {}
        }
    }

    /// Makes it serve no further request, not even those that have arrived.
    pub fn abandon(&self) {
        self.state.borrow_mut().is_abandoned = true;
        self.requests.close();
    }

    fn is_on(&self, stream: &Rc<RefCell<Stream>>) -> bool {
        matches!(&self.coordinator, Coordinator::There(own) if Rc::ptr_eq(own, stream))
    }
}

/// The sessions on one core.
#[derive(Default)]
pub(crate) struct Sessions {
    all: FxHashMap<u64, Rc<Session>>,
    /// New sessions, for which no task has been spawned yet.
    pub unserved: Vec<Rc<Session>>,
    /// The connections of other nodes' coordinators, by their ids.
    streams: FxHashMap<u64, Rc<RefCell<Stream>>>,
}

impl Sessions {
    /// None if the id is in use, or is not one of a distributed transaction.
    pub fn add(&mut self, id: u64, coordinator: Coordinator) -> Option<Rc<Session>> {
        if !ClientId::is_distributed(id) || self.all.contains_key(&id) {
            return None;
        }
        let (requests, losses, wakes, state) = Default::default();
        let session = Rc::new(Session { id, requests, losses, wakes, state, coordinator });
        self.all.insert(id, session.clone());
        Some(session)
    }

    /// As `add`, for a session that waits for requests.
    pub fn open(&mut self, id: u64, coordinator: Coordinator) -> Option<Rc<Session>> {
        self.add(id, coordinator).inspect(|session| self.unserved.push(session.clone()))
    }

    pub fn get(&self, id: u64) -> Option<&Rc<Session>> {
        self.all.get(&id)
    }

    /// Takes `CoreRequest::AbortTransaction`.
    pub fn abort(&self, id: u64) -> CoreResponse {
        match self.all.get(&id) {
            Some(session) if session.state.borrow().phase == Phase::Deciding => {
                return CoreResponse::Failed("it is being decided".into());
            }
            Some(session) => session.abandon(),
            None => {}
        }
        CoreResponse::Done
    }

    pub fn remove(&mut self, id: u64) {
        let session = self.all.remove(&id).expect("only its task removes a session");
        let state = session.state.borrow();
        invariant!(
            state.held.is_empty() && state.write.is_none(),
            "session {id:x} leaves no latch and no guard"
        );
    }

    pub fn iter(&self) -> impl Iterator<Item = &Rc<Session>> {
        self.all.values()
    }

    /// Takes the argument of HAYPILE-TRANSACTION. Returns false if the connection is to be closed.
    pub fn received(&mut self, conn: u64, piece: &[u8], monotonic_ms: u64) -> bool {
        let new = || Rc::new(RefCell::new(Stream::new(Some(conn), monotonic_ms)));
        let stream = self.streams.entry(conn).or_insert_with(new).clone();
        let Some(messages) = stream.borrow_mut().take::<(bool, Request)>(piece, monotonic_ms) else {
            return false;
        };
        for (id, (opens, request)) in messages {
            // Each session holds a reference to its stream, so the reference count bounds the sessions of a link.
            let session = match opens {
                true if Rc::strong_count(&stream) > SESSIONS_PER_LINK_MAX => None,
                true => self.open(id, Coordinator::There(stream.clone())),
                false => self.all.get(&id).filter(|session| session.is_on(&stream)).cloned(),
            };
            match (session, request) {
                (Some(session), Request::End) => session.requests.close(),
                (Some(session), _) if session.requests.len() >= UNANSWERED_MAX => return false,
                (Some(session), request) => session.requests.send(request),
                (None, Request::End) => {}
                (None, _) => stream.borrow_mut().put(id, &Response::Err(Failure::Unavailable)),
            }
        }
        true
    }

    /// A connection has closed.
    pub fn forget(&mut self, conn: u64) {
        if let Some(stream) = self.streams.remove(&conn) {
            self.all.values().filter(|of| of.is_on(&stream)).for_each(|session| session.requests.close());
        }
    }

    pub fn has_streams(&self) -> bool {
        !self.streams.is_empty()
    }

    pub fn flush(&self, connections: &mut Connections, monotonic_ms: u64) {
        self.streams.values().for_each(|stream| stream.borrow_mut().flush(connections, monotonic_ms));
    }

    /// Closes the connections of coordinators that have stalled.
    pub fn close_silent(&self, connections: &mut Connections, monotonic_ms: u64) {
        let streams = self.streams.values().map(|stream| stream.borrow());
        streams
            .filter(|stream| stream.is_silent(monotonic_ms))
            .for_each(|stream| connections.close_link(stream.conn));
    }

    /// Tells the sessions that lose slots by a new map.
    pub fn note_map(&self, before: &SlotMap, now: &SlotMap) {
        let is_lost = |(table, slot): &TableSlot| !now.role(*table, *slot).is_primary();
        let loses_any = || {
            let mut slots = before.assigned().into_iter().flat_map(|assigned| assigned.iter());
            slots.any(|(table, slot, role)| role.is_primary() && is_lost(&(table, slot)))
        };
        let has_moved = |(_, slot): &TableSlot| before.shard_of(*slot) != now.shard_of(*slot);
        for session in self.all.values() {
            let state = session.state.borrow();
            if state.slots.iter().any(|at| is_lost(at) || has_moved(at)) || state.is_whole && loses_any() {
                drop(state);
                session.abandon();
                session.losses.send(());
            }
        }
    }

    /// Whether a session has latches on slots that are paused or lost.
    pub fn use_forbidden_slots(&self, map: &SlotMap) -> bool {
        self.all.values().map(|session| session.state.borrow()).any(|state| {
            let is_forbidden = state.slots.iter().any(|(table, slot)| !map.may_write(*table, *slot));
            state.is_latching
                && (is_forbidden || state.is_whole && (state.is_abandoned || map.pause().is_some()))
        })
    }

    pub fn may_write(&self) -> bool {
        self.all.values().any(|session| session.state.borrow().write.is_some())
    }

    pub fn check(&self, map: &SlotMap) {
        for (id, session) in &self.all {
            let state = session.state.borrow();
            invariant!(
                state.is_latching || state.held.is_empty() && state.write.is_none(),
                "no slot can move while session {id:x} has latches or may write"
            );
            let is_served = || state.slots.iter().all(|(table, slot)| map.role(*table, *slot).is_primary());
            invariant!(
                state.is_abandoned || matches!(session.coordinator, Coordinator::Gone) || is_served(),
                "session {id:x} is abandoned when its node loses one of its slots"
            );
            invariant!(
                state.phase == Phase::Running || state.writes_since_ms.is_some(),
                "commands do not wait for ever for the keys of session {id:x}"
            );
            if let Coordinator::There(stream) = &session.coordinator {
                invariant!(
                    session.requests.is_closed()
                        || stream.borrow().conn.is_some_and(|conn| self.streams.contains_key(&conn)),
                    "session {id:x} ends with the link of its coordinator"
                );
            }
        }
    }
}
