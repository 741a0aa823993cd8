//! Prints the records of a running node as it writes them.
//!
//! Uses the state machine of a replica, with lines of output in place of shards: a record counts as applied when its
//! line has been flushed, and as durable when the state file covers it. Must not know the format of lines.

use super::line::{self, Shown};
use super::link::{Link, identity};
use super::output::Output;
use super::state::{self, Selection};
use super::values::Values;
use super::{Options, is_broken_pipe};
use crate::failure::failed_with;
use crate::tools::migrate::export::is_sharded;
use crate::tools::operator::stop_on_signal;
use dial::access::Server;
use dial::client::Failure;
use dial::refusal::Refusal;
use haypile_base::limits::REPLICA_TICK;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_engine::scheduler::messages::{ShardBatch, SlotPosition};
use haypile_replication::protocol::handshake::{CaptureMode, Subscriber};
use haypile_replication::protocol::position::SlotName;
use haypile_replication::protocol::replica::{Action, Event, Replica, Settings};
use haypile_replication::protocol::status;
use haypile_replication::protocol::wire::Message;
use haypile_storage::binlog::Lsn;
use haypile_storage::store::Entry;
use rustc_hash::FxHashSet;
use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The connection ends when the node has been silent for so long, milliseconds.
const TIMEOUT_MS: u64 = 60_000;
/// Longest time between two writes of the state file, while records are printed.
const STATE_AGE: Duration = Duration::from_secs(1);
/// Writing the state file may take at most this fraction of the time.
const STATE_SHARE: u32 = 10;
/// The state machine sees a single shard that has all slots.
const OWN_SHARD: ShardId = ShardId(0);

/// Why the program ends.
enum End {
    /// By a signal, or because the output was closed.
    Stopped,
    Failed(String),
    /// The options are wrong, or the node refuses them.
    Misused(String),
    /// The node's log no longer holds all records that follow the printed ones.
    Gap(String),
}

/// Captures the records of this node.
pub fn run(address: &Server, options: &Options) -> ExitCode {
    let (code, why) = match Capture::new(address, options).and_then(|mut capture| capture.run()) {
        Ok(()) | Err(End::Stopped) => return ExitCode::SUCCESS,
        Err(End::Failed(why)) => (1, why),
        Err(End::Misused(why)) => (2, why),
        Err(End::Gap(why)) => (3, why),
    };
    failed_with(code, why)
}

struct Capture<'o> {
    address: &'o Server,
    options: &'o Options,
    chosen: Selection,
    machine: Replica,
    link: Option<Link>,
    out: Output,
    stop: Arc<AtomicBool>,
    started: Instant,
    /// The positions to resume from, until the state machine has them.
    resume: Option<Vec<SlotPosition>>,
    /// LSNs in place of those of a log: number of the last printed record, and of the last one that the state
    /// file covers.
    printed: Lsn,
    saved: Lsn,
    /// Printed records that may not be flushed yet.
    unflushed: Vec<(ShardId, Lsn)>,
    /// The state file does not cover all printed records.
    is_stale: bool,
    save_at: Instant,
    /// Slots whose copies have begun on this connection.
    copying: FxHashSet<SlotName>,
    /// Time of the record that is being processed.
    time_ms: u64,
    /// The first position is known for every slot. With `--from now` that takes until all streams have begun.
    begun: bool,
    is_up: bool,
    complaint: Option<String>,
    values: Values,
}

impl<'o> Capture<'o> {
    fn new(address: &'o Server, options: &'o Options) -> Result<Capture<'o>, End> {
        let chosen = Selection { table: options.table, slot: options.slot };
        let resume = resume(options, chosen)?;
        let settings = Settings {
            own: identity(),
            slots: slots(chosen)?,
            timeout_ms: TIMEOUT_MS,
            seed: fastrand::u64(..),
        };
        let stop = Arc::new(AtomicBool::new(false));
        stop_on_signal(&stop).map_err(End::Failed)?;
        Ok(Capture {
            address,
            options,
            chosen,
            machine: Replica::new(settings),
            link: None,
            out: Output::open().map_err(output_failed)?,
            stop,
            started: Instant::now(),
            begun: resume.is_some() || options.from.as_deref() != Some("now"),
            resume,
            printed: Lsn::ZERO,
            saved: Lsn::ZERO,
            unflushed: Vec::new(),
            is_stale: false,
            save_at: Instant::now(),
            copying: FxHashSet::default(),
            time_ms: 0,
            is_up: false,
            complaint: None,
            values: Values::default(),
        })
    }

    fn run(&mut self) -> Result<(), End> {
        self.handle(Event::Start)?;
        while !self.stop.load(Ordering::Acquire) {
            self.receive()?;
            let now_ms = self.started.elapsed().as_millis() as u64;
            self.handle(Event::Tick { now_ms })?;
            self.flush_and_acknowledge()?;
            self.report_link();
        }
        self.out.flush().map_err(output_failed)?;
        self.save()
    }

    fn receive(&mut self) -> Result<(), End> {
        let Some(link) = &mut self.link else {
            sleep(REPLICA_TICK);
            return Ok(());
        };
        match link.receive() {
            Ok(false) => return Ok(()),
            Ok(true) => self.handle(Event::Heard)?,
            Err(error) => return self.lost(error.to_string()),
        }
        while let Some(link) = &mut self.link {
            match link.next_message() {
                Ok(Some(message)) => self.received(message)?,
                Ok(None) => break,
                Err(error) => return self.lost(error.to_string()),
            }
        }
        Ok(())
    }

    fn lost(&mut self, why: String) -> Result<(), End> {
        self.link = None;
        self.handle(Event::Lost { why })
    }

    fn received(&mut self, message: Message) -> Result<(), End> {
        match &message {
            Message::Refused { why } => return Err(End::Misused(format!("{} refuses: {why}", self.address))),
            Message::Forget { slots } if !self.options.snapshot => {
                let slots: Vec<SlotName> = slots.iter().map(|(slot, _)| *slot).collect();
                return Err(self.gap(&slots));
            }
            Message::CopyBegin { slots, .. } if self.copies() == CaptureMode::Positions => {
                let slots: Vec<SlotName> = slots.iter().map(|at| (at.table, at.slot)).collect();
                return Err(self.gap(&slots));
            }
            Message::Record(record) => self.time_ms = record.time_ms,
            _ => {}
        }
        self.handle(Event::Received(message))
    }

    fn gap(&self, slots: &[SlotName]) -> End {
        let which = match slots {
            [] => String::new(),
            [(table, slot), ..] => format!(", of table {} slot {} first", table.0, slot.0),
        };
        End::Gap(format!(
            "the log of {} no longer holds all missing records of {} slots{which}. --snapshot prints what they \
             hold instead; without a state, --from now leaves out what was before",
            self.address,
            slots.len()
        ))
    }

    /// What to request for slots that have records which the log no longer holds.
    fn copies(&self) -> CaptureMode {
        match (self.begun, self.options.snapshot) {
            (false, _) => CaptureMode::PositionsOfAll,
            (true, true) => CaptureMode::Rows,
            (true, false) => CaptureMode::Positions,
        }
    }

    fn handle(&mut self, event: Event) -> Result<(), End> {
        let mut events = VecDeque::from([event]);
        let mut actions = Vec::new();
        while let Some(event) = events.pop_front() {
            self.machine.handle(event, &mut actions);
            for action in actions.drain(..) {
                self.perform(action, &mut events)?;
            }
        }
        Ok(())
    }

    fn perform(&mut self, action: Action, events: &mut VecDeque<Event>) -> Result<(), End> {
        match action {
            Action::AskPositions => {
                self.copying.clear();
                self.unflushed.clear();
                let known = self.resume.take();
                let positions = known.unwrap_or_else(|| self.machine.positions().collect());
                events.push_back(Event::Positions { positions, ends: vec![(OWN_SHARD, self.printed)] });
            }
            // The records have been printed, so they are not lost.
            Action::KeepDropped { .. } => events.push_back(Event::Kept { rewinds: Vec::new() }),
            Action::Connect => events.push_back(self.connect()?),
            Action::Send(message) => {
                if let Some(link) = &mut self.link {
                    link.queue(&message);
                }
            }
            Action::Apply { portion: batch, .. } => self.print_record(batch)?,
            Action::Copy { shard, table, slot, entries } => {
                self.print_rows((table, slot), &entries)?;
                events.push_back(Event::Copied { shard });
            }
            Action::Adopt { shard, slots } => {
                self.print_adopted(&slots)?;
                events.push_back(Event::Adopted { shard, own: self.printed });
            }
            Action::Rewind { .. } => unreachable!("it has asked for no keys"),
            Action::ApplyRun { .. } => {
                self.link = None;
                events.push_back(Event::Lost {
                    why: "the server sends runs, which a capture does not ask for".into(),
                });
            }
            Action::Disconnect => self.link = None,
        }
        Ok(())
    }

    fn connect(&mut self) -> Result<Event, End> {
        let peer = Subscriber::Capture(self.copies());
        // A capture that takes copies gets one instead of a patch, whose base it may not have seen.
        match Link::connect_with(self.address, peer, if self.options.snapshot { &[] } else { &["patches"] }) {
            Ok(link) => {
                self.link = Some(link);
                Ok(Event::Connected)
            }
            Err(Failure::Lost(error)) => Ok(Event::Lost { why: error.to_string() }),
            Err(Failure::Refused(why)) if Refusal::of(&why).is_transient() => Ok(Event::Lost { why }),
            Err(Failure::Refused(answer)) => {
                Err(End::Failed(format!("{} refuses the capture: {answer}", self.address)))
            }
        }
    }

    fn print_record(&mut self, batch: ShardBatch) -> Result<(), End> {
        let ShardBatch { stream, lsn, touches, body, .. } = batch;
        let lsn = Lsn(lsn);
        let failed = |error| End::Failed(format!("record {} of shard {}: {error}", lsn.0, stream.0));
        let body =
            if self.options.snapshot { body } else { self.values.expand(&touches, body).map_err(failed)? };
        let shown = Shown { shard: stream, lsn, time_ms: self.time_ms, touches: &touches, body, frame: None };
        let line = line::record(&shown, self.value_bytes()).map_err(failed)?;
        if line::has_patches(&line) {
            return Err(End::Gap(format!(
                "record {} of shard {} of {} has only a patch of a value that this capture has not seen. --snapshot \
                 prints what its slot holds instead. With binlog_patches = no, a node logs whole values",
                lsn.0, stream.0, self.address
            )));
        }
        self.out.line(&line).map_err(output_failed)?;
        self.note_printed();
        self.unflushed.push((stream, lsn));
        Ok(())
    }

    fn print_rows(&mut self, slot: SlotName, entries: &[Entry]) -> Result<(), End> {
        self.print_begin(slot)?;
        for entry in entries {
            let lines = line::copy_lines(slot, entry, self.value_bytes());
            let lines = lines.map_err(|why| End::Failed(format!("an entry of {}: {why}", self.address)))?;
            lines.iter().try_for_each(|line| self.out.line(line)).map_err(output_failed)?;
        }
        Ok(())
    }

    fn print_begin(&mut self, slot: SlotName) -> Result<(), End> {
        let is_new = self.copying.insert(slot);
        if is_new { self.out.line(&line::copy_begin(slot)).map_err(output_failed) } else { Ok(()) }
    }

    /// Processes copied slots. If their rows were not requested, only the positions are known.
    fn print_adopted(&mut self, slots: &[SlotPosition]) -> Result<(), End> {
        if self.copies() == CaptureMode::Rows {
            for at in slots {
                self.print_begin((at.table, at.slot))?;
                self.out.line(&line::copy_end(at)).map_err(output_failed)?;
            }
        }
        self.note_printed();
        Ok(())
    }

    fn note_printed(&mut self) {
        self.printed = self.printed.next();
        self.is_stale = true;
    }

    fn value_bytes(&self) -> usize {
        self.options.value_bytes.unwrap_or(usize::MAX)
    }

    /// Flushes the output, and then acknowledges the printed records.
    fn flush_and_acknowledge(&mut self) -> Result<(), End> {
        self.out.flush().map_err(output_failed)?;
        let own = self.printed;
        for (stream, lsn) in std::mem::take(&mut self.unflushed) {
            self.handle(Event::Applied { shard: OWN_SHARD, stream, lsn, own })?;
        }
        if self.machine.link() == status::Link::Connected && !self.begun {
            (self.begun, self.is_stale, self.save_at) = (true, true, Instant::now());
        }
        if self.begun && self.is_stale && Instant::now() >= self.save_at {
            self.save()?;
        }
        self.handle(Event::Durable { shard: OWN_SHARD, own: self.saved })?;
        self.handle(Event::Idle)?;
        match self.link.as_mut().map(Link::send) {
            Some(Err(error)) => self.lost(error.to_string()),
            _ => Ok(()),
        }
    }

    /// Writes the state file, after syncing the output. Not before all slots have a first position: slots
    /// that are missing in the file would be printed from their first record on.
    fn save(&mut self) -> Result<(), End> {
        if let Some(path) = &self.options.state
            && self.begun
        {
            let before = Instant::now();
            self.out.sync().map_err(output_failed)?;
            state::save(path, self.chosen, self.machine.positions())
                .map_err(|error| End::Failed(format!("{}: {error}", path.display())))?;
            self.save_at = Instant::now() + STATE_AGE.max(before.elapsed() * STATE_SHARE);
        }
        (self.saved, self.is_stale) = (self.printed, false);
        Ok(())
    }

    /// Reports changes of the link on standard error.
    fn report_link(&mut self) {
        let is_up = self.machine.link() == status::Link::Connected;
        if is_up && !self.is_up {
            if is_sharded(self.address) {
                eprintln!(
                    "haypile: only the slots that this node has are captured, and other nodes may have others"
                );
            }
            eprintln!("haypile: following {}", self.address);
        }
        let why = self.machine.last_error();
        if !is_up && (self.is_up || why != self.complaint.as_deref()) {
            if let Some(why) = why {
                eprintln!("haypile: {}: {why}; it will be tried again", self.address);
            }
            self.complaint = why.map(str::to_owned);
        }
        self.is_up = is_up;
    }
}

/// The positions to resume from. None: start at a beginning.
fn resume(options: &Options, chosen: Selection) -> Result<Option<Vec<SlotPosition>>, End> {
    if let Some(path) = &options.state
        && let Some(known) = state::load(path, chosen).map_err(End::Misused)?
    {
        return Ok(Some(known));
    }
    match options.from.as_deref() {
        None | Some("start" | "now") => Ok(None),
        Some(file) => match state::load(Path::new(file), chosen).map_err(End::Misused)? {
            Some(known) => Ok(Some(known)),
            None => Err(End::Misused(format!("--from: there is no file {file}"))),
        },
    }
}

/// The slots that are captured. None: all.
fn slots(chosen: Selection) -> Result<Option<TableSlots>, End> {
    let Selection { table, slot } = chosen;
    let slots = match (table, slot) {
        (None, None) => return Ok(None),
        (None, Some(_)) => return Err(End::Misused("--slot needs --table".into())),
        (Some(_), None) => set::all(u16::MAX),
        (Some(_), Some(slot)) => [Slot(slot)].into(),
    };
    Ok(table.map(|table| TableSlots::from([(TableId(table), slots)])))
}

fn output_failed(error: io::Error) -> End {
    if is_broken_pipe(&error) { End::Stopped } else { End::Failed(format!("standard output: {error}")) }
}
