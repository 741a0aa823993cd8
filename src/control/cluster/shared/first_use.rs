//! Gives this node's cores the table of a database that a client uses for the first time.

use crate::cluster::Cluster;
use haypile_base::error::ClientError;
use haypile_base::limits::distributed::NEW_TABLE_WAIT;
use haypile_base::slot::TableId;
use haypile_cluster::entries::{MAP, from_json};
use haypile_cluster::first_use::{self, NotAdded};
use haypile_cluster::map::Map;
use std::cell::RefCell;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// The longest pause before another attempt. Its length is random, so that no node always loses.
const PAUSE_MAX_MS: u64 = 50;
/// An attempt that is cut off sooner says nothing about the registry, so the reason of the one before it stands.
const ATTEMPT_MIN: Duration = Duration::from_secs(3);

/// A node writes one map at a time, with all tables that its cores wait for. Otherwise applications that start
/// together would keep each other from changing the map.
#[derive(Default)]
pub(super) struct NewTables {
    /// Each table once for every core that waits for it.
    wanted: RefCell<Vec<TableId>>,
    adding: Mutex<()>,
}

/// Returns when the cores have the table, whichever node has added it.
pub(super) async fn add_table(cluster: &Cluster, table: TableId) -> Result<(), ClientError> {
    let wanted = &cluster.shared.new_tables.wanted;
    wanted.borrow_mut().push(table);
    let added = await_table(cluster, table).await;
    let at = wanted.borrow().iter().position(|of| *of == table).expect("it was pushed above");
    wanted.borrow_mut().swap_remove(at);
    added.map_err(|not_added| {
        let (code, why) = match not_added {
            NotAdded::Refused(why) => ("ERR", why),
            NotAdded::NotNow(why) => ("CLUSTERDOWN", why),
        };
        let (number, why) = (table.0, why.replace(['\r', '\n'], " "));
        tracing::warn!(database = number, why, "a client uses a database whose table cannot be added");
        ClientError::new(format!("{code} database {number} has no table yet, and none can be added: {why}"))
    })
}

/// Like `add_table`, but returns at once if the cluster has no such table.
pub(super) async fn find_table(cluster: &Cluster, table: TableId) -> Result<(), ClientError> {
    let known = cluster.epoch();
    let read = timeout(NEW_TABLE_WAIT, cluster.registry.read()).await.ok().and_then(Result::ok);
    let map = read.and_then(|found| from_json::<Map>("the map", &found.get(MAP)?.value).ok());
    // A registry that was restored from a backup may lack tables.
    match map.filter(|map| map.epoch() >= known) {
        Some(map) if map.tables().all(|of| of != table) => Ok(()),
        Some(_) => add_table(cluster, table).await,
        None => Err(ClientError::new(format!(
            "CLUSTERDOWN the registry does not say whether database {} has been used",
            table.0
        ))),
    }
}

async fn await_table(cluster: &Cluster, table: TableId) -> Result<(), NotAdded> {
    let (until, mut why) = (Instant::now() + NEW_TABLE_WAIT, "the registry does not answer".to_owned());
    while let Ok(_adding) = timeout_at(until, cluster.shared.new_tables.adding.lock()).await
        && Instant::now() < until
    {
        let is_late = Instant::now() + ATTEMPT_MIN > until;
        match attempt(cluster, table, until).await {
            Err(NotAdded::NotNow(_)) if is_late && Instant::now() >= until => {}
            Err(NotAdded::NotNow(new)) => why = new,
            done => return done,
        }
        // The registry may have a newer map.
        cluster.changed.send_replace(());
        sleep(Duration::from_millis(fastrand::u64(1..=PAUSE_MAX_MS))).await;
    }
    Err(NotAdded::NotNow(why))
}

async fn attempt(cluster: &Cluster, table: TableId, until: Instant) -> Result<(), NotAdded> {
    let not_now = |why: &str| NotAdded::NotNow(why.into());
    let map = cluster.stored.borrow().map.clone().filter(|_| cluster.in_force.get() > 0);
    let map = map.ok_or_else(|| not_now("this node does not know the cluster's map yet"))?;
    let mut epoch = map.epoch();
    if map.tables().all(|of| of != table) {
        let (others, by) = (cluster.shared.new_tables.wanted.borrow().clone(), cluster.address().to_string());
        let adding = first_use::add_tables(&*cluster.registry, &map, (table, &others), by);
        let next = timeout_at(until, adding).await.map_err(|_| not_now("the registry does not answer"))??;
        epoch = next.epoch();
        cluster.learn(next).await.map_err(NotAdded::NotNow)?;
    }
    match cluster.in_force.get() >= epoch && cluster.roles.assigned().slots(table).is_some() {
        true => Ok(()),
        false => Err(not_now("this node has not applied the cluster's map yet")),
    }
}
