//! The state of the archive, as INFO shows it.

use haypile_base::util::locked;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

/// The activities of the archive's thread. Each can fail independently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Activity {
    Links,
    Log,
    Base,
    /// A request that is still being tried again.
    Store,
    /// Removing what is not needed any more. The archive goes on without it.
    Cleanup,
}

impl Activity {
    pub const ALL: [Activity; 5] =
        [Activity::Links, Activity::Log, Activity::Base, Activity::Store, Activity::Cleanup];

    pub fn name(self) -> &'static str {
        match self {
            Activity::Links => "links",
            Activity::Log => "log",
            Activity::Base => "base",
            Activity::Store => "store",
            Activity::Cleanup => "cleanup",
        }
    }
}

/// How far the archive is. Locked only for a moment.
#[derive(Default)]
pub struct ArchiveStatus(Mutex<Archived>);

#[derive(Clone, Debug, Default)]
pub struct Archived {
    /// This node has one.
    pub is_on: bool,
    /// Everything that was written up to then is there, milliseconds since the epoch; 0: nothing yet.
    pub until_ms: u64,
    /// The moment of the last base.
    pub base_ms: u64,
    /// Bytes of the log that are kept for it.
    pub waiting_bytes: u64,
    /// Requests that have failed and were sent again.
    pub retries: u64,
    /// Why the last attempt has failed, by activity.
    pub errors: BTreeMap<Activity, String>,
    /// The last moments of the cluster's archive and scheduled backups, if it has such, and why they fail.
    pub of_cluster: BTreeMap<&'static str, (u64, Option<String>)>,
}

impl ArchiveStatus {
    pub fn lock(&self) -> MutexGuard<'_, Archived> {
        locked(&self.0)
    }

    /// Notes how an attempt went. Logs what is new.
    pub fn note(&self, activity: Activity, result: Result<(), String>) {
        let mut archived = self.lock();
        let before = match &result {
            Ok(()) => archived.errors.remove(&activity),
            Err(why) => archived.errors.insert(activity, why.clone()),
        };
        let is_well = archived.errors.keys().all(|activity| *activity == Activity::Cleanup);
        drop(archived);
        match (result, before) {
            (Ok(()), Some(_)) if activity == Activity::Cleanup => tracing::info!("the archive is cleaned up"),
            (Ok(()), Some(_)) if is_well => tracing::info!("the archive goes on"),
            (Ok(()), _) => {}
            (Err(why), Some(before)) if without_digits(&why).eq(without_digits(&before)) => {}
            (Err(why), _) if activity == Activity::Cleanup => {
                tracing::warn!(why, "the archive keeps what it does not need")
            }
            (Err(why), _) if activity == Activity::Base => {
                tracing::error!(why, "the archive gets no new base")
            }
            (Err(why), _) => tracing::error!(why, "the archive stands still"),
        }
    }
}

/// The next attempt may fail for the same reason at an object with another time in its name.
fn without_digits(why: &str) -> impl Iterator<Item = char> {
    why.chars().filter(|char| !char.is_ascii_hexdigit())
}
