//! The events about clients that have emptied a database, or have changed users or parameters.
//!
//! They have a key of their own in the registry, so that clients can neither push out the changes of the map nor get in
//! their way.

use crate::change::Event;
use crate::entries::{to_json, value_of};
use crate::registry::{Found, NEW, Registry};
use haypile_base::audit::{Record, Records};
use std::collections::BTreeMap;
use std::io;

const AUDIT: &str = "audit";
/// How often a write is tried while other nodes come first.
const TRIES: usize = 3;

fn read(found: &BTreeMap<String, Found>) -> Result<Records, String> {
    Ok(value_of(found, AUDIT, "the events of clients")?.unwrap_or_default())
}

pub(crate) fn events(found: &BTreeMap<String, Found>) -> Result<Vec<Event>, String> {
    let event = |Record { at_ms, by, what, times, .. }: &Record| Event {
        at_ms: *at_ms,
        by: format!("{} at {}", by.user, by.address),
        what: if *times > 1 { format!("{what} ({times} times)") } else { what.clone() },
    };
    Ok(read(found)?.all().iter().map(event).collect())
}

/// Adds those records that the registry lacks, so it may be repeated after an error.
pub async fn append(registry: &dyn Registry, new: &Records) -> io::Result<()> {
    if new.all().is_empty() {
        return Ok(());
    }
    for _ in 0..TRIES {
        let found = registry.get(&[AUDIT.to_owned()]).await?;
        let before = read(&found).unwrap_or_else(|why| {
            tracing::warn!(why, "the events of clients begin anew");
            Records::default()
        });
        let mut all = before.clone();
        new.all()
            .iter()
            .filter(|record| !before.all().contains(record))
            .for_each(|record| all.add(record.clone()));
        let revision = found.get(AUDIT).map_or(NEW, |there| there.revision);
        if registry.swap(&[(AUDIT, revision)], &[(AUDIT, &to_json(&all))], None).await? {
            return Ok(());
        }
    }
    Err(io::Error::other("other nodes are writing theirs"))
}
