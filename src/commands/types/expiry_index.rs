//! The index of a large hash's fields by expiry time: one element for each field that expires. Layout:
//! store/FORMAT.md.

use super::names;
use super::value::Stored;
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_storage::store::row::Version;
use haypile_storage::store::tx::{KeyRef, Sub, Subs, Tx};

/// Tag of the index by expiry time. The tag is followed by the expiry time and by `names::sub` without its tag.
pub(super) const TAG_EXPIRY: u8 = 2;

/// The sub of a field in the expiry index.
pub(super) fn expiry_sub(expire_ms: u64, field: &[u8]) -> Sub {
    let mut sub = Sub::from_slice(&[TAG_EXPIRY]);
    sub.extend_from_slice(&expire_ms.to_be_bytes());
    sub.extend_from_slice(&names::sub(field)[1..]);
    sub
}

/// The range of the expiry index up to `expired_until_ms`, inclusive.
pub(super) fn expired_subs(expired_until_ms: u64) -> Subs {
    let mut to = vec![TAG_EXPIRY];
    to.extend_from_slice(&expired_until_ms.saturating_add(1).to_be_bytes());
    Subs::new(&[TAG_EXPIRY], &to)
}

/// Adds a field to the expiry index while the fields move out of the row: see `Map::move_to_elements`.
pub(super) fn index_moved(
    tx: &mut Tx<'_>,
    key: KeyRef<'_>,
    version: Version,
    field: &[u8],
    stored: &[u8],
) -> Result<(), Stop> {
    if let Some(at) = Stored::decode(stored)?.expire_ms {
        tx.put_element(key, version, &expiry_sub(at, field), Some(Bytes::new()));
    }
    Ok(())
}
