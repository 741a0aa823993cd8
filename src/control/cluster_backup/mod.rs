//! A node's side of the backups, the archive and the restores of a whole cluster. The module `cluster_backup` of the crate
//! `haypile` sends these requests, and describes how they fit together.
//!
//! `pause` stops writes for a cut. `streams` runs the threads of `read`, which read snapshots and logs. `load` replaces
//! the data of slots that are being restored. `standby` has what a standby cluster needs beyond these.

pub mod blocks;
pub mod items;
mod load;
pub mod messages;
mod pause;
mod read;
pub mod standby;
mod streams;

use crate::cluster::{Cluster, saved};
use crate::replica::dropped::Dropped;
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::limits::cluster_backup::{CUTS_KEPT_BYTES, CUTS_MAX};
use haypile_base::resp::reply::Reply;
use haypile_cluster::entries::{from_json, to_json};
use messages::{Request, Response};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

/// A response, with its payload.
type Outcome = Result<(Response, Vec<u8>), String>;

pub(crate) struct ClusterBackups {
    cluster: Rc<Cluster>,
    pause: pause::Pauses,
    streams: streams::Streams,
    load: load::Loads,
    standbys: standby::Standbys,
    /// The newest cuts of the archive, for the node that takes it over.
    cuts: RefCell<VecDeque<Bytes>>,
}

impl ClusterBackups {
    pub(crate) fn new(cluster: Rc<Cluster>, dropped: Arc<Dropped>) -> ClusterBackups {
        let standbys = standby::Standbys::new(cluster.clone(), dropped);
        let (pause, streams, load, cuts) = Default::default();
        ClusterBackups { cluster, pause, streams, load, standbys, cuts }
    }

    pub(crate) async fn answer(&self, request: &[u8], payload: Bytes) -> Reply {
        match self.respond(request, payload).await {
            Ok((response, payload)) => {
                Reply::Array(vec![Reply::bulk(to_json(&response)), Reply::bulk(payload)])
            }
            Err(why) => Reply::Error(ClientError::new(format!("ERR {}", why.replace(['\r', '\n'], " ")))),
        }
    }

    async fn respond(&self, request: &[u8], payload: Bytes) -> Outcome {
        let (cluster, cores, changes) = (&self.cluster, &self.cluster.cores, &self.cluster.moves.changes);
        let (mut response, mut sent) = (Response::Done, Vec::new());
        match from_json("the request", request)? {
            Request::Describe => response = Response::Description(Box::new(saved::describe(cluster)?)),
            Request::Is(node) if node == cores.node.run_id => {}
            Request::Is(_) => return Err("another node has its address".into()),
            Request::KeepLog { kind, from } => changes.replicas.for_backups.borrow_mut().keep(kind, from),
            Request::Pause(id) => self.pause.begin(id, cluster).await?,
            Request::Resume(id) => return self.pause.end(id).await,
            Request::KeepCut => self.keep_cut(payload),
            Request::KeptCuts => self.cuts.borrow().iter().for_each(|cut| sent.extend_from_slice(cut)),
            Request::ReadSlots(slots) => {
                response = Response::Stream(self.streams.begin(cores, read::slots(cores, slots).await?)?);
            }
            Request::ReadLog { shard, after, upto, slots } => {
                response = Response::Stream(
                    self.streams.begin(cores, read::log(cores, shard, (after, upto), slots)?)?,
                );
            }
            Request::Next(id) => return self.streams.next(id).await,
            Request::Close(id) => self.streams.close(id),
            Request::Positions => {
                sent = items::of_positions(cores.positions().await);
                cores.sync_logs().await;
            }
            Request::BeginLoad { index } => response = Response::Stream(self.load.begin(index, cluster)?),
            Request::Load(id) => self.load.step(id, load::Step::Copy(payload)).await?,
            Request::Adopt(id) => self.load.step(id, load::Step::Adopt).await?,
            Request::Standby(request) => return self.standbys.respond(request, payload).await,
        }
        Ok((response, sent))
    }

    fn keep_cut(&self, cut: Bytes) {
        let mut cuts = self.cuts.borrow_mut();
        cuts.push_back(cut);
        while cuts.len() > CUTS_MAX || cuts.iter().map(Bytes::len).sum::<usize>() > CUTS_KEPT_BYTES {
            cuts.pop_front();
        }
    }
}
