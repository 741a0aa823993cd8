//! Brings this node and the registry to the same shared state. The callers hold `writing`.

use super::{apply, blocking, libraries, peers};
use crate::cluster::{All, Cluster};
use haypile_base::invariant;
use haypile_cluster::entries::{CLUSTER, NEW_DEFAULTS, earlier_members, entries};
use haypile_cluster::shared::state::{Head, State};
use haypile_cluster::shared::store;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The longest pause before another attempt. Its length is random, so that no node always loses.
const PAUSE_MAX_MS: u64 = 50;

/// The state in the registry, and the revision of its head.
pub struct Newest {
    pub state: Arc<State>,
    revision: u64,
}

/// Notes the cluster's nodes, and returns whether a member has an earlier version.
pub fn note_nodes(cluster: &Cluster, found: &All) -> Result<bool, String> {
    let (shared, entries) = (&cluster.shared, entries(found)?);
    shared.has_earlier_version.set(!earlier_members(found)?.is_empty());
    let others = entries.into_iter().filter(|(id, _)| *id != cluster.id);
    let others = others.map(|(id, entry)| Ok((id, Arc::new(entry.peer()?))));
    shared.nodes.replace(others.collect::<Result<_, String>>()?);
    Ok(shared.has_earlier_version.get())
}

/// Whether the head is missing, or does not fit the versions of the nodes.
pub fn is_outdated(head: &Head, has_earlier_version: bool) -> bool {
    head.version == 0 || (head.round == 0) != has_earlier_version
}

/// Waits before another attempt, if there is time for one.
pub async fn pause(until: Instant) -> Result<(), String> {
    if Instant::now() >= until {
        return Err("the shared state keeps changing, or the registry lacks a part of it".into());
    }
    sleep(Duration::from_millis(fastrand::u64(..=PAUSE_MAX_MS))).await;
    Ok(())
}

/// Reads the newest state and takes it. First it makes the changes that are due without any client.
pub async fn newest(cluster: &Rc<Cluster>, until: Instant) -> Result<Newest, String> {
    loop {
        if let Some(newest) = try_newest(cluster).await? {
            return Ok(newest);
        }
        pause(until).await?;
    }
}

/// None if the registry must be read again.
async fn try_newest(cluster: &Rc<Cluster>) -> Result<Option<Newest>, String> {
    // Taken before the read: a state that arrives meanwhile says nothing against the registry's.
    let (own, registry) = (cluster.shared.state(), &*cluster.registry);
    let found = registry.read().await.map_err(|error| error.to_string())?;
    let id = cluster.stored.borrow().cluster.clone();
    if id.is_empty() {
        // The poll is about to join the cluster.
        return Ok(None);
    }
    if found.get(CLUSTER).is_none_or(|there| there.value != id.as_bytes()) {
        return Err("it does not have this node's cluster".into());
    }
    let has_earlier_version = note_nodes(cluster, &found)?;
    let (head, revision) = (Head::read(&found)?, store::revision(&found));
    if head.version < own.head.version {
        if store::restore(registry, revision, &own).await.map_err(|error| error.to_string())? {
            tracing::warn!(
                "the registry's shared state was older than this node's, as from a backup: it has this one again"
            );
        }
        return Ok(None);
    }
    let state = match head == own.head {
        true => Some(own),
        false => store::fetch(registry, &own, &head).await.map_err(|error| error.to_string())?.map(Arc::new),
    };
    let Some(state) = state else { return Ok(None) };
    take(cluster, state.clone()).await;
    let newest = Newest { state, revision };
    if is_outdated(&head, has_earlier_version) {
        let mut next = newest.state.next();
        next.head.shares_users |= head.version == 0 && found.contains_key(NEW_DEFAULTS);
        if has_earlier_version {
            next.end_round()
        } else {
            next.begin_round()
        }
        return write_and_spread(cluster, &newest, next).await.map(|_| None);
    }
    if cluster.shared.must_merge(&head) {
        return merge(cluster, newest).await;
    }
    Ok(Some(newest))
}

/// A part that cannot be put in force must not stop the change that would mend it. Later polls try again, and
/// report it.
async fn take(cluster: &Cluster, state: Arc<State>) {
    if let Err(why) = apply::adopt(cluster, state).await.result(true) {
        tracing::debug!(why, "a part of the shared state is not in force");
    }
}

/// Adds this node's own functions to the cluster's. None if the registry must be read again.
async fn merge(cluster: &Rc<Cluster>, newest: Newest) -> Result<Option<Newest>, String> {
    let (shared, state, round) = (&cluster.shared, newest.state.clone(), newest.state.head.round);
    let libraries::Merged { dump, conflicts } = blocking(move || libraries::merge(&state)).await?;
    if let Some(dump) = dump {
        let mut next = newest.state.next();
        shared.has_too_many_functions.set(next.set_functions(&dump).is_err());
        if shared.has_too_many_functions.get() {
            return Ok(Some(newest));
        }
        return write_and_spread(cluster, &newest, next).await.map(|_| None);
    }
    shared.has_too_many_functions.set(false);
    if !conflicts.is_empty() {
        let dir = cluster.cores.node.data_dir.clone();
        blocking(move || libraries::save_own(&dir, round, &conflicts)).await?;
    }
    apply::end_merge(cluster, round).await?;
    Ok(Some(newest))
}

/// Writes the next state, and takes it. Returns false if another change has come first.
///
/// # Errors
/// It is unknown whether the state was written.
pub async fn write(cluster: &Cluster, newest: &Newest, next: State) -> Result<bool, String> {
    invariant!(cluster.shared.writing.try_lock().is_err(), "a node writes one shared state at a time");
    invariant!(next.head.version > newest.state.head.version, "each shared state has a higher version");
    let written = store::write(&*cluster.registry, newest.revision, &newest.state, &next).await;
    let is_written = written.map_err(|error| error.to_string())?;
    if is_written {
        take(cluster, Arc::new(next)).await;
    }
    Ok(is_written)
}

/// As `write`, for a change that no client waits for.
async fn write_and_spread(cluster: &Rc<Cluster>, newest: &Newest, next: State) -> Result<(), String> {
    if write(cluster, newest, next).await? {
        let cluster = cluster.clone();
        tokio::task::spawn_local(async move {
            if let Err(why) = peers::spread(&cluster).await {
                tracing::debug!(why, "a node gets the shared state from the registry instead");
            }
        });
    }
    Ok(())
}
