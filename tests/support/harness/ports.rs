//! Reserves ports for a test. Servers listen with SO_REUSEPORT, so binding a port does not prove that it is
//! free: two servers would share it without an error.

use std::fs::{File, create_dir_all};
use std::net::TcpListener;

const FIRST: u16 = 21_000;
/// A server's port, followed by one for each core.
const BLOCK: u16 = 16;
const BLOCKS: u16 = 500;

/// A block of ports, reserved on this machine until this is dropped.
pub struct Ports {
    pub first: u16,
    _lock: File,
}

pub fn reserve() -> Ports {
    let dir = std::env::temp_dir().join("haypile-test-ports");
    create_dir_all(&dir).expect("the temporary directory is writable");
    let start = std::process::id() as u16 % BLOCKS;
    for step in 0..BLOCKS {
        let first = FIRST + (start + step) % BLOCKS * BLOCK;
        let lock = File::create(dir.join(first.to_string())).expect("the temporary directory is writable");
        let free = |port| TcpListener::bind(("127.0.0.1", port)).is_ok();
        if lock.try_lock().is_ok() && (first..first + BLOCK).all(free) {
            return Ports { first, _lock: lock };
        }
    }
    panic!("no free ports from {FIRST} up");
}
