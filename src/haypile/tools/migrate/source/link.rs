//! What the replication links to a Redis and to a Pika have in common: how they are read, and why they end.

use std::io::{self, ErrorKind, Read};
use std::time::{Duration, Instant};

/// Why an attempt to replicate from a source, or a request to it, has ended.
#[derive(Debug, thiserror::Error)]
pub enum Ended {
    /// A signal has stopped the import.
    #[error("the import was stopped")]
    Stopped,
    /// Another attempt may succeed.
    #[error("{0}")]
    Lost(String),
    /// No further attempt would succeed.
    #[error("{0}")]
    Failed(String),
}

impl From<Ended> for String {
    fn from(ended: Ended) -> String {
        ended.to_string()
    }
}

impl From<io::Error> for Ended {
    fn from(error: io::Error) -> Ended {
        Ended::Lost(error.to_string())
    }
}

/// Notices when a source has been silent for too long.
pub struct Silence {
    max: Duration,
    /// The error for that case.
    complaint: &'static str,
    since: Instant,
}

impl Silence {
    pub fn new(max: Duration, complaint: &'static str) -> Silence {
        Silence { max, complaint, since: Instant::now() }
    }

    pub fn reset(&mut self) {
        self.since = Instant::now();
    }

    /// Reads from a socket that has a short timeout. Returns 0 if nothing has arrived within that.
    ///
    /// # Errors
    /// The connection has ended, or the source has been silent for too long.
    pub fn read(&mut self, mut socket: impl Read, buffer: &mut [u8]) -> io::Result<usize> {
        use ErrorKind::{Interrupted, TimedOut, UnexpectedEof, WouldBlock};
        match socket.read(buffer) {
            Ok(0) => Err(io::Error::new(UnexpectedEof, "it has closed the connection")),
            Ok(count) => {
                self.reset();
                Ok(count)
            }
            Err(error) if !matches!(error.kind(), Interrupted | TimedOut | WouldBlock) => Err(error),
            Err(_) if self.since.elapsed() > self.max => Err(io::Error::new(TimedOut, self.complaint)),
            Err(_) => Ok(0),
        }
    }
}
