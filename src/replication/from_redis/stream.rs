//! The replica's side of Redis's replication protocol, as a state machine: bytes in, events and bytes out.
//! Knows no socket and no clock; the caller reports every second that passes.
//!
//! After the handshake, PSYNC asks for the stream from the last known position. The primary either resumes it
//! there, or sends a full copy as an RDB file, followed by the stream. Source: replication.c of Redis 7.0.

use super::Resume;
use super::commands::{Command, Commands, Input, StreamPosition, StreamRequest};
use super::rdb::{self, Key, Tokenizer, readable};
use super::unsupported::Unsupported;
use dial::refusal::Refusal;
use haypile_base::limits::REDIS_LINE_MAX_BYTES;
use haypile_base::resp::encode;
use haypile_base::resp::number::parse_i64;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

pub use super::failure::Failure;

/// Length of the delimiter that ends an RDB file of unknown length.
pub const MARK_BYTES: usize = 40;

/// How this node introduces itself to the primary.
#[derive(Clone, Debug, Default)]
pub struct Login {
    pub user: Option<String>,
    pub password: Option<String>,
    /// The host that the primary shows for this replica; empty: where it connects from.
    pub announced_ip: String,
    /// The port that the primary shows for this replica.
    pub listening_port: u16,
    /// Longest accepted value, in bytes of the RDB file, and longest argument of a command.
    pub value_max_bytes: u64,
    /// The connection ends after so many seconds without a byte from the primary. May change meanwhile.
    pub silence_max_s: Arc<AtomicU32>,
}

/// Output of the state machine, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A full copy begins. The existing data must be discarded.
    Copy,
    /// A key of the copy. `Machine::key` returns it.
    Key,
    /// A function library in the copy. `Machine::function` returns its code.
    Function,
    /// Something in the copy is left out. `Machine::skipped` returns what.
    Skipped,
    /// The command stream begins, or is resumed.
    Stream { resumed: bool },
    /// A command of the stream. `Machine::command` returns it.
    Command,
    /// The primary asks for the applied offset, once it is at least `after`.
    Acknowledge { after: u64 },
}

enum State {
    Greeting(Greeting),
    /// The primary is making the copy, and then announces its length.
    Announcement,
    Copy {
        rdb: Box<Tokenizer>,
        end: End,
    },
    Mark([u8; MARK_BYTES]),
    /// The `Stream` event is due.
    Begins {
        resumed: bool,
    },
    Stream(Box<Commands>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Greeting {
    Ping,
    Auth,
    Port,
    Address,
    Capabilities,
    Psync,
}

/// How the end of the copy is recognised.
#[derive(Clone, Copy)]
enum End {
    /// By its length: so many bytes are still to come.
    Left(u64),
    Mark([u8; MARK_BYTES]),
}

/// One connection to a primary.
pub struct Machine {
    login: Login,
    resume: Option<Resume>,
    state: State,
    input: Input,
    replid: String,
    position: StreamPosition,
    silent_s: u32,
    failed: bool,
    skips: bool,
    /// The version of Valkey that this replica claims to be.
    version: &'static str,
    skipped: Option<Unsupported>,
}

impl Machine {
    /// For a new connection. Here and below, bytes to be sent are appended to `out`. `resume`: ask the
    /// primary to continue there.
    pub fn new(login: Login, resume: Option<Resume>, out: &mut Vec<u8>) -> Machine {
        send(&[b"PING"], out);
        Machine {
            login,
            resume,
            state: State::Greeting(Greeting::Ping),
            input: Input::default(),
            replid: String::new(),
            position: StreamPosition { offset: 0, db: 0 },
            silent_s: 0,
            failed: false,
            skips: false,
            version: "9.0.0",
            skipped: None,
        }
    }

    /// Leaves out of the copy what haypile does not support, instead of failing.
    pub fn skip_unsupported(&mut self) {
        self.skips = true;
    }

    /// Claims to be another version of Valkey. Must be called before any bytes are received.
    pub fn claim_version(&mut self, version: &'static str) {
        self.version = version;
    }

    /// What the last `Skipped` event was about.
    pub fn skipped(&self) -> &Unsupported {
        self.skipped.as_ref().expect("something was skipped")
    }

    /// When that expires, if it is a key.
    pub fn skipped_expire_ms(&self) -> Option<u64> {
        let State::Copy { rdb, .. } = &self.state else { return None };
        rdb.skipped_expire_ms()
    }

    /// Adds received bytes. The caller must then call `advance` until it needs more.
    pub fn received(&mut self, bytes: &[u8]) {
        self.silent_s = 0;
        let State::Copy { rdb, end } = &mut self.state else { return self.input.push(bytes) };
        let of_copy = match end {
            End::Left(left) => {
                let count = (bytes.len() as u64).min(*left);
                *left -= count;
                count as usize
            }
            End::Mark(_) => bytes.len(),
        };
        rdb.feed(&bytes[..of_copy]);
        self.input.push(&bytes[of_copy..]);
    }

    /// The next event. None if more bytes are needed. After a failure nothing more is read: what follows a
    /// command that was refused half-way could be taken for commands.
    pub fn advance(&mut self, out: &mut Vec<u8>) -> Result<Option<Event>, Failure> {
        if self.failed {
            return Err(Failure::Stream("it cannot be read any further".into()));
        }
        let event = self.next_event(out);
        self.failed = event.is_err();
        event
    }

    /// Whether `advance` has failed.
    pub fn has_failed(&self) -> bool {
        self.failed
    }

    fn next_event(&mut self, out: &mut Vec<u8>) -> Result<Option<Event>, Failure> {
        loop {
            match &mut self.state {
                State::Greeting(greeting) => {
                    let greeting = *greeting;
                    let Some(line) = self.line()? else { return Ok(None) };
                    self.greeted(greeting, &line, out)?;
                }
                State::Announcement => {
                    let Some(line) = self.line()? else { return Ok(None) };
                    self.announced(&line)?;
                }
                State::Copy { rdb, end } => match rdb.advance()? {
                    Some(rdb::Event::Begin { .. }) => return Ok(Some(Event::Copy)),
                    Some(rdb::Event::Key) => return Ok(Some(Event::Key)),
                    Some(rdb::Event::Function) => return Ok(Some(Event::Function)),
                    Some(rdb::Event::Skipped(what)) => {
                        self.skipped = Some(what);
                        return Ok(Some(Event::Skipped));
                    }
                    Some(rdb::Event::Aux { name, value }) => self.aux(&name, &value),
                    Some(rdb::Event::End) => self.copied()?,
                    None if matches!(end, End::Left(0)) => return Err(Failure::RdbEnd),
                    None => return Ok(None),
                },
                State::Mark(mark) => {
                    let Some(came) = self.input.rest().get(..MARK_BYTES) else { return Ok(None) };
                    if came != mark {
                        return Err(Failure::RdbEnd);
                    }
                    self.input.pass(MARK_BYTES);
                    self.state = State::Begins { resumed: false };
                }
                State::Begins { resumed } => {
                    let resumed = *resumed;
                    let commands = Commands::new(self.position, self.login.value_max_bytes);
                    self.state = State::Stream(Box::new(commands));
                    return Ok(Some(Event::Stream { resumed }));
                }
                State::Stream(commands) => {
                    return Ok(commands.advance(&mut self.input)?.map(|asked| match asked {
                        StreamRequest::Command => Event::Command,
                        StreamRequest::Acknowledge { after } => Event::Acknowledge { after },
                    }));
                }
            }
        }
    }

    /// The key of the last event.
    pub fn key(&self) -> Key<'_> {
        match &self.state {
            State::Copy { rdb, .. } => rdb.key(),
            _ => unreachable!("only a copy has keys"),
        }
    }

    /// The code of the function library of the last event.
    pub fn function(&self) -> &[u8] {
        match &self.state {
            State::Copy { rdb, .. } => rdb.function(),
            _ => unreachable!("only a copy has function libraries"),
        }
    }

    /// The command of the last event.
    pub fn command(&self) -> Command<'_> {
        match &self.state {
            State::Stream(commands) => commands.command(&self.input),
            _ => unreachable!("only the stream has commands"),
        }
    }

    /// The position before which every command has been passed on. None before the stream has begun, and
    /// within a transaction that has been passed on in part.
    pub fn handed(&self) -> Option<StreamPosition> {
        match &self.state {
            State::Stream(commands) => commands.handed(),
            _ => None,
        }
    }

    /// The delimiter that ends the copy, if it has one and has not been reached. Behind it the primary sends nothing
    /// until it hears of this replica.
    pub fn copy_mark(&self) -> Option<&[u8; MARK_BYTES]> {
        match &self.state {
            State::Copy { end: End::Mark(mark), .. } => Some(mark),
            _ => None,
        }
    }

    /// The replication id of the primary; empty while it is not known.
    pub fn replid(&self) -> &str {
        &self.replid
    }

    /// Must be called every second. `applied`: the applied offset of the stream, if it has begun; `waiting`:
    /// whether bytes of the primary would have been read if there were any.
    pub fn second(&mut self, applied: Option<u64>, waiting: bool, out: &mut Vec<u8>) -> Result<(), Failure> {
        match (&self.state, applied) {
            (State::Stream(_), Some(applied)) => acknowledge(applied, out),
            // Keeps the primary from timing out while the copy is being applied.
            (State::Copy { .. } | State::Mark(_) | State::Begins { .. } | State::Stream(_), _) => {
                out.push(b'\n');
            }
            (State::Greeting(_) | State::Announcement, _) => {}
        }
        self.silent_s = if waiting { self.silent_s + 1 } else { 0 };
        let is_over = self.silent_s >= self.login.silence_max_s.load(Ordering::Relaxed);
        if is_over { Err(Failure::Silent) } else { Ok(()) }
    }

    /// The next line that is not empty. Empty lines are heartbeats.
    fn line(&mut self) -> Result<Option<String>, Failure> {
        loop {
            let rest = self.input.rest();
            let Some(end) = memchr::memchr(b'\n', rest) else {
                let too_long = rest.len() > REDIS_LINE_MAX_BYTES;
                return if too_long { Err(Failure::Stream("a line without end".into())) } else { Ok(None) };
            };
            let line = String::from_utf8_lossy(&rest[..end]).trim_end_matches('\r').to_owned();
            self.input.pass(end + 1);
            if !line.is_empty() {
                return Ok(Some(line));
            }
        }
    }

    fn greeted(&mut self, greeting: Greeting, line: &str, out: &mut Vec<u8>) -> Result<(), Failure> {
        let failed = |asked| Err(Failure::Answer { asked, answer: line.to_owned() });
        let next = match greeting {
            Greeting::Ping if wants_login(line) && self.login.password.is_none() => {
                return Err(Failure::Login(line.to_owned()));
            }
            Greeting::Ping if !line.starts_with('+') && !wants_login(line) => return failed("PING"),
            Greeting::Ping if self.login.password.is_some() => Greeting::Auth,
            Greeting::Auth if Refusal::of_encoded(line.as_bytes()) == Some(Refusal::Loading) => {
                return failed("AUTH");
            }
            Greeting::Auth if !line.starts_with('+') => return Err(Failure::Login(line.to_owned())),
            Greeting::Ping | Greeting::Auth => Greeting::Port,
            // An older primary answers with an error and works without these options.
            Greeting::Port if !self.login.announced_ip.is_empty() => Greeting::Address,
            Greeting::Port | Greeting::Address => Greeting::Capabilities,
            Greeting::Capabilities => Greeting::Psync,
            Greeting::Psync => return self.synchronises(line),
        };
        self.state = State::Greeting(next);
        self.greet(next, out);
        Ok(())
    }

    fn greet(&self, greeting: Greeting, out: &mut Vec<u8>) {
        match (greeting, &self.login.password) {
            (Greeting::Auth, Some(password)) => match &self.login.user {
                Some(user) => send(&[b"AUTH", user.as_bytes(), password.as_bytes()], out),
                None => send(&[b"AUTH", password.as_bytes()], out),
            },
            (Greeting::Ping | Greeting::Auth, _) => send(&[b"PING"], out),
            (Greeting::Port, _) => {
                send(
                    &[b"REPLCONF", b"listening-port", self.login.listening_port.to_string().as_bytes()],
                    out,
                );
            }
            (Greeting::Address, _) => {
                send(&[b"REPLCONF", b"ip-address", self.login.announced_ip.as_bytes()], out);
            }
            // Without a version, Valkey 9 sends RDB 11, and gives up at the first field that expires. Redis refuses that
            // option after it has taken those before it.
            (Greeting::Capabilities, _) => {
                send(
                    &[b"REPLCONF", b"capa", b"eof", b"capa", b"psync2", b"version", self.version.as_bytes()],
                    out,
                );
            }
            (Greeting::Psync, _) => match &self.resume {
                // PSYNC takes the number of the first byte wanted, counted from one.
                Some(resume) => {
                    let next = resume.position.offset.saturating_add(1).to_string();
                    send(&[b"PSYNC", resume.replid.as_bytes(), next.as_bytes()], out);
                }
                None => send(&[b"PSYNC", b"?", b"-1"], out),
            },
        }
    }

    fn synchronises(&mut self, line: &str) -> Result<(), Failure> {
        let failed = || Failure::Answer { asked: "PSYNC", answer: line.to_owned() };
        let mut words = line.split_ascii_whitespace();
        match words.next() {
            Some("+FULLRESYNC") => {
                let (replid, offset) = (words.next(), words.next().and_then(|word| word.parse::<i64>().ok()));
                let offset = offset.and_then(|offset| u64::try_from(offset).ok());
                self.replid = replid.ok_or_else(failed)?.to_owned();
                self.position = StreamPosition { offset: offset.ok_or_else(failed)?, db: 0 };
                self.state = State::Announcement;
            }
            Some("+CONTINUE") => {
                let resume = self.resume.take().ok_or_else(failed)?;
                // After a failover the stream has a new replication id from here on.
                self.replid = words.next().map_or(resume.replid, str::to_owned);
                self.position = resume.position;
                self.state = State::Begins { resumed: true };
            }
            _ => return Err(failed()),
        }
        Ok(())
    }

    fn announced(&mut self, line: &str) -> Result<(), Failure> {
        let failed = || Failure::Answer { asked: "PSYNC", answer: readable(line.as_bytes()) };
        let length = line.strip_prefix('$').ok_or_else(failed)?;
        let end = match length.strip_prefix("EOF:") {
            Some(mark) => End::Mark(mark.as_bytes().try_into().map_err(|_| failed())?),
            None => {
                let length = parse_i64(length.as_bytes()).and_then(|length| u64::try_from(length).ok());
                End::Left(length.ok_or_else(failed)?)
            }
        };
        let rdb = Tokenizer::new(self.login.value_max_bytes);
        self.state = State::Copy { rdb: Box::new(if self.skips { rdb.without_modules() } else { rdb }), end };
        // The bytes behind this line belong to the copy.
        let came = std::mem::take(&mut self.input);
        self.received(came.rest());
        Ok(())
    }

    /// The stream starts with the database that the copying server had selected. A primary that is itself a
    /// replica does not send SELECT again.
    fn aux(&mut self, name: &str, value: &str) {
        if name == "repl-stream-db"
            && let Ok(db) = value.parse()
        {
            self.position.db = db;
        }
    }

    fn copied(&mut self) -> Result<(), Failure> {
        let begins = State::Begins { resumed: false };
        let State::Copy { rdb, end } = std::mem::replace(&mut self.state, begins) else {
            unreachable!("only a copy ends");
        };
        let behind = rdb.into_rest();
        match end {
            End::Left(0) if behind.is_empty() => {}
            End::Left(_) => return Err(Failure::RdbEnd),
            End::Mark(mark) => {
                self.input.push(&behind);
                self.state = State::Mark(mark);
            }
        }
        Ok(())
    }
}

/// Reports the applied offset to the primary.
pub fn acknowledge(offset: u64, out: &mut Vec<u8>) {
    send(&[b"REPLCONF", b"ACK", offset.to_string().as_bytes()], out);
}

fn send(words: &[&[u8]], out: &mut Vec<u8>) {
    encode::command(words.iter().copied(), out);
}

fn wants_login(line: &str) -> bool {
    matches!(Refusal::of_encoded(line.as_bytes()), Some(Refusal::Login | Refusal::Forbidden))
}
