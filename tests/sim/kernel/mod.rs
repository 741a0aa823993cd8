//! Starts the simulation in namespaces of its own. There, process ids and paths are the same in each run, no real network
//! can be reached, and all processes end with this one.

mod calls;
mod descriptors;
mod disk;
mod files;
mod libraries;
mod logs;
mod machine;
mod network;
mod orders;
mod parking;
mod processes;
mod scheduler;
mod sockets;
mod state;
mod sys;
mod vdso;

use state::Kernel;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Instant;

const USAGE: &str = "usage: haypile-sim SEED PROGRAM [ARGUMENT]...";
/// In place of the seed, it marks the process that becomes the first program.
const ENTER: &str = "--enter";
/// Where an empty file system in memory is mounted, for temporary files.
const DISKS: &str = "/dev/shm";

/// Returns the program's exit code.
pub fn run(words: &[String]) -> Result<u8, String> {
    let [seed, program, arguments @ ..] = words else { return Err(USAGE.into()) };
    let own = std::env::current_exe().map_err(|error| error.to_string())?;
    if seed == ENTER {
        let _listener =
            sys::enter(calls::NATIVE, calls::ANSWERED).map_err(|error| format!("seccomp: {error}"))?;
        return Err(format!("{program}: {}", Command::new(program).args(arguments).exec()));
    }
    let seed = seed.parse().map_err(|_| USAGE)?;
    if std::process::id() != 1 {
        let mut unshare = Command::new("unshare");
        unshare.args((!sys::is_root()).then_some("--map-root-user"));
        unshare.args(["--net", "--pid", "--mount-proc", "--kill-child"]).arg(own).args(words);
        return Err(format!("unshare: {}", unshare.exec()));
    }
    let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", "size=4g", "tmpfs", DISKS]).status();
    mounted.ok().filter(|status| status.success()).ok_or(format!("{DISKS} cannot be mounted"))?;
    let page = sys::file_in_memory()
        .and_then(|file| vdso::ClockPage::new(&file))
        .map_err(|error| error.to_string())?;
    let mut first = Command::new(own);
    first.arg(ENTER).args(&words[1..]).env_clear();
    first.envs(std::env::vars().filter(|(name, _)| is_passed_on(name)));
    let first =
        first.env("TMPDIR", DISKS).env("SIM_MACHINE", "0").spawn().map_err(|error| error.to_string())?;
    let began = Instant::now();
    let mut kernel = Kernel::new(seed, first.id() as i32, page)
        .map_err(|error| format!("taking over with seccomp: {error}"))?;
    let code = kernel.run();
    let (seconds, real) = (kernel.now as f64 / 1e9, began.elapsed().as_secs_f64());
    let (hash, calls) = kernel.trace.end();
    eprintln!("trace {hash:016x}: {calls} calls and {seconds:.3} s, simulated in {real:.3} s");
    code
}

/// The size of the environment moves the stack, so all that no program needs is left out.
fn is_passed_on(variable: &str) -> bool {
    ["PATH", "HOME", "RUST_BACKTRACE"].contains(&variable) || variable.starts_with("HAYPILE_")
}
