//! The error texts and log entries for a call that a user may not make. The texts are those of Redis; those
//! about databases are Valkey's.

use super::selector::{Denied, Refused};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;

impl Refused {
    /// The argument that the log shows: a key, a channel or a database, else the command's name.
    pub fn object(&self, args: &Args<'_>) -> Bytes {
        match self.denied {
            Denied::Command | Denied::Database(0) => Bytes::from_static(self.command.as_bytes()),
            Denied::Database(at) | Denied::Key(at) | Denied::Channel(at) | Denied::Unnamed(at) => {
                Bytes::copy_from_slice(args.get(at))
            }
        }
    }

    /// The error for a client.
    pub fn error(&self, args: &Args<'_>) -> ClientError {
        self.error_after("NOPERM", args)
    }

    /// The error for a script.
    pub fn error_in_script(&self, args: &Args<'_>) -> ClientError {
        self.error_after("ERR ACL failure in script:", args)
    }

    fn error_after(&self, start: &str, args: &Args<'_>) -> ClientError {
        ClientError::new(match self.denied {
            Denied::Command => {
                let user = String::from_utf8_lossy(&self.user).replace(['\r', '\n'], " ");
                format!("{start} User {user} has no permissions to run the '{}' command", self.command)
            }
            Denied::Unnamed(at @ 1..) => {
                let option = String::from_utf8_lossy(args.get(at - 1)).to_ascii_uppercase();
                format!("ERR {option} option of SORT denied due to insufficient ACL permissions.")
            }
            Denied::Database(_) => format!("{start} No permissions to access database"),
            Denied::Key(_) | Denied::Unnamed(_) => format!("{start} No permissions to access a key"),
            Denied::Channel(_) => format!("{start} No permissions to access a channel"),
        })
    }

    /// The error for a client that was allowed to queue the command, but has lost that right before EXEC.
    pub fn error_in_exec(&self) -> ClientError {
        let why = match self.denied {
            Denied::Command => "no permission to execute the command or subcommand",
            Denied::Database(_) => "no permission to access the database",
            Denied::Key(_) | Denied::Unnamed(_) => "no permission to touch the specified keys",
            Denied::Channel(_) => "no permission to access one of the channels used as arguments",
        };
        ClientError::new(format!(
            "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. This \
             command is no longer allowed for the following reason: {why}"
        ))
    }
}
