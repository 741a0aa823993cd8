//! `GET /api/top`: records the busiest keys, clients, users and tables of this node or its cluster for a moment.
//!
//! It needs the same login as the list of clients, so whoever sees a key here may read all keys.

use super::cores::Cores;
use super::login::{Refused, refused};
use haypile_base::limits::hot_keys::{CONSOLE_RECORDING_MS, NODE_WAIT};
use haypile_base::metrics::ranking::{List, Name, Rankings};
use haypile_base::metrics::recording::{Recording, Subject};
use haypile_cluster::overview::SharedOverview;
use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse};
use hyper::StatusCode;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const NAMES_SHOWN: usize = 10;
const DURATION: Duration = Duration::from_millis(CONSOLE_RECORDING_MS);

pub enum Source {
    Node(Arc<Recording>),
    Cluster(Arc<SharedOverview>),
}

pub fn begin(cores: &mut Cores, overview: Option<Arc<SharedOverview>>) -> Result<Source, Refused> {
    if let Some(overview) = overview {
        return Ok(Source::Cluster(overview));
    }
    let recording = Recording::begin(Subject::Top, Some(CONSOLE_RECORDING_MS));
    let failure = |response| if let CoreResponse::Failed(why) = response { Some(why) } else { None };
    match cores.ask(&CoreRequest::Record(recording.clone())).map(|all| all.into_iter().find_map(failure)) {
        Ok(None) => Ok(Source::Node(recording)),
        Ok(Some(why)) | Err(why) => refused(StatusCode::SERVICE_UNAVAILABLE, why.trim_end()),
    }
}

pub async fn finish(source: Source) -> Result<Value, Refused> {
    match source {
        Source::Node(recording) => {
            sleep(DURATION).await;
            Ok(json(&recording.rankings()))
        }
        Source::Cluster(overview) => match timeout(DURATION + 2 * NODE_WAIT, overview.top()).await {
            Ok(Some(rankings)) => Ok(json(&rankings)),
            Ok(None) | Err(_) => {
                refused(StatusCode::SERVICE_UNAVAILABLE, "this node cannot ask the others now")
            }
        },
    }
}

fn json(rankings: &Rankings) -> Value {
    let name =
        |(name, amount): &(Name, u64)| json!({"name": name.text(), "table": name.table, "amount": amount});
    let list = |of: &List| {
        let names: Vec<_> = of.names.iter().take(NAMES_SHOWN).map(name).collect();
        json!({"total": of.total, "names": names})
    };
    let lists: BTreeMap<_, _> = rankings.lists.iter().map(|(ranking, of)| (ranking, list(of))).collect();
    json!({"duration_ms": CONSOLE_RECORDING_MS, "lists": lists, "missing": rankings.missing})
}
