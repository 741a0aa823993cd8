//! The requests that the nodes of a cluster send to each other, and their responses. They travel as JSON, so
//! the names of variants and fields are part of the protocol.

use crate::clients::Client;
use crate::election::Vote;
use crate::health::Health;
use crate::map::Map;
use crate::member::{Heartbeat, VoteRequest};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

/// The statistics of other nodes are summed and multiplied, so larger ones are lowered to this as they are read.
/// Refusing them would cost the sender its lease.
const STATISTIC_MAX: u64 = 1 << 53;

/// A request from one node to another, sent as the argument of HAYPILE-CLUSTER.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterRequest {
    /// A heartbeat. Answered by `Heard`, where `yes` is a lease grant.
    Beat(#[serde(deserialize_with = "read_heartbeat")] Box<Heartbeat>),
    /// A pre-vote: asks whether the node would vote for this request. Answered by `Heard`.
    Would(VoteRequest),
    /// Answered by `Voted` when the promise is on disk.
    Vote(VoteRequest),
    /// Asks for the node's map. Answered by `Map`.
    Map,
    /// Asks the node to sync its logs. Answered by `Heard`.
    Sync,
    /// Asks for the positions of all slots. Answered by `Has`.
    Has,
    /// Asks whether the node is the process that chose this random number. Answered by `Heard`.
    Is(u64),
    /// Asks for the node's clients, for the console. Answered by `Clients`; earlier versions refuse it.
    Clients,
    /// Internal: answered by `Health`; earlier versions refuse it.
    #[doc(hidden)]
    Health,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterResponse {
    /// Yes or no, and the epoch of the node's map.
    Heard {
        yes: bool,
        epoch: u32,
        /// In response to a heartbeat: a core or the disk has been stuck for long, so the node does not serve
        /// clients.
        #[serde(default)]
        hangs: bool,
    },
    Voted(Vote),
    Map(Option<Map>),
    /// The node's id, and what it would vote.
    Has(String, Vote),
    Clients(Vec<Client>),
    /// Internal.
    #[doc(hidden)]
    Health(#[serde(deserialize_with = "read_health")] Health),
}

fn read_heartbeat<'d, D: Deserializer<'d>>(from: D) -> Result<Box<Heartbeat>, D::Error> {
    let mut heartbeat = Value::deserialize(from)?;
    heartbeat.get_mut("report").into_iter().for_each(lower_numbers);
    serde_json::from_value(heartbeat).map_err(serde::de::Error::custom)
}

fn lower_numbers(value: &mut Value) {
    if value.as_u64().is_some_and(|number| number > STATISTIC_MAX) {
        *value = Value::from(STATISTIC_MAX);
    }
    match value {
        Value::Array(items) => items.iter_mut().for_each(lower_numbers),
        Value::Object(fields) => fields.values_mut().for_each(lower_numbers),
        _ => {}
    }
}

fn read_health<'d, D: Deserializer<'d>>(from: D) -> Result<Health, D::Error> {
    let health = Health::deserialize(from)?;
    Ok(Health { stalled_ms: health.stalled_ms.min(STATISTIC_MAX), ..health })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entries::{from_json, to_json};
    use crate::overview::Report;
    use crate::usage::Usage;

    #[test]
    fn huge_statistics_are_lowered() {
        let beat = |most: u64| {
            let usage = Usage { keys: [(0, most), (3, 7)].into(), ..Usage::default() };
            let report = Report { serves: most, copies: 5, usage: Some(usage), ..Report::default() };
            ClusterRequest::Beat(Box::new(Heartbeat { report: Some(report), ..Heartbeat::default() }))
        };
        let read = from_json::<ClusterRequest>("it", to_json(&beat(u64::MAX)).as_bytes());
        assert_eq!(read, Ok(beat(STATISTIC_MAX)));
        let health = |stalled_ms: u64| ClusterResponse::Health(Health { stalled_ms, ..Health::default() });
        let read = from_json::<ClusterResponse>("it", to_json(&health(u64::MAX)).as_bytes());
        assert_eq!(read, Ok(health(STATISTIC_MAX)));
    }
}
