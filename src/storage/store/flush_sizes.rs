//! How much a flush adds to the files, and how much of that is tombstones.

use super::key::Generation;

/// The size of a flush's files, in bytes.
#[derive(Clone, Debug, Default)]
pub struct FlushSizes {
    pub file_bytes: u64,
    pub generations: Vec<(Generation, GenerationSizes)>,
}

/// What a flush writes of one generation.
#[derive(Clone, Copy, Debug, Default)]
pub struct GenerationSizes {
    pub bytes: u64,
    /// The part of `bytes` that only deletes.
    pub tombstone_bytes: u64,
    pub deleted_elements: u64,
}

impl GenerationSizes {
    /// RocksDB stores a sequence number with each key.
    const ENTRY_BYTES: usize = 8;

    /// Counts an entry at its uncompressed size. `value`: None for a tombstone.
    pub(super) fn note(&mut self, key: &[u8], value: Option<&[u8]>) {
        let bytes = (Self::ENTRY_BYTES + key.len() + value.map_or(0, <[u8]>::len)) as u64;
        self.bytes += bytes;
        self.tombstone_bytes += if value.is_none() { bytes } else { 0 };
    }
}

impl FlushSizes {
    /// Counts the system rows, at their size in the file. There is one for each slot that was written, and it replaces
    /// that of an earlier flush. So like tombstones, they add no data.
    pub(super) fn note_system_rows(&mut self, bytes: u64) {
        let sizes = GenerationSizes { bytes, tombstone_bytes: bytes, deleted_elements: 0 };
        self.generations.push((Generation::SYSTEM, sizes));
    }

    /// Converts the uncompressed sizes to shares of the files.
    pub(super) fn compress_to(&mut self, file_bytes: u64) {
        let [(Generation::SYSTEM, system), slots @ ..] = &mut self.generations[..] else {
            unreachable!("a flush begins with the system rows")
        };
        let data_bytes = file_bytes.saturating_sub(system.bytes);
        let all_bytes: u64 = slots.iter().map(|(_, sizes)| sizes.bytes).sum();
        let share = |bytes: u64| (bytes as f64 * data_bytes as f64 / all_bytes.max(1) as f64) as u64;
        for (_, sizes) in slots {
            (sizes.bytes, sizes.tombstone_bytes) = (share(sizes.bytes), share(sizes.tombstone_bytes));
        }
        self.file_bytes = file_bytes;
    }
}
