//! The file `role`: the primary that a command has given this node, or that it has none.
//!
//! A start must not undo a failover, and must not ignore an operator who has changed `replicaof`. So the file also has
//! the `replicaof` that was configured when the command ran, and counts for as long as that stays the same.

use super::{Config, InstanceMode};
use crate::util::files::sync_dir;
use crate::util::{atomic_file, locked, versioned};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Mutex;

const NAME: &str = "role";
const FORMAT: u32 = 1;

/// CONFIG REWRITE and a change of the role run on different threads.
static TURN: Mutex<()> = Mutex::new(());

/// Where the next start finds `replicaof`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Configured {
    at_start: String,
    /// None if there is no configuration file, or a flag overrides it.
    file: Option<PathBuf>,
}

impl Configured {
    pub(super) fn new(config: &Config, file: Option<PathBuf>) -> Option<Configured> {
        (config.instance_mode == InstanceMode::Classic)
            .then(|| Configured { at_start: replicaof(config), file })
    }

    fn now(&self) -> String {
        let of_file = |path: &PathBuf| {
            let mut config = Config::default();
            let applied = super::read(path).and_then(|text| config.apply(path, &text));
            let failed =
                |error: &_| tracing::warn!(%error, "replicaof is taken to be as it was at the start");
            applied.inspect_err(failed).ok().map(|_| replicaof(&config))
        };
        self.file.as_ref().and_then(of_file).unwrap_or_else(|| self.at_start.clone())
    }
}

#[derive(Serialize, Deserialize)]
struct RoleFile {
    format: u32,
    replicaof: String,
    configured: String,
}

fn replicaof(config: &Config) -> String {
    config.replicaof.split_ascii_whitespace().collect::<Vec<_>>().join(" ")
}

fn path(config: &Config) -> PathBuf {
    config.data_dir.join(NAME)
}

fn failed(config: &Config, why: impl std::fmt::Display) -> String {
    format!("{}: {why}", path(config).display())
}

fn read(config: &Config) -> Result<Option<RoleFile>, String> {
    versioned::read_toml(&path(config), FORMAT)
}

fn write(config: &Config, configured: &Configured, replicaof: String) -> Result<(), String> {
    let next = RoleFile { format: FORMAT, replicaof, configured: configured.now() };
    let text = toml::to_string(&next).expect("plain fields are always TOML");
    atomic_file::replace(&path(config), text.as_bytes()).map_err(|error| failed(config, error))
}

fn remove(config: &Config) -> io::Result<()> {
    fs::remove_file(path(config))?;
    sync_dir(&config.data_dir)
}

/// At a start: gives `replicaof` the stored role, unless the operator has changed that parameter since.
pub fn recall(config: &mut Config) -> Result<(), String> {
    let Some(Configured { at_start, .. }) = config.configured_role.clone() else { return Ok(()) };
    let Some(stored) = read(config)? else { return Ok(()) };
    if stored.configured != at_start {
        tracing::info!(
            replicaof = at_start,
            "replicaof has changed, and replaces the role that a command gave"
        );
        return remove(config).map_err(|error| failed(config, error));
    }
    if stored.replicaof != at_start {
        tracing::warn!(
            replicaof = stored.replicaof,
            configured = at_start,
            "this node keeps the role that REPLICAOF or FAILOVER has given it: REPLICAOF changes it"
        );
    }
    config.replicaof = stored.replicaof;
    config.primary().map(drop).map_err(|why| failed(config, why))
}

/// Stores the host and port of the node's primary, or that it has none. Waits for the disk.
pub fn store(config: &Config, primary: Option<(&str, u16)>) -> Result<(), String> {
    let Some(configured) = &config.configured_role else { return Ok(()) };
    let _turn = locked(&TURN);
    // No host has white space in its name, but REPLICAOF takes any word.
    let text = |(host, port): (&str, u16)| format!("{} {port}", host.replace([' ', '\t'], "?"));
    write(config, configured, primary.map(text).unwrap_or_default())
}

/// After CONFIG REWRITE, whose change of the file is not the operator's. Waits for the disk.
pub(super) fn note_rewritten(config: &Config) -> Result<(), String> {
    let Some(configured) = &config.configured_role else { return Ok(()) };
    let _turn = locked(&TURN);
    read(config)?.map_or(Ok(()), |stored| write(config, configured, stored.replicaof))
}
