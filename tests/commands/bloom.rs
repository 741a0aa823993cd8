//! Bloom filters: bits that differ from those of Redis, lost bits, and filters that are larger than memory.

use crate::json::play;
use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};

/// What Redis's manual shows for BF.SCANDUMP after `BF.RESERVE bf 0.1 10` and `BF.ADD bf item1`.
const HEADER_OF_REDIS: &[u8] =
    b"\x01\0\0\0\0\0\0\0\x01\0\0\0\x05\0\0\0\x02\0\0\0\x08\0\0\0\0\0\0\0@\0\0\0\0\0\0\0\
    \x01\0\0\0\0\0\0\0\x9a\x99\x99\x99\x99\x99\xa9?J\xf7\xd4\x9e\xde\xf0\x18@\x05\0\0\0\n\0\0\0\0\0\0\0\0";
const BITS_OF_REDIS: &[u8] = b"\x01\x08\0\x80\0\x04 \0";

/// All chunks of a filter, each with its iterator.
pub fn chunks(client: &mut Client, key: &str) -> Vec<(i64, Vec<u8>)> {
    let mut all: Vec<(i64, Vec<u8>)> = Vec::new();
    loop {
        let reply =
            client.ask(&format!("BF.SCANDUMP {key} {}", all.last().map_or(0, |(iterator, _)| *iterator)));
        match reply.items() {
            [Value::Int(0), _] => return all,
            [Value::Int(iterator), Value::Bulk(chunk)] => all.push((*iterator, chunk.clone())),
            _ => panic!("{reply:?}"),
        }
    }
}

fn load(client: &mut Client, key: &str, iterator: i64, chunk: &[u8]) -> Value {
    client.must(&args!["BF.LOADCHUNK", key, iterator.to_string(), chunk])
}

/// For how many of these items a command answers 1.
fn count(client: &mut Client, command: &str, key: &str, items: impl Iterator<Item = u64>) -> usize {
    let items: Vec<_> = items.map(|item| item.to_string().into_bytes()).collect();
    let ones = items.chunks(500).map(|some| {
        let reply = client.must(&[&args![command, key], some].concat());
        assert!(
            reply.items().len() == some.len() && reply.items().iter().all(|one| one.int().is_some()),
            "{reply:?}"
        );
        reply.items().iter().filter(|one| **one == Value::Int(1)).count()
    });
    ones.sum()
}

#[test]
fn a_filter_has_the_bytes_that_it_has_in_redis() {
    let server = Server::start(Options::shards(1));
    let mut client = server.client();
    play(&mut client, "BF.RESERVE bf 0.1 10 => OK\nBF.ADD bf item1 => :1");
    assert_eq!(chunks(&mut client, "bf"), [(1, HEADER_OF_REDIS.into()), (9, BITS_OF_REDIS.into())]);
    assert_eq!(load(&mut client, "theirs", 1, HEADER_OF_REDIS), Value::ok());
    assert_eq!(load(&mut client, "theirs", 9, BITS_OF_REDIS), Value::ok());
    play(&mut client, "BF.MEXISTS theirs item1 item2 => (:1 :0)");
}

#[test]
fn bloom_commands_answer_as_in_redis() {
    let server = Server::start(Options::shards(2));
    let mut client = server.client();
    play(
        &mut client,
        "BF.ADD f a => :1
        BF.INFO f => (Capacity :100 Size :240 Number of filters :1 Number of items inserted :1 Expansion rate :2)
        BF.MADD f a b b => (:0 :1 :0)
        BF.CARD f => :2
        BF.DEBUG f => (size:2 bytes:144 bits:1152 hashes:8 hashwidth:64 capacity:100 size:2 ratio:0.005)
        BF.RESERVE f 0.1 10 => -ERR item exists
        BF.INSERT g NOCREATE ITEMS a => -ERR not found
        BF.INSERT g CAPACITY 2 ERROR 0.0001 NONSCALING ITEMS a b c d => (:1 :1 -ERR non scaling filter is full)
        BF.ADD g c => -ERR non scaling filter is full
        BF.MEXISTS g a b c => (:1 :1 :0)
        BF.INFO g EXPANSION => (nil)
        BF.RESERVE h 1 10 => -ERR error rate must be in the range (0.000000, 1.000000)
        BF.RESERVE h nan 10 => -ERR bad error rate
        BF.RESERVE h 0.1 0 => -ERR capacity must be in the range [1, 1073741824]
        BF.RESERVE h 0.1 9 EXPANSION 2 NONSCALING => -ERR Nonscaling filters cannot expand
        BF.RESERVE h 1e-300 1000000000 => -ERR filter exceeds maximum allowed size
        BF.RESERVE h 5e-324 1 => -ERR filter exceeds maximum allowed size
        BF.INSERT h ITEMS => -ERR wrong number of arguments for 'bf.insert' command
        BF.EXISTS h a => :0
        BF.RESERVE huge 0.000001 1000000000 => OK
        BF.ADD huge a => :1
        DUMP huge => -ERR too much of the filter for one command
        RENAME huge renamed => OK
        BF.MEXISTS renamed a b => (:1 :0)
        SET s 1 => OK
        BF.EXISTS s a => :0
        BF.ADD s a => -WRONGTYPE Operation against a key holding the wrong kind of value",
    );
    client.ask("HELLO 3");
    play(
        &mut client,
        "BF.MADD f a c => (#false #true)\nBF.EXISTS f c => #true\nBF.INFO f ITEMS => %(Number of items inserted :3)",
    );
}

#[test]
fn a_damaged_chunk_is_refused_or_leaves_a_filter_that_works() {
    let server = Server::start(Options::shards(1));
    let mut client = server.client();
    let mut refused = 0;
    for (at, byte) in (0..HEADER_OF_REDIS.len()).flat_map(|at| [(at, 0), (at, 0x7f), (at, 0xff)]) {
        let mut header = HEADER_OF_REDIS.to_vec();
        header[at] = byte;
        if load(&mut client, "f", 1, &header) == Value::ok() {
            client.ask("BF.MADD f a b c d e f g h i j k l m n");
            play(&mut client, "BF.EXISTS f a => :1\nDEL f => :1");
        } else {
            refused += 1;
            assert_eq!(client.ask("EXISTS f"), Value::Int(0));
        }
        assert_eq!(load(&mut client, "f", 1, &header[..at]).error_text(), "ERR received bad data");
    }
    assert!(refused > 50, "{refused}");
    load(&mut client, "f", 1, HEADER_OF_REDIS);
    for iterator in [i64::MIN, 0, 8, 10, 17, i64::MAX] {
        assert_ne!(load(&mut client, "f", iterator, BITS_OF_REDIS).error_text(), "", "{iterator}");
    }
    assert_eq!(chunks(&mut client, "f")[1].1, [0; 8]);
}

/// The bit array of one sub-filter, computed without the server.
struct Model {
    bits: Vec<u8>,
    hashes: u64,
}

impl Model {
    fn new(capacity: u64, error_rate: f64) -> Model {
        let per_item = -error_rate.ln() / 2_f64.ln().powi(2);
        let bytes = ((capacity as f64 * per_item) as usize).div_ceil(64) * 8;
        Model { bits: vec![0; bytes], hashes: (per_item * 2_f64.ln()).ceil() as u64 }
    }

    /// Returns whether the item is new.
    fn add(&mut self, item: u64) -> bool {
        const M: u64 = 0xc6a4_a793_5bd1_e995;
        let item = item.to_string();
        let murmur = |seed: u64| {
            let mut hash = seed ^ M.wrapping_mul(item.len() as u64);
            for part in item.as_bytes().chunks(8) {
                let mut word = part.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte));
                if part.len() == 8 {
                    word = word.wrapping_mul(M);
                    word = (word ^ word >> 47).wrapping_mul(M);
                }
                hash = (hash ^ word).wrapping_mul(M);
            }
            hash = (hash ^ hash >> 47).wrapping_mul(M);
            hash ^ hash >> 47
        };
        let (first, mut were_set) = (murmur(M), true);
        let second = murmur(first);
        for at in 0..self.hashes {
            let bit = (first.wrapping_add(second.wrapping_mul(at)) % (self.bits.len() as u64 * 8)) as usize;
            were_set &= self.bits[bit / 8] >> (bit % 8) & 1 == 1;
            self.bits[bit / 8] |= 1 << (bit % 8);
        }
        !were_set
    }
}

#[test]
fn a_scaling_filter_keeps_its_items_and_its_rate_on_disk() {
    let mut server = Server::start(Options::shards(1).memory_budget("64MiB"));
    let mut client = server.client();
    // Its first sub-filters fit in its row.
    let added = count(&mut client, "BF.MADD", "f", 0..30_000);
    play(&mut client, &format!("BF.CARD f => :{added}\nBF.INFO f FILTERS => (:9)"));
    server.terminate();
    server.restart();
    let mut client = server.client();
    assert!((0..30_000).step_by(97).all(|item| client.ask(&format!("BF.EXISTS f {item}")) == Value::Int(1)));
    let all = chunks(&mut client, "f");
    // Chunks of other sizes than those that it has returned, in another order.
    assert_eq!(load(&mut client, "copy", 1, &all[0].1), Value::ok());
    for (iterator, chunk) in all[1..].iter().rev() {
        let (first, second) = chunk.split_at(chunk.len() / 3);
        assert_eq!(load(&mut client, "copy", *iterator, second), Value::ok());
        assert_eq!(load(&mut client, "copy", iterator - second.len() as i64, first), Value::ok());
    }
    assert!(chunks(&mut client, "copy") == all);
    assert_eq!(count(&mut client, "BF.MEXISTS", "copy", 0..30_000), 30_000);
    let wrong = count(&mut client, "BF.MEXISTS", "copy", 30_000..80_000);
    assert!((100..=600).contains(&wrong), "{wrong} false positives in 50,000");
}

/// Adds items with one command to a filter of 189 MiB, in which each has 11 bits. Returns the peak of the resident memory.
fn add_at_once(items: u64, memory_budget: &'static str) -> u64 {
    let mut server = Server::start(Options::shards(1).memory_budget(memory_budget));
    let mut client = server.client();
    client.set_timeout(std::time::Duration::from_secs(240));
    play(&mut client, "BF.RESERVE f 0.001 100000000 => OK\nBF.ADD f early => :1");
    let last = (items - 1).to_string();
    let all = (0..items).map(|item| item.to_string().into_bytes()).chain(args![last, "early"]);
    let reply = client.must(&args!["BF.MADD", "f"].into_iter().chain(all).collect::<Vec<_>>());
    assert!(reply.items() == [vec![Value::Int(1); items as usize], vec![Value::Int(0); 2]].concat());
    let peak = server.peak_resident_bytes();
    println!("{items} items: {} MiB", peak >> 20);
    server.kill9();
    server.restart();
    let mut client = server.client();
    assert_eq!(count(&mut client, "BF.MEXISTS", "f", (0..2 * items).step_by(100)), items as usize / 100);
    play(&mut client, &format!("BF.EXISTS f early => :1\nBF.CARD f => :{}", items + 1));
    peak
}

/// They change 82 MiB of pieces. The ceiling leaves room for them once, for the budget and for the code, but not for a copy.
#[test]
fn the_pieces_of_many_items_are_in_memory_once() {
    assert!(add_at_once(20_000, "64MiB") <= 240 << 20);
}

#[test]
fn items_that_set_many_bits_in_each_piece_take_no_more_memory_than_the_pieces() {
    let server = Server::start(Options::shards(1).memory_budget("64MiB"));
    let mut client = server.client();
    client.set_timeout(std::time::Duration::from_secs(120));
    play(&mut client, "BF.RESERVE f 0.000000000001 1000000 => OK");
    let mut add = args!["BF.MADD", "f"];
    add.extend((0..300_000).map(|item| item.to_string().into_bytes()));
    assert_eq!(client.must(&add).items().len(), 300_000);
    let peak = server.peak_resident_bytes();
    assert!(peak <= 200 << 20, "{} MiB", peak >> 20);
}

#[test]
#[ignore = "long"]
fn the_pieces_of_200_000_items_are_in_memory_once() {
    assert!(add_at_once(200_000, "256MiB") <= (256 + 210) << 20);
}

/// Fills a filter to its capacity. The model makes the bits of all but the last `added` items, because adding
/// each one on disk would take hours; afterwards the server must have exactly the model's bits.
fn filled_filter(capacity: u64, added: u64, asked: u64) {
    const RATE: f64 = 0.01;
    let server = Server::start(Options::shards(1).memory_budget("64MiB"));
    let (mut client, mut model) = (server.client(), Model::new(capacity, RATE));
    play(&mut client, &format!("BF.RESERVE f {RATE} {capacity} NONSCALING => OK"));
    (added..capacity).for_each(|item| _ = model.add(item));
    let mut end = 1;
    for chunk in model.bits.chunks(1 << 20) {
        end += chunk.len() as i64;
        assert_eq!(load(&mut client, "f", end, chunk), Value::ok());
    }
    assert_eq!(
        count(&mut client, "BF.MADD", "f", 0..added),
        (0..added).filter(|item| model.add(*item)).count()
    );
    let bits: Vec<u8> = chunks(&mut client, "f").into_iter().skip(1).flat_map(|(_, chunk)| chunk).collect();
    assert!(bits == model.bits);
    let sample = (0..capacity).step_by((capacity / asked) as usize);
    assert_eq!(count(&mut client, "BF.MEXISTS", "f", sample), asked as usize);
    let rate = count(&mut client, "BF.MEXISTS", "f", capacity..capacity + asked) as f64 / asked as f64;
    let resident = server.resident_bytes();
    println!("{} bytes of bits, {resident} resident, false positives: {rate}", bits.len());
    assert!(rate > 0.8 * RATE && rate <= 1.2 * RATE, "{rate}");
    assert!(capacity < 100_000_000 || resident < bits.len() as u64, "{resident}");
}

#[test]
fn a_filter_in_pieces_has_the_bits_of_a_model() {
    filled_filter(200_000, 5_000, 50_000);
}

#[test]
#[ignore = "minutes"]
fn a_filter_for_100_million_items_works_in_64_mib() {
    filled_filter(100_000_000, 100_000, 200_000);
}
