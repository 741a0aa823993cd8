//! Small file systems that can fill up and fail, what a node says about its disks, and clients that write meanwhile.

use crate::args;
use crate::filling::noise;
use crate::harness::{Client, Options, Server, Value, installed};
use crate::nodes::eventually;
use std::collections::BTreeMap;
use std::fs;
use std::io::{ErrorKind, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use tempfile::{NamedTempFile, TempDir};

pub const DISK_FAILED: &str = "ERR a disk has failed: the keys on it cannot be read or written";

/// A small file system with a data directory, and a file that takes room until it is removed.
pub struct SmallDisk {
    pub dir: TempDir,
    /// Where a file system lies that is not in memory.
    image: Option<NamedTempFile>,
}

impl SmallDisk {
    /// `None`, and the test is left out, if this user may not mount. `ballast_mib`: size of the file.
    pub fn mount(mib: u32, ballast_mib: usize) -> Option<SmallDisk> {
        let dir = TempDir::with_prefix("haypile-disk-").expect("the temporary directory is writable");
        let size = format!("size={mib}m");
        SmallDisk::mounted(&["-t", "tmpfs", "-o", &size, "tmpfs"], dir, None, ballast_mib)
    }

    /// As `mount`, in a file, with the file system that `mkfs` makes. Also `None` if that is not installed.
    pub fn mount_file(mkfs: &str, mib: u32, ballast_mib: usize) -> Option<SmallDisk> {
        if !installed(mkfs) {
            return None;
        }
        let image =
            NamedTempFile::with_prefix("haypile-image-").expect("the temporary directory is writable");
        image.as_file().set_len(u64::from(mib) << 20).expect("a file may have holes");
        let made = Command::new(mkfs).arg("-q").arg(image.path()).status();
        assert!(made.expect("it is installed").success());
        let dir = TempDir::with_prefix("haypile-disk-").expect("the temporary directory is writable");
        let device = image.path().to_string_lossy().into_owned();
        SmallDisk::mounted(&["-o", "loop", &device], dir, Some(image), ballast_mib)
    }

    fn mounted(
        what: &[&str],
        dir: TempDir,
        image: Option<NamedTempFile>,
        ballast_mib: usize,
    ) -> Option<SmallDisk> {
        let done = Command::new("mount").args(what).arg(dir.path()).output();
        let done = done.expect("mount (util-linux) is installed");
        if !done.status.success() {
            crate::left_out(String::from_utf8_lossy(&done.stderr));
            return None;
        }
        let disk = SmallDisk { dir, image };
        fs::write(disk.ballast(), vec![1; ballast_mib << 20]).expect("it fits");
        fs::create_dir(disk.data()).expect("it is ours");
        Some(disk)
    }

    pub fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    pub fn ballast(&self) -> PathBuf {
        self.dir.path().join("ballast")
    }

    /// Takes all that is left.
    pub fn fill(&self) {
        let mut file = fs::File::options().append(true).open(self.ballast()).expect("it is there");
        let full = (0..).find_map(|_| file.write_all(&[1; 4096]).err()).expect("the disk is small");
        assert_eq!(full.kind(), ErrorKind::StorageFull);
    }

    /// Makes an ext4 fail as after errors of its device: nothing more is written, and what was not synced may be lost.
    pub fn fail(&self) {
        let done = Command::new("mount").args(["-o", "remount,abort"]).arg(self.dir.path()).status();
        assert!(done.expect("mount (util-linux) is installed").success());
    }

    /// Mounts a file system that has failed anew. No process may use it.
    pub fn repair(&self) {
        let image = self.image.as_ref().expect("only a file system in a file fails").path();
        assert!(Command::new("umount").arg(self.dir.path()).status().expect("it is installed").success());
        // The failed one lives on in every mount namespace that another test has made meanwhile, and mounting the same
        // file would give that one again.
        let copy = image.with_extension("repaired");
        assert!(Command::new("cp").args([image, &copy]).status().expect("it is installed").success());
        fs::rename(&copy, image).expect("it is ours");
        let done = Command::new("mount").args(["-o", "loop"]).args([image, self.dir.path()]).status();
        assert!(done.expect("it is installed").success());
    }

    pub fn make_room(&self) {
        fs::remove_file(self.ballast()).expect("it is there");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let done = Command::new("umount").arg(self.dir.path()).status();
        assert!(std::thread::panicking() || done.is_ok_and(|status| status.success()), "umount failed");
    }
}

/// File systems of these sizes in memory. `None` if this user may not mount.
pub fn in_memory<const N: usize>(mib: [u32; N]) -> Option<[SmallDisk; N]> {
    mib.map(|mib| SmallDisk::mount(mib, 0)).into_iter().collect::<Option<Vec<_>>>()?.try_into().ok()
}

/// File systems of these sizes that can fail.
pub fn ext4<const N: usize>(mib: [u32; N]) -> Option<[SmallDisk; N]> {
    let disks = mib.map(|mib| SmallDisk::mount_file("mkfs.ext4", mib, 0));
    disks.into_iter().collect::<Option<Vec<_>>>()?.try_into().ok()
}

/// The value of `data_dirs`.
pub fn listed(dirs: &[impl AsRef<Path>]) -> String {
    dirs.iter().map(|dir| dir.as_ref().display().to_string()).collect::<Vec<_>>().join(" ")
}

/// The options with these disks in place of those that they have.
pub fn on(mut options: Options, dirs: &[impl AsRef<Path>]) -> Options {
    options.extra.retain(|word| !word.starts_with("--data-dirs="));
    options.with(&[&format!("--data-dirs={}", listed(dirs))])
}

/// Changes the disks of a running node, also for its next start.
pub fn set_disks(server: &mut Server, dirs: &[impl AsRef<Path>]) {
    assert_eq!(server.client().must(&args!["CONFIG", "SET", "data-dirs", listed(dirs)]), Value::ok());
    server.options = on(server.options.clone(), dirs);
}

/// A disk's line in INFO.
#[derive(Debug)]
pub struct DiskInfo(pub BTreeMap<String, String>);

impl DiskInfo {
    pub fn number(&self, field: &str) -> u64 {
        self.0[field].parse().expect("a number")
    }
}

/// By path, with what is being moved.
pub fn disk_info(server: &Server) -> (BTreeMap<PathBuf, DiskInfo>, String) {
    let text = server.client().ask("INFO disks").said();
    let disk = |line: &str| {
        let fields = line.split_once(':').filter(|(_, fields)| fields.starts_with("path="))?.1.split(',');
        let fields = fields.filter_map(|field| field.split_once('='));
        let disk = DiskInfo(fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect());
        Some((PathBuf::from(&disk.0["path"]), disk))
    };
    let activity = text.lines().find_map(|line| line.strip_prefix("disks_activity:"));
    (text.lines().filter_map(disk).collect(), activity.unwrap_or_default().to_owned())
}

/// The largest difference of a disk from its share of this field by its size, as a fraction of that share.
pub fn unevenness(disks: &BTreeMap<PathBuf, DiskInfo>, field: &str) -> f64 {
    let share = |disk: &DiskInfo, field| {
        disk.number(field) as f64 / disks.values().map(|of| of.number(field)).sum::<u64>() as f64
    };
    disks
        .values()
        .map(|disk| (share(disk, field) / share(disk, "size_bytes") - 1.0).abs())
        .fold(0.0, f64::max)
}

/// Waits until the node has exactly these disks, each with its share of the slots, and moves nothing.
pub fn await_spread(server: &Server, dirs: &[PathBuf]) {
    eventually("the disks have their shares", || {
        let (disks, activity) = disk_info(server);
        let has_all = disks.len() == dirs.len() && dirs.iter().all(|dir| disks.contains_key(dir));
        has_all && activity.is_empty() && unevenness(&disks, "slots") < 0.06
    });
}

/// Clients that write new keys, one at a time and two at a time, and go on after errors and lost connections.
pub struct Writers {
    stops: Arc<AtomicBool>,
    count: Arc<AtomicUsize>,
    threads: Vec<JoinHandle<Vec<Written>>>,
}

/// The keys of one command, which all get the same value.
#[derive(Clone)]
pub struct Written {
    pub keys: Vec<String>,
    pub value: &'static [u8],
    pub is_acknowledged: bool,
}

impl Writers {
    /// One for each address. `in_pairs`: every other write has two keys.
    pub fn start(addresses: &[SocketAddr], prefix: &'static str, in_pairs: bool) -> Writers {
        let (stops, count) = (Arc::<AtomicBool>::default(), Arc::<AtomicUsize>::default());
        let start = |(writer, address): (usize, SocketAddr)| {
            let (stops, count) = (stops.clone(), count.clone());
            let mut client = None;
            let write = move |number: usize| {
                let keys = (0..=number % 2 * usize::from(in_pairs))
                    .map(|key| format!("{prefix}{writer}:{number}:{key}"));
                let (keys, value) = (keys.collect::<Vec<_>>(), noise(number, 200));
                let mut command = args!["MSET"];
                keys.iter().for_each(|key| command.extend(args![key, value]));
                client = client.take().or_else(|| Client::connect(address).ok());
                let reply = client.as_mut().and_then(|client| client.call(&command).ok());
                client.take_if(|_| reply.is_none());
                let is_acknowledged = reply == Some(Value::ok());
                count.fetch_add(usize::from(is_acknowledged), Relaxed);
                thread::sleep(Duration::from_micros(if is_acknowledged { 300 } else { 2000 }));
                Written { keys, value, is_acknowledged }
            };
            thread::spawn(move || (0..).take_while(|_| !stops.load(Relaxed)).map(write).collect())
        };
        let threads = addresses.iter().copied().enumerate().map(start).collect();
        Writers { stops, count, threads }
    }

    /// How many writes are acknowledged.
    pub fn count(&self) -> usize {
        self.count.load(Relaxed)
    }

    /// Waits until so many more writes are acknowledged.
    pub fn await_more(&self, writes: usize) {
        let before = self.count();
        eventually("writes are acknowledged", || self.count() >= before + writes);
    }

    pub fn stop(mut self) -> Vec<Written> {
        self.stops.store(true, Relaxed);
        self.threads.drain(..).flat_map(|thread| thread.join().expect("a writer does not fail")).collect()
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.stops.store(true, Relaxed);
    }
}

/// For each write, the replies to GET of its keys.
pub fn read_back(server: &Server, written: &[Written]) -> Vec<Vec<Value>> {
    let keys: Vec<&String> = written.iter().flat_map(|write| &write.keys).collect();
    let mut replies =
        crate::filling::each(&mut server.client(), 0..keys.len(), |at| args!["GET", keys[at]]).into_iter();
    written.iter().map(|write| replies.by_ref().take(write.keys.len()).collect()).collect()
}

/// Every acknowledged write must be there, and each of the others completely or not at all. Returns how many were
/// acknowledged.
pub fn assert_kept(server: &Server, written: &[Written]) -> usize {
    for (write, replies) in written.iter().zip(read_back(server, written)) {
        let is_there = replies.iter().all(|reply| reply.bytes() == Some(write.value));
        let is_absent = !write.is_acknowledged && replies.iter().all(Value::is_nil);
        assert!(
            is_there || is_absent,
            "{:?}, acknowledged {}: {replies:?}",
            write.keys,
            write.is_acknowledged
        );
    }
    written.iter().filter(|write| write.is_acknowledged).count()
}
