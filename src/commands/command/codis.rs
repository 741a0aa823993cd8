//! SLOTSRESTORE and SLOTSRESTORE-ASYNC: how a codis-server, or another node, hands over keys one by one.
//!
//! Syntax, replies and error texts are those of codis-server 3.2.

use super::dump::{decoded, put};
use super::options::int;
use super::{KeyCommand, Keys, Spec, flag, key_after_subcommand};
use crate::types::any;
use crate::types::dump::{HashField, Refused, Value};
use haypile_base::error::{ClientError, Stop};
use haypile_base::keyevent::Classes;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_storage::store::row::{Kind, Row};
use haypile_storage::store::tx::{KeyRef, Tx};

const WRITES: u32 = flag::WRITE | flag::DENYOOM | flag::DANGEROUS;

pub const COMMANDS: &[KeyCommand] = &[
    Spec::of(super::ONE_KEY, "slotsrestore", -4, WRITES)
        .keys(Keys::Span { first: 1, last: -3, step: 3 })
        .since("0.2.0")
        .complexity("O(N) in the length of the values")
        .summary("Makes keys from values in serialised form, all or none")
        .run(restore),
    Spec::of(super::ONE_KEY, "slotsrestore-async", -2, WRITES)
        .keys(Keys::Find(key_after_subcommand))
        .since("0.2.0")
        .complexity("O(N) in the number of elements")
        .summary("Takes a key, or a part of one, from a node that moves its slot here")
        .run(restore_async),
];

fn restore(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    if !(args.len() - 1).is_multiple_of(3) {
        return Err(ClientError::wrong_arity("slotsrestore").into());
    }
    for at in (1..args.len()).step_by(3) {
        let ttl_ms = u64::try_from(int(args.get(at + 1))?)
            .map_err(|_| ClientError::fixed("ERR invalid ttl value, must be >= 0"))?;
        let value = decoded(tx, args.get(at + 2), |refused| match refused {
            Refused::Footer => ClientError::fixed("ERR dump payload version or checksum are wrong"),
            Refused::Content => ClientError::fixed("ERR bad data format"),
            Refused::TooLong => ClientError::STRING_TOO_LONG,
        })?;
        let (key, expire_ms) = (tx.key(args.get(at)), expire_ms(tx, ttl_ms));
        put(tx, key, &value, expire_ms, false)?;
    }
    Ok(Reply::Ok)
}

/// When something expires that has so many milliseconds left; 0: never.
fn expire_ms(tx: &Tx<'_>, ttl_ms: u64) -> Option<u64> {
    (ttl_ms > 0).then(|| ttl_ms.saturating_add(tx.now_ms()))
}

/// The reply that the sender waits for. Errors are part of it.
pub fn acknowledgement(code: &str, text: String) -> Reply {
    let words = ["SLOTSRESTORE-ASYNC-ACK", code];
    Reply::Array(words.map(Reply::text).into_iter().chain([Reply::bulk(text)]).collect())
}

fn restore_async(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    match tx.attempt(|tx| take(tx, args)) {
        Ok(text) => Ok(acknowledgement("0", text)),
        Err(Stop::Client(why)) => {
            let text = why.0.strip_prefix("ERR ").unwrap_or(&why.0);
            Ok(acknowledgement("-1", text.to_owned()))
        }
        Err(stop) => Err(stop),
    }
}

fn text(arg: &[u8]) -> String {
    String::from_utf8_lossy(arg).into_owned()
}

fn wrong(text: String) -> ClientError {
    ClientError::new(format!("ERR {text}"))
}

/// Carries out one message, and returns the text of its acknowledgement.
fn take(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<String, Stop> {
    let what = text(args.get(1));
    let few = || wrong(format!("wrong number of arguments (argc={},cmd={what})", args.len()));
    if args.len() < 3 {
        return Err(few().into());
    }
    let name = args.get(2);
    let key = tx.key(name);
    let missing = || wrong(format!("the specified key doesn't exist ({})", text(name)));
    if args.is(1, "delete") {
        return if args.len() == 3 { delete(tx, key) } else { Err(few().into()) };
    }
    if args.len() < 4 {
        return Err(few().into());
    }
    let ttl_ms = int(args.get(3)).ok().and_then(|ttl| u64::try_from(ttl).ok());
    let ttl_ms = ttl_ms.ok_or_else(|| wrong(format!("invalid TTL value (TTL={})", text(args.get(3)))))?;
    let expire_ms = expire_ms(tx, ttl_ms);
    if args.is(1, "expire") {
        if args.len() != 4 {
            return Err(few().into());
        }
        let row = tx.row(key)?.ok_or_else(missing)?;
        tx.put(key, Row { expire_ms, ..row }, Some(true));
        return Ok("1".into());
    }
    let is_string = args.is(1, "string");
    if is_string || args.is(1, "object") {
        if args.len() != 5 {
            return Err(few().into());
        }
        if tx.row(key)?.is_some() {
            return Err(wrong(format!("the specified key already exists ({})", text(name))).into());
        }
        let value = if is_string { Value::String(args.get(4).to_vec()) } else { payload(tx, args.get(4))? };
        put(tx, key, &value, expire_ms, false)?;
        return Ok("1".into());
    }
    if args.len() < 5 {
        return Err(few().into());
    }
    // The number of elements that are to come. It only has to be one.
    if int(args.get(4)).ok().is_none_or(|hint| hint < 0) {
        return Err(wrong(format!("invalid Hint value (Hint={})", text(args.get(4)))).into());
    }
    let elements: Vec<&[u8]> = args.iter(5).collect();
    let value = part(&what, &elements)?;
    let value = value.ok_or_else(|| match what.to_ascii_lowercase().as_str() {
        "hash" | "zset" => few(),
        _ => wrong(format!("unknown command (argc={},cmd={what})", args.len())),
    })?;
    let row = tx.row(key)?;
    if let Some(row) = &row {
        has_kind(row, &value)?;
    }
    if elements.is_empty() && row.is_none() {
        return Err(missing().into());
    }
    put(tx, key, &value, expire_ms, true)?;
    if expire_ms.is_none()
        && let Some(row) = tx.row(key)?.filter(|row| row.expire_ms.is_some())
    {
        tx.put(key, Row { expire_ms, ..row }, Some(true));
    }
    Ok(any::len(tx, key)?.to_string())
}

fn delete(tx: &mut Tx<'_>, key: KeyRef<'_>) -> Result<String, Stop> {
    let existed = tx.row(key)?.is_some();
    if existed {
        tx.delete(key);
        tx.notify(Classes::GENERIC, "del", key);
    }
    Ok(u8::from(existed).to_string())
}

fn payload(tx: &mut Tx<'_>, bytes: &[u8]) -> Result<Value, Stop> {
    decoded(tx, bytes, |refused| match refused {
        Refused::Footer => ClientError::fixed("ERR invalid payload checksum"),
        Refused::Content => ClientError::fixed("ERR invalid payload body"),
        Refused::TooLong => ClientError::STRING_TOO_LONG,
    })
}

/// Elements of a collection. None: there is no such type, or a pair is incomplete.
fn part(what: &str, elements: &[&[u8]]) -> Result<Option<Value>, ClientError> {
    let owned = |element: &&[u8]| element.to_vec();
    let (pairs, rest) = elements.as_chunks::<2>();
    Ok(Some(match what.to_ascii_lowercase().as_str() {
        "list" => Value::List(elements.iter().map(owned).collect()),
        "dict" => Value::Set(elements.iter().map(owned).collect()),
        "hash" if rest.is_empty() => {
            let field = |[field, value]: &[&[u8]; 2]| HashField {
                field: field.to_vec(),
                value: value.to_vec(),
                expire_ms: None,
            };
            Value::Hash(pairs.iter().map(field).collect())
        }
        "zset" if rest.is_empty() => {
            let score = |(at, [member, score]): (usize, &[&[u8]; 2])| {
                let bits = <[u8; 8]>::try_from(*score).ok().map(f64::from_le_bytes);
                let score = bits.filter(|score| !score.is_nan());
                let wrong = || wrong(format!("invalid zset score ([{at}]), bad raw bits"));
                Ok((member.to_vec(), score.ok_or_else(wrong)?))
            };
            Value::SortedSet(pairs.iter().enumerate().map(score).collect::<Result<_, ClientError>>()?)
        }
        _ => return Ok(None),
    }))
}

/// Codis names types and encodings by Redis's numbers.
fn has_kind(row: &Row, value: &Value) -> Result<(), ClientError> {
    let (kind, expected) = match value {
        Value::List(_) => (Kind::List, "1/9"),
        Value::Set(_) => (Kind::Set, "2/2"),
        Value::SortedSet(_) => (Kind::SortedSet, "3/7"),
        Value::Hash(_) => (Kind::Hash, "4/2"),
        Value::String(_) | Value::Stream(_) | Value::Json(_) | Value::Bloom(_) => {
            unreachable!("they come as a whole")
        }
    };
    if row.kind == kind {
        return Ok(());
    }
    let number = match row.kind {
        Kind::String => 0,
        Kind::List => 1,
        Kind::Set => 2,
        Kind::SortedSet => 3,
        Kind::Hash => 4,
        Kind::Json | Kind::Bloom => 5,
        Kind::Stream => 6,
    };
    let encoding = match any::encoding(row) {
        "int" => 1,
        "hashtable" => 2,
        _ if row.kind == Kind::List => 9,
        "listpack" if row.kind == Kind::Set => 2,
        "listpack" | "listpackex" => 5,
        "intset" => 6,
        "skiplist" => 7,
        "embstr" => 8,
        "stream" => 10,
        _ => 0,
    };
    Err(wrong(format!("wrong type (expect={expected},got={number}/{encoding})")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::tests::Server;
    use crate::types::dump;
    use haypile_base::resp::testing::Words;

    fn told(server: &mut Server, words: &[&[u8]]) -> String {
        let words: Vec<&[u8]> =
            [&b"SLOTSRESTORE-ASYNC"[..]].into_iter().chain(words.iter().copied()).collect();
        let Reply::Array(parts) = server.run_words(&Words::of(&words)) else { panic!("an acknowledgement") };
        let text = |part: &Reply| match part {
            Reply::Bulk(text) => String::from_utf8_lossy(text).into_owned(),
            other => panic!("{other:?}"),
        };
        assert_eq!(text(&parts[0]), "SLOTSRESTORE-ASYNC-ACK");
        format!("{} {}", text(&parts[1]), text(&parts[2]))
    }

    #[test]
    fn messages_are_answered_as_by_codis_server() {
        let mut server = Server::default();
        server.run("SET taken 1");
        server.run("RPUSH list a");
        let one = 1.5f64.to_le_bytes();
        let nan = f64::NAN.to_le_bytes();
        let payload = dump::encode(&Value::Set(vec![b"m".to_vec()]));
        let lines: &[(&[&[u8]], &str)] = &[
            (&[b"delete", b"taken"], "0 1"),
            (&[b"DELETE", b"taken"], "0 0"),
            (&[b"delete", b"taken", b"1"], "-1 wrong number of arguments (argc=4,cmd=delete)"),
            (&[b"delete"], "-1 wrong number of arguments (argc=2,cmd=delete)"),
            (&[b"string", b"s", b"0", b"v"], "0 1"),
            (&[b"string", b"s", b"0", b"w"], "-1 the specified key already exists (s)"),
            (&[b"string", b"t", b"-1", b"w"], "-1 invalid TTL value (TTL=-1)"),
            (&[b"object", b"o", b"0", b"junk"], "-1 invalid payload checksum"),
            (&[b"object", b"o", b"0", &payload], "0 1"),
            (&[b"expire", b"o", b"5000"], "0 1"),
            (&[b"expire", b"none", b"5000"], "-1 the specified key doesn't exist (none)"),
            (&[b"list", b"l", b"15000", b"3", b"a", b"b"], "0 2"),
            (&[b"list", b"l", b"15000", b"3", b"c"], "0 3"),
            (&[b"list", b"l", b"15000", b"-1", b"c"], "-1 invalid Hint value (Hint=-1)"),
            (&[b"list", b"none", b"15000", b"3"], "-1 the specified key doesn't exist (none)"),
            (
                &[b"hash", b"h", b"0", b"1", b"f", b"v", b"g"],
                "-1 wrong number of arguments (argc=8,cmd=hash)",
            ),
            (&[b"hash", b"h", b"0", b"1", b"f", b"v"], "0 1"),
            (&[b"hash", b"list", b"0", b"1", b"f", b"v"], "-1 wrong type (expect=4/2,got=1/9)"),
            (&[b"dict", b"d", b"0", b"2", b"m", b"m"], "0 1"),
            (&[b"zset", b"z", b"0", b"1", b"m", &one], "0 1"),
            (&[b"zset", b"z", b"0", b"1", b"m", b"1.5"], "-1 invalid zset score ([0]), bad raw bits"),
            (&[b"zset", b"z", b"0", b"1", b"m", &nan], "-1 invalid zset score ([0]), bad raw bits"),
            (&[b"bogus", b"z", b"0", b"1", b"m", b"1.5"], "-1 unknown command (argc=7,cmd=bogus)"),
        ];
        for (words, expected) in lines {
            assert_eq!(told(&mut server, words), *expected, "{words:?}");
        }
        assert_eq!(server.run("ZSCORE z m"), Reply::Double(1.5));
        server.int("LLEN l", 3);
        server.int("PTTL o", 5000);
        server.int("PTTL h", -1);
    }

    #[test]
    fn several_keys_are_restored_or_none() {
        let mut server = Server::default();
        server.run("RPUSH a old");
        let payload = |text: &str| dump::encode(&Value::String(text.as_bytes().to_vec()));
        let (one, two) = (payload("1"), payload("2"));
        let all: [&[u8]; 7] = [b"SLOTSRESTORE", b"a", b"0", &one, b"b", b"700", &two];
        let error = |text: &str| Reply::Error(ClientError::new(text));
        for (at, wrong, why) in [
            (5, &b"-1"[..], "ERR invalid ttl value, must be >= 0"),
            (5, b"x", "ERR value is not an integer or out of range"),
            (6, b"junk", "ERR dump payload version or checksum are wrong"),
        ] {
            let mut words = all;
            words[at] = wrong;
            assert_eq!(server.run_words(&Words::of(&words)), error(why));
            server.int("LLEN a", 1);
        }
        let few = error("ERR wrong number of arguments for 'slotsrestore' command");
        assert_eq!(server.run_words(&Words::of(&all[..6])), few);
        assert_eq!(server.run_words(&Words::of(&all)), Reply::Ok);
        assert_eq!(server.run("GET a"), Reply::text("1"));
        server.int("PTTL b", 700);
    }
}
