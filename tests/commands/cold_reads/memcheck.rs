//! Reads from disk under Valgrind's memcheck: accesses outside of a buffer, or after it was freed, in the replacement of
//! `pread`, the disk ring, and the code that decodes whole and damaged blocks.

use super::{KEYS, filled, has_ring_and_disk, key, read, ring_entries, start_cold, value};
use haypile_tests::args;
use haypile_tests::damage::{flip_in, scrub, status};
use haypile_tests::filling::each;
use haypile_tests::harness::{Server, Value, installed};
use haypile_tests::nodes::eventually;
use haypile_tests::preload::preload;
use std::ops::Range;
use tempfile::TempDir;

/// Keys after those of `filled`, whose blocks are compressed.
const COMPRESSED: Range<usize> = 90_000..92_000;
/// Far from the ends of its file and from `WHOLE`.
const DAMAGED_STRING: u64 = 750;
/// Fields are stored in the order of their hashes, so the damaged one needs a key of its own, with these fields.
const OTHER_FIELDS: Range<usize> = 80_000..80_400;
const DAMAGED_FIELD: u64 = 80_200;
const WHOLE: Range<u64> = 1_000..KEYS / 2;

fn compressible(at: usize) -> Vec<u8> {
    value(at as u64)[..200].repeat(5)
}

/// The words that run a server under memcheck, which ends it at the first error, and the directory of their library.
fn memcheck() -> (TempDir, Vec<String>) {
    let (dir, mut under) = preload(include_str!("memcheck.c"));
    let words = [
        "valgrind",
        // jemalloc is linked into the program.
        "--soname-synonyms=somalloc=NONE",
        // Valgrind does not see what the kernel writes for an io_uring.
        "--undef-value-errors=no",
        "--read-inline-info=no",
        "--fair-sched=yes",
        "--leak-check=no",
        "--exit-on-first-error=yes",
        "--error-exitcode=99",
    ];
    under.extend(words.map(str::to_owned));
    (dir, under)
}

/// A server that has ended, with bad blocks in its files.
fn damaged(direct_reads: &str) -> Server {
    let mut server = filled(direct_reads);
    server.restart();
    each(&mut server.client(), COMPRESSED, |at| args!["SET", key(at as u64), compressible(at)]);
    each(&mut server.client(), OTHER_FIELDS, |at| args!["HSET", "other", at.to_string(), value(at as u64)]);
    server.terminate();
    assert!([DAMAGED_STRING, DAMAGED_FIELD].iter().all(|at| flip_in(&server, &value(*at)[500..516]) > 0));
    server
}

#[test]
#[ignore = "takes a minute: make test-long"]
fn reads_of_whole_and_damaged_blocks_stay_within_their_memory() {
    if !installed("valgrind") {
        return;
    }
    let (_library, under) = memcheck();
    for direct_reads in ["no", "yes"] {
        let mut server = damaged(direct_reads);
        server.options.under.clone_from(&under);
        let mut client = start_cold(&mut server);
        if !has_ring_and_disk(&server) {
            return;
        }
        for at in COMPRESSED.step_by(21) {
            assert_eq!(client.must(&args!["GET", key(at as u64)]), Value::Bulk(compressible(at)));
        }
        // The ring joins the requests of a pipeline.
        let replies = client.must_all(&Vec::from_iter(WHOLE.step_by(7).map(read)));
        let wrong = WHOLE.step_by(7).zip(replies).filter(|(at, reply)| *reply != Value::Bulk(value(*at)));
        assert_eq!(Vec::from_iter(wrong.map(|(at, reply)| (at, reply.error_text()))), []);
        // Without `cachestat`, a quick disk may have answered a read through the page cache without the ring.
        assert!(
            direct_reads == "no" || ring_entries(&server) > Some(100),
            "RocksDB has not called our pread"
        );
        assert!(!client.ask("HSCAN hash 0 COUNT 300").items()[1].items().is_empty());
        for command in [read(DAMAGED_STRING), args!["HGET", "other", DAMAGED_FIELD.to_string()]] {
            let said = client.must(&command).error_text();
            assert!(said.contains("checksum"), "{said}");
        }
        // The scrub and the repair decode all blocks without RocksDB.
        scrub(&server);
        eventually("the files are replaced", || {
            let now = status(&server);
            now["damaged_slots"] != 0 && now["unreplaced_files"] == 0
        });
        server.terminate();
        assert!(server.log_tail().contains("ERROR SUMMARY: 0 errors"));
    }
}
