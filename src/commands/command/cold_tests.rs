//! Tests that one run of a command asks for all the rows or elements that it lacks.

use super::KeyCommand;
use super::tests::{Server, find};
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_base::resp::args::Args;
use haypile_base::resp::testing::Words;
use haypile_base::slot::{Slot, TableId};
use haypile_storage::store::row::{Row, Version};
use haypile_storage::store::tx::testing::{Memory, scope};
use haypile_storage::store::tx::{KeyRef, Source, Subs, Visit};
use std::collections::BTreeSet;

/// Has the rows of `memory`. It misses all other rows, and all elements.
struct OnlyRows<'m> {
    memory: &'m mut Memory,
    missed: BTreeSet<Vec<u8>>,
}

impl OnlyRows<'_> {
    fn miss(&mut self, name: &[u8]) -> Stop {
        self.missed.insert(name.to_vec());
        Stop::Cold
    }
}

impl Source for OnlyRows<'_> {
    fn row(&mut self, key: KeyRef<'_>) -> Result<Option<Row>, Stop> {
        let row = self.memory.row(key)?;
        if row.is_some() { Ok(row) } else { Err(self.miss(key.name)) }
    }

    fn element(&mut self, _: KeyRef<'_>, _: Version, sub: &[u8]) -> Result<Option<Bytes>, Stop> {
        Err(self.miss(sub))
    }

    fn scan(&mut self, _: KeyRef<'_>, _: Version, subs: &Subs, _: &mut Visit<'_>) -> Result<(), Stop> {
        Err(self.miss(&subs.from))
    }

    fn next_index(&mut self, table: TableId, slot: Slot) -> u64 {
        self.memory.next_index(table, slot)
    }
}

fn misses(server: &mut Server, line: &str) -> usize {
    let words = Words::new(line);
    misses_of(server, find(&words), &words.args()).expect(line)
}

/// Number of distinct misses in one run. None unless it stops as cold, without effects.
pub(crate) fn misses_of(server: &mut Server, command: &'static KeyCommand, args: &Args<'_>) -> Option<usize> {
    let mut source = OnlyRows { memory: &mut server.memory, missed: BTreeSet::new() };
    let done = command.execute(&mut source, scope(), args);
    (matches!(done.reply, Err(Stop::Cold)) && done.effects.is_empty()).then_some(source.missed.len())
}

#[test]
fn one_run_names_all_misses() {
    let mut server = Server::default();
    for at in 0..200 {
        for line in [format!("HSET h {at} v"), format!("SADD s {at}"), format!("ZADD z 1 {at}")] {
            server.int(&line, 1);
        }
    }
    for line in [
        "MGET a b h c",
        "EXISTS a h b c",
        "DEL a h b c",
        "MSETNX a 1 b 2 c 3",
        "SINTER a s b c",
        "SUNIONSTORE s a b c",
        "ZUNION 4 a z b c",
        "PFCOUNT a b c",
        "BITOP OR a a b c",
        "HMGET h a b c",
        "HSET h a 1 b 2 c 3",
        "HDEL h a b c",
        "HTTL h FIELDS 3 a b c",
        "HEXPIRE h 10 FIELDS 3 a b c",
        "HGETDEL h FIELDS 3 a b c",
        "HGETEX h EX 10 FIELDS 3 a b c",
        "HSETEX h FNX FIELDS 3 a 1 b 2 c 3",
        "HSETEX h FIELDS 3 a 1 b 2 c 3",
        "SADD s a b c",
        "SREM s a b c",
        "SMISMEMBER s a b c",
        "ZADD z 1 a 2 b 3 c",
        "ZREM z a b c",
        "ZMSCORE z a b c",
        "GEOPOS z a b c",
    ] {
        assert_eq!(misses(&mut server, line), 3, "{line}");
    }
    server.int("SETRANGE long 99999 x", 100_000);
    assert_eq!(misses(&mut server, "GET long"), 7);
    assert_eq!(misses(&mut server, "RENAME long other"), 7);
}

#[test]
fn a_client_error_behind_a_miss_waits_for_the_next_run() {
    let mut server = Server::default();
    (0..200).for_each(|at| server.int(&format!("SADD s {at}"), 1));
    assert_eq!(misses(&mut server, &format!("SADD s a {} b", "x".repeat(70_000))), 1);
}
