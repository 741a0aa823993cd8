//! Finds the heaviest among any number of names in bounded memory, and adds up what cores and nodes have found. Pure.

use crate::limits::hot_keys::{NAME_MAX_BYTES, NAMES_MAX, REPORTED_MAX};
use crate::slot::TableId;
use foldhash::HashMap;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What is ranked by what. Nodes send each other these names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ranking {
    KeyCalls,
    KeyNanos,
    KeyBytes,
    ValueBytes,
    ValueElements,
    ClientCalls,
    ClientBytes,
    UserCalls,
    UserBytes,
    TableCalls,
    TableNanos,
    TableBytes,
}

impl Ranking {
    /// Sizes do not add up: the greatest counts.
    pub fn is_size(self) -> bool {
        matches!(self, Ranking::ValueBytes | Ranking::ValueElements)
    }

    fn combine(self, one: u64, other: u64) -> u64 {
        if self.is_size() { one.max(other) } else { one.saturating_add(other) }
    }
}

/// A key, a client, a user or a table.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Name {
    /// Only keys have one.
    pub table: Option<u32>,
    start: Vec<u8>,
    /// The length and the checksum of what was cut off.
    rest: Option<(u32, u32)>,
}

impl Name {
    pub fn new(table: Option<TableId>, name: &[u8]) -> Name {
        let (start, rest) = name.split_at(name.len().min(NAME_MAX_BYTES));
        let rest = (!rest.is_empty()).then(|| (rest.len() as u32, crc32fast::hash(rest)));
        Name { table: table.map(|table| table.0), start: start.to_vec(), rest }
    }

    /// None if it was cut.
    pub fn whole(&self) -> Option<&[u8]> {
        self.rest.is_none().then_some(&self.start)
    }

    /// A name that was cut ends as in the slow log.
    pub fn bytes(&self) -> Vec<u8> {
        let more = self.rest.map(|(len, _)| format!("... ({len} more bytes)")).unwrap_or_default();
        [&self.start, more.as_bytes()].concat()
    }

    /// Without anything that a terminal would obey or hide.
    pub fn text(&self) -> String {
        let escaped = |of: std::str::Utf8Chunk<'_>| {
            of.valid().escape_debug().to_string() + &of.invalid().escape_ascii().to_string()
        };
        self.bytes().utf8_chunks().map(escaped).collect()
    }
}

/// The summary of Misra and Gries: when it is full, all weights are reduced by their median, which drops half of the
/// names. It reports what a name has had since it was last taken in, which is never too much.
#[derive(Default)]
pub(super) struct Heaviest {
    names: HashMap<Name, Counter>,
    total: u64,
}

struct Counter {
    weight: u64,
    amount: u64,
}

impl Heaviest {
    pub fn note(&mut self, ranking: Ranking, name: &Name, amount: u64) {
        self.total = ranking.combine(self.total, amount);
        if let Some(counter) = self.names.get_mut(name) {
            counter.weight = ranking.combine(counter.weight, amount);
            counter.amount = ranking.combine(counter.amount, amount);
            return;
        }
        if self.names.len() == NAMES_MAX {
            self.drop_lighter_half(ranking);
        }
        self.names.insert(name.clone(), Counter { weight: amount, amount });
    }

    fn drop_lighter_half(&mut self, ranking: Ranking) {
        let mut all: Vec<_> = self.names.drain().collect();
        let median = all.select_nth_unstable_by_key(NAMES_MAX / 2, |(_, of)| of.weight).1.1.weight;
        let reduction = if ranking.is_size() { 0 } else { median };
        for (name, counter) in all.drain(NAMES_MAX / 2..) {
            self.names.insert(name, Counter { weight: counter.weight - reduction, ..counter });
        }
    }

    pub fn list(&self) -> List {
        let names = self.names.iter().map(|(name, of)| (name.clone(), of.amount)).collect();
        List { total: self.total, names }
    }
}

/// The names of a ranking with their amounts.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct List {
    /// Also of the names that are not listed.
    pub total: u64,
    pub names: Vec<(Name, u64)>,
}

impl List {
    /// Joins equal names, and keeps the heaviest, in descending order.
    pub fn rank(&mut self, ranking: Ranking) {
        let mut joined = HashMap::<Name, u64>::default();
        for (name, amount) in self.names.drain(..) {
            let sum = joined.entry(name).or_default();
            *sum = ranking.combine(*sum, amount);
        }
        self.names.extend(joined);
        self.names.sort_unstable_by(|a, b| b.1.cmp(&a.1).then_with(|| a.0.cmp(&b.0)));
        self.names.truncate(REPORTED_MAX);
    }
}

/// What a node or a cluster has recorded. HAYPILE-TOP answers it as JSON.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Rankings {
    pub lists: BTreeMap<Ranking, List>,
    /// The addresses of the nodes that are left out, and why.
    pub missing: BTreeMap<String, String>,
}

impl Rankings {
    pub fn sum(parts: impl IntoIterator<Item = (Ranking, List)>) -> Rankings {
        let mut lists = BTreeMap::<Ranking, List>::new();
        for (ranking, part) in parts {
            let list = lists.entry(ranking).or_default();
            list.total = ranking.combine(list.total, part.total);
            list.names.extend(part.names);
        }
        lists.iter_mut().for_each(|(ranking, list)| list.rank(*ranking));
        Rankings { lists, missing: BTreeMap::new() }
    }
}
