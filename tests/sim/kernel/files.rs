//! The system calls on files. These are real, but take time, can fail, and are noted by the machine's `Disk`.

use super::calls::CPUS;
use super::descriptors::{Kind, vectors};
use super::disk::{NameChange, allocated};
use super::libraries::with_simulated_chance;
use super::machine::Target;
use super::orders::DEVICE;
use super::state::{Caller, Kernel, MICROSECOND, MILLISECOND, Outcome, error};
use super::sys;
use libc::*;
use std::fs::{self, File};
use std::io::{self, Seek, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

const DISK_BYTES: u64 = 64 << 30;
const HERE: u64 = AT_FDCWD as u64;

/// The path without links in its directory. `directory`: a descriptor, or `HERE`.
fn path(caller: &Caller, directory: u64, address: u64) -> io::Result<PathBuf> {
    let from = if directory as i32 == AT_FDCWD { "cwd".into() } else { format!("fd/{}", directory as i32) };
    let whole = Path::new(&format!("/proc/{}/{from}", caller.process)).join(caller.memory.text(address));
    match (whole.parent(), whole.file_name()) {
        (Some(parent), Some(name)) => Ok(parent.canonicalize()?.join(name)),
        _ => whole.canonicalize(),
    }
}

#[allow(non_upper_case_globals, reason = "libc's names")]
impl Kernel {
    pub fn file_call(&mut self, caller: &Caller) -> Option<io::Result<Outcome>> {
        let Caller { args: [first, second, third, fourth, _, _], memory, .. } = *caller;
        let total = || vectors(memory, second, third).iter().map(|[_, len]| len).sum();
        let is_real = caller.machine == 0;
        Some(match caller.call.number {
            SYS_open => self.open_file(caller, HERE, first, second as i32),
            SYS_openat => self.open_file(caller, first, second, third as i32),
            SYS_statfs | SYS_fstatfs => {
                let free = self.machines[caller.machine].disk.room.unwrap_or(DISK_BYTES / 2) / 4096;
                let (kind, blocks) = (TMPFS_MAGIC as u64, DISK_BYTES / 4096);
                memory.write_words(
                    second,
                    &[kind, 4096, blocks, free, free, blocks, blocks, 0, 255, 4096, 0, 0, 0, 0, 0],
                );
                Ok(Outcome::Return(0))
            }
            SYS_close if !is_real => self.close_file(caller),
            SYS_close | SYS_fcntl | SYS_ioctl | SYS_dup | SYS_dup2 | SYS_read | SYS_symlink
            | SYS_getpeername => Ok(Outcome::Native),
            // The log of a process is kept whatever happens, for those who read it afterwards.
            SYS_write | SYS_writev
                if first <= 2 && self.file(caller).is_ok_and(|file| sys::appends(&file)) =>
            {
                Ok(if caller.call.number == SYS_write { self.write_log(caller) } else { Outcome::Native })
            }
            SYS_fsync | SYS_fdatasync if is_real => Ok(Outcome::Return(0)),
            SYS_pread64 | SYS_write | SYS_writev | SYS_pwrite64 | SYS_pwritev | SYS_fallocate
            | SYS_ftruncate | SYS_mkdir | SYS_mkdirat | SYS_rmdir | SYS_unlink | SYS_unlinkat
            | SYS_rename | SYS_renameat | SYS_link | SYS_linkat
                if is_real =>
            {
                Ok(Outcome::Native)
            }
            SYS_pread64 if caller.phase == 0 && self.rng.u8(..8) == 0 => {
                let time = self.between(10 * MICROSECOND, self.chances.sync);
                Ok(self.delay(caller, time))
            }
            SYS_pread64 if self.machines[caller.machine].meets(Target::Read) => Ok(error(EIO)),
            SYS_pread64 => Ok(Outcome::Native),
            SYS_write => self.write_file(caller, None, third),
            SYS_writev => self.write_file(caller, None, total()),
            SYS_pwrite64 => self.write_file(caller, Some(fourth), third),
            SYS_pwritev => self.write_file(caller, Some(fourth), total()),
            SYS_fallocate => self.allocate(caller),
            SYS_ftruncate => self.file(caller).and_then(|file| self.truncate(caller, &file, second)),
            SYS_fsync | SYS_fdatasync => self.sync(caller),
            SYS_mkdir => path(caller, HERE, first).and_then(|path| self.create(caller, path)),
            SYS_mkdirat => path(caller, first, second).and_then(|path| self.create(caller, path)),
            SYS_link => self.link(caller, [HERE, first, HERE, second]),
            SYS_linkat => self.link(caller, [first, second, third, fourth]),
            SYS_rmdir => self.remove(caller, HERE, first, true),
            SYS_unlink => self.remove(caller, HERE, first, false),
            SYS_unlinkat => self.remove(caller, first, second, third as i32 & AT_REMOVEDIR != 0),
            SYS_rename => self.rename(caller, [HERE, first, HERE, second]),
            SYS_renameat => self.rename(caller, [first, second, third, fourth]),
            _ => return None,
        })
    }

    /// The one that the call's first argument names.
    fn file(&mut self, caller: &Caller) -> io::Result<File> {
        self.process(caller.process).handle.file(caller.args[0] as i32)
    }

    /// What the real kernel tells about the machine or a process differs from run to run.
    fn told(&mut self, machine: usize, name: &str) -> Option<String> {
        let uuid = |high: u64, low: u64| format!("{:08x}-0000-4000-8000-{:012x}\n", high as u32, low >> 16);
        Some(match name {
            "/proc/sys/kernel/random/boot_id" => uuid(machine as u64, self.machines[machine].boots << 16),
            "/proc/sys/kernel/random/uuid" => uuid(self.rng.u64(..), self.rng.u64(..)),
            "/proc/sys/kernel/hostname" => format!("machine-{machine}\n"),
            "/proc/self/status" => {
                format!("Uid:\t0\t0\t0\t0\nVmRSS:\t50000 kB\nCpus_allowed_list:\t0-{}\n", CPUS - 1)
            }
            "/proc/meminfo" => "MemTotal:        8000000 kB\n".into(),
            "/sys/devices/system/cpu/online" | "/sys/devices/system/cpu/possible" => {
                format!("0-{}\n", CPUS - 1)
            }
            _ => return None,
        })
    }

    /// Answers an `open` with a file of these bytes.
    fn give(&mut self, caller: &Caller, bytes: &[u8]) -> io::Result<Outcome> {
        let file = sys::file_in_memory()?;
        file.write_all_at(bytes, 0)?;
        let call = self.unpark(caller.call.thread);
        self.listener.give(&call, &file).map(Outcome::Return)
    }

    fn open_file(
        &mut self,
        caller: &Caller,
        directory: u64,
        address: u64,
        flags: i32,
    ) -> io::Result<Outcome> {
        let name = caller.memory.text(address);
        match name.as_str() {
            DEVICE => return Ok(self.open_new(caller, Kind::Orders, flags as u64)),
            "/dev/urandom" | "/dev/random" => return Ok(self.open_new(caller, Kind::Random, flags as u64)),
            name if name.starts_with("/proc/self/fd/") || name == "/proc/self/maps" => {}
            name if name.starts_with("/proc/") || name.starts_with("/sys/") => {
                let Some(text) = self.told(caller.machine, name) else { return Ok(error(ENOENT)) };
                return self.give(caller, text.as_bytes());
            }
            name if name.ends_with("/libstdc++.so.6") => {
                return self.give(caller, &with_simulated_chance(name)?);
            }
            _ if caller.machine == 0 || flags & (O_CREAT | O_TRUNC) == 0 => {}
            _ => {
                let path = path(caller, directory, address)?;
                match fs::metadata(&path) {
                    Err(_) if flags & O_CREAT != 0 => return self.create(caller, path),
                    Ok(status) if status.is_file() && flags & (O_TRUNC | O_EXCL) == O_TRUNC => {
                        return self.truncate(caller, &File::open(path)?, 0);
                    }
                    _ => {}
                }
            }
        }
        Ok(Outcome::Native)
    }

    /// A file that was changed has the real time, and gets the machine's.
    fn close_file(&mut self, caller: &Caller) -> io::Result<Outcome> {
        if self.process(caller.process).written.remove(&caller.args[0]) {
            let wall = self.machines[caller.machine].clock.read(self.now, true);
            self.file(caller)?.set_modified(UNIX_EPOCH + Duration::from_nanos(wall))?;
        }
        Ok(Outcome::Native)
    }

    fn write_file(&mut self, caller: &Caller, offset: Option<u64>, len: u64) -> io::Result<Outcome> {
        let mut file = self.file(caller)?;
        self.process(caller.process).written.insert(caller.args[0]);
        let (status, machine) = (file.metadata()?, &mut self.machines[caller.machine]);
        if !status.is_file() || len == 0 {
            return Ok(Outcome::Native);
        }
        if machine.meets(Target::Write) {
            return Ok(error(EIO));
        }
        let from = if sys::appends(&file) {
            status.len()
        } else {
            offset.map_or_else(|| file.stream_position(), Ok)?
        };
        let fitting = machine.disk.allocate_write(&status, from, len);
        let is_plain = matches!(caller.call.number, SYS_write | SYS_pwrite64);
        if fitting == 0 || fitting < len && !is_plain {
            return Ok(error(ENOSPC));
        }
        machine.disk.will_change(&file, from, from + fitting)?;
        if fitting == len {
            return Ok(Outcome::Native);
        }
        let bytes = caller.memory.read(caller.args[1], fitting as usize);
        if offset.is_some() { file.write_all_at(&bytes, from) } else { file.write_all(&bytes) }?;
        Ok(Outcome::Return(fitting as i64))
    }

    fn allocate(&mut self, caller: &Caller) -> io::Result<Outcome> {
        let ([_, mode, from, len, ..], file) = (caller.args, self.file(caller)?);
        let (status, disk) = (file.metadata()?, &mut self.machines[caller.machine].disk);
        let room = disk.room;
        if mode as i32 & FALLOC_FL_PUNCH_HOLE != 0 {
            disk.will_change(&file, from, status.len().min(from + len))?;
        } else if disk.allocate(&status, from + len) < from + len {
            disk.room = room;
            return Ok(error(ENOSPC));
        }
        disk.will_change(&file, 0, 0).map(|()| Outcome::Native)
    }

    fn truncate(&mut self, caller: &Caller, file: &File, len: u64) -> io::Result<Outcome> {
        let (status, disk) = (file.metadata()?, &mut self.machines[caller.machine].disk);
        disk.free(allocated(&status).saturating_sub(len.next_multiple_of(4096)));
        disk.will_change(file, len, status.len()).map(|()| Outcome::Native)
    }

    /// It takes effect in the middle of its time, so it covers only some of what is written meanwhile.
    fn sync(&mut self, caller: &Caller) -> io::Result<Outcome> {
        let time = self.between(self.chances.sync / 8, self.chances.sync)
            + self.machines[caller.machine].slowness / 2;
        let is_slow = self.rng.u32(..self.chances.split) == 0;
        let time = time + if is_slow { self.between(MILLISECOND, 300 * MILLISECOND) } else { 0 };
        if caller.phase != 1 {
            return Ok(if caller.phase == 0 { self.delay(caller, time) } else { Outcome::Return(0) });
        }
        let (status, machine) = (self.file(caller)?.metadata()?, &mut self.machines[caller.machine]);
        let fails = machine.meets(Target::Sync);
        if !status.is_dir() {
            machine.disk.sync_file(&status, fails);
        } else if !fails {
            machine
                .disk
                .sync_directory(&fs::read_link(format!("/proc/{}/fd/{}", caller.process, caller.args[0]))?);
        }
        Ok(if fails { error(EIO) } else { self.delay(caller, time) })
    }

    /// For a call that will create the path unless it exists.
    fn create(&mut self, caller: &Caller, path: PathBuf) -> io::Result<Outcome> {
        let machine = &mut self.machines[caller.machine];
        if fs::symlink_metadata(&path).is_err() {
            if machine.meets(Target::Name) {
                return Ok(error(EIO));
            }
            machine.disk.change_name(NameChange::Created(path));
        }
        Ok(Outcome::Native)
    }

    fn link(&mut self, caller: &Caller, names: [u64; 4]) -> io::Result<Outcome> {
        fs::symlink_metadata(path(caller, names[0], names[1])?)?;
        self.create(caller, path(caller, names[2], names[3])?)
    }

    /// Runs a change that takes the name from this path's file, if it is one. Returns the file.
    fn unname(
        &mut self,
        caller: &Caller,
        path: &Path,
        change: impl Fn() -> io::Result<()>,
    ) -> io::Result<Option<File>> {
        let machine = &mut self.machines[caller.machine];
        if machine.meets(Target::Name) {
            return Err(io::Error::from_raw_os_error(EIO));
        }
        let status = fs::symlink_metadata(path).ok().filter(|status| status.is_file());
        let file = status.as_ref().map(|_| File::open(path)).transpose()?;
        change()?;
        machine.disk.free(status.filter(|status| status.nlink() == 1).map_or(0, |status| allocated(&status)));
        Ok(file)
    }

    fn remove(&mut self, caller: &Caller, directory: u64, address: u64, is_dir: bool) -> io::Result<Outcome> {
        let path = path(caller, directory, address)?;
        let file = self
            .unname(caller, &path, || if is_dir { fs::remove_dir(&path) } else { fs::remove_file(&path) })?;
        self.machines[caller.machine].disk.change_name(NameChange::Removed(path, file));
        Ok(Outcome::Return(0))
    }

    fn rename(&mut self, caller: &Caller, names: [u64; 4]) -> io::Result<Outcome> {
        let (from, to) = (path(caller, names[0], names[1])?, path(caller, names[2], names[3])?);
        let replaced = self.unname(caller, &to, || fs::rename(&from, &to))?;
        self.machines[caller.machine].disk.change_name(NameChange::Renamed(from, to, replaced));
        Ok(Outcome::Return(0))
    }
}
