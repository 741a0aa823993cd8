//! The thread with which a node answers standbys for its whole cluster.

use super::fork::Fork;
use super::site::Site;
use crate::cluster_backup::agent::Agent;
use crate::cluster_backup::cut::{Cut, Cutter, digest};
use haypile_base::limits::standby::STANDBYS_MAX;
use haypile_cluster::backups::Settings;
use haypile_cluster::entries::to_json;
use haypile_cluster::standby::store::Store;
use haypile_cluster::standby::{Data, Report, Standby};
use haypile_control::cluster_backup::blocks;
use haypile_control::cluster_backup::messages::SourceRequest;
use haypile_control::cluster_backup::standby::SOURCE;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::sync_channel;
use std::time::Duration;

/// A cut whose records are not on most copies after so long is given out anyway. Its slots are copied if a failover drops
/// them, which is better than to hold back all writes for one slow replica.
const COPIES_WAIT: Duration = Duration::from_millis(500);

/// The answer to `SourceRequest::Cut`.
#[derive(Serialize, Deserialize)]
pub struct CutAnswer {
    pub cut: Cut,
    /// None if the standby has them.
    pub settings: Option<Settings>,
    /// Every node that has a copy of some slot is in the cut.
    pub has_all_nodes: bool,
    pub is_handing_over: bool,
    /// As in `Progress`.
    pub last_before: Option<u64>,
}

struct Source<'a> {
    node: &'a Agent,
    store: Store,
    /// None before the first cut.
    nodes: Option<(Cutter, Site)>,
}

pub fn serve(node: &Agent) {
    let (sender, calls) = sync_channel(2 * STANDBYS_MAX);
    assert!(SOURCE.set(sender).is_ok(), "a process is one node");
    let mut source = Source { node, store: node.store(), nodes: None };
    // A standby that has given up is not answered.
    for (request, answer) in calls.into_iter().filter(|(_, answer)| !answer.is_closed()) {
        drop(answer.send(source.answer(request).map(|text| blocks::pack((0, 0), text.as_bytes()))));
    }
}

fn has_handed_over(own: &Standby, to: &str) -> bool {
    own.data == Data::HandedOver && own.source == to
}

impl Source<'_> {
    fn answer(&mut self, request: SourceRequest) -> Result<String, String> {
        Ok(match request {
            SourceRequest::Cut { standby, report, settings } => {
                to_json(&self.cut(&standby, report, settings)?)
            }
            SourceRequest::Fork { standby } => match self.store.map()?.standby() {
                Some(_) => return Err("it has not been promoted yet".into()),
                None => to_json(&Fork::read(&self.store, &standby)?),
            },
            SourceRequest::HandOver { standby, addresses, bytes_per_second, since_ms } => {
                let (tables, copying) = (None, BTreeSet::new());
                let (source, data) = (standby, Data::HandedOver);
                to_json(&self.hand_over(&Standby {
                    source,
                    addresses,
                    tables,
                    bytes_per_second,
                    copying,
                    data,
                    since_ms,
                })?)
            }
            SourceRequest::TakeBack { standby, since_ms } => {
                let map = self.store.change_standby("takes writes again", |own| match own {
                    Some(own) if !has_handed_over(own, &standby) || own.since_ms > since_ms => {
                        Err("it has not handed over to this cluster".into())
                    }
                    _ => Ok(None),
                })?;
                to_json(&self.site()?.await_map(&map))
            }
        })
    }

    fn site(&self) -> Result<Site, String> {
        Ok(Site::new(self.node.login(), self.store.known()?.addresses))
    }

    fn hand_over(&self, next: &Standby) -> Result<(), String> {
        let what = format!("hands over to its standby at {}", next.addresses.join(","));
        let map = self.store.change_standby(&what, |own| match own {
            Some(own) if !has_handed_over(own, &next.source) => Err("it is a standby itself".into()),
            Some(own) if own.since_ms > next.since_ms => Err("a later switchover has begun".into()),
            _ => Ok(Some(next.clone())),
        })?;
        // The cuts show when the others have it too.
        for why in self.site()?.await_map(&map) {
            tracing::debug!(why, "a node may still take writes");
        }
        Ok(())
    }

    fn cut(&mut self, standby: &str, mut report: Report, known: u64) -> Result<CutAnswer, String> {
        let connect =
            || Ok::<_, String>((self.node.cutter(None)?, Site::new(self.node.login(), BTreeMap::new())));
        let nodes = self.nodes.take().map_or_else(connect, Ok)?;
        let (cutter, site) = self.nodes.insert(nodes);
        let cut = cutter.whole_cut();
        let (description, mut cut) = (cutter.description(), cut?);
        let (map, own) = (&description.map, description.map.standby());
        if own.is_some_and(|own| !has_handed_over(own, standby)) {
            return Err("it is a standby itself".into());
        }
        site.addresses.clone_from(&description.nodes);
        let positions =
            cut.settings.slots().zip(cut.positions.iter().copied()).filter(|(_, at)| at.index > 0);
        let copies = site.await_copies(map, &positions.collect(), COPIES_WAIT, false);
        // The standby finishes these transactions. That is wrong if a failover drops their decision.
        if !copies.have_majority && !cut.transactions.committed.is_empty() {
            return Err("most copies of some slots lag".into());
        }
        // The LSNs of a log that is not synced may be used again.
        cut.nodes.retain(|id, at| copies.synced.contains(id) || !at.served.0.is_empty());
        let has_all_nodes =
            map.groups().all(|(group, _)| group.copies().all(|node| cut.nodes.contains_key(node)));
        if report.logs.is_empty() {
            report.logs = cut.nodes.iter().map(|(id, at)| (id.clone(), at.logs.ends.clone())).collect();
        }
        if own.is_none() {
            // The old source has used the fork. If it is promoted in its turn, the fork must not make it drop its writes.
            if Fork::of(&self.store, standby)?.is_some() {
                Fork::remove(&self.store)?;
            }
            self.store.report(standby, &report)?;
        }
        let last_before = cut.transactions.quiet_since.filter(|_| cut.missing.0.is_empty());
        let settings = (digest(&cut.settings) != known).then(|| Settings::clone(&cut.settings));
        let is_handing_over = own.is_some();
        Ok(CutAnswer { cut, settings, has_all_nodes, is_handing_over, last_before })
    }
}
