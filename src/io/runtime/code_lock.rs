//! Locks the code of the program and its libraries in memory.
//!
//! With more data than memory, the kernel is always short of pages and evicts code that seldom runs. A core that needs
//! such code again would wait for the disk, and so would all its clients.

use super::executor::raise_memlock;
use std::io;
use std::ops::Range;

/// Locks each page from its first use on, without reading any. The limit on locked memory counts all of them, so it is
/// raised as far as the host allows.
pub fn lock() -> io::Result<()> {
    raise_memlock()?;
    let maps = std::fs::read("/proc/self/maps")?;
    for range in String::from_utf8_lossy(&maps).lines().filter_map(read_only_of_a_file) {
        // SAFETY: the call neither reads nor writes the memory, and refuses what is not mapped.
        if unsafe { libc::syscall(libc::SYS_mlock2, range.start, range.len(), libc::MLOCK_ONFAULT) } != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// Code and constants. The heap must not be locked: the allocator could give nothing back.
fn read_only_of_a_file(line: &str) -> Option<Range<usize>> {
    let mut words = line.split_ascii_whitespace();
    let ((start, end), rights, name) = (words.next()?.split_once('-')?, words.next()?, words.nth(3)?);
    let range = usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?;
    (rights.starts_with("r-") && name.starts_with('/')).then_some(range)
}
