//! Large values of every type and encoding, each with a command that changes a few of its bytes.

use crate::damage::noise;
use crate::harness::Client;

/// A key's name, the command that makes its value, what that repeats and how often, and the change. `KEY` stands for the
/// name, `#` for a number that counts up, and `TEXT` for 60 characters that do not compress.
const CASES: [(&str, &str, &str, usize, &str); 24] = [
    ("hash", "HSET KEY", " f# TEXT", 45, "HINCRBY KEY visits 1"),
    ("hash-field", "HSET KEY", " f# TEXT", 45, "HSET KEY f7 TEXT"),
    ("hash-less", "HSET KEY", " f# TEXT", 45, "HDEL KEY f#"),
    ("field-ttl", "HSET KEY long ", "TEXT", 500, "HPEXPIREAT KEY 40000000000# FIELDS 1 long"),
    ("list", "RPUSH KEY", " TEXT", 50, "RPUSH KEY item"),
    ("list-pop", "RPUSH KEY", " TEXT", 50, "LPOP KEY"),
    ("list-chunks", "RPUSH KEY", " TEXT", 500, "LSET KEY 250 item#"),
    ("set", "SADD KEY", " TEXT", 50, "SADD KEY member#"),
    ("zset", "ZADD KEY", " # player:#", 120, "ZINCRBY KEY 50 player:#"),
    ("zset-pages", "ZADD KEY", " # player:#", 900, "ZINCRBY KEY 400 player:#"),
    ("geo", "GEOADD KEY", " 10.#1 20.#1 place:#", 120, "GEOADD KEY 10.5 20.# place:#"),
    ("ttl", "SET KEY ", "TEXT", 500, "PEXPIREAT KEY 40000000000#"),
    ("append", "SET KEY ", "TEXT", 500, "APPEND KEY line#"),
    ("append-pieces", "SET KEY ", "TEXT", 2_000, "APPEND KEY line#"),
    ("range", "SET KEY ", "TEXT", 500, "SETRANGE KEY #00 word"),
    ("bitmap", "SET KEY ", "TEXT", 600, "SETBIT KEY #00 1"),
    ("bitmap-pieces", "SET KEY ", "TEXT", 2_000, "BITFIELD KEY INCRBY u8 #0000 1"),
    ("hll", "PFADD KEY", " a#", 5_000, "PFADD KEY b# c# d# e#"),
    ("json", "JSON.SET KEY $ {\"n\":0", ",\"f#\":\"TEXT\"", 80, "JSON.NUMINCRBY KEY $.n 1"),
    ("json-chunks", "JSON.SET KEY $ {\"n\":0", ",\"f#\":\"TEXT\"", 800, "JSON.SET KEY $.f400 #"),
    ("bloom", "BF.INSERT KEY CAPACITY 20000 ITEMS", " a#", 3_000, "BF.ADD KEY b#"),
    ("bloom-pieces", "BF.INSERT KEY CAPACITY 100000 ITEMS", " a#", 3_000, "BF.ADD KEY b#"),
    ("script", "HSET KEY", " f# TEXT", 45, "EVAL return(redis.call('HINCRBY',KEYS[1],'n',1)) 1 KEY"),
    ("transaction", "HSET KEY", " f# TEXT", 45, "MULTI;HINCRBY KEY n 1;PEXPIREAT KEY 40000000000#;EXEC"),
];

pub fn keys() -> impl Iterator<Item = &'static str> {
    CASES.iter().map(|case| case.0)
}

fn filled(text: &str, key: &str, number: usize) -> String {
    let letters: String = noise(number as u64 + key.len() as u64 * 1000, 60)
        .iter()
        .map(|byte| char::from(b'a' + byte % 26))
        .collect();
    text.replace("KEY ", &format!("{key} "))
        .replace(" KEY", &format!(" {key}"))
        .replace("TEXT", &letters)
        .replace('#', &number.to_string())
}

fn run(client: &mut Client, lines: &str) {
    for line in lines.split(';') {
        assert_eq!(client.ask(line).error_text(), "", "{}", &line[..line.len().min(60)]);
    }
}

pub fn make_all(client: &mut Client) {
    for (key, begin, part, count, _) in CASES {
        let parts: String = (0..count).map(|at| filled(part, key, at)).collect();
        run(
            client,
            &[filled(begin, key, 0).as_str(), &parts, if begin.contains('{') { "}" } else { "" }].concat(),
        );
    }
}

/// `round` is from 10 to 40.
pub fn change(client: &mut Client, key: &str, round: usize) {
    run(client, &changing(key, round));
}

/// The same in a transaction that writes on both of two shards.
pub fn change_on_two_shards(client: &mut Client, key: &str, round: usize) {
    change_after(client, "INCR {low};INCR {red}", key, round);
}

/// The same in a transaction that begins with other commands, which are separated by semicolons.
pub fn change_after(client: &mut Client, others: &str, key: &str, round: usize) {
    let line = changing(key, round).replace("MULTI;", "").replace(";EXEC", "");
    run(client, &format!("MULTI;{others};{line};EXEC"));
}

fn changing(key: &str, round: usize) -> String {
    let (.., line) = CASES.iter().find(|case| case.0 == key).expect("it is one of `keys`");
    filled(line, key, round)
}

pub fn change_all(client: &mut Client, rounds: std::ops::Range<usize>) {
    rounds.for_each(|round| keys().for_each(|key| change(client, key, round)));
}
