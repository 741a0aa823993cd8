//! The parameters that a cluster sets for all its nodes. They win over a node's file and flags.

use super::param::{Change, Group, PARAMS, Param};
use super::{Config, locations};
use crate::disk_budget::DiskBudget;
use std::collections::BTreeMap;

/// Values by the keys of their parameters.
pub type Values = BTreeMap<String, String>;

/// The parameters that say which node this is and where. They differ between nodes by their nature.
const IDENTITY: &str = "port bind shard_aware_port_base admin_bind admin_port admin_hosts unixsocket tls_port \
    tls_cert_file tls_key_file tls_client_cert_file tls_client_key_file aclfile pin_cpus data_dir data_dirs dump_path \
    dump_prefix archive cluster cluster_rack cluster_weight cluster_announce_ip cluster_announce_port \
    cluster_announce_tls_port replicaof replica_priority replica_announce_ip replica_announce_port logfile";

pub fn is_identity(param: &Param) -> bool {
    IDENTITY.split(' ').any(|key| key == param.key)
}

/// The parameter with this name in a file, among the flags or in CONFIG.
pub fn named(name: &str) -> Result<&'static Param, String> {
    let is_it = |param: &&Param| [param.key, param.flag].iter().any(|own| own.eq_ignore_ascii_case(name));
    let param = PARAMS.iter().find(is_it).or_else(|| Some(Param::by_wire_name(name)?.0));
    // What follows may be a password.
    let name = name.split(['=', ' ']).next().unwrap_or_default();
    param.ok_or_else(|| format!("{name:?} is no parameter, or is not a word of its own"))
}

/// Checks that a cluster can set this parameter.
fn check(param: &Param) -> Result<(), String> {
    let why = match param.key {
        "requirepass" => "is a password: CONFIG SET at any node changes it for all, and stores only its hash",
        "users" => "are changed for all nodes by ACL SETUSER at any",
        "cluster_copies" | "cluster_consistency" | "cluster_layout" | "consensus_level" => {
            "belongs to a table: see `haypile cluster table set`"
        }
        _ if param.is_secret() => "is a password, which the registry does not store: set it at each node",
        key if is_identity(param) || key == "cluster_config" => "is each node's own",
        key if param.group == Group::Encryption
            || ["masteruser", "etcd_user", "protected_mode"].contains(&key) =>
        {
            "is each node's own, because nodes need it to reach the registry"
        }
        _ if param.change != Change::Live => "is read only at a start: set it in each node's file or flags",
        _ => return Ok(()),
    };
    Err(format!("{} {why}", param.key))
}

/// The key and the value as a cluster stores them.
///
/// # Errors
/// No cluster can have this value. The text does not repeat it.
pub fn normalized(name: &str, value: &str) -> Result<(String, String), String> {
    let (param, mut config) = (named(name)?, Config::default());
    check(param)?;
    param.assign(&mut config, value).map_err(|why| format!("{}: {why}", param.key))?;
    Ok((param.key.to_owned(), param.show(&config)))
}

/// Puts these values in force, and gives all other parameters the node's own again. Returns the keys of those that
/// the node refuses, with the reasons. It has its own values for them.
pub fn take(config: &mut Config, values: &Values) -> BTreeMap<String, String> {
    for param in PARAMS {
        if let Some(own) = config.overridden.remove(param.key) {
            param.assign(config, &own).expect("a parameter takes what it has shown");
        }
    }
    config.cluster_values.clone_from(values);
    // One value may be valid only beside another.
    let mut together = config.clone();
    if values.iter().all(|(key, value)| assign(&mut together, key, value).is_ok())
        && check_live(&together).is_ok()
    {
        *config = together;
        return BTreeMap::new();
    }
    let refusal = |(key, value): (&String, &String)| Some((key.clone(), take_one(config, key, value).err()?));
    values.iter().filter_map(refusal).collect()
}

fn is_about_backups(key: &str) -> bool {
    key.starts_with("cluster_archive") || key.starts_with("cluster_backup")
}

fn assign(config: &mut Config, key: &str, value: &str) -> Result<(), String> {
    // These lock nobody out, and the right to CONFIG SET is not enough to change them.
    if !config.cluster_config && !is_about_backups(key) {
        return Err("its cluster_config is off".into());
    }
    let param = Param::by_key(key).ok_or("its version has no such parameter")?;
    check(param)?;
    config.overridden.insert(param.key, param.show(config));
    param.assign(config, value)
}

fn take_one(config: &mut Config, key: &str, value: &str) -> Result<(), String> {
    let mut next = config.clone();
    assign(&mut next, key, value)?;
    check_live(&next).map_err(|(_, why)| why)?;
    *config = next;
    Ok(())
}

/// Checks that the running node can have this configuration. An error has the name of a parameter, and the reason.
pub(super) fn check_live(next: &Config) -> Result<(), (&'static str, String)> {
    if next.maxclients > next.clients_max {
        let why = "The operating system is not able to handle the specified number of clients, try with";
        return Err(("maxclients", format!("{why} {}", next.clients_max)));
    }
    if next.consensus_level < next.consensus_level_min() {
        let why =
            format!("the cluster's consistency is majority, which needs {}", next.consensus_level_min());
        return Err(("consensus-level", why));
    }
    locations::check(next)?;
    DiskBudget::check(next.max_disk_bytes, next.open_shards).map_err(|why| ("max-disk-bytes", why))?;
    next.check_cluster_clients().map_err(|why| ("slot-redirect", why))
}
