//! ACL LOG: the most recent refusals. As in Redis, similar ones are counted in one entry.

use super::selector::Denied;
use bytes::Bytes;
use haypile_base::limits;
use haypile_base::util::locked;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{LazyLock, Mutex};

/// Two events are one entry if they are alike and so close.
const TOGETHER_MS: u64 = 60_000;
/// Among how many of the newest entries one that is alike is looked for.
const LOOKED_AT: usize = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    Command,
    Key,
    Channel,
    /// A wrong name or password.
    Login,
    Database,
}

impl Reason {
    pub fn word(self) -> &'static str {
        match self {
            Reason::Command => "command",
            Reason::Key => "key",
            Reason::Channel => "channel",
            Reason::Login => "auth",
            Reason::Database => "database",
        }
    }
}

impl From<Denied> for Reason {
    fn from(denied: Denied) -> Reason {
        match denied {
            Denied::Command => Reason::Command,
            Denied::Key(_) | Denied::Unnamed(_) => Reason::Key,
            Denied::Database(_) => Reason::Database,
            Denied::Channel(_) => Reason::Channel,
        }
    }
}

/// Something that was refused.
#[derive(Clone, Debug)]
pub struct Event {
    pub reason: Reason,
    /// `toplevel`, `multi` or `lua`.
    pub context: &'static str,
    /// The command, key or channel.
    pub object: Bytes,
    pub user: Bytes,
    /// The client's line in CLIENT LIST.
    pub client: String,
    /// Milliseconds since the epoch.
    pub at_ms: u64,
}

#[derive(Clone, Debug)]
pub struct Entry {
    pub id: u64,
    pub count: u64,
    pub created_ms: u64,
    pub last: Event,
}

#[derive(Default)]
struct Log {
    /// The newest first.
    entries: VecDeque<Entry>,
    next_id: u64,
}

/// Locked only to record a refusal or to read the log.
/// It is consistent between any two statements, so poisoning is ignored.
static LOG: LazyLock<Mutex<Log>> = LazyLock::new(Mutex::default);
/// What was refused since the start, by reason.
static REFUSED: [AtomicU64; 5] = [const { AtomicU64::new(0) }; 5];
/// `acllog-max-len`.
static LENGTH_MAX: AtomicUsize = AtomicUsize::new(128);

pub fn set_length_max(length: usize) {
    LENGTH_MAX.store(length, Ordering::Relaxed);
}

/// How often something was refused for this reason.
pub fn refused(reason: Reason) -> u64 {
    REFUSED[reason as usize].load(Ordering::Relaxed)
}

pub fn note(mut event: Event) {
    REFUSED[event.reason as usize].fetch_add(1, Ordering::Relaxed);
    for name in [&mut event.object, &mut event.user] {
        if name.len() > limits::ACL_LOG_NAME_MAX_BYTES {
            *name = Bytes::copy_from_slice(&name[..limits::ACL_LOG_NAME_MAX_BYTES]);
        }
    }
    let is_alike = |entry: &Entry| {
        let last = &entry.last;
        (last.reason, last.context) == (event.reason, event.context)
            && last.at_ms.abs_diff(event.at_ms) <= TOGETHER_MS
            && last.object == event.object
            && last.user == event.user
    };
    let mut log = locked(&LOG);
    let alike = log.entries.iter().take(LOOKED_AT).position(is_alike);
    match alike.and_then(|at| log.entries.remove(at)) {
        Some(entry) => log.entries.push_front(Entry { count: entry.count + 1, last: event, ..entry }),
        None => {
            let (id, created_ms) = (log.next_id, event.at_ms);
            log.next_id += 1;
            log.entries.push_front(Entry { id, count: 1, created_ms, last: event });
            log.entries.truncate(LENGTH_MAX.load(Ordering::Relaxed));
        }
    }
}

/// The newest entries.
pub fn newest(count: usize) -> Vec<Entry> {
    locked(&LOG).entries.iter().take(count).cloned().collect()
}

pub fn clear() {
    locked(&LOG).entries.clear();
}
