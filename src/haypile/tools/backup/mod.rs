//! `haypile backup`: asks a running node for a backup, or verifies one.
//!
//! `haypile restore` is in `restore.rs`. Must not know how the node makes a backup.

pub mod restore;

use crate::cluster_backup::moment::Moment;
use crate::cluster_backup::repository::Repository;
use crate::server::datadir::DataDir;
use crate::tools::check;
use crate::tools::top::snapshot::Snapshot;
use clap::{Parser, Subcommand};
use dial::access::{Named, Server};
use dial::client::Failure;
use dial::connection::Connection;
use haypile_base::util::progress::Progress;
use haypile_replication::archive::fetch;
use haypile_replication::archive::scratch::{self, Scratch};
use haypile_storage::checkpoint::manifest::Manifest;
use restore::MomentOptions;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

/// How often the server is asked for its progress.
const LOOK_EVERY: Duration = Duration::from_millis(50);

const ANSWER_WAIT: Duration = Duration::from_secs(10);

/// Makes a running server back itself up, and prints where the backup is.
#[derive(Parser)]
#[command(bin_name = "haypile backup", disable_help_flag = true, args_conflicts_with_subcommands = true)]
pub struct Options {
    #[command(subcommand)]
    what: Option<What>,
    #[command(flatten)]
    server: Named,
    #[arg(long, global = true, action = clap::ArgAction::Help, help = "Print this help")]
    help: Option<bool>,
}

#[derive(Subcommand)]
enum What {
    /// Reads a complete backup, and reports what is missing or damaged. For an archive, it restores a point in time and
    /// checks that.
    Verify {
        /// The directory of a backup, or an archive or a cluster's backups: their directory, or s3://BUCKET/PREFIX.
        from: String,
        #[command(flatten)]
        moment: MomentOptions,
        /// Where to restore an archive temporarily.
        #[arg(long, value_name = "DIR", default_value_os_t = std::env::temp_dir())]
        within: PathBuf,
    },
}

/// Runs `haypile backup` with these arguments.
pub fn main(args: impl Iterator<Item = OsString>) -> ExitCode {
    let options = Options::parse_from(args);
    let done = match options.what {
        None => options.server.server().and_then(|server| make(&server)).map_err(|why| vec![why]),
        Some(What::Verify { from, moment, within }) if restore::is_archive(&from) => {
            verify_archive(&from, &moment, &within)
        }
        Some(What::Verify { from, moment, .. }) => {
            moment.refuse_for(&from).map_err(|why| vec![why]).and_then(|()| verify(Path::new(&from)))
        }
    };
    match done {
        Ok(said) => {
            println!("{said}");
            ExitCode::SUCCESS
        }
        Err(problems) => {
            problems.iter().for_each(|problem| eprintln!("haypile: {problem}"));
            ExitCode::FAILURE
        }
    }
}

fn make(server: &Server) -> Result<String, String> {
    save(server).map_err(|why| format!("{server}: {why}"))
}

fn save(server: &Server) -> Result<String, Failure> {
    let mut client = server.client(ANSWER_WAIT)?;
    // A backup that has much to copy or to verify may take hours.
    client.set_patience(None)?;
    let mut other = Connection::to(server, ANSWER_WAIT);
    // A server that refuses this connection must not make a backup that is then reported as failed.
    other.select(0)?;
    thread::scope(|scope| {
        let saved = scope.spawn(move || client.ask(&["SAVE"]));
        let mut progress = None;
        while !saved.is_finished() {
            thread::sleep(LOOK_EVERY);
            let info = persistence(&mut other)?;
            if info.number("backup_bytes") > 0.0 {
                let total_bytes = Some(info.number("backup_bytes") as u64);
                let progress = progress.get_or_insert_with(|| Progress::new("backup", total_bytes));
                progress.at(info.number("backup_copied_bytes") as u64);
            }
        }
        saved.join().expect("it asks a server, and answers what that says")
    })?;
    match persistence(&mut other)?.text("last_backup") {
        "?" => Err(Failure::Refused("it has saved, but does not say where: it is no haypile".into())),
        dir => Ok(dir.to_owned()),
    }
}

fn persistence(server: &mut Connection) -> Result<Snapshot, Failure> {
    Ok(Snapshot::parse(&server.read(&["INFO", "persistence"])?.text()))
}

/// Proves that a moment can be restored, by doing so.
fn verify_archive(from: &str, moment: &MomentOptions, within: &Path) -> Result<String, Vec<String>> {
    if let Some(repository) = Repository::find(from).map_err(|why| vec![why])? {
        let chosen = moment.time_ms().and_then(|at_ms| Moment::choose(&repository, at_ms));
        return chosen.and_then(|moment| moment.verify(within)).map_err(|why| vec![why]);
    }
    let scratch = scratch::remove_on_signals().and_then(|()| Scratch::new(within, "haypile-verify"));
    let scratch = scratch.map_err(|why| vec![why])?;
    let restored = restore::from_archive(from, moment, &scratch.path);
    let found = restored.map_err(|why| vec![why]).and_then(|(_, time_ms)| {
        let data = DataDir::existing(&scratch.path).map_err(|fault| vec![fault.to_string()])?;
        match check::problems_of(data.identity.shards, |shard| data.shard(shard)) {
            none if none.is_empty() => Ok(format!("{from}: can be restored as of {}", fetch::shown(time_ms))),
            problems => Err(problems),
        }
    });
    match scratch.remove() {
        Ok(()) => found,
        Err(why) => Err(found.err().into_iter().flatten().chain([why]).collect()),
    }
}

fn verify(dir: &Path) -> Result<String, Vec<String>> {
    let manifest = Manifest::read(dir).map_err(|why| vec![why])?;
    let mut problems = restore::check_files(&manifest, dir);
    if problems.is_empty() {
        problems = check::problems_of(manifest.shards, |shard| dir.join(format!("shard-{shard:03}")));
    }
    let time = fetch::shown(manifest.time_ms);
    match problems.is_empty() {
        true => Ok(format!("{}: whole, as of {time}, {} files", dir.display(), manifest.file.len())),
        false => Err(problems),
    }
}
