//! The interface to the machine: pinned executors, the socket ring, lanes between cores, the blocking pool, the disk ring.
//!
//! The only room that uses glommio and io_uring. Must not know Redis, storage or what the bytes mean.

mod affinity;
pub mod alarm;
pub mod code_lock;
mod direct;
pub mod disk_ring;
pub mod doorbell;
mod enter;
pub mod executor;
mod heap;
pub mod lanes;
mod nowait;
pub mod pool;
pub mod priority;
pub mod reaper;
pub mod ring;
pub mod sleeper;
pub mod supervisor;
