//! What a record of haypile's log means for a Redis that follows.
//!
//! A node does not say which records a value includes that it has dumped. So only those become commands which do no harm
//! when they are repeated in order: they set or remove elements of hashes, sets and sorted sets.

use crate::tools::migrate::source::command;
use crate::tools::migrate::source::redis::split::Effect;
use crate::tools::migrate::target::by_key::{DbKey, Needs, Step};
use bytes::Bytes;
use haypile_base::resp::parse::Parser;
use haypile_base::slot::{SlotHash, TableId};
use haypile_commands::types::dump::Reader;
use haypile_replication::to_redis::command_buffer::CommandBuffer;
use haypile_replication::to_redis::commands::{Record, Translator};
use haypile_replication::to_redis::lists::Lists;
use haypile_storage::store::effects::{BodyReader, Operation, Origin};
use haypile_storage::store::transaction_records::is_record;
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;

const ON_ELEMENTS: [&str; 7] = ["hset", "hdel", "hpexpireat", "sadd", "srem", "zadd", "zrem"];
const ON_EXPIRY: [&str; 2] = ["pexpireat", "persist"];

/// `is_large` chooses the keys that are worth commands.
pub fn effects(body: Bytes, is_large: impl Fn(&DbKey) -> bool) -> Result<Vec<Effect>, String> {
    let reader = BodyReader::new(body).map_err(|why| why.to_string())?;
    let origin = reader.origin();
    // The Redis has the same expiry times. Unlike writes, these records go on during a pause.
    // And unprepared elements change no key.
    if [Origin::EXPIRY, Origin::UNPREPARED].contains(&origin) {
        return Ok(Vec::new());
    }
    let mut keys: BTreeMap<DbKey, Vec<Operation>> = BTreeMap::new();
    for operation in reader {
        let operation = operation.map_err(|why| why.to_string())?;
        let (Operation::Effect(effect) | Operation::Patch(effect)) = &operation else {
            return Ok(vec![Effect::Emptied]);
        };
        if !is_record(&effect.name) {
            let name = DbKey { db: effect.table.0, key: effect.name.to_vec() };
            keys.entry(name).or_default().push(operation);
        }
    }
    let of_key = |(name, operations)| {
        let steps = (origin != Origin::COPY && is_large(&name)).then(|| steps(&name, origin, operations));
        steps.flatten().unwrap_or_else(|| vec![Effect::Changed(name)])
    };
    Ok(keys.into_iter().flat_map(of_key).collect())
}

/// None if the key has to be copied.
fn steps(name: &DbKey, origin: Origin, operations: Vec<Operation>) -> Option<Vec<Effect>> {
    let is_row_alone = operations.len() == 1 && origin == Origin::GENERIC;
    let mut translator =
        Translator::new(Reader::Redis88, SlotHash::Crc16, true, FxHashMap::default(), Lists::default());
    let mut commands = CommandBuffer::after(Some(TableId(name.db)));
    let record = Record { origin, operations, indexes: FxHashMap::default(), is_whole: false };
    translator.record(record, &mut commands).ok().filter(Vec::is_empty)?;
    let (mut parser, mut rest, mut steps) = (Parser::new(), &commands.bytes[..], Vec::new());
    while !rest.is_empty() {
        let size = parser.parse(rest, &command::limits()).ok()??;
        let args = parser.args(rest);
        let is_one_of = |names: &[&str]| names.iter().any(|name| args.is(0, name));
        // The translator knows no earlier record, so its silence about a list or a stream means nothing.
        if !(is_one_of(&ON_ELEMENTS) || is_one_of(&ON_EXPIRY) && (is_row_alone || !steps.is_empty())) {
            return None;
        }
        steps.push(Effect::Step(Step {
            name: name.clone(),
            needs: Needs::Value,
            command: rest[..size].to_vec(),
        }));
        parser.advance();
        rest = &rest[size..];
    }
    Some(steps).filter(|steps| !steps.is_empty())
}
