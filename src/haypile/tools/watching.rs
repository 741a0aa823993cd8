//! A connection on which a tool asks a server again and again how it is doing.

use dial::access::Server;
use dial::client::{Client, Failure, Reply};
use std::time::Duration;

pub(super) struct Watching<'s> {
    server: &'s Server,
    wait: Duration,
    client: Client,
}

impl Watching<'_> {
    /// `wait`: for each reply.
    pub fn connect(server: &Server, wait: Duration) -> Result<Watching<'_>, Failure> {
        Ok(Watching { server, wait, client: server.client(wait)? })
    }

    /// Only for commands that change nothing: if the server has closed the connection, they are sent again on a new one.
    pub fn ask(&mut self, words: &[&str]) -> Result<Reply, Failure> {
        match self.client.ask(words) {
            Err(Failure::Lost(_)) => {
                self.client = self.server.client(self.wait)?;
                self.client.ask(words)
            }
            answered => answered,
        }
    }
}
