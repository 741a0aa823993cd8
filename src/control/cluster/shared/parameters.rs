//! The parameters of the shared state: what a change makes of them, and which of them this node refuses.

use crate::cluster::Cluster;
use haypile_base::config::Config;
use haypile_base::config::shared::{self, Values};
use haypile_cluster::shared::state::{NOTIFY, State};
use std::collections::BTreeMap;

/// The state after a change. None if it stays as it is.
pub fn changed(state: &State, changes: &BTreeMap<String, Option<String>>) -> Result<Option<State>, String> {
    let before = state.parameters()?;
    let mut all = before.clone();
    for (key, value) in changes {
        match value {
            Some(value) => drop(all.insert(key.clone(), value.clone())),
            // CONFIG SET shares it too, so the nodes have no values of their own to go back to.
            None if key == NOTIFY => return Err(format!("{key} stays shared: an empty value turns it off")),
            // A later version may have set one that this one does not know.
            None if all.remove(key).is_none() => drop(shared::named(key)?),
            None => {}
        }
    }
    let mut next = state.next();
    next.set_parameters(&all)?;
    Ok((all != before).then_some(next))
}

fn refusals(cluster: &Cluster, values: &Values) -> BTreeMap<String, String> {
    shared::take(&mut Config::clone(&cluster.cores.config()), values)
}

/// Checks that this node would take the `new` values, and that neither they nor its own values of the parameters in
/// `unset` conflict with another one of the cluster.
pub fn check(cluster: &Cluster, state: &State, new: &Values, unset: &[String]) -> Result<(), String> {
    let mut all = state.head.parameters.clone();
    let before = refusals(cluster, &all);
    all.retain(|key, _| !unset.contains(key));
    all.extend(new.clone());
    let refusal = refusals(cluster, &all)
        .into_iter()
        .find(|(key, _)| new.contains_key(key) || !before.contains_key(key));
    refusal.map_or(Ok(()), |(key, why)| Err(format!("{key}: {why}")))
}

/// Lines for operators about parameters that were set while this node was away, and that it cannot take.
pub fn refused_parameters(cluster: &Cluster) -> Vec<String> {
    let line = |(key, why)| format!("{} refuses the cluster's {key}: {why}", cluster.address());
    refusals(cluster, &cluster.shared.state().head.parameters).into_iter().map(line).collect()
}
