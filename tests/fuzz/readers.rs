//! Everything that reads bytes of others, for libFuzzer: whatever comes, it ends with an answer or an error, in a moment and
//! with little memory. `run` beside this file begins it. READER is the name of the one to try.

#![no_main]

use bytes::Bytes;
use haypile_base::config::Config;
use haypile_base::resp::parse::{ParseLimits, Parser};
use haypile_base::resp::reply::Reply;
use haypile_base::resp::testing::Words;
use haypile_cluster::map::Map;
use haypile_commands::command::{self, Group};
use haypile_commands::types::dump;
use haypile_commands::types::json::{cbor, parse};
use haypile_replication::from_redis::commands::{Commands, Input, StreamPosition, StreamRequest};
use haypile_replication::from_redis::rdb::Tokenizer;
use haypile_replication::protocol::decode::Decoder;
use haypile_replication::protocol::encode::frame_head;
use haypile_replication::protocol::wire::Message;
use haypile_storage::store::effects::{BodyReader, outline};
use haypile_storage::store::tx::Scope;
use haypile_storage::store::tx::testing::{Memory, scope};
use libfuzzer_sys::fuzz_target;
use std::path::Path;
use std::sync::LazyLock;

const MAX_BYTES: u64 = 1 << 20;

type Reader = fn(&[u8]);

const READERS: [(&str, Reader); 12] = [
    ("commands", commands),
    ("dump", payload),
    ("functions", functions),
    ("json", json),
    ("cbor", cbor),
    ("modules", modules),
    ("rdb", rdb),
    ("aof", aof),
    ("replica", replica),
    ("log", log),
    ("map", map),
    ("config", config),
];

static READER: LazyLock<Reader> = LazyLock::new(|| {
    let name = std::env::var("READER").expect("READER names one");
    READERS.iter().find(|(of, _)| *of == name).expect("there is no such reader").1
});

fuzz_target!(|bytes: &[u8]| READER(bytes));

/// What clients send.
fn commands(mut bytes: &[u8]) {
    let (mut parser, limits) = (Parser::new(), ParseLimits::default());
    while let Ok(Some(length)) = parser.parse(bytes, &limits) {
        assert!(length > 0 && parser.args(bytes).iter(0).map(<[u8]>::len).sum::<usize>() <= length);
        parser.advance();
        bytes = &bytes[length..];
        if bytes.is_empty() {
            break;
        }
    }
}

/// RESTORE. The checksum is always right.
fn payload(content: &[u8]) {
    if let Ok(value) = dump::decode(&sealed(content), MAX_BYTES) {
        assert!(dump::decode(&dump::encode(&value), u64::MAX).is_ok());
    }
}

/// FUNCTION RESTORE.
fn functions(content: &[u8]) {
    let _either = dump::decode_libraries(&sealed(content), MAX_BYTES);
}

/// A client's JSON. What is stored of it does not change when it is parsed again.
fn json(text: &[u8]) {
    if let Ok(stored) = parse::parse(text) {
        assert_eq!(parse::parse(&stored), Ok(stored));
    }
}

/// Documents as Redis 8.8 saves them.
fn cbor(bytes: &[u8]) {
    cbor::to_json(bytes, 1 << 20).iter().for_each(|text| json(text));
}

/// JSON and BF commands on one key, with their paths and chunks: one in each line, with tabs between its words.
fn modules(lines: &[u8]) {
    // So few steps that long searches and large filters end at once.
    let (mut memory, scope) =
        (Memory::default(), Scope { steps_max: 500, value_max_bytes: MAX_BYTES, ..scope() });
    let mut run = |words: &[&[u8]]| {
        let words = Words::of(words);
        let (args, mut all) = (words.args(), command::all());
        let command =
            all.find(|of| matches!(of.spec.group, Group::Json | Group::Bloom) && args.is(0, of.spec.name));
        let command = command.filter(|command| command.spec.arity_allows(args.len()))?;
        memory.run(scope, |tx| (command.run)(tx, &args)).0.ok()
    };
    for line in lines.split(|byte| *byte == b'\n') {
        let mut words: Vec<&[u8]> = line.split(|byte| *byte == b'\t').collect();
        words.insert(1, b"k");
        run(&words);
        if let Some(Reply::Bulk(text)) = run(&[b"json.get", b"k"]) {
            assert_eq!(parse::parse(&text), Ok(text.to_vec()));
        }
    }
}

fn sealed(content: &[u8]) -> Vec<u8> {
    [content, &dump::footer(&[content], 10)].concat()
}

/// Files of Redis, and the copies that it sends.
fn rdb(bytes: &[u8]) {
    let mut tokenizer = Tokenizer::new(MAX_BYTES);
    for piece in bytes.chunks(100) {
        tokenizer.feed(piece);
        loop {
            match tokenizer.advance() {
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(_) => return,
            }
        }
    }
}

/// Append-only files of Redis, and its stream of commands.
fn aof(bytes: &[u8]) {
    let mut commands = Commands::new(StreamPosition { offset: 0, db: 0 }, MAX_BYTES);
    let mut input = Input::default();
    for piece in bytes.chunks(100) {
        input.push(piece);
        loop {
            match commands.advance(&mut input) {
                Ok(Some(StreamRequest::Command)) => {
                    assert!(commands.command(&input).bytes.len() <= bytes.len())
                }
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(_) => return,
            }
        }
    }
}

/// What other nodes send. Lengths and checksums of the frames are always right.
fn replica(payload: &[u8]) {
    let message = [&(payload.len() as u32).to_le_bytes(), payload].concat();
    // What is packed says how long it becomes, and gets that much memory: a megabyte each time would take all the time.
    let mut decoder = Decoder::new(1 << 16);
    decoder.feed(&frame_head(&message));
    decoder.feed(&message);
    while let Ok(Some(message)) = decoder.next_message() {
        if let Message::CopyRows { rows, .. } = message {
            let _either = rows.unpack();
        }
    }
}

/// The body of a record in the log.
fn log(body: &[u8]) {
    let _either = outline(body);
    if let Ok(reader) = BodyReader::new(Bytes::copy_from_slice(body)) {
        assert!(reader.count() <= body.len());
    }
}

/// What the registry of a cluster has.
fn map(text: &[u8]) {
    if let Ok(map) = serde_json::from_slice::<Map>(text) {
        let again = serde_json::to_vec(&map).expect("it is plain");
        assert_eq!(serde_json::from_slice::<Map>(&again).ok(), Some(map));
    }
}

/// Configuration files of all kinds: the first byte chooses.
fn config(text: &[u8]) {
    let Some((kind, text)) = text.split_first() else { return };
    let name = ["a.toml", "a.conf", "pika.conf"][usize::from(*kind) % 3];
    let _either = Config::default().apply(Path::new(name), text);
}
