//! The connection to the node that keys are moved to: messages out, acknowledgements in.

use super::messages::Message;
use bytes::Bytes;
use haypile_base::config::{Config, Password};
use haypile_base::error::ClientError;
use haypile_base::invariant;
use haypile_base::limits;
use haypile_base::slot::TableId;
use haypile_base::slot::assignment::Peer;
use haypile_io::peer::client::{Client, Value};
use haypile_io::tls::socket::Socket;
use memchr::memmem;
use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// The most messages that may be unacknowledged. Both sides would block if this one kept writing without
/// reading.
const WINDOW: usize = 64;

/// Why keys were not moved.
#[derive(Debug, thiserror::Error)]
pub enum MoveError {
    #[error("connecting failed: {0}")]
    Connecting(String),
    #[error("{0} failed: {1}")]
    LoggingIn(&'static str, String),
    #[error("the other node does not answer")]
    Silent,
    #[error("the connection has ended: {0}")]
    Closed(#[from] io::Error),
    #[error("the other node says: {0}")]
    Refused(String),
    #[error("it was cancelled")]
    Cancelled,
    #[error("only users who may do everything have this node log in at another one")]
    NotAllowed,
    #[error("this node has become a replica")]
    IsReplica,
    /// An error of this node.
    #[error("{0}")]
    Here(String),
}

impl MoveError {
    /// The error that codis-server would reply with. Its synchronous commands (`waits`) and its asynchronous
    /// ones have different texts.
    pub fn client_error(&self, waits: bool, to: &Peer) -> ClientError {
        let text = match (self, waits) {
            (MoveError::Here(why), _) => format!("ERR {}", why.strip_prefix("ERR ").unwrap_or(why)),
            (MoveError::NotAllowed, _) => format!("NOPERM {self}"),
            (MoveError::IsReplica, _) => return ClientError::READONLY,
            (MoveError::Cancelled, _) => "ERR interrupted: canceled".into(),
            (MoveError::Connecting(_), true) => "IOERR error or timeout connecting to the client".into(),
            (MoveError::LoggingIn(what, _), true) => format!("ERR error on slotsrestore, {what} failed"),
            (MoveError::Silent | MoveError::Closed(_), true) => {
                "IOERR error or timeout reading from target".into()
            }
            (MoveError::Refused(_), true) => "ERR error on slotsrestore, migration failed".into(),
            (MoveError::Connecting(_), false) => format!("ERR create client to {to} failed"),
            (MoveError::Silent, false) => "ERR interrupted: migration timeout".into(),
            _ => "ERR interrupted: connection closed".into(),
        };
        ClientError::new(text)
    }
}

/// A connection as the target knows it. After a restart of the target, the id alone could be another
/// client's.
pub struct ClientIdentity {
    id: String,
    address: String,
}

pub struct Target {
    client: Client<Socket>,
    pub address: Peer,
    pub is_haypile: bool,
    /// When it was used last.
    pub used: Instant,
    /// The unacknowledged messages. For a part of a collection, it is the number of elements that the
    /// collection must then have at the target.
    outstanding: VecDeque<Option<u64>>,
    /// Messages were sent to a haypile node since it last confirmed a sync.
    pub has_unsynced: bool,
    /// A collection had too few elements, because its first parts expired before the last arrived.
    pub lacks_parts: bool,
    pub answer_wait: Duration,
}

/// Whether a WAITAOF reply says that the node and this many replicas have everything on disk.
pub fn has_synced(counts: &[Value], replicas: i64) -> bool {
    matches!(counts, [Value::Int(1), Value::Int(count)] if *count >= replicas)
}

/// What this node logs in with, if it is set.
pub fn password(config: &Config) -> &Password {
    if config.masterauth.is_set() { &config.masterauth } else { &config.requirepass }
}

impl Target {
    /// `own` is this node's id. The node may have more addresses than it knows of, and must not move keys to
    /// itself.
    pub async fn connect(
        config: &Config,
        own: &str,
        address: &Peer,
        table: TableId,
        answer_wait: Duration,
    ) -> Result<Target, MoveError> {
        let connecting =
            timeout(answer_wait, Socket::connect(&address.host, address.port, config.tls_cluster));
        let stream = match connecting.await {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => return Err(MoveError::Connecting(error.to_string())),
            Err(_) => return Err(MoveError::Connecting("it does not answer".into())),
        };
        // Abort instead of closing: a message that arrived after the next attempt would destroy what clients
        // have written there since.
        stream.abort_when_closed()?;
        let mut target = Target {
            client: Client::new(stream, limits::CODIS_REPLY_MAX_BYTES),
            address: address.clone(),
            is_haypile: false,
            used: Instant::now(),
            outstanding: VecDeque::new(),
            has_unsynced: false,
            lacks_parts: false,
            answer_wait,
        };
        let password = password(config);
        if password.is_set() {
            target.must("auth", &[b"AUTH", password.as_bytes()]).await?;
        }
        if table.0 > 0 {
            target.must("select", &[b"SELECT", table.0.to_string().as_bytes()]).await?;
        }
        let info = target.ask(&["INFO", "server"]).await?;
        let says =
            |line: &str| matches!(&info, Value::Text(text) if memmem::find(text, line.as_bytes()).is_some());
        if says(&format!("run_id:{own}")) {
            return Err(MoveError::Here("the target is this node itself".into()));
        }
        target.is_haypile = says("haypile_version:");
        Ok(target)
    }

    /// Makes the target kill the previous connection, so that it drops whatever it has not read from it yet.
    /// `last` identifies that connection, and is set to this one. This is skipped for a codis-server, which
    /// does not reveal how it identifies a connection.
    pub async fn replace_connection(&mut self, last: &mut Option<ClientIdentity>) -> Result<(), MoveError> {
        if !self.is_haypile {
            return Ok(());
        }
        if let Some(ClientIdentity { id, address }) = last.as_ref() {
            self.ask(&["CLIENT", "KILL", "ID", id, "ADDR", address]).await?;
        }
        let Value::Text(line) = self.ask(&["CLIENT", "INFO"]).await? else { return Ok(()) };
        let line = String::from_utf8_lossy(&line);
        let field = |name: &str| line.split(' ').find_map(|word| word.strip_prefix(name)).map(str::to_owned);
        *last = field("id=").zip(field("addr=")).map(|(id, address)| ClientIdentity { id, address });
        Ok(())
    }

    async fn must(&mut self, what: &'static str, words: &[&[u8]]) -> Result<(), MoveError> {
        match self.ask(words).await? {
            Value::Error(why) => Err(MoveError::LoggingIn(what, why)),
            _ => Ok(()),
        }
    }

    /// Whether all messages are acknowledged.
    pub fn is_idle(&self) -> bool {
        self.outstanding.is_empty()
    }

    /// Sends an ordinary command, and waits for its reply.
    pub async fn ask(&mut self, words: &[impl AsRef<[u8]>]) -> Result<Value, MoveError> {
        invariant!(self.is_idle(), "no acknowledgement is taken for a command's reply");
        let asking = timeout(self.answer_wait, self.client.ask(words));
        Ok(asking.await.map_err(|_| MoveError::Silent)??)
    }

    /// Queues a message. A refusal is reported by `acknowledged` at the latest.
    pub async fn send(&mut self, message: &Message) -> Result<(), MoveError> {
        self.send_part(message, None).await
    }

    /// Like `send`. `size` is the number of elements that the collection must have afterwards.
    pub async fn send_part(&mut self, message: &Message, size: Option<u64>) -> Result<(), MoveError> {
        self.client.add(message);
        self.outstanding.push_back(size);
        self.has_unsynced = self.is_haypile;
        if self.outstanding.len() >= WINDOW || self.client.unsent_bytes() >= limits::CODIS_BYTES {
            self.acknowledged().await?;
        }
        Ok(())
    }

    /// Waits until all messages are acknowledged.
    pub async fn acknowledged(&mut self) -> Result<(), MoveError> {
        timeout(self.answer_wait, self.client.flush()).await.map_err(|_| MoveError::Silent)??;
        while let Some(size) = self.outstanding.front().copied() {
            let reply =
                timeout(self.answer_wait, self.client.read()).await.map_err(|_| MoveError::Silent)??;
            self.outstanding.pop_front();
            match reply {
                Value::Array(parts) => match &parts[..] {
                    [_, Value::Text(code), Value::Text(has)] if code == b"0" => {
                        self.lacks_parts |= size.is_some_and(|size| *has != size.to_string().as_bytes());
                    }
                    [_, _, Value::Text(why)] => {
                        return Err(MoveError::Refused(String::from_utf8_lossy(why).into()));
                    }
                    _ => return Err(MoveError::Refused(format!("{parts:?}"))),
                },
                other => return Err(MoveError::Refused(format!("{other:?}"))),
            }
        }
        self.used = Instant::now();
        Ok(())
    }

    /// Waits until no message that was sent can still take effect, ignoring refusals.
    pub async fn settle(&mut self) -> Result<(), MoveError> {
        loop {
            match self.acknowledged().await {
                Ok(()) | Err(MoveError::Closed(_)) => return Ok(()),
                Err(MoveError::Refused(_)) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Deletes keys at the target. It uses DEL, because a node with a full disk refuses the messages.
    pub async fn delete(&mut self, names: &BTreeSet<Bytes>) -> Result<(), MoveError> {
        let words: Vec<&[u8]> = [&b"DEL"[..]].into_iter().chain(names.iter().map(|name| &name[..])).collect();
        match self.ask(&words).await? {
            Value::Error(why) => Err(MoveError::Refused(why)),
            _ => Ok(()),
        }
    }

    /// Waits until the target has synced what it was sent, and so has one of its replicas if it has any,
    /// because this node is about to delete the keys. Only a haypile node can confirm that.
    pub async fn is_durable(&mut self) -> Result<(), MoveError> {
        if !self.is_haypile {
            return Ok(());
        }
        let info = self.ask(&["INFO", "replication"]).await?;
        let has_replica =
            matches!(info, Value::Text(text) if memmem::find(&text, b",state=online,").is_some());
        let (replicas, wait_ms) = (i64::from(has_replica), self.answer_wait.as_millis() / 2);
        match self.ask(&["WAITAOF", "1", &replicas.to_string(), &wait_ms.to_string()]).await? {
            Value::Array(counts) if has_synced(&counts, replicas) => {
                self.has_unsynced = false;
                Ok(())
            }
            Value::Array(_) => Err(MoveError::Silent),
            other => Err(MoveError::Refused(format!("{other:?}"))),
        }
    }
}
