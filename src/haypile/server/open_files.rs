//! The limit of open files, and how many of them clients may take.
//!
//! Some are set aside for RocksDB: it keeps all of its files open, and the process must end if it cannot open another
//! one.

use haypile_base::config::Config;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the limit as far as the host allows. Returns the new limit.
pub fn raise_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    let now = if setrlimit(Resource::Nofile, raised).is_ok() { raised } else { limit };
    now.current.unwrap_or(u64::MAX)
}

/// A client's file descriptor must be below this; the rest is for RocksDB's files.
pub fn below(limit: u64) -> u64 {
    limit - (limit / 4).min(4096)
}

/// Bounds `maxclients` by the limit of open files.
pub fn bound_clients(config: &mut Config, limit: u64) {
    let (wanted, most) = (config.maxclients, clients_max(limit));
    if config.bound_clients(most) {
        tracing::warn!(
            "maxclients is {most} and not {wanted}: this process may have only {limit} files open"
        );
    }
}

/// The highest possible `maxclients`. Some descriptors are taken before the first client connects.
fn clients_max(limit: u64) -> u32 {
    const TAKEN: u64 = 32;
    below(limit).saturating_sub(TAKEN).clamp(1, u64::from(u32::MAX)) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quarter_is_for_files_and_where_there_are_many_some_thousands() {
        assert_eq!((below(1024), clients_max(1024)), (768, 736));
        assert_eq!(below(1 << 20), (1 << 20) - 4096);
        assert_eq!(clients_max(8), 1);
        assert_eq!(clients_max(u64::MAX), u32::MAX);
    }
}
