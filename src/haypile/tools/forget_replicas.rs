//! `haypile forget-replicas`: lets a primary start with the data that it has, whatever its replicas have more.

use crate::failure::failed;
use crate::server::datadir::DataDir;
use clap::Parser;
use haypile_cluster::cli::is_confirmed;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

/// Has a stopped primary start with the data that it has. It does not ask its replicas for newer writes, nor wait for a
/// shard that was set aside.
#[derive(Parser)]
#[command(bin_name = "haypile forget-replicas")]
pub(crate) struct Options {
    /// The data directory.
    dir: PathBuf,
    /// Does not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

const WARNING: &str = "The node will not get back the writes and keys that only its replicas have.";

/// Runs `haypile forget-replicas` with these arguments.
pub(crate) fn main(args: impl Iterator<Item = OsString>) -> ExitCode {
    run(&Options::parse_from(args)).unwrap_or_else(failed)
}

fn run(Options { dir, yes }: &Options) -> Result<ExitCode, String> {
    if !is_confirmed(*yes, WARNING)? {
        return Ok(ExitCode::FAILURE);
    }
    DataDir::forget_replicas(dir).map_err(|fault| fault.to_string())?;
    println!("the next start asks no replica, and serves the data as it is");
    println!(
        "a replica that would lose most of its slots refuses this node until it is told to with `force`"
    );
    Ok(ExitCode::SUCCESS)
}
