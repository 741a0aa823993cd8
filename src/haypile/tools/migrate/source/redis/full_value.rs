//! Makes the steps that give a key in the cluster the full value that it has at its source.

use super::client::KeyValue;
use crate::tools::migrate::source::{SKIP_OPTION, VALUE_MAX_BYTES};
use crate::tools::migrate::target::by_key::{DbKey, Needs, Step};
use haypile_replication::from_redis::rdb::{self, Event, Key, Tokenizer, ValuePart};
use haypile_replication::from_redis::restore::{self, IfExists, KeyCommand};

/// The tokenizer gets at most this much at once, because it moves the rest of its buffer after each part of a value.
const FED_BYTES: usize = 1 << 20;

/// The steps for a key of a snapshot, or for a part of one. `is_new`: the key must not exist in the cluster.
pub fn put(key: &Key<'_>, is_new: bool, mut give: impl FnMut(Step)) {
    let if_exists = if is_new { IfExists::Refuse } else { IfExists::Replace };
    for command in restore::commands(key, false) {
        let appends = command == KeyCommand::Restore && key.share != ValuePart::Whole;
        let needs = if is_new && !appends { Needs::Absence } else { Needs::Nothing };
        let name = DbKey { db: key.db, key: key.name.to_vec() };
        let mut step = Step { name, needs, command: Vec::new() };
        command.encode(key, if_exists, &mut step.command);
        give(step);
    }
}

/// The steps for a key whose value was fetched. `skips`: metadata of modules is skipped.
pub fn replace(
    name: &DbKey,
    value: &KeyValue,
    skips: bool,
    mut give: impl FnMut(Step),
) -> Result<(), String> {
    let Some(payload) = &value.payload else {
        give(Step::new(name.db, Needs::Nothing, &[b"DEL", &name.key]));
        return Ok(());
    };
    let file = rdb::file_of(&name.key, payload, value.expire_ms);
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
    use haypile_base::clock::now_ms;
    use haypile_commands::types::dump::{self, Value};

    fn steps(value: &Value, expire_ms: Option<u64>) -> Vec<Step> {
        let (name, mut steps) = (DbKey { db: 3, key: b"key".to_vec() }, Vec::new());
        let value = KeyValue { payload: Some(dump::encode(value)), expire_ms };
        replace(&name, &value, false, |step| steps.push(step)).expect("the payload is right");
        assert!(steps.iter().all(|step| step.name == name && step.needs == Needs::Nothing));
        steps
    }

    #[test]
    fn a_value_comes_at_once_or_in_parts() {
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

    /// For each step of a key that must be new: its precondition, its command's name and its last word.
    fn steps_of_new(value: &Value, expire_ms: Option<u64>) -> Vec<(Needs, String)> {
        let (mut tokenizer, mut steps) = (Tokenizer::new(VALUE_MAX_BYTES), Vec::new());
        tokenizer.feed(&rdb::file_of(b"key", &dump::encode(value), expire_ms).expect("it is a value"));
        while let Some(event) = tokenizer.advance().expect("the file is right") {
            if event == Event::Key {
                put(&tokenizer.key(), true, |step| {
                    let text = String::from_utf8_lossy(&step.command);
                    let lines: Vec<&str> = text.lines().collect();
                    steps.push((step.needs, format!("{} {}", lines[2], lines[lines.len() - 1])));
                });
            }
        }
        steps
    }

    #[test]
    fn the_first_step_of_a_new_key_notices_an_existing_one() {
        let absent = |words: &str| (Needs::Absence, words.to_owned());
        let string = Value::String(b"value".to_vec());
        assert_eq!(steps_of_new(&string, None), [absent("SET NX")]);
        assert_eq!(steps_of_new(&string, Some(5)), [absent("RESTORE ABSTTL")], "it has expired");
        let list = |count: usize| Value::List(vec![vec![b'x'; 1000]; count]);
        assert_eq!(steps_of_new(&list(3), None), [absent("RESTORE ABSTTL")]);
        let mut parts = steps_of_new(&list(6_000), None);
        parts.dedup();
        assert_eq!(parts, [absent("UNLINK key"), (Needs::Nothing, "RESTORE APPEND".to_owned())]);
    }
}
