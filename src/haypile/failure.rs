//! How a subcommand reports that it has failed.

use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::process::ExitCode;

/// Prints the reason, and returns this exit code.
pub fn failed_with(code: u8, why: impl Display) -> ExitCode {
    eprintln!("haypile: {why}");
    ExitCode::from(code)
}

pub fn failed(why: impl Display) -> ExitCode {
    failed_with(1, why)
}

/// `code`, unless the output could not be written. A reader that closes its end early, as `head` does, is no error.
pub fn after_output(written: io::Result<()>, code: ExitCode) -> ExitCode {
    match written {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => failed(error),
        _ => code,
    }
}
