//! A store whose pieces lie in two column families must act as if they lay in one.

use crate::store::key::Family;
use crate::store::row::{Body, STRING_PIECE_BYTES, Version};
use crate::store::sizes::Sizes;
use crate::store::testing::{TestStore, compact, frozen};
use crate::store::*;
use bytes::Bytes;
use std::collections::BTreeMap;

const ONE: Generation = Generation(1);
/// What makes the store create the family is kept apart from the data under test.
const BALLAST: Generation = Generation(2);

fn piece(name: &[u8], number: u32) -> ElementKey {
    ElementKey::new(ONE, name, Version(1), &number.to_be_bytes())
}

fn row() -> Row {
    Row { body: Body::Pieces { version: Version(1), len: 1 << 20 }, ..Row::string(Bytes::new()) }
}

fn flush_ballast(filled: &mut TestStore, elements: u32, pieces: u32) {
    let key = |sub: u32| ElementKey::new(BALLAST, b"b", Version(1), &sub.to_be_bytes());
    (0..elements).for_each(|at| filled.element(&key(1 << 24 | at), &[1; 200]));
    (0..pieces).for_each(|at| filled.element(&key(at), &[2; STRING_PIECE_BYTES]));
    filled.put(BALLAST, b"b", row());
    filled.flush(1);
}

fn has_family(filled: &TestStore) -> bool {
    filled.store.reader().open.db.has(Family::Piece)
}

fn create_family(filled: &mut TestStore) {
    flush_ballast(filled, 20_000, 70);
    assert!(has_family(filled));
}

fn in_family(filled: &TestStore) -> usize {
    Sizes::of(&filled.store.reader().open.db, Family::Piece).unwrap().entries
}

fn entries(view: &View<'_>, generation: Generation) -> Vec<Entry> {
    let mut all = Vec::new();
    let mut visit = |element, key: &[u8], value: &[u8]| {
        all.push(Entry { element, key: key.to_vec().into(), value: value.to_vec().into() });
        true
    };
    view.entries(generation, &mut visit).unwrap();
    all
}

/// The string `k`, with ten pieces in each family.
fn in_both(dir: &std::path::Path) -> TestStore {
    let mut filled = TestStore::open(dir);
    (0..10).for_each(|at| filled.element(&piece(b"k", at), b"old"));
    filled.put(ONE, b"k", row());
    create_family(&mut filled);
    (10..20).for_each(|at| filled.element(&piece(b"k", at), b"new"));
    filled.flush(2);
    assert_eq!(in_family(&filled), 10);
    filled
}

#[test]
fn only_many_pieces_among_many_small_elements_get_a_family() {
    for (elements, pieces, expected) in
        [(20_000, 70, true), (20_000, 20, false), (5_000, 70, false), (100, 300, false)]
    {
        let dir = tempfile::tempdir().unwrap();
        flush_ballast(&mut TestStore::open(dir.path()), elements, pieces);
        assert_eq!(
            has_family(&TestStore::open(dir.path())),
            expected,
            "{elements} elements, {pieces} pieces"
        );
    }
}

#[test]
fn reads_and_scans_see_the_last_write_of_each_piece() {
    let dir = tempfile::tempdir().unwrap();
    let (mut filled, mut random) = (TestStore::open(dir.path()), fastrand::Rng::with_seed(7));
    let mut model = BTreeMap::new();
    for round in 0..12 {
        for _ in 0..40 {
            let name = [random.u8(..4)];
            let (key, value) = (piece(&name, random.u32(..30)), Bytes::from(random.u32(..).to_string()));
            let value = (random.u8(..4) > 0).then_some(value);
            filled.memtable.put_element(key.parts(), value.clone(), false, 1);
            filled.put(ONE, &name, row());
            model.insert(key, value);
        }
        let living = model.iter().filter_map(|(key, value)| Some((key.0[4..].to_vec(), value.clone()?)));
        let elements =
            filled.reader().with_snapshot(|view| entries(view, ONE)).into_iter().filter(|of| of.element);
        assert!(elements.map(|of| (of.key.to_vec(), of.value)).eq(living), "round {round}");
        filled.flush(1);
        match round {
            3 => create_family(&mut filled),
            6 => compact(&filled.store),
            8 => {
                drop(filled);
                filled = TestStore::open(dir.path());
            }
            _ => {}
        }
        for (key, value) in &model {
            let expected = value.clone().map_or(Cached::Absent, Cached::Found);
            let fetched = filled.store.cold_read(Wanted::element(key)).read().unwrap().unwrap();
            assert_eq!(fetched.element(key), expected, "round {round}");
            assert_eq!(filled.store.reader().view().element(key).unwrap(), expected, "round {round}");
        }
    }
    assert!(in_family(&filled) > 0);
}

#[test]
fn a_reader_from_before_the_family_sees_nothing_of_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut filled = TestStore::open(dir.path());
    filled.element(&piece(b"k", 0), b"old");
    filled.put(ONE, b"k", row());
    filled.flush(1);
    let reader = filled.reader();
    create_family(&mut filled);
    filled.element(&piece(b"k", 0), b"new");
    filled.flush(2);
    compact(&filled.store);
    assert_eq!(
        reader.with_snapshot(|view| view.element(&piece(b"k", 0)).unwrap()),
        Cached::Found("old".into())
    );
}

#[test]
fn the_space_of_a_deleted_string_comes_back_in_both_families() {
    let dir = tempfile::tempdir().unwrap();
    let mut filled = in_both(dir.path());
    let reader = filled.reader();
    filled.delete(ONE, b"k");
    filled.flush(3);
    compact(&filled.store);
    assert_eq!(reader.with_snapshot(|view| entries(view, ONE)).len(), 21, "a reader keeps them");
    drop(reader);
    let job = filled.store.compact_job(&DeadElements {
        incarnation: ONE,
        name: b"k"[..].into(),
        version: Version(1),
    });
    assert_eq!(filled.reader().with_snapshot(|_| job.run().unwrap()), Compacted::Done);
    assert_eq!(entries(&filled.store.reader().view(), ONE), []);
}

#[test]
fn a_slot_is_copied_erased_and_checked_with_both_families() {
    const COPY: Generation = Generation(3);
    let dir = tempfile::tempdir().unwrap();
    let filled = in_both(dir.path());
    let (store, all) = (&filled.store, entries(&filled.store.reader().view(), ONE));
    let copied =
        store.prepare_ingest_job(8, vec![Piece { incarnation: COPY, entries: all.clone() }]).run().unwrap();
    let flushed = store.flush_job(9, frozen(Memtable::default(), SystemRows::new(3, 3))).run().unwrap();
    store.ingest_job(flushed, vec![copied]).run().unwrap();
    assert_eq!(entries(&store.reader().view(), COPY), all);
    assert_eq!(store.erase_job(vec![ONE]).run().unwrap(), Erased::Done);
    assert_eq!(in_family(&filled), 20);
    drop(filled);
    let content = Inspected::open(dir.path()).unwrap().content().unwrap();
    assert_eq!((content.get(&ONE), content[&COPY].elements), (None, 20));
}
