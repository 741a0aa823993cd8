//! Sorts what the records of a backup do to the entries of each slot. What does not fit into memory goes to a temporary file.

use super::merge::{Layer, Value};
use haypile_control::cluster_backup::items::{EntryKey, Item, Items, put_entry};
use haypile_replication::protocol::position::SlotName;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The memory of an entry beside its key and its value.
const ENTRY_BYTES: usize = 128;
/// A merge has one block of each layer in memory.
const BLOCK_BYTES: usize = 16 << 10;

#[derive(Default)]
struct OfSlot {
    /// Sorted layers in the file, oldest first. They consist of blocks, each after its length.
    layers: Vec<Range<u64>>,
    newest: BTreeMap<EntryKey, Value>,
    /// Its base does not count.
    is_flushed: bool,
}

pub struct Changes {
    slots: BTreeMap<SlotName, OfSlot>,
    memory_bytes: usize,
    memory_max_bytes: usize,
    dir: PathBuf,
    /// With its length.
    file: Option<(File, u64)>,
}

impl Changes {
    pub fn new(dir: &Path, memory_max_bytes: usize) -> Changes {
        Changes { slots: BTreeMap::new(), memory_bytes: 0, memory_max_bytes, dir: dir.into(), file: None }
    }

    fn failed(&self, error: &io::Error) -> String {
        format!("a temporary file in {} (--within): {error}", self.dir.display())
    }

    /// Key and value must not share their memory with anything larger.
    pub fn set(&mut self, slot: SlotName, key: EntryKey, mut value: Value) -> Result<(), String> {
        let newest = &mut self.slots.entry(slot).or_default().newest;
        let before = newest.remove(&key);
        // Patches that follow each other are all kept. They are counted when they come, since there may be millions.
        let is_chain = matches!((&before, &value), (Some(Value::Patches(_)), Value::Patches(_)));
        let (added, removed) =
            (size(&key, &value), before.as_ref().filter(|_| !is_chain).map_or(0, |of| size(&key, of)));
        if let Some(before) = before {
            value = value.after(before, &key)?;
        }
        self.memory_bytes = self.memory_bytes + if is_chain { added } else { size(&key, &value) } - removed;
        newest.insert(key, value);
        if self.memory_bytes > self.memory_max_bytes {
            self.spill().map_err(|error| self.failed(&error))
        } else {
            Ok(())
        }
    }

    pub fn flush(&mut self, slot: SlotName) {
        self.slots.insert(slot, OfSlot { is_flushed: true, ..OfSlot::default() });
    }

    fn spill(&mut self) -> io::Result<()> {
        let opened = self.file.take().map_or_else(|| nameless_file(&self.dir).map(|file| (file, 0)), Ok)?;
        let (file, end) = self.file.insert(opened);
        let (mut out, mut block) = (BufWriter::new(file), Vec::new());
        for slot in self.slots.values_mut().filter(|slot| !slot.newest.is_empty()) {
            let from = *end;
            while let Some(((element, key), value)) = slot.newest.pop_first() {
                let mut entries = spilled(&value).peekable();
                while let Some(entry) = entries.next() {
                    put_entry(&mut block, element, &key, entry.as_deref());
                    if block.len() >= BLOCK_BYTES || slot.newest.is_empty() && entries.peek().is_none() {
                        out.write_all(&block.len().to_ne_bytes()).and_then(|()| out.write_all(&block))?;
                        *end += (size_of::<usize>() + block.len()) as u64;
                        block.clear();
                    }
                }
            }
            slot.layers.push(from..*end);
        }
        self.memory_bytes = 0;
        out.flush()
    }

    fn read_block(&self, left: &mut Range<u64>) -> io::Result<Items> {
        let ((file, _), mut len) =
            (self.file.as_ref().expect("a layer was written to it"), [0; size_of::<usize>()]);
        file.read_exact_at(&mut len, left.start)?;
        let mut block = vec![0; usize::from_ne_bytes(len)];
        file.read_exact_at(&mut block, left.start + len.len() as u64)?;
        left.start += (len.len() + block.len()) as u64;
        Ok(Items(block.into()))
    }

    /// All layers of a slot, given those of its base.
    pub fn over<'l>(&'l self, slot: SlotName, mut layers: Vec<Layer<'l>>) -> Vec<Layer<'l>> {
        let Some(of) = self.slots.get(&slot) else { return layers };
        if of.is_flushed {
            layers.clear();
        }
        for mut left in of.layers.iter().cloned() {
            let mut items = Items::default();
            layers.push(Box::new(std::iter::from_fn(move || {
                if items.0.is_empty() && !left.is_empty() {
                    match self.read_block(&mut left) {
                        Ok(block) => items = block,
                        Err(error) => return Some(Err(self.failed(&error))),
                    }
                }
                Some(items.next()?.and_then(|item| {
                    unspilled(item).ok_or_else(|| self.failed(&io::ErrorKind::InvalidData.into()))
                }))
            })));
        }
        layers.push(Box::new(of.newest.iter().map(|(key, value)| Ok((key.clone(), value.clone())))));
        layers
    }
}

/// The memory of a change.
fn size((_, key): &EntryKey, value: &Value) -> usize {
    let with = |bytes: usize| ENTRY_BYTES + key.len() + bytes;
    match value {
        Value::Whole(value) => with(value.len()),
        Value::Deleted => with(0),
        Value::Patches(patches) => patches.iter().map(|patch| with(patch.len())).sum(),
    }
}

/// The entries of a change in the temporary file. A value begins with a byte that says whether it is a patch. Each patch
/// is an entry of its own, so that a merge need not hold all patches of a key.
fn spilled(value: &Value) -> impl Iterator<Item = Option<Vec<u8>>> {
    let (whole, patches) = match value {
        Value::Whole(value) => (Some(Some([&[0], &value[..]].concat())), &[][..]),
        Value::Deleted => (Some(None), &[][..]),
        Value::Patches(patches) => (None, &patches[..]),
    };
    whole.into_iter().chain(patches.iter().map(|patch| Some([&[1], &patch[..]].concat())))
}

fn unspilled(item: Item) -> Option<(EntryKey, Value)> {
    let Item::Entry(key, bytes) = item else { return None };
    let Some(bytes) = bytes else { return Some((key, Value::Deleted)) };
    let (is_patch, rest) = (*bytes.first()? == 1, bytes.slice(1..));
    Some((key, if is_patch { Value::Patches(vec![rest]) } else { Value::Whole(rest) }))
}

/// It disappears with the process, however that ends.
fn nameless_file(dir: &Path) -> io::Result<File> {
    let path = dir.join(format!("haypile-restore-{:016x}", fastrand::u64(..)));
    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    fs::remove_file(path).map(|()| file)
}

#[cfg(test)]
mod tests {
    use super::super::merge::Merged;
    use super::*;
    use bytes::Bytes;
    use haypile_base::slot::{Slot, TableId};
    use haypile_storage::store::patch;

    #[test]
    fn the_patches_of_one_key_are_read_back_one_by_one() {
        let (mut changes, slot) = (Changes::new(&std::env::temp_dir(), 100_000), (TableId(0), Slot(0)));
        let (key, value) = ((true, Bytes::from("k")), |step: u32| Bytes::from(step.to_string()));
        for step in 0..10_000 {
            let patch = patch::between(&value(step), &value(step + 1), 100).unwrap();
            changes.set(slot, key.clone(), Value::Patches(vec![patch.into()])).unwrap();
        }
        let layers =
            || changes.over(slot, vec![Box::new([Ok((key.clone(), Value::Whole(value(0))))].into_iter())]);
        assert!(matches!(layers()[1].next(), Some(Ok((_, Value::Patches(patches)))) if patches.len() == 1));
        assert_eq!(Merged::new(layers()).unwrap().next_entry(), Ok(Some((key.clone(), value(10_000)))));
    }

    #[test]
    fn changes_beyond_memory_merge_to_their_last_values() {
        let (dir, mut random) = (tempfile::tempdir().unwrap(), fastrand::Rng::with_seed(1));
        let (mut changes, name) = (Changes::new(dir.path(), 200_000), |slot| (TableId(0), Slot(slot)));
        let base = ((false, Bytes::from("base")), Bytes::from("value"));
        let mut expected = vec![BTreeMap::from([base.clone()]); 3];
        for step in 0..20_000 {
            let (slot, key) = (random.u16(..3), (random.bool(), Bytes::from(random.u16(..2000).to_string())));
            let value = (random.u8(..4) > 0).then(|| Bytes::from(step.to_string().repeat(50)));
            let base = expected[usize::from(slot)].get(&key).filter(|_| key.0 && random.bool());
            let patch = base.zip(value.as_ref()).and_then(|(base, new)| patch::between(base, new, 1000));
            let whole = value.clone().map_or(Value::Deleted, Value::Whole);
            changes
                .set(name(slot), key.clone(), patch.map_or(whole, |of| Value::Patches(vec![of.into()])))
                .unwrap();
            expected[usize::from(slot)].remove(&key);
            expected[usize::from(slot)].extend(value.map(|value| (key, value)));
            if step == 15_000 {
                changes.flush(name(1));
                expected[1].clear();
            }
        }
        for (slot, expected) in (0..).zip(expected) {
            let layers = changes.over(
                name(slot),
                vec![Box::new([Ok((base.0.clone(), Value::Whole(base.1.clone())))].into_iter())],
            );
            assert!(layers.len() > 5);
            let mut merged = Merged::new(layers).unwrap();
            assert!(std::iter::from_fn(|| merged.next_entry().unwrap()).eq(expected));
        }
    }
}
