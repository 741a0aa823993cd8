//! What the backups and the archive of a cluster save beside its keys, and what they keep in its registry: who is
//! writing them, and how far they are.

use crate::cli::wait_for;
use crate::entries::{Table, time_shown, to_json, value_of};
use crate::map::Map;
use crate::registry::{AnyRegistry, Found, NEW};
use crate::topology::Topology;
use haypile_base::config::Layout;
use haypile_base::slot::{Slot, TableId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

const RENEW_EVERY: Duration = Duration::from_secs(1);
/// Longer than the registry takes to elect a leader.
const REGISTRY_WAIT: Duration = Duration::from_secs(20);

/// What a location has. A cluster writes one of each kind at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Backups,
    Archive,
}

impl Kind {
    pub fn word(self) -> &'static str {
        match self {
            Kind::Backups => "backups",
            Kind::Archive => "archive",
        }
    }

    /// The archive takes no cuts until another node has its lease.
    pub fn lease_seconds(self) -> u32 {
        match self {
            Kind::Backups => 15,
            Kind::Archive => 5,
        }
    }
}

/// A cluster as one of its nodes knows it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Description {
    pub cluster: String,
    pub map: Map,
    /// The node's cores serve clients by this map already.
    pub is_in_force: bool,
    /// Of the shared state.
    pub version: u64,
    /// Addresses by id.
    pub nodes: BTreeMap<String, String>,
    pub settings: Settings,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    pub slot_hash: String,
    pub topology: Topology,
    /// By ascending number, without those that are being restored.
    pub tables: Vec<SavedTable>,
    /// As an ACL file and as FUNCTION DUMP have them, in Base64.
    pub users: Option<String>,
    pub functions: Option<String>,
    pub parameters: BTreeMap<String, String>,
    /// Clients had to log in, perhaps only because of the nodes' own configuration.
    pub needs_login: bool,
}

impl Settings {
    pub fn slots(&self) -> impl Iterator<Item = (TableId, Slot)> {
        self.tables.iter().flat_map(|table| (0..table.slots).map(|slot| (table.number, Slot(slot))))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedTable {
    pub number: TableId,
    /// Empty for the first.
    pub name: String,
    pub slots: u16,
    pub copies: u16,
    pub consistency: String,
    pub is_single: bool,
    pub max_disk_bytes: Option<u64>,
    /// Its hash.
    pub password: Option<String>,
    /// Internal: `cluster_backup_skip_tables` names it, so only its settings are saved.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_skipped: bool,
}

impl SavedTable {
    /// `first` is what the nodes' configuration says of the first table.
    pub fn all(map: &Map, first: &Table) -> Vec<SavedTable> {
        let saved = |number| {
            let added = map.added().find(|added| added.number == number);
            let (copies, consistency) = map.settings(number).unwrap_or((first.copies, &first.consistency));
            SavedTable {
                number,
                name: added.map(|added| added.name.clone()).unwrap_or_default(),
                slots: map.slots_in(number),
                copies,
                consistency: consistency.to_owned(),
                is_single: map.layout(number) == Layout::Single,
                max_disk_bytes: map.bound(number),
                password: added.and_then(|added| added.password.clone()),
                is_skipped: false,
            }
        };
        map.tables().filter(|table| map.restore_of(*table).is_none()).map(saved).collect()
    }

    /// Internal: its name, or for the first its number.
    #[doc(hidden)]
    pub fn shown(&self) -> &str {
        if self.name.is_empty() { "0" } else { &self.name }
    }

    pub(crate) fn layout(&self) -> Layout {
        if self.is_single { Layout::Single } else { Layout::Spread }
    }
}

/// Who writes to a location.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Job {
    /// `haypile cluster backup`.
    Command,
    Schedule,
    Archive,
}

impl Job {
    pub fn word(self) -> &'static str {
        match self {
            Job::Command => "command",
            Job::Schedule => "schedule",
            Job::Archive => "archive",
        }
    }

    fn key(self) -> String {
        format!("backups/{}", self.word())
    }
}

/// How far a job has got.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub location: String,
    /// The number of the last manifest there, and its last moment. 0: there is none yet.
    pub manifest: u64,
    pub moment_ms: u64,
    /// Why the last attempt has failed, if it has.
    pub error: Option<String>,
}

impl Status {
    fn among(found: &BTreeMap<String, Found>, job: Job) -> Result<Option<Status>, String> {
        value_of(found, &job.key(), "the status of backups")
    }

    pub fn read(registry: &AnyRegistry, job: Job) -> Result<Status, String> {
        let found = wait_for(registry.get(&[job.key()]))?.map_err(|error| error.to_string())?;
        Ok(Status::among(&found, job)?.unwrap_or_default())
    }

    pub fn write(&self, registry: &AnyRegistry, job: Job) -> Result<(), String> {
        let written = wait_for(registry.swap(&[], &[(&job.key(), &to_json(self))], None))?;
        written.map(drop).map_err(|error| format!("the registry: {error}"))
    }
}

/// Lines for `haypile cluster status`.
pub(crate) fn shown(found: &BTreeMap<String, Found>) -> Result<Vec<String>, String> {
    let mut lines = Vec::new();
    for (job, what) in [
        (Job::Command, "last backup"),
        (Job::Schedule, "last scheduled backup"),
        (Job::Archive, "end of the archive"),
    ] {
        let Some(Status { location, moment_ms, error, .. }) = Status::among(found, job)? else { continue };
        let time = if moment_ms == 0 { "none yet".into() } else { time_shown(moment_ms) };
        let error = error.map(|why| format!("; the last attempt has failed: {why}")).unwrap_or_default();
        lines.push(format!("{what} in {location}: {time}{error}").replace(char::is_control, " "));
    }
    Ok(lines)
}

/// The right to write the backups or the archive of a cluster, or to do other work that one process does at a time.
pub struct Lock {
    registry: AnyRegistry,
    key: String,
    lease: String,
    _renews: mpsc::Sender<()>,
}

impl Lock {
    /// None if another process has it.
    pub fn take(registry: &AnyRegistry, kind: Kind) -> Result<Option<Lock>, String> {
        Lock::take_key(registry, format!("backups/writer-of-{}", kind.word()), kind.lease_seconds())
    }

    pub(crate) fn take_key(
        registry: &AnyRegistry,
        key: String,
        lease_seconds: u32,
    ) -> Result<Option<Lock>, String> {
        let taken = wait_for(async {
            if !registry.get(std::slice::from_ref(&key)).await?.is_empty() {
                return Ok(None);
            }
            let lease = registry.lease(lease_seconds).await?;
            let is_taken = registry.swap(&[(&key, NEW)], &[(&key, &lease)], Some(&lease)).await;
            is_taken.map(|is_taken| is_taken.then_some(lease))
        })?;
        let Some(lease) = taken.map_err(|error| format!("the registry: {error}"))? else { return Ok(None) };
        let ((renews, dropped), (its_registry, its_lease)) =
            (mpsc::channel(), (registry.clone(), lease.clone()));
        // `is_held` reports what goes wrong here.
        let renew = move || {
            while dropped.recv_timeout(RENEW_EVERY) == Err(RecvTimeoutError::Timeout)
                && !matches!(wait_for(its_registry.keep_alive(&its_lease)), Ok(Ok(false)))
            {}
        };
        thread::Builder::new()
            .name("archive".into())
            .spawn(renew)
            .map_err(|error| format!("starting a thread: {error}"))?;
        Ok(Some(Lock { registry: registry.clone(), key, lease, _renews: renews }))
    }

    /// Whether no other process has had it since it was taken.
    pub fn is_held(&self) -> Result<bool, String> {
        let began = Instant::now();
        loop {
            match wait_for(self.registry.keep_alive(&self.lease))? {
                Err(_) if began.elapsed() < REGISTRY_WAIT => thread::sleep(RENEW_EVERY),
                answer => return answer.map_err(|error| format!("the registry: {error}")),
            }
        }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        let Lock { registry, key, lease, .. } = self;
        let released = wait_for(async {
            if registry.keep_alive(lease).await? { registry.remove(key).await } else { Ok(()) }
        });
        if !matches!(released, Ok(Ok(()))) {
            tracing::debug!(?released, "the lock of backups ends with its lease");
        }
    }
}
