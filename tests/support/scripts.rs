//! Runs the programs in `tests/clients`, which use a server through real client libraries.

use crate::harness::{prepared, wait_or_kill};
use crate::repository;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process_group};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

/// Shorter than the time limit of a test, which would end it without the script's output.
const LIMIT: Duration = Duration::from_secs(180);

/// The output of a program, which must have succeeded.
pub fn check(output: Output, what: &str) -> String {
    let said =
        String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{what}: {}\n{said}", output.status);
    said
}

/// Runs a script until it ends.
pub fn run_script(script: &str, address: SocketAddr) {
    run_to_end(&mut interpreter(script, address), script);
}

/// Runs a program, which must succeed, and kills the workers that it leaves behind.
pub fn run_to_end(command: &mut Command, what: &str) {
    // A pipe would stay open for as long as a worker lives.
    let log = tempfile::NamedTempFile::new().expect("a temporary file can be created");
    let output = || log.as_file().try_clone().expect("a descriptor is free");
    command.stdin(Stdio::null()).stdout(output()).stderr(output()).process_group(0);
    let mut child = command.spawn().expect("the program is installed");
    let status = wait_or_kill(&mut child, LIMIT);
    let killed = kill_process_group(Pid::from_child(&child), Signal::KILL);
    assert!(matches!(killed, Ok(()) | Err(Errno::SRCH)), "{what}: {killed:?}");
    let said = std::fs::read(log.path()).expect("the file is there");
    let said = String::from_utf8_lossy(&said);
    let status = status.unwrap_or_else(|| panic!("{what} has not ended in {LIMIT:?}\n{said}"));
    assert!(status.success(), "{what}: {status}\n{said}");
}

/// The command that runs a script with the interpreter that its name asks for. Its arguments are the host and the port.
pub fn interpreter(script: &str, address: SocketAddr) -> Command {
    let script = repository().join("tests/clients").join(script);
    let mut command = match script.extension().and_then(|extension| extension.to_str()) {
        Some("js") => Command::new("node"),
        Some("rb") => Command::new("ruby"),
        _ => Command::new(prepared("HAYPILE_PYTHON", "venv/bin/python")),
    };
    command.arg(&script).args([address.ip().to_string(), address.port().to_string()]);
    command.env("NODE_PATH", prepared("HAYPILE_NODE_MODULES", "node/node_modules"));
    // Python's imports leave no files in the repository.
    command.env("PYTHONDONTWRITEBYTECODE", "1");
    command
}
