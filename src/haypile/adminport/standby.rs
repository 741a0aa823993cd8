//! How far this cluster is behind its source, and its standbys behind it, for the metrics and the console.

use super::page::{Kind, Page};
use haypile_base::clock::now_ms;
use haypile_cluster::overview::Overview;
use haypile_cluster::standby::{self, Lag};

/// Entries that cannot be read are reported by the node that polls the registry.
pub fn lags(overview: &Overview) -> Vec<Lag> {
    overview
        .map
        .as_ref()
        .and_then(|map| standby::lags(&overview.found, map, now_ms()).ok())
        .unwrap_or_default()
}

pub fn samples(page: &mut Page, overview: &Overview) {
    let lags = lags(overview);
    let mut family = |name, help, value: fn(&Lag) -> f64| {
        page.family(name, Kind::Gauge, help);
        for lag in &lags {
            let role = if lag.is_own { "standby" } else { "source" };
            page.sample(name, &[("role", &role), ("other", &lag.address)], value(lag));
        }
    };
    if !lags.is_empty() {
        let help = "The writes of so long would be lost if the source were lost now.";
        family("haypile_standby_lag_seconds", help, |lag| lag.behind_ms as f64 / 1e3);
        family("haypile_standby_whole", "1 if the standby has all slots, and can be promoted.", |lag| {
            u8::from(lag.is_whole).into()
        });
    }
}
