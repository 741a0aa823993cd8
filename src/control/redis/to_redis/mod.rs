//! Serves a Redis that replicates from this node: first an RDB file of everything, then a stream of commands.
//!
//! Programs that act like a replica, such as `redis-cli --rdb`, may ask for the file alone.

mod all_slots;
pub mod backlogs;
mod full_value;
mod lag_limit;
mod link;
mod merge;
mod probe;
mod rdb;
mod stream;

use self::backlogs::Backlogs;
use crate::common::whole_values::WholeValues;
use crate::primary::context::PrimaryContext;
use crate::primary::failed_disk::REFUSAL;
use haypile_base::limits::REPLICA_TICK;
use haypile_commands::types::dump::Reader;
use haypile_io::tls::socket::Socket;
use haypile_replication::protocol::handshake::RedisPeer;
use haypile_replication::to_redis::lists::Lists;
use link::RedisReplica;
use rdb::{Part, Wanted};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::rc::Rc;
use std::time::Duration;
use stream::Stream;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc::Receiver;
use tokio::time::{sleep, timeout};

/// Until the copy begins, an empty line is sent at this interval to show that this node is alive.
const SIGN_OF_LIFE: Duration = Duration::from_secs(1);
/// The length of the end mark of a copy, and of a stream's id.
const MARK_DIGITS: usize = 40;
const SILENT: &str = "it takes nothing any more";

/// Takes over a connection on which SYNC or PSYNC was received. `ip` is the host that is shown for the
/// replica, and `from` the address that it connects from.
pub fn attach(
    context: &Rc<PrimaryContext>,
    backlogs: &Rc<Backlogs>,
    stream: Socket,
    peer: RedisPeer,
    ip: String,
    from: String,
) {
    let (context, backlogs) = (context.clone(), backlogs.clone());
    tokio::task::spawn_local(async move {
        let _whole = WholeValues::needed();
        // A Redis reconnects at once. Its last link may not have seen its own end yet, and still has the stream.
        if peer.resumes.as_ref().is_some_and(|(id, _)| !backlogs.has(id)) {
            sleep(REPLICA_TICK).await;
        }
        context.cores.placements.wait_until_settled().await;
        let port = peer.port;
        match (Link { context: &context, socket: stream, peer, from }).run(&backlogs, &ip).await {
            Ok(()) => tracing::info!(ip, port, "a Redis has the copy that it asked for"),
            Err(why) => tracing::info!(ip, port, why, "a Redis has stopped replicating"),
        }
    });
}

struct Link<'h> {
    context: &'h Rc<PrimaryContext>,
    socket: Socket,
    peer: RedisPeer,
    from: String,
}

impl Link<'_> {
    async fn run(mut self, backlogs: &Backlogs, ip: &str) -> Result<(), String> {
        let (context, port) = (self.context, self.peer.port);
        self.admit().await?;
        if self.peer.only_copy {
            return self.copy_alone().await;
        }
        let placed = context.cores.placements.count();
        let resumes = self.peer.resumes.take();
        let mut replica = RedisReplica::new(context, ip.to_owned(), port);
        let resumed = resumes.and_then(|(id, number)| backlogs.take(&id, number, placed));
        context.replicas.counts.note_sync(resumed.is_none());
        let (stream, sent) = match resumed {
            Some((stream, sent)) => {
                self.send(format!("+CONTINUE {}\r\n", stream.id).as_bytes()).await?;
                tracing::info!(ip, port, behind = stream.offset - sent, "a Redis resumes replicating");
                (stream, sent)
            }
            None => {
                tracing::info!(ip, port, "a Redis replicates, and gets a copy of everything");
                (self.copy_all(&mut replica, placed).await?, 0)
            }
        };
        // After a copy with an end mark, the Redis must acknowledge first, or it could not tell the stream
        // from the copy.
        let begins = sent > 0 || !self.peer.takes_mark;
        let ended = replica.run(self.socket, stream, sent, begins).await;
        if let Some(stream) = ended.backlog {
            backlogs.keep(stream);
        }
        Err(ended.why)
    }

    /// Refuses the replica if it would get only a part of the keys. Must be repeated after a snapshot, because slots may
    /// have left meanwhile.
    async fn admit(&mut self) -> Result<(), String> {
        let RedisPeer { only_copy, only_functions, takes_part, .. } = self.peer;
        let checked = match self.context.cores.failed_slots().is_empty() {
            false => Err(REFUSAL.into()),
            true if only_functions || only_copy && takes_part => Ok(()),
            true => all_slots::check_offered(self.context),
        };
        if let Err(why) = &checked {
            self.send(format!("-ERR {why}\r\n").as_bytes()).await?;
        }
        checked
    }

    async fn copy_alone(&mut self) -> Result<(), String> {
        let cores = &self.context.cores;
        let shards = if self.peer.only_functions { Vec::new() } else { rdb::moment(cores).await? };
        self.admit().await?;
        if self.peer.knows_streams {
            self.send(format!("+FULLRESYNC {} 0\r\n", random_digits()).as_bytes()).await?;
        }
        // Redis 7.0 and later can ask for this.
        let reader = if self.peer.reader == Reader::Redis5 { Reader::Redis7 } else { self.peer.reader };
        let wanted = Wanted { reader, length_first: !self.peer.takes_mark, has_stream: false };
        let parts = rdb::begin(cores, shards, wanted).map_err(|error| error.to_string())?;
        self.send_copy(parts).await.map(drop)
    }

    /// Sends everything. Returns the stream that goes on from there.
    async fn copy_all(&mut self, replica: &mut RedisReplica<'_>, placed: u64) -> Result<Stream, String> {
        let cores = &self.context.cores;
        let reader = probe::reader(&self.peer, &self.from, cores.config().tls_replication).await;
        let snapshot = rdb::moment(cores).await?;
        self.admit().await?;
        let stream = Stream::new(cores, random_digits(), &snapshot, placed, reader);
        replica.needs(stream.needs());
        if self.peer.knows_streams {
            self.send(format!("+FULLRESYNC {} 0\r\n", stream.id).as_bytes()).await?;
        }
        let length_first = !self.peer.takes_mark;
        let wanted = Wanted { reader, length_first, has_stream: true };
        let parts = rdb::begin(cores, snapshot, wanted).map_err(|error| error.to_string())?;
        Ok(stream.with_lists(self.send_copy(parts).await?))
    }

    /// Sends a copy, either preceded by its length or followed by an end mark.
    async fn send_copy(&mut self, mut parts: Receiver<Part>) -> Result<Lists, String> {
        let mark = random_digits();
        let mut has_begun = false;
        loop {
            let part = match timeout(SIGN_OF_LIFE, parts.recv()).await {
                Ok(part) => part.ok_or("the thread that makes the copy has ended")?,
                Err(_) if has_begun => continue,
                Err(_) => {
                    self.send(b"\n").await?;
                    continue;
                }
            };
            match part {
                Part::Length(len) => self.send(format!("${len}\r\n").as_bytes()).await?,
                Part::Bytes(bytes) => {
                    if !has_begun && self.peer.takes_mark {
                        self.send(format!("$EOF:{mark}\r\n").as_bytes()).await?;
                    }
                    self.send(&bytes).await?;
                }
                Part::End(lists) => {
                    if self.peer.takes_mark {
                        self.send(mark.as_bytes()).await?;
                    }
                    return Ok(lists);
                }
                Part::Failed(why) => return Err(why),
            }
            has_begun = true;
        }
    }

    /// Sends all of this. Fails if the other side takes nothing for `repl-timeout`.
    async fn send(&mut self, mut bytes: &[u8]) -> Result<(), String> {
        let patience = Duration::from_secs(u64::from(self.context.cores.config().repl_timeout_s));
        let said = |error: io::Error| error.to_string();
        while !bytes.is_empty() {
            let sent = timeout(patience, self.socket.write(bytes)).await;
            match sent.map_err(|_| SILENT)?.map_err(said)? {
                0 => return Err("the connection was closed by the other side".into()),
                sent => bytes = &bytes[sent..],
            }
        }
        // Encrypted bytes may still be buffered here.
        timeout(patience, self.socket.flush()).await.map_err(|_| SILENT)?.map_err(said)
    }
}

/// Forty unpredictable hex digits, so that no copy contains them by chance or on purpose.
fn random_digits() -> String {
    // Each `RandomState` is keyed with random numbers from the system.
    let word = |_| format!("{:016x}", RandomState::new().hash_one(()));
    let mut digits: String = (0..MARK_DIGITS.div_ceil(16)).map(word).collect();
    digits.truncate(MARK_DIGITS);
    digits
}
