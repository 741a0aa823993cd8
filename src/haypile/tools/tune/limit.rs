//! Limits of this process: open files, locked memory, CPU and memory of its control group.
//!
//! These are the limits of the shell that runs `tune`; a service has those of its unit.

use super::{Finding, State, read};
use haypile_base::config::{Config, group_memory_bytes, machine_bytes, memory_bytes, read_groups};
use haypile_base::limits::{MEMORY_BUDGET_MIN_BYTES, MemoryBudget};
use haypile_io::runtime::executor::{self, HostProblem};
use haypile_io::runtime::ring::RingLimits;

pub fn inspect(config: &Result<Config, String>) -> Vec<Finding> {
    vec![
        open_files(),
        locked_memory(config.as_ref().map_or(1, |config| config.cores)),
        cpu_quota(),
        memory_max(),
    ]
}

fn of_process(name: &str) -> Option<String> {
    let limits = read("/proc/self/limits")?;
    let line = limits.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next().map(str::to_owned)
}

fn at_least(value: &str, least: u64) -> bool {
    value == "unlimited" || value.parse::<u64>().is_ok_and(|number| number >= least)
}

fn open_files() -> Finding {
    const WANTED: u64 = 65_536;
    let finding = Finding::new(
        "open files (ulimit -n)",
        "at least 65536",
        "each connection takes one (maxclients, 10000 by default), and a quarter is for the data files; reads open the others anew",
    )
    .command("ulimit -n 65536   # in a systemd unit: LimitNOFILE=1048576");
    match of_process("Max open files") {
        Some(most) => {
            let least = u64::from(Config::default().maxclients);
            let state = if at_least(&most, least) { State::Worse } else { State::Wrong };
            finding.is(at_least(&most, WANTED), state, most)
        }
        None => finding.unknown("/proc/self/limits does not say"),
    }
}

fn locked_memory(cores: u16) -> Finding {
    let budget = MemoryBudget::from_budget((memory_bytes() / 4).max(MEMORY_BUDGET_MIN_BYTES), cores, cores);
    let needed =
        executor::locked_bytes(cores, &RingLimits::of(&budget.expect("it is no less than the least")));
    let finding = Finding::new(
        "locked memory (ulimit -l)",
        "what the rings of all cores need",
        "from Linux 6.14 on they are locked memory, and with less the server uses small rings or epoll, except as root; \
         with 64 MiB the program's code is kept in memory, too",
    )
    .command(format!("ulimit -l {}   # in a systemd unit: LimitMEMLOCK=infinity", needed.div_ceil(1024)));
    if let Err(HostProblem::Ring(_)) = executor::check_host() {
        return finding.is(true, State::Wrong, "none is needed: the cores have no rings here");
    }
    match of_process("Max locked memory") {
        Some(bytes) => {
            let found = format!("{bytes} bytes; {cores} cores need {needed}");
            finding.is(at_least(&bytes, needed), State::Worse, found)
        }
        None => finding.unknown("/proc/self/limits does not say"),
    }
}

fn cpu_quota() -> Finding {
    let finding = Finding::new(
        "CPU quota",
        "none; give whole CPUs instead (cpuset)",
        "a group that has used up its share stands still until the next period: milliseconds, at every load",
    )
    .command("systemctl set-property haypile.service CPUQuota=   # docker: --cpuset-cpus instead of --cpus");
    let quotas = read_groups("cpu", ["cpu.max", "cpu.cfs_quota_us"]);
    match quotas.into_iter().find(|quota| !quota.starts_with("max") && quota != "-1") {
        Some(quota) => finding.is(false, State::Worse, format!("{quota} (microseconds)")),
        None => finding.is(true, State::Worse, "none is set"),
    }
}

fn memory_max() -> Finding {
    let finding = Finding::new(
        "memory limit of the group",
        "none, or well above memory_budget",
        "at the limit the kernel kills the server; by default the budget is a quarter of the limit",
    )
    .command("set memory_budget to half of the limit at most");
    match group_memory_bytes() {
        Some(bytes) => {
            let machine = machine_bytes().unwrap_or(u64::MAX);
            finding.is(bytes > machine / 2, State::Worse, format!("{} MiB", bytes >> 20))
        }
        None => finding.is(true, State::Worse, "none is set"),
    }
}
