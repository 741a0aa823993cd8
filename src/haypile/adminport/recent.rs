//! How long commands have taken lately: the cores count since the start, so earlier counts are kept for comparison.

use haypile_base::metrics::CoreReport;
use haypile_base::metrics::commands::{CommandStat, CommandStats};
use haypile_base::metrics::micros::Micros;
use std::time::{Duration, Instant};

/// While a console is open, it shows the times of the last 30 to 60 seconds.
const HALF: Duration = Duration::from_secs(30);

#[derive(Default)]
pub struct Recent {
    /// The older one first.
    kept: Vec<(Instant, CommandStats)>,
}

impl Recent {
    /// The commands of all cores, by name, and over what time. None: since the start, until there is something to compare
    /// with.
    pub fn since(&mut self, reports: &[CoreReport]) -> (Option<Duration>, Vec<(String, Micros)>) {
        let mut now = CommandStats::default();
        reports.iter().for_each(|report| now.add(&report.commands));
        let first = self.kept.first().filter(|(at, _)| at.elapsed() >= HALF);
        let before = first.map(|(_, stats)| stats.sorted()).unwrap_or_default();
        let since = |(name, stat): (String, &CommandStat)| {
            let times =
                before.get(&name).map_or_else(|| stat.times.clone(), |of| stat.times.since(&of.times));
            (name, times)
        };
        let times = now.sorted().into_iter().map(since).collect();
        let over = first.map(|(at, _)| at.elapsed());
        if self.kept.last().is_none_or(|(at, _)| at.elapsed() >= HALF) {
            self.kept.push((Instant::now(), now));
            if self.kept.len() > 2 {
                self.kept.remove(0);
            }
        }
        (over, times)
    }
}
