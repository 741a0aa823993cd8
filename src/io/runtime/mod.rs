//! The interface to the machine: pinned threads, the socket ring, the lanes between cores, the blocking pool, and the
//! disk ring.
//!
//! This is the only module that uses glommio and io_uring. It knows nothing of Redis, of storage, or of what the bytes
//! mean.

mod affinity;
pub mod alarm;
pub mod code_lock;
pub mod disk_ring;
pub mod doorbell;
mod enter;
pub mod executor;
pub mod heap;
pub mod lanes;
mod nowait;
pub mod pool;
pub mod priority;
pub mod reaper;
pub mod ring;
pub mod sleeper;
pub mod supervisor;

// `doorbell` and `pool` take these from here, so that `tests/loom` can compile them with those of loom.
use std::sync::{self, atomic};
use std::thread;
