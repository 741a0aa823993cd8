//! The main loop: watches both sides for disruptions, takes the writes of the links, and compares all keys when that is
//! due. Each step does a little of everything.

use super::activity::Activity;
use super::copy::Copier;
use super::feed::Feed;
use super::side::Role;
use super::side::primary::{Address, is_permanent};
use crate::tools::migrate::marker::Marker;
use crate::tools::migrate::source::link::Ended;
use crate::tools::migrate::source::redis::client::parse_scan;
use crate::tools::migrate::target::by_key::DbKey;
use crate::tools::operator::{Problem, stop_on_signal};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

const LOOK_EVERY: Duration = Duration::from_millis(500);
const IDLE: Duration = Duration::from_millis(10);
const REPORT_EVERY: Duration = Duration::from_secs(30);
/// After so many looks that have found writes and no event, the operator is warned. A save looks like a write.
const SILENT_LOOKS_MAX: usize = 5;
/// How many comparisons in a row the commands of clients may spoil.
const SPOILED_MAX: usize = 5;

/// A database of a server that a comparison still has to scan.
struct Scan {
    of: Role,
    address: Address,
    db: u32,
    cursor: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Due {
    /// The first comparison, which does not wait for migrations to end.
    Copy,
    Comparison,
    Nothing,
}

pub struct Follower {
    pub copier: Copier,
    pub marker: Marker,
    feeds: Vec<Feed>,
    /// Of the source's and the target's topology.
    versions: [String; 2],
    /// Of a source that is followed by its events, and how often it has changed before the first event.
    activity: Option<(Activity, usize)>,
    looked: Option<Instant>,
    /// Why the target may be incomplete, as of the last look.
    obstacle: Option<String>,
    disruptions: u64,
    due: Due,
    /// They take turns, so that a comparison with a time limit sees some keys of each.
    scans: VecDeque<Scan>,
    /// Whether the running comparison says at its end how many keys have differed.
    tells_differences: bool,
    /// How many comparisons the commands of clients have spoiled since `settle` began, and the last such command.
    spoiled: (usize, String),
    /// How many keys of the source the last comparison has covered.
    compared: u64,
    reported: Instant,
    /// The obstacle, and a key that cannot be copied.
    problems: [Problem; 2],
    stops: Arc<AtomicBool>,
}

impl Follower {
    pub fn new(copier: Copier, marker: Marker) -> Result<Follower, String> {
        let stops = Arc::default();
        stop_on_signal(&stops)?;
        Ok(Follower {
            copier,
            marker,
            feeds: Vec::new(),
            versions: Default::default(),
            activity: None,
            looked: None,
            obstacle: None,
            disruptions: 0,
            due: Due::Copy,
            scans: VecDeque::new(),
            tells_differences: false,
            spoiled: Default::default(),
            compared: 0,
            reported: Instant::now(),
            problems: Default::default(),
            stops,
        })
    }

    pub fn disruptions(&self) -> u64 {
        self.disruptions
    }

    pub fn reads_events(&self) -> bool {
        self.copier.source.reads_events()
    }

    /// Works until the target has everything that the source had a moment ago. Returns how long ago. `Ended::Lost` if
    /// the commands of clients keep it from that.
    pub fn settle(&mut self) -> Result<Duration, Ended> {
        self.spoiled.0 = 0;
        loop {
            while self.due != Due::Nothing || !self.scans.is_empty() || self.obstacle.is_some() {
                if let (SPOILED_MAX.., why) = &self.spoiled {
                    return Err(Ended::Lost(format!(
                        "{why} again and again, and each time all keys have to be compared: stop the clients that cause this"
                    )));
                }
                self.step()?;
            }
            let began = Instant::now();
            match self.catch_up(None) {
                Err(Ended::Lost(_)) => {}
                done => return done.map(|()| began.elapsed()),
            }
        }
    }

    /// Works until the target has all writes from before the call. `Ended::Lost` at a disruption or an obstacle, and at the
    /// time limit.
    pub fn catch_up(&mut self, limit: Option<Instant>) -> Result<(), Ended> {
        if let Err(why) = self.feeds.iter_mut().try_for_each(Feed::mark) {
            self.disrupt(&why);
        }
        self.work_until(limit, |follower| follower.feeds.iter().all(Feed::has_passed_mark))?;
        if limit.is_some() {
            self.copier.pending.hurry();
        }
        self.copier.pending.mark();
        self.work_until(limit, |follower| follower.copier.pending.has_passed_mark())?;
        self.look()?;
        self.work_until(limit, |_| true)
    }

    fn work_until(&mut self, limit: Option<Instant>, holds: impl Fn(&Follower) -> bool) -> Result<(), Ended> {
        loop {
            if let Some(why) = &self.obstacle {
                return Err(Ended::Lost(why.clone()));
            } else if self.due != Due::Nothing {
                return Err(Ended::Lost("all keys have to be compared again".into()));
            } else if limit.is_some_and(|limit| Instant::now() > limit) {
                return Err(Ended::Lost(format!("{} is too far behind", self.copier.target.name())));
            } else if holds(self) {
                return Ok(());
            }
            self.work()?;
        }
    }

    /// Makes `settle` compare all keys.
    pub fn ask_for_comparison(&mut self) {
        (self.due, self.looked) = (Due::Comparison, None);
    }

    /// Compares as many keys as this time allows. Returns how many.
    pub fn compare_for(&mut self, time: Duration) -> Result<u64, Ended> {
        let until = Instant::now() + time;
        self.begin_comparison();
        let done = self.work_until(None, |follower| follower.scans.is_empty() || Instant::now() > until);
        self.scans.clear();
        done.map(|()| self.compared)
    }

    /// Like `work`, and begins a comparison that is due.
    pub fn step(&mut self) -> Result<(), Ended> {
        // The databases must be listed after the links have begun, which is why a look comes first.
        if self.due != Due::Nothing && self.scans.is_empty() && self.is_look_due() {
            let health = self.look()?;
            if health == Health::Settled || health == Health::Migrating && self.due == Due::Copy {
                let verb = if self.due == Due::Copy { "copying" } else { "comparing" };
                let addresses: Vec<&str> = self.feeds.iter().map(|feed| &*feed.address).collect();
                println!("{verb} all keys of {}; clients go on meanwhile", addresses.join(", "));
                self.tells_differences = self.due == Due::Comparison;
                self.due = Due::Nothing;
                self.begin_comparison();
            }
        }
        self.work()
    }

    fn work(&mut self) -> Result<(), Ended> {
        if self.stops.load(Ordering::Relaxed) {
            return Err(Ended::Stopped);
        }
        if self.is_look_due() {
            self.look()?;
        }
        let is_busy = !self.copier.pending.is_full() && {
            self.receive().map_err(Ended::Failed)?;
            self.scan().map_err(Ended::Failed)?
        };
        if !self.copier.copy_some().map_err(Ended::Failed)? && !is_busy {
            sleep(IDLE);
        }
        Ok(())
    }

    fn disrupt(&mut self, why: &str) {
        self.disruptions += 1;
        self.copier.forget();
        if self.due == Due::Nothing {
            self.due = Due::Comparison;
            println!("{why}: {} may differ until all keys are compared again", self.copier.target.name());
        }
    }

    fn receive(&mut self) -> Result<(), String> {
        for at in 0..self.feeds.len() {
            let feed = &mut self.feeds[at];
            let (was_up, writes, address) = (feed.is_up(), feed.receive(), feed.address.clone());
            if was_up != feed.is_up() {
                let why = format!("the link to {address}: {}", feed.error().unwrap_or("it is new"));
                self.disrupt(&why);
            }
            if let Some(why) = self.copier.take(&address, writes)? {
                if self.due == Due::Nothing {
                    self.spoiled = (self.spoiled.0 + 1, why.clone());
                }
                self.disrupt(&why);
            }
        }
        Ok(())
    }

    fn begin_comparison(&mut self) {
        assert!(self.scans.is_empty(), "one comparison runs at a time");
        for (of, side) in [(Role::Target, &self.copier.target), (Role::Source, &self.copier.source)] {
            let dbs = side.databases().into_iter();
            let dbs = dbs.filter(|(_, db)| of == Role::Source || self.copier.claimed.has(*db));
            self.scans.extend(dbs.map(|(address, db)| Scan { of, address, db, cursor: b"0".into() }));
        }
        (self.compared, self.reported) = (0, Instant::now());
        (self.copier.differences, self.copier.differing) = (0, None);
        self.copier.unnamed.clear();
    }

    /// Compares one page of keys. False if no comparison runs.
    fn scan(&mut self) -> Result<bool, String> {
        let Some(scan) = self.scans.pop_front() else { return Ok(false) };
        let side = match scan.of {
            Role::Source => &mut self.copier.source,
            Role::Target => &mut self.copier.target,
        };
        let page = side.ask_at(&scan.address, scan.db, &[b"SCAN", &scan.cursor, b"COUNT", b"1000"]);
        let (cursor, keys) = match page.and_then(|page| parse_scan(&page)) {
            Ok(page) => page,
            Err(why) if is_permanent(&why) => return Err(why),
            Err(why) => {
                self.disrupt(&why);
                return Ok(true);
            }
        };
        let names: Vec<DbKey> = keys.into_iter().map(|key| DbKey { db: scan.db, key }).collect();
        match scan.of {
            Role::Source => {
                self.compared += names.len() as u64;
                self.copier.compare(names)?;
            }
            Role::Target => self.copier.remove_stale(names),
        }
        if cursor != b"0" {
            self.scans.push_back(Scan { cursor, ..scan });
        }
        if self.scans.is_empty()
            && std::mem::take(&mut self.tells_differences)
            && let Some(name) = &self.copier.differing
        {
            println!(
                "{} keys have differed, such as {name}, and are overwritten or deleted in {}",
                self.copier.differences,
                self.copier.target.name()
            );
        }
        if self.reported.elapsed() > REPORT_EVERY {
            self.reported = Instant::now();
            println!("{} keys so far", self.compared);
        }
        Ok(true)
    }

    fn is_look_due(&self) -> bool {
        self.looked.is_none_or(|looked| looked.elapsed() > LOOK_EVERY)
    }

    /// Checks both sides and the marker, replaces links, and copies the functions.
    fn look(&mut self) -> Result<Health, Ended> {
        let (mut down, mut unsettled) = (None, None);
        let found = [&mut self.copier.source, &mut self.copier.target].map(|side| (side.name(), side.look()));
        for (at, (name, topology)) in found.into_iter().enumerate() {
            match topology {
                Ok(topology) => {
                    if self.versions[at] != topology.version {
                        self.versions[at] = topology.version;
                        self.disrupt(&format!("slots, primaries or connections of {name} have changed"));
                    }
                    unsettled = unsettled.or(topology.unsettled.map(|why| format!("{name}: {why}")));
                }
                Err(Ended::Lost(why)) => down = down.or(Some(format!("{name}: {why}"))),
                Err(ended) => return Err(ended),
            }
        }
        if down.is_none() && self.reads_events() {
            down = self.watch_activity().err();
        }
        match self.marker.check(&mut *self.copier.target) {
            Err(Ended::Lost(why)) => down = down.or(Some(format!("{}: {why}", self.copier.target.name()))),
            checked => checked?,
        }
        down =
            down.or(self.feeds.iter().find_map(|feed| Some(format!("{}: {}", feed.address, feed.error()?))));
        self.connect();
        let health = match &unsettled {
            _ if down.is_some() || !self.feeds.iter().all(Feed::is_up) => Health::Down,
            Some(_) => Health::Migrating,
            None => Health::Settled,
        };
        // The target's libraries are replaced only once the source has shown that it can be followed.
        let copy_functions = || (health != Health::Down).then(|| self.copy_functions().err()).flatten();
        self.obstacle = down.or_else(copy_functions).or(unsettled);
        if let Some(why) = self.obstacle.take_if(|why| is_permanent(why)) {
            return Err(Ended::Failed(why));
        }
        self.problems[0].report("waiting", self.obstacle.as_deref().unwrap_or_default());
        let failure = self.copier.failure.as_ref().map(|(name, why)| format!("key {name}: {why}"));
        self.problems[1].report("copying", &failure.unwrap_or_default());
        self.looked = Some(Instant::now());
        Ok(health)
    }

    /// Notices writes that raise no event.
    fn watch_activity(&mut self) -> Result<(), String> {
        let (now, from) = (Activity::read(&mut *self.copier.source)?, self.copier.source.name());
        let (before, mut silent_looks) = self.activity.take().unwrap_or_else(|| (now.clone(), 0));
        if now.emptying != before.emptying {
            self.disrupt(&format!("databases of {from} have been emptied or swapped"));
        }
        if now.writes != before.writes && self.copier.changes == 0 {
            silent_looks += 1;
            if silent_looks == SILENT_LOOKS_MAX {
                println!(
                    "{from} is written, but publishes no events: set its notify-keyspace-events to KEA. Until then, \
                     changes are copied only when you type finish"
                );
            }
        }
        self.activity = Some((now, silent_looks));
        Ok(())
    }

    fn copy_functions(&mut self) -> Result<(), String> {
        let copied = self.copier.source.libraries().and_then(|all| self.copier.target.set_libraries(&all));
        copied.map_err(|why| format!("the functions: {why}"))
    }

    fn connect(&mut self) {
        let mut before = std::mem::take(&mut self.feeds);
        for wanted in self.copier.source.subscriptions() {
            let kept = before.iter().position(|feed| feed.serves(&wanted)).map(|at| before.swap_remove(at));
            self.feeds.push(kept.unwrap_or_else(|| Feed::open(wanted)));
        }
        if !before.is_empty() || !self.feeds.iter().all(Feed::is_up) {
            self.disrupt(&format!("the primaries of {} have changed", self.copier.source.name()));
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Health {
    /// A primary or a link is missing.
    Down,
    Migrating,
    Settled,
}
