//! The pool's side of requests about many keys: it visits the rows of slots in a snapshot of a shard.

use super::cursor;
use crate::scheduler::messages::{CoreResponse, PatternDeleteRequest, TableKeys};
use crate::shard::data::Data;
use bytes::Bytes;
use fastrand::Rng;
use haypile_base::limits::{self, SWEEP_NAMES_MAX, SWEEP_NAMES_MAX_BYTES};
use haypile_base::resp::glob;
use haypile_base::slot::{Slot, TableId, tag_of};
use haypile_storage::store::row::Kind;
use haypile_storage::store::{Generation, Reader, RowHead, RowItem, Step, StoreError, View};
use rustc_hash::FxHashSet;
use std::collections::BTreeMap;

/// Keys that RANDOMKEY chooses among in the slot it has picked.
const RANDOM_WINDOW: usize = 256;

/// The slots of one shard that hold data of a table.
pub struct ScanSource {
    pub reader: Reader,
    /// The slots in ascending order, each with the generation that holds its data.
    pub slots: Vec<(Slot, Generation)>,
}

impl ScanSource {
    pub fn new(data: &Data, slots: Vec<(Slot, Generation)>) -> ScanSource {
        ScanSource { reader: data.reader(slots.iter().map(|(_, generation)| *generation)), slots }
    }

    /// The slots that are wanted of a table.
    pub fn of_table(data: &Data, table: TableId, wanted: impl Fn(Slot) -> bool) -> ScanSource {
        let slots = data.slots.used(table).filter(|(slot, _)| wanted(*slot));
        ScanSource::new(data, slots.map(|(slot, state)| (slot, state.incarnation)).collect())
    }

    /// About how much space the files of the slots take.
    pub fn file_bytes(&self) -> u64 {
        self.reader.file_bytes(self.slots.iter().map(|(_, generation)| *generation).collect())
    }

    /// The same for each slot.
    pub fn slot_bytes(&self) -> Vec<u64> {
        self.reader.bytes_of_each(self.slots.iter().map(|(_, generation)| *generation))
    }
}

/// One page of SCAN.
#[derive(Default)]
pub struct ScanPage {
    pub keys: Vec<Bytes>,
    /// The number of keys looked at.
    pub seen: usize,
    /// The slot to continue in, and where; None: the slots are done.
    pub stopped: Option<(Slot, Stopped)>,
}

pub enum Stopped {
    Before,
    Behind(Bytes),
    /// In the order of hashes, before this one.
    InHashes(u32),
}

/// Visits rows that are not expired, until `visit` answers false.
pub fn visit(
    sources: &[ScanSource],
    now_ms: u64,
    visit: impl FnMut(&[u8], RowHead) -> bool,
) -> Result<(), StoreError> {
    visit_with_prefix(sources, &[], now_ms, visit)
}

fn visit_with_prefix(
    sources: &[ScanSource],
    prefix: &[u8],
    now_ms: u64,
    mut visit: impl FnMut(&[u8], RowHead) -> bool,
) -> Result<(), StoreError> {
    for source in sources {
        let more = source
            .reader
            .with_snapshot(|view| visit_slots(view, &source.slots, prefix, now_ms, &mut visit))?;
        if !more {
            break;
        }
    }
    Ok(())
}

fn visit_slots(
    view: &View<'_>,
    slots: &[(Slot, Generation)],
    prefix: &[u8],
    now_ms: u64,
    visit: &mut impl FnMut(&[u8], RowHead) -> bool,
) -> Result<bool, StoreError> {
    for (_, generation) in slots {
        let mut rows = view.rows_with_prefix(*generation, prefix, None);
        while let Step::Item(item) = rows.next()? {
            let head = item.head()?;
            if head.expire_ms.is_none_or(|at| at > now_ms) && !visit(item.name, head) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// Whether there is a key at all.
pub fn any(sources: &[ScanSource], now_ms: u64) -> Result<bool, StoreError> {
    let mut found = false;
    visit(sources, now_ms, |_, _| {
        found = true;
        false
    })?;
    Ok(found)
}

pub fn keys(
    sources: &[ScanSource],
    pattern: &[u8],
    limit_bytes: usize,
    now_ms: u64,
) -> Result<CoreResponse, StoreError> {
    keys_while(sources, pattern, limit_bytes, now_ms, || true)
}

/// As `keys`, but fails as soon as the result is no longer wanted.
pub(super) fn keys_while(
    sources: &[ScanSource],
    pattern: &[u8],
    limit_bytes: usize,
    now_ms: u64,
    is_wanted: impl Fn() -> bool,
) -> Result<CoreResponse, StoreError> {
    let (mut found, mut bytes) = (Vec::new(), 0);
    let all = pattern == b"*";
    visit_with_prefix(sources, &glob::literal_prefix(pattern), now_ms, |name, _| {
        if all || glob::matches(pattern, name, false) {
            found.push(Bytes::copy_from_slice(name));
            bytes += name_bytes(name);
        }
        bytes <= limit_bytes && is_wanted()
    })?;
    if !is_wanted() {
        return Ok(CoreResponse::Failed("the client has disconnected".into()));
    }
    Ok(if bytes > limit_bytes { CoreResponse::TooMany } else { CoreResponse::Keys(found) })
}

/// The keys with a tag, and with those of the next keys. If there are too many of the tag alone, some of them.
pub fn with_tags(
    sources: &[ScanSource],
    tag: Bytes,
    limit_bytes: usize,
    now_ms: u64,
) -> Result<CoreResponse, StoreError> {
    let mut budget = limit_bytes / 2;
    loop {
        let (mut tags, mut bytes) = (FxHashSet::from_iter([tag.clone()]), 0);
        visit(sources, now_ms, |name, _| {
            bytes += name_bytes(name);
            if bytes <= budget
                && let Some(tag) = tag_of(name)
                && !tags.contains(tag)
            {
                tags.insert(Bytes::copy_from_slice(tag));
            }
            bytes < budget
        })?;
        let (mut found, mut bytes) = (Vec::new(), 0);
        visit(sources, now_ms, |name, _| {
            if tag_of(name).is_some_and(|tag| tags.contains(tag)) {
                found.push(Bytes::copy_from_slice(name));
                bytes += name_bytes(name);
            }
            bytes <= limit_bytes
        })?;
        if bytes <= limit_bytes || tags.len() == 1 {
            return Ok(CoreResponse::Keys(found));
        }
        budget /= 8;
    }
}

/// What a name takes in a reply: with its length line and the entry itself.
fn name_bytes(name: &[u8]) -> usize {
    name.len() + 48
}

pub fn count(sources: &[ScanSource], now_ms: u64) -> Result<u64, StoreError> {
    let mut count = 0;
    visit(sources, now_ms, |_, _| {
        count += 1;
        true
    })?;
    Ok(count)
}

/// The number of keys of each slot that has any.
pub fn sizes(sources: &[ScanSource], now_ms: u64) -> Result<Vec<(Slot, u64)>, StoreError> {
    let mut sizes = Vec::new();
    for source in sources {
        let counted = source.reader.with_snapshot(|view| {
            let count = |slot: &(Slot, Generation)| {
                let mut keys = 0;
                visit_slots(view, std::slice::from_ref(slot), &[], now_ms, &mut |_: &[u8], _| {
                    keys += 1;
                    true
                })?;
                Ok((slot.0, keys))
            };
            source.slots.iter().map(count).collect::<Result<Vec<_>, StoreError>>()
        })?;
        sizes.extend(counted.into_iter().filter(|(_, keys)| *keys > 0));
    }
    Ok(sizes)
}

pub fn count_by_kind(
    sources: &[ScanSource],
    now_ms: u64,
) -> Result<[(Kind, TableKeys); Kind::ALL.len()], StoreError> {
    let mut counted = Kind::ALL.map(|kind| (kind, TableKeys::default()));
    // At the time 0 nothing has expired, so every row is visited.
    visit(sources, 0, |_, head| {
        let of_kind = counted.iter_mut().find(|(kind, _)| *kind == head.kind);
        let (_, keys) = of_kind.expect("all kinds are there");
        if head.expire_ms.is_some_and(|at| at <= now_ms) {
            keys.expired += 1;
        } else {
            keys.keys += 1;
            keys.expires += u64::from(head.expire_ms.is_some());
        }
        true
    })?;
    Ok(counted)
}

pub fn random(sources: &[ScanSource], seed: u64, now_ms: u64) -> Result<Option<Bytes>, StoreError> {
    let slots =
        sources.iter().flat_map(|source| source.slots.iter().map(move |slot| (&source.reader, slot.1)));
    let (slots, mut random) = (Vec::from_iter(slots), Rng::with_seed(seed));
    if slots.is_empty() {
        return Ok(None);
    }
    // A random slot, then a random key among some that follow each other; if all its keys are expired, the next slots.
    let first = random.usize(..slots.len());
    for (reader, generation) in slots[first..].iter().chain(&slots[..first]) {
        let mut names = Vec::new();
        let mut visit = |item: RowItem<'_>| {
            if item.head()?.expire_ms.is_none_or(|at| at > now_ms) {
                names.push(Bytes::copy_from_slice(item.name));
            }
            Ok(names.len() < RANDOM_WINDOW)
        };
        reader.with_snapshot(|view| view.rows_from_any(*generation, &mut random, &mut visit))?;
        if !names.is_empty() {
            return Ok(Some(names.swap_remove(random.usize(..names.len()))));
        }
    }
    Ok(None)
}

/// Looks at the next `count` keys. `from`: the slot to begin in, and where.
pub fn scan_piece(
    source: &ScanSource,
    from: (Slot, Stopped),
    count: usize,
    wanted: impl Fn(&[u8], RowHead) -> bool,
) -> Result<ScanPage, StoreError> {
    scan_with_prefix(source, &[], from, count, wanted)
}

/// As `scan_piece`, among the keys that begin with `prefix`.
pub(super) fn scan_with_prefix(
    source: &ScanSource,
    prefix: &[u8],
    from: (Slot, Stopped),
    count: usize,
    wanted: impl Fn(&[u8], RowHead) -> bool,
) -> Result<ScanPage, StoreError> {
    source.reader.with_snapshot(|view| {
        let mut page = ScanPage::default();
        for &(slot, generation) in &source.slots {
            if page.seen >= count {
                page.stopped = Some((slot, Stopped::Before));
                return Ok(page);
            }
            let after = match &from.1 {
                _ if slot != from.0 => None,
                Stopped::Before => None,
                Stopped::Behind(name) => Some(&name[..]),
                Stopped::InHashes(hash) => {
                    let next = scan_hashes(view, generation, prefix, *hash, &mut page, &wanted)?;
                    if let Some(next) = next {
                        page.stopped = Some((slot, Stopped::InHashes(next)));
                        return Ok(page);
                    }
                    continue;
                }
            };
            let mut rows = view.rows_with_prefix(generation, prefix, after);
            while let Step::Item(item) = rows.next()? {
                if wanted(item.name, item.head()?) {
                    page.keys.push(Bytes::copy_from_slice(item.name));
                }
                page.seen += 1;
                if page.seen >= count {
                    page.stopped = Some((slot, Stopped::Behind(Bytes::copy_from_slice(item.name))));
                    return Ok(page);
                }
            }
        }
        Ok(page)
    })
}

/// Looks at the keys of a slot in the order of their hashes, from one of them on. Returns the hash to go on from, None
/// at the end. Reads the whole slot, so it takes as many keys as a page may have, whatever COUNT says. Keys with the
/// same hash are in one page, because a cursor cannot point between them.
fn scan_hashes(
    view: &View<'_>,
    generation: Generation,
    prefix: &[u8],
    from: u32,
    page: &mut ScanPage,
    wanted: impl Fn(&[u8], RowHead) -> bool,
) -> Result<Option<u32>, StoreError> {
    let (mut first, mut held, mut next) = (BTreeMap::<u32, Vec<_>>::new(), 0, None);
    let mut rows = view.rows_with_prefix(generation, prefix, None);
    while let Step::Item(item) = rows.next()? {
        let hash = cursor::hash(item.name);
        if hash < from || next.is_some_and(|next| hash >= next) {
            continue;
        }
        let key = wanted(item.name, item.head()?).then(|| Bytes::copy_from_slice(item.name));
        first.entry(hash).or_default().push(key);
        held += 1;
        while let Some(last) = first.last_entry()
            && held - last.get().len() >= limits::SCAN_COUNT_MAX as usize
        {
            next = Some(*last.key());
            held -= last.remove().len();
        }
    }
    page.seen += held;
    page.keys.extend(first.into_values().flatten().flatten());
    Ok(next)
}

/// Where a search for a pattern has stopped: the slot, and the last name looked at.
pub type SearchPosition = (Slot, Bytes);

/// Names that match a pattern.
#[derive(Debug, Default)]
pub struct Matching {
    pub names: Vec<Bytes>,
    /// None: the shard is searched to its end.
    pub stopped: Option<SearchPosition>,
}

/// Finds the next names that match, and brings their rows into memory, where the core will look at them.
pub fn search_matching(
    source: &ScanSource,
    after: Option<SearchPosition>,
    request: &PatternDeleteRequest,
    now_ms: u64,
) -> Result<Matching, StoreError> {
    source.reader.with_snapshot(|view| {
        let (mut names, mut bytes) = (Vec::new(), 0);
        let prefix = glob::literal_prefix(&request.pattern);
        let begun = |slot: Slot| after.as_ref().filter(|(of, _)| *of == slot).map(|(_, name)| &name[..]);
        let first = after.as_ref().map_or(Slot(0), |(slot, _)| *slot);
        for (slot, generation) in source.slots.iter().filter(|(slot, _)| *slot >= first) {
            let mut rows = view.rows_with_prefix(*generation, &prefix, begun(*slot));
            while let Step::Item(item) = rows.next()? {
                let head = item.head()?;
                let alive = head.expire_ms.is_none_or(|at| at > now_ms);
                if !alive || head.kind != request.kind || !glob::matches(&request.pattern, item.name, false) {
                    continue;
                }
                view.row(*generation, item.name)?;
                let name = Bytes::copy_from_slice(item.name);
                bytes += name.len();
                names.push(name.clone());
                if names.len() == SWEEP_NAMES_MAX || bytes >= SWEEP_NAMES_MAX_BYTES {
                    return Ok(Matching { names, stopped: Some((*slot, name)) });
                }
            }
        }
        Ok(Matching { names, stopped: None })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_storage::store::Row;
    use haypile_storage::store::testing::TestStore;

    #[test]
    fn any_key_of_a_slot_may_be_the_random_one() {
        let (dir, at) = (tempfile::tempdir().expect("a directory"), Generation(1));
        let mut filled = TestStore::open(dir.path());
        for number in 0..1_000 {
            filled.put(at, format!("user:{number}").as_bytes(), Row::string(Bytes::new()));
            if number == 500 {
                filled.flush(1);
            }
        }
        let sources = [ScanSource { reader: filled.reader(), slots: vec![(Slot(0), at)] }];
        let found = |seed| random(&sources, seed, 0).expect("it can be read").expect("there are keys");
        let found: FxHashSet<Bytes> = (0..3_000).map(found).collect();
        assert!(found.len() > 800, "only {} of 1,000 are found", found.len());
    }

    #[test]
    fn keys_of_one_tag_are_found_together_however_many_there_are() {
        let (dir, at) = (tempfile::tempdir().expect("a directory"), Generation(1));
        let mut filled = TestStore::open(dir.path());
        let names: Vec<String> =
            (0..60).map(|number| format!("{}{{{}}}", number / 6, number % 6)).chain(["7".into()]).collect();
        names.iter().for_each(|name| filled.put(at, name.as_bytes(), Row::string(Bytes::new())));
        let sources = [ScanSource { reader: filled.reader(), slots: vec![(Slot(0), at)] }];
        let found = |tag: &'static str, names: usize| {
            let limit_bytes = names * name_bytes(b"0{0}");
            match with_tags(&sources, Bytes::from_static(tag.as_bytes()), limit_bytes, 0) {
                Ok(CoreResponse::Keys(found)) => found,
                _ => panic!("it names keys"),
            }
        };
        let of_tag = |found: &[Bytes], tag: &str| {
            found.iter().filter(|name| tag_of(name) == Some(tag.as_bytes())).count()
        };
        assert_eq!(found("5", 1000).len(), 60);
        let some = found("5", 40);
        assert_eq!((of_tag(&some, "5"), of_tag(&some, "0")), (10, 10));
        assert_eq!((some.len() % 10, some.len() <= 40), (0, true), "of each tag all or none");
        assert!((5..10).contains(&found("5", 5).len()), "the tag alone is too much");
    }
}
