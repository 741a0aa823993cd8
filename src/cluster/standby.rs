//! Internal: what a standby cluster and its source keep in their registries, and what operators are told of it.
//!
//! The module `standby` of the crate `haypile` describes the protocol. The names of fields are stored, so they must not
//! change.

pub mod store;

use crate::entries::{from_json, time_shown, value_of};
use crate::map::Map;
pub use crate::map::{Data, Standby};
use crate::registry::Found;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const PROGRESS: &str = "standby/progress";
/// At a source: a `Report` for each standby, by its cluster's id.
const STANDBYS: &str = "standbys/";

/// How far a standby is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// That of its `Standby`.
    pub since_ms: u64,
    /// Whoever begins to write slots raises it, and so stops the one before.
    pub term: u32,
    pub stage: Stage,
    /// The last round that all slots have staged. It must be applied.
    pub round: u64,
    /// The moment of that round. `whole_ms` is the last one that all tables have reached, or 0.
    pub moment_ms: u64,
    pub whole_ms: u64,
    /// By the number of each table that reaches this moment: a digest of the source's positions.
    pub digests: BTreeMap<u32, u64>,
    /// The number of slots that must still be copied.
    pub missing: usize,
    /// The `since_ms` with which the source has handed over, if it has written nothing after this moment.
    pub last_before: Option<u64>,
    /// The `since_ms` of the last switchover that was given up. The source may take writes again.
    pub given_up: u64,
    pub error: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    #[default]
    Following,
    /// A promotion has begun, and has changed nothing yet.
    Stopped,
    /// The slots continue from this index, and forget the positions of the source.
    Promoting(u64),
}

impl Progress {
    fn among(found: &BTreeMap<String, Found>, standby: &Standby) -> Result<Progress, String> {
        let there: Progress = value_of(found, PROGRESS, "the standby's progress")?.unwrap_or_default();
        let first = Progress { since_ms: standby.since_ms, term: there.term, ..Progress::default() };
        Ok(if there.since_ms == standby.since_ms { there } else { first })
    }

    /// Lets the agent go on, unless a promotion has changed something.
    pub fn resumed(self) -> Progress {
        if self.stage == Stage::Stopped { Progress { stage: Stage::Following, ..self } } else { self }
    }

    /// Whether a promotion would give all tables at one moment.
    pub fn is_whole(&self, standby: &Standby) -> bool {
        self.whole_ms > 0 && standby.copying.is_empty()
    }

    /// The source's writes after this time are not on the standby.
    pub fn safe_until_ms(&self) -> u64 {
        if self.whole_ms > 0 { self.whole_ms } else { self.since_ms }
    }
}

/// What a source knows of a standby.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The address of one of its nodes.
    pub address: String,
    pub safe_until_ms: u64,
    pub is_whole: bool,
    /// False for the former source of a promoted cluster, until it has asked for a cut.
    pub follows: bool,
    /// By the id of the source's node, and by shard: the LSN from which it needs the log.
    pub logs: BTreeMap<String, Vec<u64>>,
}

pub fn reports(found: &BTreeMap<String, Found>) -> Result<Vec<Report>, String> {
    let all = found.iter().filter(|(key, _)| key.starts_with(STANDBYS));
    all.map(|(_, there)| from_json("the report of a standby", &there.value)).collect()
}

/// How far this cluster, or one that follows it, is behind its source.
pub struct Lag {
    /// This cluster is the standby.
    pub is_own: bool,
    /// Of a node at the other site.
    pub address: String,
    /// The writes of so long would be lost with the source.
    pub behind_ms: u64,
    pub is_whole: bool,
    /// All of this in a sentence for operators, without its full stop.
    pub text: String,
}

pub fn lags(found: &BTreeMap<String, Found>, map: &Map, now_ms: u64) -> Result<Vec<Lag>, String> {
    let lost = |until_ms: u64| {
        let seconds = now_ms.saturating_sub(until_ms) as f64 / 1e3;
        format!("has all writes until {}, so {seconds:.1} s would be lost", time_shown(until_ms))
    };
    let mut lags = Vec::new();
    if let Some(standby) = map.standby() {
        let (progress, address) = (Progress::among(found, standby)?, standby.addresses.join(","));
        let state = match (progress.stage, standby.data) {
            (Stage::Stopped | Stage::Promoting(_), _) => {
                "is being promoted: if that was interrupted, run its command again".into()
            }
            (_, Data::HandedOver) => {
                "is handing over, so perhaps no site takes writes: if the switchover was interrupted, run it again there".into()
            }
            (_, Data::Returned { .. }) => "is saving the writes that only it has".into(),
            _ if progress.last_before.is_some_and(|since_ms| since_ms > progress.given_up) => {
                "waits to take over, so no site takes writes: if the switchover was interrupted, run it again".into()
            }
            _ if progress.is_whole(standby) => lost(progress.whole_ms),
            _ if progress.missing == 0 => "cannot be promoted until it has copied its slots".into(),
            _ => format!("cannot be promoted until it has copied {} more slots", progress.missing),
        };
        let error = progress.error.as_ref().map(|why| format!("; {why}")).unwrap_or_default();
        lags.push(Lag {
            is_own: true,
            text: format!("this cluster is the standby of {address}, and {state}{error}"),
            address,
            behind_ms: now_ms.saturating_sub(progress.safe_until_ms()),
            is_whole: progress.is_whole(standby),
        });
    }
    for Report { address, safe_until_ms, is_whole, follows, .. } in reports(found)? {
        let state = if is_whole { lost(safe_until_ms) } else { "cannot be promoted yet".into() };
        let text = if follows {
            format!("the standby at {address} {state}")
        } else {
            format!(
                "the former source at {address} does not follow this cluster, and may take writes: keep clients from it, \
                 and run `haypile cluster follow` with it as the last argument"
            )
        };
        let behind_ms = now_ms.saturating_sub(safe_until_ms);
        lags.push(Lag { is_own: false, address, behind_ms, is_whole, text });
    }
    lags.iter_mut().for_each(|lag| lag.text = lag.text.replace(char::is_control, " "));
    Ok(lags)
}
