//! The replication links or subscriptions to the source's primaries, each with a thread of its own. A link carries the writes from its
//! beginning on, and no snapshot. One that is lost is not resumed, but replaced.

mod capture;
pub mod events;
pub mod record;
mod redis;

use crate::tools::migrate::source::redis::client::RedisSource;
use bytes::Bytes;
use dial::access::Server;
use events::NamedKeys;
use haypile_base::slot::set::TableSlots;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

/// How many reads of its socket a link may be ahead.
const BATCHES_MAX: usize = 64;
const CONNECT_EVERY: Duration = Duration::from_secs(1);

#[derive(Clone, PartialEq, Eq)]
pub enum Protocol {
    Redis,
    /// The keyspace events of a Redis. They miss some writes: see `quiet_cutover`.
    Events,
    /// haypile's change capture, for these slots.
    Capture(TableSlots),
}

#[derive(Clone)]
pub struct Subscription {
    pub server: Server,
    pub protocol: Protocol,
}

pub enum Write {
    /// A command of a Redis, with the offset from which on its data includes it.
    Command {
        name: String,
        bytes: Vec<u8>,
        db: u32,
        done_at: u64,
    },
    /// The body of a record of haypile's log.
    Record(Bytes),
    Keys(NamedKeys),
}

/// The offset of a Redis, the LSN of each shard of a node, or the number of marks of a subscription.
type Position = Vec<u64>;
type Batch = Result<(Vec<Write>, Position), String>;
/// Passes on writes, and the position behind them. False if the link is not needed any more.
type Pass<'p> = &'p dyn Fn(Vec<Write>, Position) -> bool;

enum State {
    Connecting,
    Up(Position),
    Lost(String),
}

pub struct Feed {
    subscription: Subscription,
    pub address: Arc<str>,
    batches: Receiver<Batch>,
    state: State,
    opened: Instant,
    mark: Position,
    /// How often a subscription was marked.
    marks: Arc<AtomicU64>,
}

impl Feed {
    /// The thread ends when it next has something to pass on after this is dropped.
    pub fn open(subscription: Subscription) -> Feed {
        let (sender, batches) = sync_channel(BATCHES_MAX);
        let Subscription { server, protocol } = subscription.clone();
        let address = server.to_string().into();
        let marks = Arc::<AtomicU64>::default();
        let watched = marks.clone();
        thread::spawn(move || {
            let pass = |writes, position| sender.send(Ok((writes, position))).is_ok();
            let ended = match protocol {
                Protocol::Redis => redis::follow(&server, &pass),
                Protocol::Events => events::follow(&server, &watched, &sender),
                Protocol::Capture(slots) => capture::follow(&server, slots, &pass),
            };
            if let Err(why) = ended {
                // Nobody may be interested any more.
                let _ = sender.send(Err(why));
            }
        });
        Feed {
            subscription,
            address,
            batches,
            state: State::Connecting,
            opened: Instant::now(),
            mark: Vec::new(),
            marks,
        }
    }

    /// Whether no other link should be opened for this subscription now.
    pub fn serves(&self, wanted: &Subscription) -> bool {
        let is_over = self.error().is_some() && self.opened.elapsed() > CONNECT_EVERY;
        !is_over
            && *self.address == wanted.server.to_string()
            && self.subscription.protocol == wanted.protocol
    }

    pub fn is_up(&self) -> bool {
        matches!(self.state, State::Up(_))
    }

    pub fn error(&self) -> Option<&str> {
        if let State::Lost(why) = &self.state { Some(why) } else { None }
    }

    /// The writes that have arrived.
    pub fn receive(&mut self) -> Vec<Write> {
        let mut all = Vec::new();
        for _ in 0..BATCHES_MAX {
            self.state = match self.batches.try_recv() {
                Ok(Ok((writes, position))) => {
                    all.extend(writes);
                    State::Up(position)
                }
                Ok(Err(why)) => State::Lost(why),
                Err(TryRecvError::Disconnected) if self.error().is_none() => {
                    State::Lost("its thread has ended".into())
                }
                Err(_) => break,
            };
        }
        all
    }

    /// Asks the primary how far it has written.
    pub fn mark(&mut self) -> Result<(), String> {
        let Subscription { server, protocol } = self.subscription.clone();
        let mark = match protocol {
            Protocol::Redis => {
                RedisSource::new(server).offset().map(|offset| vec![offset]).map_err(|why| why.to_string())
            }
            Protocol::Events => Ok(vec![self.marks.fetch_add(1, Ordering::Relaxed) + 1]),
            Protocol::Capture(slots) => capture::position(&server, slots),
        };
        self.mark = mark.map_err(|why| format!("{}: {why}", self.address))?;
        Ok(())
    }

    /// Whether `receive` has returned all writes from before the last `mark`.
    pub fn has_passed_mark(&self) -> bool {
        matches!(&self.state, State::Up(position) if position.iter().zip(&self.mark).all(|(at, mark)| at >= mark))
    }
}
