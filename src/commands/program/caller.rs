//! The user whose rights a script has. The user travels in an argument of the program, because the program
//! may run on any thread.

use crate::acl::log::{self, Event};
use crate::acl::{Refused, User, users};
use bytes::Bytes;
use haypile_base::audit::Author;
use haypile_base::limits;
use haypile_base::resp::args::Args;
use haypile_base::slot::TableId;
use std::sync::Arc;

/// The caller of a script, if the caller's rights are restricted.
pub struct Caller {
    user: Arc<User>,
    /// The database that the script has selected. None: it may be any.
    pub table: Option<TableId>,
    /// The caller's line in CLIENT LIST.
    client: String,
    /// Noted when the script has run to its end: it may run several times.
    refused: Vec<Event>,
}

impl Caller {
    /// The argument for a user: its name, and behind a blank `client`. Where the user is one of another node, its rules
    /// stand between them.
    pub fn argument(user: &User, client: impl FnOnce() -> String) -> Vec<u8> {
        match user.is_free {
            true => Vec::new(),
            false => [&user.name[..], b" ", client().as_bytes()].concat(),
        }
    }

    /// As `argument`, for a user of another node.
    pub fn foreign(user: &[u8], rules: &[u8], client: &[u8]) -> Vec<u8> {
        [user, b"\n", rules, b"\n", client].concat()
    }

    /// Reads the argument. None: everything is allowed.
    pub fn parse(argument: &[u8]) -> Option<Caller> {
        if argument.is_empty() {
            return None;
        }
        let mut parts = argument.splitn(3, |byte| *byte == b'\n');
        let (user, client) = match (parts.next(), parts.next(), parts.next()) {
            (Some(name), Some(rules), Some(client)) => {
                (User::with_rights(name, rules).ok().map(Arc::new), client)
            }
            _ => {
                let at = argument.iter().position(|byte| *byte == b' ').unwrap_or(argument.len());
                (users::now().named(&argument[..at]).cloned(), argument.get(at + 1..).unwrap_or_default())
            }
        };
        // A user that has been deleted meanwhile has no rights.
        let user = user.unwrap_or_else(User::nobody);
        Some(Caller {
            user,
            table: None,
            client: String::from_utf8_lossy(client).into_owned(),
            refused: Vec::new(),
        })
    }

    /// A script does not know its caller if that has all rights.
    pub(super) fn author(caller: Option<&Caller>) -> Author {
        let address =
            caller.and_then(|of| of.client.split(' ').find_map(|field| field.strip_prefix("addr=")));
        Author::new(caller.map_or(b"a user with all rights", |of| &of.user.name), address.unwrap_or("?"))
    }

    pub fn may(&self, args: &Args<'_>) -> bool {
        self.user.check_call(self.table, args).is_ok()
    }

    /// As `may`, for a command that is to run now.
    pub fn check(&mut self, args: &Args<'_>, at_ms: u64) -> Result<(), Refused> {
        let checked = self.user.check_call(self.table, args);
        if let Err(refused) = &checked
            && self.refused.len() < limits::SCRIPT_LOG_LINES_MAX
        {
            self.refused.push(Event {
                reason: refused.denied.into(),
                context: "lua",
                object: refused.object(args),
                user: Bytes::copy_from_slice(&self.user.name),
                client: self.client.clone(),
                at_ms,
            });
        }
        checked
    }

    pub fn note_refused(self) {
        self.refused.into_iter().for_each(log::note);
    }
}
