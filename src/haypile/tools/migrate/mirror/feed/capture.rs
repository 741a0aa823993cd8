//! Reads the records that a node of haypile writes from now on, with the state machine of a replica that stores nothing.

use super::{Pass, Position, Write};
use crate::tools::capture::link::{Link, identity};
use dial::access::Server;
use haypile_base::slot::ShardId;
use haypile_base::slot::set::TableSlots;
use haypile_replication::protocol::handshake::{CaptureMode, Subscriber, TEMPORARY};
use haypile_replication::protocol::replica::{Action, Event, Replica, Settings};
use haypile_replication::protocol::status;
use haypile_storage::binlog::Lsn;
use std::collections::VecDeque;
use std::time::Instant;

const TIMEOUT_MS: u64 = 30_000;
/// The state machine sees a single shard that has all slots.
const SHARD: ShardId = ShardId(0);

pub fn follow(server: &Server, slots: TableSlots, pass: Pass<'_>) -> Result<(), String> {
    let mut capture = Capture::open(server, slots)?;
    while pass(std::mem::take(&mut capture.writes), capture.position()) {
        capture.receive()?;
    }
    Ok(())
}

/// The ends of the node's logs, which is where a new capture begins.
pub fn position(server: &Server, slots: TableSlots) -> Result<Position, String> {
    Ok(Capture::open(server, slots)?.position())
}

struct Capture {
    link: Link,
    machine: Replica,
    opened: Instant,
    has_begun: bool,
    /// Counts the records, in place of a log.
    own: Lsn,
    writes: Vec<Write>,
}

impl Capture {
    /// Returns when the streams of all shards have begun.
    fn open(server: &Server, slots: TableSlots) -> Result<Capture, String> {
        let link = Link::connect_with(
            server,
            Subscriber::Capture(CaptureMode::PositionsOfAll),
            &["patches", TEMPORARY],
        )
        .map_err(|why| why.to_string())?;
        let own = identity();
        let machine = Replica::new(Settings { own, slots: Some(slots), timeout_ms: TIMEOUT_MS, seed: 0 });
        let mut capture = Capture {
            link,
            machine,
            opened: Instant::now(),
            has_begun: false,
            own: Lsn::ZERO,
            writes: Vec::new(),
        };
        capture.handle(Event::Start)?;
        while capture.machine.link() != status::Link::Connected {
            if capture.opened.elapsed().as_millis() > u128::from(TIMEOUT_MS) {
                return Err("it does not begin to send its records".into());
            }
            capture.receive()?;
        }
        if capture.machine.missing().values().any(|slots| !slots.is_empty()) {
            return Err("it does not serve all its slots yet".into());
        }
        // The comparison that follows the beginning of a link covers these.
        capture.writes.clear();
        capture.has_begun = true;
        Ok(capture)
    }

    fn position(&self) -> Position {
        self.machine.received_upto().iter().map(|lsn| lsn.0).collect()
    }

    fn receive(&mut self) -> Result<(), String> {
        self.link.send().map_err(|why| why.to_string())?;
        if self.link.receive().map_err(|why| why.to_string())? {
            self.handle(Event::Heard)?;
        }
        while let Some(message) = self.link.next_message().map_err(|why| why.to_string())? {
            self.handle(Event::Received(message))?;
        }
        self.handle(Event::Tick { now_ms: self.opened.elapsed().as_millis() as u64 })?;
        self.handle(Event::Durable { shard: SHARD, own: self.own })?;
        self.handle(Event::Idle)
    }

    fn handle(&mut self, event: Event) -> Result<(), String> {
        let (mut events, mut actions) = (VecDeque::from([event]), Vec::new());
        while let Some(event) = events.pop_front() {
            self.machine.handle(event, &mut actions);
            for action in actions.drain(..) {
                events.extend(self.perform(action)?);
            }
        }
        Ok(())
    }

    fn perform(&mut self, action: Action) -> Result<Option<Event>, String> {
        Ok(Some(match action {
            Action::AskPositions => Event::Positions { positions: Vec::new(), ends: vec![(SHARD, self.own)] },
            Action::Connect => Event::Connected,
            Action::Send(message) => {
                self.link.queue(&message);
                return Ok(None);
            }
            Action::Apply { shard, portion } => {
                self.own = self.own.next();
                self.writes.push(Write::Record(portion.body));
                Event::Applied { shard, stream: portion.stream, lsn: Lsn(portion.lsn), own: self.own }
            }
            Action::Adopt { shard, .. } if !self.has_begun => {
                self.own = self.own.next();
                Event::Adopted { shard, own: self.own }
            }
            Action::Adopt { .. }
            | Action::ApplyRun { .. }
            | Action::Copy { .. }
            | Action::Rewind { .. }
            | Action::KeepDropped { .. }
            | Action::Disconnect => {
                return Err(self.machine.last_error().unwrap_or("records are missing").to_owned());
            }
        }))
    }
}
