//! Reads the machine's resources, on which some defaults depend: CPUs, and memory within the process's
//! control groups.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread;

/// Assumed where the kernel does not say how much memory there is.
const MEMORY_UNKNOWN_BYTES: u64 = 1 << 30;

/// CPUs this process may use, at least 1; a container's quota counts.
pub(super) fn cpus() -> u16 {
    thread::available_parallelism().map_or(1, |cpus| cpus.get().min(1024) as u16)
}

/// How many cores serve clients on this many CPUs. A quarter of the CPUs, and at least one, is left for replication and
/// compactions. `shards` is 0 unless their number is fixed already. If they cannot be spread evenly over the cores, more
/// CPUs become cores, since the busiest core limits the node.
pub(super) fn cores(cpus: u16, shards: u16) -> u16 {
    let cores = (cpus - (cpus / 4).max(1)).max(1);
    // On two CPUs, a second core would share its CPU with the clients and everything else.
    if cpus == 2 || shards.is_multiple_of(cores) { cores } else { shards.clamp(cores, cpus) }
}

/// Memory that this process may use: the machine's, or that of the narrowest control group, if it is less.
pub fn memory_bytes() -> u64 {
    machine_bytes().into_iter().chain(group_memory_bytes()).min().unwrap_or(MEMORY_UNKNOWN_BYTES)
}

/// Memory of the machine, in bytes.
pub fn machine_bytes() -> Option<u64> {
    mem_total(&fs::read_to_string("/proc/meminfo").ok()?)
}

/// The lowest memory limit of the control groups; None if there is none.
pub fn group_memory_bytes() -> Option<u64> {
    // From `memory.high` on, the kernel slows a group down.
    let files = [["memory.max", "memory.limit_in_bytes"], ["memory.high", ""]];
    let limits = files.into_iter().flat_map(|names| read_groups("memory", names));
    // Version 1 writes "no limit" as a number above all that a machine can have.
    limits.filter_map(|limit| limit.parse().ok()).filter(|limit| *limit < 1 << 62).min()
}

/// The contents of a controller's file in this process's control group and in all its ancestors, innermost
/// first. A limit in any of them applies. `names` are the file's names in cgroup v2 and v1.
pub fn read_groups(controller: &str, names: [&str; 2]) -> Vec<String> {
    let text = |path| fs::read_to_string(path).unwrap_or_default();
    let files = group_files(&text("/proc/self/cgroup"), &text("/proc/self/mountinfo"), controller, names);
    let read = |file: PathBuf| fs::read_to_string(file).ok().map(|text| text.trim().to_owned());
    files.into_iter().filter_map(read).collect()
}

/// `groups` as in /proc/self/cgroup: number, controllers (none: version 2), group. Both versions may be in use.
fn group_files(groups: &str, mounts: &str, controller: &str, names: [&str; 2]) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for line in groups.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(group)) = (fields.next(), fields.next()) else { continue };
        let is_old = !controllers.is_empty();
        if is_old && !controllers.split(',').any(|name| name == controller) {
            continue;
        }
        let mount = mounts.lines().find_map(|line| group_mount(line, is_old.then_some(controller)));
        let Some((root, at)) = mount else { continue };
        // In a container the group may be named as the host sees it, and only its own directory be mounted.
        let group = Path::new(group).strip_prefix(root).unwrap_or(Path::new(""));
        files.extend(group.ancestors().map(|group| at.join(group).join(names[usize::from(is_old)])));
    }
    files
}

/// The mounted group and the mount point, from a line of /proc/self/mountinfo, if control groups are mounted there:
/// those of a version 1 controller, or version 2.
fn group_mount<'a>(line: &'a str, controller: Option<&str>) -> Option<(&'a str, &'a Path)> {
    let (place, source) = line.split_once(" - ")?;
    let mut place = place.split(' ').skip(3);
    let mut source = source.split(' ');
    let (kind, options) = (source.next()?, source.nth(1)?);
    let found = match controller {
        Some(controller) => kind == "cgroup" && options.split(',').any(|option| option == controller),
        None => kind == "cgroup2",
    };
    found.then_some((place.next()?, Path::new(place.next()?)))
}

fn mem_total(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    Some(line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_machine_is_described() {
        assert_eq!(mem_total("MemTotal:       24576000 kB\nMemFree: 1 kB\n"), Some(24_576_000 << 10));
        assert_eq!(mem_total("nothing"), None);
        assert!(cpus() >= 1 && memory_bytes() > 64 << 20);
    }

    #[test]
    fn a_quarter_of_the_cpus_is_left_unless_the_shards_need_it() {
        assert_eq!([1, 2, 3, 4, 8, 32, 128].map(|cpus| cores(cpus, 0)), [1, 1, 2, 3, 6, 24, 96]);
        assert_eq!([8, 24, 28, 32, 48, 64].map(|shards| cores(32, shards)), [24, 24, 28, 32, 24, 32]);
        assert_eq!(cores(2, 2), 1);
    }

    #[test]
    fn all_groups_around_the_process_count_in_both_versions() {
        let mounts = "24 1 0:21 / /proc rw - proc proc rw\n\
                      30 24 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n\
                      31 24 0:27 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n\
                      32 24 0:28 /docker/1 /groups/cpu rw - cgroup cgroup rw,cpu,cpuacct\n";
        let files = |groups, controller| {
            let files = group_files(groups, mounts, controller, ["new", "old"]);
            files.iter().map(|file| file.display().to_string()).collect::<Vec<_>>()
        };
        let unit = "0::/system.slice/haypile.service\n";
        let expected = ["system.slice/haypile.service/new", "system.slice/new", "new"];
        assert_eq!(files(unit, "memory"), expected.map(|file| format!("/sys/fs/cgroup/{file}")));
        let old = "5:cpu,cpuacct:/docker/1/a\n4:memory:/docker/1\n3:pids:/x\n";
        let expected = ["docker/1/old", "docker/old", "old"];
        assert_eq!(files(old, "memory"), expected.map(|file| format!("/sys/fs/cgroup/memory/{file}")));
        assert_eq!(files(old, "cpu"), ["/groups/cpu/a/old", "/groups/cpu/old"], "only a part is mounted");
        assert_eq!(files("5:cpu:/elsewhere\n", "cpu"), ["/groups/cpu/old"]);
        assert!(files("", "memory").is_empty() && files("9:memory", "memory").is_empty());
    }
}
