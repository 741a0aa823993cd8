//! Finds keys in the cluster that no source has, and removes them.
//!
//! Such keys remain after a source has sent a second snapshot, and when a failover has lost a deletion. A source may
//! create a key again at any moment. So no worker writes while keys are removed, and each worker learns the offset of
//! its source's stream at which the key did not exist.

use super::Import;
use crate::tools::migrate::source::redis::client::parse_scan;
use crate::tools::migrate::target::by_key::{Needs, Step, StepFailure};
use crate::tools::operator::Problem;
use haypile_base::util::locked;
use std::sync::PoisonError;
use std::thread::sleep;
use std::time::{Duration, Instant};

const PAUSE: Duration = Duration::from_secs(1);
/// While a worker has more covered keys than this, the search waits for it to catch up.
const COVERED_MAX: usize = 100_000;

impl Import<'_> {
    /// Searches the tables that the import has claimed, and returns how many keys were removed. The search stops at
    /// `until`, even if it is not complete.
    pub fn search_all(&mut self, until: Option<Instant>) -> Result<u64, String> {
        let tables = locked(&self.shared.claimed).all();
        let (marker, mut removed) = (self.marker.name(), 0);
        for db in tables {
            let mut cursor = b"0".to_vec();
            loop {
                let page = self.router.ask(db, &[b"SCAN", &cursor, b"COUNT", b"500"])?;
                let (next, mut keys) = parse_scan(&page)?;
                keys.retain(|key| marker.db != db || marker.key != *key);
                removed += self.remove_stale(db, &keys)?;
                self.pause.keep(&mut self.sources)?;
                if next == b"0" {
                    break;
                }
                if self.shared.stops() || until.is_some_and(|until| Instant::now() > until) {
                    return Ok(removed);
                }
                cursor = next;
            }
        }
        Ok(removed)
    }

    /// The keys that no source has, and for each source the offset at which it was asked.
    fn missing<'k>(&mut self, db: u32, keys: &[&'k [u8]]) -> Result<(Vec<&'k [u8]>, Vec<u64>), String> {
        let (mut keys, mut offsets) = (keys.to_vec(), Vec::new());
        for source in &mut self.sources {
            if keys.is_empty() {
                break;
            }
            let said = source.has(db, &keys);
            let (has, offset) = said.map_err(|why| format!("{}: {why}", source.server))?;
            let mut has = has.into_iter();
            keys.retain(|_| !has.next().unwrap_or(true));
            offsets.push(offset);
        }
        Ok((keys, offsets))
    }

    fn remove_stale(&mut self, db: u32, keys: &[Vec<u8>]) -> Result<u64, String> {
        let keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
        // Most keys exist at a source, so check first without stopping the workers.
        let (keys, _) = self.missing(db, &keys)?;
        if keys.is_empty() {
            return Ok(0);
        }
        while self.shared.all().any(|state| state.covered.len() > COVERED_MAX) && !self.shared.stops() {
            sleep(PAUSE);
        }
        let shared = self.shared;
        let _writing = shared.writing.write().unwrap_or_else(PoisonError::into_inner);
        let (keys, offsets) = self.missing(db, &keys)?;
        let mut steps: Vec<Step> =
            keys.iter().map(|key| Step::new(db, Needs::Nothing, &[b"DEL", key])).collect();
        let count = steps.len() as u64;
        for (mut state, offset) in shared.all().zip(offsets) {
            state.covered.extend(steps.iter().map(|step| (step.name.clone(), offset)));
        }
        let mut problem = Problem::default();
        // The workers must not go on before the keys are gone.
        while !steps.is_empty() && !shared.stops() {
            let failures = self.router.run(&steps);
            if let Some((name, StepFailure::Doubt(why))) = failures.first() {
                problem.report(&format!("the cluster: removing key {name}"), why);
            }
            steps.retain(|step| failures.iter().any(|(name, _)| *name == step.name));
            if !steps.is_empty() {
                sleep(PAUSE);
            }
        }
        Ok(count)
    }
}
