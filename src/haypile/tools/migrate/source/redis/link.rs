//! The connection on which a source sends its keys and its stream. The source takes it for a replica's, and hears every
//! second that it is there, also while the cluster cannot take anything.

use dial::stream::Stream;
use haypile_replication::from_redis::stream::acknowledge;
use std::io::{self, ErrorKind, Read, Write};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread::{self, Thread, park_timeout};
use std::time::{Duration, Instant};

const HEARTBEAT_EVERY: Duration = Duration::from_secs(1);
/// A source says something every ten seconds, and every second while it makes a copy.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Instead of an offset: the source does not send anything yet, or it sends its copy.
const GREETING: u64 = u64::MAX;
const COPYING: u64 = u64::MAX - 1;

pub struct RedisLink {
    stream: Stream,
    writing: Mutex<()>,
    applied: AtomicU64,
    ended: AtomicBool,
    heard: Mutex<Instant>,
}

impl RedisLink {
    /// Does the work with a connection that is logged in.
    pub fn with<R>(stream: Stream, work: impl FnOnce(&RedisLink) -> R) -> R {
        let wire = RedisLink {
            stream,
            writing: Mutex::default(),
            applied: AtomicU64::new(GREETING),
            ended: AtomicBool::new(false),
            heard: Mutex::new(Instant::now()),
        };
        /// The beating ends, whatever becomes of the work.
        struct End<'w>(&'w RedisLink, Thread);
        impl Drop for End<'_> {
            fn drop(&mut self) {
                self.0.ended.store(true, Ordering::Relaxed);
                self.1.unpark();
            }
        }
        thread::scope(|scope| {
            let beating = scope.spawn(|| wire.send_heartbeats());
            let _end = End(&wire, beating.thread().clone());
            work(&wire)
        })
    }

    fn send_heartbeats(&self) {
        while !self.ended.load(Ordering::Relaxed) {
            park_timeout(HEARTBEAT_EVERY);
            let mut out = Vec::new();
            match self.applied.load(Ordering::Relaxed) {
                GREETING => {}
                COPYING => out.push(b'\n'),
                offset => acknowledge(offset, &mut out),
            }
            // Whoever reads hears that the connection is gone.
            let _ = self.send(&mut out);
        }
    }

    pub fn copying(&self) {
        self.applied.store(COPYING, Ordering::Relaxed);
    }

    /// The cluster has everything before this offset.
    pub fn applied(&self, offset: u64) {
        self.applied.store(offset, Ordering::Relaxed);
    }

    pub fn send(&self, bytes: &mut Vec<u8>) -> io::Result<()> {
        if !bytes.is_empty() {
            let _writing = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
            (&self.stream).write_all(bytes)?;
            bytes.clear();
        }
        Ok(())
    }

    /// How many bytes have come, after a wait of at most this time.
    pub fn receive(&self, buffer: &mut [u8], wait: Duration) -> io::Result<usize> {
        self.stream.tcp().set_read_timeout(Some(wait))?;
        let mut heard = self.heard.lock().unwrap_or_else(PoisonError::into_inner);
        match (&self.stream).read(buffer) {
            Ok(0) => Err(io::Error::new(ErrorKind::UnexpectedEof, "it has closed the connection")),
            Ok(count) => {
                *heard = Instant::now();
                Ok(count)
            }
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted
                ) =>
            {
                match heard.elapsed() > SILENCE_MAX {
                    true => Err(io::Error::new(ErrorKind::TimedOut, "it has said nothing for a minute")),
                    false => Ok(0),
                }
            }
            Err(error) => Err(error),
        }
    }
}
