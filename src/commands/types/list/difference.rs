//! Expresses a change of a long list's chunks as removals and pushes at its ends, for Redis replicas, which
//! understand only commands.
//!
//! The log says what the chunks have become, not which command changed them. If the change is not at the
//! ends, only the full list can describe it. This file knows no log and no command.

use super::chunk::Chunk;
use super::long::{decode, order_of};
use bytes::Bytes;
use haypile_base::error::Stop;
use haypile_storage::store::row::ListEnds;
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// What is remembered of a list between two changes.
#[derive(Clone, Copy, Debug)]
pub struct Remembered {
    pub count: u64,
    pub ends: ListEnds,
    /// Hashes of the items in the first and in the last chunk, if they are known.
    hashes: [Option<u64>; 2],
}

impl Remembered {
    pub fn new(count: u64, ends: ListEnds) -> Remembered {
        Remembered { count, ends, hashes: [None; 2] }
    }

    fn has_one_chunk(&self) -> bool {
        self.ends.first == self.ends.last
    }

    /// Items in the last chunk, which may also be the first.
    fn last_items(&self) -> u64 {
        if self.has_one_chunk() { self.ends.first_items } else { self.ends.last_items }
    }
}

/// Chunks that were written, by their subs; None: deleted.
pub type Written<'w> = &'w [(&'w [u8], Option<&'w Bytes>)];

/// Items are encoded as they are stored.
#[derive(Debug, PartialEq, Eq)]
pub enum Difference {
    /// These are all items.
    All(Vec<Bytes>),
    /// So many have gone from the head and from the tail; then these were added, both in the order of the list.
    AtEnds { gone: [u64; 2], head: Vec<Bytes>, tail: Vec<Bytes> },
}

/// What has happened between `before` and `now`. None: only the whole list can tell.
pub fn difference(
    before: Option<&Remembered>,
    mut now: Remembered,
    written: Written<'_>,
) -> Result<Option<(Difference, Remembered)>, Stop> {
    let chunks = chunks(&now, written)?;
    if chunks.values().map(|chunk| chunk.count).sum::<u64>() == now.count {
        let all = items(chunks.values())?;
        let hash_of = |order| chunks.get(&order).map(|chunk| hash(chunk, 0..chunk.count)).transpose();
        now.hashes = [hash_of(now.ends.first)?, hash_of(now.ends.last)?];
        return Ok(Some((Difference::All(all), now)));
    }
    let Some(before) = before else { return Ok(None) };
    let (first, last) = (before.ends.first, before.ends.last);
    let is_inside = |order: &u64| (first < *order && *order < last) || (first == last && *order == first);
    // What a deleted chunk had is taken for a loss at an end. So it must lie beyond the new ends.
    let is_hole =
        |order: u64| (now.ends.first..=now.ends.last).contains(&order) && !chunks.contains_key(&order);
    let has_hole = written.iter().any(|(sub, _)| order_of(sub).is_ok_and(is_hole));
    if has_hole || chunks.keys().any(is_inside) {
        return Ok(None);
    }
    let head = at_head(before, &now, &chunks)?;
    let tail = at_tail(before, &now, &chunks)?;
    let added = (head.added.len() + tail.added.len()) as u64;
    // How many went with whole chunks follows from the number of all items.
    let gone = (before.count + added).checked_sub(now.count);
    let rest = |known: u64| gone.and_then(|gone| gone.checked_sub(known));
    let gone = match (head.gone, tail.gone) {
        (Some(head), Some(tail)) if gone == Some(head + tail) => Some([head, tail]),
        (Some(head), None) => rest(head).map(|tail| [head, tail]),
        (None, Some(tail)) => rest(tail).map(|head| [head, tail]),
        _ => None,
    };
    let Some(gone) = gone else { return Ok(None) };
    now.hashes = [head.hash, tail.hash];
    if now.has_one_chunk() && gone[0] > 0 {
        now.hashes = [None; 2];
    }
    Ok(Some((Difference::AtEnds { gone, head: head.added, tail: tail.added }, now)))
}

/// What has happened at one end.
struct AtEnd {
    /// None: whole chunks have gone.
    gone: Option<u64>,
    added: Vec<Bytes>,
    /// Of the chunk that is at this end now.
    hash: Option<u64>,
}

type Chunks = BTreeMap<u64, Chunk>;

fn at_head(before: &Remembered, now: &Remembered, chunks: &Chunks) -> Result<AtEnd, Stop> {
    let (was, is, items_before) = (before.ends.first, now.ends.first, before.ends.first_items);
    if is > was {
        return Ok(AtEnd { gone: None, added: Vec::new(), hash: None });
    }
    let hash_now = |otherwise| match chunks.get(&is) {
        Some(chunk) => hash(chunk, 0..chunk.count).map(Some),
        None => Ok(otherwise),
    };
    let mut added = items(chunks.range(..was).map(|(_, chunk)| chunk))?;
    let Some(chunk) = chunks.get(&was) else {
        // Where it is the last one now, what it lacks has gone from the tail.
        let gone = if is == was { items_before.checked_sub(now.ends.first_items) } else { Some(0) };
        let unchanged = before.hashes[0].filter(|_| is == was && gone == Some(0));
        return Ok(AtEnd { gone, added, hash: hash_now(unchanged)? });
    };
    let new = chunk.count.saturating_sub(items_before);
    let kept = before.hashes[0].is_some()
        && chunk.count >= items_before
        && before.hashes[0] == Some(hash(chunk, new..chunk.count)?);
    let (gone, upto) = if kept { (0, new) } else { (items_before, chunk.count) };
    added.extend(some_items(chunk, 0..upto)?);
    Ok(AtEnd { gone: Some(gone), added, hash: hash_now(None)? })
}

fn at_tail(before: &Remembered, now: &Remembered, chunks: &Chunks) -> Result<AtEnd, Stop> {
    let (was, is, items_before) = (before.ends.last, now.ends.last, before.last_items());
    if is < was {
        return Ok(AtEnd { gone: None, added: Vec::new(), hash: None });
    }
    let hash_now = |otherwise| match chunks.get(&is) {
        Some(chunk) => hash(chunk, 0..chunk.count).map(Some),
        None => Ok(otherwise),
    };
    let behind = items(chunks.range(was + 1..).map(|(_, chunk)| chunk))?;
    let Some(chunk) = chunks.get(&was) else {
        // What an only chunk lacks has gone from the head, and so has what the first one lacks.
        let is_first = now.ends.first == was;
        let gone =
            if is == was && !is_first { items_before.checked_sub(now.ends.last_items) } else { Some(0) };
        let unchanged = before.hashes[1].filter(|_| is == was && gone == Some(0));
        return Ok(AtEnd { gone, added: behind, hash: hash_now(unchanged)? });
    };
    let kept = before.hashes[1].is_some()
        && chunk.count >= items_before
        && before.hashes[1] == Some(hash(chunk, 0..items_before)?);
    let (gone, from) = if kept { (0, items_before) } else { (items_before, 0) };
    let mut added = some_items(chunk, from..chunk.count)?;
    added.extend(behind);
    Ok(AtEnd { gone: Some(gone), added, hash: hash_now(None)? })
}

/// The chunks that were written, without what the ends have lost.
fn chunks(now: &Remembered, written: Written<'_>) -> Result<Chunks, Stop> {
    let mut chunks = Chunks::new();
    for (sub, chunk) in written {
        let order = order_of(sub)?;
        let Some(stored) = chunk else {
            chunks.remove(&order);
            continue;
        };
        chunks.insert(order, decode(&now.ends, order, (*stored).clone())?);
    }
    Ok(chunks)
}

fn items<'c>(chunks: impl Iterator<Item = &'c Chunk>) -> Result<Vec<Bytes>, Stop> {
    let mut all = Vec::new();
    for chunk in chunks {
        all.extend(some_items(chunk, 0..chunk.count)?);
    }
    Ok(all)
}

fn some_items(chunk: &Chunk, range: std::ops::Range<u64>) -> Result<Vec<Bytes>, Stop> {
    chunk.texts(range)?.map(|text| Ok(chunk.share(text?))).collect()
}

fn hash(chunk: &Chunk, range: std::ops::Range<u64>) -> Result<u64, Stop> {
    chunk.texts(range)?.try_fold(0, |hash, text| Ok(xxh3_64_with_seed(text?, hash)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::list::{End, List};
    use crate::types::value::Stored;
    use haypile_storage::store::row::{Body, Extra};
    use haypile_storage::store::tx::testing::{Memory, scope};
    use haypile_storage::store::tx::{Change, Tx};
    use std::collections::VecDeque;

    fn text(item: &Bytes) -> Bytes {
        Bytes::copy_from_slice(Stored::decode(item).expect("it was stored").inline().expect("it is short"))
    }

    fn apply(difference: Difference, model: &mut VecDeque<Bytes>) {
        match difference {
            Difference::All(items) => *model = items.iter().map(text).collect(),
            Difference::AtEnds { gone: [head, tail], head: first, tail: last } => {
                model.drain(..head as usize);
                model.truncate(model.len() - tail as usize);
                first.iter().rev().for_each(|item| model.push_front(text(item)));
                last.iter().for_each(|item| model.push_back(text(item)));
            }
        }
    }

    type Command = fn(&mut List<'_>, &mut Tx<'_>, &mut fastrand::Rng, u32) -> Result<(), Stop>;

    /// A random command; `busy`: how likely it is at one of the ends.
    fn change(
        list: &mut List<'_>,
        tx: &mut Tx<'_>,
        random: &mut fastrand::Rng,
        busy: u32,
    ) -> Result<(), Stop> {
        let end = if random.bool() { End::Head } else { End::Tail };
        let item = vec![b'a' + random.u8(..26); random.usize(1..60)];
        if random.u32(..100) >= busy {
            let index = random.u64(..list.len().max(1));
            return list.set(tx, index, &item).map(drop);
        }
        match random.u32(..5) {
            0 | 1 => list.push(tx, end, &vec![&item[..]; random.usize(1..200)]),
            2 | 3 => list.pop(tx, end, random.u64(1..50)).map(drop),
            _ => {
                let len = list.len();
                list.trim(tx, random.u64(..20).min(len)..len.saturating_sub(random.u64(..300)).max(1))
            }
        }
    }

    /// The same for a few items, each of which fills a chunk or half of one.
    fn change_few(
        list: &mut List<'_>,
        tx: &mut Tx<'_>,
        random: &mut fastrand::Rng,
        busy: u32,
    ) -> Result<(), Stop> {
        let end = if random.bool() { End::Head } else { End::Tail };
        let [item, other] =
            [(); 2].map(|()| vec![b'a' + random.u8(..4); if random.bool() { 1_000 } else { 400 }]);
        match (random.u32(..100) < busy, random.bool()) {
            (true, pops) if pops && list.len() > 3 || list.len() > 12 => {
                list.pop(tx, end, random.u64(1..3)).map(drop)
            }
            (true, _) => list.push(tx, end, &[&item]),
            (false, true) => list.insert(tx, &other, random.bool(), &item).map(drop),
            (false, false) => list.remove(tx, &item, end, random.u64(1..4)).map(drop),
        }
    }

    #[test]
    fn changes_at_the_ends_are_told_and_none_is_told_wrong() {
        for (seed, busy, few) in [
            (1, 100, false),
            (2, 100, false),
            (3, 100, false),
            (4, 90, false),
            (5, 60, false),
            (6, 80, true),
            (7, 60, true),
        ] {
            let (change, most) = if few { (change_few as Command, 5) } else { (change as Command, 3) };
            let mut random = fastrand::Rng::with_seed(seed);
            let (mut memory, mut model, mut known) = (Memory::default(), VecDeque::new(), None);
            let (mut told, mut untold) = (0, 0);
            for _ in 0..4_000 {
                let (mut all, commands) = (Vec::new(), random.usize(1..most));
                let work = |tx: &mut Tx<'_>| {
                    let mut list = List::load_or_new(tx, tx.key(b"k"))?;
                    for _ in 0..commands {
                        change(&mut list, tx, &mut random, busy)?;
                    }
                    all = list.range(tx, 0..u64::MAX)?;
                    list.save(tx);
                    Ok(())
                };
                let (done, effects) = memory.run(scope(), work);
                done.expect("nothing is wrong");
                let row = effects.iter().find_map(|effect| match &effect.change {
                    Change::Put(row) => Some(row.body.clone()),
                    _ => None,
                });
                let Some(Body::Elements { count, extra: Extra::List(ends), .. }) = row else {
                    (known, model) = (None, all.into());
                    continue;
                };
                let written: Vec<_> = effects
                    .iter()
                    .filter_map(|effect| match &effect.change {
                        Change::Element { sub, value, .. } if sub[0] == 1 => Some((&sub[..], value.as_ref())),
                        _ => None,
                    })
                    .collect();
                let now = Remembered::new(count, ends);
                match difference(known.as_ref(), now, &written).expect("nothing is damaged") {
                    Some((difference, now)) => {
                        apply(difference, &mut model);
                        known = Some(now);
                        told += 1;
                    }
                    None => {
                        (known, model) = (Some(now), all.clone().into());
                        untold += 1;
                    }
                }
                assert_eq!(model, all, "seed {seed}");
            }
            assert!(told > 500 && (busy < 100 || untold * 5 < told), "seed {seed}: {told}, {untold}");
        }
    }
}
