//! Conditions on the value of a string: IFEQ, IFNE, IFDEQ and IFDNE.

use crate::types::string;
use haypile_base::error::{ClientError, Stop};
use haypile_base::resp::args::Args;
use haypile_storage::store::row::Row;
use haypile_storage::store::tx::{KeyRef, Tx};
use xxhash_rust::xxh3::xxh3_64;

/// A condition on the value of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Comparison<'a> {
    with: With<'a>,
    equal: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum With<'a> {
    Value(&'a [u8]),
    /// In 16 hexadecimal digits. Whether it is one is looked at when there is a value.
    Digest(&'a [u8]),
}

impl<'a> Comparison<'a> {
    /// The condition at these two arguments, if there is one.
    pub fn parse(args: &Args<'a>, at: usize) -> Result<Option<Comparison<'a>>, ClientError> {
        let words =
            [("IFEQ", true, false), ("IFNE", false, false), ("IFDEQ", true, true), ("IFDNE", false, true)];
        let Some((_, equal, by_digest)) = words.into_iter().find(|(word, ..)| args.is(at, word)) else {
            return Ok(None);
        };
        if at + 1 == args.len() {
            return Err(ClientError::SYNTAX);
        }
        let given = args.get(at + 1);
        let with = if by_digest { With::Digest(given) } else { With::Value(given) };
        Ok(Some(Comparison { with, equal }))
    }

    /// Whether both were given with the same word.
    pub fn is_like(&self, other: &Comparison<'_>) -> bool {
        self.equal == other.equal
            && matches!(self.with, With::Value(_)) == matches!(other.with, With::Value(_))
    }

    /// `row`: that of the key, which has been found to be a string.
    pub fn holds(&self, tx: &mut Tx<'_>, key: KeyRef<'_>, row: Option<&Row>) -> Result<bool, Stop> {
        let Some(row) = row else { return Ok(!self.equal) };
        let is_equal = match self.with {
            With::Value(value) => string_holds(tx, key, row, value)?,
            With::Digest(digest) if digest.len() != 16 => {
                return Err(ClientError::fixed("ERR must be exactly 16 hexadecimal characters").into());
            }
            With::Digest(digest) => {
                digest_of(&string::read(tx, key, row)?).as_bytes().eq_ignore_ascii_case(digest)
            }
        };
        Ok(is_equal == self.equal)
    }
}

/// Whether a string equals `value`. Reads it only if the lengths are equal.
pub fn string_holds(tx: &mut Tx<'_>, key: KeyRef<'_>, row: &Row, value: &[u8]) -> Result<bool, Stop> {
    Ok(string::len(row) == value.len() as u64 && string::read(tx, key, row)?[..] == *value)
}

/// What DIGEST answers for a value.
pub fn digest_of(value: &[u8]) -> String {
    format!("{:016x}", xxh3_64(value))
}
