//! MIGRATE: copies keys to another server with RESTORE, and deletes them here, one key at a time.
//!
//! Keys are read and deleted through a client connection to this node, and are not locked meanwhile. A key is
//! deleted only if it is still as the target has acknowledged it; otherwise it is copied again. So after any
//! failure its newest value is on at least one side.

use crate::common::connections::connect_here;
use crate::common::cores::Cores;
use haypile_base::error::ClientError;
use haypile_base::limits::{self, MIGRATE_WAIT_MAX};
use haypile_base::resp::reply::Reply;
use haypile_commands::types::dump::kind;
use haypile_engine::scheduler::messages::Migration;
use haypile_frontend::request::session::Session;
use haypile_io::peer::client::{Client, Value};
use haypile_io::tls::socket::Socket;
use std::io;
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Each holds a value in memory.
static TURNS: Semaphore = Semaphore::const_new(limits::MIGRATES_MAX);
/// How often a key that clients keep changing is copied.
const TRIES: u32 = 5;
/// The timeout is for a silent target, so a large value gets a millisecond more for each so many bytes.
const BYTES_PER_MS: u64 = 10_000;
/// WATCH does not notice changes of consumer groups.
const DELETE_IF_SAME: &[u8] =
    b"if redis.call('DUMP', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end";

enum Failure {
    /// The target has refused one key. The others are still tried.
    Key(ClientError),
    All(ClientError),
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Failure {
        Failure::All(error)
    }
}

struct Mover<'m> {
    plan: &'m Migration,
    here: Client<UnixStream>,
    /// Connected when the first key is found.
    there: Option<Client<Socket>>,
    encrypted: bool,
}

pub async fn run(cores: &Cores, plan: &Migration) -> Reply {
    move_all(cores, plan).await.unwrap_or_else(Reply::Error)
}

async fn move_all(cores: &Cores, plan: &Migration) -> Result<Reply, ClientError> {
    let Ok(Ok(_turn)) = timeout(plan.timeout, TURNS.acquire()).await else {
        return Err(ClientError::fixed("TRYAGAIN too many MIGRATE commands are running"));
    };
    let ours = connect_here(cores, Session::of_this_node).map_err(failed_here)?;
    let here = Client::new(ours, limits::CODIS_REPLY_MAX_BYTES);
    let mut mover = Mover { plan, here, there: None, encrypted: cores.config().tls_cluster };
    if plan.table.0 > 0 {
        mover.ask_here(&[&[b"SELECT", plan.table.0.to_string().as_bytes()]]).await?;
    }
    let mut refused = None;
    for name in &plan.keys {
        match mover.move_key(name).await {
            Ok(()) => {}
            Err(Failure::Key(error)) => refused = refused.or(Some(error)),
            Err(Failure::All(error)) => return Err(error),
        }
    }
    refused.map_or(Ok(if mover.there.is_some() { Reply::Ok } else { Reply::Simple("NOKEY") }), Err)
}

fn failed_here(error: io::Error) -> ClientError {
    ClientError::new(format!("ERR the keys of this node cannot be reached: {error}"))
}

impl Mover<'_> {
    /// Sends commands to this node. Any error among the replies is the result.
    async fn ask_here<const N: usize>(
        &mut self,
        commands: &[&[&[u8]]; N],
    ) -> Result<[Value; N], ClientError> {
        let mut replies = [const { Value::Nil }; N];
        let asked = async {
            commands.iter().for_each(|command| self.here.add(command));
            self.here.flush().await?;
            for reply in &mut replies {
                *reply = self.here.read().await?;
            }
            Ok(())
        };
        timeout(MIGRATE_WAIT_MAX, asked).await.map_err(io::Error::from).flatten().map_err(failed_here)?;
        let inner = if let Some(Value::Array(executed)) = replies.last() { &executed[..] } else { &[] };
        match replies.iter().chain(inner).find(|reply| matches!(reply, Value::Error(_))) {
            Some(Value::Error(why)) => Err(ClientError::new(why.clone())),
            _ => Ok(replies),
        }
    }

    async fn connect(&self) -> Result<Client<Socket>, ClientError> {
        let Migration { to, to_table, login, .. } = self.plan;
        let socket = timeout(self.plan.timeout, Socket::connect(&to.host, to.port, self.encrypted)).await;
        // Aborted, so that no RESTORE arrives long after this command has failed.
        let socket = socket.map_err(io::Error::from).flatten().and_then(|socket| {
            socket.abort_when_closed()?;
            Ok(socket)
        });
        let socket =
            socket.map_err(|_| ClientError::fixed("IOERR error or timeout connecting to the client"))?;
        let mut there = Client::new(socket, limits::REDIS_LINE_MAX_BYTES);
        if !login.is_empty() {
            let auth: Vec<&[u8]> =
                [&b"AUTH"[..]].into_iter().chain(login.iter().map(|word| &word[..])).collect();
            ask(&mut there, &auth, self.plan.timeout).await??;
        }
        ask(&mut there, &[b"SELECT", to_table.to_string().as_bytes()], self.plan.timeout).await??;
        Ok(there)
    }

    async fn ask_there(&mut self, words: &[&[u8]]) -> Result<(), Failure> {
        let there = match self.there.take() {
            Some(there) => there,
            None => self.connect().await?,
        };
        ask(self.there.insert(there), words, self.plan.timeout).await?.map_err(Failure::Key)
    }

    async fn move_key(&mut self, name: &[u8]) -> Result<(), Failure> {
        for tries in 0..TRIES {
            self.ask_here(&[&[b"UNWATCH"], &[b"WATCH", name]]).await?;
            let (ttl_ms, payload) = match self.ask_here(&[&[b"PTTL", name], &[b"DUMP", name]]).await? {
                [Value::Int(ttl_ms), Value::Text(payload)] => {
                    (if ttl_ms < 0 { 0 } else { ttl_ms.max(1) }, payload)
                }
                _ if tries == 0 => return Ok(()),
                // A client has deleted it since it was copied, or another MIGRATE has moved it to the same target.
                _ => break,
            };
            let ttl_ms = ttl_ms.to_string();
            let restore = [b"RESTORE", name, ttl_ms.as_bytes(), &payload, b"REPLACE"];
            self.ask_there(&restore[..if self.plan.replace || tries > 0 { 5 } else { 4 }]).await?;
            if self.plan.copy {
                return Ok(());
            }
            let delete: &[&[u8]] = match payload.first() {
                Some(&(kind::STREAM_2 | kind::STREAM_5)) => &[b"EVAL", DELETE_IF_SAME, b"1", name, &payload],
                _ => &[b"DEL", name],
            };
            let [.., executed] = self.ask_here(&[&[b"MULTI"], delete, &[b"EXEC"]]).await?;
            if matches!(executed, Value::Array(deleted) if matches!(deleted[..], [Value::Int(_)])) {
                return Ok(());
            }
        }
        let name = String::from_utf8_lossy(name);
        let why =
            format!("ERR key '{name}' has changed while it was migrated: the target has an older value");
        Err(Failure::Key(ClientError::new(why)))
    }
}

/// The inner error is the target's reply.
async fn ask(
    there: &mut Client<Socket>,
    words: &[&[u8]],
    patience: Duration,
) -> Result<Result<(), ClientError>, ClientError> {
    let bytes: usize = words.iter().map(|word| word.len()).sum();
    match timeout(patience + Duration::from_millis(bytes as u64 / BYTES_PER_MS), there.ask(words)).await {
        Ok(Ok(Value::Text(status))) if status == b"OK" => Ok(Ok(())),
        Ok(Ok(Value::Error(why))) => {
            Ok(Err(ClientError::new(format!("ERR Target instance replied with error: {why}"))))
        }
        _ => Err(ClientError::fixed("IOERR error or timeout reading to target instance")),
    }
}
