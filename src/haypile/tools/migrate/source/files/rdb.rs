//! Loads an RDB file into a node.

use super::reader::FileReader;
use crate::tools::migrate::counts::Counts;
use crate::tools::migrate::source::{SKIP_OPTION, VALUE_MAX_BYTES};
use crate::tools::migrate::target::loader::Loader;
use haypile_replication::from_redis::rdb::{Event, Key, Tokenizer, ValuePart};
use haypile_replication::from_redis::restore::{self, IfExists, KeyCommand};

/// `first`: the bytes already read from the file. `keeps_expired`: expired keys are loaded too. Returns the bytes that
/// were read beyond the end of the RDB data.
pub fn load(
    mut first: Vec<u8>,
    source: &mut FileReader,
    loader: &mut Loader,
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
                    let is_kept = keeps_expired || restore::is_live(&key);
                    counts.keys += u64::from(key.share != ValuePart::More && is_kept);
                    store(&key, loader, keeps_expired)?;
                }
                Event::Function => {
                    loader.command(0, 0, &[b"FUNCTION", b"LOAD", b"REPLACE", tokenizer.function()])?;
                }
                Event::Skipped(what) => {
                    counts.skip(&what);
                    counts.skipped_keys.note_stored(&what, tokenizer.skipped_expire_ms());
                }
                Event::End => return Ok(tokenizer.into_rest()),
                Event::Begin { .. } | Event::Aux { .. } => {}
            }
        }
        first = source.read()?;
    }
}

fn store(key: &Key<'_>, loader: &mut Loader, keeps_expired: bool) -> Result<(), String> {
    let connection = Loader::connection_for(key.name);
    restore::commands(key, keeps_expired).try_for_each(|command| {
        let encode = |out: &mut Vec<u8>| command.encode(key, IfExists::Replace, out);
        match command {
            // This holds for a key without an expiry time too, because the fields of a hash may have some.
            KeyCommand::Restore if keeps_expired => loader.send_at(0, connection, key.db, encode),
            _ => loader.send(connection, key.db, encode),
        }
    })
}
