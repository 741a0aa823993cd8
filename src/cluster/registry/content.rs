//! The entries of a registry and the operations on them, shared by the file registry and the Raft registry.

use super::{BULK, Found, NEW};
use haypile_base::invariant;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// The revision of the last change.
    revision: u64,
    entries: BTreeMap<String, Entry>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    value: String,
    revision: u64,
    /// The entry is deleted when this lease ends.
    lease: Option<String>,
}

/// See `Registry::swap`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Swap {
    unchanged: Vec<(String, u64)>,
    pub entries: Vec<(String, String)>,
    pub lease: Option<String>,
}

impl Swap {
    pub fn new(unchanged: &[(&str, u64)], entries: &[(&str, &str)], lease: Option<&str>) -> Swap {
        Swap {
            unchanged: unchanged.iter().map(|(key, at)| ((*key).into(), *at)).collect(),
            entries: entries.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect(),
            lease: lease.map(str::to_owned),
        }
    }
}

impl Content {
    /// The caller must have checked that the swap's lease is still valid.
    pub fn swap(&mut self, swap: Swap) -> bool {
        let revision = |key| self.entries.get(key).map_or(NEW, |entry| entry.revision);
        if swap.unchanged.iter().any(|(key, at)| revision(key) != *at) {
            return false;
        }
        self.revision += 1;
        for (key, value) in swap.entries {
            let entry = Entry { value, revision: self.revision, lease: swap.lease.clone() };
            self.entries.insert(key, entry);
        }
        true
    }

    pub fn remove(&mut self, key: &str) -> bool {
        self.entries.remove(key).is_some()
    }

    /// Removes the entries whose lease has ended.
    pub fn end_leases(&mut self, lasts: impl Fn(&str) -> bool) {
        self.entries.retain(|_, entry| entry.lease.as_deref().is_none_or(&lasts));
    }

    pub(super) fn check(&self, lasts: impl Fn(&str) -> bool) {
        for (key, Entry { revision, lease, .. }) in &self.entries {
            invariant!(
                (1..=self.revision).contains(revision),
                "a swap sees each change of {key}: {revision}"
            );
            invariant!(lease.as_deref().is_none_or(&lasts), "{key} does not outlive its lease");
        }
    }

    /// A checksum of the oldest value. That is the cluster's random id, so it tells one registry from another.
    pub(super) fn identity(&self) -> Option<u32> {
        let oldest = self.entries.values().min_by_key(|entry| entry.revision)?;
        Some(crc32fast::hash(oldest.value.as_bytes()))
    }

    /// The entries that `Registry::read` returns.
    pub fn without_bulk(&self) -> Content {
        self.part(|key| !key.starts_with(BULK))
    }

    /// With an entry that is not stored.
    pub fn with(mut self, key: &str, value: String) -> Content {
        self.entries.insert(key.to_owned(), Entry { value, revision: NEW, lease: None });
        self
    }

    pub fn only(&self, keys: &[String]) -> Content {
        self.part(|key| keys.contains(key))
    }

    fn part(&self, is_wanted: impl Fn(&String) -> bool) -> Content {
        let entries = self.entries.iter().filter(|(key, _)| is_wanted(key));
        let entries = entries.map(|(key, entry)| (key.clone(), entry.clone())).collect();
        Content { revision: self.revision, entries }
    }

    pub fn found(&self) -> BTreeMap<String, Found> {
        let found = |(key, entry): (&String, &Entry)| {
            (key.clone(), Found { value: entry.value.clone().into_bytes(), revision: entry.revision })
        };
        self.entries.iter().map(found).collect()
    }
}
