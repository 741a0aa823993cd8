//! `haypile import`: loads the files of a Redis or a Pika into a node. With `--from`, it runs `mirror` instead.

use super::counts::Counts;
use super::mirror::{self, Choices};
use super::pika_sync::{PikaOptions, PikaSync, SAFE_AFTER};
use super::source::files::reader::FileReader;
use super::source::files::{aof, rdb};
use super::source::pika::dump;
use super::target::expiry;
use super::target::loader::Loader;
use super::target::node::NodeOptions;
use crate::failure::failed;
use clap::Parser;
use dial::access::Server;
use dial::client::Failure;
use haypile_base::util::files::at_path;
use haypile_base::util::progress::{self, Progress};
use haypile_cluster::view::{Now, View};
use haypile_replication::from_redis::rdb::is_rdb;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::AtomicBool;
use std::thread::sleep;

/// Loads keys into a server from an RDB file, an append-only file, the directory in which Redis and Valkey keep several
/// of these, or the dump of a Pika 3 or 4. Existing keys of the same name are replaced, and others stay. Only an
/// append-only file needs a server without keys. With --from, it moves the keys of a running Redis instead.
#[derive(Parser)]
#[command(bin_name = "haypile import", disable_help_flag = true)]
pub struct Options {
    /// The file or directory.
    #[arg(required_unless_present = "from")]
    file: Option<PathBuf>,
    #[command(flatten)]
    to: NodeOptions,
    #[command(flatten)]
    redis: RedisOptions,
    /// Skip and list what haypile does not support: arrays, values and data of modules, and the writes of a followed
    /// Pika that are refused. Without this option, they are an error.
    #[arg(long)]
    skip_unsupported: bool,
    /// The same as --skip-unsupported.
    #[arg(long)]
    skip_modules: bool,
    /// If a key has several types in a Pika 3, take the first of string, hash, list, sorted set, set and stream.
    /// Without this option, such a key is an error.
    #[arg(long)]
    first_type: bool,
    #[command(flatten)]
    pika: PikaOptions,
    #[arg(long, action = clap::ArgAction::Help, help = "Print this help")]
    help: Option<bool>,
}

#[derive(clap::Args)]
struct RedisOptions {
    /// A running Redis or Valkey, or any node of a cluster of them: HOST:PORT, or a URL with rediss:// for TLS. Its keys
    /// are copied with SCAN and DUMP, and its keyspace events are followed until the word `finish` on standard input.
    #[arg(long, value_name = "HOST:PORT", conflicts_with_all = ["file", "follow", "first_type"])]
    from: Option<String>,
    /// Its password. Other users can see arguments, so prefer the environment variable.
    #[arg(long, env = "SOURCE_PASSWORD", hide_env_values = true)]
    source_password: Option<String>,
    /// With --from: delete the server's keys. Without this option, a server that has keys is refused.
    #[arg(long, requires = "from", conflicts_with = "file")]
    replace: bool,
    /// With --from: notify-keyspace-events is KEA on every master, so the last comparison may leave out most keys.
    #[arg(long, requires = "from", conflicts_with = "file")]
    trust_events: bool,
}

impl RedisOptions {
    fn import(self, mut to: NodeOptions, skip_unsupported: bool) -> Result<ExitCode, String> {
        let RedisOptions { from, source_password, replace, trust_events } = self;
        let from = from.expect("it is required without a file");
        let source = to.server.access().elsewhere(&from, source_password)?;
        if from.starts_with("rediss://") {
            to.server.share_encryption();
        }
        let choices = Choices { replace, finish: false, skip_unsupported, trust_events };
        to.with(move |node| mirror::into_node(source, node, choices))
    }
}

/// Runs `haypile import` with these arguments.
pub fn main(args: impl Iterator<Item = OsString>) -> ExitCode {
    let Options { file, to, redis, skip_unsupported, skip_modules, first_type, pika, .. } =
        Options::parse_from(args);
    let skips = skip_unsupported || skip_modules;
    let Some(file) = file else { return redis.import(to, skips).unwrap_or_else(failed) };
    let reads_alone = to.is_running();
    let done = to.with(move |address| {
        let say = |counts| println!("{}: {counts}", file.display());
        if pika.follow.is_some() {
            return PikaSync::of_node(&pika, address, skips).run(
                || dump_at(&file),
                |databases, at_ms| {
                    import_pika(databases, address, first_type, reads_alone, Some(at_ms)).map(say)
                },
            );
        }
        match pika_at(&file)? {
            databases if databases.is_empty() => import(&file, address, skips).map(say),
            databases => import_pika(&databases, address, first_type, reads_alone, None).map(say),
        }
    });
    done.map_or_else(failed, |()| ExitCode::SUCCESS)
}

/// Loads the dump of a Pika into a cluster, and then replicates the Pika's writes. `pika` is its address for clients
/// and its password. `left` becomes true when its clients have stopped writing.
pub fn into_cluster(
    dump: &Path,
    first_type: bool,
    pika: (&str, Option<&str>),
    view: &View,
    left: &AtomicBool,
) -> Result<(), String> {
    sync_into_cluster(&PikaSync::of_cluster(pika, view, left, false), dump, first_type, view)
}

/// As `into_cluster`, with any options.
pub(super) fn sync_into_cluster(
    sync: &PikaSync<'_>,
    dump: &Path,
    first_type: bool,
    view: &View,
) -> Result<(), String> {
    sync.run(
        || dump_at(dump),
        |databases, at_ms| {
            loop {
                let Now { nodes, epoch, .. } = view.now()?;
                let to = nodes.iter().find(|node| node.connect().is_ok());
                let to = to.ok_or("no node of the cluster answers")?;
                let counts = import_pika(databases, to, first_type, true, Some(at_ms))?;
                println!("{}: {counts}", dump.display());
                // A failover can lose the last keys of the dump, and the binlog would not send them again.
                sleep(SAFE_AFTER);
                match await_primaries(to, databases) {
                    Ok(()) if view.now()?.epoch == epoch => return Ok(()),
                    Ok(()) => println!("the cluster has changed meanwhile: the dump comes again"),
                    Err(why) => println!("{to}: {why}: the dump comes again"),
                }
            }
        },
    )
}

/// A node answers DBSIZE only when each slot of the table has a primary.
fn await_primaries(at: &Server, databases: &[dump::Database]) -> Result<(), Failure> {
    let mut client = at.client(SAFE_AFTER)?;
    databases.iter().try_for_each(|database| {
        client.ask(&["SELECT", &database.number().to_string()])?;
        client.ask(&["DBSIZE"]).map(drop)
    })
}

fn dump_at(path: &Path) -> Result<Vec<dump::Database>, String> {
    match pika_at(path)? {
        databases if databases.is_empty() => Err(format!("{}: it is no dump of a Pika", path.display())),
        databases => Ok(databases),
    }
}

fn pika_at(from: &Path) -> Result<Vec<dump::Database>, String> {
    if from.is_dir() { dump::databases(from) } else { Ok(Vec::new()) }
}

/// `reads_alone`: only the import reads files in this process, so the bytes read measure its progress. `at_ms`: keys
/// that had not expired at that time are loaded too; the default is now.
fn import_pika(
    databases: &[dump::Database],
    to: &Server,
    first_type: bool,
    reads_alone: bool,
    at_ms: Option<u64>,
) -> Result<Counts, String> {
    let bytes = if reads_alone { databases.iter().map(dump::Database::bytes).sum() } else { 0 };
    progress::reading("import", bytes, || {
        let (mut loader, mut counts) = (Loader::new(to)?, Counts::default());
        for database in databases {
            database.load(first_type, &mut loader, &mut counts, at_ms)?;
        }
        loader.wait()?;
        Ok(counts)
    })
}

fn import(from: &Path, to: &Server, skips: bool) -> Result<Counts, String> {
    let files = if from.is_dir() { aof::files_of(from)? } else { vec![from.to_owned()] };
    let sizes = files.iter().map(|file| file.metadata().map(|of| of.len()).map_err(at_path(file)));
    let total_bytes = sizes.sum::<Result<u64, String>>()?;
    let mut source = FileReader::new(Progress::new("import", Some(total_bytes)));
    source.open(&files[0])?;
    let is_log = from.is_dir() || aof::is_aof(source.peek().map_err(at_path(&files[0]))?);
    let mut load_all = || {
        let (mut loader, mut counts) = (Loader::new(to)?, Counts::default());
        for (at, file) in files.iter().enumerate() {
            if at > 0 {
                source.open(file)?;
            }
            let is_last = at + 1 == files.len();
            let loaded = load_file(&mut source, file, &mut loader, &mut counts, skips, is_log, is_last);
            loaded.map_err(at_path(file))?;
        }
        Ok(counts)
    };
    if !is_log {
        return load_all();
    }
    aof::check(to)?;
    expiry::while_paused(to, load_all)
}

/// `is_log`: this file or a later one has commands.
fn load_file(
    source: &mut FileReader,
    file: &Path,
    loader: &mut Loader,
    counts: &mut Counts,
    skips: bool,
    is_log: bool,
    is_last: bool,
) -> Result<(), String> {
    let mut first = source.read()?;
    // Only an append-only file may be empty.
    let has_commands = if first.is_empty() { file.extension().is_some_and(|of| of == "aof") } else { is_log };
    if is_rdb(&first) {
        // Commands may follow the RDB preamble.
        first = rdb::load(first, source, loader, counts, skips, is_log)?;
        loader.wait()?;
    } else if !has_commands {
        return Err(aof::NEITHER.into());
    }
    aof::load(first, source, loader, counts, skips, is_log)?;
    loader.wait()?;
    match counts.cut_off {
        bytes if bytes > 0 && !is_last => Err(format!(
            "its last {bytes} bytes are not a complete command or transaction, but other files follow"
        )),
        _ => Ok(()),
    }
}
