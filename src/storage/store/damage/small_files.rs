//! Files with a list of byte strings and a checksum.

use crate::store::rocksdb_format::coding::{put_text, take_text, unknown};
use haypile_base::util::files::if_there;
use std::fs;
use std::io::{self, Write};
use std::path::Path;

pub(super) fn encode<'t>(texts: impl Iterator<Item = &'t [u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    texts.for_each(|text| put_text(&mut out, text));
    out.extend(crc32fast::hash(&out).to_be_bytes());
    out
}

/// Writes a file in place, which mostly needs no new blocks, and syncs it.
pub(super) fn overwrite<'t>(path: &Path, texts: impl Iterator<Item = &'t [u8]>) -> io::Result<()> {
    let (mut file, bytes) =
        (fs::File::options().write(true).create(true).truncate(false).open(path)?, encode(texts));
    file.write_all(&bytes)?;
    file.set_len(bytes.len() as u64)?;
    file.sync_data()
}

/// A missing file is an empty list.
pub(super) fn read(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    let Some(bytes) = if_there(fs::read(path))? else { return Ok(Vec::new()) };
    let checked = bytes.split_last_chunk().filter(|(rest, sum)| crc32fast::hash(rest).to_be_bytes() == **sum);
    let (mut rest, _) = checked.ok_or_else(|| unknown(&path.to_string_lossy()))?;
    Ok(std::iter::from_fn(|| take_text(&mut rest).map(<[u8]>::to_vec)).collect())
}
