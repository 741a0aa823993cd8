//! HAYPILE-DAMAGE, which other nodes and the tools `scrub` and `salvage` send.

use super::compare::{self, Comparer};
use super::{fetch, recopy, salvage};
use crate::hub::Hub;
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::set;
use std::rc::Rc;

/// `args` begin with the subcommand.
pub async fn answer(hub: Rc<Hub>, comparer: Rc<Comparer>, args: Vec<Bytes>) -> Reply {
    let hub = &*hub;
    let Some((name, args)) = args.split_first() else { return Reply::Error(ClientError::SYNTAX) };
    let answered = match (&name.to_ascii_lowercase()[..], args) {
        (b"status", []) => Ok(status(hub)),
        (b"scrub", []) => {
            hub.cores.published.damage.request_scrub();
            Ok(Reply::Ok)
        }
        (b"fetch", _) => fetch::answer(&hub.cores, args).await,
        (b"compare", [request]) => compare::answer(&comparer, request).await.map(Reply::bulk),
        (b"recopy", [slots]) => recopy::run(hub, slots).await.map(|()| Reply::Ok),
        (b"list", []) => salvage::list(hub).await,
        (b"salvage", [_, ..]) => salvage::give_up(hub, args).await,
        _ => return Reply::Error(ClientError::SYNTAX),
    };
    answered.unwrap_or_else(|why| {
        Reply::Error(ClientError::new(format!("ERR {}", why.replace(['\r', '\n'], " "))))
    })
}

fn status(hub: &Hub) -> Reply {
    let report = hub.cores.published.damage.get();
    let (scrub_done_bytes, scrub_bytes) = report.scrub.progress.unwrap_or_default();
    let may_heal = report.why_unhealed.is_empty() || hub.archive_may_heal.get();
    let status = serde_json::json!({
        "damaged_slots": set::count(&report.slots),
        "slots": set::shown_all(&report.slots),
        "is_healing": !report.slots.is_empty() && may_heal,
        "why_unhealed": report.why_unhealed,
        "unreplaced_files": report.unreplaced_files,
        "why_unreplaced": report.why_unreplaced,
        "damaged_files": report.damaged_files,
        "healed_ranges": report.healed_ranges,
        "is_scrubbing": report.scrub.is_wanted || report.scrub.progress.is_some(),
        "scrub_done_bytes": scrub_done_bytes,
        "scrub_bytes": scrub_bytes,
        "scrub_ended_ms": report.scrub.ended_ms,
        "scrub_error": report.scrub.error,
    });
    Reply::bulk(status.to_string())
}
