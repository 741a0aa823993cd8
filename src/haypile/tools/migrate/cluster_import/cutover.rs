//! The last step of an import: the sources pause their clients' writes, both sides are compared, and the clients can
//! switch to the cluster. Until then, the import can be abandoned without harm.

use super::shared::{Comparison, Phase, SourceState};
use super::{Import, POLL_EVERY, functions};
use crate::tools::migrate::cutover::{CATCH_UP_WAIT, LAST_COMPARISON, Source, announce};
use crate::tools::migrate::marker::IMPORT;
use crate::tools::migrate::source::link::Ended;
use crate::tools::migrate::source::redis::client::RedisSource;
use crate::tools::migrate::source::redis::codis;
use dial::access::Server;
use std::collections::BTreeMap;
use std::sync::MutexGuard;
use std::sync::atomic::Ordering;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// A source that cannot pause writes must have had none for this long.
const QUIET: Duration = Duration::from_secs(3);
const COMPARISONS_MAX: usize = 5;

pub fn overtaken() -> Ended {
    Ended::Failed(format!("another program imports into this cluster: it has changed {IMPORT}"))
}

/// Counters of events that may have lost or repeated writes: the epoch of the cluster's map, the lost connections to
/// the cluster, and the snapshots that the sources have sent.
type Disruptions = (u32, u64, u64);

impl Import<'_> {
    pub fn finish(&mut self) -> Result<(), Ended> {
        self.cut_over().inspect_err(|_| self.pause.release())
    }

    fn cut_over(&mut self) -> Result<(), Ended> {
        let groups = self.ask_codis()?;
        if !groups.is_empty() {
            // When a key moves between groups, its deletion from the old group may arrive after its creation in the new
            // one.
            self.catch_up()?;
        }
        let (disruptions, unclear) = self.compare_all()?;
        self.pause_writes()?;
        let began = Instant::now();
        self.catch_up()?;
        let writes = self.writes();
        let until = (self.unclear() == unclear).then(|| Instant::now() + LAST_COMPARISON);
        if until.is_none() {
            println!("scripts have run meanwhile: comparing all keys again, while the clients' writes wait");
        }
        let compared = self.compare(true, until)?;
        self.search_all(until).map_err(Ended::Lost)?;
        // Clients may have written meanwhile to a source that cannot pause writes.
        self.catch_up()?;
        if let Some(at) = self.writes().iter().zip(&writes).position(|(now, before)| now != before) {
            return Err(Ended::Lost(format!("clients still write to {}", self.sources[at].server)));
        }
        if self.disruptions()? != disruptions {
            return Err(Ended::Lost(
                "a node of the cluster was lost meanwhile, or an old server had to be copied again".into(),
            ));
        }
        if self.ask_codis()? != groups {
            return Err(Ended::Lost("the Codis has moved slots meanwhile".into()));
        }
        functions::copy(&mut self.sources, &mut self.router, self.options.replace);
        self.pause.finish(&mut self.sources)?;
        let removed = self.router.ask(0, &[b"DELVX", IMPORT.as_bytes(), self.marker.text().as_bytes()]);
        if removed.map_err(Ended::Lost)?.number() != 1 {
            return Err(overtaken());
        }
        self.print_summary(&compared, began);
        Ok(())
    }

    /// Fails while Codis moves keys between groups. Returns the group of each slot.
    fn ask_codis(&self) -> Result<BTreeMap<u32, u32>, Ended> {
        let Some(dashboard) = &self.options.codis else { return Ok(BTreeMap::new()) };
        let (mut now, groups) = codis::primaries(dashboard).map_err(Ended::Lost)?;
        let mut before: Vec<String> = self.sources.iter().map(|source| source.server.to_string()).collect();
        now.sort_unstable();
        before.sort_unstable();
        match now == before {
            true => Ok(groups),
            false => Err(Ended::Failed("the Codis has other primaries now: begin again".into())),
        }
    }

    fn disruptions(&self) -> Result<Disruptions, Ended> {
        let epoch = self.view.now().map_err(Ended::Lost)?.epoch;
        let losses = self.shared.losses.load(Ordering::Relaxed) + self.router.losses();
        Ok((epoch, losses, self.shared.all().map(|state| state.copies).sum()))
    }

    /// Compares all keys while clients keep writing, until one pass has had no disruption. Returns the counters of
    /// disruptions and of unclear commands from before that pass.
    fn compare_all(&mut self) -> Result<(Disruptions, u64), Ended> {
        for _ in 0..COMPARISONS_MAX {
            println!("comparing all keys; clients go on meanwhile");
            let (before, unclear) = (self.disruptions()?, self.unclear());
            let repaired: u64 = self.compare(false, None)?.iter().map(|(_, repaired)| repaired).sum();
            let removed = self.search_all(None).map_err(Ended::Lost)?;
            if repaired + removed > 0 {
                println!("{repaired} keys were copied again, {removed} removed");
            }
            if self.disruptions()? == before {
                return Ok((before, unclear));
            }
        }
        Err(Ended::Lost("the cluster does not come to rest: `haypile cluster status` says why".into()))
    }

    /// Has the workers compare their keys. Returns for each source how many keys were compared, and how many were
    /// copied again.
    fn compare(&mut self, is_last: bool, until: Option<Instant>) -> Result<Vec<(u64, u64)>, Ended> {
        for (at, source) in self.sources.iter_mut().enumerate() {
            let info = source.info().map_err(|why| Ended::Lost(format!("{}: {why}", source.server)))?;
            let dbs: Vec<u32> = info.databases().into_keys().collect();
            self.shared.of(at).check = Some(Comparison::new(&dbs, is_last, until));
        }
        // Only the last comparison has a time limit.
        let limit = until.map(|until| until + CATCH_UP_WAIT);
        let done = self.wait(limit, "comparing takes too long", |import| {
            let failed =
                |state: &SourceState| state.check.as_ref().is_some_and(|check| check.failed.is_some());
            import.shared.all().all(|state| state.check.as_ref().is_none_or(|check| check.is_done))
                || import.shared.all().any(|state| failed(&state))
        });
        let checks: Vec<_> = self.shared.all().map(|mut state| state.check.take()).collect();
        done?;
        let mut compared = Vec::new();
        for (RedisSource { server, .. }, check) in self.sources.iter().zip(checks) {
            let Some(check) = check else { continue };
            if let Some(why) = check.failed {
                return Err(Ended::Lost(format!("keys of {server} cannot be compared: {why}")));
            }
            if !check.differing.is_empty() {
                let names: Vec<String> = check.differing.iter().map(ToString::to_string).collect();
                return Err(Ended::Lost(format!("these keys of {server} differ: {}", names.join(", "))));
            }
            compared.push((check.compared, check.repaired));
        }
        Ok(compared)
    }

    /// Pauses the writes of all clients of the sources.
    fn pause_writes(&mut self) -> Result<(), Ended> {
        // A pause of one millisecond shows which sources support it.
        let mut others = Vec::new();
        for (at, source) in self.sources.iter_mut().enumerate() {
            if let Err(why) = source.ask_to_pause(Duration::from_millis(1)) {
                println!("{} cannot hold the writes of its clients: {why}", source.server);
                others.push(at);
            }
        }
        if !others.is_empty() {
            println!("Stop the clients that write there, and type finish again");
            self.wait(None, "", |import| import.typed.swap(false, Ordering::Relaxed))?;
            let (mut writes, mut since) = (self.writes(), Instant::now());
            self.wait(Some(Instant::now() + CATCH_UP_WAIT), "clients still write there", |import| {
                let now = import.writes();
                if others.iter().any(|at| now[*at] != writes[*at]) {
                    (writes, since) = (now, Instant::now());
                }
                since.elapsed() > QUIET
            })?;
        }
        self.pause.begin(&mut self.sources)
    }

    /// Waits until the cluster has all that was written before the pause.
    fn catch_up(&mut self) -> Result<(), Ended> {
        let mut offsets = Vec::new();
        for source in &mut self.sources {
            offsets.push(source.offset().map_err(|why| Ended::Lost(format!("{}: {why}", source.server)))?);
        }
        let limit = Some(Instant::now() + CATCH_UP_WAIT);
        self.wait(limit, "the cluster is too far behind", |import| {
            let is_there = |(state, offset): (MutexGuard<'_, SourceState>, &u64)| {
                state.phase == Phase::Streaming && state.applied >= *offset
            };
            import.shared.all().zip(&offsets).all(is_there)
        })
    }

    /// The number of commands whose effects reach the cluster only through a comparison of all keys.
    fn unclear(&self) -> u64 {
        self.shared.all().map(|state| state.unclear).sum()
    }

    fn writes(&self) -> Vec<u64> {
        self.shared.all().map(|state| state.writes).collect()
    }

    /// Waits until `holds` returns true. `what` is the error at the time limit.
    fn wait(
        &mut self,
        limit: Option<Instant>,
        what: &str,
        mut holds: impl FnMut(&Self) -> bool,
    ) -> Result<(), Ended> {
        while !holds(self) {
            self.watch()?;
            if limit.is_some_and(|limit| Instant::now() > limit) {
                return Err(Ended::Lost(what.to_owned()));
            }
            self.pause.keep(&mut self.sources).map_err(Ended::Lost)?;
            sleep(POLL_EVERY);
        }
        Ok(())
    }

    fn print_summary(&mut self, compared: &[(u64, u64)], began: Instant) {
        for (source, (compared, _)) in self.sources.iter_mut().zip(compared) {
            let keys: u64 = source.info().map_or(0, |info| info.databases().values().sum());
            println!(
                "{}: {keys} keys, {compared} of them compared again while its writes were held",
                source.server
            );
        }
        announce("the cluster", began);
        if self.pause.holds_any() {
            println!(
                "The old servers hold writes for another hour. To go back to them instead: CLIENT UNPAUSE at each"
            );
        }
    }
}

impl Source for RedisSource {
    fn server(&self) -> &Server {
        &self.server
    }

    fn pause(&mut self, time: Duration) -> Result<bool, String> {
        match self.ask_to_pause(time) {
            Ok(()) => Ok(true),
            // A source that answers PING merely cannot pause, which `pause_writes` has reported.
            Err(why) => self.ask(&[b"PING"]).map(|_| false).map_err(|_| format!("{}: {why}", self.server)),
        }
    }
}
