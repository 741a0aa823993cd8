//! Divides the CPUs among the cores, the replication thread and the background work.
//!
//! The slowest core limits a node, and a compaction would slow down the core that shares its physical core. So the
//! background gets whole physical cores where it can. Cores and background are both spread evenly over the NUMA nodes.

use haypile_base::config::Config;
use haypile_base::limits::cores::{COMPACTION_THREADS_MAX, CORES_PER_REPLICATION_CPU};
use haypile_io::runtime::executor;
use std::collections::BTreeMap;
use std::{fmt, thread};

/// Replication gets one of so many CPUs beside those of the cores to itself.
const SPARE_CPUS_PER_REPLICATION_CPU: usize = 3;
/// Where all CPUs have cores, so many of them also compact, or a quarter if that is more.
const SHARING_COMPACTIONS_MIN: usize = 4;

pub struct CpuPlan {
    /// All that the process may use.
    pub allowed: Vec<usize>,
    /// By core. None is pinned if there are more cores than CPUs: only tests do that.
    pub cores: Vec<Option<usize>>,
    /// The CPUs that only the replication thread uses, with its workers and the other threads that it starts.
    pub replication: Vec<usize>,
    /// For RocksDB and the pools. The cores' CPUs if there are no others.
    pub background: Vec<usize>,
    /// How many CPUs the process can keep busy, which a quota may make fewer than `allowed`.
    usable: usize,
}

impl CpuPlan {
    pub fn of(config: &Config) -> Result<CpuPlan, String> {
        let allowed =
            executor::cpus().map_err(|error| format!("reading the CPUs this process may use: {error}"))?;
        let pinned: Vec<usize> = config.pin_cpus.0.iter().map(|cpu| usize::from(*cpu)).collect();
        if let Some(cpu) = pinned.iter().find(|cpu| !allowed.contains(cpu)) {
            return Err(format!("CPU {cpu} of pin_cpus is not one this process may use"));
        }
        let usable = thread::available_parallelism().map_or(allowed.len(), usize::from);
        Ok(CpuPlan { usable, ..CpuPlan::new(allowed, executor::place_of, config.cores.into(), &pinned) })
    }

    fn new(
        allowed: Vec<usize>,
        place_of: impl Fn(usize) -> (usize, usize),
        count: usize,
        pinned: &[usize],
    ) -> CpuPlan {
        let physical = physical_cores(&allowed, place_of);
        let order = if pinned.is_empty() { order_for_cores(&physical, count) } else { pinned.to_vec() };
        let cores: Vec<_> = (0..count).map(|core| (count <= order.len()).then(|| order[core])).collect();
        let is_free = |cpu: &usize| !cores.contains(&Some(*cpu));
        let whole: Vec<_> =
            physical.iter().filter(|cpus| cpus.iter().all(is_free)).flatten().copied().collect();
        let free = allowed.iter().copied().filter(is_free).collect();
        let mut choices = [if pinned.is_empty() { whole } else { Vec::new() }, free].into_iter();
        let mut background = choices.find(|cpus| !cpus.is_empty()).unwrap_or_else(|| allowed.clone());
        let spare = if background.len() < allowed.len() { background.len() } else { 0 };
        let own = (spare / SPARE_CPUS_PER_REPLICATION_CPU).min(count.div_ceil(CORES_PER_REPLICATION_CPU));
        let replication = background.drain(..own).collect();
        background.sort_unstable();
        CpuPlan { usable: allowed.len(), allowed, cores, replication, background }
    }

    /// The CPUs on which the replication thread and its workers may run. The kernel prefers the idle ones.
    pub fn of_replication(&self) -> Vec<usize> {
        self.background.iter().chain(&self.replication).copied().collect()
    }

    /// How many compactions run at once as long as they keep up.
    pub fn compaction_threads(&self) -> usize {
        let has_own_cpus = self.background.len() < self.allowed.len();
        let spare = match has_own_cpus {
            true => self.usable.saturating_sub(self.cores.len()),
            false => (self.usable / 4).max(SHARING_COMPACTIONS_MIN),
        };
        self.background.len().min(spare).clamp(1, COMPACTION_THREADS_MAX)
    }

    /// The same while they are behind. The further threads may use the cores' CPUs.
    pub fn compaction_threads_max(&self) -> usize {
        self.usable.clamp(self.compaction_threads(), COMPACTION_THREADS_MAX)
    }
}

impl fmt::Display for CpuPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.cores.iter().copied().collect::<Option<Vec<_>>>() {
            Some(cpus) => write!(f, "cores on CPUs {}", shown(cpus))?,
            None => write!(f, "cores on any CPU")?,
        }
        match self.replication.is_empty() {
            false => write!(f, "; replication on {}; ", shown(self.replication.clone()))?,
            true => write!(f, "; replication and ")?,
        }
        let (usual, most) = (self.compaction_threads(), self.compaction_threads_max());
        let background = shown(self.background.clone());
        write!(f, "background work on {background}; compactions: {usual} at once, {most} while behind")
    }
}

/// The CPUs by physical core. The NUMA nodes take turns.
fn physical_cores(cpus: &[usize], place_of: impl Fn(usize) -> (usize, usize)) -> Vec<Vec<usize>> {
    let mut nodes = BTreeMap::<usize, BTreeMap<usize, Vec<usize>>>::new();
    for &cpu in cpus {
        let (node, core) = place_of(cpu);
        nodes.entry(node).or_default().entry(core).or_default().push(cpu);
    }
    in_turns(nodes.into_values().map(BTreeMap::into_values))
}

/// The CPUs for so many cores: one on each of three quarters of the physical cores, and then their siblings. Further
/// physical cores are taken only if these do not suffice.
fn order_for_cores(physical: &[Vec<usize>], count: usize) -> Vec<usize> {
    let least = count.min(physical.len() - physical.len() / 4);
    let suffice = |taken: &usize| physical[..*taken].iter().map(Vec::len).sum::<usize>() >= count;
    let taken = (least..physical.len()).find(suffice).unwrap_or(physical.len());
    in_turns(physical[..taken].iter().map(|cpus| cpus.iter().copied()))
}

/// The first items of all lists, then the second, and so on.
fn in_turns<T>(lists: impl Iterator<Item = impl Iterator<Item = T>>) -> Vec<T> {
    let mut all: Vec<_> = lists.flat_map(Iterator::enumerate).collect();
    all.sort_by_key(|(at, _)| *at);
    all.into_iter().map(|(_, item)| item).collect()
}

/// As the kernel writes lists, such as `0-3,8`.
fn shown(mut cpus: Vec<usize>) -> String {
    cpus.sort_unstable();
    let run = |run: &[usize]| match run {
        [first, .., last] => format!("{first}-{last}"),
        one => one[0].to_string(),
    };
    cpus.chunk_by(|one, next| one + 1 == *next).map(run).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two sockets of eight physical cores. CPU 16 is the sibling of CPU 0.
    fn on_two_sockets(cores: usize, pinned: &[usize]) -> String {
        CpuPlan::new((0..32).collect(), |cpu| (cpu % 16 / 8, cpu % 16), cores, pinned).to_string()
    }

    fn without_smt(cpus: usize, cores: usize) -> CpuPlan {
        CpuPlan::new((0..cpus).collect(), |cpu| (0, cpu), cores, &[])
    }

    #[test]
    fn the_background_gets_whole_physical_cores_on_both_sockets() {
        assert_eq!(
            on_two_sockets(24, &[]),
            "cores on CPUs 0-5,8-13,16-21,24-29; replication on 6,22; background work on 7,14-15,23,30-31; \
             compactions: 6 at once, 32 while behind"
        );
    }

    #[test]
    fn few_cores_have_their_physical_cores_to_themselves() {
        let plan = on_two_sockets(4, &[]);
        assert!(plan.starts_with(
            "cores on CPUs 0-1,8-9; replication on 2; background work on 3-7,10-15,18-23,26-31;"
        ));
    }

    #[test]
    fn given_cpus_and_cores_are_kept() {
        assert!(on_two_sockets(2, &[5, 21, 9]).starts_with("cores on CPUs 5,21; replication on 0;"));
        assert!(
            on_two_sockets(31, &[]).contains("; replication and background work on 31; compactions: 1 at")
        );
        assert!(
            on_two_sockets(32, &[]).contains("background work on 0-31; compactions: 8 at once, 32 while")
        );
        assert!(
            on_two_sockets(33, &[]).starts_with("cores on any CPU; replication and background work on 0-31")
        );
    }

    #[test]
    fn small_machines_and_quotas_get_few_compactions() {
        let two =
            "cores on CPUs 0; replication and background work on 1; compactions: 1 at once, 2 while behind";
        assert_eq!(without_smt(2, 1).to_string(), two);
        let with_quota = CpuPlan { usable: 8, ..without_smt(64, 6) };
        assert_eq!((with_quota.compaction_threads(), with_quota.compaction_threads_max()), (2, 8));
    }
}
