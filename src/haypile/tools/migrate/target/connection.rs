//! A connection into a cluster that pipelines commands and reconnects when it is lost. `by_slot` and `by_key` each spread
//! their commands over several of them.

use dial::access::Server;
use dial::client::{Client, Failure, Reply, encode};
use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

pub const NO_NODES: &str = "the cluster has no nodes";

/// The work of one connection, by database.
pub type Work<T> = BTreeMap<u32, Vec<T>>;

pub struct Connection {
    /// The nodes that it may use. After a failure it tries the next one.
    nodes: Arc<[Server]>,
    /// The index of the node that it uses now, or tries next.
    at: usize,
    timeout: Duration,
    /// The client, and the database that it has selected.
    open: Option<(Client, u32)>,
    losses: u64,
}

impl Connection {
    /// Connects only when it is first used, beginning with the node `first`. `timeout` holds for each reply.
    pub fn new(nodes: Arc<[Server]>, first: usize, timeout: Duration) -> Connection {
        Connection { at: first % nodes.len().max(1), nodes, timeout, open: None, losses: 0 }
    }

    /// How often it was lost with commands in flight.
    pub fn losses(&self) -> u64 {
        self.losses
    }

    /// Connects and selects a database, as far as that is necessary. It waits for the reply to SELECT, so that no command
    /// can reach another database.
    pub fn select(&mut self, db: u32) -> Result<&mut Client, String> {
        let (mut client, selected) = match self.open.take() {
            Some(open) => open,
            None => (self.connect()?, 0),
        };
        if selected != db {
            match client.ask(&["SELECT", &db.to_string()]) {
                Ok(_) => {}
                Err(Failure::Refused(why)) => {
                    self.open = Some((client, selected));
                    return Err(format!("{}: SELECT {db}: {why}", self.nodes[self.at]));
                }
                Err(Failure::Lost(error)) => return Err(self.lost(&error)),
            }
        }
        Ok(&mut self.open.insert((client, db)).0)
    }

    /// Sends encoded commands to a database, and waits for this many replies. After an error, it is unknown which of the
    /// commands have run.
    pub fn ask_all(&mut self, db: u32, commands: &[u8], replies: usize) -> Result<Vec<Reply>, String> {
        self.select(db)?.ask_all(commands, replies).map_err(|error| self.lost(&error))
    }

    /// Like `ask_all`, for one command. An error reply is returned as `Ok`.
    pub fn ask(&mut self, db: u32, words: &[impl AsRef<[u8]>]) -> Result<Reply, String> {
        let mut command = Vec::new();
        encode(words, &mut command);
        Ok(self.ask_all(db, &command, 1)?.pop().unwrap_or(Reply::Nil))
    }

    /// Tries each node once.
    fn connect(&mut self) -> Result<Client, String> {
        let mut why = NO_NODES.to_owned();
        for _ in 0..self.nodes.len() {
            match self.nodes[self.at].client(self.timeout) {
                Ok(client) => return Ok(client),
                Err(failure) => why = self.leave_node(&failure),
            }
        }
        Err(why)
    }

    fn lost(&mut self, error: &io::Error) -> String {
        self.open = None;
        self.losses += 1;
        self.leave_node(error)
    }

    /// Moves on to the next node, and returns the error with the address of the current one.
    fn leave_node(&mut self, error: &dyn std::fmt::Display) -> String {
        let why = format!("{}: {error}", self.nodes[self.at]);
        self.at = (self.at + 1) % self.nodes.len();
        why
    }
}

/// Runs the work of each connection, all at the same time. Returns the results of those that had any work.
pub fn in_parallel<T: Sync, R: Send>(
    connections: &mut [Connection],
    work: &[Work<T>],
    run: impl Fn(&mut Connection, &Work<T>) -> R + Sync,
) -> Vec<R> {
    let busy = connections.iter_mut().zip(work).filter(|(_, work)| !work.is_empty());
    at_once(busy, |(connection, work)| run(connection, work))
}

/// Runs the first job on this thread, and each other one on a thread of its own.
pub fn at_once<J: Send, R: Send>(mut jobs: impl Iterator<Item = J>, run: impl Fn(J) -> R + Sync) -> Vec<R> {
    let (own, run) = (jobs.next(), &run);
    thread::scope(|scope| {
        let threads: Vec<_> = jobs.map(|job| scope.spawn(move || run(job))).collect();
        let own = own.map(run);
        let others =
            threads.into_iter().map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)));
        own.into_iter().chain(others).collect()
    })
}
