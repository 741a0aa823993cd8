//! `haypile check`: reads a data directory offline and reports what is in it, what is damaged, and what a start would
//! do.
//!
//! For the last it uses the functions of the start itself. Changes nothing without `--repair`. Must not know
//! executors or commands.

pub mod log;
mod report;

use crate::failure::failed_with;
use crate::server::datadir::DataDir;
use clap::Parser;
use haypile_base::slot::{ShardId, set};
use haypile_base::util::progress;
use haypile_engine::scheduler::recovery::{self, LogTransactions};
use haypile_storage::binlog::{self, Lsn, RealDisk, Resume};
use haypile_storage::disks::Disks;
use haypile_storage::store::{Content, Generation, Inspected, Lost, StoreHead};
use log::LogReport;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

/// Reads a data directory that no server uses: every record of the logs, every block of data in the files.
#[derive(Parser)]
#[command(bin_name = "haypile check", after_help = EXIT_CODES)]
pub struct Options {
    /// The data directory.
    #[arg(default_value = "./haypile-data")]
    dir: PathBuf,
    /// Cut torn tails off the logs, as the next start would, or begin a log anew whose files are all lost; records that
    /// only they had are given up. Changes nothing if anything else is wrong.
    #[arg(long)]
    repair: bool,
    /// List every slot that holds something, with its keys and bytes.
    #[arg(long)]
    slots: bool,
}

const EXIT_CODES: &str = "Exit code: 0 nothing is wrong (a torn tail is not: a start cuts it), 1 something is \
                          damaged, 2 the directory cannot be checked.";

const WAY_OUT: &str =
    "Start the node: it heals from another copy if there is one, or else run `haypile salvage`";

/// Runs `haypile check` with these arguments.
pub fn main(args: impl Iterator<Item = OsString>) -> ExitCode {
    let options = Options::parse_from(args);
    let Some(dir) = open_dir(&options.dir) else { return ExitCode::from(2) };
    let checked = Checked::new(dir.identity.shards, |shard| dir.shard(shard), Some(&dir.disks));
    let mut out = io::stdout().lock();
    let mut written = report::write(&mut out, &dir, &checked, options.slots);
    let mut damaged = checked.problems().next().is_some();
    if options.repair {
        // The repair runs even if the output is closed.
        let (said, done) = match damaged {
            true if checked.has_only_lost_logs() => begin_lost_logs(&dir, &checked),
            true => {
                let why = "--repair: nothing is changed, it only cuts torn tails and begins lost logs anew";
                (vec![why.to_owned()], false)
            }
            false => repair(&dir, &checked),
        };
        damaged = !done;
        written = written.and_then(|()| said.iter().try_for_each(|text| writeln!(out, "{text}")));
    }
    match written {
        // A reader that closes its end early, as `head` does, is no error.
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => failed_with(2, error),
        _ if damaged => ExitCode::FAILURE,
        _ => ExitCode::SUCCESS,
    }
}

/// Opens a data directory. None: that is not possible, and the reason has been printed.
pub fn open_dir(path: &Path) -> Option<DataDir> {
    DataDir::existing(path).inspect_err(|fault| eprintln!("haypile: {fault}")).ok()
}

/// The findings of a check.
struct Checked {
    shards: Vec<CheckedShard>,
    /// For each shard, the first LSN that a start would cut off, or the one after the log. None: a log cannot be read.
    ends: Option<Vec<Lsn>>,
}

struct CheckedShard {
    shard: ShardId,
    dir: PathBuf,
    store: Result<(StoreHead, BTreeMap<Generation, Content>), String>,
    /// The store cannot be read because of a damaged file.
    is_damaged: bool,
    /// Says which slots have lost ranges.
    lost: Option<String>,
    log: LogReport,
    /// The multi-shard transactions that a start would find in the log.
    seen: Result<LogTransactions, String>,
}

impl CheckedShard {
    fn new(shard: ShardId, dir: PathBuf, shards: u16) -> CheckedShard {
        let mut lost = Lost::default();
        let store = Inspected::open(&dir.join("db")).and_then(|store| {
            lost = store.lost();
            let found = (store.head(shards)?, store.content()?);
            store.verify().map(|()| found)
        });
        let is_damaged = store.as_ref().is_err_and(|error| error.is_damage());
        let store = store.map_err(|error| match is_damaged {
            true => format!("{error}. {WAY_OUT}"),
            false => error.to_string(),
        });
        let head = store.as_ref().map(|(head, _)| head.clone()).unwrap_or_default();
        let options = log::options(&dir, shard);
        let log = LogReport::new(&options, Lsn(head.persisted_lsn));
        // What a start would read of the log depends on what RocksDB's files hold.
        let seen = match &store {
            Ok(_) => recovery::read_transactions(&RealDisk, &options, resume(&head), head.whole_floor)
                .map_err(|e| e.to_string()),
            Err(_) => Err("not looked at: the store cannot be read".to_owned()),
        };
        let damaged =
            set::of(head.slots.iter().filter(|of| lost.meets(of.incarnation)).map(|of| (of.table, of.slot)));
        let lost = (!damaged.is_empty())
            .then(|| format!("the slots {} are damaged. {WAY_OUT}", set::shown_all(&damaged)));
        CheckedShard { shard, dir, store, is_damaged, lost, log, seen }
    }

    /// A shard whose disk was given up. It has no files until the next start.
    fn lost(shard: ShardId, dir: PathBuf) -> CheckedShard {
        let options = log::options(&dir, shard);
        let seen = recovery::read_transactions(&RealDisk, &options, resume(&StoreHead::default()), 0);
        let (store, log) = (Ok(Default::default()), LogReport::new(&options, Lsn::ZERO));
        CheckedShard {
            shard,
            dir,
            store,
            is_damaged: false,
            lost: None,
            log,
            seen: seen.map_err(|error| error.to_string()),
        }
    }

    fn problems(&self) -> impl Iterator<Item = &str> {
        let store = self.store.as_ref().err().into_iter().chain(&self.lost).map(String::as_str);
        let seen = self.seen.as_ref().err().filter(|_| self.store.is_ok());
        // Damage that a start would also meet has been found twice, and is reported once.
        let seen = seen.filter(|text| !self.log.damage.contains(text)).into_iter().map(String::as_str);
        store.chain(self.log.damage.iter().map(String::as_str)).chain(seen)
    }
}

/// The check itself reports files that cannot be read.
fn bytes_to_read(shard: &Path) -> u64 {
    let files = ["db", "log"].iter().filter_map(|dir| fs::read_dir(shard.join(dir)).ok()).flatten().flatten();
    files.filter_map(|file| file.metadata().ok()).map(|of| of.len()).sum()
}

/// What is wrong with the shards of a backup, each named.
pub fn problems_of(shards: u16, dir_of: impl Fn(u16) -> PathBuf) -> Vec<String> {
    let checked = Checked::new(shards, dir_of, None);
    checked.problems().map(|(shard, problem)| format!("shard {}: {problem}", shard.0)).collect()
}

impl Checked {
    fn new(count: u16, dir_of: impl Fn(u16) -> PathBuf, disks: Option<&Disks>) -> Checked {
        let bytes = (0..count).map(|shard| bytes_to_read(&dir_of(shard))).sum();
        let check = |shard| match disks.is_some_and(|disks| disks.is_lost(shard)) {
            true => CheckedShard::lost(shard, dir_of(shard.0)),
            false => CheckedShard::new(shard, dir_of(shard.0), count),
        };
        let mut shards: Vec<CheckedShard> =
            progress::reading("checking", bytes, || (0..count).map(ShardId).map(check).collect());
        let seen: Option<Vec<&LogTransactions>> =
            shards.iter().map(|shard| shard.seen.as_ref().ok()).collect();
        let ends = seen.as_ref().map(|seen| match disks {
            Some(disks) => recovery::cut_on_disks(seen, disks),
            None => recovery::cut_what_depends_on_lost(seen),
        });
        let persisted: Vec<_> =
            shards.iter().flat_map(|shard| &shard.store).map(|(head, _)| Lsn(head.persisted_lsn)).collect();
        let lost = seen.zip(ends.as_ref()).map(|(seen, ends)| recovery::lost_ends(&seen, ends, &persisted));
        for (shard, why) in lost.into_iter().flatten() {
            let log = &mut shards[usize::from(shard.0)].log;
            // That is repaired in another way.
            log.damage.extend((!log.is_emptied).then(|| format!("the log is damaged: {why}")));
        }
        Checked { shards, ends }
    }

    fn problems(&self) -> impl Iterator<Item = (ShardId, &str)> {
        self.shards.iter().flat_map(|shard| shard.problems().map(|problem| (shard.shard, problem)))
    }

    /// Whether the only problem is that some logs have lost all their files.
    fn has_only_lost_logs(&self) -> bool {
        self.shards
            .iter()
            .all(|shard| shard.log.is_emptied && shard.store.is_ok() || shard.problems().next().is_none())
    }

    /// Where a start would cut this shard's log.
    fn cut_before(&self, at: usize) -> Option<Lsn> {
        let seen = self.shards[at].seen.as_ref().ok()?;
        let end = *self.ends.as_ref()?.get(at)?;
        (end < seen.end || seen.cut.is_some()).then_some(end.min(seen.end))
    }
}

fn resume(head: &StoreHead) -> Resume {
    Resume { after: Lsn(head.complete_lsn), persisted: Lsn(head.persisted_lsn), skips_ends: false }
}

/// Cuts torn tails as a start does, with a new segment that says where the log continues. Returns the text to print,
/// and whether everything was repaired.
fn repair(dir: &DataDir, checked: &Checked) -> (Vec<String>, bool) {
    let (mut said, mut done) = (Vec::new(), true);
    for (at, shard) in checked.shards.iter().enumerate() {
        let (Some(end), Ok((head, _))) = (checked.cut_before(at), &shard.store) else { continue };
        let options = log::options(&dir.shard(shard.shard.0), shard.shard);
        let cut = shard.seen.as_ref().is_ok_and(|seen| end < seen.end).then_some(end);
        let opened = binlog::make_durable(&RealDisk, &options)
            .and_then(|()| binlog::open(Arc::new(RealDisk), options, resume(head), cut, &mut |_| Ok(())));
        done &= opened.is_ok();
        said.push(match opened {
            Ok(_) => format!("--repair: shard {}: the log now ends before LSN {}", shard.shard.0, end.0),
            Err(error) => format!("--repair: shard {}: {error}", shard.shard.0),
        });
    }
    if said.is_empty() {
        said.push("--repair: nothing is to be cut".to_owned());
    }
    (said, done)
}

/// Begins lost logs anew. Returns the same as `repair`.
fn begin_lost_logs(dir: &DataDir, checked: &Checked) -> (Vec<String>, bool) {
    let (mut said, mut done) = (Vec::new(), true);
    for CheckedShard { shard, store, .. } in checked.shards.iter().filter(|shard| shard.log.is_emptied) {
        // Other logs must not seem to depend on what is given up: a start would cut them.
        let others = checked.shards.iter().filter_map(|other| other.seen.as_ref().ok());
        let named = others.map(|seen| seen.depends_on(*shard)).max().unwrap_or_default();
        let persisted = store.as_ref().map_or(Lsn::ZERO, |(head, _)| Lsn(head.persisted_lsn));
        let behind = persisted.max(named);
        let begun = binlog::begin_anew(Arc::new(RealDisk), log::options(&dir.shard(shard.0), *shard), behind);
        done &= begun.is_ok();
        said.push(match begun {
            Ok(()) => format!(
                "--repair: shard {}: the log begins anew behind LSN {}; writes behind LSN {} are given up",
                shard.0, behind.0, persisted.0
            ),
            Err(error) => format!("--repair: shard {}: {error}", shard.0),
        });
    }
    (said, done)
}

/// The file's name without its directory, which is printed once for the shard.
fn short(path: &Path) -> String {
    path.file_name().unwrap_or(path.as_os_str()).to_string_lossy().into_owned()
}
