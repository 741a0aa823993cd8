//! The SLOTSRESTORE-ASYNC messages that transfer a key to a codis-server or to another haypile node. Pure.

use haypile_commands::types::dump::Value;
use std::time::Duration;

/// A command and its arguments.
pub type Message = Vec<Vec<u8>>;

const COMMAND: &[u8] = b"SLOTSRESTORE-ASYNC";

fn message(what: &str, name: &[u8], rest: impl IntoIterator<Item = Vec<u8>>) -> Message {
    [COMMAND.to_vec(), what.into(), name.to_vec()].into_iter().chain(rest).collect()
}

fn number(number: u64) -> Vec<u8> {
    number.to_string().into_bytes()
}

/// Deletes the key at the target. This is the first message for every key.
pub fn delete(name: &[u8]) -> Message {
    message("delete", name, [])
}

/// The full value as a DUMP payload. A `ttl_ms` of 0 means no expiry.
pub fn object(name: &[u8], ttl_ms: u64, payload: Vec<u8>) -> Message {
    message("object", name, [number(ttl_ms), payload])
}

/// Sets the final TTL of a value that was sent in parts.
pub fn expire(name: &[u8], ttl_ms: u64) -> Message {
    message("expire", name, [number(ttl_ms)])
}

/// How a value is sent in parts.
#[derive(Clone, Copy, Debug)]
pub struct Parts {
    /// A partial value expires after this time if the rest does not arrive.
    pub ttl: Duration,
    /// Elements of a message; a field and its value, or a member and its score, are two.
    pub bulks_max: usize,
    pub bytes_max: usize,
    /// The number of elements that are to come.
    pub total: u64,
}

/// The messages for some elements of a value.
///
/// # Errors
/// Why a codis-server cannot store the value.
pub fn elements(name: &[u8], value: Value, parts: Parts) -> Result<Vec<Message>, &'static str> {
    let (what, flat): (_, Vec<Vec<u8>>) = match value {
        Value::String(_) => unreachable!("a string is sent as a whole"),
        Value::Stream(_) => return Err("codis-server has no streams"),
        Value::Json(_) => return Err("codis-server has no JSON documents"),
        Value::Bloom(_) => return Err("codis-server has no Bloom filters"),
        Value::List(items) => ("list", items),
        Value::Set(members) => ("dict", members),
        Value::Hash(fields) => {
            if fields.iter().any(|field| field.expire_ms.is_some()) {
                return Err("in codis-server, fields of hashes do not expire");
            }
            ("hash", fields.into_iter().flat_map(|field| [field.field, field.value]).collect())
        }
        Value::SortedSet(members) => (
            "zset",
            members.into_iter().flat_map(|(member, score)| [member, score.to_le_bytes().into()]).collect(),
        ),
    };
    let head = [number(parts.ttl.as_millis() as u64), number(parts.total)];
    // Pairs stay together.
    let count = (parts.bulks_max & !1).max(2);
    let mut messages: Vec<Message> = Vec::new();
    let (mut bytes, mut elements) = (0, 0);
    for pair in flat.chunks(2) {
        if messages.is_empty() || elements + pair.len() > count || bytes >= parts.bytes_max {
            messages.push(message(what, name, head.clone()));
            (bytes, elements) = (0, 0);
        }
        bytes += pair.iter().map(Vec::len).sum::<usize>();
        elements += pair.len();
        messages.last_mut().expect("pushed above").extend_from_slice(pair);
    }
    Ok(messages)
}

/// How many elements of a collection a message has.
pub fn elements_in(message: &Message) -> u64 {
    let words = message.len().saturating_sub(5) as u64;
    match &message[1][..] {
        b"list" | b"dict" => words,
        b"hash" | b"zset" => words / 2,
        _ => 0,
    }
}

/// The messages for a full value, to be sent after `delete`.
///
/// # Errors
/// As for `elements`.
pub fn full_value(
    name: &[u8],
    value: Value,
    ttl_ms: u64,
    parts: Parts,
) -> Result<Vec<Message>, &'static str> {
    if let Value::String(text) = value {
        return Ok(vec![message("string", name, [number(ttl_ms), text])]);
    }
    let mut messages = elements(name, value, parts)?;
    messages.push(expire(name, ttl_ms));
    Ok(messages)
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_commands::types::dump::HashField;

    fn shown(messages: Vec<Message>) -> Vec<String> {
        let shown = |message: Message| {
            let words = message[1..].iter().map(|word| String::from_utf8_lossy(word).into_owned());
            words.collect::<Vec<_>>().join(" ")
        };
        messages.into_iter().map(shown).collect()
    }

    fn texts(texts: &[&str]) -> Vec<Vec<u8>> {
        texts.iter().map(|text| text.as_bytes().to_vec()).collect()
    }

    #[test]
    fn values_are_cut_into_parts_and_pairs_are_not() {
        let parts =
            |bulks_max, bytes_max| Parts { ttl: Duration::from_secs(15), bulks_max, bytes_max, total: 5 };
        let list = || Value::List(texts(&["a", "b", "c", "d", "e"]));
        let slot_move = |value, parts| shown(full_value(b"k", value, 700, parts).expect("it can be sent"));
        assert_eq!(slot_move(Value::String(b"v".into()), parts(3, 99)), ["string k 700 v"]);
        let expected = ["list k 15000 5 a b", "list k 15000 5 c d", "list k 15000 5 e", "expire k 700"];
        assert_eq!(slot_move(list(), parts(3, 99)), expected);
        assert_eq!(
            slot_move(list(), parts(200, 4)),
            ["list k 15000 5 a b c d", "list k 15000 5 e", "expire k 700"]
        );
        assert_eq!(slot_move(list(), parts(1, 99)).len(), 4);
        let field = |field: &str| HashField { field: field.into(), value: b"v".to_vec(), expire_ms: None };
        let fields = Value::Hash(["a", "b", "c"].map(field).into());
        let messages = super::full_value(b"k", fields, 0, parts(4, 99)).expect("it can be sent");
        assert_eq!(messages.iter().map(elements_in).collect::<Vec<_>>(), [2, 1, 0]);
    }
}
