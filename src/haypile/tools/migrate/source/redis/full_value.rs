//! Makes the steps that give a key in the cluster the full value that it has at its source.

use super::client::KeyValue;
use crate::tools::migrate::cluster_import::shared::DbKey;
use crate::tools::migrate::target::by_key::{Needs, Step};
use haypile_base::clock::now_ms;
use haypile_base::resp::encode;
use haypile_replication::from_redis::rdb::{self, Event, Key, Tokenizer, ValuePart};

/// The longest string of a Redis. A cluster with a lower limit replies with an error.
pub const VALUE_MAX_BYTES: u64 = 512 << 20;
pub const SKIP_OPTION: &str = "--skip-unsupported";
/// The tokenizer gets at most this much at once, because it moves the rest of its buffer after each part of a value.
const FED_BYTES: usize = 1 << 20;

/// The steps for a key of a snapshot, or for a part of one. `is_new`: the key must not exist in the cluster.
pub fn put(key: &Key<'_>, is_new: bool, mut give: impl FnMut(Step)) {
    let needs = if is_new { Needs::Absence } else { Needs::Nothing };
    if key.share == ValuePart::First {
        // The others are added to it.
        give(Step::new(key.db, needs, &[b"UNLINK", key.name]));
    }
    let ends = key.expire_ms.unwrap_or(0).to_string();
    // RESTORE keeps nothing that has ended.
    let lasts = key.expire_ms.is_none_or(|ends_ms| ends_ms > now_ms());
    if let Some(value) = key.payload.string().filter(|_| lasts) {
        let mut words: Vec<&[u8]> = vec![&b"SET"[..], key.name, &value];
        if key.expire_ms.is_some() {
            words.extend([b"PXAT", ends.as_bytes()]);
        }
        if is_new {
            words.push(b"NX");
        }
        return give(Step::new(key.db, needs, &words));
    }
    let (way, needs): (&[&[u8]], _) = match key.share {
        ValuePart::Whole if is_new => (&[b"ABSTTL"], needs),
        ValuePart::Whole => (&[b"ABSTTL", b"REPLACE"], needs),
        ValuePart::First | ValuePart::More => (&[b"ABSTTL", b"APPEND"], Needs::Nothing),
    };
    let mut command = Vec::with_capacity(key.payload.len() + key.name.len() + 100);
    encode::array_header(4 + way.len(), &mut command);
    [b"RESTORE", key.name, ends.as_bytes()].iter().for_each(|word| encode::bulk(word, &mut command));
    encode::bulk_header(key.payload.len(), &mut command);
    key.payload.pieces().iter().for_each(|piece| command.extend_from_slice(piece));
    command.extend_from_slice(b"\r\n");
    way.iter().for_each(|word| encode::bulk(word, &mut command));
    give(Step { name: DbKey { db: key.db, key: key.name.to_vec() }, needs, command });
}

/// The steps for a key whose value was fetched. `skips`: metadata of modules is skipped.
pub fn replace(name: &DbKey, held: &KeyValue, skips: bool, mut give: impl FnMut(Step)) -> Result<(), String> {
    let Some(payload) = &held.payload else {
        give(Step::new(name.db, Needs::Nothing, &[b"DEL", &name.key]));
        return Ok(());
    };
    let file = rdb::file_of(&name.key, payload, held.expire_ms);
    let file = file.ok_or_else(|| format!("key {name}: DUMP answers no value"))?;
    let mut tokenizer = Tokenizer::new(VALUE_MAX_BYTES);
    if skips {
        tokenizer = tokenizer.without_modules();
    }
    for piece in file.chunks(FED_BYTES) {
        tokenizer.feed(piece);
        while let Some(event) = tokenizer.advance().map_err(|error| error.with_option(SKIP_OPTION))? {
            if event == Event::Key {
                put(&Key { db: name.db, ..tokenizer.key() }, false, &mut give);
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_commands::types::dump::{self, Value};

    fn steps(value: &Value, expire_ms: Option<u64>) -> Vec<Step> {
        let (name, mut steps) = (DbKey { db: 3, key: b"key".to_vec() }, Vec::new());
        let held = KeyValue { payload: Some(dump::encode(value)), expire_ms };
        replace(&name, &held, false, |step| steps.push(step)).expect("the payload is right");
        assert!(steps.iter().all(|step| step.name == name && step.needs == Needs::Nothing));
        steps
    }

    #[test]
    fn a_value_comes_whole_or_in_parts() {
        let string = Value::String(b"value".to_vec());
        assert_eq!(steps(&string, None), [Step::new(3, Needs::Nothing, &[b"SET", b"key", b"value"])]);
        let later = now_ms() + 100_000;
        let set = [&b"SET"[..], b"key", b"value", b"PXAT", later.to_string().as_bytes()].map(<[u8]>::to_vec);
        let set: Vec<&[u8]> = set.iter().map(Vec::as_slice).collect();
        assert_eq!(steps(&string, Some(later)), [Step::new(3, Needs::Nothing, &set)]);
        let list =
            |count: usize| Value::List((0..count).map(|at| format!("{at:01000}").into_bytes()).collect());
        assert_eq!(steps(&list(3), None).len(), 1);
        let parts = steps(&list(6_000), None);
        assert!(parts.len() > 50, "{} parts", parts.len());
        assert_eq!(parts[0], Step::new(3, Needs::Nothing, &[b"UNLINK", b"key"]));
        assert!(parts[1..].iter().all(|step| step.command.ends_with(b"$6\r\nAPPEND\r\n")));
        let (name, mut steps) = (DbKey { db: 0, key: b"gone".to_vec() }, Vec::new());
        replace(&name, &KeyValue::default(), false, |step| steps.push(step)).expect("it is simple");
        assert_eq!(steps, [Step::new(0, Needs::Nothing, &[b"DEL", b"gone"])]);
        let damaged = KeyValue { payload: Some(b"short".to_vec()), expire_ms: None };
        assert!(replace(&name, &damaged, false, |_| {}).is_err());
    }
}
