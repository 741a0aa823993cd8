//! A blocking client that connects when it is needed, and again after its connection was lost.

use crate::access::Server;
use crate::client::{Client, Failure, Reply, encode};
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

pub const NO_NODES: &str = "the cluster has no nodes";

/// A failure, and the address of the server concerned.
#[derive(Debug, thiserror::Error)]
#[error("{address}: {failure}")]
pub struct Failed {
    address: String,
    failure: Failure,
}

impl From<Failed> for String {
    fn from(failed: Failed) -> String {
        failed.to_string()
    }
}

impl From<Failed> for Failure {
    fn from(failed: Failed) -> Failure {
        failed.failure
    }
}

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

    pub fn to(server: &Server, timeout: Duration) -> Connection {
        Connection::new([server.clone()].into(), 0, timeout)
    }

    /// How often it was lost or closed. After each time, another process may answer.
    pub fn losses(&self) -> u64 {
        self.losses
    }

    pub fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// For callers that must know who answers: the next request does not connect.
    pub fn if_open(&mut self) -> Result<&mut Connection, Failed> {
        if self.is_open() {
            Ok(self)
        } else {
            Err(self.failed(io::Error::other("it is not connected").into()))
        }
    }

    pub fn close(&mut self) {
        self.losses += u64::from(self.open.take().is_some());
    }

    pub fn set_timeout(&mut self, timeout: Duration) -> Result<(), Failed> {
        self.timeout = timeout;
        let set = self.open.as_ref().map_or(Ok(()), |(client, _)| client.set_patience(Some(timeout)));
        set.map_err(|error| self.lost(error))
    }

    /// Connects and selects a database, as far as that is necessary. It waits for the reply to SELECT, so that no command
    /// can reach another database.
    pub fn select(&mut self, db: u32) -> Result<&mut Client, Failed> {
        let open = match self.open.take() {
            Some(open) => open,
            None => (self.connect()?, 0),
        };
        let (client, selected) = self.open.insert(open);
        if *selected != db {
            match client.ask(&["SELECT", &db.to_string()]) {
                Ok(_) => *selected = db,
                Err(Failure::Refused(why)) => {
                    return Err(self.failed(Failure::Refused(format!("SELECT {db}: {why}"))));
                }
                Err(Failure::Lost(error)) => return Err(self.lost(error)),
            }
        }
        Ok(&mut self.open.as_mut().expect("it has just been opened").0)
    }

    /// Sends encoded commands to a database, and waits for this many replies. After an error, it is unknown which of the
    /// commands have run.
    pub fn ask_all(&mut self, db: u32, commands: &[u8], replies: usize) -> Result<Vec<Reply>, Failed> {
        self.select(db)?.ask_all(commands, replies).map_err(|error| self.lost(error))
    }

    /// Waits for the reply to a command that was sent to database 0. After each timeout, it goes on if `waits` says so.
    pub fn receive_while(&mut self, mut waits: impl FnMut() -> bool) -> Result<Option<Reply>, Failed> {
        loop {
            match self.select(0)?.ask_all(&[], 1) {
                Ok(mut replies) => return Ok(replies.pop()),
                Err(error) if is_timeout(&error) && waits() => {}
                Err(error) => return Err(self.lost(error)),
            }
        }
    }

    /// Like `ask_all`, for one command. An error reply is returned as `Ok`.
    pub fn ask(&mut self, db: u32, words: &[impl AsRef<[u8]>]) -> Result<Reply, Failed> {
        let mut command = Vec::new();
        encode(words, &mut command);
        Ok(self.ask_all(db, &command, 1)?.pop().unwrap_or(Reply::Nil))
    }

    /// Like `ask`, but an error reply is a failure.
    pub fn run(&mut self, db: u32, words: &[impl AsRef<[u8]>]) -> Result<Reply, Failed> {
        self.ask(db, words)?.into_result().map_err(|why| self.failed(Failure::Refused(why)))
    }

    /// Like `run`, for a command that changes nothing: if the connection is lost or times out, the command is sent once
    /// more on a new one.
    pub fn read(&mut self, words: &[impl AsRef<[u8]>]) -> Result<Reply, Failed> {
        let losses = self.losses;
        self.run(0, words)
            .or_else(|failed| if self.losses > losses { self.run(0, words) } else { Err(failed) })
    }

    /// Tries each node once.
    fn connect(&mut self) -> Result<Client, Failed> {
        let mut failed = self.failed(io::Error::other(NO_NODES).into());
        for _ in 0..self.nodes.len() {
            match self.nodes[self.at].client(self.timeout) {
                Ok(client) => return Ok(client),
                Err(failure) => failed = self.leave_node(failure),
            }
        }
        Err(failed)
    }

    fn lost(&mut self, error: io::Error) -> Failed {
        self.close();
        let silent = || io::Error::new(ErrorKind::TimedOut, "it does not answer");
        self.leave_node(Failure::Lost(if is_timeout(&error) { silent() } else { error }))
    }

    /// Moves on to the next node.
    fn leave_node(&mut self, failure: Failure) -> Failed {
        let failed = self.failed(failure);
        self.at = (self.at + 1) % self.nodes.len();
        failed
    }

    fn failed(&self, failure: Failure) -> Failed {
        Failed { address: self.nodes.get(self.at).map_or("connecting".into(), Server::to_string), failure }
    }
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::Access;
    use std::io::{Read, Write};
    use std::net::TcpListener;

    /// A server that answers one command on each connection.
    fn answering(replies: &'static [&str]) -> Connection {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("it is bound").to_string();
        std::thread::spawn(move || {
            for reply in replies {
                let (mut stream, _) = listener.accept().expect("the client connects");
                assert!(stream.read(&mut [0; 100]).expect("it sends a command") > 0);
                stream.write_all(reply.as_bytes()).expect("it waits for the reply");
            }
        });
        Connection::to(&Access::default().server(&address).expect("an address"), Duration::from_secs(60))
    }

    #[test]
    fn only_a_read_is_repeated_on_a_new_connection() {
        let mut connection = answering(&[":1\r\n", ":2\r\n", ":3\r\n"]);
        assert_eq!(connection.read(&["PING"]).expect("it connects"), Reply::Int(1));
        assert_eq!(connection.read(&["PING"]).expect("it connects again"), Reply::Int(2));
        assert!(connection.run(0, &["INCR", "a"]).is_err());
        assert!(connection.if_open().is_err());
        assert_eq!(connection.run(0, &["INCR", "a"]).expect("it connects again"), Reply::Int(3));
        assert_eq!(connection.losses(), 2);
    }
}
