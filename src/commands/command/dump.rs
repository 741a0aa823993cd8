//! DUMP and RESTORE: values in Redis's serialisation format.

use super::options::int;
use super::{KeyCommand, Spec, flag};
use crate::types::any;
use crate::types::dump::{self, Refused, Value};
use crate::types::set::Set;
use bytes::Bytes;
use haypile_base::error::{ClientError, Stop};
use haypile_base::keyevent::Classes;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_storage::store::NAME_MAX_BYTES;
use haypile_storage::store::row::Row;
use haypile_storage::store::tx::{KeyRef, Tx};

const ONE_KEY: Spec =
    Spec { since: "2.6.0", complexity: "O(N) in the length of the value", ..super::ONE_KEY };

pub const COMMANDS: &[KeyCommand] = &[
    Spec::of(ONE_KEY, "dump", 2, flag::READONLY).summary("A value in serialised form").run(dump),
    Spec::of(ONE_KEY, "restore", -4, flag::WRITE | flag::DENYOOM | flag::DANGEROUS)
        .summary("Makes a key from a value in serialised form")
        .run(restore),
];

fn dump(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let key = tx.key(args.get(1));
    let Some(row) = tx.row(key)? else { return Ok(Reply::Nil) };
    Ok(match any::export(tx, key, &row)? {
        // All have expired.
        Value::Hash(fields) if fields.is_empty() => Reply::Nil,
        value => Reply::bulk(dump::encode(&value)),
    })
}

struct Options {
    replace: bool,
    /// Add the elements to the collection that is there.
    append: bool,
    absolute: bool,
}

/// IDLETIME and FREQ are checked as in Redis but have no effect. APPEND is haypile's own: with it the copy of a
/// Redis brings large collections in parts.
fn options(args: &Args<'_>) -> Result<Options, ClientError> {
    let mut options = Options { replace: false, append: false, absolute: false };
    let (mut idle, mut freq, mut at) = (false, false, 4);
    while at < args.len() {
        let more = at + 1 < args.len();
        if args.is(at, "replace") {
            options.replace = true;
        } else if args.is(at, "append") {
            options.append = true;
        } else if args.is(at, "absttl") {
            options.absolute = true;
        } else if args.is(at, "idletime") && more && !freq {
            at += 1;
            idle = true;
            if int(args.get(at))? < 0 {
                return Err(ClientError::fixed("ERR Invalid IDLETIME value, must be >= 0"));
            }
        } else if args.is(at, "freq") && more && !idle {
            at += 1;
            freq = true;
            if !(0..=255).contains(&int(args.get(at))?) {
                return Err(ClientError::fixed("ERR Invalid FREQ value, must be >= 0 and <= 255"));
            }
        } else {
            return Err(ClientError::SYNTAX);
        }
        at += 1;
    }
    if options.replace && options.append {
        return Err(ClientError::SYNTAX);
    }
    Ok(options)
}

fn restore(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let options = options(args)?;
    let key = tx.key(args.get(1));
    let existed = tx.row(key)?.is_some();
    if existed && !options.replace && !options.append {
        return Err(ClientError::fixed("BUSYKEY Target key name already exists.").into());
    }
    let ttl_ms = u64::try_from(int(args.get(2))?)
        .map_err(|_| ClientError::fixed("ERR Invalid TTL value, must be >= 0"))?;
    spend_for_decoding(tx, args.get(3))?;
    let decode = if options.append { dump::decode_part } else { dump::decode };
    let value = decode(args.get(3), tx.scope.value_max_bytes).map_err(|refused| match refused {
        Refused::Footer => ClientError::fixed("ERR DUMP payload version or checksum are wrong"),
        Refused::Content => match dump::foreign::type_of(args.get(3)) {
            Some(kind) => {
                ClientError::new(format!("ERR Bad data format: haypile does not support type {kind}"))
            }
            None => ClientError::BAD_PAYLOAD,
        },
        Refused::TooLong => crate::types::string::too_long(tx.scope.value_max_bytes),
    })?;
    let from_ms = if options.absolute { 0 } else { tx.now_ms() };
    let expire_ms = (ttl_ms > 0).then(|| ttl_ms.saturating_add(from_ms));
    match &value {
        // Redis makes an intset of other sets of integers, but takes a listpack as it is.
        Value::Set(members) if !options.append && args.get(3).first() == Some(&dump::kind::SET_LISTPACK) => {
            let members = members.iter().map(|member| Bytes::copy_from_slice(member));
            put_with(tx, key, &value, expire_ms, false, |tx| Set::replace(tx, key, members, true).map(drop))?;
        }
        _ => put(tx, key, &value, expire_ms, options.append)?,
    }
    Ok(Reply::Ok)
}

/// A document has to be parsed, at a step for eight bytes, and LZF makes up to 88 of them from one.
fn spend_for_decoding(tx: &mut Tx<'_>, payload: &[u8]) -> Result<(), Stop> {
    const STEPS_PER_BYTE: u32 = 11;
    let bytes = if payload.first() == Some(&dump::kind::MODULE_2) { payload.len() } else { 0 };
    tx.spend(u32::try_from(bytes).unwrap_or(u32::MAX).saturating_mul(STEPS_PER_BYTE))
}

/// The value in a payload. `error` words a refusal.
pub fn decoded(tx: &mut Tx<'_>, payload: &[u8], error: fn(Refused) -> ClientError) -> Result<Value, Stop> {
    spend_for_decoding(tx, payload)?;
    Ok(dump::decode(payload, tx.scope.value_max_bytes).map_err(error)?)
}

/// Gives a key a value, instead of what it holds or, with `append`, in addition to it. Without an expiry time, what is
/// there keeps its own.
pub fn put(
    tx: &mut Tx<'_>,
    key: KeyRef<'_>,
    value: &Value,
    expire_ms: Option<u64>,
    append: bool,
) -> Result<(), Stop> {
    let store = if append { any::extend } else { any::import };
    put_with(tx, key, value, expire_ms, append, |tx| store(tx, key, value))
}

/// As `put`, with the function that writes the value.
fn put_with(
    tx: &mut Tx<'_>,
    key: KeyRef<'_>,
    value: &Value,
    expire_ms: Option<u64>,
    append: bool,
    store: impl FnOnce(&mut Tx<'_>) -> Result<(), Stop>,
) -> Result<(), Stop> {
    let existed = tx.row(key)?.is_some();
    // An expiry time beyond the signed range counts as past, as in Redis.
    if expire_ms.is_some_and(|expire_ms| tx.is_expired(expire_ms) || i64::try_from(expire_ms).is_err()) {
        if existed {
            tx.delete(key);
            tx.notify(Classes::GENERIC, "del", key);
        }
        return Ok(());
    }
    if any::longest_name(value) > NAME_MAX_BYTES {
        return Err(ClientError::NAME_TOO_LONG.into());
    }
    store(tx)?;
    if expire_ms.is_some()
        && let Some(row) = tx.row(key)?
    {
        tx.put(key, Row { expire_ms, ..row }, Some(true));
    }
    if existed && !append {
        tx.notify(Classes::NEW, "new", key);
    }
    tx.notify(Classes::GENERIC, "restore", key);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::tests::Server;
    use haypile_base::resp::testing::Words;

    fn append(server: &mut Server, from: &str, to: &str) -> Reply {
        let Reply::Bulk(payload) = server.run(&format!("DUMP {from}")) else { panic!("{from} is there") };
        server.run_words(&Words::of(&[b"RESTORE", to.as_bytes(), b"0", &payload, b"APPEND"]))
    }

    #[test]
    fn a_payload_may_be_added_to_a_collection_of_its_type() {
        let mut server = Server::default();
        for line in [
            "RPUSH list a b",
            "SADD set a b",
            "ZADD zset 1 a 2 b",
            "HSET hash a 1 b 2",
            "XADD stream 1-1 a 1",
            "SET string a",
        ] {
            server.run(line);
        }
        for (key, other, count, expected) in [
            ("list", "RPUSH to c", "LLEN to", 3),
            ("set", "SADD to b c", "SCARD to", 3),
            ("zset", "ZADD to 9 b 3 c", "ZCARD to", 3),
            ("hash", "HSET to b 9 c 3", "HLEN to", 3),
        ] {
            server.run("DEL to");
            server.run(other);
            assert_eq!(append(&mut server, key, "to"), Reply::Ok);
            server.int(count, expected);
            assert_eq!(append(&mut server, "string", "to"), Reply::Error(ClientError::WRONG_TYPE));
            assert_eq!(append(&mut server, "stream", "to"), Reply::Error(ClientError::WRONG_TYPE));
        }
        assert_eq!(server.run("HGET to b"), Reply::bulk("2"));
        // Entries must be newer than those that are there.
        assert_eq!(append(&mut server, "stream", "new"), Reply::Ok);
        assert_eq!(append(&mut server, "stream", "new"), Reply::Error(ClientError::BAD_PAYLOAD));
        server.int("XLEN new", 1);
    }
}
