//! `haypile cluster backup`: adds one moment to a location, or lists those that it has.

use super::cut::{Cutter, RETRY_AFTER};
use super::manifest::named;
use super::nodes::{Failure, login_like};
use super::repository::{Repository, print_stuck};
use super::writing::Writing;
use crate::parallel::{repeat_during, retry};
use dial::access::{Access, Server};
use dial::refusal::Refusal;
use haypile_base::limits::cluster_backup::{IDLE_MAX, STALL_MAX};
use haypile_base::util::progress::{Progress, size};
use haypile_cluster::backups::{Job, Kind, Lock, Status};
use haypile_cluster::cli::{ClusterArgs, EtcdLogin};
use haypile_cluster::registry::AnyRegistry;
use haypile_replication::archive::fetch::shown;
use std::process::ExitCode;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

const POLL_EVERY: Duration = Duration::from_millis(20);

#[derive(clap::Args)]
pub struct Options {
    /// A directory on this machine, or s3://BUCKET/PREFIX. Use the same for each backup, so that only changes are stored.
    target: String,
    /// The cluster, as its nodes name it.
    #[arg(env = "HAYPILE_CLUSTER", required_unless_present = "list")]
    cluster: Option<String>,
    /// Afterwards removes all but so many of the newest backups there.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// Stores all data again, so that this backup shares nothing with earlier ones.
    #[arg(long)]
    full: bool,
    /// Makes no backup, but shows those that are there, or how far an archive reaches.
    #[arg(long, conflicts_with_all = ["keep", "full"])]
    list: bool,
    #[command(flatten)]
    access: Access,
    #[command(flatten)]
    etcd: EtcdLogin,
}

pub fn run(Options { target, cluster, keep, full, list, access, etcd }: Options) -> Result<ExitCode, String> {
    let Some(cluster) = cluster.filter(|_| !list) else { return show(&Repository::existing(&target)?) };
    let of = ClusterArgs::new(cluster, access, etcd);
    let (registry, servers) = (of.open()?, of.servers()?);
    let mut cutter = await_start(&servers)?;
    let (repository, lock) = (Repository::open(&target, true, print_stuck)?, await_lock(&registry)?);
    repository.claim(cutter.cluster(), Kind::Backups)?;
    let mut writing = Writing::open(&repository, (&lock, Kind::Backups), &mut cutter, print_stuck)?;
    if full {
        writing.manifest.tables.clear();
        writing.settings = None;
    }
    let made = thread::scope(|scope| {
        let (made, progress) =
            (scope.spawn(|| make(&mut writing, &mut cutter)), Progress::new("stored", None));
        while !made.is_finished() {
            progress.at(repository.stored_bytes());
            sleep(POLL_EVERY);
        }
        made.join().expect("a backup does not panic")
    });
    let moment_ms = made.map_err(|why| format!("no backup was made: {why}"))?;
    println!(
        "backup of {} in {repository}: {} added",
        shown(moment_ms),
        size(repository.stored_bytes() as f64)
    );
    if let Some(settings) = writing.settings.as_ref().filter(|_| !writing.manifest.skipped.is_empty()) {
        println!(
            "as cluster_backup_skip_tables says, it has no keys of {}",
            named(settings, &writing.manifest.skipped)
        );
    }
    let status = Status { location: target, manifest: writing.number, moment_ms, error: writing.failure() };
    if let Err(why) = status.write(&registry, Job::Command) {
        eprintln!("haypile: `cluster status` will not show this backup: {why}");
    }
    keep_newest(&mut writing, keep.unwrap_or(0))?;
    status.error.map_or(Ok(ExitCode::SUCCESS), |why| Err(format!("the backup is not complete: {why}")))
}

/// Other refusals, such as that of a password, do not pass by themselves.
fn await_start(servers: &[Server]) -> Result<Cutter, String> {
    let seeds: Vec<_> = servers.iter().map(ToString::to_string).collect();
    let new = || Cutter::new(login_like(servers[0].clone()), Some(Kind::Backups), seeds.clone());
    retry(STALL_MAX, RETRY_AFTER, new, |why: &String| Refusal::Starting.is_in(why))
}

/// The lock of a backup that was killed ends by itself.
fn await_lock(registry: &AnyRegistry) -> Result<Lock, String> {
    let take = || {
        Lock::take(registry, Kind::Backups)?
            .ok_or_else(|| "another backup of this cluster is under way".into())
    };
    retry(STALL_MAX, RETRY_AFTER, take, |_| true)
}

/// Returns the moment of the backup.
pub(super) fn make(writing: &mut Writing<'_>, cutter: &mut Cutter) -> Result<u64, String> {
    // A bucket checks its objects itself, and charges for reading them.
    writing.forget_lost(!writing.repository.is_bucket())?;
    writing.manifest.outdated().into_iter().for_each(|name| writing.manifest.slot_mut(name).end = None);
    let mut failing_since = None;
    loop {
        let step = cutter.whole_cut().map_err(Failure::Node).and_then(|cut| {
            let moment_ms = writing.advance(std::slice::from_ref(&cut))?;
            if moment_ms.is_none() {
                keeping_logs(cutter, || writing.read_bases(&cut, writing.lacking(&cut)))?;
            }
            Ok(moment_ms)
        });
        match step {
            Ok(Some(moment_ms)) => return Ok(moment_ms),
            Ok(None) => failing_since = None,
            Err(Failure::Node(_)) if failing_since.get_or_insert_with(Instant::now).elapsed() < STALL_MAX => {
                sleep(RETRY_AFTER)
            }
            Err(Failure::Node(why) | Failure::Other(why)) => return Err(why),
        }
    }
}

/// A single slot may take longer to read than the nodes keep their logs without being asked again.
fn keeping_logs(cutter: &mut Cutter, work: impl FnOnce() -> Result<(), Failure>) -> Result<(), Failure> {
    let renew = || {
        cutter.connect();
        Some(IDLE_MAX / 10)
    };
    repeat_during(IDLE_MAX / 10, renew, work)
}

/// 0 keeps all. Backups that have failed for a table do not count, since only others have that.
pub(super) fn keep_newest(writing: &mut Writing<'_>, count: u32) -> Result<(), String> {
    if count == 0 || writing.failure().is_some() {
        return Ok(());
    }
    let mut remove = || {
        let (mut first, mut whole) = (writing.number, 0);
        for number in writing.repository.manifests()?.into_iter().rev().filter(|of| *of <= writing.number) {
            if whole == count {
                break;
            }
            let manifest = writing.repository.manifest(number)?;
            (first, whole) =
                (number, whole + u32::from(manifest.failed_at(manifest.last_moment()).is_empty()));
        }
        writing.expire(first)
    };
    remove().map_err(|why| format!("the backup is complete, but old ones are not removed: {why}"))
}

fn show(repository: &Repository) -> Result<ExitCode, String> {
    let numbers = repository.manifests()?;
    let (first, last) = numbers
        .first()
        .zip(numbers.last())
        .ok_or_else(|| format!("{repository} has nothing complete yet"))?;
    if repository.origin()?.1 == Kind::Archive {
        let from = repository.manifest(*first)?.all_moments().first().copied().unwrap_or(0);
        let last = repository.manifest(*last)?;
        println!("an archive from {} to {}", shown(from), shown(last.last_moment()));
        let settings = repository.settings(&last)?;
        for table in last.lacking_at(last.last_moment()).into_keys() {
            let reach = last.last_with.get(&table).map(|ms| format!("only to {}", shown(*ms)));
            println!("{} {}", named(&settings, &[table].into()), reach.as_deref().unwrap_or("is not in it"));
        }
        return Ok(ExitCode::SUCCESS);
    }
    println!("{:<24}  {:>10}  tables", "moment", "size");
    for number in numbers {
        let manifest = repository.manifest(number)?;
        let (settings, lacking) =
            (repository.settings(&manifest)?, manifest.lacking_at(manifest.last_moment()));
        let has = settings.tables.iter().filter(|table| !lacking.contains_key(&table.number));
        let mut names: Vec<_> = has.map(|table| table.shown().to_owned()).collect();
        if !lacking.is_empty() {
            names.push(format!("(without {})", named(&settings, &lacking.into_keys().collect())));
        }
        let bytes: u64 = manifest.extents().map(|extent| extent.bytes).sum();
        println!("{}  {:>10}  {}", shown(manifest.last_moment()), size(bytes as f64), names.join(" "));
    }
    Ok(ExitCode::SUCCESS)
}
