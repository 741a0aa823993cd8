//! The changes that commands make to scripts, functions and users, as data.
//!
//! A stand-alone node applies such a change at once. A node of a cluster passes it to the replication thread,
//! which applies it to the state that all nodes share.

use crate::acl::Users;
use crate::program::script::{add_libraries, add_library};
use crate::script::{Libraries, Policy, Sha};
use bytes::Bytes;
use haypile_base::audit::{self, Author, Subject};
use haypile_base::config::Password;
use haypile_base::error::ClientError;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::TableId;
use std::collections::BTreeMap;
use std::sync::Arc;

/// What a core asks of the replication thread about the state that the nodes of a cluster share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SharedRequest {
    /// Answered with the reply for the client with the id `by`.
    Change { by: u64, author: Box<Author>, change: Change },
    /// Answered when this node has caught up after its start, and has those of the scripts that any node has.
    FindScripts(Vec<Sha>),
    /// Answered when the cores have this table, which is added to the cluster if it has none with that number.
    AddTable(TableId),
    /// Answered when the cores have this table, or the registry has just said that the cluster has none.
    FindTable(TableId),
    /// A request of another node or of a tool, in JSON.
    OfNode(Bytes),
    /// A request to the registry from a user who may not read or change the shared state there.
    RestrictedRegistry(Bytes),
    /// Internal: the same from a user who is confined to some databases, and so may change nothing there.
    #[doc(hidden)]
    ReadRegistry(Bytes),
}

/// The names and values of a CONFIG SET.
pub type Parameters = Arc<[(Bytes, Bytes)]>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// The text has been compiled without an error.
    LoadScript(Bytes),
    FlushScripts,
    Libraries(LibraryChange),
    Users(UserChange),
    Parameters(Parameters),
    /// Sets parameters for a whole cluster, by key. None leaves one to each node again.
    ClusterParameters(BTreeMap<String, Option<String>>),
}

impl Change {
    /// What the log and the events say of it, if anything.
    pub fn audited(&self) -> Option<(Subject, String)> {
        match self {
            Change::LoadScript(_) | Change::FlushScripts | Change::Libraries(_) => None,
            Change::Users(change) => Some((Subject::Users, change.audited())),
            Change::Parameters(pairs) => Some((Subject::Parameters, audit::config_set(pairs))),
            Change::ClusterParameters(all) => {
                let shown = all.iter().map(|(key, value)| match value {
                    Some(value) => format!("set {key} to {value:?}"),
                    None => format!("unset {key}"),
                });
                Some((
                    Subject::Parameters,
                    format!("has {} for the cluster", shown.collect::<Vec<_>>().join(", ")),
                ))
            }
        }
    }
}

/// FUNCTION LOAD, RESTORE, DELETE or FLUSH.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LibraryChange {
    Load { code: Bytes, replace: bool },
    Restore { payload: Bytes, policy: Policy },
    Delete(Bytes),
    Flush,
}

impl LibraryChange {
    /// Returns the reply. After an error, nothing has changed.
    pub fn apply(&self, all: &mut Libraries) -> Result<Reply, ClientError> {
        match self {
            LibraryChange::Load { code, replace } => {
                return add_library(all, code.clone(), *replace).map(Reply::bulk);
            }
            LibraryChange::Restore { payload, policy } => add_libraries(all, payload, *policy)?,
            LibraryChange::Delete(name) => all.delete(name)?,
            LibraryChange::Flush => all.flush(),
        }
        Ok(Reply::Ok)
    }
}

/// ACL SETUSER, DELUSER or LOAD.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UserChange {
    Set { name: Bytes, rules: Vec<Bytes> },
    Delete(Vec<Bytes>),
    Load { text: Bytes, file: String, userpass: Password, userblacklist: String },
}

impl UserChange {
    /// What the log and the events say of it. The rules are left out, since they have the passwords.
    pub fn audited(&self) -> String {
        match self {
            UserChange::Set { name, .. } => format!("has run ACL SETUSER {}", String::from_utf8_lossy(name)),
            UserChange::Delete(names) => {
                format!("has run ACL DELUSER {}", String::from_utf8_lossy(&names.join(&b' ')))
            }
            UserChange::Load { .. } => "has run ACL LOAD".to_owned(),
        }
    }

    /// Returns the reply. After an error, the caller must drop `users`.
    pub fn apply(&self, users: &mut Users) -> Result<Reply, ClientError> {
        match self {
            UserChange::Set { name, rules } => users.set(name, rules.iter().map(|rule| &rule[..]))?,
            UserChange::Delete(names) => {
                return users.delete_named(names).map(|count| Reply::Int(count as i64));
            }
            UserChange::Load { text, file, userpass, userblacklist } => {
                users.load(text, file)?;
                users.add_limited(userpass.as_bytes(), userblacklist)?;
            }
        }
        Ok(Reply::Ok)
    }
}
