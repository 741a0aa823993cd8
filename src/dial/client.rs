//! A blocking client: sends commands, and waits for their replies.

pub use crate::decode::Reply;
use crate::decode::{BadLine, Decoder, LINE_MAX_BYTES};
use crate::refusal::Refusal;
use crate::stream::Stream;
use socket2::{SockRef, TcpKeepalive};
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::time::Duration;

const TEXT_MAX_BYTES: usize = 1 << 30;
const READ_BYTES: usize = 64 << 10;
/// A machine that loses its power closes no connection. These probes find that out, if a timeout would take longer.
const PROBE_EVERY: Duration = Duration::from_secs(5);
const PROBES: u32 = 3;

/// Why a command has failed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The server has replied with this error.
    #[error("{0}")]
    Refused(String),
    /// The server was not reached, or the connection has ended.
    #[error(transparent)]
    Lost(#[from] io::Error),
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
    while line.len() < LINE_MAX_BYTES && stream.read(&mut byte)? > 0 && byte != *b"\n" {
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
pub struct Client {
    stream: BufReader<Stream>,
    decoder: Decoder,
}

impl Client {
    pub fn new(stream: Stream) -> Client {
        Client { stream: BufReader::with_capacity(READ_BYTES, stream), decoder: Decoder::new(TEXT_MAX_BYTES) }
    }

    /// Sets the timeout for each read and each write. None: there is no timeout.
    pub fn set_patience(&self, wait: Option<Duration>) -> io::Result<()> {
        let tcp = self.stream.get_ref().tcp();
        if wait.is_none_or(|wait| wait > (PROBES + 1) * PROBE_EVERY) {
            let probes =
                TcpKeepalive::new().with_time(PROBE_EVERY).with_interval(PROBE_EVERY).with_retries(PROBES);
            SockRef::from(tcp).set_tcp_keepalive(&probes)?;
        }
        tcp.set_write_timeout(wait)?;
        tcp.set_read_timeout(wait)
    }

    /// Sends a command, and waits for its reply.
    pub fn ask(&mut self, words: &[impl AsRef<[u8]>]) -> Result<Reply, Failure> {
        let mut command = Vec::new();
        encode(words, &mut command);
        self.stream.get_mut().write_all(&command)?;
        self.read()?.into_result().map_err(Failure::Refused)
    }

    /// Sends commands that are encoded already, and waits for so many replies.
    pub fn ask_all(&mut self, commands: &[u8], replies: usize) -> io::Result<Vec<Reply>> {
        // A server closes the connection after a protocol error, perhaps before all is sent. Its reply says why.
        let is_closed =
            |error: &io::Error| matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset);
        let sent = match self.stream.get_mut().write_all(commands) {
            Err(error) if !is_closed(&error) => return Err(error),
            sent => sent,
        };
        let read = |_| match self.read()? {
            Reply::Error(why) if matches!(Refusal::of(&why), Refusal::Protocol | Refusal::TooLong) => {
                Err(io::Error::other(why))
            }
            reply => Ok(reply),
        };
        let replies = (0..replies).map(read).collect::<io::Result<_>>()?;
        sent.map(|()| replies)
    }

    fn read(&mut self) -> io::Result<Reply> {
        loop {
            let mut input = match self.stream.fill_buf() {
                Ok([]) => {
                    return Err(self.decoder.finish().map_or_else(ended, |BadLine(line)| malformed(&line)));
                }
                Ok(input) => input,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            let before = input.len();
            let reply = self.decoder.feed(&mut input);
            let taken = before - input.len();
            self.stream.consume(taken);
            if let Some(reply) = reply.map_err(|BadLine(line)| malformed(&line))? {
                return Ok(reply);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn a_long_wait_asks_whether_the_other_machine_is_still_there() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        for (seconds, is_probed) in [(Some(5), false), (Some(600), true), (None, true)] {
            let ours = TcpStream::connect(listener.local_addr().expect("it is bound")).expect("it listens");
            let client = Client::new(Stream::plain(ours));
            client.set_patience(seconds.map(Duration::from_secs)).expect("it is open");
            assert_eq!(SockRef::from(client.stream.get_ref().tcp()).keepalive().ok(), Some(is_probed));
        }
    }

    #[test]
    fn replies_are_read_one_by_one() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let ours = TcpStream::connect(listener.local_addr().expect("it is bound")).expect("it listens");
        let (mut theirs, _) = listener.accept().expect("the client has connected");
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
