//! What a coordinator asks of a participant, and what that answers. Between nodes they travel as `wire.rs` encodes
//! them, so the numbers and fields below are part of the protocol between versions.

use super::wire::{Trailing, Wire, wire_enum, wire_struct};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::keyevent::Publication;
use haypile_base::limits::distributed::{ATTEMPT_MS, BYTES_MAX, KEYS_MAX};
use haypile_base::slot::{Slot, TableId};
use haypile_commands::command::flag;
use haypile_commands::program;
use haypile_commands::program::block::Mark;
use haypile_engine::scheduler::messages::OwnedCall;
use haypile_storage::store::effects::Origin;
use haypile_storage::store::row::{Kind, Row, Version};
use haypile_storage::store::tx::{Effect, LastChange};

pub(crate) type Key = (TableId, Bytes);
pub(crate) type TableSlot = (TableId, Slot);

/// A session has one request under way at a time. Only `Finish` may follow before its response.
#[derive(Debug, PartialEq)]
pub(crate) enum Request {
    /// Latches keys in addition to those that the session has, or with `is_whole` all keys of the node. Answered by
    /// `Rows`.
    Latch { keys: Vec<Key>, is_whole: bool, exclusive: bool, mode: Mode },
    /// Answered by `Elements`.
    Element { key: Key, version: Version, sub: Bytes },
    /// At most `count` elements between two subs. Answered by `Elements`.
    Range { key: Key, version: Version, from: Bytes, to: Bytes, backward: bool, count: u64 },
    /// The keys of this slot and of some of the next. Answered by `Names`, which may lack those without the prefix.
    Names { from: TableSlot, prefix: Trailing<Bytes> },
    /// The estimated number of keys in the node's slots of a table. Answered by `Count`.
    Count { table: TableId },
    /// Logs a prepare record in each slot of the work, and waits for their copies.
    Prepare { home: TableSlot, work: Work },
    /// Applies the work, and waits for its copies. With `prepared`, the slots that have prepare records, it lies in the
    /// home slot, and the decision is logged with it. Without, nothing else is written, and the session ends.
    Commit { work: Work, prepared: Vec<TableSlot> },
    /// Applies or discards what is prepared, and ends the session.
    Finish { commits: bool },
    /// Confirms that the session has held its latches until now, and ends it. With `awaits_copies`, no failure can undo
    /// what it has read.
    Release { awaits_copies: bool },
    /// Whether a transaction has committed. If not, it never will. Answered by `Outcome`.
    Outcome { id: u64, home: TableSlot },
    /// Joins the queues of the clients that are blocked on these keys.
    Block { keys: Vec<Key>, kind: Kind, group: Option<Bytes> },
    /// The blocked command has found nothing since the last response. Answered when a key may have something for it.
    Sleep,
    /// Notes the changes of keys for as long as the session lasts. Answered by `Marks`.
    Watch { keys: Vec<Key> },
    /// Logs elements of a key that no row refers to yet. The session may go on reading.
    Unprepared { key: Key, work: Work, awaits_copies: bool },
    /// The coordinator has nothing more to say. Not answered.
    End,
}

impl Request {
    /// No coordinator sends this. A session that has prepared must hold exclusive latches, and only effects prove that.
    pub(crate) fn prepares_nothing(&self) -> bool {
        matches!(self, Request::Prepare { work, .. } if work.effects.is_empty())
    }
}

wire_enum!(Request:
    1 Latch { keys, is_whole, exclusive, mode },
    2 Element { key, version, sub },
    3 Range { key, version, from, to, backward, count },
    4 Names { from, prefix },
    5 Count { table },
    6 Prepare { home, work },
    7 Commit { work, prepared },
    8 Finish { commits },
    9 Release { awaits_copies },
    10 Outcome { id, home },
    11 Block { keys, kind, group },
    12 Sleep {},
    13 Watch { keys },
    14 End {},
    15 Unprepared { key, work, awaits_copies },
);

/// What a request for latches does if they are taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// The request fails with `Failure::Busy`, also if clients that are blocked on the keys are being served.
    Try,
    /// The request waits until the latches are free and blocked clients have been served, and then keeps no latch.
    Yield,
    /// The request waits for the latches, but not for blocked clients, which may need others that the transaction has.
    Wait,
}

wire_enum!(Mode: 1 Try {}, 2 Yield {}, 3 Wait {},);

/// What a transaction does on one node.
#[derive(Debug, PartialEq)]
pub(crate) struct Work {
    pub origin: Origin,
    pub effects: Vec<Effect>,
    pub refused: Refused,
    /// The keyspace events of the effects. The keys' primary publishes them, so that they stay in order with the events
    /// of other commands on those keys.
    pub events: Vec<Publication>,
}

impl Work {
    /// That of a command, still without effects.
    pub fn of(call: &OwnedCall) -> Work {
        let refused = match call.command.spec.has(flag::DENYOOM) {
            true if program::may_run_again(&call.call().args, call.command) => Refused::WhenFarOver,
            true => Refused::WhenFull,
            false => Refused::Never,
        };
        Work { origin: call.command.origin(), effects: Vec::new(), refused, events: Vec::new() }
    }
}

wire_struct!(Work { origin, effects, refused, events });

/// When work that adds data is refused because of a bound on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refused {
    Never,
    WhenFull,
    /// For scripts, which Redis lets go on once they have written.
    WhenFarOver,
}

wire_enum!(Refused: 1 Never {}, 2 WhenFull {}, 3 WhenFarOver {},);

#[derive(Debug, PartialEq)]
pub(crate) enum Answer {
    Done,
    /// In the order of the request's keys.
    Rows {
        rows: Vec<Found>,
    },
    /// Subs and values. `is_end`: the range has no more.
    Elements {
        elements: Vec<(Bytes, Bytes)>,
        is_end: bool,
    },
    /// For each slot, its keys with their types and expiry times.
    Names {
        slots: Vec<(Slot, Vec<Name>)>,
    },
    Count {
        keys: u64,
    },
    Outcome {
        has_committed: bool,
    },
    Marks {
        marks: Vec<Mark>,
    },
}

pub(crate) type Name = (Bytes, (Kind, Option<u64>));

wire_enum!(Answer:
    1 Done {},
    2 Rows { rows },
    3 Elements { elements, is_end },
    4 Names { slots },
    5 Count { keys },
    6 Outcome { has_committed },
    7 Marks { marks },
);

/// A key that has been latched.
#[derive(Debug, PartialEq)]
pub(crate) struct Found {
    pub row: Option<Row>,
    /// The index that the next record of the key's slot will have.
    pub next_index: u64,
    pub last_change: Option<LastChange>,
}

wire_struct!(Found { row, next_index, last_change });

/// Why a request has failed. Except after `Lost`, it has written nothing that counts.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Failure {
    /// Another command has the latches.
    Busy,
    /// The node does not serve the slots now, or the session has ended.
    Unavailable,
    /// The node holds commands back, as for CLIENT PAUSE.
    Paused,
    /// It is unknown what has become of the request.
    Lost,
    /// Trying again would not help.
    Error { error: ClientError },
}

wire_enum!(Failure: 1 Busy {}, 2 Unavailable {}, 3 Paused {}, 4 Lost {}, 5 Error { error },);

pub(crate) type Response = Result<Answer, Failure>;

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Failure {
        Failure::Error { error }
    }
}

pub(crate) const GARBLED: ClientError = ClientError::fixed("ERR a node has sent what no node would");

pub(crate) fn too_large() -> ClientError {
    ClientError::new(format!(
        "ERR a transaction over several nodes can use {KEYS_MAX} keys, and read and write {} MiB: nothing was changed",
        BYTES_MAX >> 20
    ))
}

pub(crate) fn too_slow() -> ClientError {
    ClientError::new(format!(
        "ERR a transaction over several nodes must get its keys and end within {} seconds: nothing was changed",
        ATTEMPT_MS / 1000
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_storage::store::tx::Change;

    fn encoded(value: &impl Wire) -> Bytes {
        let mut out = Vec::new();
        value.put(&mut out);
        out.into()
    }

    fn commit() -> Request {
        let change = Change::Put(Row::string("v"));
        let effect =
            Effect { table: TableId(1), slot: Slot(300), name: "k".into(), change, existed: Some(true) };
        let events = vec![Publication { sharded: false, channel: "c".into(), payload: "p".into() }];
        let work = Work { origin: Origin::SCRIPT, effects: vec![effect], refused: Refused::WhenFull, events };
        Request::Commit { work, prepared: vec![(TableId(0), Slot(7))] }
    }

    #[test]
    fn messages_survive_encoding() {
        assert_eq!(Request::take(&mut encoded(&commit())), Some(commit()));
        let found = Found {
            row: Some(Row::string("v")),
            next_index: 1 << 40,
            last_change: Some(LastChange::default()),
        };
        for response in [Ok(Answer::Rows { rows: vec![found] }), Err(too_large().into())] {
            assert_eq!(Response::take(&mut encoded(&response)), Some(response));
        }
    }

    #[test]
    fn no_damaged_message_panics_or_takes_much_memory() {
        let (whole, mut random) = (encoded(&commit()), fastrand::Rng::with_seed(3));
        for end in 0..whole.len() {
            assert_eq!(Request::take(&mut whole.slice(..end)), None);
        }
        let mut refused = 0;
        for _ in 0..100_000 {
            let mut bytes = whole.to_vec();
            (0..3).for_each(|_| bytes[random.usize(..whole.len())] = random.u8(..));
            refused += usize::from(Request::take(&mut bytes.clone().into()).is_none());
            refused += usize::from(Response::take(&mut bytes.into()).is_none());
        }
        assert!(refused > 100_000, "{refused}");
    }

    #[test]
    fn a_prepare_needs_effects() {
        let prepare = |effects: usize| {
            let Request::Commit { mut work, .. } = commit() else { panic!("it is a commit") };
            work.effects.truncate(effects);
            Request::Prepare { home: (TableId(0), Slot(7)), work }
        };
        assert!(prepare(0).prepares_nothing() && !prepare(1).prepares_nothing());
    }
}
