//! `haypile-sim SEED PROGRAM [ARGUMENT]...` runs a program, and all that it starts, under a simulated Linux.
//!
//! A seccomp filter hands their system calls to this process. It lets one thread run at a time, and owns the clocks, the
//! network, chance, and what the disks have synced. So the seed decides everything, and time jumps when all threads wait.
//!
//! Processes belong to numbered *machines*: the one that `SIM_MACHINE` names when a program is executed, or their parent's.
//! The first program is on machine 0, which has no faults of its own. It orders those of the others by writing to
//! `/dev/sim`: see `orders.rs`.
//!
//! The exit code is the program's. The last line on stderr has a hash of all calls, their results and their times.
//! `SIM_TRACE=FILE` writes them out, to find where two runs part. `SIM_SECONDS` ends a run early, at that simulated time.

#[cfg(target_arch = "x86_64")]
mod kernel;
#[cfg(target_arch = "x86_64")]
mod message;

use std::process::ExitCode;

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    #[cfg(target_arch = "x86_64")]
    let ended = kernel::run(&words);
    #[cfg(not(target_arch = "x86_64"))]
    let ended: Result<u8, String> = Err(format!("{words:?} can only be simulated on x86-64"));
    ended.map(ExitCode::from).unwrap_or_else(|why| {
        eprintln!("haypile-sim: {why}");
        ExitCode::from(125)
    })
}
