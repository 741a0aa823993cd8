//! The commands that store a key of an RDB file in a server. Imports and a replica of a Redis all use them.

use super::rdb::{Key, ValuePart};
use haypile_base::clock::now_ms;
use haypile_base::resp::encode;
use std::borrow::Cow;

/// What a command does if the key exists already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfExists {
    Replace,
    /// SET replies nil, and RESTORE replies BUSYKEY. A value that comes in parts still replaces the key: the reply to its
    /// UNLINK says whether there was one.
    Refuse,
}

/// One of the commands for a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyCommand<'t> {
    /// Removes the old value before the first part of a large one, because all parts are appended.
    Unlink,
    /// Stores this string, in half the time that RESTORE takes.
    Set(Cow<'t, [u8]>),
    /// Stores a value of any type, or appends a part of one.
    Restore,
}

/// Whether the key has not expired yet.
pub fn is_live(key: &Key<'_>) -> bool {
    key.expire_ms.is_none_or(|expire_ms| expire_ms > now_ms())
}

/// The commands for a key, or for a part of one, in order.
///
/// SET stores a string that has expired, while RESTORE drops it. `keeps_expired` chooses the former.
pub fn commands<'t>(key: &Key<'t>, keeps_expired: bool) -> impl Iterator<Item = KeyCommand<'t>> + use<'t> {
    let unlink = (key.share == ValuePart::First).then_some(KeyCommand::Unlink);
    let string = key.payload.string().filter(|_| keeps_expired || is_live(key));
    unlink.into_iter().chain([string.map_or(KeyCommand::Restore, KeyCommand::Set)])
}

impl KeyCommand<'_> {
    /// Appends the command for this key to `out`.
    pub fn encode(&self, key: &Key<'_>, if_exists: IfExists, out: &mut Vec<u8>) {
        let expire_ms = key.expire_ms.unwrap_or(0).to_string();
        match self {
            KeyCommand::Unlink => encode::command([b"UNLINK", key.name].into_iter(), out),
            KeyCommand::Set(value) => {
                let expiry: &[&[u8]] =
                    if key.expire_ms.is_some() { &[b"PXAT", expire_ms.as_bytes()] } else { &[] };
                let condition: &[&[u8]] = if if_exists == IfExists::Refuse { &[b"NX"] } else { &[] };
                let words: [&[u8]; 3] = [b"SET", key.name, value];
                encode::array_header(words.len() + expiry.len() + condition.len(), out);
                words.iter().chain(expiry).chain(condition).for_each(|word| encode::bulk(word, out));
            }
            KeyCommand::Restore => {
                let options: &[&[u8]] = match (key.share, if_exists) {
                    (ValuePart::Whole, IfExists::Refuse) => &[b"ABSTTL"],
                    (ValuePart::Whole, IfExists::Replace) => &[b"ABSTTL", b"REPLACE"],
                    (ValuePart::First | ValuePart::More, _) => &[b"ABSTTL", b"APPEND"],
                };
                // Enough for the words around the payload, so that a large one is not copied again.
                out.reserve(key.payload.len() + key.name.len() + 128);
                encode::array_header(4 + options.len(), out);
                [b"RESTORE", key.name, expire_ms.as_bytes()].iter().for_each(|word| encode::bulk(word, out));
                encode::bulk_header(key.payload.len(), out);
                key.payload.pieces().iter().for_each(|piece| out.extend_from_slice(piece));
                out.extend_from_slice(b"\r\n");
                options.iter().for_each(|word| encode::bulk(word, out));
            }
        }
    }
}
