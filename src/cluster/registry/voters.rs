//! The voters of a registry that the nodes keep themselves.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The key under which a read returns `Voters`. It is not stored, and a leader of an earlier version has none.
pub(crate) const VOTERS: &str = "voters";

/// How the error of a request begins when most voters do not answer.
pub const NO_QUORUM: &str = dial::refusal::NO_QUORUM;

/// The members of the Raft group, by their ids there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Voters {
    /// The entry of the Raft log that names them.
    pub(crate) index: u64,
    /// A quorum is a majority of each set. There are two during a change.
    pub(crate) sets: Vec<BTreeSet<u64>>,
    /// Also of those that are catching up in order to vote.
    pub(crate) addresses: BTreeMap<u64, String>,
    pub(crate) leader: Option<u64>,
}

impl Voters {
    pub(crate) fn ids(&self) -> BTreeSet<u64> {
        self.sets.iter().flatten().copied().collect()
    }

    /// The sorted addresses of the voters that `is_meant` selects.
    pub(crate) fn named(&self, is_meant: impl Fn(&u64) -> bool) -> Vec<&str> {
        let meant = self.ids().into_iter().filter(is_meant);
        let mut addresses: Vec<&str> = meant.filter_map(|id| Some(&**self.addresses.get(&id)?)).collect();
        addresses.sort_unstable();
        addresses
    }
}

/// What decides which nodes vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChosenBy {
    /// Each node asks to vote if its URL names it.
    Url,
    /// The cluster leader calls `Registry::change_voters`.
    Cluster,
}

/// A request to replace the voters, provided that they are still those in `from`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterChange {
    pub(crate) from: BTreeSet<u64>,
    /// With their addresses.
    pub(crate) to: BTreeMap<u64, String>,
}
