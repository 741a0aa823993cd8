//! The main loop of the replication thread: it handles what the cores send, and ticks.

use crate::cluster;
use crate::codis;
use crate::common::connections::connect_there;
use crate::common::cores::Received;
use crate::common::wire::Wire;
use crate::damage::{self, Comparer};
use crate::failover::recovery::Recovery;
use crate::hub::Hub;
use crate::primary::link;
use crate::primary::replica_list;
use crate::redis::to_redis;
use crate::replica::discard::Discard;
use crate::replica::links::LinkTo;
use crate::slots::settle::settle;
use crate::slots::to_shard::tidy;
use crate::{backup, commands, disks};
use haypile_base::limits;
use haypile_engine::scheduler::messages::Message;
use haypile_frontend::conn::lane::Moving;
use haypile_io::runtime::alarm::Alarm;
use haypile_io::runtime::doorbell::Doorbell;
use haypile_io::tls::socket::Socket;
use haypile_replication::archive::ship::ArchiveRequests;
use haypile_replication::protocol::status::Link;
use std::io;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Does the work of the thread until the process stops.
pub async fn run(hub: Rc<Hub>, bell: Doorbell, archive: Option<ArchiveRequests>) -> io::Result<()> {
    hub.begin().await;
    tokio::task::spawn_local(backup::recall(hub.clone()));
    if let Some(requests) = archive {
        tokio::task::spawn_local(backup::for_archive(hub.clone(), requests));
    }
    tokio::task::spawn_local(disks::run(hub.clone()));
    let comparer = damage::start(&hub);
    hub.serve(bell, &comparer).await
}

impl Hub {
    /// Does the startup work that must precede serving clients, and begins the links to primaries.
    async fn begin(self: &Rc<Self>) {
        self.replicas.regroup();
        // Take the right before any other task can change where slots are.
        let change = self.moves.changes.begin_some_time().await;
        let cores = self.cores.clone();
        tokio::task::spawn_local(async move {
            cores.repair_split_records().await;
            // Remove what a crash during a move has left on the wrong shard.
            tidy(&cores).await;
            drop(change);
        });
        let hub = self.clone();
        tokio::task::spawn_local(async move {
            let Hub { cores, replicas, links, roles, moves, .. } = &*hub;
            if cores.published.is_loading() {
                Recovery { cores, replicas, links }.run(replica_list::read(&cores.node.data_dir)).await;
            } else {
                replicas.listed.note_asked().await;
            }
            if let Some(roles) = roles {
                let change = moves.changes.begin_some_time().await;
                roles.begin(&change).await;
                drop(change);
                match &hub.cluster {
                    Some(cluster) => cluster::run(cluster.clone()).await,
                    None => ((), ()) = tokio::join!(settle(cores, roles), roles.note_copied()),
                }
            }
        });
        if self.roles.is_some() {
            return;
        }
        let primary = self.cores.config().primary().expect("checked when the configuration was loaded");
        if let Some((host, port)) = primary {
            self.upstream.replicate_from(LinkTo::node(host, port, false), Discard::Nothing);
        }
        codis::recall(&self.codis);
    }

    /// Moves messages and ticks until the process stops.
    async fn serve(self: &Rc<Self>, bell: Doorbell, comparer: &Rc<Comparer>) -> io::Result<()> {
        let alarm = Alarm::new(bell)?;
        let mut next_tick = Instant::now();
        let (mut ends_by, mut leaves) = (None, false);
        while !self.is_stopping()
            || self.cores.has_waiting()
            || self.upstream.is_ending()
            || self.has_busy_cores(&mut ends_by)
        {
            for received in self.cores.receive() {
                self.take(received, comparer);
            }
            if self.cores.shared.is_leaving() && !std::mem::replace(&mut leaves, true) {
                self.leave();
            }
            let now = Instant::now();
            if now >= next_tick {
                next_tick = now + self.tick_interval();
                self.tick();
            }
            self.replicas.end_late_waits();
            self.cores.flush();
            let has_work = || {
                self.cores.has_waiting() || self.replicas.has_unseen_growth() || self.cores.has_new_syncs()
            };
            alarm.sleep(self.idle_time(), has_work).await?;
            if self.cores.has_new_syncs() {
                self.cores.syncs.send_replace(self.cores.published.syncs());
            }
            self.replicas.note_growth();
        }
        Ok(())
    }

    fn take(self: &Rc<Self>, received: Received, comparer: &Rc<Comparer>) {
        match received {
            Received::Request { from, ticket, ask } => commands::run(self, comparer, from, ticket, ask),
            Received::Replica(moving) => self.attach(*moving),
            Received::Link { core, link, peer } => {
                let (cores, cluster) = (self.cores.clone(), self.cluster.clone());
                tokio::task::spawn_local(async move {
                    let connecting = async {
                        match &cluster {
                            Some(cluster) => cluster::connect_for_clients(cluster, &peer).await,
                            None => Socket::connect(&peer.host, peer.port, cores.config().tls_cluster).await,
                        }
                    };
                    match connect_there(&cores.shared, link, &peer, connecting).await {
                        Ok(connection) => cores.give(core, connection),
                        Err(error) => {
                            cores.send(core, Message::Unreachable { link, why: error.to_string() });
                        }
                    }
                });
            }
            Received::Published(messages) => self.relay.pass_on(&messages.into()),
            Received::Configured(config) => {
                if let Some((registry, _)) = &self.cores.node.cluster {
                    registry.configure(&config);
                }
                self.cores.set_config(config);
                self.configured.notify_one();
                self.replicas.regroup();
                self.replicas.count_good();
            }
        }
    }

    /// Takes over a connection on which HAYPILE-FOLLOW, SYNC or PSYNC was received.
    fn attach(&self, moving: Moving) {
        let (fd, tls, session, first) = moving.into_parts();
        let stream = match Socket::taken_over(fd, tls) {
            Ok(stream) => stream,
            Err(error) => {
                return tracing::warn!(replica = session.addr, %error, "the connection of a replica could not be taken over");
            }
        };
        let (from, from_port) = session.addr.rsplit_once(':').unwrap_or(("", "0"));
        let ip = session.follower_host.unwrap_or_else(|| from.to_owned());
        match session.follower {
            Some(peer) => {
                let address = (ip, from_port.parse().unwrap_or(0));
                link::attach(
                    &self.primary,
                    Wire::new(stream, &first),
                    (peer, session.follower_extras),
                    address,
                );
            }
            None => {
                let peer = session.redis_peer.expect("only connections of replicas are handed over");
                to_redis::attach(&self.primary, &self.redis_backlogs, stream, *peer, ip, from.to_owned());
            }
        }
    }

    /// Lets the process stop once other nodes have taken over this one's slots.
    fn leave(&self) {
        let (cores, cluster) = (self.cores.clone(), self.cluster.clone());
        tokio::task::spawn_local(async move {
            if let Some(cluster) = cluster {
                cluster::give_away(cluster).await;
            }
            cores.shared.stopping.store(true, Ordering::Release);
            cores.ring();
        });
    }

    /// Whether the process is stopping. If so, ends moves, the links to primaries and its lead of the registry, and lets
    /// all waiting clients go.
    fn is_stopping(&self) -> bool {
        let stopping = self.cores.shared.stopping.load(Ordering::Acquire);
        if stopping {
            if let Some((registry, _)) = &self.cores.node.cluster {
                registry.resign();
            }
            self.moves.progress.cancel();
            self.codis.cancel();
            self.upstream.end();
            if let Some(roles) = &self.roles {
                roles.end();
            }
            self.replicas.end_waits();
        }
        stopping
    }

    /// While the process stops: whether a client may still wait for this thread, or a core may still send it
    /// a request. `ends_by` is the deadline, which the first call sets.
    fn has_busy_cores(&self, ends_by: &mut Option<Instant>) -> bool {
        let ends_by = *ends_by.get_or_insert_with(|| Instant::now() + limits::SHUTDOWN_WAIT);
        let all_quiet = self.cores.shared.quiet.iter().all(|quiet| quiet.load(Ordering::Acquire));
        !all_quiet && Instant::now() < ends_by
    }

    /// A node without replicas and primaries has little to do, so it ticks rarely.
    fn tick_interval(&self) -> Duration {
        let has_slot_links = self.roles.as_ref().is_some_and(|roles| roles.is_replica());
        let alone = !self.upstream.is_replica() && self.replicas.is_empty() && !has_slot_links;
        if alone { limits::REPLICA_TICK_ALONE } else { limits::REPLICA_TICK }
    }

    /// How long the thread may sleep if nothing wakes it.
    fn idle_time(&self) -> Duration {
        // A receiver that drains a full lane does not wake this thread, and neither does a core that becomes
        // quiet.
        match self.cores.is_congested() || self.cores.shared.stopping.load(Ordering::Acquire) {
            true => Duration::from_millis(1),
            false => self.replicas.idle_time(self.tick_interval()),
        }
    }

    fn tick(&self) {
        let base_ms = self.cores.node.archive.lock().base_ms;
        self.cores.published.damage.note_backup(base_ms);
        self.replicas.tick();
        self.upstream.show();
        let synced =
            self.upstream.link_status().filter(|link| link.link == Link::Connected && link.caught_up);
        if synced.and_then(|link| link.node).is_some_and(|node| self.replicas.lost.is_ended_by(&node)) {
            let replicas = self.replicas.clone();
            tokio::task::spawn_local(async move { replicas.lost.end().await });
        }
        if let Some(roles) = &self.roles {
            roles.show();
        }
    }
}
