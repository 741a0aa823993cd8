//! Makes a client's change to the shared state.

use super::{SharedState, apply, blocking, libraries, parameters, peers, sync, users};
use crate::cluster::Cluster;
use bytes::Bytes;
use haypile_base::audit::Author;
use haypile_base::config::shared::Values;
use haypile_base::config::{self, Config};
use haypile_base::error::ClientError;
use haypile_base::limits::SHARED_CHANGE_WAIT;
use haypile_base::resp::reply::Reply;
use haypile_cluster::entries::all_take_settings;
use haypile_cluster::shared::messages::Request;
use haypile_cluster::shared::state::{Head, State, encode};
use haypile_commands::acl::{self, Users};
use haypile_commands::change::{Change, LibraryChange, Parameters};
use haypile_commands::program::registry;
use haypile_commands::script::{Policy, Sha};
use haypile_engine::scheduler::messages::CoreRequest;
use std::rc::Rc;
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};

/// Why a change is not known to be in the registry.
enum Unwritten {
    Refused(ClientError),
    /// It may be there.
    Unconfirmed(String),
}

impl From<ClientError> for Unwritten {
    fn from(error: ClientError) -> Unwritten {
        Unwritten::Refused(error)
    }
}

impl From<Unwritten> for ClientError {
    fn from(unwritten: Unwritten) -> ClientError {
        match unwritten {
            Unwritten::Refused(error) => error,
            Unwritten::Unconfirmed(why) => error(format!(
                "the registry has not confirmed the change, which takes effect on all nodes or on none: {why}"
            )),
        }
    }
}

pub fn error(why: impl AsRef<str>) -> ClientError {
    ClientError::new(format!("ERR {}", why.as_ref().replace(['\r', '\n'], " ")))
}

fn refused(why: String) -> ClientError {
    error(format!("nothing was changed, because the cluster's registry is not available: {why}"))
}

/// What a change makes of a state.
struct Plan {
    /// None if the state stays as it is.
    next: Option<State>,
    reply: Reply,
    /// This node's configuration afterwards.
    config: Arc<Config>,
}

/// Returns the reply when the change is in force on all running nodes.
pub async fn run(
    cluster: &Rc<Cluster>,
    change: Change,
    by: u64,
    author: Author,
) -> Result<Reply, ClientError> {
    cluster.shared.await_first_poll().await;
    let record = |doubt: &str| {
        if let Some((subject, what)) = change.audited() {
            author.record(subject, &(what + doubt));
        }
    };
    if let Some(reply) = change_own(cluster, &change, by).await? {
        record("");
        return Ok(reply);
    }
    if matches!(change, Change::Users(_)) && cluster.cores.published.is_standby() {
        return Err(ClientError::new("READONLY A standby has the users of its source. Change them there."));
    }
    let changed = change_shared(cluster, &change, by).await;
    match &changed {
        Ok(_) => record(""),
        Err(Unwritten::Unconfirmed(_)) => record(", perhaps without effect"),
        Err(Unwritten::Refused(_)) => {}
    }
    let reply = match changed {
        Ok(reply) => finish(cluster, &change).await.map(|()| reply),
        Err(unwritten) => Err(unwritten.into()),
    };
    // Also if nothing was written: the client relies on what this node has, which may still be on its way to
    // the others.
    let spread = spread(cluster, matches!(change, Change::Libraries(_))).await;
    reply.and_then(|reply| spread.map(|()| reply))
}

async fn spread(cluster: &Rc<Cluster>, with_functions: bool) -> Result<(), ClientError> {
    let here = apply::adopt(cluster, cluster.shared.state()).await.result(with_functions);
    let here = here.map_err(|why| format!("{}: {why}", cluster.address()));
    let everywhere = peers::spread(cluster).await.and(here);
    everywhere
        .map_err(|why| error(format!("the cluster has the change, but it is not yet in force at {why}")))
}

/// Whether this kind of state is each node's own.
fn is_own(shared: &SharedState, head: &Head, change: &Change) -> bool {
    let is_mixed = head.version > 0 && head.round == 0 && shared.has_earlier_version.get();
    match change {
        Change::LoadScript(_) | Change::FlushScripts => is_mixed,
        Change::Libraries(_) => is_mixed || shared.must_merge(head) && shared.has_too_many_functions.get(),
        Change::Users(_) => head.version > 0 && !head.shares_users,
        // `plan` picks the shared ones, and `finish` sets all.
        Change::Parameters(_) | Change::ClusterParameters(_) => false,
    }
}

/// Makes the change as a stand-alone node does. None if the state that it concerns is shared.
async fn change_own(cluster: &Cluster, change: &Change, by: u64) -> Result<Option<Reply>, ClientError> {
    let _applying = cluster.shared.applying.lock().await;
    if !is_own(&cluster.shared, &cluster.shared.state().head, change) {
        return Ok(None);
    }
    Ok(Some(match change.clone() {
        Change::LoadScript(text) => Reply::bulk(apply::add_script(text)?.name.clone()),
        Change::FlushScripts => {
            registry::forget_scripts();
            Reply::Ok
        }
        Change::Libraries(change) => {
            blocking(move || registry::change_libraries(|all| change.apply(all))).await?
        }
        Change::Users(change) => {
            let reply = acl::users::try_change(|users| change.apply(users))?;
            cluster.cores.ask_cores(CoreRequest::TakeUsers { by }).await;
            reply
        }
        Change::Parameters(_) | Change::ClusterParameters(_) => return Ok(None),
    }))
}

/// Whether applications send this whenever they start, so that it should succeed without the registry if it changes
/// nothing. What removes something or takes rights away must not: this node's state may be stale.
fn is_repeated_at_start(change: &Change) -> bool {
    match change {
        Change::LoadScript(_) | Change::Libraries(LibraryChange::Load { .. }) => true,
        Change::Parameters(all) => all.iter().all(|(name, _)| !name.eq_ignore_ascii_case(b"requirepass")),
        Change::FlushScripts | Change::Libraries(_) | Change::Users(_) | Change::ClusterParameters(_) => {
            false
        }
    }
}

async fn change_shared(cluster: &Rc<Cluster>, change: &Change, by: u64) -> Result<Reply, Unwritten> {
    let (shared, known) = (&cluster.shared, cluster.shared.state());
    let plan_on = async |state: Arc<State>| {
        let (change, config) = (change.clone(), cluster.cores.config());
        blocking(move || plan(&state, &change, config)).await
    };
    let is_decided = known.head.round != 0 || known.head.version > 0 && shared.has_earlier_version.get();
    let lacks_own_functions = matches!(change, Change::Libraries(_)) && shared.must_merge(&known.head);
    if is_decided
        && is_repeated_at_start(change)
        && !lacks_own_functions
        && let Plan { next: None, reply, .. } = plan_on(known).await?
    {
        return Ok(reply);
    }
    write(cluster, by, async |state: Arc<State>| match change_own(cluster, change, by).await? {
        Some(reply) => Ok(Plan { next: None, reply, config: cluster.cores.config() }),
        None if matches!(change, Change::Parameters(_) | Change::ClusterParameters(_) | Change::Users(_))
            || state.head.round != 0 =>
        {
            let plan = plan_on(state.clone()).await?;
            check_parameters(cluster, &state, change)
                .await
                .map_err(|why| error(format!("nothing was changed: {why}")))?;
            Ok(plan)
        }
        None => Err(error("nothing was changed, because the cluster's nodes are changing. Try again")),
    })
    .await
}

/// Writes what `plan_on` makes of the newest state.
async fn write(
    cluster: &Rc<Cluster>,
    by: u64,
    plan_on: impl AsyncFn(Arc<State>) -> Result<Plan, ClientError>,
) -> Result<Reply, Unwritten> {
    let (shared, until) = (&cluster.shared, Instant::now() + SHARED_CHANGE_WAIT);
    let writing = timeout_at(until, shared.writing.lock()).await;
    let _writing = writing.map_err(|_| refused("earlier changes still wait for it".into()))?;
    loop {
        let newest = sync::newest(cluster, until).await.map_err(refused)?;
        let Plan { next, reply, config } = plan_on(newest.state.clone()).await?;
        let Some(next) = next else { return Ok(reply) };
        if next.head.users != newest.state.head.users {
            check_logins(cluster, &next, config)
                .await
                .map_err(|why| error(format!("refused by the node {why}")))?;
        }
        shared.by.set(by);
        let written = sync::write(cluster, &newest, next).await;
        shared.by.set(0);
        if written.map_err(Unwritten::Unconfirmed)? {
            return Ok(reply);
        }
        sync::pause(until).await.map_err(refused)?;
    }
}

/// Checks that the next users lock no running node out. An error begins with the node's address.
async fn check_logins(cluster: &Rc<Cluster>, next: &State, config: Arc<Config>) -> Result<(), String> {
    let here = |why| format!("{}: {why}", cluster.address());
    let Some(text) = next.users().map_err(here)?.filter(|_| !peers::is_alone(cluster)) else { return Ok(()) };
    let own = text.clone();
    blocking(move || users::check_login(&own, &config)).await.map_err(here)?;
    peers::check(cluster, Request::MayLogIn(encode(&text))).await
}

/// Checks that every running node would take the cluster's parameters after a change.
async fn check_parameters(cluster: &Rc<Cluster>, state: &State, change: &Change) -> Result<(), String> {
    let Change::ClusterParameters(changes) = change else { return Ok(()) };
    let new: Values = changes.iter().filter_map(|(key, value)| Some((key.clone(), value.clone()?))).collect();
    let unset: Vec<String> = changes.keys().filter(|key| !new.contains_key(*key)).cloned().collect();
    parameters::check(cluster, state, &new, &unset).map_err(|why| format!("{}: {why}", cluster.address()))?;
    if new.is_empty() {
        return peers::check_unset(cluster, unset).await;
    }
    let found = cluster.registry.read().await.map_err(|error| error.to_string())?;
    all_take_settings(&found, "the cluster's parameters")?;
    peers::check(cluster, Request::MayConfigure(new)).await
}

/// Does the part of a shared change that concerns only this node.
async fn finish(cluster: &Cluster, change: &Change) -> Result<(), ClientError> {
    let shared = &cluster.shared;
    match change {
        // Scripts of EVAL may have pushed it out of this node's memory.
        Change::LoadScript(text) => apply::add_script(text.clone()).map(drop),
        Change::Parameters(parameters) => {
            let _applying = shared.applying.lock().await;
            apply::set_parameters(cluster, parameters.clone()).await?;
            // A later change of another node may have arrived already, and must win.
            shared.in_force.borrow_mut().notify = None;
            shared.in_force.borrow_mut().users = 0;
            apply::enforce(cluster).await.result(false).map_err(error)
        }
        _ => Ok(()),
    }
}

fn plan(state: &State, change: &Change, config: Arc<Config>) -> Result<Plan, ClientError> {
    let mut next = None;
    let reply = match change {
        Change::LoadScript(text) => {
            if !state.has_script(text) {
                next.insert(state.next()).add_script(text).map_err(error)?;
            }
            Reply::bulk(Sha::of(text).to_string())
        }
        Change::FlushScripts => {
            next.insert(state.next()).flush_scripts();
            Reply::Ok
        }
        Change::Libraries(change) => {
            let mut all = libraries::of(state).map_err(error)?;
            let before = all.dump();
            let reply = change.apply(&mut all)?;
            let after = all.dump();
            if after != before {
                next.insert(state.next()).set_functions(&after).map_err(error)?;
            }
            reply
        }
        Change::Users(change) => plan_users(state, &mut next, false, |users| change.apply(users))?,
        Change::Parameters(parameters) => return plan_parameters(state, parameters, &config),
        Change::ClusterParameters(changes) => {
            next = parameters::changed(state, changes).map_err(error)?;
            Reply::Ok
        }
    };
    Ok(Plan { next, reply, config })
}

fn plan_users(
    state: &State,
    next: &mut Option<State>,
    sets_password: bool,
    change: impl FnOnce(&mut Users) -> Result<Reply, ClientError>,
) -> Result<Reply, ClientError> {
    let before = state.users().map_err(error)?.unwrap_or_else(|| users::text_of(&acl::users::now(), false));
    let mut all = users::of(&before).map_err(error)?;
    let reply = change(&mut all)?;
    let after = users::text_of(&all, sets_password || users::has_password(&before));
    if after != before {
        users::check_text(&after, &all).map_err(error)?;
        next.get_or_insert_with(|| state.next()).set_users(&after).map_err(error)?;
    }
    Ok(reply)
}

fn plan_parameters(state: &State, parameters: &Parameters, config: &Config) -> Result<Plan, ClientError> {
    let pairs: Vec<(&[u8], &[u8])> = parameters.iter().map(|(name, value)| (&name[..], &value[..])).collect();
    let (mut config, mut next) = (config.clone(), None);
    let named = config::set(&mut config, &pairs)?;
    let letters = Some(config.notify_keyspace_events.letters());
    if named.contains(&"notify_keyspace_events") && state.head.round != 0 && state.head.notify != letters {
        next.insert(state.next()).head.notify = letters;
    }
    if named.contains(&"requirepass") && state.head.shares_users {
        plan_users(state, &mut next, true, |users| {
            users.set_default_password(config.requirepass.as_bytes());
            Ok(Reply::Ok)
        })?;
    }
    Ok(Plan { next, reply: Reply::Ok, config: Arc::new(config) })
}

/// Makes this node's users those of the cluster, unless the cluster has some. Returns whether it did.
pub async fn share_users(cluster: &Rc<Cluster>, with_password: bool) -> Result<bool, ClientError> {
    let plan_on = async |state: Arc<State>| {
        if state.head.round == 0 {
            return Err(error("a node of an earlier version is a member, and cannot share users"));
        }
        let mut next = None;
        if state.head.users == 0 {
            let own = acl::users::now();
            let text = users::text_of(&own, with_password);
            users::check_text(&text, &own).map_err(error)?;
            next.insert(state.next()).set_users(&text).map_err(error)?;
        }
        Ok(Plan { reply: Reply::Int(next.is_some().into()), next, config: cluster.cores.config() })
    };
    let reply = write(cluster, 0, plan_on).await?;
    spread(cluster, false).await?;
    Ok(matches!(reply, Reply::Int(1)))
}

/// Replaces the cluster's users by those of a backup.
pub async fn restore_users(cluster: &Rc<Cluster>, text: &[u8]) -> Result<(), ClientError> {
    if acl::users::now().must_log_in() && !users::of(text).map_err(error)?.must_log_in() {
        return Err(error("with the users of the backup, anyone could log in. Set requirepass on all nodes"));
    }
    // Also a node that is alone logs in at itself while slots are restored.
    let (own, config) = (text.to_vec(), cluster.cores.config());
    blocking(move || users::check_login(&own, &config))
        .await
        .map_err(|why| error(format!("{}: {why}", cluster.address())))?;
    let plan_on = async |state: Arc<State>| {
        let (mut next, before) = (state.next(), state.users().map_err(error)?.unwrap_or_default());
        next.set_users(&users::with_password_of(text, &before)).map_err(error)?;
        Ok(Plan { next: Some(next), reply: Reply::Ok, config: cluster.cores.config() })
    };
    write(cluster, 0, plan_on).await?;
    spread(cluster, false).await
}

pub async fn restore_functions(cluster: &Rc<Cluster>, dump: Option<Bytes>) -> Result<(), ClientError> {
    let restore = |payload| LibraryChange::Restore { payload, policy: Policy::Flush };
    change_shared(cluster, &Change::Libraries(dump.map_or(LibraryChange::Flush, restore)), 0).await?;
    spread(cluster, true).await
}
