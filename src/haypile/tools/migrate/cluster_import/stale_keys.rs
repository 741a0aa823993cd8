//! Finds keys of the cluster that no source has, and removes them.
//!
//! They are left where a source was copied a second time, and when an election has lost a deletion. A source may make a key
//! anew at any moment. So while keys are removed, nobody brings any, and each source's follower is told at which offset
//! of its stream there was no such key.

use super::cutover::keep_holding;
use super::shared::{DbKey, Shared};
use crate::tools::migrate::source::redis::client::{RedisSource, parse_scan};
use crate::tools::migrate::target::by_key::{KeyRouter, Needs, Step, StepFailure};
use std::sync::PoisonError;
use std::thread::sleep;
use std::time::{Duration, Instant};

const PAUSE: Duration = Duration::from_secs(1);
/// While followers have to remember more names than this, they catch up first.
const COVERED_MAX: usize = 100_000;

pub struct StaleKeySearch<'s> {
    pub shared: &'s Shared,
    pub lanes: &'s mut KeyRouter,
    pub sources: &'s mut [RedisSource],
    /// The tables of the cluster.
    pub dbs: &'s [u32],
    /// A key that is not of any source.
    pub except: &'s DbKey,
    /// Since when clients of the sources wait with their writes, if they do.
    pub paused: &'s mut Option<Instant>,
}

impl StaleKeySearch<'_> {
    /// Returns how many were removed. `until`: it ends then, wherever it is.
    pub fn run(&mut self, until: Option<Instant>) -> Result<u64, String> {
        let mut removed = 0;
        for db in self.dbs {
            let mut cursor = b"0".to_vec();
            loop {
                let page = self.lanes.ask(*db, &[b"SCAN", &cursor, b"COUNT", b"500"])?;
                let (next, mut keys) = parse_scan(&page)?;
                keys.retain(|key| self.except.db != *db || self.except.key != *key);
                removed += self.remove(*db, &keys)?;
                keep_holding(self.paused, self.sources)?;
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

    /// Those that no source has, and for each source the offset at which that was so.
    fn missing<'k>(&mut self, db: u32, keys: &[&'k [u8]]) -> Result<(Vec<&'k [u8]>, Vec<u64>), String> {
        let (mut keys, mut offsets) = (keys.to_vec(), Vec::new());
        for source in &mut *self.sources {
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

    fn remove(&mut self, db: u32, keys: &[Vec<u8>]) -> Result<u64, String> {
        let keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
        // Most of them are there, and disturb nobody.
        let (keys, _) = self.missing(db, &keys)?;
        if keys.is_empty() {
            return Ok(0);
        }
        while self.shared.all().any(|state| state.covered.len() > COVERED_MAX) && !self.shared.stops() {
            sleep(PAUSE);
        }
        let shared = self.shared;
        let _turn = shared.turn.write().unwrap_or_else(PoisonError::into_inner);
        let (keys, offsets) = self.missing(db, &keys)?;
        let mut steps: Vec<Step> =
            keys.iter().map(|key| Step::new(db, Needs::Nothing, &[b"DEL", key])).collect();
        let count = steps.len() as u64;
        for (mut state, offset) in shared.all().zip(offsets) {
            state.covered.extend(steps.iter().map(|step| (step.name.clone(), offset)));
        }
        let mut complaint = String::new();
        // Nobody goes on before they are gone.
        while !steps.is_empty() && !shared.stops() {
            let troubles = self.lanes.run(&steps);
            if let Some((name, StepFailure::Doubt(why))) = troubles.first()
                && *why != complaint
            {
                eprintln!("haypile: the cluster: removing key {name}: {why}; trying again");
                complaint.clone_from(why);
            }
            steps.retain(|step| troubles.iter().any(|(name, _)| *name == step.name));
            if !steps.is_empty() {
                sleep(PAUSE);
            }
        }
        Ok(count)
    }
}
