//! Loads data into a node in bulk: pipelines commands over several connections, and fails at the first error reply.
//!
//! Each connection has a thread, so the caller reads its files while the node works. The commands of one connection run
//! in order, so all commands on one key must use the same connection.

use dial::access::Server;
use dial::stream::Stream;
use haypile_base::resp::encode;
use haypile_base::resp::parse::{ParseLimits, Parser};
use haypile_base::util::locked;
use haypile_replication::from_redis::rdb::readable;
use haypile_replication::from_redis::replies::Replies;
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64;

const CONNECTIONS: usize = 4;
/// A batch is sent when it has this many commands or bytes.
const BATCH_COMMANDS: usize = 500;
const BATCH_BYTES: usize = 256 << 10;
const READ_BYTES: usize = 64 << 10;

#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    commands: usize,
}

struct Connection {
    batch: Batch,
    selected: Option<u32>,
    give: SyncSender<Batch>,
    thread: JoinHandle<()>,
}

/// The state that all connections share.
#[derive(Default)]
struct Common {
    /// The number of batches that are not answered yet.
    open: AtomicUsize,
    failed: Mutex<Option<String>>,
}

impl Common {
    fn check(&self) -> Result<(), String> {
        locked(&self.failed).clone().map_or(Ok(()), Err)
    }
}

pub struct Loader {
    connections: Vec<Connection>,
    common: Arc<Common>,
    /// The databases that the node is known to have.
    databases: BTreeSet<u32>,
}

impl Loader {
    pub fn new(to: &Server) -> Result<Loader, String> {
        let common = Arc::new(Common::default());
        let connect = |_| {
            let stream = to.connect().map_err(|why| format!("{to}: {why}"))?;
            let ((give, take), common) = (sync_channel(1), common.clone());
            let thread = thread::Builder::new().name("import".into());
            let thread = thread.spawn(move || serve(&stream, &take, &common));
            let thread = thread.map_err(|error| format!("starting a thread: {error}"))?;
            Ok(Connection { batch: Batch::default(), selected: None, give, thread })
        };
        let connections = (0..CONNECTIONS).map(connect).collect::<Result<_, String>>()?;
        Ok(Loader { connections, common, databases: BTreeSet::new() })
    }

    /// The connection for commands on this key.
    pub fn connection_for(name: &[u8]) -> usize {
        (xxh3_64(name) % CONNECTIONS as u64) as usize
    }

    /// Queues the command that `encode` appends. Fails if an earlier command was refused.
    pub fn send(
        &mut self,
        connection: usize,
        db: u32,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), String> {
        self.push(connection, db, 1, encode)
    }

    /// Like `send`, but the command sees the keys that had not expired at `moment_ms`, in milliseconds since the epoch.
    /// With 0, it sees all expired keys that are still stored.
    pub fn send_at(
        &mut self,
        moment_ms: u64,
        connection: usize,
        db: u32,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), String> {
        let moment = moment_ms.to_string();
        self.push(connection, db, 4, |out| {
            encode::command([&b"MULTI"[..]].into_iter(), out);
            encode::command([&b"HAYPILE-AT"[..], moment.as_bytes()].into_iter(), out);
            encode(out);
            encode::command([&b"EXEC"[..]].into_iter(), out);
        })
    }

    /// Adds this many commands to a connection's batch. They are sent together.
    fn push(
        &mut self,
        connection: usize,
        db: u32,
        commands: usize,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), String> {
        if self.connections[connection].selected != Some(db) {
            self.select(connection, db)?;
        }
        let of = &mut self.connections[connection];
        encode(&mut of.batch.bytes);
        of.batch.commands += commands;
        if of.batch.commands >= BATCH_COMMANDS || of.batch.bytes.len() >= BATCH_BYTES {
            self.flush(connection)?;
        }
        Ok(())
    }

    fn select(&mut self, connection: usize, db: u32) -> Result<(), String> {
        let (of, number) = (&mut self.connections[connection], db.to_string());
        encode::command([&b"SELECT"[..], number.as_bytes()].into_iter(), &mut of.batch.bytes);
        of.batch.commands += 1;
        of.selected = Some(db);
        // If the node lacks this database, the next commands would run in another one.
        if !self.databases.contains(&db) {
            self.wait()?;
            self.databases.insert(db);
        }
        Ok(())
    }

    pub fn command(&mut self, connection: usize, db: u32, words: &[&[u8]]) -> Result<(), String> {
        self.send(connection, db, |out| encode::command(words.iter().copied(), out))
    }

    fn flush(&mut self, connection: usize) -> Result<(), String> {
        self.common.check()?;
        let of = &mut self.connections[connection];
        if of.batch.commands > 0 {
            self.common.open.fetch_add(1, Ordering::AcqRel);
            let sent = of.give.send(std::mem::take(&mut of.batch));
            sent.map_err(|_| "a connection has ended")?;
        }
        Ok(())
    }

    /// Waits until all queued commands are answered.
    pub fn wait(&mut self) -> Result<(), String> {
        (0..CONNECTIONS).try_for_each(|connection| self.flush(connection))?;
        while self.common.open.load(Ordering::Acquire) > 0 {
            thread::sleep(Duration::from_millis(1));
        }
        self.common.check()
    }
}

impl Drop for Loader {
    fn drop(&mut self) {
        for Connection { give, thread, .. } in self.connections.drain(..) {
            drop(give);
            // A thread that has failed has stored its error in `Common`.
            let _ = thread.join();
        }
    }
}

fn serve(stream: &Stream, take: &Receiver<Batch>, common: &Common) {
    let mut replies = Replies::default();
    for batch in take {
        if common.check().is_ok()
            && let Err(why) = exchange(stream, &batch, &mut replies)
        {
            locked(&common.failed).get_or_insert(why);
        }
        common.open.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Sends a batch and reads its replies at the same time: they may be too long for the socket's buffers.
fn exchange(stream: &Stream, batch: &Batch, replies: &mut Replies) -> Result<(), String> {
    thread::scope(|scope| {
        let (mut to, mut from) = (stream, stream);
        let written = scope.spawn(move || to.write_all(&batch.bytes));
        let (mut answered, mut refused) = (0, None);
        let mut buffer = vec![0; READ_BYTES];
        while answered < batch.commands {
            let count = from.read(&mut buffer).map_err(|error| error.to_string())?;
            if count == 0 {
                return Err("the server has closed the connection".to_owned());
            }
            let fed = replies.feed(&buffer[..count], |reply| {
                if let Err(error) = reply {
                    refused.get_or_insert((answered, error));
                }
                answered += 1;
            });
            fed.map_err(|malformed| malformed.to_string())?;
        }
        let written = written.join().map_err(|_| "writing has failed")?;
        written.map_err(|error| error.to_string())?;
        refused.map_or(Ok(()), |(at, error)| Err(format!("{}: {error}", command_name(&batch.bytes, at))))
    })
}

/// The first two words of a batch's command, for an error message. For EXEC, those of the command before it, whose
/// error it reports.
fn command_name(bytes: &[u8], at: usize) -> String {
    let (mut parser, mut rest, mut text) = (Parser::new(), bytes, "a command".to_owned());
    let limits = ParseLimits { bulk_max_bytes: u64::MAX, ..ParseLimits::default() };
    for number in 0..=at {
        let Ok(Some(size)) = parser.parse(rest, &limits) else { break };
        let args = parser.args(rest);
        if number + 1 >= at && !args.is(0, "exec") {
            let words = (0..args.len().min(2)).map(|at| readable(args.get(at)));
            text = words.collect::<Vec<_>>().join(" ");
        }
        rest = &rest[size..];
        parser.advance();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_refused_is_named() {
        let mut bytes = Vec::new();
        for words in [&["MULTI"][..], &["INCR", "a", "b"], &["EXEC"], &["PING"]] {
            encode::command(words.iter().map(|word| word.as_bytes()), &mut bytes);
        }
        let names = [0, 1, 2, 3].map(|at| command_name(&bytes, at));
        assert_eq!(names, ["MULTI", "INCR a", "INCR a", "PING"]);
    }
}
