//! Commands and replies over a connection.

use crate::stream::Stream;
use std::fmt;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::time::Duration;

/// Longest accepted line of a reply.
const LINE_MAX_BYTES: u64 = 64 << 10;
const TEXT_MAX_BYTES: usize = 1 << 30;
const ITEMS_MAX: usize = 1 << 22;

/// Why a server does not do what it was asked.
#[derive(Debug)]
pub enum Failure {
    /// It refuses, and says why. Another attempt would be refused too.
    Refused(String),
    /// It was not reached, or the connection has ended.
    Lost(io::Error),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Refused(why) => f.write_str(why),
            Failure::Lost(error) => error.fmt(f),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        Failure::Lost(error)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Nil,
    Int(i64),
    /// A status or a text.
    Text(Vec<u8>),
    Error(String),
    Array(Vec<Reply>),
}

impl Reply {
    /// A text, or an empty one.
    pub fn text(&self) -> String {
        match self {
            Reply::Text(text) => String::from_utf8_lossy(text).into_owned(),
            Reply::Int(number) => number.to_string(),
            _ => String::new(),
        }
    }

    pub fn number(&self) -> u64 {
        match self {
            Reply::Int(number) => u64::try_from(*number).unwrap_or(0),
            _ => 0,
        }
    }

    pub fn items(&self) -> &[Reply] {
        match self {
            Reply::Array(items) => items,
            _ => &[],
        }
    }
}

/// Appends a command.
pub fn encode(words: &[impl AsRef<[u8]>], out: &mut Vec<u8>) {
    out.extend_from_slice(format!("*{}\r\n", words.len()).as_bytes());
    for word in words {
        let word = word.as_ref();
        out.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
        out.extend_from_slice(word);
        out.extend_from_slice(b"\r\n");
    }
}

/// Sends a command that must be answered with a status, and reads no further: what follows may be something else.
pub fn ask_for_status(mut stream: &Stream, words: &[impl AsRef<[u8]>]) -> Result<(), Failure> {
    let mut command = Vec::new();
    encode(words, &mut command);
    stream.write_all(&command)?;
    let (mut line, mut byte) = (Vec::new(), [0]);
    while line.len() < LINE_MAX_BYTES as usize && stream.read(&mut byte)? > 0 && byte != *b"\n" {
        line.push(byte[0]);
    }
    match line.first() {
        Some(b'+') => Ok(()),
        Some(b'-') => Err(Failure::Refused(String::from_utf8_lossy(line[1..].trim_ascii_end()).into_owned())),
        Some(_) => Err(malformed(&line).into()),
        None => Err(ended().into()),
    }
}

fn ended() -> io::Error {
    io::Error::new(ErrorKind::UnexpectedEof, "the server has closed the connection")
}

fn malformed(line: &[u8]) -> io::Error {
    let why = match crate::trust::is_alert(line) {
        true => "the server speaks TLS here, and was not asked to: --tls does".to_owned(),
        false => format!("no reply: {}", line[..line.len().min(100)].escape_ascii()),
    };
    io::Error::new(ErrorKind::InvalidData, why)
}

/// A connection for commands and replies in RESP2.
pub struct Client(BufReader<Stream>);

impl Client {
    pub fn new(stream: Stream) -> Client {
        Client(BufReader::new(stream))
    }

    /// How long each reply may take, and how long the server may take nothing of what is sent. None: for ever.
    pub fn set_patience(&self, wait: Option<Duration>) -> io::Result<()> {
        self.0.get_ref().tcp().set_write_timeout(wait)?;
        self.0.get_ref().tcp().set_read_timeout(wait)
    }

    /// Sends a command, and waits for its reply.
    pub fn ask(&mut self, words: &[impl AsRef<[u8]>]) -> Result<Reply, Failure> {
        let mut command = Vec::new();
        encode(words, &mut command);
        match self.ask_all(&command, 1)?.pop() {
            Some(Reply::Error(why)) => Err(Failure::Refused(why)),
            reply => Ok(reply.unwrap_or(Reply::Nil)),
        }
    }

    /// Sends commands that are encoded already, and waits for so many replies.
    pub fn ask_all(&mut self, commands: &[u8], replies: usize) -> io::Result<Vec<Reply>> {
        self.0.get_mut().write_all(commands)?;
        (0..replies).map(|_| self.read()).collect()
    }

    fn read(&mut self) -> io::Result<Reply> {
        let mut line = Vec::new();
        (&mut self.0).take(LINE_MAX_BYTES).read_until(b'\n', &mut line)?;
        if line.is_empty() {
            return Err(ended());
        }
        let parts = line.strip_suffix(b"\r\n").and_then(<[u8]>::split_first);
        let (kind, text) = parts.ok_or_else(|| malformed(&line))?;
        let number = || str::from_utf8(text).ok().and_then(|text| text.parse::<i64>().ok());
        let number = || number().ok_or_else(|| malformed(&line));
        let count = |most: usize| {
            let count = usize::try_from(number()?).ok().filter(|count| *count <= most);
            count.ok_or_else(|| malformed(&line))
        };
        Ok(match kind {
            b'+' => Reply::Text(text.to_vec()),
            b'-' => Reply::Error(String::from_utf8_lossy(text).into_owned()),
            b':' => Reply::Int(number()?),
            b'$' | b'*' if text == b"-1" => Reply::Nil,
            b'$' => {
                let mut text = vec![0; count(TEXT_MAX_BYTES)? + 2];
                self.0.read_exact(&mut text)?;
                text.truncate(text.len() - 2);
                Reply::Text(text)
            }
            b'*' => Reply::Array((0..count(ITEMS_MAX)?).map(|_| self.read()).collect::<io::Result<_>>()?),
            _ => return Err(malformed(&line)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn replies_are_read_one_by_one() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let ours = TcpStream::connect(listener.local_addr().expect("it is bound")).expect("it listens");
        let (mut theirs, _) = listener.accept().expect("somebody has connected");
        theirs
            .write_all(b"+OK\r\n*3\r\n:-7\r\n$3\r\na\r\n\r\n*1\r\n$-1\r\n-ERR no\r\n\x15\x03\x03")
            .expect("open");
        drop(theirs);
        let mut client = Client::new(Stream::plain(ours));
        let nested = vec![Reply::Int(-7), Reply::Text(b"a\r\n".into()), Reply::Array(vec![Reply::Nil])];
        let expected = [Reply::Text(b"OK".into()), Reply::Array(nested), Reply::Error("ERR no".into())];
        assert_eq!(client.ask_all(b"", 3).expect("they are replies"), expected);
        assert!(client.read().expect_err("no reply").to_string().contains("speaks TLS"));
        assert_eq!(client.read().expect_err("the end").kind(), ErrorKind::UnexpectedEof);
    }
}
