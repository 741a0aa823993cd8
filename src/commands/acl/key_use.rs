//! What commands do with their keys, as Redis's key specifications say it.
//!
//! `RO`, `RW`, `OW` (overwritten without being read) and `RM` are about the value; `access`, `insert`,
//! `update` and `delete` about the user's data in it. A command without any of the latter reads only
//! metadata, such as existence or length.

use crate::command::Spec;
use crate::command::flag::WRITE;
use haypile_base::resp::args::Args;

/// Use of the first key, use of the other keys, and the commands that this applies to.
const USES: [(&str, &str, &str); 19] = [
    (
        "RO",
        "RO",
        "exists hexists hlen hstrlen llen memory|usage object|encoding object|freq object|idletime \
         object|refcount scard sismember strlen touch type watch xlen zcard",
    ),
    ("RO access", "RO access", "xreadgroup"),
    // What a script does with its keys is not known in advance.
    ("RW access update", "RW access update", "eval evalsha fcall hgetex"),
    (
        "RW insert",
        "RW insert",
        "append hsetnx linsert lpush lpushx pfadd rpush rpushx sadd xgroup|create xgroup|createconsumer",
    ),
    (
        "RW update",
        "RW update",
        "expire expireat geoadd hexpire hexpireat hmset hpersist hpexpire hpexpireat hset hsetex lset persist pexpire \
         pexpireat setrange xack xadd xcfgset xclaim xgroup|setid xidmprecord xnack xsetid zadd",
    ),
    (
        "RW delete",
        "RW delete",
        "hdel lrem ltrim srem xautoclaim xdel xdelex xgroup|delconsumer xgroup|destroy xtrim zrem \
         zremrangebylex zremrangebyrank zremrangebyscore",
    ),
    ("RW update delete", "RW update delete", "xackdel"),
    (
        "RW access delete",
        "RW access delete",
        "blmpop blpop brpop bzmpop bzpopmax bzpopmin delifeq delvx getdel hgetdel lmpop lpop migrate rpop spop zmpop \
         zpopmax zpopmin",
    ),
    ("RM delete", "RM delete", "del unlink"),
    ("RW delete", "RW delete", "delex"),
    ("OW update", "OW update", "mset msetex pksetexat psetex restore set setex slotsrestore"),
    ("OW insert", "OW insert", "msetnx setnx"),
    ("RW access delete", "RW insert", "blmove brpoplpush lmove rpoplpush smove"),
    ("RW access delete", "OW update", "rename"),
    ("RW access delete", "OW insert", "renamenx"),
    ("RO access", "OW update", "copy georadius georadiusbymember sort"),
    (
        "OW update",
        "RO access",
        "bitop geosearchstore sdiffstore sinterstore sunionstore zdiffstore zinterstore zrangestore zunionstore",
    ),
    ("RW access insert", "RO access", "pfmerge"),
    ("not_key", "not_key", "spublish ssubscribe sunsubscribe"),
];

/// The use of the first key and of the others. `name`: full name, with the subcommand.
pub fn of(name: &str, spec: &Spec) -> [&'static str; 2] {
    let named = USES.iter().find(|(.., names)| names.split(' ').any(|known| known == name));
    match named {
        Some((first, others, _)) => [first, others],
        None if spec.has(WRITE) => ["RW access update"; 2],
        None => ["RO access"; 2],
    }
}

/// As `of`, for a whole call: some commands read or write only with certain options.
pub fn of_call(name: &str, spec: &Spec, args: &Args<'_>) -> [&'static str; 2] {
    by_options(name, args).unwrap_or_else(|| of(name, spec))
}

/// What a call does otherwise than `of` says, because of its options.
pub fn by_options(name: &str, args: &Args<'_>) -> Option<[&'static str; 2]> {
    let says = |from, words: &[&str]| (from..args.len()).any(|at| words.iter().any(|word| args.is(at, word)));
    match name {
        // A user who may compare a value can guess it, so comparing counts as access.
        "set" if says(3, &["get", "vx", "ifeq", "ifne", "ifdeq", "ifdne"]) => Some(["RW access update"; 2]),
        "delex" if args.len() > 2 => Some(["RW access delete"; 2]),
        "bitfield" if !says(2, &["set", "incrby"]) => Some(["RO access"; 2]),
        _ => None,
    }
}

/// The commands that are listed here by name.
pub fn listed_commands() -> impl Iterator<Item = &'static str> {
    USES.iter().flat_map(|(.., names)| names.split_whitespace())
}
