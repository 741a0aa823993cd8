//! `haypile binlog`: prints the records of the logs as JSON lines, from the data directory of a stopped server or from
//! a running node. The latter is called a capture.
//!
//! Reading order: `line` (the output format), `stored` (a data directory), `dropped` (a directory below its `dropped`),
//! `archived`, and `live` (a running node) with its `link`, `output` and `state`. Must not know executors or commands.

mod archived;
mod dropped;
mod line;
pub mod link;
mod live;
mod output;
mod state;
mod stored;
mod values;

use crate::failure::failed_with;
use crate::tools::backup::restore::is_archive;
use clap::Parser;
use dial::access::Access;
use haypile_storage::binlog;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::UNIX_EPOCH;

/// Prints the records of haypile's logs as JSON lines, from a data directory that no server uses, from an archive, or live from a node.
#[derive(Parser)]
#[command(bin_name = "haypile binlog", after_help = EXIT_CODES)]
pub struct Options {
    /// The data directory [default: ./haypile-data], a directory below its `dropped`, or the archive of a node or a cluster.
    #[arg(conflicts_with = "follow")]
    dir: Option<PathBuf>,
    /// Print the records of the running node at this address instead, until a signal ends it.
    #[arg(long, value_name = "HOST:PORT|URL")]
    follow: Option<String>,
    /// Only this shard.
    #[arg(long, conflicts_with = "follow")]
    shard: Option<u16>,
    /// Only records that touch this table (numbered database).
    #[arg(long)]
    table: Option<u32>,
    /// Only records that touch this slot. With --follow: of one table.
    #[arg(long)]
    slot: Option<u16>,
    /// From this LSN on. With --follow: `start` (the default), `now`, or the file of an earlier --state.
    #[arg(long)]
    from: Option<String>,
    /// From this moment on: "2026-01-31 12:00:00" (UTC), or milliseconds since the epoch.
    #[arg(long, value_parser = moment, conflicts_with = "follow")]
    since: Option<u64>,
    /// Before this moment.
    #[arg(long, value_parser = moment, conflicts_with = "follow")]
    until: Option<u64>,
    /// Bytes of each value that are shown [default: 256; with --follow: all].
    #[arg(long)]
    value_bytes: Option<usize>,
    /// Keep the position in this file, and resume from it. --from then counts only while the file does not exist.
    #[arg(long, value_name = "FILE", requires = "follow", conflicts_with_all = OF_DIRECTORIES)]
    state: Option<PathBuf>,
    /// Print the contents of slots whose records are no longer in the log, instead of exiting with 3.
    #[arg(long, requires = "follow", conflicts_with_all = OF_DIRECTORIES)]
    snapshot: bool,
    #[command(flatten)]
    access: Access,
}

/// Options that make no sense beside --state and --snapshot. clap waives `requires = "follow"` if an option
/// is given that conflicts with `follow`, so these conflicts are listed here.
const OF_DIRECTORIES: [&str; 4] = ["dir", "shard", "since", "until"];

const EXIT_CODES: &str = "Exit code: 0 all was printed, or it was told to stop, 1 something failed or is damaged, \
                          2 it cannot be done as asked, 3 (--follow) the node's log does not reach back.";

/// Parses a time, to milliseconds since the epoch.
fn moment(text: &str) -> Result<u64, String> {
    if let Ok(millis) = text.parse() {
        return Ok(millis);
    }
    let time = humantime::parse_rfc3339_weak(text).map_err(|error| error.to_string())?;
    let since = time.duration_since(UNIX_EPOCH).map_err(|_| "before 1970".to_owned())?;
    Ok(since.as_millis() as u64)
}

pub fn main(args: impl Iterator<Item = OsString>) -> ExitCode {
    let options = Options::parse_from(args);
    match &options.follow {
        Some(address) => match options.access.server(address) {
            Ok(server) => live::run(&server, &options),
            Err(why) => failed_with(2, format!("--follow: {why}")),
        },
        None => match options.dir.as_deref().and_then(Path::to_str).filter(|place| is_archive(place)) {
            Some(place) => archived::print(place, &options),
            None => stored::print(options.dir.as_deref().unwrap_or(Path::new("./haypile-data")), &options),
        },
    }
}

/// Whether the reader of the output has closed it, as `head` does. That is not an error.
fn is_broken_pipe(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if let Some(error) = error.downcast_ref::<io::Error>() {
            return error.kind() == io::ErrorKind::BrokenPipe;
        }
        cause = match error.downcast_ref() {
            Some(binlog::LogError::Replay(_, inner)) => Some(&**inner),
            _ => error.source(),
        };
    }
    false
}
