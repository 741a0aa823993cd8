//! `haypile salvage`: gives up what damage has taken, where no other copy can heal it.

mod log;
mod running;

use crate::failure::failed;
use clap::Parser;
use dial::access::Named;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

/// Scrubs a running node, lists the keys that damage has taken, and gives them up. All other keys stay, and the damaged
/// files are kept.
#[derive(Parser)]
#[command(bin_name = "haypile salvage", disable_help_flag = true)]
pub struct Options {
    /// Instead of a running node: the data directory of one that does not start because a log is damaged.
    #[arg(conflicts_with_all = ["host", "port", "uri", "no_scrub"])]
    dir: Option<PathBuf>,
    #[command(flatten)]
    server: Named,
    /// Deal only with the damage that the node has found already.
    #[arg(long)]
    no_scrub: bool,
    /// Salvage a log even if the data files have a part of its lost writes.
    #[arg(long, requires = "dir")]
    accept_torn: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    #[arg(long, action = clap::ArgAction::Help, help = "Print this help")]
    help: Option<bool>,
}

/// Runs `haypile salvage` with these arguments.
pub fn main(args: impl Iterator<Item = OsString>) -> ExitCode {
    let Options { dir, server, no_scrub, accept_torn, yes, .. } = Options::parse_from(args);
    let salvaged = match dir {
        Some(dir) => log::salvage(&dir, yes, accept_torn).map_err(|error| error.to_string()),
        None => server.server().and_then(|server| running::salvage(&server, !no_scrub, yes)),
    };
    salvaged.unwrap_or_else(failed)
}
