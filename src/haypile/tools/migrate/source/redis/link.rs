//! The replication link on which a Redis source sends its snapshot and its stream of writes. A thread sends the source
//! a heartbeat every second, also while the cluster accepts no writes.

use crate::tools::migrate::source::link::Silence;
use dial::stream::Stream;
use haypile_base::util::locked;
use haypile_replication::from_redis::stream::acknowledge;
use std::io::{self, Write};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, Thread, park_timeout};
use std::time::Duration;

const HEARTBEAT_EVERY: Duration = Duration::from_secs(1);
/// A source pings every ten seconds, and every second while it prepares a snapshot.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Special values of `applied`: the handshake is not over yet, or the source is sending its snapshot.
const GREETING: u64 = u64::MAX;
const COPYING: u64 = u64::MAX - 1;

pub struct RedisLink {
    stream: Stream,
    writing: Mutex<()>,
    applied: AtomicU64,
    ended: AtomicBool,
    silence: Mutex<Silence>,
}

impl RedisLink {
    /// Runs `work` with a link over a connection that is logged in.
    pub fn with<R>(stream: Stream, work: impl FnOnce(&RedisLink) -> R) -> R {
        let link = RedisLink {
            stream,
            writing: Mutex::default(),
            applied: AtomicU64::new(GREETING),
            ended: AtomicBool::new(false),
            silence: Mutex::new(Silence::new(SILENCE_MAX, "it has said nothing for a minute")),
        };
        /// Stops the heartbeats, even if `work` panics.
        struct End<'w>(&'w RedisLink, Thread);
        impl Drop for End<'_> {
            fn drop(&mut self) {
                self.0.ended.store(true, Ordering::Relaxed);
                self.1.unpark();
            }
        }
        thread::scope(|scope| {
            let beating = scope.spawn(|| link.send_heartbeats());
            let _end = End(&link, beating.thread().clone());
            work(&link)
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
            // If the connection is gone, `receive` reports it.
            let _ = self.send(&mut out);
        }
    }

    pub fn copying(&self) {
        self.applied.store(COPYING, Ordering::Relaxed);
    }

    /// Notes that the cluster has all writes before this offset.
    pub fn applied(&self, offset: u64) {
        self.applied.store(offset, Ordering::Relaxed);
    }

    pub fn send(&self, bytes: &mut Vec<u8>) -> io::Result<()> {
        if !bytes.is_empty() {
            let _writing = locked(&self.writing);
            (&self.stream).write_all(bytes)?;
            bytes.clear();
        }
        Ok(())
    }

    /// Reads what arrives within `wait`, and returns the number of bytes.
    pub fn receive(&self, buffer: &mut [u8], wait: Duration) -> io::Result<usize> {
        self.stream.tcp().set_read_timeout(Some(wait))?;
        locked(&self.silence).read(&self.stream, buffer)
    }
}
