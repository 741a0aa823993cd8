//! Runs the programs in `tests/clients`, which use a server through real client libraries.

use crate::harness::prepared;
use crate::repository;
use std::net::SocketAddr;
use std::process::{Command, Output};

/// The output of a program, which must have succeeded.
pub fn check(output: Output, what: &str) -> String {
    let said =
        String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{what}: {}\n{said}", output.status);
    said
}

/// Runs a script until it ends.
pub fn run_script(script: &str, address: SocketAddr) {
    check(interpreter(script, address).output().expect("the interpreter runs"), script);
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
