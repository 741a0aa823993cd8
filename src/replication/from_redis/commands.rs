//! Reads the commands that a Redis primary sends to its replicas, and tracks the position in its stream.
//! Knows no socket.
//!
//! A position is an offset in bytes, which primary and replicas count alike. The commands of a transaction
//! are passed on when EXEC has arrived. Source: replication.c of Redis 7.0.

use super::BUFFER_KEEP_BYTES;
use super::failure::Failure;
use haypile_base::invariant;
use haypile_base::knobs;
use haypile_base::limits::REDIS_TRANSACTION_HELD_MAX_BYTES;
use haypile_base::resp::args::Args;
use haypile_base::resp::number::parse_i64;
use haypile_base::resp::parse::{ParseLimits, Parser};
use std::collections::VecDeque;

/// A position between two commands of the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamPosition {
    /// Bytes of the stream before it.
    pub offset: u64,
    /// The database that is selected there.
    pub db: u32,
}

/// What the stream requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamRequest {
    /// Run the command that `Commands::command` returns.
    Command,
    /// Report the applied offset to the primary, once it is at least `after`.
    Acknowledge { after: u64 },
}

/// A command of the primary.
#[derive(Clone, Copy, Debug)]
pub struct Command<'s> {
    /// The encoded command, as received.
    pub bytes: &'s [u8],
    /// In upper or lower case, as received.
    pub name: &'s str,
    pub db: u32,
    /// The position behind the command. None within a transaction, where the stream cannot be resumed.
    pub end: Option<StreamPosition>,
    /// The lowest offset between two commands or transactions at which the primary's data includes this
    /// command.
    pub done_at: u64,
    /// It is one of several that must run as one.
    pub transaction: Option<Transaction<'s>>,
}

/// The transaction that a command belongs to.
#[derive(Clone, Copy, Debug)]
pub struct Transaction<'s> {
    /// The databases of all its commands, each once.
    pub dbs: &'s [u32],
    /// This is its last command.
    pub is_last: bool,
}

/// Received bytes that are not parsed yet.
#[derive(Default)]
pub struct Input {
    bytes: Vec<u8>,
    at: usize,
}

impl Input {
    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes.drain(..std::mem::take(&mut self.at));
        if self.bytes.is_empty() {
            self.bytes.shrink_to(BUFFER_KEEP_BYTES);
        }
        self.bytes.extend_from_slice(bytes);
    }

    pub fn rest(&self) -> &[u8] {
        &self.bytes[self.at..]
    }

    pub fn pass(&mut self, count: usize) {
        self.at += count;
        debug_assert!(self.at <= self.bytes.len());
    }
}

/// A command that is held until its transaction is complete.
#[derive(Default)]
struct HeldCommand {
    bytes: Vec<u8>,
    name: String,
    db: u32,
}

#[derive(Clone, Copy)]
enum Meaning {
    Nothing,
    Select(u32),
    Multi,
    Exec,
    Acknowledge,
    Run,
}

/// Parser for a replication stream.
pub struct Commands {
    parser: Parser,
    limits: ParseLimits,
    /// Behind the last command that was parsed.
    read: StreamPosition,
    /// Behind the last command that was passed on, with everything before it.
    handed: StreamPosition,
    /// The commands of the transaction that is being received.
    transaction: Option<VecDeque<HeldCommand>>,
    held_bytes: usize,
    /// The first commands of a transaction were passed on before its end, because it is too long to be held.
    torn: bool,
    ready: VecDeque<HeldCommand>,
    /// The databases of the transaction that `now` belongs to. Empty if it is none that is passed on as a whole.
    dbs: Vec<u32>,
    /// The command that was passed on last. If its `bytes` are empty, they are at the beginning of the input.
    now: HeldCommand,
    now_bytes: usize,
    now_end: Option<StreamPosition>,
}

impl Commands {
    /// Starts at `position`. No argument may be longer than `value_max_bytes`.
    pub fn new(position: StreamPosition, value_max_bytes: u64) -> Commands {
        Commands {
            parser: Parser::new(),
            limits: ParseLimits { bulk_max_bytes: value_max_bytes, ..ParseLimits::default() },
            read: position,
            handed: position,
            transaction: None,
            held_bytes: 0,
            torn: false,
            ready: VecDeque::new(),
            dbs: Vec::new(),
            now: HeldCommand::default(),
            now_bytes: 0,
            now_end: None,
        }
    }

    /// The position before which every command has been passed on. None within a transaction that has been
    /// passed on in part.
    pub fn handed(&self) -> Option<StreamPosition> {
        (!self.torn && self.ready.is_empty()).then_some(self.handed)
    }

    /// The command that was requested last. `input` must be unchanged since then.
    pub fn command<'s>(&'s self, input: &'s Input) -> Command<'s> {
        let bytes = if self.now_bytes > 0 { &input.rest()[..self.now_bytes] } else { &self.now.bytes[..] };
        let is_last = self.ready.is_empty();
        let transaction = (!self.dbs.is_empty()).then_some(Transaction { dbs: &self.dbs, is_last });
        let done_at = self.read.offset;
        Command { bytes, name: &self.now.name, db: self.now.db, end: self.now_end, done_at, transaction }
    }

    /// The next request. None if more bytes are needed.
    ///
    /// # Errors
    /// The bytes are not a valid command, or an argument is too long.
    pub fn advance(&mut self, input: &mut Input) -> Result<Option<StreamRequest>, Failure> {
        loop {
            if knobs::are_on() {
                self.check();
            }
            input.pass(std::mem::take(&mut self.now_bytes));
            if let Some(kept) = self.ready.pop_front() {
                self.now = kept;
                let whole = self.ready.is_empty() && !self.torn && self.transaction.is_none();
                self.now_end = whole.then(|| self.hand());
                return Ok(Some(StreamRequest::Command));
            }
            self.dbs.clear();
            let parsed = self.parser.parse(input.rest(), &self.limits);
            let Some(size) = parsed.map_err(|error| Failure::Stream(error.to_string()))? else {
                return Ok(None);
            };
            let args = self.parser.args(input.rest());
            let meaning = meaning(&args)?;
            self.now = match &meaning {
                Meaning::Run => HeldCommand {
                    bytes: Vec::new(),
                    name: String::from_utf8_lossy(args.get(0)).into_owned(),
                    db: self.read.db,
                },
                _ => HeldCommand::default(),
            };
            self.parser.advance();
            let before = self.read.offset;
            self.read.offset += size as u64;
            if let Some(asked) = self.process(meaning, before, size, input) {
                return Ok(Some(asked));
            }
        }
    }

    /// Processes a command that was parsed from the first `size` bytes of the input.
    fn process(
        &mut self,
        meaning: Meaning,
        before: u64,
        size: usize,
        input: &mut Input,
    ) -> Option<StreamRequest> {
        match (meaning, &mut self.transaction) {
            (Meaning::Run, Some(held)) if !self.torn => {
                let kept = std::mem::take(&mut self.now);
                held.push_back(HeldCommand { bytes: input.rest()[..size].to_vec(), ..kept });
                self.held_bytes += size;
                if self.held_bytes > REDIS_TRANSACTION_HELD_MAX_BYTES {
                    self.torn = true;
                    self.ready = std::mem::take(held);
                }
            }
            (Meaning::Run, transaction) => {
                let whole = transaction.is_none();
                self.now_bytes = size;
                self.now_end = whole.then(|| self.hand());
                return Some(StreamRequest::Command);
            }
            (Meaning::Multi, transaction) => *transaction = Some(VecDeque::new()),
            (Meaning::Exec, transaction) => {
                self.ready = transaction.take().unwrap_or_default();
                if self.ready.len() > 1 {
                    self.dbs.extend(self.ready.iter().map(|kept| kept.db));
                    self.dbs.sort_unstable();
                    self.dbs.dedup();
                }
                (self.held_bytes, self.torn) = (0, false);
            }
            (Meaning::Select(db), _) => self.read.db = db,
            (Meaning::Nothing | Meaning::Acknowledge, _) => {}
        }
        input.pass(size);
        if self.transaction.is_none() && self.ready.is_empty() {
            self.hand();
        }
        matches!(meaning, Meaning::Acknowledge).then_some(StreamRequest::Acknowledge { after: before })
    }

    fn check(&self) {
        let (handed, read) = (self.handed, self.read);
        match self.transaction.is_none() && self.ready.is_empty() {
            true => invariant!(handed == read, "all up to {read:?} is passed on, not only {handed:?}"),
            false => {
                invariant!(handed.offset < read.offset, "{read:?} is within a transaction, and not passed on")
            }
        }
        invariant!(
            self.transaction.is_some() || !self.torn && self.held_bytes == 0,
            "EXEC leaves nothing to the next transaction"
        );
        invariant!(
            self.dbs.is_empty() || self.dbs.contains(&self.now.db) || self.now.bytes.is_empty(),
            "a transaction names the databases of all its commands"
        );
    }

    fn hand(&mut self) -> StreamPosition {
        self.handed = self.read;
        self.handed
    }
}

fn meaning(args: &Args<'_>) -> Result<Meaning, Failure> {
    if args.len() == 0 || args.is(0, "ping") {
        return Ok(Meaning::Nothing);
    }
    Ok(match args.len() {
        1 if args.is(0, "multi") => Meaning::Multi,
        1 if args.is(0, "exec") => Meaning::Exec,
        2 if args.is(0, "select") => {
            let db = parse_i64(args.get(1)).and_then(|db| u32::try_from(db).ok());
            Meaning::Select(db.ok_or_else(|| Failure::Stream("SELECT names no database".into()))?)
        }
        3 if args.is(0, "replconf") && args.is(1, "getack") => Meaning::Acknowledge,
        _ if args.is(0, "replconf") => Meaning::Nothing,
        _ => Meaning::Run,
    })
}
