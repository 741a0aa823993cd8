//! A client's connection to any server that speaks RESP2: commands out, replies in.

use dial::trust::{WANTS_TLS, is_alert};
use haypile_base::limits;
use haypile_base::resp::encode;
use haypile_base::resp::number::parse_i64;
use std::io;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};

const LINE_MAX_BYTES: u64 = 64 << 10;
const ITEMS_MAX: usize = 1 << 22;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    Nil,
    Int(i64),
    Text(Vec<u8>),
    Error(String),
    Array(Vec<Value>),
}

pub struct Client<S> {
    stream: BufReader<S>,
    out: Vec<u8>,
    /// Longest accepted text.
    text_max_bytes: usize,
}

fn malformed(line: &[u8]) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("no reply: {}", String::from_utf8_lossy(line).trim_end()),
    )
}

impl<S: AsyncRead + AsyncWrite + Unpin> Client<S> {
    pub fn new(stream: S, text_max_bytes: usize) -> Client<S> {
        Client { stream: BufReader::new(stream), out: Vec::new(), text_max_bytes }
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
        let mut line = Vec::new();
        (&mut self.stream).take(LINE_MAX_BYTES).read_until(b'\n', &mut line).await?;
        if line.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if is_alert(&line) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, WANTS_TLS));
        }
        let Some((kind, text)) = line.strip_suffix(b"\r\n").and_then(<[u8]>::split_first) else {
            return Err(malformed(&line));
        };
        let number = || parse_i64(text).ok_or_else(|| malformed(&line));
        Ok(match kind {
            b'+' => Value::Text(text.to_vec()),
            b'-' => Value::Error(String::from_utf8_lossy(text).into_owned()),
            b':' => Value::Int(number()?),
            b'$' | b'*' if number()? < 0 => Value::Nil,
            b'$' => {
                let length = usize::try_from(number()?).ok().filter(|length| *length <= self.text_max_bytes);
                let mut text = vec![0; length.ok_or_else(|| malformed(&line))? + 2];
                self.stream.read_exact(&mut text).await?;
                text.truncate(text.len() - 2);
                Value::Text(text)
            }
            b'*' => {
                let count = usize::try_from(number()?).ok().filter(|count| *count <= ITEMS_MAX);
                let mut items = Vec::new();
                for _ in 0..count.ok_or_else(|| malformed(&line))? {
                    items.push(Box::pin(self.read()).await?);
                }
                Value::Array(items)
            }
            _ => return Err(malformed(&line)),
        })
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
            .expect("it has room");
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
