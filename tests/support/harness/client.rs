//! A RESP client that exposes replies exactly as received. Every wait has a timeout.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// A reply as received: the two nils of RESP2 and the one of RESP3 are distinguished.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    Simple(Vec<u8>),
    Error(Vec<u8>),
    Int(i64),
    Bulk(Vec<u8>),
    NilBulk,
    NilArray,
    Null,
    Array(Vec<Value>),
    Map(Vec<(Value, Value)>),
    Set(Vec<Value>),
    Push(Vec<Value>),
    /// The digits as received, since they are compared too.
    Double(Vec<u8>),
    Bool(bool),
    BigNumber(Vec<u8>),
    /// Format (three letters), a colon, the text.
    Verbatim(Vec<u8>),
}

impl Value {
    pub fn ok() -> Value {
        Value::Simple(b"OK".to_vec())
    }

    pub fn bulk(bytes: impl AsRef<[u8]>) -> Value {
        Value::Bulk(bytes.as_ref().to_vec())
    }

    pub fn is_nil(&self) -> bool {
        matches!(self, Value::NilBulk | Value::NilArray | Value::Null)
    }

    /// The text of an error reply; empty for any other.
    pub fn error_text(&self) -> String {
        match self {
            Value::Error(text) => String::from_utf8_lossy(text).into_owned(),
            _ => String::new(),
        }
    }

    /// The text of a reply, or of an error.
    pub fn said(&self) -> String {
        match self {
            Value::Bulk(text) | Value::Simple(text) => String::from_utf8_lossy(text).into_owned(),
            other => other.error_text(),
        }
    }

    /// The content of a bulk, simple or verbatim string, without the format of the latter.
    pub fn bytes(&self) -> Option<&[u8]> {
        match self {
            Value::Bulk(bytes) | Value::Simple(bytes) => Some(bytes),
            Value::Verbatim(bytes) => bytes.get(4..),
            _ => None,
        }
    }

    pub fn int(&self) -> Option<i64> {
        match self {
            Value::Int(n) => Some(*n),
            _ => None,
        }
    }

    pub fn items(&self) -> &[Value] {
        match self {
            Value::Array(items) | Value::Set(items) | Value::Push(items) => items,
            _ => &[],
        }
    }
}

/// Maximum wait for a reply; tests that need more call `set_timeout`.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

pub struct Client {
    stream: BufReader<TcpStream>,
    /// The bytes of the current reply that `read_raw` has consumed.
    raw: Vec<u8>,
}

impl Client {
    pub fn connect(address: SocketAddr) -> io::Result<Client> {
        Client::on(TcpStream::connect_timeout(&address, Duration::from_secs(20))?)
    }

    /// For a connection that there is already. It may also be that of a client: `read` then returns its commands.
    pub fn on(stream: TcpStream) -> io::Result<Client> {
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        stream.set_write_timeout(Some(REPLY_TIMEOUT))?;
        Ok(Client { stream: BufReader::with_capacity(64 * 1024, stream), raw: Vec::new() })
    }

    pub fn set_timeout(&self, wait: Duration) {
        let stream = self.stream.get_ref();
        stream.set_read_timeout(Some(wait)).expect("a non-zero timeout is accepted");
        stream.set_write_timeout(Some(wait)).expect("a non-zero timeout is accepted");
    }

    pub fn tcp(&self) -> &TcpStream {
        self.stream.get_ref()
    }

    /// Whether a reply, or the end of the connection, has arrived and is not read yet.
    pub fn has_reply(&self) -> bool {
        self.tcp().set_nonblocking(true).expect("a socket");
        let peeked = self.tcp().peek(&mut [0]);
        self.tcp().set_nonblocking(false).expect("a socket");
        peeked.is_ok() || !self.stream.buffer().is_empty()
    }

    /// Sends nothing more, and can still read.
    pub fn end_writing(&mut self) -> io::Result<()> {
        self.stream.get_ref().shutdown(std::net::Shutdown::Write)
    }

    pub fn write_raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.get_mut().write_all(bytes)
    }

    pub fn send(&mut self, args: &[Vec<u8>]) -> io::Result<()> {
        let mut frame = Vec::new();
        encode(args, &mut frame);
        self.write_raw(&frame)
    }

    /// Like `send`, but returns only when the server has read the command. For a short command that will not be
    /// answered soon, and that must come before what other clients send next.
    pub fn begin(&mut self, args: &[Vec<u8>]) {
        self.send_all([&[b"PING".to_vec()], args]).expect("it is connected");
        assert_eq!(self.read().expect("PING is answered").said(), "PONG");
    }

    /// Sends all commands in one write; the caller reads the replies one by one.
    pub fn send_all<'a>(&mut self, commands: impl IntoIterator<Item = &'a [Vec<u8>]>) -> io::Result<()> {
        let mut frames = Vec::new();
        for args in commands {
            encode(args, &mut frames);
        }
        self.write_raw(&frames)
    }

    /// Sends all commands in one write. Fails the test if one of them has no reply.
    pub fn must_all(&mut self, commands: &[Vec<Vec<u8>>]) -> Vec<Value> {
        self.send_all(commands.iter().map(Vec::as_slice)).expect("it is connected");
        commands.iter().map(|_| self.read().expect("an answer")).collect()
    }

    pub fn call(&mut self, args: &[Vec<u8>]) -> io::Result<Value> {
        self.send(args)?;
        self.read()
    }

    /// Sends a command given as words. Fails the test if there is no reply.
    pub fn ask(&mut self, line: &str) -> Value {
        let args: Vec<Vec<u8>> = line.split_whitespace().map(|word| word.as_bytes().to_vec()).collect();
        self.must(&args)
    }

    pub fn info_text(&mut self) -> String {
        let text = self.ask("INFO");
        String::from_utf8_lossy(text.bytes().expect("INFO is text")).into_owned()
    }

    /// A number from INFO.
    pub fn info(&mut self, field: &str) -> u64 {
        let text = self.info_text();
        let line = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
        let value = line.unwrap_or_else(|| panic!("INFO has no {field}:\n{text}"));
        value.trim().parse().unwrap_or_else(|e| panic!("{field}:{value}: {e}"))
    }

    /// Waits until everything written so far is durable in the log; frames written afterwards record that.
    pub fn wait_until_durable(&mut self) {
        let deadline = Instant::now() + REPLY_TIMEOUT;
        let is_durable = |text: &str| {
            let shards = text.lines().filter(|line| line.contains(",durable_lsn="));
            let lsn = |line: &str, name: &str| {
                let value = line.split(',').find_map(|field| field.strip_prefix(name)?.strip_prefix('='));
                value.and_then(|value| value.trim().parse::<u64>().ok()).expect("each shard has it")
            };
            let mut behind =
                shards.map(|line| lsn(line, "written_lsn") - lsn(line, "durable_lsn")).peekable();
            assert!(behind.peek().is_some(), "INFO has no shard:\n{text}");
            behind.all(|records| records == 0)
        };
        while !is_durable(&self.info_text()) {
            assert!(Instant::now() < deadline, "the log is not synced:\n{}", self.info_text());
            sleep(Duration::from_millis(10));
        }
    }

    /// Waits for the flush that follows the first write to a new shard.
    pub fn wait_for_first_flush(&mut self) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while self.info_text().contains("persisted_lsn=0,") {
            assert!(Instant::now() < deadline, "the first write is not flushed:\n{}", self.info_text());
            sleep(Duration::from_millis(20));
        }
    }

    /// Makes the log grow, but not the memtable, until a flush of the memtable has begun. Quick with small segments.
    pub fn begin_flush(&mut self) {
        let (before, until) = (self.info("memtable_switches"), Instant::now() + Duration::from_secs(60));
        let filler = vec![vec![b"SET".to_vec(), b"filler".to_vec(), vec![b'x'; 10_000]]; 200];
        while self.info("memtable_switches") == before {
            assert!(Instant::now() < until, "no flush begins");
            assert!(self.must_all(&filler).iter().all(|reply| *reply == Value::ok()));
        }
    }

    /// Sends a command. Fails the test if there is no reply.
    pub fn must(&mut self, args: &[Vec<u8>]) -> Value {
        match self.call(args) {
            Ok(value) => value,
            Err(e) => panic!("no reply to {}: {e}", args[0].escape_ascii()),
        }
    }

    pub fn read(&mut self) -> io::Result<Value> {
        self.read_raw().map(|(value, _)| value)
    }

    /// The next reply, decoded and as bytes.
    pub fn read_raw(&mut self) -> io::Result<(Value, Vec<u8>)> {
        self.raw.clear();
        let value = self.value()?;
        Ok((value, std::mem::take(&mut self.raw)))
    }

    /// Reads until the server closes the connection.
    pub fn read_to_close(&mut self) -> io::Result<Vec<u8>> {
        let mut rest = Vec::new();
        match self.stream.read_to_end(&mut rest) {
            Ok(_) => Ok(rest),
            // If the server closes the connection with unread data, the kernel sends a reset.
            Err(e) if e.kind() == io::ErrorKind::ConnectionReset => Ok(rest),
            Err(e) => Err(e),
        }
    }

    fn value(&mut self) -> io::Result<Value> {
        let line = self.line()?;
        let (&kind, rest) = line.split_first().ok_or_else(|| broken("an empty line"))?;
        Ok(match kind {
            b'+' => Value::Simple(rest.to_vec()),
            b'-' => Value::Error(rest.to_vec()),
            b':' => Value::Int(number(rest)?),
            b'$' => match number(rest)? {
                -1 => Value::NilBulk,
                len => Value::Bulk(self.payload(len)?),
            },
            b'=' => Value::Verbatim(self.payload(number(rest)?)?),
            b'*' => match number(rest)? {
                -1 => Value::NilArray,
                len => Value::Array(self.values(len)?),
            },
            b'~' => Value::Set(self.values(number(rest)?)?),
            b'>' => Value::Push(self.values(number(rest)?)?),
            b'%' => Value::Map(
                (0..number(rest)?).map(|_| Ok((self.value()?, self.value()?))).collect::<io::Result<_>>()?,
            ),
            b'_' => Value::Null,
            b',' => Value::Double(rest.to_vec()),
            b'(' => Value::BigNumber(rest.to_vec()),
            b'#' => Value::Bool(rest == b"t"),
            other => return Err(broken(&format!("type byte {:?}", char::from(other)))),
        })
    }

    fn values(&mut self, count: i64) -> io::Result<Vec<Value>> {
        (0..count).map(|_| self.value()).collect()
    }

    fn line(&mut self) -> io::Result<Vec<u8>> {
        let start = self.raw.len();
        self.stream.read_until(b'\n', &mut self.raw)?;
        match &self.raw[start..] {
            [] => Err(io::ErrorKind::UnexpectedEof.into()),
            [line @ .., b'\r', b'\n'] => Ok(line.to_vec()),
            other => Err(broken(&format!("a line without CRLF: {}", other.escape_ascii()))),
        }
    }

    fn payload(&mut self, len: i64) -> io::Result<Vec<u8>> {
        let len = usize::try_from(len).map_err(|_| broken("a negative length"))?;
        let start = self.raw.len();
        self.raw.resize(start + len + 2, 0);
        self.stream.read_exact(&mut self.raw[start..])?;
        if &self.raw[start + len..] != b"\r\n" {
            return Err(broken("a payload without CRLF"));
        }
        Ok(self.raw[start..start + len].to_vec())
    }
}

fn encode(args: &[Vec<u8>], out: &mut Vec<u8>) {
    out.extend_from_slice(format!("*{}\r\n", args.len()).as_bytes());
    for arg in args {
        out.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
        out.extend_from_slice(arg);
        out.extend_from_slice(b"\r\n");
    }
}

fn number(text: &[u8]) -> io::Result<i64> {
    let text = std::str::from_utf8(text).map_err(|_| broken("a number that is not text"))?;
    text.parse().map_err(|_| broken(&format!("the number {text:?}")))
}

fn broken(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the reply is no RESP: {what}"))
}
