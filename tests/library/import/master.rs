//! A Pika as its slaves see it: binlogs, and the port on which they are sent. It runs no commands.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

const PORT_SHIFT: u16 = 2000;
const BLOCK_BYTES: u64 = 64 << 10;
/// A real one has files of 100 MiB.
const FILE_BYTES: u64 = 300_000;
/// What may be sent and not confirmed.
const WINDOW: usize = 400;
/// So many records are in one message.
const BATCH: usize = 100;

/// A number of a file and an offset there.
pub type Place = (u64, u64);

struct Record {
    after: Place,
    bytes: Vec<u8>,
}

#[derive(Default)]
pub struct State {
    pub password: String,
    /// Partitions of a database: more than one in sharding mode.
    pub partitions: u64,
    /// Files below this number are gone.
    pub purged: u64,
    /// A replica that connects hears nothing.
    pub down: bool,
    /// When writes are made, seconds since the epoch.
    pub clock_s: u32,
    /// By database.
    logs: Vec<Vec<Record>>,
    /// By database: up to where a slave has everything.
    confirmed: Vec<Place>,
    links: Vec<TcpStream>,
}

pub struct Pika {
    state: Arc<Mutex<State>>,
    pub port: u16,
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().expect("nobody fails while he has it")
}

fn varint(mut value: u64) -> Vec<u8> {
    let mut out = Vec::new();
    while value > 127 {
        out.push((value & 127) as u8 | 128);
        value >>= 7;
    }
    out.push(value as u8);
    out
}

fn number(field: u64, value: u64) -> Vec<u8> {
    [varint(field * 8), varint(value)].concat()
}

fn bytes(field: u64, value: &[u8]) -> Vec<u8> {
    [varint(field * 8 + 2), varint(value.len() as u64), value.to_vec()].concat()
}

fn next(message: &mut &[u8]) -> u64 {
    let end = message.iter().position(|byte| *byte < 128).expect("it ends") + 1;
    let (taken, rest) = message.split_at(end);
    *message = rest;
    taken.iter().rev().fold(0_u64, |value, byte| value << 7 | u64::from(byte & 127))
}

/// The numbers and texts of a message, in order, with their fields.
fn read(mut message: &[u8]) -> Vec<(u64, u64, Vec<u8>)> {
    let mut fields = Vec::new();
    while !message.is_empty() {
        let key = next(&mut message);
        let value = next(&mut message);
        let text = if key % 8 == 2 {
            let (text, rest) = message.split_at(value as usize);
            message = rest;
            text.to_vec()
        } else {
            Vec::new()
        };
        fields.push((key / 8, value, text));
    }
    fields
}

fn text(message: &[u8], field: u64) -> Vec<u8> {
    read(message).into_iter().find(|(of, ..)| *of == field).map(|(.., text)| text).unwrap_or_default()
}

fn value(message: &[u8], field: u64) -> u64 {
    read(message).into_iter().find(|(of, ..)| *of == field).map_or(0, |(_, value, _)| value)
}

fn place(message: &[u8], field: u64) -> Place {
    let place = text(message, field);
    (value(&place, 1), value(&place, 2))
}

fn db_of(name: &[u8]) -> usize {
    String::from_utf8_lossy(name).trim_start_matches("db").parse().expect("a number")
}

impl Pika {
    pub fn start(databases: usize) -> Pika {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
        let port = listener.local_addr().expect("it is bound").port() - PORT_SHIFT;
        let logs = (0..databases).map(|_| Vec::new()).collect();
        let state =
            Arc::new(Mutex::new(State { partitions: 1, logs, clock_s: 1_700_000_000, ..State::default() }));
        let shared = state.clone();
        spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let state = shared.clone();
                spawn(move || {
                    if !lock(&state).down {
                        // The other side may go at any time.
                        let _ended = serve(&stream, &state);
                    }
                    let _closed = stream.shutdown(Shutdown::Both);
                });
            }
        });
        Pika { state, port }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Closes all connections.
    pub fn cut(&self) {
        for link in self.state().links.drain(..) {
            let _closed = link.shutdown(Shutdown::Both);
        }
    }

    pub fn end(&self, db: usize) -> Place {
        self.state().logs[db].last().map_or((0, 0), |record| record.after)
    }

    /// Adds a command to the binlog of a database.
    pub fn write(&self, db: usize, words: &[Vec<u8>]) {
        let mut command = format!("*{}\r\n", words.len()).into_bytes();
        for word in words {
            command.extend([format!("${}\r\n", word.len()).as_bytes(), word, b"\r\n"].concat());
        }
        self.write_raw(db, &command);
    }

    pub fn write_raw(&self, db: usize, command: &[u8]) {
        let ((file, offset), clock_s) = (self.end(db), self.state().clock_s);
        let head = [
            &1_u16.to_le_bytes()[..],
            &clock_s.to_le_bytes(),
            &0_u32.to_le_bytes(),
            &0_u64.to_le_bytes(),
            &(file as u32).to_le_bytes(),
            &offset.to_le_bytes(),
            &(command.len() as u32).to_le_bytes(),
        ];
        let bytes = [&head.concat()[..], command].concat();
        // Each piece in a block has a head of 8 bytes; a block's last bytes stay empty if there is no room for one.
        let (file, mut at) = if offset > FILE_BYTES { (file + 1, 0) } else { (file, offset) };
        let mut left = bytes.len() as u64;
        while left > 0 {
            let room = BLOCK_BYTES - at % BLOCK_BYTES;
            if room < 8 {
                at += room;
                continue;
            }
            let piece = left.min(room - 8);
            (at, left) = (at + 8 + piece, left - piece);
        }
        self.state().logs[db].push(Record { after: (file, at), bytes });
    }
}

fn serve(mut stream: &TcpStream, state: &Arc<Mutex<State>>) -> io::Result<()> {
    lock(state).links.push(stream.try_clone()?);
    loop {
        let mut length = [0; 4];
        stream.read_exact(&mut length)?;
        let mut message = vec![0; u32::from_be_bytes(length) as usize];
        stream.read_exact(&mut message)?;
        match value(&message, 1) {
            1 => send(stream, &greeting(&text(&message, 2), &lock(state)))?,
            2 => send(stream, &begun(&text(&message, 3), &lock(state)))?,
            4 => {
                let asked = text(&message, 5);
                let (db, first, last) = (db_of(&text(&asked, 2)), place(&asked, 4), place(&asked, 5));
                assert_eq!(value(&asked, 6), 40 + db as u64, "the session");
                if value(&asked, 7) == 1 {
                    assert_eq!(first, last);
                    let (stream, state) = (stream.try_clone()?, state.clone());
                    spawn(move || {
                        let _ended = send_log(&stream, &state, db, last);
                    });
                } else if last != (0, 0) {
                    lock(state).confirmed(db, last);
                }
            }
            other => panic!("a message of type {other}"),
        }
    }
}

impl State {
    /// The number of the first record behind a place. None if none begins there.
    fn behind(&self, db: usize, place: Place) -> Option<usize> {
        match place {
            (0, 0) => Some(0),
            _ => self.logs[db].binary_search_by_key(&place, |record| record.after).ok().map(|at| at + 1),
        }
    }

    fn confirmed(&mut self, db: usize, place: Place) {
        assert!(self.behind(db, place).is_some(), "a place where a record ends");
        self.confirmed.resize(self.logs.len(), (0, 0));
        self.confirmed[db] = place;
    }
}

fn greeting(asked: &[u8], state: &State) -> Vec<u8> {
    if !state.password.is_empty() && text(asked, 2) != state.password.as_bytes() {
        return [number(1, 1), number(2, 2), bytes(3, b"Auth with master error, Invalid masterauth")]
            .concat();
    }
    let databases = (0..state.logs.len()).flat_map(|db| {
        bytes(2, &[bytes(1, format!("db{db}").as_bytes()), number(2, state.partitions)].concat())
    });
    let known = [number(1, 1), databases.collect(), bytes(3, b"run")].concat();
    [number(1, 1), number(2, 1), bytes(4, &known)].concat()
}

fn begun(asked: &[u8], state: &State) -> Vec<u8> {
    let (name, place) = (text(&text(asked, 2), 1), place(asked, 3));
    let db = db_of(&name);
    let end = state.logs[db].last().map_or((0, 0), |record| record.after);
    let code = match state.behind(db, place) {
        _ if place > end => 3,
        _ if place.0 < state.purged => 2,
        None => 4,
        Some(_) => 1,
    };
    let slot = [bytes(1, &name), number(2, 0)].concat();
    let end = [number(1, end.0), number(2, end.1)].concat();
    let answer = [number(1, code), bytes(2, &slot), bytes(3, &end), number(4, 40 + db as u64)].concat();
    [number(1, 2), number(2, 1), bytes(6, &answer)].concat()
}

/// Sends what is behind a place, and says that it is there while there is nothing.
fn send_log(stream: &TcpStream, state: &Mutex<State>, db: usize, from: Place) -> io::Result<()> {
    let slot = [bytes(1, format!("db{db}").as_bytes()), number(2, 0)].concat();
    let one = |after: Place, record: &[u8]| {
        let after = [number(1, after.0), number(2, after.1)].concat();
        bytes(7, &[bytes(1, &slot), bytes(2, &after), bytes(3, record), number(4, 40 + db as u64)].concat())
    };
    let mut sent = lock(state).behind(db, from).expect("it was asked before");
    let (begun, mut said) = (sent, Instant::now());
    loop {
        let mut records = Vec::new();
        {
            let state = lock(state);
            let confirmed = state.confirmed.get(db).and_then(|place| state.behind(db, *place)).unwrap_or(0);
            let upto = state.logs[db].len().min(sent + BATCH).min(confirmed.max(begun) + WINDOW);
            for record in &state.logs[db][sent.min(upto)..upto] {
                records.extend(one(record.after, &record.bytes));
            }
            sent = sent.max(upto);
        }
        let is_all = records.is_empty();
        if is_all && said.elapsed() > Duration::from_millis(100) {
            records = one((0, 0), b"");
        }
        if !records.is_empty() {
            send(stream, &[number(1, 4), number(2, 1), records].concat())?;
            said = Instant::now();
        }
        if is_all {
            sleep(Duration::from_millis(2));
        }
    }
}

fn send(mut stream: &TcpStream, message: &[u8]) -> io::Result<()> {
    stream.write_all(&[&(message.len() as u32).to_be_bytes()[..], message].concat())
}
