//! Chooses how the cores wait for their sockets, within what the host grants.

use haypile_base::config::{Config, IoBackend};
use haypile_base::limits::MemoryBudget;
use haypile_io::runtime::executor::{self, HostProblem};
use haypile_io::runtime::ring::{Backend, RingLimits};

/// The submission queue of a small ring. More operations in one turn take a further system call.
const SMALL_RING_ENTRIES: u32 = 256;
/// With fewer descriptors for each core, it does without those of glommio.
const DESCRIPTORS_PER_CORE: u64 = 64;

/// What each core is started with.
#[derive(Clone, Copy)]
pub struct Rings {
    /// For `spawn_core`. With `Epoll` the thread has no executor, whose rings stay idle anyway.
    pub thread: Backend,
    pub limits: RingLimits,
}

/// Settles `io_backend` before anything is created. The error says what to do.
pub fn settle(config: &mut Config) -> Result<(), String> {
    if config.io_backend == IoBackend::Epoll {
        return Ok(());
    }
    // The number of shards does not matter to the rings.
    let budget = MemoryBudget::from_budget(config.memory_budget, config.cores, config.cores)?;
    let least_bytes = executor::locked_bytes_without_glommio(config.cores, &small(&budget));
    let has_memory = || executor::check_locked_memory(least_bytes).map_err(HostProblem::Room);
    config.io_backend = match executor::check_host().and_then(|()| has_memory()) {
        Ok(()) => IoBackend::Uring,
        Err(problem) if config.io_backend == IoBackend::Uring => return Err(problem.to_string()),
        Err(HostProblem::Ring(why)) => {
            tracing::info!("the cores use epoll, which takes more system calls than io_uring: {why}");
            IoBackend::Epoll
        }
        Err(HostProblem::Room(why)) => {
            tracing::warn!("the cores use epoll, which takes more system calls than io_uring: {why}");
            IoBackend::Epoll
        }
    };
    Ok(())
}

/// What `settle` has chosen.
pub fn chosen(config: &Config) -> Backend {
    match config.io_backend {
        IoBackend::Epoll => Backend::Epoll,
        IoBackend::Uring | IoBackend::Auto => Backend::Uring,
    }
}

/// The usual rings, or small ones where locked memory or descriptors are scarce.
pub fn rings(config: &Config, budget: &MemoryBudget, descriptors: u64) -> Rings {
    let usual = Rings { thread: chosen(config), limits: RingLimits::of(budget) };
    if usual.thread == Backend::Epoll {
        return usual;
    }
    if let Err(why) = executor::check_locked_memory(executor::locked_bytes(config.cores, &usual.limits)) {
        tracing::warn!("the cores use small rings: {why}");
        return Rings { thread: Backend::Epoll, limits: small(budget) };
    }
    let has_descriptors = descriptors >= u64::from(config.cores) * DESCRIPTORS_PER_CORE;
    if has_descriptors { usual } else { Rings { thread: Backend::Epoll, ..usual } }
}

fn small(budget: &MemoryBudget) -> RingLimits {
    RingLimits { entries: SMALL_RING_ENTRIES, ..RingLimits::of(budget) }
}
