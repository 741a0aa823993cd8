//! Reads and writes the shared state in the registry.
//!
//! Every write is conditional on the revision of the head, so concurrent changes take effect one after the
//! other.

use super::state::{HEAD, Head, State, Values};
use crate::entries::to_json;
use crate::registry::{Found, KEYS_AT_ONCE, NEW, Registry};
use haypile_base::invariant;
use haypile_base::limits::SHARED_VALUE_MAX_BYTES;
use std::collections::BTreeMap;
use std::io;

/// The revision of the head, over which the next one is written.
pub fn revision(found: &BTreeMap<String, Found>) -> u64 {
    found.get(HEAD).map_or(NEW, |there| there.revision)
}

/// The state with this head. Only the values that `own` lacks are read. None if the state has changed since.
pub async fn fetch(registry: &dyn Registry, own: &State, head: &Head) -> io::Result<Option<State>> {
    let mut given = Values::new();
    let lacking = match own.with(head, &given) {
        Ok(state) => return Ok(Some(state)),
        Err(lacking) => lacking,
    };
    for keys in lacking.chunks(KEYS_AT_ONCE) {
        for (key, there) in registry.get(keys).await? {
            given.insert(key, String::from_utf8_lossy(&there.value).into_owned());
        }
    }
    Ok(own.with(head, &given).ok())
}

async fn head_now(registry: &dyn Registry) -> io::Result<(Head, u64)> {
    let found = registry.get(&[HEAD.to_owned()]).await?;
    Ok((Head::read(&found).map_err(io::Error::other)?, revision(&found)))
}

/// Replaces `before`, whose head has this revision. Returns false if another change has come first.
///
/// # Errors
/// It is unknown whether the state was written.
pub async fn write(registry: &dyn Registry, revision: u64, before: &State, next: &State) -> io::Result<bool> {
    invariant!(
        before.head.version == 0 || next.head.includes(&before.head),
        "the last writer can still recognise its change"
    );
    invariant!(
        next.with(&next.head, &Values::new()).as_ref() == Ok(next),
        "a shared state has exactly the values that its head names: {:?}",
        next.head.tags()
    );
    let head = to_json(&next.head);
    let changed = next.values.iter().filter(|(key, value)| before.values.get(*key) != Some(*value));
    let mut entries: Vec<(&str, &str)> = changed.map(|(key, value)| (&**key, &**value)).collect();
    entries.push((HEAD, &head));
    let dropped: Vec<&str> =
        before.values.keys().filter(|key| !next.values.contains_key(*key)).map(String::as_str).collect();
    invariant!(entries.len() <= KEYS_AT_ONCE, "a change of {} values fits one swap", entries.len());
    let (now, later) = dropped.split_at(dropped.len().min(KEYS_AT_ONCE - entries.len()));
    entries.extend(now.iter().map(|key| (*key, "")));
    let written = registry.swap(&[(HEAD, revision)], &entries, None).await;
    // The write may have succeeded although its response was lost.
    if !matches!(written, Ok(true)) {
        let (there, at) = head_now(registry).await?;
        if !there.includes(&next.head) {
            // While the head is unchanged, a write that has timed out may still arrive.
            return if at == revision { written } else { Ok(false) };
        }
    }
    if let Err(error) = empty(registry, later).await {
        tracing::info!(%error, "the registry keeps some dropped scripts until new ones overwrite them");
    }
    Ok(true)
}

/// Empties those of the keys that the head does not name.
async fn empty(registry: &dyn Registry, keys: &[&str]) -> io::Result<()> {
    for keys in keys.chunks(KEYS_AT_ONCE) {
        let (head, revision) = head_now(registry).await?;
        let named = head.tags();
        let entries: Vec<_> =
            keys.iter().filter(|key| !named.contains_key(**key)).map(|key| (*key, "")).collect();
        if !registry.swap(&[(HEAD, revision)], &entries, None).await? {
            return Err(io::Error::other("the shared state has changed again"));
        }
    }
    Ok(())
}

/// Writes a node's state over an older head with this revision, which a backup of the registry has brought
/// back. Returns false if another node has come first.
pub async fn restore(registry: &dyn Registry, revision: u64, state: &State) -> io::Result<bool> {
    let (head, unchanged) = (to_json(&state.head), [(HEAD, revision)]);
    let (mut entries, mut bytes) = (Vec::new(), 0);
    // The head comes last, because it makes other nodes look for the values.
    for (key, value) in state.values.iter().map(|(key, value)| (&**key, &**value)).chain([(HEAD, &*head)]) {
        if !entries.is_empty()
            && (entries.len() == KEYS_AT_ONCE || bytes + value.len() > SHARED_VALUE_MAX_BYTES)
        {
            if !registry.swap(&unchanged, &entries, None).await? {
                return Ok(false);
            }
            (entries, bytes) = (Vec::new(), 0);
        }
        entries.push((key, value));
        bytes += value.len();
    }
    registry.swap(&unchanged, &entries, None).await
}
