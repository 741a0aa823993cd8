//! `haypile cluster import`: moves a running service into a cluster, while its clients keep using the old servers. The walk
//! "A service that moves into a cluster" in `migrate` explains how. With `--pika`, it runs `pika_sync` instead, and for a
//! Redis Cluster, or a Redis that forbids PSYNC, `mirror`.
//!
//! It is a client of both sides, and never writes to the old one. It must not know how a node runs commands, nor how a
//! cluster chooses its primaries.
//!
//! | file | contents |
//! |---|---|
//! | `begin` | checks the sources, and empties the cluster |
//! | `trial` | reads a source's snapshot without storing it, before other keys are dropped |
//! | `worker` | the thread that copies the keys and the writes of one source |
//! | `stale_keys` | removes keys that only the cluster has |
//! | `functions` | copies the function libraries |
//! | `cutover` | the switch from the old servers to the cluster |
//! | `report` | prints progress and problems |
//! | `shared` | the state that the threads share |

mod begin;
mod cutover;
mod functions;
mod report;
mod shared;
mod stale_keys;
mod trial;
mod worker;

use super::cutover::{Pause, has_finished};
use super::import::sync_into_cluster;
use super::marker::{IMPORT, Marker};
use super::mirror::{self, Choices};
use super::pika_sync::PikaSync;
use super::source::link::Ended;
use super::source::redis::client::RedisSource;
use super::target::by_key::{DbKey, KeyRouter};
use crate::tools::operator::{stop_on_signal, typed};
use begin::Begun;
use dial::access::Server;
use haypile_cluster::cli::ClusterArgs;
use haypile_cluster::view::View;
use report::Reporter;
use shared::{Phase, Shared};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};
use worker::Worker;

const POLL_EVERY: Duration = Duration::from_millis(20);
const PAUSE: Duration = Duration::from_secs(1);
/// How often the import checks whether another one has replaced its marker.
const MARKER_CHECK_EVERY: Duration = Duration::from_secs(2);

#[derive(clap::Args)]
pub struct Options {
    /// A Redis or Valkey whose keys are all to be imported: HOST:PORT, or a URL with rediss:// for TLS. Repeat it for
    /// each server. Of a Redis Cluster, name any one node.
    #[arg(long, value_name = "HOST:PORT", required_unless_present_any = ["codis", "pika"])]
    from: Vec<String>,
    /// The dashboard of a Codis. The keys of all its groups are imported.
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "from")]
    codis: Option<String>,
    /// Import a Pika instead: first its dump, and then its writes since. The cluster may have other keys. Run one
    /// import for each Pika; they may run at the same time.
    #[arg(long, value_name = "HOST:PORT", conflicts_with_all = ["from", "codis", "replace", "finish"], requires = "dump")]
    pika: Option<String>,
    /// The directory that BGSAVE has made at the Pika.
    #[arg(long, value_name = "DIR", requires = "pika")]
    dump: Option<PathBuf>,
    /// If a key has several types in a Pika 3, take the first of string, hash, list, sorted set, set and stream.
    /// Without this option, such a key is an error.
    #[arg(long, requires = "pika")]
    first_type: bool,
    /// Password of the source servers. Other users can see arguments, so prefer the environment variable.
    #[arg(long, env = "SOURCE_PASSWORD", hide_env_values = true)]
    source_password: Option<String>,
    /// Skip and list what haypile does not support: arrays, values and data of modules, and the writes of a Pika that
    /// are refused. Without this option, they are an error.
    #[arg(long)]
    skip_unsupported: bool,
    /// Delete the cluster's keys first. Without this option, a cluster that has keys is refused.
    #[arg(long)]
    replace: bool,
    /// Finish as soon as the cluster has caught up, instead of waiting for the word `finish` on standard input.
    #[arg(long)]
    finish: bool,
    /// Use SCAN, DUMP and keyspace events even if the source allows PSYNC, so that it does not have to fork.
    #[arg(long, conflicts_with_all = ["codis", "pika"])]
    without_psync: bool,
    /// Without PSYNC: notify-keyspace-events is KEA on every master, so the last comparison may leave out most keys.
    #[arg(long, conflicts_with_all = ["codis", "pika"])]
    trust_events: bool,
    #[command(flatten)]
    of: ClusterArgs,
}

struct Import<'s> {
    options: &'s Options,
    shared: &'s Shared,
    view: View,
    /// Clients for the main thread. Each worker has connections of its own.
    sources: Vec<RedisSource>,
    router: KeyRouter,
    marker: Marker,
    marker_checked: Instant,
    /// Whether the operator has typed `finish`.
    typed: Arc<AtomicBool>,
    reporter: Reporter,
    pause: Pause,
}

/// Runs `haypile cluster import`.
pub fn run(options: &Options) -> Result<ExitCode, String> {
    if let (Some(pika), Some(dump)) = (&options.pika, &options.dump) {
        let (pika, view) = ((&**pika, options.source_password.as_deref()), View::open(&options.of)?);
        println!("When it has caught up, stop the clients that write to the Pika, and type finish");
        let left = typed();
        let sync = PikaSync::of_cluster(pika, &view, &left, options.skip_unsupported);
        sync_into_cluster(&sync, dump, options.first_type, &view)?;
        return Ok(ExitCode::SUCCESS);
    }
    for address in &options.from {
        let server = options.of.access.elsewhere(address, options.source_password.clone())?;
        let info = RedisSource::new(server.clone()).info().map_err(|why| format!("{server}: {why}"))?;
        // `begin` refuses the others with a better message.
        let is_redis = ["haypile_version", "pika_version"].iter().all(|name| info.field(name).is_empty());
        let by_events = is_redis && (options.without_psync || mirror::forbids_psync(&server)?);
        if options.from.len() == 1 && (by_events || info.is_redis_cluster()) {
            let Options { replace, finish, skip_unsupported, trust_events, .. } = *options;
            let choices = Choices { replace, finish, skip_unsupported, trust_events };
            return mirror::into_cluster(server, by_events, &options.of, choices);
        } else if by_events {
            return Err(format!("{server} is followed without PSYNC, and then it must be the only source"));
        }
    }
    let Begun { view, nodes, sources, marker, keys } = begin::begin(options)?;
    let shared = Shared::new(sources.len(), marker.claimed.clone());
    stop_on_signal(&shared.stops)?;
    let nodes: Arc<[Server]> = nodes.into();
    thread::scope(|scope| {
        let _ends = shared.stop_on_panic();
        for (at, source) in sources.iter().enumerate() {
            let worker = Worker::new(
                &shared,
                at,
                source.duplicate(),
                KeyRouter::new(&nodes),
                options.skip_unsupported,
            );
            scope.spawn(move || worker.run());
        }
        let names = sources.iter().map(|source| source.server.to_string());
        let mut import = Import {
            options,
            shared: &shared,
            view,
            reporter: Reporter::new(names.zip(keys).collect()),
            sources,
            router: KeyRouter::new(&nodes),
            marker,
            marker_checked: Instant::now(),
            typed: typed(),
            pause: Pause::default(),
        };
        let done = import.run();
        shared.stops.store(true, Ordering::Relaxed);
        done
    })
}

impl Import<'_> {
    fn run(&mut self) -> Result<ExitCode, String> {
        let mut is_said = false;
        loop {
            match self.step(&mut is_said) {
                Ok(false) => sleep(POLL_EVERY),
                Ok(true) => return Ok(ExitCode::SUCCESS),
                Err(Ended::Stopped) => {
                    println!(
                        "ended. Nothing has changed at the old servers; the same command begins again with a new copy"
                    );
                    return Ok(ExitCode::FAILURE);
                }
                Err(ended) => return Err(ended.into()),
            }
        }
    }

    /// Returns true when the clients can switch to the cluster.
    fn step(&mut self, is_said: &mut bool) -> Result<bool, Ended> {
        self.watch()?;
        self.search();
        let is_wanted = self.options.finish || self.typed.load(Ordering::Relaxed);
        if !self.shared.all().all(|state| state.is_caught_up()) {
            return Ok(false);
        }
        if !std::mem::replace(is_said, true) {
            println!("everything is in the cluster, and new writes follow");
            if !is_wanted {
                println!("Type finish to move the service there");
            }
        }
        if !is_wanted {
            return Ok(false);
        }
        self.typed.store(false, Ordering::Relaxed);
        has_finished(self.finish(), self.options.finish)
    }

    /// Fails if the import cannot go on, and reports its progress.
    fn watch(&mut self) -> Result<(), Ended> {
        if self.shared.stops() {
            return Err(Ended::Stopped);
        }
        for at in 0..self.sources.len() {
            let (failed, taken) = {
                let mut state = self.shared.of(at);
                (state.failed.take(), state.taken.take())
            };
            if let Some(why) = failed {
                return Err(Ended::Failed(format!("{}: {why}", self.sources[at].server)));
            }
            if let Some(name) = taken {
                self.check_taken(at, &name)?;
            }
        }
        self.reporter.report(self.shared);
        if self.marker_checked.elapsed() > MARKER_CHECK_EVERY {
            self.marker_checked = Instant::now();
            // If the cluster is unreachable, another import cannot have begun there either.
            if let Ok(there) = self.router.ask(0, &[b"GET", IMPORT.as_bytes()])
                && there.text() != self.marker.text()
            {
                return Err(cutover::overtaken());
            }
        }
        Ok(())
    }

    /// Fails if another source has this key too. Otherwise the key was left by an earlier attempt, and has been
    /// replaced.
    fn check_taken(&mut self, at: usize, name: &DbKey) -> Result<(), Ended> {
        let address = self.sources[at].server.to_string();
        let others = self.sources.iter_mut().enumerate().filter(|(other, _)| *other != at);
        for (_, source) in others {
            let has = source.has(name.db, &[&name.key]);
            if has.is_ok_and(|(has, _)| has[0]) {
                return Err(Ended::Failed(format!("{address} and {} both have a key {name}", source.server)));
            }
        }
        Ok(())
    }

    /// Removes stale keys after a source has sent a second snapshot.
    fn search(&mut self) {
        let copies: Vec<u64> = self.shared.all().map(|state| state.copies).collect();
        let is_due = self.shared.all().any(|state| !state.is_clean());
        if !is_due || self.shared.all().any(|state| state.phase != Phase::Streaming) {
            return;
        }
        match self.search_all(None) {
            Ok(_) => {
                for (mut state, copies) in self.shared.all().zip(copies) {
                    state.searched = copies;
                }
            }
            Err(why) => {
                self.reporter.report_problem(&why);
                sleep(PAUSE);
            }
        }
    }
}
