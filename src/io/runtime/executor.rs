//! Starts one pinned thread per core, after checking that the host meets the requirements.
//!
//! With io_uring, the thread has a glommio executor whose single task never yields. With epoll, glommio is not used.

use super::affinity::pin_current_thread;
use super::disk_ring;
use super::ring::{Backend, PROBE_ENTRIES, RingLimits, queue_bytes};
use glommio::{GlommioError, Latency, LocalExecutor, LocalExecutorBuilder, Placement, Shares};
use haypile_base::util::yielding;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::sync::OnceLock;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{fmt, io};

/// Memory registered with each of glommio's three rings: the least it takes. Cores read and write nothing through them.
const IO_MEMORY_BYTES: usize = 64 << 10;
/// Small, because sockets have a ring of their own.
const RING_DEPTH: usize = 128;
/// How long glommio lets a task queue run before its preemption timer fires. It must never fire here. If it
/// does so between a poll for I/O and the run of the tasks woken by that poll (because the thread had lost
/// its CPU), glommio 0.9 runs none of them and parks: with its only task queued, the core sleeps for ever.
/// The timer is not needed: a core has one task, which sleeps in its own ring and never yields.
const PREEMPT_AFTER: Duration = Duration::from_hours(24);
/// glommio does not start with a lower limit on locked memory.
const MEMLOCK_NEEDED_BYTES: u64 = 512 << 10;
const KERNEL_NEEDED: (u32, u32) = (6, 1);
const FREE_WAIT: Duration = Duration::from_secs(5);
const FREE_LOOK_EVERY: Duration = Duration::from_millis(20);
/// From this version on, Linux counts rings as locked memory.
const KERNEL_COUNTS_RINGS: (u32, u32) = (6, 14);

/// Starts a thread named `name` on `cpu` (on any if `None`), which runs `run` and ends. Returns once the thread is set
/// up.
pub fn spawn_core(
    on: Backend,
    name: &str,
    cpu: Option<usize>,
    run: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let (started, start) = mpsc::channel();
    let run = || {
        // During recovery a core may write SST files, with the code that makes background threads yield.
        yielding::never();
        super::priority::wake_promptly();
        run();
    };
    let core = thread::Builder::new().name(name.to_owned()).spawn(move || {
        let report = |result: io::Result<()>| started.send(result).expect("spawn_core waits for this");
        let set_up = match on {
            Backend::Uring => once_freed(|| executor(cpu)).map(Some),
            Backend::Epoll => cpu.map_or(Ok(()), |cpu| pin_current_thread(&[cpu])).map(|()| None),
        };
        match set_up.inspect(|_| report(Ok(()))) {
            Ok(Some(executor)) => run_alone(&executor, run),
            Ok(None) => run(),
            Err(error) => report(Err(error)),
        }
    })?;
    start.recv().map_err(|_| io::Error::other("the core's thread ended before it stood"))??;
    Ok(core)
}

fn executor(cpu: Option<usize>) -> io::Result<LocalExecutor> {
    LocalExecutorBuilder::new(cpu.map_or(Placement::Unbound, Placement::Fixed))
        .io_memory(IO_MEMORY_BYTES)
        .ring_depth(RING_DEPTH)
        .preempt_timer(PREEMPT_AFTER)
        .make()
        .map_err(|error| match error {
            GlommioError::IoError(error) => error,
            other => io::Error::other(other.to_string()),
        })
}

/// Runs the one task of an executor. It never awaits, and so has the thread to itself, as a core needs (see `ring`).
fn run_alone(executor: &LocalExecutor, run: impl FnOnce() + 'static) {
    executor.run(async move {
        let latency = Latency::Matters(PREEMPT_AFTER);
        let queue = glommio::executor().create_task_queue(Shares::Static(1000), latency, "core");
        glommio::spawn_local_into(async move { run() }, queue)
            .expect("the queue was made a line above")
            .await;
    });
}

/// Makes something with a ring. The rings of a killed process count as locked memory until the kernel has freed them,
/// some time after its exit. A restart must wait for that.
pub fn once_freed<T>(make: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let end = Instant::now() + FREE_WAIT;
    loop {
        match make() {
            Err(error) if error.raw_os_error() == Some(libc::ENOMEM) && Instant::now() < end => {
                thread::sleep(FREE_LOOK_EVERY);
            }
            made => return made,
        }
    }
}

/// What a host lacks for the rings of the cores. The text says what was found, what is needed, and what to do.
#[derive(Debug, PartialEq, Eq)]
pub enum HostProblem {
    /// The host has no io_uring with the features we use. The cores can do without one (`Backend::Epoll`).
    Ring(String),
    /// Too little locked memory or too few descriptors; the operator can raise the limits.
    Room(String),
}

impl fmt::Display for HostProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (HostProblem::Ring(text) | HostProblem::Room(text)) = self;
        f.write_str(text)
    }
}

/// Checks that cores can have rings on this host.
pub fn check_host() -> Result<(), HostProblem> {
    check_kernel(&read("/proc/sys/kernel/osrelease").map_err(HostProblem::Ring)?)
        .map_err(HostProblem::Ring)?;
    once_freed(super::ring::probe).map_err(|e| match e.raw_os_error() {
        Some(libc::ENOMEM | libc::EMFILE | libc::ENFILE) => HostProblem::Room(format!(
            "a ring could not be made ({e}); it needs locked memory and descriptors: see `ulimit -l` and `ulimit -n`"
        )),
        Some(libc::EPERM | libc::EACCES | libc::ENOSYS) => HostProblem::Ring(format!(
            "io_uring is not allowed here ({e}; kernel.io_uring_disabled = {}): run \
             `sysctl -w kernel.io_uring_disabled=0`, and in a container allow the io_uring_* system calls \
             (docker: `--security-opt seccomp=unconfined` or a profile that lists them)",
            read("/proc/sys/kernel/io_uring_disabled").map_or("unknown".into(), |v| v.trim().to_owned()),
        )),
        _ => HostProblem::Ring(format!("this kernel makes no io_uring with deferred task work ({e})")),
    })?;
    read("/proc/self/limits").and_then(|limits| check_memlock(&limits)).map_err(HostProblem::Room)
}

/// Locked memory that the rings of this many cores need, and the one by which the host was checked: the kernel may not
/// have freed it yet.
pub fn locked_bytes(cores: u16, ring: &RingLimits) -> u64 {
    const GLOMMIO_RINGS: u64 = 3;
    let depth = RING_DEPTH as u32;
    let glommio = GLOMMIO_RINGS * (queue_bytes(depth, 2 * depth) + IO_MEMORY_BYTES as u64);
    (u64::from(cores) * glommio + locked_bytes_without_glommio(cores, ring)).max(MEMLOCK_NEEDED_BYTES)
}

/// Internal: the same for cores whose threads are spawned as with epoll.
#[doc(hidden)]
pub fn locked_bytes_without_glommio(cores: u16, ring: &RingLimits) -> u64 {
    let probe = queue_bytes(PROBE_ENTRIES, 4 * PROBE_ENTRIES);
    let disk = queue_bytes(disk_ring::ENTRIES, disk_ring::COMPLETIONS);
    u64::from(cores) * (ring.locked_bytes() + disk) + probe
}

/// Checks that this process may lock so much memory, after raising its limit as far as the host allows.
pub fn check_locked_memory(needed: u64) -> Result<(), String> {
    if !counts_rings(&read("/proc/sys/kernel/osrelease")?, &read("/proc/self/status")?) {
        return Ok(());
    }
    let most = raise_memlock().map_err(|e| format!("raising the limit on locked memory: {e}"))?;
    if most >= needed {
        return Ok(());
    }
    Err(format!(
        "the limit on locked memory is {most} bytes, and the rings of all cores need {needed}: run `ulimit -l {}` \
         before it, set `LimitMEMLOCK=infinity` in its systemd unit, or choose fewer `cores` or `io_backend = epoll`",
        needed.div_ceil(1024)
    ))
}

/// Raises the limit on locked memory as far as the host allows, and returns it in bytes.
pub(super) fn raise_memlock() -> io::Result<u64> {
    let most = getrlimit(Resource::Memlock).maximum;
    setrlimit(Resource::Memlock, Rlimit { current: most, maximum: most })?;
    Ok(most.unwrap_or(u64::MAX))
}

/// Whether the limit on locked memory holds for this process's rings: not on older kernels, nor for a process with the
/// capability CAP_IPC_LOCK (bit 14), as root has it.
fn counts_rings(release: &str, status: &str) -> bool {
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let effective = effective.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok()).unwrap_or(0);
    kernel_version(release) >= KERNEL_COUNTS_RINGS && effective & 1 << 14 == 0
}

fn kernel_version(release: &str) -> (u32, u32) {
    let mut numbers =
        release.trim().split(|c: char| !c.is_ascii_digit()).map_while(|n| n.parse::<u32>().ok());
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

fn check_kernel(release: &str) -> Result<(), String> {
    if kernel_version(release) >= KERNEL_NEEDED {
        return Ok(());
    }
    let (major, minor) = KERNEL_NEEDED;
    let release = release.trim();
    Err(format!(
        "the kernel is {release}; our use of io_uring needs Linux {major}.{minor} or newer (`uname -r` shows it)"
    ))
}

fn check_memlock(limits: &str) -> Result<(), String> {
    let line = limits.lines().find_map(|l| l.strip_prefix("Max locked memory"));
    let soft = line.and_then(|l| l.split_whitespace().next()).unwrap_or("unknown");
    let enough = soft == "unlimited" || soft.parse::<u64>().is_ok_and(|bytes| bytes >= MEMLOCK_NEEDED_BYTES);
    if enough {
        return Ok(());
    }
    Err(format!(
        "the limit on locked memory is {soft} bytes; rings need at least {MEMLOCK_NEEDED_BYTES}: run `ulimit -l 8192` \
         before it, set `LimitMEMLOCK=8M` in its systemd unit, or choose `io_backend = epoll`"
    ))
}

fn read(path: &str) -> Result<String, String> {
    std::fs::read_to_string(path).map_err(|e| format!("{path} cannot be read: {e}"))
}

/// The CPUs that this process may use, ascending.
pub fn cpus() -> io::Result<Vec<usize>> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let list = status.lines().find_map(|l| l.strip_prefix("Cpus_allowed_list:"));
    list.and_then(|list| parse_cpu_list(list.trim()))
        .ok_or_else(|| io::Error::other("/proc/self/status has no readable Cpus_allowed_list"))
}

/// Restricts the calling thread, and the threads that it starts later, to these CPUs.
pub fn confine_thread(to: &[usize]) -> io::Result<()> {
    let allowed = cpus()?;
    UNCONFINED.get_or_init(|| allowed);
    pin_current_thread(to)
}

/// Lets the calling thread use all CPUs that the process had before `confine_thread`.
pub fn release_thread() -> io::Result<()> {
    UNCONFINED.get().map_or(Ok(()), |cpus| pin_current_thread(cpus))
}

static UNCONFINED: OnceLock<Vec<usize>> = OnceLock::new();

/// Internal: the NUMA node of a CPU, and the first CPU of its physical core. A kernel that does not say has one node and no
/// SMT.
#[doc(hidden)]
pub fn place_of(cpu: usize) -> (usize, usize) {
    let dir = format!("/sys/devices/system/cpu/cpu{cpu}");
    let mut entries = std::fs::read_dir(&dir).into_iter().flatten().flatten();
    let node = entries.find_map(|entry| entry.file_name().to_str()?.strip_prefix("node")?.parse().ok());
    let siblings = read(&format!("{dir}/topology/thread_siblings_list")).ok();
    let first = siblings.and_then(|list| parse_cpu_list(list.trim())?.first().copied());
    (node.unwrap_or(0), first.unwrap_or(cpu))
}

/// Parses the kernel's list format, such as `0-3,8,10-11`.
fn parse_cpu_list(list: &str) -> Option<Vec<usize>> {
    let mut cpus = Vec::new();
    for part in list.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        cpus.extend(first.parse::<usize>().ok()?..=last.parse::<usize>().ok()?);
    }
    Some(cpus)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_kernels_are_refused_with_what_was_found() {
        for good in ["6.1.0-13-amd64\n", "6.18.44-fc", "10.0", "6.2"] {
            assert_eq!(check_kernel(good), Ok(()));
        }
        for bad in ["5.15.0-91-generic\n", "6.0.19", "5.4", "", "strange"] {
            let text = check_kernel(bad).unwrap_err();
            assert!(text.contains(bad.trim()) && text.contains("6.1"), "{text}");
        }
    }

    #[test]
    fn locked_memory_is_read_from_the_limits() {
        let limits =
            |soft: &str| format!("Max processes 1 1\nMax locked memory         {soft}   8388608   bytes\n");
        assert_eq!(check_memlock(&limits("8388608")), Ok(()));
        assert_eq!(check_memlock(&limits("unlimited")), Ok(()));
        assert!(check_memlock(&limits("65536")).unwrap_err().contains("65536"));
        assert!(check_memlock("").is_err());
    }

    #[test]
    fn rings_count_on_new_kernels_without_the_capability() {
        let (user, root) = ("CapPrm:\t0\nCapEff:\t0000000000000000\n", "CapEff:\t000001ffffffffff\n");
        assert!(counts_rings("6.14.0-generic\n", user) && counts_rings("7.0", ""));
        assert!(!counts_rings("6.13.9", user) && !counts_rings("6.14.0", root));
    }

    #[test]
    fn cpu_lists_of_the_kernel_are_read() {
        assert_eq!(parse_cpu_list("0-2,5,7-8"), Some(vec![0, 1, 2, 5, 7, 8]));
        assert_eq!(parse_cpu_list("x"), None);
        assert!(!cpus().unwrap().is_empty());
    }

    #[test]
    fn this_host_passes() {
        assert_eq!(check_host(), Ok(()));
    }

    #[test]
    fn a_core_runs_pinned_under_its_name() {
        let cpu = cpus().unwrap()[0];
        for on in [Backend::Uring, Backend::Epoll] {
            let (send, receive) = mpsc::channel();
            let core = spawn_core(on, "test-core", Some(cpu), move || {
                let status = std::fs::read_to_string("/proc/thread-self/status").unwrap();
                send.send((status, thread::current().name().map(str::to_owned))).unwrap();
            })
            .unwrap();
            core.join().unwrap();
            let (status, name) = receive.recv().unwrap();
            assert!(status.contains(&format!("Cpus_allowed_list:\t{cpu}\n")));
            assert_eq!(name.as_deref(), Some("test-core"));
        }
    }
}
