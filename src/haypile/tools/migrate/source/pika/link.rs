//! The replication link to a Pika, which takes this program for one of its replicas ("slaves").
//!
//! Each message is preceded by its length. The messages are those of `pika_inner_message.proto`, whose field numbers
//! are the same from Pika 3.2 to 4.0.

use super::fixups::fix_up;
use super::position::{BinlogPosition, BinlogPositions};
use super::protobuf::{Fields, Malformed, Message};
use crate::parallel::repeat_during;
use crate::tools::migrate::source::link::{Ended, Silence};
use dial::stream::connect;
use haypile_base::resp::parse::{ParseLimits, Parser};
use std::collections::BTreeMap;
use std::io::Write;
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// A Pika's port for replicas, relative to its port for clients.
const PORT_SHIFT: u16 = 2000;
/// A Pika drops a replica that is silent for 20 seconds, and sends something itself every two seconds.
const PING_EVERY: Duration = Duration::from_secs(2);
const SILENCE_MAX: Duration = Duration::from_secs(20);
const CONNECT_WAIT: Duration = Duration::from_secs(10);
const TICK: Duration = Duration::from_millis(200);
const WRITE_WAIT: Duration = Duration::from_secs(20);
/// Pika itself accepts no longer message.
const MESSAGE_MAX_BYTES: usize = 512 << 20;
const READ_BYTES: usize = 256 << 10;
/// The limits of what `receive` returns at once, unless a single message has more.
const BATCH_ITEMS: usize = 1000;
const BATCH_BYTES: usize = 1 << 20;

/// Types of messages.
const META_SYNC: u64 = 1;
const TRY_SYNC: u64 = 2;
const BINLOG_SYNC: u64 = 4;
/// Status codes of responses.
const OK: u64 = 1;
const BUSY: u64 = 3;
/// Further status codes of the response to TrySync.
const PURGED: u64 = 2;
const LARGER: u64 = 3;

impl From<Malformed> for Ended {
    fn from(malformed: Malformed) -> Ended {
        Ended::Lost(malformed.to_string())
    }
}

/// A write from the Pika's binlog.
#[derive(Debug)]
pub struct BinlogWrite {
    pub db: u32,
    /// The position at the end of its record.
    pub after: BinlogPosition,
    /// The command, encoded as a client would send it.
    pub command: Vec<u8>,
    /// The command's name in lower case.
    pub name: String,
    pub written_s: u32,
}

pub struct PikaLink {
    stream: TcpStream,
    /// The address by which the Pika knows this replica.
    node: Message,
    /// The session id of each database.
    sessions: BTreeMap<u32, u64>,
    /// Where the Pika's binlogs ended when the link was opened.
    ends: BinlogPositions,
    /// Writes that were received but not returned yet.
    early: Vec<BinlogWrite>,
    received: Vec<u8>,
    silence: Silence,
    pinged: Instant,
    /// The Pika's last message said that it has nothing to send.
    is_idle: bool,
}

impl PikaLink {
    /// Begins to replicate from these positions. `address` is the Pika's address for clients.
    pub fn connect(
        address: &str,
        password: Option<&str>,
        positions: &BinlogPositions,
    ) -> Result<PikaLink, Ended> {
        if address.contains("://") {
            return Err(Ended::Failed("a Pika speaks no TLS, and is named as HOST:PORT".into()));
        }
        let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
        let port = port.parse().ok().and_then(|port: u16| port.checked_add(PORT_SHIFT));
        let port = port.ok_or_else(|| Ended::Failed(format!("{address} is not of the form HOST:PORT")))?;
        let at = format!("{host}:{port}");
        let stream = connect(host.trim_matches(['[', ']']), port, CONNECT_WAIT)
            .map_err(|error| Ended::Lost(format!("{at}, where its replicas connect: {error}")))?;
        stream.set_read_timeout(Some(TICK))?;
        stream.set_write_timeout(Some(WRITE_WAIT))?;
        // The Pika identifies replicas by address, and may still list a broken link. So use a port that no other
        // connection has.
        let own = stream.local_addr()?;
        let node = Message::default().bytes(1, own.ip().to_string().as_bytes()).number(2, own.port().into());
        let mut link = PikaLink {
            stream,
            node,
            sessions: BTreeMap::new(),
            ends: BinlogPositions::default(),
            early: Vec::new(),
            received: Vec::new(),
            silence: Silence::new(SILENCE_MAX, "it says nothing any more"),
            pinged: Instant::now(),
            is_idle: false,
        };
        link.meta_sync(password, positions)?;
        for (db, position) in &positions.0 {
            link.try_sync(*db, *position)?;
        }
        // The Pika sends binlog records only after this acknowledgement.
        for (db, position) in &positions.0 {
            link.confirm(*db, *position, *position, true)?;
        }
        Ok(link)
    }

    fn meta_sync(&mut self, password: Option<&str>, positions: &BinlogPositions) -> Result<(), Ended> {
        let mut asked = Message::default().message(1, &self.node);
        if let Some(password) = password.filter(|password| !password.is_empty()) {
            asked = asked.bytes(2, password.as_bytes());
        }
        self.send(&Message::default().number(1, META_SYNC).message(2, &asked))?;
        let answer = self.answer()?;
        let answer = Fields::parse(&answer)?;
        let said = String::from_utf8_lossy(answer.bytes(3));
        match (answer.number(1), answer.number(2)) {
            (META_SYNC, OK) => {}
            (META_SYNC, BUSY) => return Err(Ended::Lost(said.into_owned())),
            (META_SYNC, _) => return Err(Ended::Failed(format!("it refuses: {said}"))),
            _ => return Err(Malformed.into()),
        }
        for database in answer.message(4)?.all(2) {
            let database = Fields::parse(database)?;
            let name = String::from_utf8_lossy(database.bytes(1));
            if database.number(2) > 1 {
                return Err(Ended::Failed(
                    "it is in sharding mode, in which its writes cannot be replicated".into(),
                ));
            }
            if !positions.0.keys().any(|db| name == format!("db{db}")) {
                return Err(Ended::Failed(format!("it has a database {name}, which the dump lacks")));
            }
        }
        Ok(())
    }

    /// Checks that the Pika still has its binlog from this position on, and opens a session for the database.
    fn try_sync(&mut self, db: u32, position: BinlogPosition) -> Result<(), Ended> {
        let slot = Message::default().bytes(1, name(db).as_bytes()).number(2, 0);
        let asked = Message::default().message(1, &self.node).message(2, &slot).message(3, &offset(position));
        self.send(&Message::default().number(1, TRY_SYNC).message(3, &asked))?;
        let answer = self.answer()?;
        let answer = Fields::parse(&answer)?;
        let BinlogPosition { file, offset: at } = position;
        let refused =
            |why: &str| Err(Ended::Failed(format!("its binlog of db{db} {why} (file {file}, offset {at})")));
        let begun = answer.message(6)?;
        match (answer.number(2), begun.number(1)) {
            (OK, OK) => {}
            (OK, PURGED) => {
                return refused(
                    "does not reach back to the dump, or to where this ended: make a new dump, after CONFIG SET \
                     expire-logs-nums 10000",
                );
            }
            (OK, LARGER) => {
                return refused("ends before the place to go on at: another Pika has made the dump");
            }
            (OK, _) => {
                return refused("has no record at the place to go on at: another Pika has made the dump");
            }
            _ => return refused(&String::from_utf8_lossy(answer.bytes(3))),
        }
        self.sessions.insert(db, begun.number(4));
        let end = begun.message(3)?;
        let file = u32::try_from(end.number(1)).map_err(|_| Malformed)?;
        self.ends.0.insert(db, BinlogPosition { file, offset: end.number(2) });
        Ok(())
    }

    /// Acknowledges that all records that end between these positions are stored.
    fn confirm(
        &mut self,
        db: u32,
        first: BinlogPosition,
        last: BinlogPosition,
        begins: bool,
    ) -> Result<(), Ended> {
        let asked = Message::default()
            .message(1, &self.node)
            .bytes(2, name(db).as_bytes())
            .number(3, 0)
            .message(4, &offset(first))
            .message(5, &offset(last))
            .number(6, self.sessions.get(&db).copied().unwrap_or(0))
            .number(7, begins.into());
        self.pinged = Instant::now();
        self.send(&Message::default().number(1, BINLOG_SYNC).message(5, &asked))
    }

    fn ping(&mut self) -> Result<(), Ended> {
        let dbs: Vec<u32> = self.sessions.keys().copied().collect();
        dbs.into_iter()
            .try_for_each(|db| self.confirm(db, BinlogPosition::default(), BinlogPosition::default(), false))
    }

    /// Keeps the link open during `work`, so that the Pika keeps its binlog. What it sends waits in the socket.
    pub fn keep_alive_during(&mut self, work: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
        // If a ping fails, the next message fails too and reports it.
        let result = repeat_during(PING_EVERY, || self.ping().is_ok().then_some(PING_EVERY), work);
        self.silence.reset();
        result
    }

    /// The time of the first write that the Pika is going to send. None if there is none yet.
    pub fn first_s(&mut self) -> Result<Option<u32>, Ended> {
        let until = Instant::now() + 2 * PING_EVERY;
        while self.early.is_empty() && !self.is_idle && Instant::now() < until {
            self.early = self.receive()?;
        }
        Ok(self.early.iter().map(|item| item.written_s).min())
    }

    /// Whether the Pika had writes after these positions when the link was opened.
    pub fn had_more(&self, positions: &BinlogPositions) -> bool {
        self.ends.0.iter().any(|(db, end)| positions.0.get(db).is_none_or(|position| position < end))
    }

    /// The writes that have arrived, in order. Waits briefly if there are none.
    pub fn receive(&mut self) -> Result<Vec<BinlogWrite>, Ended> {
        if !self.early.is_empty() {
            return Ok(std::mem::take(&mut self.early));
        }
        let (mut items, mut bytes) = (Vec::new(), 0);
        while items.len() < BATCH_ITEMS && bytes < BATCH_BYTES {
            // Pings must go on while a long message arrives.
            if self.pinged.elapsed() >= PING_EVERY {
                self.ping()?;
            }
            match self.message()? {
                Some(message) => {
                    bytes += message.len();
                    self.items(&message, &mut items)?;
                }
                None if items.is_empty() && bytes == 0 && self.read()? => {}
                None => break,
            }
        }
        Ok(items)
    }

    pub fn acknowledge(&mut self, items: &[BinlogWrite]) -> Result<(), Ended> {
        let mut ranges = BTreeMap::new();
        for BinlogWrite { db, after, .. } in items {
            ranges.entry(*db).or_insert((*after, *after)).1 = *after;
        }
        ranges.into_iter().try_for_each(|(db, (first, last))| self.confirm(db, first, last, false))
    }

    fn items(&mut self, message: &[u8], items: &mut Vec<BinlogWrite>) -> Result<(), Ended> {
        let message = Fields::parse(message)?;
        for sent in message.all(7) {
            let sent = Fields::parse(sent)?;
            let slot = sent.message(1)?;
            let db =
                str::from_utf8(slot.bytes(1)).ok().and_then(|name| name.strip_prefix("db")?.parse().ok());
            let db = db.filter(|db| self.sessions.get(db) == Some(&sent.number(4))).ok_or(Malformed)?;
            let record = sent.bytes(3);
            self.is_idle = record.is_empty();
            if !self.is_idle {
                let after = sent.message(2)?;
                let file = u32::try_from(after.number(1)).map_err(|_| Malformed)?;
                let after = BinlogPosition { file, offset: after.number(2) };
                let item = item(db, after, record).ok_or_else(|| {
                    Ended::Failed(format!(
                        "the record of db{db} that ends at {} {} is damaged",
                        after.file, after.offset
                    ))
                })?;
                items.push(item);
            }
        }
        Ok(())
    }

    fn answer(&mut self) -> Result<Vec<u8>, Ended> {
        loop {
            if let Some(message) = self.message()? {
                return Ok(message);
            }
            self.read()?;
        }
    }

    /// The next message, if it has arrived completely.
    fn message(&mut self) -> Result<Option<Vec<u8>>, Ended> {
        let Some((length, rest)) = self.received.split_first_chunk() else { return Ok(None) };
        let length = u32::from_be_bytes(*length) as usize;
        if length > MESSAGE_MAX_BYTES {
            return Err(Malformed.into());
        }
        let Some(message) = rest.get(..length) else { return Ok(None) };
        let message = message.to_vec();
        self.received.drain(..4 + length);
        Ok(Some(message))
    }

    /// Reads what arrives within `TICK`. False if that is nothing.
    fn read(&mut self) -> Result<bool, Ended> {
        let before = self.received.len();
        self.received.resize(before + READ_BYTES, 0);
        let read = self.silence.read(&self.stream, &mut self.received[before..]);
        self.received.truncate(before + read.as_ref().copied().unwrap_or(0));
        Ok(read? > 0)
    }

    fn send(&mut self, message: &Message) -> Result<(), Ended> {
        let message = message.encoded();
        let length = (message.len() as u32).to_be_bytes();
        Ok(self.stream.write_all(&[&length[..], message].concat())?)
    }
}

fn name(db: u32) -> String {
    format!("db{db}")
}

fn offset(position: BinlogPosition) -> Message {
    Message::default().number(1, position.file.into()).number(2, position.offset)
}

/// Parses a binlog record: a header of 34 bytes with its type, its time and the length of the rest, and then a command.
fn item(db: u32, after: BinlogPosition, record: &[u8]) -> Option<BinlogWrite> {
    let (head, command) = record.split_at_checked(34)?;
    let written_s = u32::from_le_bytes(*head[2..].first_chunk()?);
    let length = u32::from_le_bytes(*head[30..].first_chunk()?) as usize;
    if head[..2] != [1, 0] || command.len() != length || command.first() != Some(&b'*') {
        return None;
    }
    let mut parser = Parser::new();
    let limits =
        ParseLimits { bulk_max_bytes: u64::MAX, command_max_bytes: u32::MAX, ..ParseLimits::default() };
    let is_complete = parser.parse(command, &limits).ok()? == Some(length);
    let args = parser.args(command);
    let name =
        (is_complete && args.len() > 0).then(|| String::from_utf8_lossy(args.get(0)).to_ascii_lowercase())?;
    let command = fix_up(&args, written_s).unwrap_or_else(|| command.to_vec());
    Some(BinlogWrite { db, after, command, name, written_s })
}
