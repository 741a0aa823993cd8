//! The replication link on which a Redis source sends its snapshot and its stream of writes. A thread sends the source
//! a heartbeat every second, also while the cluster accepts no writes.

use crate::parallel::repeat_during;
use crate::tools::migrate::source::VALUE_MAX_BYTES;
use crate::tools::migrate::source::link::Silence;
use dial::stream::Stream;
use haypile_base::util::locked;
use haypile_replication::from_redis::Resume;
use haypile_replication::from_redis::stream::{Event, Failure, Login, Machine, acknowledge};
use std::io::{self, Write};
use std::ops::Range;
use std::sync::Mutex;
use std::time::Duration;

const HEARTBEAT_EVERY: Duration = Duration::from_secs(1);
/// A source pings every ten seconds, and every second while it prepares a snapshot.
const SILENCE_MAX: Duration = Duration::from_secs(60);
const READ_BYTES: usize = 256 << 10;
/// Pieces are small because the RDB tokenizer moves the rest of its buffer after each key.
const PIECE_BYTES: usize = 16 << 10;

pub struct RedisLink<'l> {
    /// It has the key or the command of the last event.
    pub machine: Machine,
    stream: &'l Stream,
    /// The bytes of a heartbeat: none during the handshake. Whoever writes to the stream holds this lock.
    heartbeat: &'l Mutex<Vec<u8>>,
    silence: Silence,
    out: Vec<u8>,
    buffer: Vec<u8>,
    /// The part of the buffer that the machine has not got yet.
    unread: Range<usize>,
}

impl RedisLink<'_> {
    /// Runs `work` with a link over a connection that is logged in. `skips`: what haypile does not support is left out of
    /// a snapshot. Fails if the thread cannot be started.
    pub fn with<R>(
        stream: &Stream,
        resume: Option<Resume>,
        skips: bool,
        work: impl FnOnce(&mut RedisLink<'_>) -> R,
    ) -> Result<R, String> {
        let (mut out, heartbeat) = (Vec::new(), &Mutex::default());
        let login = Login { value_max_bytes: VALUE_MAX_BYTES, ..Login::default() };
        let mut machine = Machine::new(login, resume, &mut out);
        if skips {
            machine.skip_unsupported();
        }
        let silence = Silence::new(SILENCE_MAX, "it has said nothing for a minute");
        let buffer = vec![0; READ_BYTES];
        let mut link = RedisLink { machine, stream, heartbeat, silence, out, buffer, unread: 0..0 };
        // If the connection is gone, `receive` reports it.
        let beat = || Write::write_all(&mut &*stream, &locked(heartbeat)).is_ok().then_some(HEARTBEAT_EVERY);
        repeat_during(HEARTBEAT_EVERY, beat, || Ok(work(&mut link)))
    }

    /// Sends what is due, and reads what arrives within `wait`. Returns the number of bytes.
    pub fn receive(&mut self, wait: Duration) -> io::Result<usize> {
        assert!(self.unread.is_empty(), "all events are taken before more is read");
        if !self.out.is_empty() {
            let _writing = locked(self.heartbeat);
            self.stream.write_all(&std::mem::take(&mut self.out))?;
        }
        self.stream.tcp().set_read_timeout(Some(wait))?;
        self.unread = 0..self.silence.read(self.stream, &mut self.buffer)?;
        Ok(self.unread.len())
    }

    /// None if `receive` has to be called first.
    pub fn next_event(&mut self) -> Result<Option<Event>, Failure> {
        loop {
            let event = self.machine.advance(&mut self.out)?;
            if event == Some(Event::Copy) {
                *locked(self.heartbeat) = b"\n".into();
            }
            if event.is_some() || self.unread.is_empty() {
                return Ok(event);
            }
            let piece = self.unread.start..self.unread.end.min(self.unread.start + PIECE_BYTES);
            self.unread.start = piece.end;
            self.machine.received(&self.buffer[piece]);
        }
    }

    /// Makes the heartbeats say that the target has all writes before this offset.
    pub fn applied(&self, offset: u64) {
        let mut heartbeat = locked(self.heartbeat);
        heartbeat.clear();
        acknowledge(offset, &mut heartbeat);
    }

    /// Says so once, with the next `receive`.
    pub fn acknowledge(&mut self, offset: u64) {
        acknowledge(offset, &mut self.out);
    }
}
