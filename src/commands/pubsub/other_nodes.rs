//! The subscribers at the other nodes of a cluster, as these nodes have reported them. All cores share it.
//!
//! Each core of another node reports on a connection of its own, and its subscribers count for as long as that
//! connection lasts.

use super::Space;
use bytes::Bytes;
use foldhash::fast::RandomState;
use haypile_base::keyevent::Publication;
use haypile_base::resp::glob;
use haypile_base::slot::CoreId;
use rustc_hash::FxHashMap;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{PoisonError, RwLock, RwLockWriteGuard};

/// How many subscribers a name has now on one core of another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subscribers {
    pub space: Space,
    pub name: Bytes,
    pub count: u32,
}

impl Subscribers {
    /// What a report calls this kind of name.
    pub fn word_for(space: Space) -> &'static str {
        match space {
            Space::Channels => "CHANNEL",
            Space::Patterns => "PATTERN",
            Space::ShardChannels => "SHARDCHANNEL",
        }
    }
}

#[derive(Default)]
struct Report {
    /// By kind: the number of subscribers of each name that has any.
    counts: [HashMap<Bytes, u32, RandomState>; 3],
    /// The node does not answer, so its subscribers are left out.
    is_silent: bool,
}

impl Report {
    fn count(&self, space: Space, name: &[u8]) -> usize {
        self.counts[space as usize].get(name).map_or(0, |count| *count as usize)
    }
}

pub struct OtherNodes {
    /// By the client id of the connection that brings it.
    reports: RwLock<FxHashMap<u64, Report>>,
    /// Until a node has reported, readers take no lock.
    has_reports: AtomicBool,
    /// By core: whether one of its connections waits for keyspace events.
    wants_events: Box<[AtomicBool]>,
}

impl OtherNodes {
    pub(super) fn new(cores: usize) -> OtherNodes {
        let wants_events = (0..cores).map(|_| AtomicBool::new(false)).collect();
        OtherNodes { reports: RwLock::default(), has_reports: AtomicBool::new(false), wants_events }
    }

    /// Takes the numbers that have changed. Returns how many names this client's report has now.
    pub fn update(&self, client: u64, changed: &[Subscribers]) -> usize {
        self.has_reports.store(true, Ordering::Release);
        let mut reports = self.write();
        let counts = &mut reports.entry(client).or_default().counts;
        for Subscribers { space, name, count } in changed {
            match count {
                0 => counts[*space as usize].remove(name),
                _ => counts[*space as usize].insert(name.clone(), *count),
            };
        }
        counts.iter().map(HashMap::len).sum()
    }

    pub fn forget(&self, client: u64) {
        // The names are freed after the lock is released.
        let _report = self.write().remove(&client);
    }

    pub fn set_silent(&self, client: u64, is_silent: bool) {
        if let Some(report) = self.write().get_mut(&client) {
            report.is_silent = is_silent;
        }
    }

    pub fn set_wants_events(&self, core: CoreId, wants: bool) {
        self.wants_events[usize::from(core.0)].store(wants, Ordering::Release);
    }

    /// The cores that pass keyspace events on to other nodes.
    pub fn cores_for_events(&self) -> impl Iterator<Item = CoreId> {
        let wanting = self.wants_events.iter().enumerate().filter(|(_, wants)| wants.load(Ordering::Acquire));
        wanting.map(|(core, _)| CoreId(core as u16))
    }

    pub fn subscribers(&self, space: Space, name: &[u8]) -> usize {
        let mut sum = 0;
        self.each(|report| sum += report.count(space, name));
        sum
    }

    /// The names that have subscribers. A name may be there more than once.
    pub fn all_names(&self, space: Space) -> Vec<Bytes> {
        let mut names = Vec::new();
        self.each(|report| names.extend(report.counts[space as usize].keys().cloned()));
        names
    }

    /// How many subscriptions a message would meet now.
    pub fn receivers(&self, message: &Publication) -> usize {
        let mut sum = 0;
        self.each(|report| {
            sum += report.count(message.space(), &message.channel);
            if !message.sharded {
                let patterns = report.counts[Space::Patterns as usize].iter();
                let matching =
                    patterns.filter(|(pattern, _)| glob::matches(pattern, &message.channel, false));
                sum += matching.map(|(_, count)| *count as usize).sum::<usize>();
            }
        });
        sum
    }

    fn each(&self, visit: impl FnMut(&Report)) {
        if self.has_reports.load(Ordering::Acquire) {
            let reports = self.reports.read().unwrap_or_else(PoisonError::into_inner);
            reports.values().filter(|report| !report.is_silent).for_each(visit);
        }
    }

    /// A panic cannot leave a number half changed, so poisoning is ignored.
    fn write(&self) -> RwLockWriteGuard<'_, FxHashMap<u64, Report>> {
        self.reports.write().unwrap_or_else(PoisonError::into_inner)
    }
}
