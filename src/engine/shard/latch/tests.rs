//! Tests of the order in which latches are granted.

use super::*;
use std::collections::BTreeSet;

fn keys(names: &[&'static str]) -> LatchTarget {
    LatchTarget::Keys(names.iter().map(|name| (TableId(0), Bytes::from_static(name.as_bytes()))).collect())
}

fn lock(latches: &mut Latches<u32>, owner: u32, names: LatchTarget, exclusive: bool) -> bool {
    latches.acquire(LatchRequest { owner, names, exclusive }, true)
}

/// The owners that get latches when `owner` releases its own.
fn after(latches: &mut Latches<u32>, owner: u32) -> Vec<u32> {
    assert!(latches.release(&owner).is_empty(), "no command passes");
    latches.grant()
}

#[test]
fn readers_share_and_writers_wait_their_turn() {
    let mut latches = Latches::default();
    assert!(lock(&mut latches, 1, keys(&["a"]), false));
    assert!(lock(&mut latches, 2, keys(&["a", "b"]), false));
    assert!(!lock(&mut latches, 3, keys(&["b"]), true));
    assert!(!lock(&mut latches, 4, keys(&["b"]), false), "no overtaking of a waiting writer");
    assert!(latches.blocks(TableId(0), &Bytes::from_static(b"b"), true));
    assert!(
        !latches.blocks(TableId(0), &Bytes::from_static(b"b"), false),
        "who waits stops no short command"
    );
    assert!(!latches.blocks(TableId(0), &Bytes::from_static(b"c"), true));
    assert_eq!(after(&mut latches, 2), [3]);
    assert_eq!(after(&mut latches, 3), [4]);
    assert!(after(&mut latches, 4).is_empty() && after(&mut latches, 1).is_empty());
    assert!(latches.is_empty());
}

#[test]
fn a_wide_latch_excludes_narrow_ones_and_waits_for_them() {
    let mut latches = Latches::default();
    assert!(lock(&mut latches, 1, keys(&["a"]), true));
    assert!(!lock(&mut latches, 2, LatchTarget::Table(TableId(0)), true));
    assert!(lock(&mut latches, 3, LatchTarget::Table(TableId(1)), true));
    assert!(!lock(&mut latches, 4, LatchTarget::Shard, true));
    assert_eq!(after(&mut latches, 1), [2]);
    assert!(latches.blocks(TableId(0), &Bytes::from_static(b"z"), false));
    assert!(after(&mut latches, 2).is_empty());
    assert_eq!(after(&mut latches, 3), [4]);
    assert!(latches.blocks(TableId(7), &Bytes::from_static(b"z"), false));
}

fn set(names: &[&'static str]) -> LatchTarget {
    let mut bytes = Vec::new();
    let mut spans = Vec::new();
    for name in names {
        spans.push(haypile_base::resp::args::Span { start: bytes.len() as u32, len: name.len() as u32 });
        bytes.extend_from_slice(name.as_bytes());
    }
    LatchTarget::Set(Arc::new(KeySet::new(TableId(0), bytes.into(), spans.into_iter())))
}

#[test]
fn a_set_excludes_its_keys_and_no_others() {
    let mut latches = Latches::default();
    assert!(lock(&mut latches, 1, keys(&["a"]), true));
    assert!(!lock(&mut latches, 2, set(&["a", "b"]), true), "a key of it is held");
    assert!(lock(&mut latches, 6, keys(&["b"]), false), "the set cannot begin anyway");
    assert!(lock(&mut latches, 4, keys(&["c"]), true));
    assert!(after(&mut latches, 1).is_empty());
    assert!(!lock(&mut latches, 3, keys(&["b"]), false), "now it waits only for one that has passed it");
    assert_eq!(after(&mut latches, 6), [2]);
    assert!(latches.blocks(TableId(0), &Bytes::from_static(b"a"), false));
    assert!(!latches.blocks(TableId(0), &Bytes::from_static(b"z"), true));
    assert!(!latches.blocks(TableId(1), &Bytes::from_static(b"a"), true), "another table's");
    assert!(!lock(&mut latches, 5, LatchTarget::Table(TableId(0)), true));
    assert!(after(&mut latches, 4).is_empty());
    assert_eq!(after(&mut latches, 2), [3]);
    assert_eq!(after(&mut latches, 3), [5]);
    assert!(after(&mut latches, 5).is_empty() && latches.is_empty());
}

#[test]
fn sets_of_readers_share_and_one_of_a_writer_does_not() {
    let mut latches = Latches::default();
    assert!(lock(&mut latches, 1, set(&["a"]), false));
    assert!(lock(&mut latches, 2, set(&["a"]), false));
    assert!(lock(&mut latches, 3, keys(&["a"]), false));
    assert!(!lock(&mut latches, 4, set(&["a"]), true));
    assert!(after(&mut latches, 1).is_empty() && after(&mut latches, 2).is_empty());
    assert_eq!(after(&mut latches, 3), [4]);
    assert!(latches.blocks(TableId(0), &Bytes::from_static(b"a"), false));
    assert!(after(&mut latches, 4).is_empty());
    assert!(!latches.blocks(TableId(0), &Bytes::from_static(b"a"), true));
}

#[test]
fn trying_without_waiting_leaves_no_trace() {
    let mut latches = Latches::default();
    assert!(lock(&mut latches, 1, keys(&["a"]), true));
    let request = LatchRequest { owner: 2, names: keys(&["a"]), exclusive: true };
    assert!(!latches.acquire(request, false));
    assert!(after(&mut latches, 1).is_empty());
    assert!(latches.is_empty());
}

#[test]
fn short_commands_pass_between_two_holders() {
    let mut latches = Latches::default();
    let a = [(TableId(0), Bytes::from_static(b"a"))];
    assert!(!latches.pass_later(9, &a, true));
    assert!(lock(&mut latches, 1, keys(&["a"]), false));
    assert!(!latches.pass_later(9, &a, false));
    assert!(!lock(&mut latches, 2, LatchTarget::Table(TableId(0)), true));
    assert!(latches.pass_later(9, &a, true));
    assert_eq!(latches.release(&1), [9]);
    assert!(!latches.blocks(TableId(0), &a[0].1, true));
    assert_eq!(latches.grant(), [2]);
    assert!(latches.pass_later(9, &a, false));
    assert_eq!(latches.release(&2), [9]);
    assert!(latches.grant().is_empty() && latches.is_empty());
}

#[test]
fn those_who_are_turned_away_leave_nothing_behind() {
    let mut latches = Latches::default();
    let a = [(TableId(0), Bytes::from_static(b"a"))];
    assert!(lock(&mut latches, 1, keys(&["a"]), true) && lock(&mut latches, 2, keys(&["c"]), true));
    for (owner, names) in [(3, &["c"][..]), (4, &["a", "b", "c"]), (5, &["b"])] {
        assert!(!lock(&mut latches, owner, keys(names), true));
    }
    assert!(latches.pass_later(9, &a, false));
    let (requests, passing) = latches.turn_away(&a);
    assert_eq!((requests.iter().map(|of| of.owner).collect::<Vec<_>>(), passing), (vec![4, 5], vec![9]));
    assert!(lock(&mut latches, 6, keys(&["b"]), true) && !lock(&mut latches, 7, keys(&["c"]), true));
    assert!(latches.blocks(a[0].0, &a[0].1, false));
    assert_eq!([2, 3].map(|owner| after(&mut latches, owner)), [[3], [7]]);
    assert!([1, 6, 7].into_iter().all(|owner| after(&mut latches, owner).is_empty()));
    assert!(latches.is_empty());
}

#[test]
fn a_narrowed_latch_lets_others_have_the_rest() {
    let mut latches = Latches::default();
    let [a, b] = [b"a", b"b"].map(|name| (TableId(0), Bytes::from_static(name)));
    assert!(lock(&mut latches, 1, LatchTarget::Table(TableId(0)), true));
    assert!(!lock(&mut latches, 2, keys(&["a"]), false));
    assert!(!lock(&mut latches, 3, keys(&["b"]), true));
    assert!(latches.pass_later(9, std::slice::from_ref(&b), false));
    assert_eq!(latches.narrow(&1, vec![a.clone()]), [9]);
    assert_eq!(latches.grant(), [3]);
    assert!(latches.blocks(a.0, &a.1, false));
    assert!(!lock(&mut latches, 4, keys(&["a"]), false), "as the reader before it");
    assert!(after(&mut latches, 3).is_empty());
    assert_eq!(after(&mut latches, 1), [2, 4]);
    assert!(after(&mut latches, 2).is_empty() && after(&mut latches, 4).is_empty());
    assert!(latches.is_empty());
}

#[test]
fn a_request_that_is_given_up_delays_no_other() {
    let mut latches = Latches::default();
    assert!(lock(&mut latches, 1, keys(&["a"]), true));
    assert!(!lock(&mut latches, 2, keys(&["a", "b"]), true));
    assert!(!lock(&mut latches, 3, keys(&["b"]), true));
    assert!(after(&mut latches, 2).is_empty());
    assert_eq!(after(&mut latches, 1), [3]);
    assert!(after(&mut latches, 3).is_empty() && latches.is_empty());
}

/// What a request waits for, by the rule itself: every conflicting one that came before it or has passed it.
struct Model {
    request: LatchRequest<u32>,
    before: BTreeSet<u32>,
}

fn model_request(model: &mut Vec<Model>, request: LatchRequest<u32>) {
    let mut before = BTreeSet::new();
    for other in model.iter_mut() {
        let (earlier, later) = (&other.request, &request);
        if !(earlier.exclusive || later.exclusive) || !overlap(&earlier.names, &later.names) {
            continue;
        }
        let is_narrow = |names: &LatchTarget| matches!(names, LatchTarget::Keys(_));
        let waits = other.before.iter().any(|owner| *owner < earlier.owner);
        if is_narrow(&later.names) && !is_narrow(&earlier.names) && waits {
            other.before.insert(later.owner);
        } else {
            before.insert(earlier.owner);
        }
    }
    model.push(Model { request, before });
}

#[test]
fn requests_are_granted_as_soon_as_the_rule_allows() {
    const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
    let mut random = fastrand::Rng::with_seed(7);
    for _ in 0..300 {
        let mut latches = Latches::default();
        let (mut model, mut held): (Vec<Model>, BTreeSet<u32>) = Default::default();
        for owner in 0..60 {
            let some = |random: &mut fastrand::Rng| {
                let count = random.usize(1..4);
                (0..count).map(|_| NAMES[random.usize(..NAMES.len())]).collect::<Vec<_>>()
            };
            let names = match random.u32(..12) {
                0 => LatchTarget::Shard,
                1 => LatchTarget::Table(TableId(random.u32(..2))),
                2 => set(&some(&mut random)),
                _ => keys(&some(&mut random)),
            };
            let request = LatchRequest { owner, names, exclusive: random.bool() };
            if latches.acquire(request.clone(), true) {
                held.insert(owner);
            }
            model_request(&mut model, request);
            if random.u32(..5) == 0
                && let Some(queued) = model.iter_mut().find(|queued| {
                    held.contains(&queued.request.owner)
                        && queued.request.exclusive
                        && queued.request.names == LatchTarget::Table(TableId(0))
                })
            {
                let (owner, kept) = (queued.request.owner, keys(&some(&mut random)));
                queued.request.names = kept.clone();
                let LatchTarget::Keys(kept) = kept else { unreachable!("made above") };
                for other in &mut model {
                    if !kept.iter().any(|key| covers(&other.request.names, key)) {
                        other.before.remove(&owner);
                    }
                }
                assert!(latches.narrow(&owner, kept).is_empty());
                held.extend(latches.grant());
            }
            latches.check();
            while random.u32(..5) < 2 {
                let Some(released) = random.choice(&held).copied() else { break };
                held.remove(&released);
                model.retain(|queued| queued.request.owner != released);
                for queued in &mut model {
                    queued.before.remove(&released);
                }
                held.extend(after(&mut latches, released));
            }
            let free = model.iter().filter(|queued| queued.before.is_empty());
            assert_eq!(held, free.map(|queued| queued.request.owner).collect());
        }
        while let Some(last) = held.pop_first() {
            held.extend(after(&mut latches, last));
        }
        assert!(latches.is_empty(), "none waits for another that waits for it");
    }
}

/// Comparing the names of a request with those of all that wait would make each dearer than the one before.
#[test]
fn many_that_wait_make_no_request_dear() {
    let request = |owner: u32| {
        let own = (0..200).map(|at| (TableId(0), Bytes::from(format!("{owner}:{at}"))));
        let common = (TableId(0), Bytes::from_static(b"common"));
        LatchRequest { owner, names: LatchTarget::Keys(own.chain([common]).collect()), exclusive: true }
    };
    let requests: Vec<_> = (0..500).map(request).collect();
    let mut latches = Latches::default();
    let mut took = Vec::new();
    for request in requests {
        let begun = std::time::Instant::now();
        assert_eq!(latches.acquire(request, true), took.is_empty());
        took.push(begun.elapsed());
    }
    let (first, last) = (took[..50].iter().min(), took[450..].iter().min());
    assert!(last.unwrap() < &(*first.unwrap() * 10), "{first:?} for the first, {last:?} for the last");
}

#[test]
fn a_latch_is_widened_only_to_keys_that_nobody_can_get_before_its_release() {
    let widen = |latches: &mut Latches<u32>, names: &[(u32, &'static str)]| {
        let named =
            |(table, name): &(u32, &'static str)| (TableId(*table), Bytes::from_static(name.as_bytes()));
        latches.widen(&1, &names.iter().map(named).collect::<Vec<_>>())
    };
    let mut latches = Latches::default();
    assert!(lock(&mut latches, 1, keys(&["a"]), true));
    assert!(!lock(&mut latches, 2, keys(&["a", "b"]), true));
    assert!(!lock(&mut latches, 3, LatchTarget::Table(TableId(0)), true));
    assert!(lock(&mut latches, 4, LatchTarget::Table(TableId(1)), false));
    assert!(!widen(&mut latches, &[(0, "c"), (0, "b")]) && !widen(&mut latches, &[(0, "c"), (1, "c")]));
    assert!(!latches.blocks(TableId(0), &Bytes::from_static(b"c"), true));
    assert!(widen(&mut latches, &[(0, "a"), (0, "c"), (0, "c")]));
    assert!(!lock(&mut latches, 5, keys(&["c"]), false));
    assert_eq!(after(&mut latches, 1), [2, 5]);
    assert!(after(&mut latches, 2).is_empty());
    assert_eq!(after(&mut latches, 5), [3]);
}
