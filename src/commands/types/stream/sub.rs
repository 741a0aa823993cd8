//! Subs of a stream's elements. Layout: store/FORMAT.md. Knows no values.

use crate::types::packed::damaged;
use haypile_base::error::Stop;
use haypile_storage::store::row::StreamId;
use haypile_storage::store::tx::{Sub, Subs};
use xxhash_rust::xxh3::xxh3_64;

pub const ENTRY: u8 = 1;
pub const GROUP: u8 = 2;
pub const CONSUMER: u8 = 3;
pub const PENDING: u8 = 4;
const HELD: u8 = 5;
pub const IDEMPOTENCY: u8 = 6;
const PRODUCER: u8 = 7;
pub const IDEMPOTENT_ID: u8 = 8;
const HASH_BYTES: usize = 8;
const ID_BYTES: usize = 16;

pub fn entries() -> Sub {
    Sub::from_slice(&[ENTRY])
}

pub fn is_entry(sub: &[u8]) -> bool {
    sub.first() == Some(&ENTRY)
}

pub fn groups() -> Sub {
    Sub::from_slice(&[GROUP])
}

pub fn group(name: &[u8]) -> Sub {
    let mut sub = groups();
    sub.extend_from_slice(name);
    sub
}

/// Prefix of all consumers of a group.
pub fn consumers(group: &[u8]) -> Sub {
    named(Sub::from_slice(&[CONSUMER]), group)
}

pub fn consumer(group: &[u8], name: &[u8]) -> Sub {
    let mut sub = consumers(group);
    sub.extend_from_slice(name);
    sub
}

/// Prefix of a group's pending entries by id.
pub fn pending(group: &[u8]) -> Sub {
    named(Sub::from_slice(&[PENDING]), group)
}

/// Prefix of the same entries by consumer.
pub fn held(group: &[u8]) -> Sub {
    named(Sub::from_slice(&[HELD]), group)
}

pub fn held_by(group: &[u8], consumer: &[u8]) -> Sub {
    named(held(group), consumer)
}

pub fn idempotency() -> Sub {
    Sub::from_slice(&[IDEMPOTENCY])
}

pub fn producers() -> Sub {
    Sub::from_slice(&[PRODUCER])
}

pub fn producer(name: &[u8]) -> Sub {
    let mut sub = producers();
    sub.extend_from_slice(&xxh3_64(name).to_be_bytes());
    sub.extend_from_slice(name);
    sub
}

pub fn producer_name(sub: &[u8]) -> Result<&[u8], Stop> {
    sub.get(1 + HASH_BYTES..).ok_or_else(damaged)
}

/// Prefix of all idempotent ids of a producer.
pub fn idempotent_ids(producer: &[u8]) -> Sub {
    named(Sub::from_slice(&[IDEMPOTENT_ID]), producer)
}

pub fn idempotent_id(producer: &[u8], id: &[u8]) -> Sub {
    let mut sub = idempotent_ids(producer);
    sub.extend_from_slice(id);
    sub
}

fn named(mut sub: Sub, name: &[u8]) -> Sub {
    let len = u16::try_from(name.len()).expect("the length of names is checked where commands are read");
    sub.extend_from_slice(&len.to_be_bytes());
    sub.extend_from_slice(name);
    sub
}

pub fn with_id(mut sub: Sub, id: StreamId) -> Sub {
    sub.extend_from_slice(&id.to_be_bytes());
    sub
}

/// The subs from one id to another, both inclusive.
pub fn between(of: &Sub, from: StreamId, to: StreamId) -> Subs {
    let mut end = with_id(of.clone(), to);
    end.push(0);
    Subs { from: with_id(of.clone(), from), to: end, backward: false }
}

/// The id at the end of a sub.
pub fn id(sub: &[u8]) -> Result<StreamId, Stop> {
    sub.last_chunk::<ID_BYTES>().map(|id| StreamId::from_be_bytes(*id)).ok_or_else(damaged)
}
