//! What a script may ask for, answered from a `Tx`.

use super::caller::Caller;
use super::{asked, named, other};
use crate::command::{Group, KeyCommand, Spec, flag};
use crate::error::{Again, ClientError, Stop};
use crate::limits;
use crate::resp::args::Args;
use crate::resp::encode::{self, Protocol};
use crate::resp::number::parse_i64;
use crate::resp::reply::Reply;
use crate::script::{Host, LogLevel, Stopped, refusal};
use crate::slot::TableId;
use crate::store::tx::Tx;
use bytes::Bytes;
use rustc_hash::FxHashSet;
use std::cmp::Ordering;

/// The keys that the call of a script names.
pub enum Named<'k> {
    Few(&'k [&'k [u8]]),
    /// The script may use each of them again and again.
    Many(FxHashSet<&'k [u8]>),
}

impl<'k> Named<'k> {
    pub fn new(keys: &'k [&'k [u8]]) -> Named<'k> {
        const FEW: usize = 16;
        if keys.len() <= FEW { Named::Few(keys) } else { Named::Many(keys.iter().copied().collect()) }
    }

    fn has(&self, name: &[u8]) -> bool {
        match self {
            Named::Few(keys) => keys.contains(&name),
            Named::Many(keys) => keys.contains(name),
        }
    }
}

pub struct TxHost<'h, 's> {
    pub tx: &'h mut Tx<'s>,
    /// The keys that the call names, and their table.
    pub keys: Named<'h>,
    pub main: TableId,
    /// Why the script may write nothing, if so.
    pub read_only: Option<ClientError>,
    /// Why the script was stopped.
    pub stop: Option<Stop>,
    /// Lines for the log. They are written once the script has run to its end.
    pub lines: Vec<(LogLevel, Vec<u8>)>,
    /// None: the script may do everything.
    pub caller: Option<Caller>,
}

impl TxHost<'_, '_> {
    fn run(&mut self, args: &Args<'_>, protocol: Protocol) -> Result<Reply, Stop> {
        let Some(command) = named(args) else {
            may_ask(args).map_err(ClientError::fixed)?;
            self.check_rights(args)?;
            return asked::answer(args, protocol);
        };
        let spec = &command.spec;
        let row = row_of(spec, args).map_err(ClientError::fixed)?;
        if !row.arity_allows(args.len()) {
            return Err(ClientError::fixed(refusal::WRONG_ARITY).into());
        }
        if spec.has(flag::NOSCRIPT) {
            return Err(ClientError::fixed(refusal::NOT_ALLOWED).into());
        }
        self.check_rights(args)?;
        if let Some(error) = &self.read_only
            && (row.has(flag::WRITE) || row.has(flag::MAY_REPLICATE) && error.0 == refusal::READ_ONLY)
        {
            return Err(error.clone().into());
        }
        if spec.group == Group::Stream && spec.has(flag::BLOCKING) && is_told_to_wait(args) {
            let name = String::from_utf8_lossy(args.get(0));
            let text = format!("ERR {name} command is not allowed with BLOCK option from scripts");
            return Err(ClientError::new(text).into());
        }
        self.look_at_keys(command, args)?;
        self.tx.note_misses(spec.has(flag::READONLY | flag::ANSWERS_TOO));
        self.tx.in_script = true;
        let ran = self.tx.attempt(|tx| (command.run)(tx, args));
        self.tx.in_script = false;
        Ok(match ran? {
            Reply::Blocked(blocked) => blocked.at_once,
            reply => reply,
        })
    }

    fn check_rights(&mut self, args: &Args<'_>) -> Result<(), Stop> {
        let Some(caller) = &mut self.caller else { return Ok(()) };
        let checked = caller.check(args, self.tx.now_ms());
        Ok(checked.map_err(|refused| refused.error_in_script(args))?)
    }

    fn look_at_keys(&mut self, command: &KeyCommand, args: &Args<'_>) -> Result<(), Stop> {
        let table = self.tx.scope.table;
        if command.spec.keys.go_beyond(args) && !self.tx.scope.beyond {
            return Err(self.undeclared());
        }
        for key in command.spec.keys.of(args)? {
            let name = args.get(key.arg);
            if name.len() > limits::KEY_NAME_MAX_BYTES {
                return Err(ClientError::KEY_TOO_LONG.into());
            }
            let key = self.tx.key_in(key.table.unwrap_or(table), name);
            let is_named = key.table == self.main && self.keys.has(name);
            if !is_named && !self.tx.may_use(key) {
                return Err(self.undeclared());
            }
        }
        Ok(())
    }

    /// The script runs again over all tables. If it does that already, the key lies on another node.
    fn undeclared(&self) -> Stop {
        if self.tx.scope.beyond { ClientError::NOT_LOCAL.into() } else { Stop::Again(Again::Undeclared) }
    }
}

/// Whether XREAD or XREADGROUP comes to a BLOCK option before anything that it refuses.
fn is_told_to_wait(args: &Args<'_>) -> bool {
    let mut at = 1;
    while at + 1 < args.len() {
        at += match () {
            () if args.is(at, "BLOCK") => return true,
            () if args.is(at, "COUNT") && parse_i64(args.get(at + 1)).is_some() => 2,
            () if args.is(at, "GROUP") => 3,
            () if args.is(at, "NOACK") => 1,
            () => return false,
        };
    }
    false
}

/// What is known of a command, or of the subcommand that is called; else the text of the error.
fn row_of(spec: &'static Spec, args: &Args<'_>) -> Result<&'static Spec, &'static str> {
    if args.len() < 2 || spec.subcommands.is_empty() {
        return Ok(spec);
    }
    spec.subcommands.iter().find(|sub| args.is(1, sub.name)).ok_or(refusal::UNKNOWN_COMMAND)
}

/// Whether a script may ask this of the server; else the text of the error.
fn may_ask(args: &Args<'_>) -> Result<(), &'static str> {
    match row_of(other(args.get(0)).ok_or(refusal::UNKNOWN_COMMAND)?, args)? {
        row if !row.arity_allows(args.len()) => Err(refusal::WRONG_ARITY),
        row if row.has(flag::NOSCRIPT | flag::WRITE) => Err(refusal::NOT_ALLOWED),
        _ => Ok(()),
    }
}

/// A Redis that passes scripts on as they are sorts these replies for them, so that they do the same everywhere.
fn sort_as_its_source(args: &Args<'_>, reply: &mut Reply) {
    const UNORDERED: [&str; 7] = ["smembers", "sinter", "sunion", "sdiff", "hkeys", "hvals", "keys"];
    if let Reply::Array(items) | Reply::Set(items) = reply
        && UNORDERED.iter().any(|name| args.is(0, name))
    {
        items.sort_unstable_by(|one, other| match (one, other) {
            (Reply::Bulk(one), Reply::Bulk(other)) => one[..].cmp(&other[..]),
            _ => Ordering::Equal,
        });
    }
}

impl Host for TxHost<'_, '_> {
    fn call(&mut self, args: &Args<'_>, resp3: bool) -> Result<Bytes, Stopped> {
        let protocol = if resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
        let mut reply = match self.run(args, protocol) {
            Ok(reply) => reply,
            Err(Stop::Client(error)) => Reply::Error(error),
            Err(stop) => {
                self.stop = Some(stop);
                return Err(Stopped);
            }
        };
        if self.tx.scope.ignore_expiry {
            sort_as_its_source(args, &mut reply);
        }
        let mut bytes = Vec::new();
        encode::encode(&reply, protocol, &mut bytes);
        Ok(bytes.into())
    }

    fn may_call(&mut self, args: &Args<'_>) -> Option<bool> {
        let command = named(args);
        row_of(command.map(|command| &command.spec).or_else(|| other(args.get(0)))?, args).ok()?;
        let is_allowed = self.caller.as_ref().is_none_or(|caller| caller.may(args));
        Some(is_allowed && (command.is_some() || may_ask(args).is_ok()))
    }

    fn log(&mut self, level: LogLevel, message: &[u8]) {
        if self.lines.len() < limits::SCRIPT_LOG_LINES_MAX {
            self.lines.push((level, message.to_vec()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_and_many_keys_are_found_alike() {
        let names: Vec<String> = (0..1000).map(|at| at.to_string()).collect();
        for count in [0, 3, 16, 17, 900] {
            let keys: Vec<&[u8]> = names[..count].iter().map(String::as_bytes).collect();
            let named = Named::new(&keys);
            assert!(names.iter().enumerate().all(|(at, name)| named.has(name.as_bytes()) == (at < count)));
        }
    }
}
