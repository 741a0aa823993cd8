//! The limit of open files, and how it is divided between clients and data files.
//!
//! A quarter is set aside for files, since the process must end if it cannot open another one. A shard that has more
//! data files than its share closes those that it has not read for longest.

use haypile_base::config::Config;
use haypile_base::limits::cores::OPEN_FILES_PER_SHARD_MIN;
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
    limit - limit / 4
}

/// How many data files each of so many shards may keep open. Logs, compactions and backups need descriptors too.
pub fn of_each_shard(limit: u64, shards: u16) -> usize {
    /// With fewer, a shard of some gigabytes has to open files for its reads.
    const FEW: usize = 128;
    let share = ((limit - below(limit)) / 4 * 3 / u64::from(shards)) as usize;
    if share < FEW {
        tracing::warn!(
            "this process may have only {limit} files open, so reads from disk are slower once a shard has {} data \
             files: see `ulimit -n`",
            share.max(OPEN_FILES_PER_SHARD_MIN)
        );
    }
    share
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
    fn a_quarter_is_for_files() {
        assert_eq!((below(1024), clients_max(1024)), (768, 736));
        assert_eq!((below(1 << 20), of_each_shard(1 << 20, 32)), (3 << 18, 6144));
        assert_eq!(clients_max(8), 1);
        assert_eq!(clients_max(u64::MAX), u32::MAX);
    }
}
