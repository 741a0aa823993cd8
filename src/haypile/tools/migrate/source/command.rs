//! Finds the keys of a command that a source has replicated. `redis::split` and `pika::split` build on it.
//!
//! They part where a command needs the data of a key on another node. A Redis can be asked for a key's value at a known
//! offset of its stream. A Pika cannot, so its command must be replayed from the data in the cluster.

use haypile_base::resp::args::Args;
use haypile_base::resp::parse::ParseLimits;
use haypile_commands::acl::key_use;
use haypile_frontend::admin::command_table::CommandTable;

/// Limits for parsing a source's commands. The target decides whether a value is too long.
pub fn limits() -> ParseLimits {
    ParseLimits { bulk_max_bytes: u64::MAX, ..ParseLimits::default() }
}

/// An argument that names a key.
pub struct KeyArg {
    pub index: usize,
    /// The key's database, if the command names one.
    pub db: Option<u32>,
    pub is_read_only: bool,
}

/// The keys of a command, whose `name` is in lower case. None if haypile does not know the command, or not in this form.
pub fn keys(table: &CommandTable, name: &str, args: &Args<'_>) -> Option<Vec<KeyArg>> {
    let call = table.find_call(args).filter(|call| call.spec().arity_allows(args.len()))?;
    let uses = key_use::of(name, call.spec());
    let keys = call.spec().keys.of(args).ok()?;
    let keys = keys.iter().enumerate().map(|(at, key)| KeyArg {
        index: key.arg,
        db: key.table.map(|table| table.0),
        is_read_only: uses[at.min(1)].starts_with("RO"),
    });
    Some(keys.collect())
}

/// DEL or UNLINK as one DEL for each key.
pub fn deletions<'a>(args: &Args<'a>) -> Vec<[&'a [u8]; 2]> {
    args.iter(1).map(|key| [b"DEL", key]).collect()
}

/// MSET as one SET for each key.
pub fn sets<'a>(args: &Args<'a>) -> Vec<[&'a [u8]; 3]> {
    (1..args.len() - 1).step_by(2).map(|at| [b"SET", args.get(at), args.get(at + 1)]).collect()
}
