//! What `make` tells a search.

use crate::case::Case;

pub fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|text| !text.is_empty())
}

pub fn number(name: &str) -> Option<u64> {
    variable(name).map(|text| text.parse().unwrap_or_else(|_| panic!("{name} is no number")))
}

/// Whether a case has the setup or the setting that the search is restricted to, if any.
pub fn is_wanted(case: &Case) -> bool {
    let has = |name: String| name.eq_ignore_ascii_case(&format!("{:?}", case.setup)) || case.has(&name);
    variable("HAYPILE_SETUP").is_none_or(has)
}

/// For `Case::put_back`.
pub fn put_back() -> Vec<String> {
    variable("HAYPILE_FAULT").iter().flat_map(|list| list.split(',')).map(str::to_owned).collect()
}

/// A simulation runs one thread at a time, so each CPU can have its own.
pub fn in_parallel(is_simulated: bool, job: impl Fn() + Sync) {
    let cpus = if is_simulated { std::thread::available_parallelism().unwrap().get() as u64 } else { 1 };
    let (jobs, job) = (number("HAYPILE_JOBS").unwrap_or(cpus), &job);
    std::thread::scope(|scope| {
        for nth in 0..jobs {
            scope.spawn(move || {
                if is_simulated && jobs == cpus {
                    keep_to_cpu(nth as usize, jobs as usize);
                }
                job()
            });
        }
    });
}

/// For this thread and the programs that it starts. A simulation is a quarter slower if its threads wake each other across
/// CPUs. Does nothing if there are more CPUs than jobs, as under a quota: other searches may use the first ones too.
fn keep_to_cpu(nth: usize, jobs: usize) {
    // SAFETY: all zeros are an empty set, the calls get its size, and all numbers are below `CPU_SETSIZE`.
    unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        libc::sched_getaffinity(0, size_of_val(&set), &mut set);
        let allowed: Vec<usize> =
            (0..libc::CPU_SETSIZE as usize).filter(|cpu| libc::CPU_ISSET(*cpu, &set)).collect();
        if allowed.len() == jobs {
            libc::CPU_ZERO(&mut set);
            libc::CPU_SET(allowed[nth], &mut set);
            libc::sched_setaffinity(0, size_of_val(&set), &set);
        }
    }
}
