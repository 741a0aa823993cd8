//! Commands that change strings under a condition: DELEX, with DIGEST, and MSETEX; and Valkey's DELIFEQ.

use super::compare::{Comparison, digest_of, string_holds};
use super::options::{Expiry, SetOptions, int};
use super::string::{set_value, string_row};
use super::{Group, KeyArg, KeyArgs, KeyCommand, Keys, Spec, flag};
use crate::types::string;
use haypile_base::error::{ClientError, Stop};
use haypile_base::keyevent::Classes;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_storage::store::row::Kind;
use haypile_storage::store::tx::{KeyRef, Tx};

const ONE_KEY: Spec = Spec { group: Group::String, since: "8.4.0", ..super::ONE_KEY };

pub const COMMANDS: &[KeyCommand] = &[
    Spec::of(ONE_KEY, "delex", -2, flag::WRITE | flag::FAST)
        .complexity("O(N) in the length of the value")
        .summary("Deletes a key if its value, or the digest of it, is or is not the one given")
        .run(delex),
    Spec::of(ONE_KEY, "delifeq", 3, flag::WRITE | flag::FAST)
        .complexity("O(N) in the length of the value")
        .summary("Deletes a key if it has this value")
        .run(delifeq),
    Spec::of(ONE_KEY, "digest", 2, flag::READONLY | flag::FAST)
        .complexity("O(N) in the length of the value")
        .summary("Returns the digest of a value, for IFDEQ and IFDNE")
        .run(digest),
    Spec::of(ONE_KEY, "msetex", -4, flag::WRITE | flag::DENYOOM)
        .keys(Keys::Find(msetex_keys))
        .complexity("O(N) in the keys given")
        .summary("Sets several keys and their expiry, all or none")
        .run(msetex),
];

fn delex(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let key = tx.key(args.get(1));
    if args.len() == 2 {
        let exists = tx.row(key)?.is_some();
        return Ok(delete_if(tx, key, exists));
    }
    if args.len() != 4 {
        return Err(ClientError::wrong_arity("delex").into());
    }
    let Some(row) = tx.row(key)? else { return Ok(Reply::Int(0)) };
    if row.kind != Kind::String {
        return Err(ClientError::fixed("ERR Key should be of string type if conditions are specified").into());
    }
    let invalid = ClientError::fixed("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE");
    let deletes = Comparison::parse(args, 2)?.ok_or(invalid)?.holds(tx, key, Some(&row))?;
    Ok(delete_if(tx, key, deletes))
}

fn delifeq(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let key = tx.key(args.get(1));
    let deletes = match string_row(tx, key)? {
        Some(row) => string_holds(tx, key, &row, args.get(2))?,
        None => false,
    };
    Ok(delete_if(tx, key, deletes))
}

fn delete_if(tx: &mut Tx<'_>, key: KeyRef<'_>, deletes: bool) -> Reply {
    if deletes {
        tx.delete(key);
        tx.notify(Classes::GENERIC, "del", key);
    }
    Reply::Int(i64::from(deletes))
}

fn digest(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let key = tx.key(args.get(1));
    let Some(row) = string_row(tx, key)? else { return Ok(Reply::Nil) };
    Ok(Reply::bulk(digest_of(&string::read(tx, key, &row)?)))
}

/// How many keys MSETEX sets. The first is argument 2, each has its value behind it, and then the options come.
fn msetex_count(args: &Args<'_>) -> Result<usize, ClientError> {
    let count = int(args.get(1)).ok().and_then(|count| usize::try_from(count).ok());
    let count = count
        .filter(|count| (1..=i32::MAX as usize).contains(count))
        .ok_or(ClientError::fixed("ERR invalid numkeys value"))?;
    match count.checked_mul(2).is_some_and(|arguments| arguments <= args.len() - 2) {
        true => Ok(count),
        false => Err(ClientError::fixed("ERR wrong number of key-value pairs")),
    }
}

/// No keys if their number is wrong: the handler then reports it.
fn msetex_keys(args: &Args<'_>) -> Result<KeyArgs, ClientError> {
    let count = msetex_count(args).unwrap_or(0);
    Ok((0..count).map(|at| KeyArg { arg: 2 + 2 * at, table: None }).collect())
}

fn msetex(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let end = 2 + 2 * msetex_count(args)?;
    let options = SetOptions::parse(args, end)?;
    if options.get || options.vx.is_some() || options.comparison.is_some() {
        return Err(ClientError::SYNTAX.into());
    }
    let expire_ms = options.expiry.deadline_ms("msetex", tx.now_ms())?;
    if options.nx || options.xx {
        for at in (2..end).step_by(2) {
            if tx.row(tx.key(args.get(at)))?.is_some() != options.xx {
                return Ok(Reply::Int(0));
            }
        }
    }
    for at in (2..end).step_by(2) {
        tx.spend(1)?;
        let key = tx.key(args.get(at));
        let until_ms = match options.expiry {
            Expiry::Keep => tx.row(key)?.and_then(|row| row.expire_ms),
            _ => expire_ms,
        };
        set_value(tx, key, args.get(at + 1), until_ms, None, expire_ms.is_some())?;
    }
    Ok(Reply::Int(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::tests::Server;
    use xxhash_rust::xxh3::xxh3_64;

    #[test]
    fn set_compares_values_and_digests() {
        let mut server = Server::default();
        assert_eq!(server.run("SET k new IFEQ old"), Reply::Nil, "there is none");
        server.ok("SET k old IFNE new");
        assert_eq!(server.run("SET k x IFNE old"), Reply::Nil);
        server.ok("SET k new IFEQ old");
        assert_eq!(server.run("SET k x IFEQ old GET"), Reply::text("new"));
        let digest = format!("{:016x}", xxh3_64(b"new"));
        assert_eq!(server.run("DIGEST k"), Reply::bulk(digest.clone()));
        assert_eq!(server.run(&format!("SET k x IFDNE {digest}")), Reply::Nil);
        server.ok(&format!("SET k newer IFDEQ {} EX 100", digest.to_uppercase()));
        server.int("TTL k", 100);
        assert_eq!(server.run("GET k"), Reply::text("newer"));
        assert_eq!(server.run("DIGEST none"), Reply::Nil);
    }

    #[test]
    fn keys_are_deleted_if_they_have_a_value() {
        let mut server = Server::default();
        server.ok("SET k v");
        server.int("DELEX k IFEQ w", 0);
        server.int("DELEX k IFNE v", 0);
        server.int("DELIFEQ k w", 0);
        server.int("DELIFEQ k v", 1);
        server.int("DELEX k IFNE v", 0);
        server.ok("SET k v");
        server.int("DELEX k IFNE w", 1);
        server.int("SADD s m", 1);
        server.fails("DELEX s IFEQ m", "ERR Key should be of string type if conditions are specified");
        server.int("DELEX s", 1);
        server.int("DELEX s", 0);
    }

    #[test]
    fn several_keys_are_set_all_or_none() {
        let mut server = Server::default();
        server.int("MSETEX 2 a 1 b 2 XX", 0);
        server.int("MSETEX 2 a 1 b 2 NX EX 100", 1);
        server.int("MSETEX 2 c 1 b 3 NX", 0);
        server.int("EXISTS c", 0);
        server.int("MSETEX 1 a 5 KEEPTTL", 1);
        server.int("TTL a", 100);
        server.int("MSETEX 1 a 6", 1);
        server.int("TTL a", -1);
    }

    #[test]
    fn what_is_wrong_is_named() {
        let mut server = Server::default();
        server.ok("SET there v");
        for (line, error) in [
            ("SET k v NX IFEQ a", "ERR syntax error"),
            ("SET k v IFEQ a IFNE b", "ERR syntax error"),
            ("SET k v IFEQ", "ERR syntax error"),
            ("SET there v IFDEQ 12", "ERR must be exactly 16 hexadecimal characters"),
            ("DELEX k IFEQ a b", "ERR wrong number of arguments for 'delex' command"),
            ("DELEX k v", "ERR wrong number of arguments for 'delex' command"),
            ("MSETEX 0 a 1", "ERR invalid numkeys value"),
            ("MSETEX 2 a 1", "ERR wrong number of key-value pairs"),
            ("MSETEX 1 a 1 GET", "ERR syntax error"),
            ("MSETEX 1 a 1 EX 0", "ERR invalid expire time in 'msetex' command"),
        ] {
            assert_eq!(server.run(line), Reply::Error(ClientError::fixed(error)), "{line}");
        }
    }
}
