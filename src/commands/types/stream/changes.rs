//! What a changed element of a stream says, for replicas that know commands only. Layout: store/FORMAT.md.

use super::group::{Consumer, GroupHead, Pending};
use super::idempotency::numbers;
use super::{Entry, sub};
use crate::types::packed::{Packed, damaged};
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_storage::store::row::StreamId;

/// An element, as it is now; None: it is deleted.
#[derive(Debug, PartialEq, Eq)]
pub enum Changed<'e> {
    /// The value is encoded as it is stored.
    Entry {
        id: StreamId,
        stored: Option<&'e Bytes>,
    },
    Group {
        name: &'e [u8],
        head: Option<GroupHead>,
    },
    Consumer {
        group: &'e [u8],
        name: &'e [u8],
        consumer: Option<Consumer>,
    },
    Pending {
        group: &'e [u8],
        id: StreamId,
        pending: Option<Pending>,
    },
    /// The limits of idempotent ids, which need not have changed.
    IdempotencyLimits {
        duration_s: u64,
        max_size: u64,
    },
    /// An idempotent id that was stored.
    IdempotentId {
        producer: &'e [u8],
        id: &'e [u8],
        entry: StreamId,
    },
    /// Another element says the same, or it is a piece of a value.
    Other,
}

impl<'e> Changed<'e> {
    pub fn of(sub: &'e [u8], stored: Option<&'e Bytes>) -> Result<Changed<'e>, Stop> {
        let (tag, rest) = sub.split_first().ok_or_else(damaged)?;
        Ok(match *tag {
            sub::ENTRY => Changed::Entry { id: sub::id(sub)?, stored },
            sub::GROUP => Changed::Group {
                name: rest,
                head: stored.map(|stored| GroupHead::decode(stored)).transpose()?,
            },
            sub::CONSUMER => {
                let (group, name) = named(rest)?;
                let consumer = stored.map(|stored| Consumer::decode(stored)).transpose()?;
                Changed::Consumer { group, name, consumer }
            }
            sub::PENDING => {
                let (group, _) = named(rest)?;
                let pending = stored.map(|stored| Pending::decode(stored)).transpose()?;
                Changed::Pending { group, id: sub::id(sub)?, pending }
            }
            sub::IDEMPOTENCY => {
                let Some(stored) = stored else { return Ok(Changed::Other) };
                let [duration_s, max_size, _, _] = numbers(stored)?;
                Changed::IdempotencyLimits { duration_s, max_size }
            }
            sub::IDEMPOTENT_ID => {
                let Some(stored) = stored else { return Ok(Changed::Other) };
                let ((producer, id), [ms, seq, _]) = (named(rest)?, numbers(stored)?);
                Changed::IdempotentId { producer, id, entry: StreamId { ms, seq } }
            }
            _ => Changed::Other,
        })
    }
}

fn named(rest: &[u8]) -> Result<(&[u8], &[u8]), Stop> {
    let (len, rest) = rest.split_first_chunk::<2>().ok_or_else(damaged)?;
    rest.split_at_checked(usize::from(u16::from_be_bytes(*len))).ok_or_else(damaged)
}

/// Fields and values of an entry whose value has been read.
pub fn texts(id: StreamId, packed: Bytes) -> Result<Vec<Bytes>, Stop> {
    // Nothing may stand before the number of fields.
    Packed(&packed).number()?;
    Entry { id, packed }.texts()
}
