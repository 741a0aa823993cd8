//! Loads an RDB file into a node.

use super::reader::FileReader;
use crate::tools::migrate::counts::{Counts, SKIP_OPTION};
use crate::tools::migrate::target::loader::Loader;
use haypile_base::clock::now_ms;
use haypile_base::resp::encode;
use haypile_replication::from_redis::rdb::{Event, Key, Tokenizer, ValuePart};

/// The longest string of a Redis. A node with a lower limit replies with an error.
const VALUE_MAX_BYTES: u64 = 512 << 20;

/// `first`: the bytes already read from the file. `keeps_expired`: expired keys are loaded too. Returns the bytes that
/// were read beyond the end of the RDB data.
pub fn load(
    mut first: Vec<u8>,
    source: &mut FileReader,
    sending: &mut Loader,
    counts: &mut Counts,
    skips: bool,
    keeps_expired: bool,
) -> Result<Vec<u8>, String> {
    let mut tokenizer = Tokenizer::new(VALUE_MAX_BYTES);
    if skips {
        tokenizer = tokenizer.without_modules();
    }
    loop {
        if first.is_empty() {
            return Err("the file ends too early: the rest of it is missing".into());
        }
        tokenizer.feed(&first);
        while let Some(event) = tokenizer.advance().map_err(|error| error.with_option(SKIP_OPTION))? {
            match event {
                Event::Key => {
                    let key = tokenizer.key();
                    counts.keys += u64::from(key.share != ValuePart::More && lasts(&key, keeps_expired));
                    restore(&key, sending, keeps_expired)?;
                }
                Event::Function => {
                    sending.command(0, 0, &[b"FUNCTION", b"LOAD", b"REPLACE", tokenizer.function()])?;
                }
                Event::Skipped(what) => {
                    counts.skip(&what);
                }
                Event::End => return Ok(tokenizer.into_rest()),
                Event::Begin { .. } | Event::Aux { .. } => {}
            }
        }
        first = source.read()?;
    }
}

fn lasts(key: &Key<'_>, keeps_expired: bool) -> bool {
    keeps_expired || key.expire_ms.is_none_or(|ends_ms| ends_ms > now_ms())
}

fn restore(key: &Key<'_>, sending: &mut Loader, keeps_expired: bool) -> Result<(), String> {
    let connection = Loader::connection_for(key.name);
    if key.share == ValuePart::First {
        // The others are added to it.
        sending.command(connection, key.db, &[b"UNLINK", key.name])?;
    }
    let ends = key.expire_ms.unwrap_or(0).to_string();
    // RESTORE keeps nothing that has ended, SET does.
    if let Some(value) = key.payload.string().filter(|_| lasts(key, keeps_expired)) {
        let words: [&[u8]; 5] = [b"SET", key.name, &value, b"PXAT", ends.as_bytes()];
        let count = if key.expire_ms.is_some() { 5 } else { 3 };
        return sending.command(connection, key.db, &words[..count]);
    }
    let way: &[u8] = if key.share == ValuePart::Whole { b"REPLACE" } else { b"APPEND" };
    let encode = |out: &mut Vec<u8>| {
        encode::array_header(6, out);
        [b"RESTORE", key.name, ends.as_bytes()].iter().for_each(|word| encode::bulk(word, out));
        encode::bulk_header(key.payload.len(), out);
        key.payload.pieces().iter().for_each(|piece| out.extend_from_slice(piece));
        out.extend_from_slice(b"\r\n");
        [way, b"ABSTTL"].iter().for_each(|word| encode::bulk(word, out));
    };
    // Also without a time of its own: its fields may have some.
    match keeps_expired {
        true => sending.send_at(0, connection, key.db, encode),
        false => sending.send(connection, key.db, encode),
    }
}
