//! Tests of `Elements` against a model, as an array and as a tree.

use super::few::FEW_MAX;
use super::*;
use std::collections::BTreeMap;

type Model = BTreeMap<Vec<u8>, Option<Bytes>>;

/// What `Elements::bytes` must be, found by visiting everything.
fn counted_bytes(elements: &Elements) -> usize {
    fn of_node(node: &Node) -> usize {
        let Node::Inner(inner) = node else { return NODE_BYTES };
        let children = inner.nodes.iter().zip(&inner.from);
        NODE_BYTES + children.map(|(node, from)| of_node(node) + heap::spilled(from)).sum::<usize>()
    }
    let own = match &elements.layout {
        Layout::Few(few) => few.bytes(),
        Layout::Tree { root, .. } => of_node(root),
    };
    own + elements.iter().map(Element::heap_bytes).sum::<usize>()
}

fn check(elements: &Elements, model: &Model, random: &mut fastrand::Rng, sub: impl Fn(u32) -> Vec<u8>) {
    assert_eq!((elements.count(), elements.bytes()), (model.len(), counted_bytes(elements)));
    let same = |found: InRange<'_>, right: &mut dyn Iterator<Item = (&Vec<u8>, &Option<Bytes>)>| {
        let right = right.map(|(sub, value)| (&sub[..], value.as_deref()));
        assert!(found.map(|element| (element.sub(), element.value())).eq(right));
    };
    same(elements.iter(), &mut model.iter());
    for _ in 0..20 {
        let [a, b] = [(); 2].map(|()| sub(random.u32(..)));
        let (from, to) = (a.clone().min(b.clone()), a.max(b));
        assert_eq!(elements.get(&from).map(Element::to_bytes).as_ref(), model.get(&from));
        same(elements.range(&from, Some(&to), false), &mut model.range(from.clone()..to.clone()));
        same(elements.range(&from, Some(&to), true), &mut model.range(from.clone()..to.clone()).rev());
    }
}

/// Uses subs of all lengths, many with a common prefix, and subs that come and go like those of a queue.
#[test]
fn elements_are_in_order_and_a_share_stays_as_it_was() {
    for (seed, kinds) in [(1, 20_000), (2, 300), (3, 5_000)] {
        let mut random = fastrand::Rng::with_seed(seed);
        let sub = |number: u32| {
            let text = format!("{:x}", (number % kinds).wrapping_mul(0x9e37_79b1));
            [&b"same-start"[..usize::from((number % kinds).is_multiple_of(3)) * 10], text.as_bytes()].concat()
        };
        let (mut elements, mut model) = (Elements::default(), Model::new());
        let (mut older, mut shares) = (Model::new(), Vec::new());
        for step in 0..40_000u32 {
            let name = sub(random.u32(..));
            // They grow, shrink until little is left, and grow again.
            let puts = random.u32(..10) < if step / 8_000 % 2 == 0 { 8 } else { 1 };
            let value = puts.then(|| Bytes::from(vec![step as u8; random.usize(..60)]));
            if step == 20_000 {
                older = model.clone();
                (elements, model) = Default::default();
            }
            let before = model.get(&name).cloned();
            let is_new = before.as_ref().or(older.get(&name)).is_none_or(Option::is_none);
            let len = before.map(|before| before.map_or(0, |before| before.len()));
            match elements.write(&name, value.as_ref(), is_new).was {
                Was::Unwritten => assert_eq!(len, None),
                Was::Written(was) | Was::Gone(was) => assert_eq!(len, Some(was)),
            }
            match elements.get(&name) {
                None => drop(model.remove(&name)),
                Some(written) => {
                    assert_eq!(written.to_bytes(), value);
                    model.insert(name.clone(), value);
                }
            }
            // Overlaid on the older data, the written elements must give the current state.
            let written = elements.get(&name).map(Element::to_bytes);
            assert_eq!(written.or(older.get(&name).cloned()).flatten().is_some(), puts);
            if random.u32(..4_000) == 0 {
                shares.push((elements.clone(), model.clone()));
            }
        }
        shares.push((elements, model));
        assert!(shares.len() > 3);
        shares.iter().for_each(|(elements, model)| check(elements, model, &mut random, sub));
    }
}

#[test]
fn a_trace_ends_at_its_element() {
    let sub = |number: u64| Sub::from_slice(&number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes());
    let mut elements = Elements::default();
    for number in 0..20_000 {
        elements.write(&sub(number), Some(&Bytes::new()), true);
    }
    assert!(matches!(elements.layout, Layout::Tree { depth: 2.., .. }));
    for number in (0..40_000).step_by(7) {
        let mut trace = elements.trace(sub(number));
        while trace.descend() {}
        let is_there = number < 20_000;
        assert_eq!(trace.guess().map(Element::sub), is_there.then_some(&sub(number)[..]));
    }
}

#[test]
fn deletions_side_by_side_are_told_from_those_among_as_many_writes() {
    let mut random = fastrand::Rng::with_seed(4);
    let (mut moved, mut trimmed, mut counts) = (Elements::default(), Elements::default(), [0, 0]);
    for at in 0..50_000u64 {
        let [from, to] = [(); 2].map(|()| random.u64(..).to_be_bytes());
        counts[0] += usize::from(moved.write(&from, None, false).is_among_deleted);
        moved.write(&to, Some(&Bytes::new()), true);
        counts[1] += usize::from(trimmed.write(&at.to_be_bytes(), None, false).is_among_deleted);
        trimmed.write(&(at + 1_000_000).to_be_bytes(), Some(&Bytes::new()), true);
    }
    assert!(counts[0] < 100 && counts[1] > 49_900, "{counts:?}");
}

#[test]
fn a_queue_leaves_nothing_behind() {
    let mut elements = Elements::default();
    for at in 0..50_000u64 {
        elements.write(&at.to_be_bytes(), Some(&Bytes::new()), true);
        if at >= 1_000 {
            elements.write(&(at - 1_000).to_be_bytes(), None, false);
        }
    }
    assert_eq!((elements.count(), elements.iter().count()), (1_000, 1_000));
    for at in 49_000..50_000u64 {
        elements.write(&at.to_be_bytes(), None, false);
    }
    assert_eq!((elements.count(), elements.bytes(), counted_bytes(&elements)), (0, 0, 0));
}

#[test]
fn few_elements_become_a_tree_and_a_share_stays_as_it_was() {
    let mut random = fastrand::Rng::with_seed(6);
    for kinds in (1..3 * LEAF_WIDTH as u32).step_by(2) {
        let sub = |number: u32| format!("{:x}", number % kinds).repeat(1 + (number % kinds) as usize % 5 * 9);
        let sub = |number: u32| sub(number).into_bytes();
        let (mut elements, mut model, mut shares) = (Elements::default(), Model::new(), Vec::new());
        for step in 0..300u32 {
            let name = sub(random.u32(..));
            let value = (random.u8(..3) > 0).then(|| Bytes::from(vec![step as u8; random.usize(..60)]));
            // The others may be in the files, so their deletions stay.
            let is_new = !name[0].is_multiple_of(3);
            let is_few = matches!(elements.layout, Layout::Few(_));
            let is_among_deleted = model.values().flatten().count() <= model.len() / 8;
            let done = elements.write(&name, value.as_ref(), is_new);
            assert!(!is_few || done.is_among_deleted == is_among_deleted);
            assert_eq!(done.was == Was::Unwritten, !model.contains_key(&name));
            if matches!(done.was, Was::Gone(_)) {
                assert!(is_new && value.is_none());
                model.remove(&name);
            } else {
                model.insert(name.clone(), value);
            }
            if let Layout::Few(_) = elements.layout {
                let mut trace = elements.trace(Sub::from_slice(&name));
                assert!(!trace.descend());
                assert_eq!(trace.guess().map(Element::to_bytes).as_ref(), model.get(&name));
            } else {
                assert!(!is_few || model.len() == FEW_MAX + 1);
            }
            if random.u8(..4) == 0 {
                shares.push((elements.clone(), model.clone()));
            }
        }
        shares.iter().for_each(|(elements, model)| check(elements, model, &mut random, sub));
    }
}

#[test]
fn few_elements_take_little_memory() {
    let mut elements = Elements::default();
    assert_eq!((elements.bytes(), elements.iter().count()), (0, 0));
    for count in 1..=FEW_MAX {
        elements.write(&count.to_be_bytes(), Some(&Bytes::from_static(b"value")), true);
        assert!(elements.bytes() <= 80 * count, "{} bytes for {count}", elements.bytes());
    }
}

#[test]
fn ranges_that_were_emptied_are_filled_again() {
    const SUBS: u32 = 40_000;
    let sub = |number: u32| (number % SUBS).to_be_bytes().to_vec();
    let (mut elements, mut model, mut random) =
        (Elements::default(), Model::new(), fastrand::Rng::with_seed(5));
    for round in 0..24 {
        let ends = [(); 2].map(|()| random.u32(..SUBS));
        let mut numbers: Vec<_> = match round % 4 {
            0 => 0..SUBS,
            1 => 0..ends[0],
            _ => ends[0].min(ends[1]) / 2..ends[0].max(ends[1]),
        }
        .collect();
        random.shuffle(&mut numbers);
        for name in numbers.into_iter().map(sub) {
            if round % 2 == 0 {
                elements.write(&name, Some(&Bytes::new()), !model.contains_key(&name));
                model.insert(name, Some(Bytes::new()));
            } else if model.remove(&name).is_some() {
                elements.write(&name, None, false);
            }
        }
        check(&elements, &model, &mut random, sub);
    }
}
