//! The limit of open files, and how it is divided between clients and data files.
//!
//! Up to a quarter is set aside for files, since the process must end if it cannot open another one. A shard that has more
//! data files than its share closes those that it has not read for longest.

use haypile_base::config::Config;
use haypile_base::limits::cores::OPEN_FILES_PER_SHARD_MIN;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// What `maxclients` cannot take of the files' quarter. Nor can it take the last sixteenth of the limit.
const FOR_FILES_MIN: u64 = 4096;
/// So many descriptors are taken before the first client connects.
const TAKEN: u64 = 32;

#[derive(Clone, Copy)]
pub struct Descriptors {
    pub limit: u64,
    for_files: u64,
}

impl Descriptors {
    /// Raises the limit as far as the host allows, and bounds `maxclients` by it.
    pub fn raise_and_divide(config: &mut Config) -> Descriptors {
        let (limit, wanted) = (raise_limit(), config.maxclients);
        let divided = Descriptors::divide(limit, wanted);
        let most = divided.clients_max();
        if config.bound_clients(most) {
            tracing::warn!(
                "maxclients is {most} and not {wanted}: this process may have only {limit} files open"
            );
        }
        divided
    }

    fn divide(limit: u64, maxclients: u32) -> Descriptors {
        // Open files take low numbers too, so the clients get half of what is left.
        let half = limit.saturating_sub(maxclients.into()) / 2;
        Descriptors { limit, for_files: half.max(FOR_FILES_MIN).max(limit / 16).min(limit / 4) }
    }

    /// A client's descriptor must be below this.
    pub fn of_clients(self) -> u64 {
        self.limit - self.for_files
    }

    /// The highest possible `maxclients`.
    fn clients_max(self) -> u32 {
        self.of_clients().saturating_sub(TAKEN).clamp(1, u64::from(u32::MAX)) as u32
    }

    /// How many data files each of so many shards may keep open. Logs, compactions and backups need descriptors too.
    pub fn of_each_shard(self, shards: u16) -> usize {
        /// With fewer, a shard of some gigabytes has to open files for its reads.
        const FEW: usize = 128;
        let share = (self.for_files / 4 * 3 / u64::from(shards)) as usize;
        if share < FEW {
            tracing::warn!(
                "this process may have only {} files open, so reads from disk are slower once a shard has {} data \
                 files: see `ulimit -n` and `maxclients`. A limit of {} is enough",
                self.limit,
                share.max(OPEN_FILES_PER_SHARD_MIN),
                (FEW * usize::from(shards) * 4 / 3 * 16).next_power_of_two()
            );
        }
        share
    }
}

/// Returns the new limit.
fn raise_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    let now = if setrlimit(Resource::Nofile, raised).is_ok() { raised } else { limit };
    now.current.unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quarter_is_for_files() {
        let [few, many, none, all] =
            [1024, 1 << 20, 8, u64::MAX].map(|limit| Descriptors::divide(limit, 10_000));
        assert_eq!((few.of_clients(), few.clients_max()), (768, 736));
        assert_eq!((many.of_clients(), many.of_each_shard(32)), (3 << 18, 6144));
        assert_eq!((none.clients_max(), all.clients_max()), (1, u32::MAX));
    }

    #[test]
    fn many_clients_leave_the_files_some_thousands() {
        let most = |maxclients| Descriptors::divide(65_536, maxclients).clients_max();
        assert_eq!([60_000, 65_000].map(most), [65_536 - 4096 - 32; 2]);
        assert_eq!(Descriptors::divide(1 << 20, u32::MAX).of_each_shard(32), 1536);
    }
}
