//! Runs programs and tests under `haypile-sim` (docs/testing.md).

use crate::old::succeeds;
use std::process::Command;

pub fn simulator() -> Command {
    Command::new(crate::programs_dir().join("haypile-sim"))
}

/// Fails with the reason if this machine or user cannot run the simulator.
pub fn try_simulator() -> Result<(), String> {
    let tried = simulator().args(["0", "true"]).output().expect("haypile-sim is built");
    tried.status.success().then_some(()).ok_or_else(|| String::from_utf8_lossy(&tried.stderr).into_owned())
}

/// For a test that mostly waits for leases and timeouts. Runs the calling test again in the simulator, where time jumps
/// when all threads wait. SIGSTOP is not simulated. Without the simulator, it takes its real time.
pub fn in_simulated_time(test: impl FnOnce()) {
    if std::env::var_os("SIM_MACHINE").is_some() || try_simulator().is_err() {
        return test();
    }
    let thread = std::thread::current();
    let name = thread.name().expect("the thread of a test has its name");
    let mut again = simulator();
    again.arg("0").arg(std::env::current_exe().expect("Linux tells it"));
    // There is no io_uring to choose.
    let said = succeeds(again.args(["--exact", name, "--include-ignored"]).env_remove("HAYPILE_IO_BACKEND"));
    assert!(said.contains(" 1 passed"), "{said}");
}
