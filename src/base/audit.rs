//! Who has emptied a database, or has changed users or parameters.
//!
//! Each such command gets a line in the log. It also waits here, among a bounded number, until a node of a cluster
//! takes it to the registry.

use crate::clock::now_ms;
use crate::config::Param;
use crate::limits::audit::{LOGGED_MAX, RECORDS_MAX, TEXT_MAX, USER_MAX};
use crate::slot::TableId;
use crate::util::locked;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::sync::Mutex;

static WAITING: Mutex<Records> = Mutex::new(Records(Vec::new()));

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Subject {
    Keys,
    Users,
    Parameters,
}

/// The client that has sent a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Author {
    pub user: String,
    pub address: String,
}

/// Clients choose these texts, which must not control a terminal.
fn printable(text: &str, max: usize) -> String {
    let shown = text.chars().take(max).map(|one| if one.is_control() { '?' } else { one });
    shown.chain(text.chars().nth(max).map(|_| '…')).collect()
}

impl Author {
    pub fn new(user: &[u8], address: &str) -> Author {
        Author {
            user: printable(&String::from_utf8_lossy(user), USER_MAX),
            address: printable(address, TEXT_MAX),
        }
    }

    /// What stays the same when the client connects again.
    fn origin(&self) -> (&str, &str) {
        (&self.user, self.address.rsplit_once(':').map_or("", |(host, _)| host))
    }

    pub fn log(&self, what: &str) {
        tracing::info!(user = self.user, client = self.address, "audit: {}", printable(what, LOGGED_MAX));
    }

    /// Logs it, and keeps it for the events of a cluster.
    pub fn record(self, subject: Subject, what: &str) {
        self.log(what);
        let what = printable(what, TEXT_MAX);
        let mut waiting = locked(&WAITING);
        match waiting.0.last_mut().filter(|last| last.by == self && last.what == what) {
            Some(last) => last.times += 1,
            None => waiting.add(Record { at_ms: now_ms(), by: self, subject, what, times: 1 }),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The first of the `times`, in milliseconds since 1970.
    pub at_ms: u64,
    pub by: Author,
    subject: Subject,
    pub what: String,
    pub times: u64,
}

/// In the order in which they were added.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Records(Vec<Record>);

impl Records {
    /// Those of this process since the last call.
    pub fn take() -> Records {
        std::mem::take(&mut locked(&WAITING))
    }

    pub fn all(&self) -> &[Record] {
        &self.0
    }

    /// If there are too many, the subject with the most records loses one, of the client with the most. So a flood
    /// pushes out only its like.
    pub fn add(&mut self, record: Record) {
        self.0.push(record);
        if self.0.len() <= RECORDS_MAX {
            return;
        }
        let kinds: Vec<_> = self.0.iter().map(|of| (of.subject, of.by.origin())).collect();
        let crowd = |at: &usize| {
            let alike = || kinds.iter().filter(|kind| kind.0 == kinds[*at].0);
            Reverse((alike().count(), alike().filter(|kind| kind.1 == kinds[*at].1).count()))
        };
        self.0.remove((0..kinds.len()).min_by_key(crowd).unwrap_or(0));
    }
}

/// Describes a command if it is FLUSHALL or FLUSHDB. `table`: None if it is not known.
#[inline]
pub fn flush(command: &str, table: Option<TableId>) -> Option<String> {
    match (command, table) {
        ("flushall", _) => Some("has sent FLUSHALL".to_owned()),
        ("flushdb", Some(table)) => Some(format!("has sent FLUSHDB for database {}", table.0)),
        ("flushdb", None) => Some("has sent SELECT and FLUSHDB".to_owned()),
        _ => None,
    }
}

/// Describes a CONFIG SET, with those values that are known to be no passwords.
pub fn config_set(pairs: &[(impl AsRef<[u8]>, impl AsRef<[u8]>)]) -> String {
    let shown = pairs.iter().map(|(name, value)| {
        let name = String::from_utf8_lossy(name.as_ref());
        match Param::by_wire_name(&name) {
            Some((param, name)) if !param.is_secret() => {
                format!("{name} {:?}", String::from_utf8_lossy(value.as_ref()))
            }
            _ => name.into_owned(),
        }
    });
    format!("has run CONFIG SET {}", shown.collect::<Vec<_>>().join(", "))
}
