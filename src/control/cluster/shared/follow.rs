//! Keeps this node in step with the shared state that each poll of the registry shows.

use super::{apply, edit, sync, users};
use crate::cluster::{All, Cluster};
use haypile_base::clock::boot_ms;
use haypile_base::error::ClientError;
use haypile_base::limits::{SHARED_CHANGE_WAIT, SHARED_NODE_WAIT, SHARED_VALUE_MAX_BYTES};
use haypile_cluster::entries::MAP;
use haypile_cluster::shared::state::Head;
use haypile_commands::acl;
use std::rc::Rc;
use tokio::time::{Instant, timeout};

/// How long a node waits after a failure before it tries the same again.
const RETRY_MS: u64 = 2_000;

/// Begins whatever is due. Only the first poll waits for it, so that a node serves its slots with the newest
/// state. Later polls must go on, for elections.
pub async fn follow(cluster: &Rc<Cluster>, found: &All) -> Result<(), String> {
    let (shared, head) = (&cluster.shared, Head::read(found)?);
    let has_earlier_version = sync::note_nodes(cluster, found)?;
    let has_begun = found.contains_key(MAP);
    let is_due = head != *shared.in_force.borrow()
        || sync::is_outdated(&head, has_earlier_version)
        || shared.must_merge(&head)
        || !shared.is_stored.get()
        || has_begun && has_first_users(&head);
    let is_early = shared.trouble.borrow().as_ref().is_some_and(|(_, retry_ms)| boot_ms() < *retry_ms);
    if !is_due {
        shared.trouble.take();
    } else if !is_early && shared.writing.try_lock().is_ok() {
        let own = cluster.clone();
        let task = tokio::task::spawn_local(async move { note(&own, catch_up(&own, has_begun).await) });
        if !*shared.has_polled.borrow() {
            // The task goes on after the timeout.
            let _ = timeout(SHARED_NODE_WAIT, task).await;
        }
    }
    shared.note_polled();
    Ok(())
}

/// Whether this node's configuration has users, and the new cluster has none yet.
fn has_first_users(head: &Head) -> bool {
    head.shares_users
        && head.users == 0
        && head.round != 0
        && !users::text_of(&acl::users::now(), false).is_empty()
}

/// Before the cluster has begun, a node of an earlier version may still come, and no users are stored.
async fn catch_up(cluster: &Rc<Cluster>, has_begun: bool) -> Result<(), String> {
    let shared = &cluster.shared;
    let state = {
        let _writing = shared.writing.lock().await;
        sync::newest(cluster, Instant::now() + SHARED_CHANGE_WAIT).await?.state
    };
    apply::adopt(cluster, state.clone()).await.result(true)?;
    if has_begun && has_first_users(&state.head) {
        let shared = edit::share_users(cluster, false).await;
        shared.map_err(|ClientError(why)| format!("the users of its configuration are not shared: {why}"))?;
    }
    if shared.must_merge(&state.head) {
        return Err(format!(
            "it keeps its own functions, because with the cluster's they take more than {SHARED_VALUE_MAX_BYTES} \
             bytes. FUNCTION DELETE there makes room"
        ));
    }
    if shared.is_stored.get() { Ok(()) } else { Err("it cannot write shared.json".into()) }
}

fn note(cluster: &Cluster, outcome: Result<(), String>) {
    let line = |why| {
        format!("{} is not in step with the cluster's functions, scripts or users: {why}", cluster.address())
    };
    let trouble = outcome.err().map(line);
    if let Some(why) = trouble.as_ref().filter(|_| trouble != cluster.shared.trouble()) {
        tracing::warn!("{why}");
    }
    cluster.shared.trouble.replace(trouble.map(|why| (why, boot_ms() + RETRY_MS)));
}
