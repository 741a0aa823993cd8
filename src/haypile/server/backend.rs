//! Chooses how the cores wait for their sockets, and checks that the host lets them.

use haypile_base::config::{Config, IoBackend};
use haypile_base::limits::MemoryBudget;
use haypile_io::runtime::executor::{self, HostProblem};
use haypile_io::runtime::ring::{Backend, RingLimits};

/// Settles `io_backend` before anything is created. The error says what to do.
pub fn settle(config: &mut Config) -> Result<(), String> {
    if config.io_backend == IoBackend::Epoll {
        return Ok(());
    }
    match executor::check_host() {
        Err(HostProblem::Ring(why)) if config.io_backend == IoBackend::Auto => {
            tracing::info!("the cores use epoll, which takes more system calls than io_uring: {why}");
            config.io_backend = IoBackend::Epoll;
            return Ok(());
        }
        checked => checked.map_err(|lack| lack.to_string())?,
    }
    config.io_backend = IoBackend::Uring;
    // There must be memory for the rings of all cores. The number of shards does not matter to them.
    let budget = MemoryBudget::from_budget(config.memory_budget, config.cores, config.cores)?;
    executor::check_locked_memory(executor::locked_bytes(config.cores, &RingLimits::of(&budget)))
}

/// What `settle` has chosen.
pub fn chosen(config: &Config) -> Backend {
    match config.io_backend {
        IoBackend::Epoll => Backend::Epoll,
        IoBackend::Uring | IoBackend::Auto => Backend::Uring,
    }
}
