//! Sorts pairs of byte strings by their keys, in bounded memory: an external merge sort. Equal keys keep their order.
//!
//! A command that has no files, because its thread must not wait, sorts in memory.

use haypile_base::error::{ClientError, Stop};
use haypile_base::knobs::Knob;
use haypile_base::limits::large_values::{RUN_BUFFER_BYTES, RUNS_MERGED_MAX, SORT_BYTES};
use haypile_storage::store::tx::{Tx, Unprepared};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// Called with a key and its value.
pub type VisitPair<'v> = dyn FnMut(&[u8], &[u8]) -> Result<(), Stop> + 'v;

pub struct Sorter {
    files: Option<Arc<Unprepared>>,
    bytes: Vec<u8>,
    /// Where in `bytes` each key begins, and the lengths of the key and of its value.
    pairs: Vec<(usize, u32, u32)>,
    /// A run of the next level is made of `RUNS_MERGED_MAX` of this one.
    levels: Vec<Level>,
}

/// Sorted runs in one file, oldest first. Each pair has the two lengths before it.
struct Level {
    file: File,
    runs: Vec<Range<u64>>,
}

impl Sorter {
    pub fn new(tx: &Tx<'_>) -> Sorter {
        Sorter { files: Unprepared::of(tx), bytes: Vec::new(), pairs: Vec::new(), levels: Vec::new() }
    }

    pub fn push(&mut self, key: &[u8], value: &[u8]) -> Result<(), Stop> {
        let held_bytes = self.bytes.len() + size_of_val(&self.pairs[..]);
        if self.files.is_some() && held_bytes >= Knob::UnpreparedBytes.lower(SORT_BYTES) {
            self.spill().map_err(|stop| self.refuse(stop))?;
        }
        self.pairs.push((self.bytes.len(), key.len() as u32, value.len() as u32));
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
        Ok(())
    }

    pub fn finish(mut self, visit: &mut VisitPair<'_>) -> Result<(), Stop> {
        if self.levels.is_empty() {
            return visit_sorted(&self.bytes, &mut self.pairs, visit);
        }
        self.spill().map_err(|stop| self.refuse(stop))?;
        (self.bytes, self.pairs) = Default::default();
        merge(self.levels.iter().rev(), visit)
    }

    fn refuse(&self, stop: Stop) -> Stop {
        self.files.as_ref().expect("only then it spills").refuse(stop)
    }

    fn spill(&mut self) -> Result<(), Stop> {
        for at in 0.. {
            if at == self.levels.len() {
                let files = self.files.as_ref().expect("only then it spills");
                self.levels.push(Level { file: files.temporary_file().map_err(failed)?, runs: Vec::new() });
            }
            let (lower, level) = self.levels.split_at_mut(at);
            match lower.last_mut() {
                None => level[0].add(|visit| visit_sorted(&self.bytes, &mut self.pairs, visit))?,
                Some(full) => {
                    level[0].add(|visit| merge([&*full].into_iter(), visit))?;
                    full.runs.clear();
                    full.file.set_len(0).map_err(failed)?;
                }
            }
            if level[0].runs.len() < RUNS_MERGED_MAX {
                break;
            }
        }
        self.bytes.clear();
        self.pairs.clear();
        Ok(())
    }
}

fn visit_sorted(
    bytes: &[u8],
    pairs: &mut [(usize, u32, u32)],
    visit: &mut VisitPair<'_>,
) -> Result<(), Stop> {
    let key = |(at, len, _): &(usize, u32, u32)| &bytes[*at..][..*len as usize];
    pairs.sort_unstable_by(|one, other| (key(one), one.0).cmp(&(key(other), other.0)));
    pairs.iter().try_for_each(|pair| visit(key(pair), &bytes[pair.0 + pair.1 as usize..][..pair.2 as usize]))
}

impl Level {
    fn add(&mut self, pairs: impl FnOnce(&mut VisitPair<'_>) -> Result<(), Stop>) -> Result<(), Stop> {
        let from = self.runs.last().map_or(0, |last| last.end);
        let (mut end, mut buffer) = (from, Vec::new());
        let mut flush = |buffer: &mut Vec<u8>| {
            self.file.write_all_at(buffer, end).map_err(failed)?;
            end += buffer.len() as u64;
            buffer.clear();
            Ok(())
        };
        pairs(&mut |key, value| {
            [key, value].iter().for_each(|part| buffer.extend((part.len() as u32).to_le_bytes()));
            [key, value].iter().for_each(|part| buffer.extend_from_slice(part));
            if buffer.len() >= 4 * RUN_BUFFER_BYTES { flush(&mut buffer) } else { Ok(()) }
        })?;
        flush(&mut buffer)?;
        self.runs.push(from..end);
        Ok(())
    }
}

/// The rest of a run.
struct Run<'f>(&'f File, Range<u64>);

impl Read for Run<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let most = buffer.len().min((self.1.end - self.1.start).try_into().unwrap_or(usize::MAX));
        self.0.read_exact_at(&mut buffer[..most], self.1.start)?;
        self.1.start += most as u64;
        Ok(most)
    }
}

/// False at the end of the run.
fn read_pair(run: &mut BufReader<Run<'_>>, key: &mut Vec<u8>, value: &mut Vec<u8>) -> io::Result<bool> {
    if run.fill_buf()?.is_empty() {
        return Ok(false);
    }
    for part in [&mut *key, &mut *value] {
        let mut len = [0; 4];
        run.read_exact(&mut len)?;
        part.resize(u32::from_le_bytes(len) as usize, 0);
    }
    run.read_exact(key).and_then(|()| run.read_exact(value)).map(|()| true)
}

/// `levels` begin with the oldest.
fn merge<'l>(levels: impl Iterator<Item = &'l Level>, visit: &mut VisitPair<'_>) -> Result<(), Stop> {
    let runs = levels.flat_map(|level| level.runs.iter().map(|run| Run(&level.file, run.clone())));
    let mut runs: Vec<_> = runs.map(|run| BufReader::with_capacity(RUN_BUFFER_BYTES, run)).collect();
    let mut heads = BinaryHeap::new();
    for (at, run) in runs.iter_mut().enumerate() {
        let (mut key, mut value) = Default::default();
        if read_pair(run, &mut key, &mut value).map_err(failed)? {
            heads.push(Reverse((key, at, value)));
        }
    }
    while let Some(mut first) = heads.peek_mut() {
        let Reverse((key, at, value)) = &mut *first;
        visit(key, value)?;
        if !read_pair(&mut runs[*at], key, value).map_err(failed)? {
            PeekMut::pop(first);
        }
    }
    Ok(())
}

fn failed(error: io::Error) -> Stop {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ClientError::DISK_FULL.into(),
        _ => Stop::Fault(format!("a temporary file: {error}")),
    }
}
