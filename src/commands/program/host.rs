//! The `Host` of a script: runs the commands that the script calls on a `Tx`, after checking that it may.

use super::caller::Caller;
use super::{named, other, server_queries, tables};
use crate::command::{KeyCommand, Spec, flag};
use crate::script::{Host, LogLevel, Stopped, refusal};
use bytes::Bytes;
use haypile_base::audit;
use haypile_base::error::{Again, ClientError, Stop};
use haypile_base::limits;
use haypile_base::resp::args::Args;
use haypile_base::resp::encode::{self, Protocol};
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{Slot, TableId};
use haypile_storage::store::tx::{KeyRef, Tx};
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

    fn slots(&self, slot_of: impl Fn(&[u8]) -> Slot) -> FxHashSet<Slot> {
        match self {
            Named::Few(keys) => keys.iter().map(|name| slot_of(name)).collect(),
            Named::Many(keys) => keys.iter().map(|name| slot_of(name)).collect(),
        }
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
    /// The slots of these keys, once they are needed.
    pub slots: Option<FxHashSet<Slot>>,
    /// The client tracks the keys that it reads.
    pub tracks: bool,
    /// Why the script may write nothing, if so.
    pub read_only: Option<ClientError>,
    /// Whether its next command is refused if it may add data to a full table. As in Redis, that ends with the first write.
    pub checks_full: bool,
    /// Whether it has run a command that may add data.
    pub adds: bool,
    /// Why the script was stopped.
    pub stop: Option<Stop>,
    /// Lines for the log. They are written once the script has run to its end.
    pub lines: Vec<(LogLevel, Vec<u8>)>,
    /// The same for its FLUSHALL and FLUSHDB.
    pub flushes: Vec<String>,
    /// None: the script may do everything.
    pub caller: Option<Caller>,
}

impl TxHost<'_, '_> {
    fn run(&mut self, args: &Args<'_>, protocol: Protocol) -> Result<Reply, Stop> {
        let Some(command) = named(args) else {
            may_ask(args).map_err(ClientError::fixed)?;
            self.check_rights(args)?;
            return server_queries::answer(args, protocol);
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
        self.check_keys(command, args, self.tracks && row.has(flag::READONLY))?;
        self.tx.note_misses(spec.has(flag::READONLY | flag::ANSWERS_TOO));
        if row.has(flag::WRITE) {
            let (adds, scope) = (row.has(flag::DENYOOM), &self.tx.scope);
            if adds && self.checks_full && scope.full.is_some_and(|full| full.has(scope.table)) {
                return Err(ClientError::OOM.into());
            }
            (self.checks_full, self.adds) = (false, self.adds || adds);
            if let Some(what) =
                audit::flush(spec.name, Some(scope.table)).filter(|what| !self.flushes.contains(what))
            {
                self.flushes.push(what);
            }
            *self.tx.only_removes() &= !row.may_take_space();
        }
        self.tx.in_script = true;
        let look_ups = std::mem::take(&mut self.tx.look_ups);
        let ran = self.tx.attempt(|tx| (command.run)(tx, args));
        self.tx.look_ups = look_ups.and(spec.counted(self.tx.look_ups));
        self.tx.in_script = false;
        Ok(match ran? {
            Reply::Blocked(blocked) => blocked.at_once,
            reply => reply,
        })
    }

    fn check_rights(&mut self, args: &Args<'_>) -> Result<(), Stop> {
        let Some(caller) = &mut self.caller else { return Ok(()) };
        caller.table = Some(self.tx.scope.table);
        let checked = caller.check(args, self.tx.now_ms());
        Ok(checked.map_err(|refused| refused.error_in_script(args))?)
    }

    /// Whether the script may use the keys of a command. `are_tracked`: the client is to be told when they change.
    fn check_keys(&mut self, command: &KeyCommand, args: &Args<'_>, are_tracked: bool) -> Result<(), Stop> {
        let table = self.tx.scope.table;
        if command.spec.keys.go_beyond(args) {
            let prefix = (command.spec.name == "keys").then(|| tables::tagged_prefix(args.get(1))).flatten();
            let may_use = match prefix.map(|prefix| self.tx.key(prefix)) {
                Some(key) => self.tx.scope.beyond && self.tx.may_use(key),
                None if matches!(command.spec.name, "flushall" | "swapdb") => self.tx.may_use_all(),
                None => self.may_use_table(table),
            };
            if !may_use {
                return Err(self.undeclared());
            }
            if self.tx.scope.named_only && command.spec.name == "swapdb" {
                return Err(
                    ClientError::fixed("ERR This command is not supported in current configuration").into()
                );
            }
        }
        for key in command.spec.keys.of(args)? {
            let name = args.get(key.arg);
            if name.len() > limits::KEY_NAME_MAX_BYTES {
                return Err(ClientError::KEY_TOO_LONG.into());
            }
            let key = self.tx.key_in(key.table.unwrap_or(table), name);
            let is_named = key.table == self.main && self.keys.has(name);
            if !is_named {
                let is_free = self.tx.may_use(key) || self.may_use_in_named_slot(key);
                match self.tx.scope.beyond {
                    true if is_free => {}
                    true => return Err(self.undeclared()),
                    false => self.tx.use_undeclared(key, is_free)?,
                }
            }
            if are_tracked {
                self.tx.note_read(key);
            }
        }
        Ok(())
    }

    /// Whether the script may use all keys of a table, whatever becomes of other tables.
    fn may_use_table(&mut self, table: TableId) -> bool {
        let mut slots = (0..self.tx.scope.hash.slots()).map(Slot);
        self.tx.scope.beyond && slots.all(|slot| self.tx.may_use(KeyRef { table, slot, name: b"" }))
    }

    /// The slots of the keys that a script names are served here, and do not leave before it has ended.
    fn may_use_in_named_slot(&mut self, key: KeyRef<'_>) -> bool {
        let hash = self.tx.scope.hash;
        let slots = self.slots.get_or_insert_with(|| self.keys.slots(|name| hash.slot_of(name)));
        key.table == self.main && slots.contains(&key.slot) && self.tx.is_free(key)
    }

    /// The script runs again over all tables. If it does that already, the key lies on another node.
    fn undeclared(&self) -> Stop {
        match self.tx.scope.beyond && !self.tx.may_distribute {
            true => ClientError::NOT_LOCAL.into(),
            false => Stop::Again(Again::Undeclared),
        }
    }
}

/// What is known of a command, or of the subcommand that is called; else the text of the error.
fn row_of(spec: &'static Spec, args: &Args<'_>) -> Result<&'static Spec, &'static str> {
    if args.len() < 2 || spec.subcommands.is_empty() {
        return Ok(spec);
    }
    spec.subcommands.iter().find(|sub| args.is(1, sub.name)).ok_or(refusal::UNKNOWN_COMMAND)
}

/// As `row_of`, for whatever command is called.
fn any_row(args: &Args<'_>) -> Option<&'static Spec> {
    row_of(named(args).map(|command| &command.spec).or_else(|| other(args.get(0)))?, args).ok()
}

/// Whether a script may ask this of the server; else the text of the error.
fn may_ask(args: &Args<'_>) -> Result<(), &'static str> {
    /// Subcommands that Redis refuses in scripts, and that this server lacks.
    const LACKING: [[&str; 2]; 2] = [["cluster", "reset"], ["script", "debug"]];
    if args.len() > 1 && LACKING.iter().any(|[command, sub]| args.is(0, command) && args.is(1, sub)) {
        return Err(refusal::NOT_ALLOWED);
    }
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

/// Such a Redis also gives them 17 digits of each score.
fn write_doubles_as_its_source(reply: &mut Reply) {
    match reply {
        Reply::Double(number) => *reply = Reply::bulk(encode::general(*number, 17)),
        Reply::Array(items) => items.iter_mut().for_each(write_doubles_as_its_source),
        Reply::Pairs(pairs) => pairs.iter_mut().for_each(|(_, score)| write_doubles_as_its_source(score)),
        _ => {}
    }
}

impl Host for TxHost<'_, '_> {
    fn repeats_a_redis(&self) -> bool {
        self.tx.scope.ignore_expiry
    }

    fn call(&mut self, args: &Args<'_>, resp3: bool) -> Result<Bytes, Stopped> {
        let protocol = if resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
        let mut reply = match self.run(args, protocol) {
            Ok(reply) => reply,
            // The script cannot go on after that one, so nothing of it is kept.
            Err(Stop::Client(error)) if error != ClientError::NOT_LOCAL => Reply::Error(error),
            Err(stop) => {
                self.stop = Some(stop);
                return Err(Stopped);
            }
        };
        if self.repeats_a_redis() {
            sort_as_its_source(args, &mut reply);
            if !resp3 {
                write_doubles_as_its_source(&mut reply);
            }
        }
        let mut bytes = Vec::new();
        encode::encode(&reply, protocol, &mut bytes);
        Ok(bytes.into())
    }

    fn is_trial(&self) -> bool {
        self.tx.lacks_keys()
    }

    fn may_call(&mut self, args: &Args<'_>) -> Option<bool> {
        any_row(args)?;
        Some(self.caller.as_mut().is_none_or(|caller| {
            caller.table = Some(self.tx.scope.table);
            caller.may(args)
        }))
    }

    fn fits_arity(&mut self, args: &Args<'_>) -> bool {
        any_row(args).is_none_or(|row| row.arity_allows(args.len()))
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
