//! Sends commands to this server over a client connection, and matches the replies to them. The number of
//! unanswered commands is limited.

use haypile_base::invariant;
use haypile_base::resp::encode;
use haypile_frontend::admin::command_table::CommandTable;
use haypile_replication::from_redis::commands::{Command, StreamPosition};
use haypile_replication::from_redis::rdb::{Key, ValuePart};
use haypile_replication::from_redis::replies::Replies;
use haypile_replication::from_redis::restore::{IfExists, KeyCommand};
use std::collections::{HashSet, VecDeque};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Limits of unanswered commands and of unsent bytes.
const WINDOW_COMMANDS: usize = 512;
const WINDOW_BYTES: usize = 1 << 20;
const READ_BYTES: usize = 64 << 10;

/// An unanswered command.
#[derive(Debug)]
pub enum Sent {
    /// A command on which all later ones depend, as text.
    Must(String),
    Key {
        db: u32,
        name: Vec<u8>,
        share: ValuePart,
    },
    /// A library of functions of the primary.
    Library,
    Command {
        name: String,
        end: Option<StreamPosition>,
    },
    /// A command of a transaction, whose EXEC is a `Command`.
    Queued {
        name: String,
    },
}

/// Whether MULTI was sent, and no EXEC yet.
#[derive(PartialEq)]
enum Multi {
    Closed,
    Open,
    /// Another database was selected within the transaction. If EXEC is refused, that did not happen.
    WithSelect,
}

/// The connection to this server.
pub struct Sink<S> {
    socket: S,
    out: Vec<u8>,
    written: usize,
    replies: Replies,
    under_way: VecDeque<Sent>,
    selected: Option<u32>,
    /// Databases that were selected successfully before, so that another SELECT cannot fail.
    proven: HashSet<u32>,
    multi: Multi,
    commands: CommandTable,
    /// No command is accepted until the last one is answered.
    barred: bool,
    /// The limit of unanswered commands was reached. Accepts more only when half of them are answered, so
    /// that commands are sent in batches.
    full: bool,
    buffer: Box<[u8]>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Sink<S> {
    pub fn new(socket: S) -> Sink<S> {
        Sink {
            socket,
            out: Vec::new(),
            written: 0,
            replies: Replies::default(),
            under_way: VecDeque::new(),
            selected: None,
            proven: HashSet::new(),
            multi: Multi::Closed,
            commands: CommandTable::default(),
            barred: false,
            full: false,
            buffer: vec![0; READ_BYTES].into_boxed_slice(),
        }
    }

    pub(super) fn check(&self) {
        invariant!(
            !self.idle() || !self.barred && !self.full,
            "commands wait only for a reply that will come"
        );
    }

    /// Whether it accepts another command.
    pub fn open(&self) -> bool {
        !self.barred && !self.full && self.out.len() - self.written < WINDOW_BYTES
    }

    /// Whether all commands are answered.
    pub fn idle(&self) -> bool {
        self.under_way.is_empty()
    }

    /// Whether the database is selected. If not, sends SELECT, and returns false if that could fail: a write
    /// must never reach another database.
    pub fn selects(&mut self, db: u32) -> bool {
        if self.selected == Some(db) {
            return true;
        }
        self.barred = !self.proven.contains(&db);
        self.selected = Some(db);
        if self.in_transaction() {
            self.multi = Multi::WithSelect;
        }
        let db = db.to_string();
        self.send(&[b"SELECT", db.as_bytes()], Sent::Must(format!("SELECT {db}")));
        !self.barred
    }

    /// Whether this server knows a command. An unknown one must not be sent: those behind it would run.
    pub fn knows(&self, name: &str) -> bool {
        self.commands.find(name.as_bytes()).is_some()
    }

    /// Whether a transaction can begin in which the first command is for `db`, and the others for `dbs`. If a SELECT
    /// could fail within it, its writes would reach another database.
    pub fn begins(&mut self, db: u32, dbs: &[u32]) -> bool {
        let are_proven = dbs.iter().all(|db| self.proven.contains(db) || self.selects(*db));
        if !are_proven || !self.selects(db) {
            return false;
        }
        if !self.in_transaction() {
            self.multi = Multi::Open;
            self.send(&[b"MULTI"], Sent::Queued { name: "multi".into() });
        }
        true
    }

    pub fn in_transaction(&self) -> bool {
        self.multi != Multi::Closed
    }

    /// Runs the open transaction. `end` is the stream position after it.
    pub fn run_transaction(&mut self, end: Option<StreamPosition>) {
        invariant!(self.in_transaction(), "EXEC follows MULTI");
        self.send(&[b"EXEC"], Sent::Command { name: "exec".into(), end });
        if std::mem::replace(&mut self.multi, Multi::Closed) == Multi::WithSelect {
            (self.barred, self.selected) = (true, None);
        }
    }

    /// Drops a transaction that has begun: its end is not going to come.
    pub fn discard_transaction(&mut self) {
        if self.in_transaction() {
            self.send(&[b"DISCARD"], Sent::Must("DISCARD".into()));
            (self.selected, self.multi) = (None, Multi::Closed);
        }
    }

    /// Accepts no further command until all are answered.
    pub fn bar(&mut self) {
        self.barred |= !self.idle();
    }

    /// Removes all keys and functions. No command is accepted until that is answered.
    pub fn empty(&mut self) {
        self.barred = true;
        self.send(&[b"FLUSHALL"], Sent::Must("FLUSHALL".into()));
        self.send(&[b"FUNCTION", b"FLUSH"], Sent::Must("FUNCTION FLUSH".into()));
    }

    pub fn load_library(&mut self, code: &[u8]) {
        self.send(&[b"FUNCTION", b"LOAD", b"REPLACE", code], Sent::Library);
    }

    /// Restores a key in the selected database, or adds elements to it.
    pub fn restore(&mut self, key: &Key<'_>) {
        invariant!(self.selected == Some(key.db) && !self.barred, "a key goes to its database {}", key.db);
        KeyCommand::Restore.encode(key, IfExists::Replace, &mut self.out);
        self.sent(Sent::Key { db: key.db, name: key.name.to_vec(), share: key.share });
    }

    /// Sends a command to the selected database.
    pub fn command(&mut self, command: &Command<'_>) {
        invariant!(
            self.selected == Some(command.db) && !self.barred,
            "a write goes to its database {}",
            command.db
        );
        invariant!(
            self.in_transaction() == command.transaction.is_some(),
            "a transaction has exactly the commands that it had on the primary"
        );
        self.out.extend_from_slice(command.bytes);
        let name = command.name.to_owned();
        self.sent(match self.in_transaction() {
            true => Sent::Queued { name },
            false => Sent::Command { name, end: command.end },
        });
    }

    fn send(&mut self, words: &[&[u8]], sent: Sent) {
        encode::command(words.iter().copied(), &mut self.out);
        self.sent(sent);
    }

    fn sent(&mut self, sent: Sent) {
        self.under_way.push_back(sent);
        self.full |= self.under_way.len() >= WINDOW_COMMANDS;
    }

    /// Writes and reads as much as possible, and reports every reply. True if there was any progress.
    ///
    /// # Errors
    /// The connection has ended, or a reply is invalid. It is then not known which commands were applied.
    pub fn poll(
        &mut self,
        cx: &mut Context<'_>,
        mut answered: impl FnMut(Sent, Result<(), String>),
    ) -> io::Result<bool> {
        let mut progress = false;
        while self.written < self.out.len() {
            let unsent = &self.out[self.written..];
            let Poll::Ready(written) = Pin::new(&mut self.socket).poll_write(cx, unsent) else { break };
            match written? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                count => self.written += count,
            }
            progress = true;
        }
        if self.written == self.out.len() {
            self.out.clear();
            self.out.shrink_to(2 * WINDOW_BYTES);
            self.written = 0;
        }
        let mut read = ReadBuf::new(&mut self.buffer);
        if Pin::new(&mut self.socket).poll_read(cx, &mut read)?.is_pending() {
            return Ok(progress);
        }
        if read.filled().is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let (under_way, mut unasked) = (&mut self.under_way, false);
        let fed = self.replies.feed(read.filled(), |reply| match under_way.pop_front() {
            Some(sent) => answered(sent, reply),
            None => unasked = true,
        });
        fed.map_err(|malformed| io::Error::new(io::ErrorKind::InvalidData, malformed))?;
        if unasked {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "an answer to nothing"));
        }
        self.full &= self.under_way.len() > WINDOW_COMMANDS / 2;
        if self.under_way.is_empty() && std::mem::take(&mut self.barred) {
            self.proven.extend(self.selected);
        }
        Ok(true)
    }

    /// Discards all unsent commands. Replies to earlier ones can still be read.
    pub fn send_no_more(&mut self) {
        self.out.clear();
        self.written = 0;
    }

    /// Forgets which database is selected, after a SELECT was refused.
    pub fn selection_failed(&mut self) {
        self.selected = None;
        self.proven.clear();
    }
}
