//! Tests of the store over a real RocksDB in a temporary directory.

use super::compaction_filter::IngestGuard;
use super::row::{Body, Kind, Row, STRING_PIECE_BYTES, Version};
use super::testing::{TestStore, compact, compact_range, done, frozen, options, shared, slot_of};
use super::*;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

const ONE: Generation = Generation(1);
const TWO: Generation = Generation(2);
/// A position before all entries of the time index.
const START: Due<'_> = Due { expire_ms: 0, incarnation: Generation::SYSTEM, name: b"" };

fn element(generation: Generation, name: &[u8], version: Version, sub: &[u8]) -> ElementKey {
    ElementKey::new(generation, name, version, sub)
}

fn string(value: &[u8]) -> Row {
    Row::string(Bytes::copy_from_slice(value))
}

fn pieces(version: u64, count: usize) -> Row {
    let len = (count * STRING_PIECE_BYTES) as u64;
    Row { body: Body::Pieces { version: Version(version), len }, ..string(b"") }
}

/// Hardly compressible, so that file sizes are predictable.
fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut random = fastrand::Rng::with_seed(seed);
    (0..len).map(|_| random.u8(..)).collect()
}

fn names(mut scan: RowScan<'_>) -> (Vec<Vec<u8>>, Step<()>) {
    let mut names = Vec::new();
    loop {
        match scan.next().unwrap() {
            Step::Item(item) => names.push(item.name.to_vec()),
            Step::End => return (names, Step::End),
            Step::Miss => return (names, Step::Miss),
        }
    }
}

#[test]
fn what_is_written_is_read_back_from_memory_and_from_files() {
    let dir = tempfile::tempdir().unwrap();
    let mut filled = TestStore::open(dir.path());
    filled.element(&element(ONE, b"b", Version(7), &[0, 0, 0, 0]), b"piece");
    filled.put(ONE, b"b", pieces(7, 1));
    filled.put(ONE, b"a", string(b"1"));
    filled.put(TWO, b"a", string(b"other slot"));
    filled.put(ONE, b"gone", string(b"x"));
    filled.delete(ONE, b"gone");
    filled.slots.push(slot_of(ONE));
    for sealed in [false, true] {
        filled.reader().with_snapshot(|view| {
            assert_eq!(view.row(ONE, b"a").unwrap(), Cached::Found(string(b"1")));
            assert_eq!(view.row(TWO, b"a").unwrap(), Cached::Found(string(b"other slot")));
            assert_eq!(view.row(ONE, b"gone").unwrap(), Cached::Absent);
            let piece = view.element(&element(ONE, b"b", Version(7), &[0, 0, 0, 0])).unwrap();
            assert_eq!(piece, Cached::Found(Bytes::from_static(b"piece")));
        });
        assert_eq!(filled.store.persisted_lsn().unwrap(), sealed.then_some(9));
        filled.flush(9);
    }
    assert_eq!(
        filled.store.row_cached(ONE, b"a").unwrap(),
        Cached::Found(string(b"1")),
        "new blocks are in memory"
    );
    drop(filled);
    let filled = TestStore::open(dir.path());
    assert_eq!(filled.store.complete_lsn().unwrap(), Some(9));
    assert_eq!(filled.store.slot_entries().unwrap(), [slot_of(ONE)]);
}

/// Random writes of rows and elements, in files, in a frozen memtable and in a current one, against a model.
#[test]
fn scans_merge_memtables_with_files() {
    let dir = tempfile::tempdir().unwrap();
    let mut filled = TestStore::open(dir.path());
    let mut random = fastrand::Rng::with_seed(3);
    let (mut rows, mut elements) = (BTreeMap::new(), BTreeMap::new());
    let mut write = |memtable: &mut Memtable| {
        for _ in 0..60 {
            let (name, sub, value) = (vec![random.u8(..40)], vec![random.u8(..40)], random.u8(1..));
            let value = (value > 60).then_some(value);
            memtable.put_row(ONE, &name, value.map(|value| string(&[value])), 1);
            let bytes = value.map(|value| Bytes::copy_from_slice(&[value]));
            memtable.put_element(element(ONE, b"k", Version(3), &sub).parts(), bytes, false, 1);
            match value {
                Some(value) => drop((rows.insert(name, value), elements.insert(sub, value))),
                None => drop((rows.remove(&name), elements.remove(&sub))),
            }
        }
        (rows.clone(), elements.clone())
    };
    for round in 1..40 {
        write(&mut filled.memtable);
        filled.put(ONE, b"k", pieces(3, 1));
        filled.flush(round);
        let mut frozen = Memtable::default();
        write(&mut frozen);
        let (mut rows, elements) = write(&mut filled.memtable);
        rows.insert(b"k".to_vec(), 0);
        let memtables = [filled.memtable.clone(), frozen.clone()].map(std::sync::Arc::new);
        filled.store.reader_with(memtables.into_iter().collect()).with_snapshot(|view| {
            for backward in [false, true] {
                let mut right: Vec<_> =
                    rows.keys().filter(|name| name.as_slice() > &[7u8][..]).cloned().collect();
                let mut subs: Vec<_> = elements
                    .range(vec![5]..vec![30])
                    .map(|(sub, value)| (sub.clone(), vec![*value]))
                    .collect();
                if backward {
                    right.reverse();
                    subs.reverse();
                }
                assert_eq!(
                    names(view.rows_between(ONE, Excluded(&[7]), Unbounded, backward)),
                    (right, Step::End)
                );
                let range = tx::Subs { backward, ..tx::Subs::new(&[5], &[30]) };
                let range = ElementRange::new(ONE, b"k", Version(3), &range);
                let mut seen = Vec::new();
                let end = view.elements(&range, &mut |sub, value| {
                    seen.push((sub.to_vec(), value.to_vec()));
                    Ok(true)
                });
                assert_eq!((seen, end.unwrap()), (subs, Step::End));
            }
            let mut entries = (0, 0);
            let visit = &mut |element: bool, _: &[u8], _: &[u8]| {
                *(if element { &mut entries.1 } else { &mut entries.0 }) += 1;
                true
            };
            view.entries(ONE, visit).unwrap();
            assert_eq!(entries, (rows.len(), elements.len()));
        });
        // The next round continues from this state.
        let newest = std::mem::replace(&mut filled.memtable, frozen);
        filled.flush(round);
        filled.memtable = newest;
    }
}

#[test]
fn after_reopening_a_read_misses_is_warmed_and_hits() {
    let dir = tempfile::tempdir().unwrap();
    {
        let mut filled = TestStore::open(dir.path());
        for at in 0..20_000u32 {
            filled.put(ONE, &at.to_be_bytes(), string(&noise(u64::from(at), 100)));
        }
        for piece in 0..2u32 {
            let value = noise(piece.into(), STRING_PIECE_BYTES);
            filled.element(&element(ONE, b"long", Version(3), &piece.to_be_bytes()), &value);
        }
        filled.put(ONE, b"long", pieces(3, 2));
        filled.flush(1);
    }
    let store = TestStore::open(dir.path()).store;
    let name = 777u32.to_be_bytes();
    assert_eq!(store.row_cached(ONE, &name).unwrap(), Cached::Miss);
    assert_eq!(
        store.element_cached(&element(ONE, b"long", Version(3), &[0, 0, 0, 1])).unwrap(),
        Cached::Miss
    );
    let (seen, end) = names(store.view_cached().rows(ONE, None));
    assert_eq!(end, Step::Miss, "after {} rows", seen.len());
    assert_eq!(store.view_cached().count_rows(ONE, 0).unwrap(), Step::Miss);

    let of_piece = element(ONE, b"long", Version(3), &[0, 0, 0, 1]);
    let wanted = [Wanted::row(ONE, &name), Wanted::element(&of_piece)];
    let [row, piece] = wanted.map(|wanted| store.cold_read(wanted).read().unwrap().expect("both are keys"));
    assert_eq!(row.row(ONE, &name).unwrap(), Cached::Found(string(&noise(777, 100))));
    assert_eq!((row.row(ONE, b"long").unwrap(), row.element(&of_piece)), (Cached::Miss, Cached::Miss));
    assert_eq!(piece.element(&of_piece), Cached::Found(Bytes::from(noise(1, STRING_PIECE_BYTES))));
    let nothing = store.cold_read(Wanted::row(ONE, b"nobody")).read().unwrap().expect("a key");
    assert_eq!(nothing.row(ONE, b"nobody").unwrap(), Cached::Absent);
    assert_eq!(store.row_cached(ONE, &name).unwrap(), Cached::Found(string(&noise(777, 100))));
    let piece = store.element_cached(&element(ONE, b"long", Version(3), &[0, 0, 0, 1])).unwrap();
    assert_eq!(piece, Cached::Found(Bytes::from(noise(1, STRING_PIECE_BYTES))));
    let (seen, end) = names(store.view_cached().rows(ONE, Some(&name)));
    assert!(
        end == Step::Miss && seen.len() < 19_000,
        "one block is warm, the others are not: {}",
        seen.len()
    );

    assert_eq!(store.reader().with_snapshot(|view| view.count_rows(ONE, 0)).unwrap(), counted(20_001, 0, 0));
    let (seen, end) = names(store.reader().view().rows(ONE, None));
    assert_eq!((seen.len(), end), (20_001, Step::End));
    let (again, end) = names(store.view_cached().rows(ONE, None));
    assert_eq!((again, end), (seen, Step::End), "the scan of every tier has warmed the cache");
}

fn counted(living: u64, expiring: u64, expired: u64) -> Step<RowCounts> {
    Step::Item(RowCounts { living, expiring, expired })
}

#[test]
fn scans_keep_to_their_generation_and_start_behind_a_name() {
    let dir = tempfile::tempdir().unwrap();
    let mut filled = TestStore::open(dir.path());
    for name in [&b""[..], b"a", b"a\0", b"b", b"\xff\xff\xff\xff\xff"] {
        filled.put(ONE, name, Row { expire_ms: Some(10), ..string(b"v") });
    }
    filled.put(TWO, b"", pieces(1, 1));
    for _ in 0..2 {
        filled.reader().with_snapshot(|view| {
            let all = |after| names(view.rows(ONE, after)).0;
            assert_eq!(all(None), [&b""[..], b"a", b"a\0", b"b", b"\xff\xff\xff\xff\xff"]);
            assert_eq!(all(Some(b"")), [&b"a"[..], b"a\0", b"b", b"\xff\xff\xff\xff\xff"]);
            assert_eq!(all(Some(b"a")), [&b"a\0"[..], b"b", b"\xff\xff\xff\xff\xff"]);
            let mut rows = view.rows(ONE, None);
            assert_eq!(rows.skip(3).unwrap(), Step::Item(()));
            let Step::Item(item) = rows.next().unwrap() else { panic!("there is a fourth row") };
            assert_eq!(item.name, b"b");
            assert_eq!(item.head().unwrap(), RowHead { kind: Kind::String, expire_ms: Some(10) });
            assert_eq!(item.row().unwrap(), Row { expire_ms: Some(10), ..string(b"v") });
            assert_eq!(rows.skip(2).unwrap(), Step::End);
            assert!(matches!(rows.next().unwrap(), Step::End), "an ended scan stays ended");
            let mut rows = view.rows(TWO, None);
            let Step::Item(item) = rows.next().unwrap() else { panic!("there is a row") };
            assert_eq!(item.head().unwrap(), RowHead { kind: Kind::String, expire_ms: None });
            assert_eq!(view.count_rows(ONE, 9).unwrap(), counted(5, 5, 0));
            assert_eq!(view.count_rows(ONE, 10).unwrap(), counted(0, 0, 5));
        });
        filled.flush(1);
    }
    assert_eq!(filled.store.reader().view().generations().unwrap(), [ONE, TWO]);
}

#[test]
fn rows_between_two_names_come_from_either_end() {
    let dir = tempfile::tempdir().unwrap();
    let mut filled = TestStore::open(dir.path());
    for name in ["a", "b", "ba", "c"] {
        filled.put(TWO, name.as_bytes(), string(b""));
        filled.put(ONE, b"neighbour", string(b""));
        filled.put(Generation(3), b"neighbour", string(b""));
    }
    let long = [&b"b"[..], &[b'a'; 70_000]].concat();
    for _ in 0..2 {
        filled.reader().with_snapshot(|view| {
            for (low, high, expected) in [
                (Unbounded, Unbounded, vec!["a", "b", "ba", "c"]),
                (Included(&b"b"[..]), Included(&b"c"[..]), vec!["b", "ba", "c"]),
                (Excluded(b"b"), Excluded(b"c"), vec!["ba"]),
                (Included(b"aa"), Included(b"bb"), vec!["b", "ba"]),
                (Included(b"d"), Unbounded, vec![]),
                (Included(b"c"), Excluded(b"b"), vec![]),
                (Included(&long), Unbounded, vec!["c"]),
                (Unbounded, Included(&long), vec!["a", "b", "ba"]),
            ] {
                let mut expected: Vec<_> = expected.iter().map(|name| name.as_bytes().to_vec()).collect();
                assert_eq!(names(view.rows_between(TWO, low, high, false)), (expected.clone(), Step::End));
                expected.reverse();
                assert_eq!(names(view.rows_between(TWO, low, high, true)), (expected, Step::End));
            }
        });
        filled.flush(1);
    }
}

#[test]
fn expiring_rows_are_found_when_due() {
    let dir = tempfile::tempdir().unwrap();
    let mut filled = TestStore::open(dir.path());
    let at = |expire_ms| Row { expire_ms: Some(expire_ms), ..string(b"v") };
    filled.put(ONE, b"late", at(3000));
    filled.put(TWO, b"soon", at(1000));
    filled.put(ONE, b"never", string(b"v"));
    filled.put(ONE, b"exactly", at(2000));
    filled.put(ONE, b"far", at(u64::MAX));
    filled.flush(1);
    let due = |store: &Store, now_ms| {
        let reader = store.reader();
        let view = reader.view();
        let mut scan = view.due(START, now_ms);
        let mut found = Vec::new();
        while let Step::Item(due) = scan.next().unwrap() {
            found.push((due.expire_ms, due.incarnation, due.name.to_vec()));
        }
        found
    };
    assert_eq!(due(&filled.store, 999), []);
    assert_eq!(due(&filled.store, 2000), [(1000, TWO, b"soon".to_vec()), (2000, ONE, b"exactly".to_vec())]);
    filled.delete(TWO, b"soon");
    filled.put(ONE, b"exactly", at(2000));
    filled.due_done.extend([done(1000, TWO, b"soon"), done(2000, ONE, b"exactly")]);
    filled.flush(2);
    assert_eq!(due(&filled.store, 3000), [(2000, ONE, b"exactly".to_vec()), (3000, ONE, b"late".to_vec())]);
}

#[test]
fn a_reader_sees_the_state_in_which_it_was_made() {
    let dir = tempfile::tempdir().unwrap();
    let mut filled = TestStore::open(dir.path());
    filled.put(ONE, b"a", string(b"before"));
    put_long(&mut filled, b"long", 1 << 16, 50);
    filled.flush(1);
    filled.put(ONE, b"b", string(b"in memory"));
    let [begun, late] = [(); 2].map(|()| filled.reader());
    let sees = |reader: &Reader| {
        reader.with_snapshot(|view| {
            assert_eq!(view.row(ONE, b"a").unwrap(), Cached::Found(string(b"before")));
            assert_eq!(names(view.rows(ONE, None)).0, [&b"a"[..], b"b", b"long"]);
            let piece = view.element(&element(ONE, b"long", Version(1 << 16), &7u32.to_be_bytes()));
            assert!(matches!(piece.unwrap(), Cached::Found(_)));
        });
    };
    sees(&begun);
    filled.put(ONE, b"a", string(b"after"));
    filled.put(ONE, b"c", string(b"new"));
    filled.delete(ONE, b"b");
    filled.delete(ONE, b"long");
    filled.flush(2);
    compact(&filled.store);
    filled.put(ONE, b"a", string(b"later still"));
    filled.flush(3);
    compact(&filled.store);
    [begun, late].iter().for_each(sees);
    assert_eq!(filled.store.row_cached(ONE, b"a").unwrap(), Cached::Found(string(b"later still")));
    compact(&filled.store);
    assert_eq!(element_count(&filled.store, b"long", 1 << 16, 50), 0, "no reader needs them now");
}

/// A large commit may be half in files when its row is written: a reader finds the row in memory alone.
#[test]
fn a_reader_keeps_elements_whose_row_is_not_in_files() {
    let dir = tempfile::tempdir().unwrap();
    let mut filled = TestStore::open(dir.path());
    let pin = filled.store.pin(false);
    put_long(&mut filled, b"long", 1 << 16, 50);
    filled.delete(ONE, b"long");
    filled.flush(1);
    filled.put(ONE, b"long", pieces(1 << 16, 50));
    let reader = filled.reader();
    reader.with_snapshot(|view| {
        filled.flush(2);
        drop(pin);
        filled.delete(ONE, b"long");
        filled.flush(3);
        compact(&filled.store);
        let piece = view.element(&element(ONE, b"long", Version(1 << 16), &7u32.to_be_bytes()));
        assert!(matches!(piece.unwrap(), Cached::Found(_)));
        assert_eq!(element_count(&filled.store, b"long", 1 << 16, 50), 50);
    });
    drop(reader);
    compact(&filled.store);
    assert_eq!(element_count(&filled.store, b"long", 1 << 16, 50), 0);
}

/// When a slot is rewound, a deleted collection comes back under its old keys.
#[test]
fn elements_that_come_again_before_their_row_stay() {
    let dir = tempfile::tempdir().unwrap();
    let mut filled = TestStore::open(dir.path());
    put_long(&mut filled, b"long", 1 << 16, 50);
    filled.flush(1);
    filled.delete(ONE, b"long");
    filled.flush(2);
    let pin = filled.store.pin(true);
    for piece in 0..50u32 {
        filled.element(&element(ONE, b"long", Version(1 << 16), &piece.to_be_bytes()), &[7; 100]);
    }
    filled.flush(3);
    compact(&filled.store);
    filled.put(ONE, b"long", pieces(1 << 16, 50));
    filled.flush(4);
    drop(pin);
    compact(&filled.store);
    assert_eq!(element_count(&filled.store, b"long", 1 << 16, 50), 50);
}

fn element_count(store: &Store, name: &[u8], version: u64, count: usize) -> usize {
    let reader = store.reader();
    let view = reader.view();
    let found = |piece: &usize| {
        let sub = (*piece as u32).to_be_bytes();
        matches!(view.element(&element(ONE, name, Version(version), &sub)).unwrap(), Cached::Found(_))
    };
    (0..count).filter(found).count()
}

fn put_long(filled: &mut TestStore, name: &[u8], version: u64, count: usize) {
    for piece in 0..count as u32 {
        filled.element(&element(ONE, name, Version(version), &piece.to_be_bytes()), &[7; 100]);
    }
    filled.put(ONE, name, pieces(version, count));
}

#[test]
fn compaction_forgets_old_elements_only_once_the_files_say_so() {
    let dir = tempfile::tempdir().unwrap();
    let mut filled = TestStore::open(dir.path());
    for (version, name) in [(1, &b"deleted"[..]), (2, b"replaced"), (3, b"shortened"), (4, b"kept")] {
        put_long(&mut filled, name, version << 16, 50);
    }
    filled.flush(4);
    let changes = |filled: &mut TestStore| {
        put_long(filled, b"replaced", 5 << 16, 50);
        filled.delete(ONE, b"deleted");
        filled.put(ONE, b"shortened", string(b"inline"));
    };
    let counts = |store: &Store| {
        [(&b"deleted"[..], 1), (b"replaced", 2), (b"shortened", 3), (b"kept", 4)]
            .map(|(name, version)| element_count(store, name, version << 16, 50))
    };

    // The deletion is not in files: a crash would undo it, so the elements must still be there.
    changes(&mut filled);
    let deleted = [0u32, u32::MAX]
        .map(|sub| key::element_key(ONE, b"deleted", Version(1 << 16), &sub.to_be_bytes()).to_vec());
    compact_range(&filled.store, key::Family::Element, Some(deleted));
    assert_eq!(counts(&filled.store), [50; 4]);

    let reader = filled.store.reader();
    reader.with_snapshot(|_| {
        filled.flush(6);
        compact(&filled.store);
        assert_eq!(counts(&filled.store), [50; 4], "the snapshot may still need them");
        assert_eq!(element_count(&filled.store, b"replaced", 5 << 16, 50), 50);
    });
    drop(reader);
    filled.store.reader().with_snapshot(|_| compact(&filled.store));
    assert_eq!(counts(&filled.store), [0, 0, 0, 50], "they were garbage before this snapshot");
    assert_eq!(element_count(&filled.store, b"replaced", 5 << 16, 50), 50);
}

fn give_back(store: &Store, name: &[u8], version: u64) -> Compacted {
    let dead = DeadElements { incarnation: ONE, name: name.into(), version: Version(version << 16) };
    store.compact_job(&dead).run().unwrap()
}

#[test]
fn dead_elements_leave_the_lowest_level_and_nothing_else_goes() {
    let dir = tempfile::tempdir().unwrap();
    let mut filled = TestStore::open(dir.path());
    for (version, name) in [(1, &b"a"[..]), (2, b"m"), (3, b"r"), (4, b"z")] {
        put_long(&mut filled, name, version << 16, 50);
    }
    filled.flush(4);
    compact(&filled.store);
    filled.store.reader().with_snapshot(|_| {
        filled.delete(ONE, b"m");
        filled.flush(5);
        assert_eq!(give_back(&filled.store, b"m", 2), Compacted::Pinned, "the snapshot may still need them");
    });
    // A reader of another key does not keep them.
    let others = [(ONE, Bytes::from_static(b"a"))];
    filled.store.reader().with_snapshot_of(Some(&others), |_| {
        put_long(&mut filled, b"r", 5 << 16, 50);
        filled.flush(6);
        assert_eq!(give_back(&filled.store, b"r", 3), Compacted::Done);
    });
    let counts = |store: &Store| {
        [(&b"a"[..], 1), (b"m", 2), (b"r", 3), (b"r", 5), (b"z", 4)]
            .map(|(name, version)| element_count(store, name, version << 16, 50))
    };
    assert_eq!(counts(&filled.store), [50, 0, 0, 50, 50], "they were in one file");
    assert_eq!(give_back(&filled.store, b"m", 2), Compacted::Done);
    // The deletion is not in files: a crash could bring the key back.
    filled.delete(ONE, b"z");
    assert_eq!(give_back(&filled.store, b"z", 4), Compacted::Partly);
    assert_eq!(counts(&filled.store), [50, 0, 0, 50, 50]);
}

/// A large commit is applied in pieces, its elements before the row that names them.
#[test]
fn elements_that_wait_for_their_row_stay_and_older_garbage_goes() {
    let dir = tempfile::tempdir().unwrap();
    let mut filled = TestStore::open(dir.path());
    put_long(&mut filled, b"old", 1 << 16, 50);
    filled.flush(1);
    filled.delete(ONE, b"old");
    filled.flush(2);
    let pin = filled.store.pin(false);
    for piece in 0..50u32 {
        filled.element(&element(ONE, b"new", Version(3 << 16), &piece.to_be_bytes()), &[7; 100]);
    }
    filled.flush(3);
    compact(&filled.store);
    assert_eq!(element_count(&filled.store, b"old", 1 << 16, 50), 0);
    assert_eq!(element_count(&filled.store, b"new", 3 << 16, 50), 50);
    drop(pin);
    compact(&filled.store);
    assert_eq!(element_count(&filled.store, b"new", 3 << 16, 50), 0, "no row has come");
}

#[test]
fn an_ingestion_keeps_only_the_elements_of_its_own_keys() {
    let dir = tempfile::tempdir().unwrap();
    let mut filled = TestStore::open(dir.path());
    put_long(&mut filled, b"old", 1 << 16, 50);
    filled.flush(1);
    filled.delete(ONE, b"old");
    filled.flush(2);
    let mut with_row = Memtable::default();
    with_row.put_row(ONE, b"new", Some(pieces(3 << 16, 50)), 3);
    let guard = IngestGuard::new(&filled.store.reader().open.filter_state, Some(Arc::new(with_row)));
    for piece in 0..50u32 {
        filled.element(&element(ONE, b"new", Version(3 << 16), &piece.to_be_bytes()), &[7; 100]);
    }
    filled.flush(3);
    compact(&filled.store);
    assert_eq!(element_count(&filled.store, b"old", 1 << 16, 50), 0);
    assert_eq!(element_count(&filled.store, b"new", 3 << 16, 50), 50);
    drop(guard);
    compact(&filled.store);
    assert_eq!(element_count(&filled.store, b"new", 3 << 16, 50), 0, "no row has come");
}

#[test]
fn a_flush_keeps_garbage_only_for_readers_that_have_yet_to_begin() {
    let dir = tempfile::tempdir().unwrap();
    let mut filled = TestStore::open(dir.path());
    for (lsn, has_reader) in [(1, false), (3, true)] {
        put_long(&mut filled, b"old", lsn << 16, 50);
        filled.flush(lsn);
        let _reader = has_reader.then(|| filled.reader());
        filled.delete(ONE, b"old");
        let mut sealed = frozen(std::mem::take(&mut filled.memtable), SystemRows::new(lsn + 1, lsn + 1));
        Arc::get_mut(&mut sealed).unwrap().readers = filled.store.readers_before();
        let files = filled.store.flush_job(100 + lsn, sealed.clone()).run().unwrap();
        filled.store.ingest_job(files, Vec::new()).run().unwrap();
        compact(&filled.store);
        assert_eq!(element_count(&filled.store, b"old", lsn << 16, 50), if has_reader { 50 } else { 0 });
    }
}

#[test]
fn a_file_that_is_damaged_before_its_ingestion_is_written_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut filled = TestStore::open(dir.path());
    put_long(&mut filled, b"long", 1 << 16, 50);
    let sealed = frozen(std::mem::take(&mut filled.memtable), SystemRows::new(1, 1));
    let files = filled.store.flush_job(100, sealed).run().unwrap();
    let rows = dir.path().join("copies/memtable-100-0.default");
    std::fs::write(&rows, vec![0; rows.metadata().unwrap().len() as usize]).unwrap();
    let ingested = filled.store.ingest_job(files, Vec::new()).run().unwrap();
    assert!(matches!(ingested, Ingested::All { .. }));
    compact(&filled.store);
    assert_eq!(element_count(&filled.store, b"long", 1 << 16, 50), 50);
}

#[test]
fn a_marker_keeps_the_values_of_its_own_command_only() {
    use transaction_records::{Marker, marker_of};
    let dir = tempfile::tempdir().unwrap();
    let mut filled = TestStore::open(dir.path());
    let versions = [3, 5, 7].map(|index| index << 16 | Version::UNPREPARED);
    versions.iter().for_each(|version| put_long(&mut filled, b"long", *version, 50));
    filled.put(ONE, b"long", pieces(versions[1], 50));
    let name = marker_of(haypile_base::slot::SlotHash::Crc16, haypile_base::slot::Slot(0), b"long");
    filled.put(ONE, &name, Marker { index: 7, key: b"long" }.row(1));
    for (lsn, left) in [(1, [0, 50, 50]), (2, [0, 50, 0])] {
        filled.flush(lsn);
        compact(&filled.store);
        assert_eq!(versions.map(|version| element_count(&filled.store, b"long", version, 50)), left);
        filled.delete(ONE, &name);
    }
}

#[test]
fn erasing_takes_one_generation() {
    let dir = tempfile::tempdir().unwrap();
    let mut filled = TestStore::open(dir.path());
    let three = Generation(3);
    for generation in [ONE, TWO, three] {
        for at in 0..500u32 {
            let row = Row { expire_ms: Some(9), ..string(&noise(at.into(), 200)) };
            filled.put(generation, &at.to_be_bytes(), row);
            filled.element(&element(generation, b"long", Version(1), &at.to_be_bytes()), &[1; 100]);
        }
        filled.put(generation, b"long", pieces(1, 1));
        filled.put(generation, b"", string(b"empty name"));
    }
    filled.flush(1);
    let job = filled.store.erase_job(vec![TWO]);
    assert_eq!(std::thread::spawn(move || job.run()).join().unwrap().unwrap(), Erased::Done);
    let reader = filled.store.reader();
    let view = reader.view();
    assert_eq!(view.generations().unwrap(), [ONE, three]);
    for (known, left) in [(&[ONE, TWO][..], &[three][..]), (&[three], &[ONE]), (&[ONE, three], &[])] {
        assert_eq!(view.generations_except(|of| known.contains(&of)).unwrap(), left);
    }
    assert_eq!(view.count_rows(ONE, 0).unwrap(), counted(502, 500, 0));
    assert_eq!(view.count_rows(TWO, 0).unwrap(), counted(0, 0, 0));
    assert_eq!(view.count_rows(three, 0).unwrap(), counted(502, 500, 0));
}

/// Most keys of a range are deleted, and scans must not have to skip their tombstones.
#[test]
fn where_most_is_deleted_files_are_compacted() {
    let dir = tempfile::tempdir().unwrap();
    let mut filled = TestStore::open(dir.path());
    let count = 2 * options::ENTRIES_NEAR as u32;
    (0..count).for_each(|at| filled.put(ONE, &at.to_be_bytes(), string(b"v")));
    filled.flush(1);
    (10..count).for_each(|at| filled.delete(ONE, &at.to_be_bytes()));
    let sealed = frozen(std::mem::take(&mut filled.memtable), SystemRows::new(2, 2));
    let files = filled.store.flush_job(100, sealed).run().unwrap();
    let taken = filled.store.ingest_job(files, Vec::new()).run().unwrap();
    let Ingested::All { deleted: job, .. } = taken else { panic!("there is space") };
    let bytes = || filled.store.stats().unwrap().live_bytes;
    let before = bytes();
    job.run(true);
    assert!(bytes() < before / 4, "{} of {before} bytes are left", bytes());
}

/// Short-lived keys must leave no tombstones for scans to skip.
#[test]
fn only_what_files_have_is_deleted_there() {
    let dir = tempfile::tempdir().unwrap();
    let mut filled = TestStore::open(dir.path());
    filled.put(ONE, b"filed", string(b"v"));
    filled.flush(1);
    for name in [&b"filed"[..], b"short-lived"] {
        filled.put(ONE, name, string(b"w"));
        filled.delete(ONE, name);
    }
    let sealed = frozen(std::mem::take(&mut filled.memtable), SystemRows::new(2, 2));
    let files = filled.store.flush_job(100, sealed).run().unwrap();
    let taken = filled.store.ingest_job(files, Vec::new()).run().unwrap();
    let Ingested::All { deleted, .. } = taken else { panic!("there is space") };
    assert_eq!(deleted.rows, 1);
    let reader = filled.store.reader();
    assert_eq!(reader.view().row(ONE, b"filed").unwrap(), Cached::Absent);
}

#[test]
fn strange_directories_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    {
        let filled = TestStore::open(dir.path());
        let db = &filled.store.reader().open.db;
        let mut write = rocksdb::WriteOptions::default();
        write.disable_wal(true);
        let key = key::row_key(Generation::SYSTEM, &key::system::FORMAT);
        db.put_opt(&key, (FORMAT_MAX + 1).to_be_bytes(), &write).unwrap();
        db.flush().unwrap();
    }
    let newer = Store::open(dir.path(), &options(), &shared()).err().expect("refused").to_string();
    assert!(newer.contains("has format 9") && newer.contains("knows up to 8"), "{newer}");

    let dir = tempfile::tempdir().unwrap();
    rocksdb::DB::open_default(dir.path()).unwrap().put(b"key", b"value").unwrap();
    let foreign = Store::open(dir.path(), &options(), &shared()).err().expect("refused");
    assert!(matches!(foreign, StoreError::Foreign { .. }), "{foreign}");

    let dir = tempfile::tempdir().unwrap();
    let none = Store::open(dir.path(), &StoreOptions { create: false, ..options() }, &shared());
    assert!(none.is_err(), "nothing is made unasked");
}
