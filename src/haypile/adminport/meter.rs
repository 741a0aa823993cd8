//! Measures a node that is in no cluster, as the replication thread measures one that is.

use super::Cores;
use haypile_base::clock::boot_ms;
use haypile_base::metrics::CoreStats;
use haypile_cluster::overview::Report;
use haypile_cluster::usage::Usage;
use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse};
use haypile_frontend::admin::process;
use rustix::fs::statvfs;
use std::path::PathBuf;

/// A rate over a shorter time would jump.
const RATE_MIN_MS: u64 = 1_000;

pub struct Meter {
    /// None: the free space is not reported.
    data_dir: Option<PathBuf>,
    before: Option<Usage>,
}

impl Meter {
    pub fn new(data_dir: Option<PathBuf>) -> Meter {
        Meter { data_dir, before: None }
    }

    /// The free space on the disk of the data directory, if it is known.
    pub fn free_bytes(&self) -> Option<u64> {
        let space = statvfs(self.data_dir.as_ref()?).ok()?;
        Some(space.f_bavail.saturating_mul(space.f_frsize))
    }

    /// # Errors
    /// Which cores do not answer.
    pub fn measure(&mut self, cores: &mut Cores) -> Result<Report, String> {
        let mut total = CoreStats::default();
        cores.reports(CoreRequest::Stats)?.iter().for_each(|report| total.add(&report.stats));
        let of_core = |response| match response {
            CoreResponse::Keyspace(tables) => tables,
            _ => unreachable!("a core answers with the variant its question calls for"),
        };
        let keys = cores.ask(&CoreRequest::KeyEstimates)?.into_iter().flat_map(of_core);
        let keys = keys.map(|(table, of)| (table, of.keys));
        let mut usage = Usage::measure(boot_ms(), &total, keys, self.before.as_ref());
        match &self.before {
            Some(before) if usage.at_ms < before.at_ms + RATE_MIN_MS => {
                usage.commands_per_second = before.commands_per_second;
            }
            _ => self.before = Some(usage.clone()),
        }
        let memory_bytes = process::resident_bytes().unwrap_or(0);
        Ok(Report { clients: total.clients(), memory_bytes, usage: Some(usage), ..Report::default() })
    }
}
