//! Tests of the memtable: its rows and elements against models, and the memory that it counts.

use super::super::key::ElementKey;
use super::super::row::Body;
use super::super::tx::Subs;
use super::*;
use std::collections::BTreeMap;

const ONE: Generation = Generation(1);

fn row(value: u32) -> Row {
    Row::string(Bytes::copy_from_slice(&value.to_be_bytes()))
}

fn pieces(version: u64) -> Row {
    Row::new(Kind::String, Body::Pieces { version: Version(version), len: 1 })
}

#[test]
fn rows_are_found_in_order_and_a_share_stays_as_it_was() {
    let mut random = fastrand::Rng::with_seed(5);
    let (mut memtable, mut model) = (Memtable::default(), BTreeMap::<Vec<u8>, Option<Row>>::new());
    let mut shares = Vec::new();
    for step in 0..20 * CHUNK_NAMES as u32 {
        let name = random.u32(0..8 * CHUNK_NAMES as u32).to_string().into_bytes();
        let value = (random.u8(..4) > 0).then(|| row(step));
        let before = memtable.put_row(ONE, &name, value.clone(), 1).row;
        assert_eq!(before, model.insert(name, value));
        if random.u32(..3_000) == 0 {
            shares.push((memtable.share([ONE, Generation(2)]), model.clone()));
        }
    }
    shares.push((memtable.clone(), model));
    assert!(shares.len() > 2);
    for (memtable, model) in &shares {
        assert_eq!(memtable.keys(), model.len());
        for (name, row) in model {
            assert_eq!(memtable.row(ONE, name), Some(row));
        }
        for _ in 0..50 {
            let [low, high] = [(); 2].map(|()| random.u32(0..9_000).to_string().into_bytes());
            let bounds = (Bound::Excluded(&low[..]), Bound::Included(&high[..]));
            let backward = random.bool();
            let found: Vec<_> = memtable.rows(ONE, bounds.0, bounds.1, backward).collect();
            let inside = model.iter().filter(|(name, _)| name[..] > low[..] && name[..] <= high[..]);
            let mut right: Vec<_> = inside.map(|(name, row)| (&name[..], row)).collect();
            if backward {
                right.reverse();
            }
            assert_eq!(found, right);
        }
    }
}

#[test]
fn ranges_of_elements_are_laid_over_what_is_below() {
    let head: (Generation, &[u8], Version) = (Generation(3), b"k", Version(9));
    let mut random = fastrand::Rng::with_seed(11);
    let below: BTreeMap<u8, u8> = (0..=255).step_by(3).map(|at| (at, 0)).collect();
    let (mut memtable, mut model) = (Memtable::default(), below.clone());
    for round in 0..100 {
        for value in 1..4 {
            let (at, value) = (random.u8(..), random.bool().then_some(value));
            let key = ElementKey::new(head.0, head.1, head.2, &[at]);
            let bytes = value.map(|value| Bytes::copy_from_slice(&[value]));
            memtable.put_element(key.parts(), bytes, !model.contains_key(&at), 1);
            match value {
                Some(value) => drop(model.insert(at, value)),
                None => drop(model.remove(&at)),
            }
        }
        let (from, to, backward) = (random.u8(..), random.u8(..), random.bool());
        let range =
            ElementRange::new(head.0, head.1, head.2, &Subs { backward, ..Subs::new(&[from], &[to]) });
        let mut seen = Vec::new();
        let show = |visit: &mut Visit<'_>| {
            let mut inside: Vec<_> = below.range(from..to.max(from)).collect();
            if backward {
                inside.reverse();
            }
            for (at, value) in inside {
                if !visit(&[*at], &[*value])? {
                    break;
                }
            }
            Ok(())
        };
        let see: &mut Visit<'_> = &mut |sub, value| {
            seen.push((sub[0], value[0]));
            Ok(true)
        };
        memtable.overlay(&range, show, see).unwrap();
        let mut right: Vec<_> = model.range(from..to.max(from)).map(|(at, value)| (*at, *value)).collect();
        if backward {
            right.reverse();
        }
        assert_eq!(seen, right, "range {round}");
    }
}

#[test]
fn what_is_known_of_a_version_depends_on_where_it_has_begun() {
    let mut memtable = Memtable::default();
    let at = |version, sub| ElementParts { incarnation: ONE, name: b"k", version: Version(version), sub };
    let value = Some(Bytes::from_static(b"v"));
    for (version, is_new, named_by, is_complete) in
        [(1, true, 1, true), (2, false, 2, false), (3, true, 4, false)]
    {
        memtable.put_element(at(version, b"a"), value.clone(), is_new, version);
        memtable.put_row(ONE, b"k", Some(pieces(version)), named_by);
        memtable.begin(ONE, b"k", Version(version), named_by);
        assert_eq!(memtable.known_element(at(version, b"a")), Some(value.clone()));
        assert_eq!(memtable.known_element(at(version, b"b")), is_complete.then_some(None), "{version}");
        assert_eq!(memtable.complete_elements(ONE, b"k", Version(version)).is_some(), is_complete);
    }
}

#[test]
fn elements_go_with_the_row_that_names_them() {
    let mut memtable = Memtable::default();
    let put = |memtable: &mut Memtable, version, sub: &[u8]| {
        let key = ElementKey::new(ONE, b"k", Version(version), sub);
        memtable.put_element(key.parts(), Some(Bytes::from_static(b"v")), false, 1);
    };
    put(&mut memtable, 1, b"a");
    assert!(memtable.put_row(ONE, b"k", Some(pieces(1)), 1).elements.is_empty());
    put(&mut memtable, 2, b"b");
    put(&mut memtable, 2, b"c");
    assert!(memtable.put_row(ONE, b"k", None, 1).elements.is_empty(), "the record may name them again");
    let gone = memtable.put_row(ONE, b"k", Some(pieces(2)), 2).elements;
    assert_eq!((gone.len(), gone[0].version), (1, Version(1)));
    assert_eq!(memtable.elements_of(ONE, None).count(), 2);
    let gone = memtable.put_row(ONE, b"k", None, 2).elements;
    assert_eq!(gone[0].count(), 2);
    assert_eq!(memtable.elements_of(ONE, Some(b"k")).count(), 0);
    memtable.put_element(ElementKey::new(ONE, b"k", Version(3), b"a").parts(), None, false, 1);
    assert!(memtable.put_row(ONE, b"k", Some(pieces(4)), 3).elements.is_empty());
    assert_eq!(
        memtable.elements_of(ONE, Some(b"k")).count(),
        1,
        "files may have it, and the version may come again"
    );
    // A stream may be made, trimmed and deleted again and again.
    for version in 5..50 {
        let key = ElementKey::new(ONE, b"k", Version(version), b"a");
        memtable.put_element(key.parts(), None, false, version);
        put(&mut memtable, version, b"b");
        let gone = memtable.put_row(ONE, b"k", None, version + 1).elements;
        assert!(gone.is_empty(), "{version} has a deletion");
        assert_eq!(memtable.elements_of(ONE, Some(b"k")).count(), 2 * version as usize - 7);
    }
    assert!(memtable.forget(ONE).is_some() && memtable.is_empty() && memtable.bytes() == 0);
}

#[test]
fn the_bytes_of_rows_are_those_of_their_tables_names_and_values() {
    let (mut random, mut memtable) = (fastrand::Rng::with_seed(8), Memtable::default());
    for _ in 0..20 * CHUNK_NAMES {
        let name = random.u32(..3_000).to_string().repeat(random.usize(1..3).pow(3));
        let row = (random.u8(..4) > 0).then(|| Row::string(vec![0u8; random.usize(..700)]));
        memtable.put_row(ONE, name.as_bytes(), row, 1);
    }
    let keys = &memtable.generations[&ONE];
    let chunks: usize = keys.chunks.iter().map(|chunk| heap::shared::<Chunk>() + chunk.table_bytes()).sum();
    let names: usize = keys.all().map(|key| heap::spilled(&key.0)).sum();
    let rows: usize = keys.all().filter_map(|key| key.1.row.as_ref()?.as_ref()).map(heap::of_row).sum();
    assert_eq!(memtable.bytes(), GENERATION_BYTES + chunks + names + rows);
}

#[test]
fn a_dropped_version_gives_back_what_it_took() {
    let mut memtable = Memtable::default();
    memtable.put_row(ONE, b"k", None, 1);
    let empty = memtable.bytes();
    for (version, count, len) in [(2, 1, 5), (4, 5, 20_000), (6, 3_000, 100)] {
        for sub in 0..count {
            let key = ElementKey::new(ONE, b"k", Version(version), &usize::to_be_bytes(sub));
            memtable.put_element(key.parts(), Some(Bytes::from(vec![0u8; len])), true, version);
        }
        memtable.put_row(ONE, b"k", Some(pieces(version)), version);
        let taken = memtable.bytes() - empty;
        assert!(taken > count * len && taken < count * (len * 5 / 4 + 250), "{taken} for {count} of {len}");
        memtable.put_row(ONE, b"k", None, version + 1);
        assert_eq!(memtable.bytes(), empty);
    }
}
