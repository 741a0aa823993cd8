//! What a backup saves of the shared state. Loaded scripts are left out, as in the backups of Redis.

use super::users;
use crate::cluster::Cluster;
use haypile_cluster::backups::Settings;
use haypile_cluster::shared::state::encode;
use haypile_commands::acl;

pub fn saved_settings(cluster: &Cluster) -> Result<Settings, String> {
    let (state, own) = (cluster.shared.state(), acl::users::now());
    if state.head.round == 0 || cluster.shared.must_merge(&state.head) {
        return Err("the nodes do not share their functions yet, which they do once all are upgraded".into());
    }
    // In a cluster whose nodes do not share their users, those of this node stand for all.
    let users = state.users()?.unwrap_or_else(|| users::text_of(&own, false));
    Ok(Settings {
        users: (!users.is_empty()).then(|| encode(&users)),
        functions: state.functions()?.as_deref().map(encode),
        parameters: state.parameters()?,
        needs_login: own.must_log_in(),
        ..Settings::default()
    })
}
