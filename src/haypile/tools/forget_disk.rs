//! `haypile forget-disk`: lets a node start without a disk that is lost for good.

use crate::failure::failed;
use crate::server::datadir::DataDir;
use clap::Parser;
use haypile_cluster::cli::is_confirmed;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

/// Gives up a disk of a stopped node. The shards that were on it begin empty on the other disks.
#[derive(Parser)]
#[command(bin_name = "haypile forget-disk")]
pub struct Options {
    /// The data directory.
    dir: PathBuf,
    /// The directory of the disk, as it was in data_dirs.
    disk: PathBuf,
    /// Does not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

const WARNING: &str =
    "The keys on this disk are lost, unless other nodes have copies of them. The disk cannot be put back.";

/// Runs `haypile forget-disk` with these arguments.
pub fn main(args: impl Iterator<Item = OsString>) -> ExitCode {
    run(&Options::parse_from(args)).unwrap_or_else(failed)
}

fn run(Options { dir, disk, yes }: &Options) -> Result<ExitCode, String> {
    if !is_confirmed(*yes, WARNING)? {
        return Ok(ExitCode::FAILURE);
    }
    let (shards, slots) = DataDir::forget_disk(dir, disk).map_err(|fault| fault.to_string())?;
    let shards: Vec<u16> = shards.iter().map(|shard| shard.0).collect();
    println!(
        "the shards {shards:?} with {slots} slots begin empty: take {} out of data_dirs, and start the node",
        disk.display()
    );
    Ok(ExitCode::SUCCESS)
}
