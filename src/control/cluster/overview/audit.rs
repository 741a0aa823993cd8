//! Takes this node's records of `haypile_base::audit` to the registry, and logs what operators have changed there.

use crate::cluster::Cluster;
use haypile_base::audit::Records;
use haypile_base::limits::audit::WRITE_EVERY;
use haypile_base::slot::assignment::Peer;
use haypile_cluster::audit;
use haypile_cluster::change::{Event, events};
use std::rc::Rc;
use tokio::time::sleep;

/// Runs until the process ends.
pub async fn run(cluster: Rc<Cluster>) {
    let (mut unwritten, mut known) = (Records::default(), None::<Vec<Event>>);
    let started_ms = haypile_base::clock::now_ms();
    loop {
        sleep(WRITE_EVERY).await;
        // A registry that cannot be read may be another cluster's.
        let overview = cluster.cores.node.overview.look();
        let Some(overview) = overview.filter(|of| of.read_error.is_none() && of.map.is_some()) else {
            continue;
        };
        // Damaged events are reported by the next change, with which they begin anew.
        let all = events(&overview.found).unwrap_or_default();
        let is_new =
            |event: &&Event| known.as_ref().map_or(event.at_ms >= started_ms, |known| !known.contains(event));
        // Nodes sign with their address alone.
        let is_of_operator =
            |event: &&Event| event.by.contains([' ', '@']) || Peer::parse(&event.by).is_none();
        for event in all.iter().filter(is_of_operator).filter(is_new) {
            tracing::info!(user = event.by, "audit: {}", event.what);
        }
        known = Some(all);
        Records::take().all().iter().for_each(|record| unwritten.add(record.clone()));
        match audit::append(&*cluster.registry, &unwritten).await {
            Ok(()) => unwritten = Records::default(),
            Err(error) => tracing::debug!(%error, "some events are not written yet"),
        }
    }
}
