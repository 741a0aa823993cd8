//! Tests of the disk ring, over files of which the kernel has nothing in its cache.

use super::*;
use rustix::fs::{Advice, fadvise};
use std::cell::Cell;
use std::fs::File;
use std::io::Write;
use std::os::fd::{AsFd, AsRawFd};
use std::time::{Duration, Instant};

const PAGE: usize = 4096;
const PAGES: usize = 256;

/// Runs a function. `by_part`: its output, made of the first byte of a fetched part.
struct Reads<R> {
    run: Box<dyn Fn() -> R + Send>,
    by_part: fn(u8) -> Option<R>,
    ahead: i64,
}

impl<R: Send + 'static> Read for Reads<R> {
    type Output = R;

    fn run(&self) -> R {
        (self.run)()
    }

    fn finish_with(&self, offset: u64, bytes: &[u8], known: u32) -> Option<R> {
        assert_eq!((offset, known), (u64::from(bytes[0]) * PAGE as u64, 7));
        (self.by_part)(bytes[0])
    }

    fn learn(_: u64, _: &[u8], _: &R) -> Option<u32> {
        Some(7)
    }

    fn read_ahead(&self) -> i64 {
        self.ahead
    }
}

fn reads<R>(run: impl Fn() -> R + Send + 'static) -> Reads<R> {
    Reads { run: Box::new(run), by_part: |_| None, ahead: 0 }
}

/// Each page is full of its number, and none is in the page cache.
fn file() -> Arc<File> {
    let mut file = tempfile::tempfile().unwrap();
    (0..PAGES).for_each(|page| file.write_all(&[page as u8; PAGE]).unwrap());
    file.sync_all().unwrap();
    fadvise(&file, 0, None, Advice::DontNeed).unwrap();
    fadvise(&file, 0, None, Advice::Random).unwrap();
    Arc::new(file)
}

fn has_plain_cache(file: &File) -> bool {
    const EXT4_AND_XFS: [i64; 2] = [0xef53, 0x5846_5342];
    let tells = !nowait::is_in_page_cache(file.as_fd(), Part { offset: (PAGES * PAGE) as u64, len: 1 });
    let is_so = tells && EXT4_AND_XFS.contains(&rustix::fs::fstatfs(file).unwrap().f_type);
    if !is_so {
        haypile_tests::left_out("this file system may not tell what the kernel has, or not read past that");
    }
    is_so
}

/// Reads as RocksDB does. Returns the first byte.
fn pread(file: &File, page: usize, len: usize) -> Option<u8> {
    let mut bytes = vec![0_u8; len];
    // SAFETY: `bytes` is long enough.
    let read = unsafe { libc::pread(file.as_raw_fd(), bytes.as_mut_ptr().cast(), len, (page * PAGE) as i64) };
    (read == len as isize).then_some(bytes[0])
}

/// The outcomes of all reads that it has. It is asked only after it has rung.
fn outcomes<R: Read>(ring: &mut DiskRing<R>, core: &Doorbell) -> Vec<Returned<R>> {
    let mut all = Vec::new();
    ring.submit();
    while ring.0.borrow().count() > 0 {
        core.prepare_sleep();
        if !ring.waiting() {
            let began = Instant::now();
            core.wait(Duration::from_secs(60)).unwrap();
            assert!(began.elapsed() < Duration::from_secs(59), "the ring has not rung");
        }
        core.wake();
        all.extend(ring.completed());
        ring.submit();
    }
    all
}

fn started<R: Read>(bypass: Bypass) -> (DiskRing<R>, Doorbell) {
    let core = Doorbell::new().unwrap();
    (DiskRing::start("disk".into(), core.clone(), bypass).unwrap(), core)
}

#[test]
fn as_many_reads_as_fit_get_all_of_their_parts() {
    let mut rings = [Bypass::Never, Bypass::Always].map(started);
    for round in 0..10 {
        let (ring, core) = &mut rings[round % 2];
        let file = file();
        for at in 0..READS_MAX {
            assert!(ring.has_capacity());
            let file = file.clone();
            ring.push(reads(move || Some((at, pread(&file, at * 37 % PAGES, PAGE)?))));
        }
        assert!(!ring.has_capacity());
        let mut read: Vec<_> = outcomes(ring, core).into_iter().flatten().flatten().collect();
        read.sort_unstable();
        assert_eq!(read, (0..READS_MAX).map(|at| (at, (at * 37 % PAGES) as u8)).collect::<Vec<_>>());
    }
}

/// Reads these pages one after the other, in one read. Returns how often that has run.
fn runs(bypass: Bypass, file: &Arc<File>, pages: Vec<usize>, ahead: i64) -> usize {
    let ((mut ring, core), file, runs) = (started(bypass), file.clone(), Cell::new(0));
    let run = move || {
        runs.set(runs.get() + 1);
        pages.iter().all(|page| pread(&file, *page, PAGE) == Some(*page as u8)).then(|| runs.get())
    };
    ring.push(Reads { ahead, ..reads(run) });
    outcomes(&mut ring, &core).remove(0).ok().unwrap().unwrap()
}

#[test]
fn a_read_runs_again_only_for_parts_that_are_neither_cached_nor_read_ahead() {
    let (file, ahead) = (file(), 5 * PAGE as i64);
    if !has_plain_cache(&file) {
        return;
    }
    assert_eq!(runs(Bypass::Always, &file, (10..16).collect(), 0), 7);
    assert_eq!(runs(Bypass::Always, &file, (10..16).collect(), ahead), 2);
    assert_eq!(runs(Bypass::Always, &file, (0..4).rev().collect(), -ahead), 2);
    assert_eq!(runs(Bypass::Always, &file, vec![PAGES - 2, PAGES - 1], ahead), 2, "the file ends earlier");
    assert_eq!(runs(Bypass::Never, &file, (10..16).collect(), ahead), 2);
    assert_eq!(runs(Bypass::Never, &file, (10..16).collect(), 0), 1);
}

#[test]
fn all_parts_that_one_run_asks_for_are_fetched_together() {
    let ((mut ring, core), files, runs) = (started(Bypass::Always), [file(), file()], Cell::new(0));
    ring.push(reads(move || {
        runs.set(runs.get() + 1);
        ([(0, 3), (0, 4), (1, 5), (0, 200)].map(|(of, page)| pread(&files[of], page, PAGE)), runs.get())
    }));
    assert_eq!(outcomes(&mut ring, &core).remove(0).ok(), Some(([3, 4, 5, 200].map(Some), 2)));
}

type Started = (DiskRing<Reads<Option<u8>>>, Doorbell);

/// Reads the first bytes of these pages, one after the other. Returns how many are not in the page cache afterwards.
fn direct_reads((ring, core): &mut Started, file: &Arc<File>, pages: impl Iterator<Item = usize>) -> usize {
    let is_direct = |page: &usize| {
        let (read, page) = (file.clone(), *page);
        ring.push(Reads { by_part: |first| Some(Some(first)), ..reads(move || pread(&read, page, 100)) });
        assert_eq!(outcomes(ring, core).remove(0).ok(), Some(Some(page as u8)));
        !nowait::is_in_page_cache(file.as_fd(), Part { offset: (page * PAGE) as u64, len: 100 })
    };
    pages.filter(is_direct).count()
}

/// A ring that has had so many misses that it expects no hit. `between`: this many hits follow each.
fn disappointed(bypass: Bypass, between: usize) -> Started {
    let (file, mut started) = (file(), started(bypass));
    for _ in 0..300 {
        let read = file.clone();
        // The kernel never has all of a part that ends behind its file, however quick the disk is.
        started.0.push(reads(move || pread(&read, PAGES - 1, 2 * PAGE)));
        assert!(outcomes(&mut started.0, &started.1)[0].is_err());
        direct_reads(&mut started, &file, std::iter::repeat_n(0, between));
    }
    started
}

#[test]
fn the_kernels_cache_is_passed_by_while_it_is_full_and_of_no_use() {
    if !has_plain_cache(&file()) {
        return;
    }
    let of_new_pages = |ring: &mut Started| direct_reads(ring, &file(), 0..20);
    assert!(of_new_pages(&mut started(Bypass::Always)) > 10);
    assert_eq!(of_new_pages(&mut disappointed(Bypass::Never, 0)), 0);
    assert_eq!(of_new_pages(&mut disappointed(Bypass::After(1 << 30), 0)), 0);
    let full = Bypass::After(100 * PAGE as u64);
    assert_eq!(of_new_pages(&mut disappointed(full, 1)), 0, "every other one is found");
    let mut ring = disappointed(full, 0);
    assert!(of_new_pages(&mut ring) > 10);
    direct_reads(&mut ring, &file(), std::iter::repeat_n(0, 1_000));
    assert_eq!(of_new_pages(&mut ring), 0);
}

#[test]
fn a_page_cache_that_keeps_nothing_counts_as_full() {
    let (evicted, mut ring, began) = (file(), disappointed(Bypass::After(1 << 40), 0), Instant::now());
    if !has_plain_cache(&evicted) {
        return;
    }
    while direct_reads(&mut ring, &evicted, 0..20) < 10 {
        assert!(began.elapsed() < Duration::from_secs(30), "it is still being filled");
        fadvise(&evicted, 0, None, Advice::DontNeed).unwrap();
        std::thread::sleep(Duration::from_millis(100));
        assert_eq!(ring.0.completed().count(), 0);
    }
}

/// How often this process has the file open for direct reads.
fn direct_descriptors(file: &File) -> usize {
    let name = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).unwrap();
    let all = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
    let same = all.filter(|fd| std::fs::read_link(fd.path()).is_ok_and(|of| of == name));
    let flags = same.flat_map(|fd| {
        let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", fd.file_name().display())).ok()?;
        i32::from_str_radix(info.lines().find_map(|line| line.strip_prefix("flags:"))?.trim(), 8).ok()
    });
    flags.filter(|flags| flags & libc::O_DIRECT != 0).count()
}

#[test]
fn files_that_are_not_read_any_more_are_closed() {
    let (file, mut ring, began) = (file(), started(Bypass::Always), Instant::now());
    if !has_plain_cache(&file) {
        return;
    }
    while direct_descriptors(&file) != 1 {
        assert!(began.elapsed() < Duration::from_secs(30), "it is not opened once");
        direct_reads(&mut ring, &file, 0..3);
    }
    while direct_descriptors(&file) > 0 {
        assert!(began.elapsed() < Duration::from_secs(60), "it is still open");
        std::thread::sleep(Duration::from_millis(100));
        assert_eq!(ring.0.completed().count(), 0);
        ring.0.submit();
    }
}

#[test]
fn a_read_that_needs_too_much_is_given_back() {
    let (mut ring, core) = started(Bypass::Never);
    let (long, endless) = (file(), file());
    // Its end is behind that of the file: the page cache never has all of it.
    ring.push(reads(move || pread(&long, PAGES - 1, PART_MAX_BYTES + 1).is_none()));
    ring.push(reads(move || (0..2).filter_map(|more| pread(&endless, PAGES + more, PAGE)).count() == 0));
    let outcomes = outcomes(&mut ring, &core);
    assert_eq!(outcomes.len(), 2);
    for outcome in outcomes {
        assert!(outcome.expect_err("it has no result").run());
    }
}

#[test]
fn it_keeps_no_read_when_it_is_dropped() {
    let ((mut ring, _core), file) = (started(Bypass::Never), file());
    for page in 0..DEPTH {
        let file = file.clone();
        ring.push(reads(move || pread(&file, page, PAGE)));
    }
    ring.submit();
    drop(ring);
    assert_eq!(Arc::strong_count(&file), 1);
}
