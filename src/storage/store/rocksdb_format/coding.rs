//! RocksDB's encoding of numbers and byte strings.

use crate::store::varint;
use std::io::{self, ErrorKind};

pub fn unknown(what: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("{what} cannot be understood"))
}

#[inline]
pub(super) fn take_number(rest: &mut &[u8]) -> Option<u64> {
    varint::take(rest).ok()
}

pub(super) fn put_numbers(out: &mut Vec<u8>, numbers: &[u64]) {
    numbers.iter().for_each(|number| varint::put(out, *number));
}

pub fn take_text<'b>(rest: &mut &'b [u8]) -> Option<&'b [u8]> {
    let len = take_number(rest)?;
    rest.split_off(..len as usize)
}

pub fn put_text(out: &mut Vec<u8>, text: &[u8]) {
    varint::put(out, text.len() as u64);
    out.extend_from_slice(text);
}
