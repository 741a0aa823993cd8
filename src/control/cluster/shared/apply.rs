//! Puts a shared state in force on this node.

use super::{blocking, file, libraries, users};
use crate::cluster::Cluster;
use bytes::Bytes;
use haypile_base::config::Config;
use haypile_base::error::ClientError;
use haypile_base::invariant;
use haypile_base::keyevent::Classes;
use haypile_base::resp::reply::Reply;
use haypile_cluster::shared::state::{Head, State};
use haypile_commands::change::Parameters;
use haypile_commands::program::registry;
use haypile_commands::script::Script;
use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse};
use haypile_frontend::admin::config::take_cluster_parameters;
use std::path::Path;
use std::sync::Arc;

/// Puts the state that a node of a cluster last knew in force, before its cores start. The functions are in
/// their own file.
///
/// # Errors
/// The state cannot be read. The node must not start then, since its configuration may give more rights.
pub fn recall_shared_state(config: &mut Config, data_dir: &Path) -> Result<(), String> {
    let state = file::read(data_dir)?.state;
    install_scripts(&state, &Head::default())?;
    take_cluster_parameters(config, &state.head.parameters);
    if let Some(text) = state.users()? {
        warn_of_own_users(&text)?;
        users::install(&text)?;
    }
    if let Some(letters) = &state.head.notify {
        let classes = Classes::parse(letters);
        config.notify_keyspace_events = classes.ok_or("the cluster's notify-keyspace-events is not valid")?;
    }
    Ok(())
}

fn warn_of_own_users(text: &[u8]) -> Result<(), String> {
    let names = users::changed_by(text)?;
    if !names.is_empty() {
        tracing::warn!(
            users = names.join(" "),
            "the cluster's users apply, and differ from this node's own. ACL SETUSER, ACL LOAD and CONFIG SET \
             requirepass change them"
        );
    }
    Ok(())
}

pub fn add_script(text: Bytes) -> Result<Arc<Script>, ClientError> {
    let script = Arc::new(Script::new(text)?);
    registry::add_script(script.clone());
    Ok(script)
}

fn install_scripts(state: &State, in_force: &Head) -> Result<(), String> {
    let is_flushed = state.head.scripts.series != in_force.scripts.series;
    if is_flushed {
        registry::forget_scripts();
    }
    for text in state.scripts(if is_flushed { 0 } else { in_force.scripts.next })? {
        add_script(text.into()).map_err(|ClientError(why)| format!("a script of the cluster: {why}"))?;
    }
    Ok(())
}

/// Does what CONFIG SET does on a stand-alone node.
pub async fn set_parameters(cluster: &Cluster, parameters: Parameters) -> Result<(), ClientError> {
    configure(cluster, CoreRequest::SetParameters(parameters)).await
}

async fn configure(cluster: &Cluster, change: CoreRequest) -> Result<(), ClientError> {
    for response in cluster.cores.ask_cores(change).await {
        if let CoreResponse::Replication(Reply::Error(error)) = response {
            return Err(error);
        }
    }
    cluster.cores.ask_cores(CoreRequest::Configure).await;
    Ok(())
}

/// Which parts of a state are not in force. The next `enforce` tries them again.
#[must_use]
pub struct Enforced {
    /// Only the functions need the disk, so a full one must not fail the other changes.
    functions: Result<(), String>,
    others: Result<(), String>,
}

impl Enforced {
    pub fn result(self, with_functions: bool) -> Result<(), String> {
        if with_functions { self.others.and(self.functions) } else { self.others }
    }
}

/// Takes a state unless this node knows a newer one, and puts the newest in force.
pub async fn adopt(cluster: &Cluster, state: Arc<State>) -> Enforced {
    let shared = &cluster.shared;
    let _applying = shared.applying.lock().await;
    if state.head.replaces(&shared.state().head) {
        shared.state.replace(state);
        shared.is_stored.set(false);
    }
    enforce(cluster).await
}

/// Gives this node the cluster's functions, now that they include its own.
pub async fn end_merge(cluster: &Cluster, round: u64) -> Result<(), String> {
    let shared = &cluster.shared;
    let _applying = shared.applying.lock().await;
    shared.merged.set(round);
    shared.in_force.borrow_mut().round = 0;
    shared.is_stored.set(false);
    enforce(cluster).await.result(true)
}

/// Puts in force what differs from `in_force`, and stores the state. The caller holds `applying`.
pub async fn enforce(cluster: &Cluster) -> Enforced {
    let shared = &cluster.shared;
    let (state, before) = (shared.state(), shared.in_force.borrow().clone());
    invariant!(shared.applying.try_lock().is_err(), "one shared state is put in force at a time");
    invariant!(state.head.version >= before.version, "no older shared state replaces the one in force");
    let mut now = state.head.clone();
    let scripts = install_scripts(&state, &before).inspect_err(|_| now.scripts = before.scripts);
    let users = enforce_users(cluster, &state, &before).await.inspect_err(|_| now.users = before.users);
    let notify = match state.head.notify.clone().filter(|_| now.notify != before.notify) {
        Some(letters) => {
            let parameters = [(Bytes::from_static(b"notify-keyspace-events"), Bytes::from(letters))];
            set_parameters(cluster, parameters.into()).await.map_err(|ClientError(why)| why.into_owned())
        }
        None => Ok(()),
    };
    let notify = notify.inspect_err(|_| now.notify.clone_from(&before.notify));
    let parameters = enforce_parameters(cluster, &now, &before).await;
    let parameters = parameters.inspect_err(|_| now.parameters.clone_from(&before.parameters));
    // The state is stored before its functions are. Otherwise a start after a crash in between would take these
    // for the node's own, and bring back those that the cluster has deleted since.
    let stored = store(cluster, state.clone()).await;
    let mut functions = Ok(());
    let has_changed = (now.round, now.functions) != (before.round, before.functions);
    if has_changed && now.round != 0 && !shared.must_merge(&now) {
        let install = move || stored.and_then(|()| libraries::install(&state));
        functions = blocking(install).await.inspect_err(|_| now.round = 0);
    }
    shared.in_force.replace(now);
    Enforced { functions, others: scripts.and(users).and(notify).and(parameters) }
}

/// A failure must not keep clients from loading scripts on a full disk. A later poll tries again.
async fn store(cluster: &Cluster, state: Arc<State>) -> Result<(), String> {
    let shared = &cluster.shared;
    if shared.is_stored.get() {
        return Ok(());
    }
    let (dir, id) = (cluster.cores.node.data_dir.clone(), cluster.stored.borrow().cluster.clone());
    let merged = shared.merged.get();
    let written = blocking(move || file::write(&dir, id, &state, merged, libraries::digest())).await;
    shared.is_stored.set(written.is_ok());
    written.inspect_err(|why| tracing::debug!(why, "the shared state is in force, and not stored"))
}

async fn enforce_parameters(cluster: &Cluster, now: &Head, before: &Head) -> Result<(), String> {
    if now.parameters == before.parameters {
        return Ok(());
    }
    let taken = configure(cluster, CoreRequest::TakeParameters(now.parameters.clone())).await;
    taken.map_err(|ClientError(why)| why.into_owned())
}

async fn enforce_users(cluster: &Cluster, state: &State, before: &Head) -> Result<(), String> {
    if state.head.users == before.users {
        return Ok(());
    }
    let Some(text) = state.users()? else { return Ok(()) };
    let is_first = !before.shares_users;
    blocking(move || {
        if is_first {
            warn_of_own_users(&text)?;
        }
        users::install(&text)
    })
    .await?;
    cluster.cores.ask_cores(CoreRequest::TakeUsers { by: cluster.shared.by.get() }).await;
    Ok(())
}
