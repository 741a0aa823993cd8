//! Sorts what the records of a backup do to the entries of each slot. What does not fit into memory goes to a temporary file.

use super::merge::Layer;
use bytes::Bytes;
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
    newest: BTreeMap<EntryKey, Option<Bytes>>,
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
    pub fn set(&mut self, slot: SlotName, key: EntryKey, value: Option<Bytes>) -> Result<(), String> {
        let size =
            |key_bytes, value: &Option<Bytes>| ENTRY_BYTES + key_bytes + value.as_ref().map_or(0, Bytes::len);
        let key_bytes = key.1.len();
        self.memory_bytes += size(key_bytes, &value);
        let before = self.slots.entry(slot).or_default().newest.insert(key, value);
        self.memory_bytes -= before.map_or(0, |before| size(key_bytes, &before));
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
                put_entry(&mut block, element, &key, value.as_deref());
                if block.len() >= BLOCK_BYTES || slot.newest.is_empty() {
                    out.write_all(&block.len().to_ne_bytes()).and_then(|()| out.write_all(&block))?;
                    *end += (size_of::<usize>() + block.len()) as u64;
                    block.clear();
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
                items.next()
            })));
        }
        layers
            .push(Box::new(of.newest.iter().map(|(key, value)| Ok(Item::Entry(key.clone(), value.clone())))));
        layers
    }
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
    use haypile_base::slot::{Slot, TableId};

    #[test]
    fn changes_beyond_memory_merge_to_their_last_values() {
        let (dir, mut random) = (tempfile::tempdir().unwrap(), fastrand::Rng::with_seed(1));
        let (mut changes, name) = (Changes::new(dir.path(), 200_000), |slot| (TableId(0), Slot(slot)));
        let base = ((false, Bytes::from("base")), Bytes::from("value"));
        let mut expected = vec![BTreeMap::from([base.clone()]); 3];
        for step in 0..20_000 {
            let (slot, key) = (random.u16(..3), (random.bool(), Bytes::from(random.u16(..2000).to_string())));
            let value = (random.u8(..4) > 0).then(|| Bytes::from(step.to_string().repeat(50)));
            changes.set(name(slot), key.clone(), value.clone()).unwrap();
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
                vec![Box::new([Ok(Item::Entry(base.0.clone(), Some(base.1.clone())))].into_iter())],
            );
            assert!(layers.len() > 5);
            let mut merged = Merged::new(layers).unwrap();
            assert!(std::iter::from_fn(|| merged.next_entry().unwrap()).eq(expected));
        }
    }
}
