//! An asynchronous client for any server that speaks RESP2.

use dial::decode::{BadLine, Decoder};
use dial::trust::{WANTS_TLS, is_alert};
use haypile_base::limits;
use haypile_base::resp::encode;
use std::io;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};

pub use dial::decode::Reply as Value;

pub struct Client<S> {
    stream: BufReader<S>,
    out: Vec<u8>,
    decoder: Decoder,
}

fn malformed(BadLine(line): BadLine) -> io::Error {
    let why = match is_alert(&line) {
        true => WANTS_TLS.to_owned(),
        false => format!("no reply: {}", String::from_utf8_lossy(&line).trim_end()),
    };
    io::Error::new(io::ErrorKind::InvalidData, why)
}

impl<S: AsyncRead + AsyncWrite + Unpin> Client<S> {
    /// `text_max_bytes` is the longest bulk string that it accepts.
    pub fn new(stream: S, text_max_bytes: usize) -> Client<S> {
        Client { stream: BufReader::new(stream), out: Vec::new(), decoder: Decoder::new(text_max_bytes) }
    }

    /// The stream, and the bytes received behind the last reply.
    pub fn into_parts(self) -> (S, Vec<u8>) {
        let rest = self.stream.buffer().to_vec();
        (self.stream.into_inner(), rest)
    }

    pub fn stream(&self) -> &S {
        self.stream.get_ref()
    }

    /// Adds a command to those that `flush` sends.
    pub fn add(&mut self, words: &[impl AsRef<[u8]>]) {
        encode::command(words.iter().map(AsRef::as_ref), &mut self.out);
    }

    pub fn unsent_bytes(&self) -> usize {
        self.out.len()
    }

    pub async fn flush(&mut self) -> io::Result<()> {
        self.stream.write_all(&self.out).await?;
        self.stream.flush().await?;
        self.out.clear();
        self.out.shrink_to(limits::CODIS_BYTES);
        Ok(())
    }

    /// Sends a command, and waits for its reply.
    pub async fn ask(&mut self, words: &[impl AsRef<[u8]>]) -> io::Result<Value> {
        self.add(words);
        self.flush().await?;
        self.read().await
    }

    /// The next reply.
    pub async fn read(&mut self) -> io::Result<Value> {
        loop {
            let mut input = self.stream.fill_buf().await?;
            if input.is_empty() {
                return Err(self.decoder.finish().map_or(io::ErrorKind::UnexpectedEof.into(), malformed));
            }
            let before = input.len();
            let reply = self.decoder.feed(&mut input);
            let taken = before - input.len();
            self.stream.consume(taken);
            if let Some(reply) = reply.map_err(malformed)? {
                return Ok(reply);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn replies_are_read_one_by_one() {
        let (ours, mut theirs) = tokio::io::duplex(1 << 10);
        let mut client = Client::new(ours, 10);
        theirs
            .write_all(b"+OK\r\n*3\r\n:-7\r\n$3\r\na\r\n\r\n*1\r\n$-1\r\n-ERR no\r\n!")
            .await
            .expect("the pipe has capacity");
        drop(theirs);
        let text = |text: &str| Value::Text(text.into());
        let nested = Value::Array(vec![Value::Int(-7), text("a\r\n"), Value::Array(vec![Value::Nil])]);
        for expected in [text("OK"), nested, Value::Error("ERR no".into())] {
            assert_eq!(client.read().await.expect("it is a reply"), expected);
        }
        assert_eq!(client.read().await.expect_err("no reply").kind(), io::ErrorKind::InvalidData);
        assert_eq!(client.read().await.expect_err("the end").kind(), io::ErrorKind::UnexpectedEof);
    }
}
