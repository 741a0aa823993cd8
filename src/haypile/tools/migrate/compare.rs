//! Decides whether a key has the same value at the source and in the cluster, which may serialise it differently.

use crate::tools::migrate::source::redis::client::KeyValue;
use haypile_commands::types::dump::{self, HashField, Stream, Value};

/// A Redis before 7.0 replicates expiry times as seconds from now, and clocks may differ.
pub const EXPIRY_MAY_DIFFER_MS: u64 = 2_000;

/// Whether both values are the same at `now_ms`. A key or field that expires at about that time may be gone on one side
/// only.
pub fn is_same(one: &KeyValue, other: &KeyValue, now_ms: u64) -> bool {
    let ends = |held: &KeyValue| held.expire_ms.is_some_and(|ms| ms <= now_ms + EXPIRY_MAY_DIFFER_MS);
    let expiry_fits = match (one.expire_ms, other.expire_ms) {
        (Some(one), Some(other)) => one.abs_diff(other) <= EXPIRY_MAY_DIFFER_MS,
        (one, other) => one == other,
    };
    match (&one.payload, &other.payload) {
        (None, None) => true,
        (Some(payload), None) => {
            ends(one) || is_alike(comparable(payload), Some(Value::Hash(Vec::new())), now_ms)
        }
        (None, Some(_)) => is_same(other, one, now_ms),
        (Some(a), Some(b)) => expiry_fits && (a == b || is_alike(comparable(a), comparable(b), now_ms)),
    }
}

pub fn is_stream(value: &KeyValue) -> bool {
    value.payload.as_deref().is_some_and(|payload| matches!(comparable(payload), Some(Value::Stream(_))))
}

fn is_alike(one: Option<Value>, other: Option<Value>, now_ms: u64) -> bool {
    let (Some(Value::Hash(one)), Some(Value::Hash(other))) = (&one, &other) else {
        return one.is_some() && one == other;
    };
    let is_in = |fields: &[HashField], field: &HashField| match fields
        .binary_search_by(|of| of.field.cmp(&field.field))
    {
        Ok(at) => fields[at] == *field,
        Err(_) => field.expire_ms.is_some_and(|ms| ms <= now_ms + EXPIRY_MAY_DIFFER_MS),
    };
    one.iter().all(|field| is_in(other, field)) && other.iter().all(|field| is_in(one, field))
}

/// The value in a canonical order. None if it cannot be decoded.
fn comparable(payload: &[u8]) -> Option<Value> {
    let mut value = dump::decode(payload, u64::MAX).ok()?;
    match &mut value {
        Value::String(_) | Value::List(_) | Value::Json(_) | Value::Bloom(_) => {}
        Value::Set(members) => members.sort_unstable(),
        Value::SortedSet(members) => members.sort_by(|(a, _), (b, _)| a.cmp(b)),
        Value::Hash(fields) => fields.sort_by(|a, b| a.field.cmp(&b.field)),
        Value::Stream(stream) => leave_what_counts(stream),
    }
    Some(value)
}

/// Clears what replicated commands do not carry: some counters of a stream, and the times at which its consumers were
/// active.
fn leave_what_counts(stream: &mut Stream) {
    (stream.first_id, stream.max_deleted_id, stream.entries_added) = Default::default();
    // Idempotent ids expire, at different moments on both sides.
    let idempotency = &mut stream.idempotency;
    (idempotency.producers, idempotency.head.added, idempotency.head.duplicates) = Default::default();
    for group in &mut stream.groups {
        group.entries_read = None;
        // Pending entries refer to consumers by index, which sorting changes.
        let mut order: Vec<usize> = (0..group.consumers.len()).collect();
        order.sort_by(|a, b| group.consumers[*a].name.cmp(&group.consumers[*b].name));
        for pending in &mut group.pending {
            pending.consumer = order.iter().position(|at| *at == pending.consumer).unwrap_or(usize::MAX);
            pending.delivered_ms = 0;
        }
        group.consumers.sort_by(|a, b| a.name.cmp(&b.name));
        for consumer in &mut group.consumers {
            (consumer.seen_ms, consumer.active_ms) = (0, None);
        }
    }
    stream.groups.sort_by(|a, b| a.name.cmp(&b.name));
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_commands::types::dump::{Consumer, Group};

    fn held(value: &Value, expire_ms: Option<u64>) -> KeyValue {
        KeyValue { payload: Some(dump::encode(value)), expire_ms }
    }

    fn set(members: &[&str]) -> Value {
        Value::Set(members.iter().map(|member| member.as_bytes().to_vec()).collect())
    }

    #[test]
    fn order_counts_only_where_it_means_something() {
        let same = |a: &Value, b: &Value| is_same(&held(a, None), &held(b, None), 0);
        assert!(same(&set(&["a", "b"]), &set(&["b", "a"])));
        assert!(!same(&set(&["a", "b"]), &set(&["a"])));
        let list = |items: [&str; 2]| Value::List(items.map(|item| item.as_bytes().to_vec()).into());
        assert!(!same(&list(["a", "b"]), &list(["b", "a"])));
        let field = |name: &str| HashField { field: name.into(), value: b"1".to_vec(), expire_ms: None };
        assert!(same(&Value::Hash(vec![field("a"), field("b")]), &Value::Hash(vec![field("b"), field("a")])));
        let consumer = |name: &str, seen_ms| Consumer { name: name.into(), seen_ms, active_ms: None };
        let stream = |consumers: Vec<Consumer>| {
            let group = Group { name: b"g".to_vec(), consumers, ..Group::default() };
            Value::Stream(Stream { groups: vec![group], ..Stream::default() })
        };
        let [a, b] = [consumer("a", 1), consumer("b", 2)];
        assert!(same(&stream(vec![a.clone(), b]), &stream(vec![consumer("b", 7), a])));
    }

    #[test]
    fn expiry_counts_unless_it_is_now() {
        let (value, now) = (set(&["a"]), 100_000);
        let with = |expire_ms| held(&value, expire_ms);
        assert!(is_same(&with(Some(200_000)), &with(Some(200_900)), now));
        assert!(!is_same(&with(Some(200_000)), &with(Some(300_000)), now));
        assert!(!is_same(&with(Some(200_000)), &with(None), now));
        assert!(is_same(&with(Some(100_500)), &KeyValue::default(), now));
        assert!(!is_same(&with(Some(200_000)), &KeyValue::default(), now));
        assert!(!is_same(&KeyValue::default(), &with(None), now));
        let hash = |expire_ms| {
            held(
                &Value::Hash(vec![HashField { field: b"f".to_vec(), value: b"v".to_vec(), expire_ms }]),
                None,
            )
        };
        assert!(is_same(&hash(Some(100_500)), &KeyValue::default(), now));
        assert!(!is_same(&hash(Some(200_000)), &KeyValue::default(), now));
        assert!(!is_same(&hash(Some(100_500)), &hash(None), now));
    }
}
