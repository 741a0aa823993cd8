//! Decides whether a read of the disk ring uses the page cache.
//!
//! If that cache hardly ever has what is read, filling and evicting it only costs CPU.

use super::files::{FileId, Files};
use crate::runtime::nowait::{Part, Probe};
use haypile_base::util::hit_rate::HitRateEstimate;
use std::os::fd::BorrowedFd;

/// Which parts are read past the page cache.
#[derive(Clone, Copy, Debug)]
pub enum Bypass {
    Never,
    Always,
    /// All, while the cache is full and its hit rate is very low. It counts as full once this many bytes have gone
    /// through it, and while it keeps what it gets for less than a second.
    After(u64),
}

/// How a read gets its parts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    /// From the page cache, into which the ring fetches missing parts. A read that finds its parts there needs no
    /// second run.
    Cached,
    /// The ring fetches all parts through the page cache, without looking there first.
    Filling,
    /// Past that cache, where that is possible.
    Direct,
}

pub(super) struct PageCache {
    bypass: Bypass,
    probe: Probe,
    /// The share of reads that need nothing from the disk.
    hit_rate: HitRateEstimate,
    /// The first part that went through the cache since the last `check`.
    sample: Option<(FileId, Part)>,
    /// The cache had already evicted the last sample.
    is_starved: bool,
}

impl PageCache {
    pub fn new(bypass: Bypass) -> PageCache {
        PageCache {
            bypass,
            probe: Probe::Cachestat,
            hit_rate: HitRateEstimate::default(),
            sample: None,
            is_starved: false,
        }
    }

    /// The way for the next read.
    pub fn way(&mut self) -> Way {
        match self.bypass {
            Bypass::Always => Way::Direct,
            _ if self.hit_rate.should_search() => Way::Cached,
            Bypass::After(left) if left == 0 || self.is_starved => Way::Direct,
            _ => Way::Filling,
        }
    }

    pub fn probe(&self) -> Probe {
        self.probe
    }

    /// Adapts to the file system of a file that the ring is about to open. Where hits cannot be told from misses, all
    /// reads would look like misses, and pass by a cache that has everything.
    pub fn note_file(&mut self, file: BorrowedFd<'_>) {
        match (Probe::of(file), self.bypass) {
            (Some(Probe::Mincore), _) => self.probe = Probe::Mincore,
            (None, Bypass::After(_)) => self.bypass = Bypass::Never,
            _ => {}
        }
    }

    /// Notes whether a read that looked into the cache found all its parts there.
    pub fn note_search(&mut self, found: bool) {
        self.hit_rate.note(!found);
    }

    /// Notes that a part was read from the disk into the cache.
    pub fn note_filled(&mut self, file: FileId, part: Part) {
        if let Bypass::After(left) = &mut self.bypass {
            *left = left.saturating_sub(part.len as u64);
            self.sample.get_or_insert((file, part));
        }
    }

    pub fn note_refused_direct_read(&mut self) {
        if !matches!(std::mem::replace(&mut self.bypass, Bypass::Never), Bypass::Never) {
            tracing::warn!("the file system refuses direct reads: all go through the kernel's cache");
        }
    }

    /// To be called once a second while files are read.
    pub fn check(&mut self, files: &Files) {
        if let Some((file, part)) = self.sample.take()
            && let Some(file) = files.cached(file)
        {
            self.is_starved = !self.probe.finds(file, part);
        }
    }
}
