//! Reserves ports for a test. Servers listen with SO_REUSEPORT, so binding a port does not prove that it is
//! free: two servers would share it without an error. All ports are below those that the kernel gives to connections.

use std::collections::VecDeque;
use std::fs::{self, File, Permissions};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::sync::Mutex;

const FIRST: u16 = 21_000;
/// A server's port, followed by one for each core.
const BLOCK: u16 = 16;
const BLOCKS: u16 = 500;

/// The locks of the blocks that this test has reserved last. Its other nodes may still connect to a server that is
/// gone, and must not reach a server of another test there.
static RECENT: Mutex<VecDeque<File>> = Mutex::new(VecDeque::new());
const RECENT_MAX: usize = 24;

/// A block of ports, reserved on this machine at least until this is dropped.
pub struct Ports {
    pub first: u16,
    _lock: File,
}

pub fn reserve() -> Ports {
    let dir = std::env::temp_dir().join("haypile-test-ports");
    // All users of a machine share its ports, and so these locks.
    if fs::create_dir(&dir).is_ok() {
        fs::set_permissions(&dir, Permissions::from_mode(0o1777)).expect("it is ours");
    }
    let start = fastrand::u16(..BLOCKS);
    for step in 0..BLOCKS {
        let first = FIRST + (start + step) % BLOCKS * BLOCK;
        let path = dir.join(first.to_string());
        let lock = File::create(&path).or_else(|_| File::open(&path));
        let lock = lock.expect("the temporary directory is writable");
        let free = |port| TcpListener::bind(("127.0.0.1", port)).is_ok();
        if lock.try_lock().is_ok() && (first..first + BLOCK).all(free) {
            let mut recent = RECENT.lock().expect("no thread panics with this lock");
            recent.truncate(RECENT_MAX - 1);
            recent.push_front(lock.try_clone().expect("a file can be shared"));
            return Ports { first, _lock: lock };
        }
    }
    panic!("no free ports from {FIRST} up");
}

/// An address for another program to listen at. It stays reserved until the test's process ends.
pub fn free_address() -> SocketAddr {
    let ports = Box::leak(Box::new(reserve()));
    SocketAddr::from(([127, 0, 0, 1], ports.first))
}
