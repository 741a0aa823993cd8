//! HyperLogLog commands, on strings in Redis's own layout.
//!
//! Parses arguments and builds replies; `types::hyperloglog` knows the layout and the estimate.

use super::string::string_row;
use super::{Group, KeyCommand, Keys, Spec, flag};
use crate::types::hyperloglog::{Corrupted, Encoding, HyperLogLog, REGISTERS, Registers};
use crate::types::string;
use haypile_base::error::{ClientError, Stop};
use haypile_base::keyevent::Classes;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_base::util::quoted;
use haypile_storage::store::row::{Form, Row};
use haypile_storage::store::tx::{KeyRef, Tx};

const ONE_KEY: Spec = Spec { group: Group::HyperLogLog, since: "2.8.9", ..super::ONE_KEY };
const MANY_KEYS: Spec = Spec {
    keys: Keys::Span { first: 1, last: -1, step: 1 },
    complexity: "O(N) where N is the number of keys",
    ..ONE_KEY
};

pub const COMMANDS: &[KeyCommand] = &[
    Spec::of(ONE_KEY, "pfadd", -2, flag::WRITE | flag::DENYOOM | flag::FAST)
        .complexity("O(1) for each element")
        .summary("Adds elements to a HyperLogLog, which is made if there is none")
        .run(pfadd),
    Spec::of(MANY_KEYS, "pfcount", -2, flag::READONLY | flag::WHOLE_VALUES | flag::MAY_REPLICATE)
        .summary("About how many different elements HyperLogLogs have together")
        .run(pfcount),
    Spec::of(MANY_KEYS, "pfmerge", -2, flag::WRITE | flag::DENYOOM | flag::WHOLE_VALUES)
        .summary("Adds what other HyperLogLogs have seen to the first one")
        .run(pfmerge),
    Spec::of(ONE_KEY, "pfdebug", 3, flag::WRITE | flag::DENYOOM | flag::ADMIN)
        .keys(Keys::Span { first: 2, last: 2, step: 1 })
        .complexity("O(1), with much work")
        .summary("Shows how a HyperLogLog is held, or makes it dense")
        .run(pfdebug),
    Spec::of(ONE_KEY, "pfselftest", 1, flag::ADMIN)
        .keys(Keys::None)
        .complexity("O(1), with very much work")
        .summary("Counts many elements and looks whether the estimates are good")
        .run(pfselftest),
];

const NOT_ONE: ClientError = ClientError::fixed("WRONGTYPE Key is not a valid HyperLogLog string value.");
const CORRUPTED: ClientError = ClientError::fixed("INVALIDOBJ Corrupted HLL object detected");

impl From<Corrupted> for Stop {
    fn from(_: Corrupted) -> Stop {
        CORRUPTED.into()
    }
}

/// Steps for setting one register of a sparse value, which is searched from its start.
const STEPS_PER_REGISTER: u32 = 4;
/// Steps for decoding all registers.
const STEPS_PER_SKETCH: u32 = 32;

fn read(tx: &mut Tx<'_>, key: KeyRef<'_>) -> Result<Option<(Row, HyperLogLog)>, Stop> {
    let Some(row) = string_row(tx, key)? else { return Ok(None) };
    let value = string::read(tx, key, &row)?;
    let sketch = HyperLogLog::parse(&value).ok_or(NOT_ONE)?;
    Ok(Some((row, sketch)))
}

fn read_or_empty(tx: &mut Tx<'_>, key: KeyRef<'_>) -> Result<(Option<Row>, HyperLogLog), Stop> {
    let found = read(tx, key)?;
    Ok(found.map_or_else(|| (None, HyperLogLog::empty()), |(row, sketch)| (Some(row), sketch)))
}

/// Stores the value; the key keeps its expiry.
fn write(tx: &mut Tx<'_>, key: KeyRef<'_>, old: Option<&Row>, sketch: &HyperLogLog) -> Result<(), Stop> {
    let expire_ms = old.and_then(|row| row.expire_ms);
    let row = Row { form: Form::Raw, expire_ms, ..string::create(tx, key, sketch.as_bytes())? };
    tx.put(key, row, Some(old.is_some()));
    tx.notify(Classes::STRING, "pfadd", key);
    Ok(())
}

fn pfadd(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let key = tx.key(args.get(1));
    let (old, mut sketch) = read_or_empty(tx, key)?;
    let mut changed = old.is_none();
    for element in args.iter(2) {
        tx.spend(STEPS_PER_REGISTER)?;
        // On a corrupted value, Redis keeps the elements that it has added so far; here a failing command
        // changes nothing.
        changed |= sketch.add(element)?;
    }
    if changed {
        write(tx, key, old.as_ref(), &sketch)?;
    }
    Ok(Reply::Int(i64::from(changed)))
}

/// Redis caches the cardinality of a single key in its value, although PFCOUNT only reads. Here it writes
/// nothing, so that it can run as a read. A value that has changed since Redis last counted it is counted again
/// by each call, which takes some tens of microseconds.
fn pfcount(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let count = if args.len() == 2 {
        tx.spend(STEPS_PER_SKETCH)?;
        read(tx, tx.key(args.get(1)))?.map_or(Ok(0), |(_, sketch)| sketch.count())?
    } else {
        union(tx, args)?.registers.estimate()
    };
    Ok(Reply::Int(count as i64))
}

/// The union of several HyperLogLogs.
#[derive(Default)]
struct Union {
    registers: Registers,
    /// Whether one of them is dense.
    dense: bool,
}

/// The union of all keys; missing keys count as empty.
fn union(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Union, Stop> {
    let mut union = Union::default();
    tx.for_each_together(args.iter(1), |tx, name| {
        tx.spend(STEPS_PER_SKETCH)?;
        if let Some((_, sketch)) = read(tx, tx.key(name))? {
            union.registers.merge(&sketch.registers()?);
            union.dense |= sketch.encoding() == Encoding::Dense;
        }
        Ok(())
    })?;
    Ok(union)
}

fn pfmerge(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    tx.note_misses(true);
    let Union { registers, dense } = union(tx, args)?;
    tx.note_misses(false);
    let key = tx.key(args.get(1));
    let (old, mut sketch) = read_or_empty(tx, key)?;
    if dense {
        sketch.make_dense()?;
    } else {
        let used = registers.iter().filter(|value| *value > 0).count();
        tx.spend(used as u32 * STEPS_PER_REGISTER)?;
    }
    sketch.merge(&registers)?;
    write(tx, key, old.as_ref(), &sketch)?;
    Ok(Reply::Ok)
}

fn pfdebug(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let key = tx.key(args.get(2));
    let missing = ClientError::fixed("ERR The specified key does not exist");
    let (row, mut sketch) = read(tx, key)?.ok_or(missing)?;
    let encoding = sketch.encoding();
    let reply = match args.get(1).to_ascii_lowercase().as_slice() {
        b"encoding" => return Ok(Reply::Simple(encoding.name())),
        b"decode" if encoding == Encoding::Dense => {
            return Err(ClientError::fixed("ERR HLL encoding is not sparse").into());
        }
        b"decode" => {
            let runs = sketch.runs().map(|run| run.map(|run| run.to_string()));
            return Ok(Reply::bulk(runs.collect::<Result<Vec<_>, Corrupted>>()?.join(" ")));
        }
        // As in Redis, reading the registers converts the value to the dense encoding.
        b"getreg" => {
            Reply::Array(sketch.registers()?.iter().map(|value| Reply::Int(i64::from(value))).collect())
        }
        b"todense" => Reply::Int(i64::from(encoding == Encoding::Sparse)),
        _ => {
            let given = quoted(args.get(1));
            return Err(ClientError::new(format!("ERR Unknown PFDEBUG subcommand '{given}'")).into());
        }
    };
    if sketch.make_dense()? {
        write(tx, key, Some(&row), &sketch)?;
    }
    Ok(reply)
}

/// Number of elements that the self-test adds. Redis adds ten times as many, which takes seconds.
const TEST_ELEMENTS: u64 = 1_000_000;

/// Adds the same elements to a sparse and to a dense value. At each power of ten, both counts must be equal and
/// close to the true number.
fn pfselftest(tx: &mut Tx<'_>, _: &Args<'_>) -> Result<Reply, Stop> {
    // Makes sure that it runs on the pool, not on a core.
    tx.spend(u32::MAX)?;
    let failed = |why: String| ClientError::new(format!("ERR TESTFAILED {why}"));
    let (mut sparse, mut dense) = (HyperLogLog::empty(), HyperLogLog::empty());
    dense.make_dense()?;
    let seed = tx.now_ms() << 32;
    let mut checkpoint = 1;
    for added in 1..=TEST_ELEMENTS {
        let element = (seed ^ added).to_le_bytes();
        sparse.add(&element)?;
        dense.add(&element)?;
        if added < checkpoint {
            continue;
        }
        if added <= 1_000 && sparse.encoding() != Encoding::Sparse {
            return Err(failed("sparse encoding not used".into()).into());
        }
        let count = dense.count()?;
        if sparse.registers()? != dense.registers()? || sparse.count()? != count {
            return Err(failed("dense/sparse disagree".into()).into());
        }
        let off = count.abs_diff(added);
        if off as f64 > tolerance(added) {
            return Err(failed(format!("Too big error. card:{added} abserr:{off}")).into());
        }
        checkpoint *= 10;
    }
    Ok(Reply::Ok)
}

/// Six standard errors, plus one element whose register was already in use.
fn tolerance(count: u64) -> f64 {
    1.0 + 6.0 * 1.04 / (REGISTERS as f64).sqrt() * count as f64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::tests::Server;
    use bytes::Bytes;
    use haypile_base::resp::testing::Words;
    use haypile_storage::store::row::Kind;

    impl Server {
        fn add(&mut self, key: &str, prefix: &str, count: usize) -> Reply {
            let elements: Vec<String> = (0..count).map(|n| format!("{prefix}{n}")).collect();
            let mut words: Vec<&[u8]> = vec![b"PFADD", key.as_bytes()];
            words.extend(elements.iter().map(|element| element.as_bytes()));
            self.run_words(&Words::of(&words))
        }

        fn stored(&mut self, key: &str) -> Bytes {
            match self.run(&format!("GET {key}")) {
                Reply::Bulk(value) => value.to_bytes(),
                other => panic!("no value: {other:?}"),
            }
        }

        fn set(&mut self, key: &str, value: &[u8]) {
            assert_eq!(self.run_words(&Words::of(&[b"SET", key.as_bytes(), value])), Reply::Ok);
        }
    }

    #[test]
    fn adding_answers_whether_anything_changed() {
        let mut server = Server::default();
        server.int("PFADD k", 1);
        server.int("PFADD k", 0);
        server.int("PFADD k a b c", 1);
        server.int("PFADD k c a", 0);
        server.int("PFCOUNT k", 3);
        let decoded = "Z:8436 v:1,1 Z:4274 v:2,1 Z:3068 v:1,1 Z:603";
        assert_eq!(server.run("PFDEBUG DECODE k"), Reply::text(decoded));
        assert_eq!(server.run("OBJECT ENCODING k"), Reply::text("raw"));
        assert_eq!(server.run("TYPE k"), Reply::Simple("string"));
    }

    /// Figures from redis-server 7.0.15.
    #[test]
    fn merges_are_those_of_redis() {
        for (count, union, one, encoding, crc) in
            [(500, 1001, 499, "sparse", 0x065d_878d), (2000, 3988, 1990, "dense", 0x1daf_9270)]
        {
            let mut server = Server::default();
            server.add("k1", "x", count);
            server.add("k2", "y", count);
            server.ok("PFMERGE m k1 k2 missing");
            server.int("PFCOUNT k1 k2", union);
            server.int("PFCOUNT m", union);
            server.int("PFCOUNT k1", one);
            assert_eq!(server.run("PFDEBUG ENCODING m"), Reply::Simple(encoding));
            assert_eq!(crc32fast::hash(&server.stored("m")), crc, "{count}");
        }
    }

    #[test]
    fn a_merge_with_a_dense_one_is_dense() {
        let mut server = Server::default();
        server.int("PFADD d x", 1);
        server.int("PFDEBUG TODENSE d", 1);
        server.int("PFDEBUG TODENSE d", 0);
        server.int("PFADD m y", 1);
        server.ok("PFMERGE m d");
        assert_eq!(server.run("PFDEBUG ENCODING m"), Reply::Simple("dense"));
        server.int("PFCOUNT m", 2);
        assert_eq!(crc32fast::hash(&server.stored("m")), 0x6580_c359);
    }

    #[test]
    fn changes_keep_the_end_and_new_keys_have_none() {
        let mut server = Server::default();
        server.int("PFADD k a", 1);
        server.int("EXPIRE k 1000", 1);
        server.int("PFADD k b", 1);
        server.int("PFADD other c", 1);
        server.ok("PFMERGE k other");
        server.int("PFDEBUG TODENSE k", 1);
        server.int("TTL k", 1000);
        server.ok("PFMERGE fresh k");
        server.int("TTL fresh", -1);
        server.ok("PFMERGE alone");
        server.int("EXISTS alone", 1);
    }

    #[test]
    fn counting_uses_what_redis_has_counted_and_writes_nothing() {
        let mut server = Server::default();
        server.int("PFCOUNT missing", 0);
        server.int("PFCOUNT missing gone", 0);
        server.int("PFADD k a b", 1);
        let words = Words::new("PFCOUNT k");
        let (reply, effects) = server.memory.run(server.scope, |tx| pfcount(tx, &words.args()));
        assert_eq!((reply.unwrap(), effects.len()), (Reply::Int(2), 0));
        let mut value = server.stored("k").to_vec();
        value[8..16].copy_from_slice(&77_u64.to_le_bytes());
        server.set("k", &value);
        server.int("PFCOUNT k", 77);
        server.int("PFCOUNT k k", 2);
        server.int("PFADD k a", 0);
        server.int("PFCOUNT k", 77);
        server.int("PFADD k c", 1);
        server.int("PFCOUNT k", 3);
    }

    #[test]
    fn looking_at_registers_makes_them_dense() {
        let mut server = Server::default();
        server.int("PFADD k a b c", 1);
        let Reply::Array(registers) = server.run("PFDEBUG getreg k") else { panic!("no registers") };
        assert_eq!(registers.len(), REGISTERS);
        assert_eq!((&registers[8436], &registers[12711]), (&Reply::Int(1), &Reply::Int(2)));
        assert_eq!(server.run("PFDEBUG ENCODING k"), Reply::Simple("dense"));
        server.fails("PFDEBUG DECODE k", "ERR HLL encoding is not sparse");
        server.fails("PFDEBUG nothing k", "ERR Unknown PFDEBUG subcommand 'nothing'");
        server.fails("PFDEBUG nothing missing", "ERR The specified key does not exist");
    }

    #[test]
    fn other_values_are_refused() {
        let mut server = Server::default();
        let list = Row { kind: Kind::List, ..Row::string(Bytes::new()) };
        server.memory.rows.insert((server.table, Bytes::from_static(b"list")), list);
        server.set("short", b"HYLL\x01");
        server.set("strange", b"HYLL\x02\0\0\0\0\0\0\0\0\0\0\x80\x7f\xff");
        server.set("cut", b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\x80");
        server.int("PFADD good a", 1);
        for (key, text) in [
            ("list", "WRONGTYPE Operation against a key holding the wrong kind of value"),
            ("short", "WRONGTYPE Key is not a valid HyperLogLog string value."),
            ("strange", "WRONGTYPE Key is not a valid HyperLogLog string value."),
            ("cut", "INVALIDOBJ Corrupted HLL object detected"),
        ] {
            for command in ["PFADD * a", "PFCOUNT *", "PFCOUNT good *", "PFMERGE good *", "PFDEBUG GETREG *"]
            {
                server.fails(&command.replace('*', key), text);
            }
        }
        server.int("PFADD cut", 0);
        server.int("PFCOUNT good", 1);
    }

    #[test]
    fn much_work_leaves_the_turn() {
        let mut server = Server::default();
        server.add("k", "x", 600);
        let few = haypile_storage::store::tx::Scope { steps_max: 2_000, ..server.scope };
        for line in ["PFMERGE m k", "PFSELFTEST"] {
            let (words, run) = (Words::new(line), if line == "PFSELFTEST" { pfselftest } else { pfmerge });
            assert!(
                matches!(server.memory.run(few, |tx| run(tx, &words.args())).0, Err(Stop::Long)),
                "{line}"
            );
        }
    }

    #[test]
    fn the_self_test_passes() {
        Server::default().ok("PFSELFTEST");
    }
}
