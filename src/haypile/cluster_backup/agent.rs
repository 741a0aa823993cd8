//! The threads with which a node keeps its cluster's archive and makes the scheduled backups, whenever no other node does.

use super::archive::{self, Host};
use super::backup;
use super::cut::{Cutter, RETRY_AFTER};
use super::nodes::Login;
use super::repository::Repository;
use super::writing::Writing;
use crate::node_login;
use crate::parallel::retry;
use haypile_base::clock::now_ms;
use haypile_base::config::Config;
use haypile_base::error::Fault;
use haypile_base::limits::cluster_backup::STALL_MAX;
use haypile_base::slot::assignment::Peer;
use haypile_base::util::locked;
use haypile_cluster::backups::{Job, Kind, Lock, Status};
use haypile_cluster::registry::AnyRegistry;
use haypile_cluster::standby::store::Store;
use haypile_engine::scheduler::published::Published;
use haypile_frontend::request::node::NodeShared;
use haypile_io::runtime::executor::release_thread;
use haypile_replication::archive::fetch::shown;
use haypile_replication::archive::schedule::due_in;
use std::sync::{Arc, Mutex};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

const POLL_EVERY: Duration = Duration::from_secs(1);
/// After a failure a node leaves the job to the others, for twice as long each time. The nodes keep their logs for longer.
const BACKOFF_MIN: Duration = Duration::from_secs(4);
const BACKOFF_MAX: Duration = Duration::from_secs(240);
/// A scheduled backup that has failed for a table is followed by the next so soon.
const AFTER_FAILURE_MS: u64 = 3_600_000;

#[derive(Clone)]
pub struct Agent {
    pub id: String,
    pub registry: AnyRegistry,
    pub node: NodeShared,
    pub published: Arc<Published>,
}

impl Agent {
    /// The threads end with the process. What they leave unfinished has no manifest.
    pub fn start(self) -> Result<(), Fault> {
        for job in [Job::Schedule, Job::Archive] {
            let agent = self.clone();
            let started = thread::Builder::new().name("archive".into()).spawn(move || agent.run(job));
            started.map_err(|error| Fault::new("starting a thread for the cluster's backups", error))?;
        }
        Ok(())
    }

    fn config(&self) -> Arc<Config> {
        locked(&self.node.newest_config).clone()
    }

    /// The location, and for the schedule the milliseconds between two backups.
    fn wanted(&self, job: Job) -> (String, u64) {
        let config = self.config();
        match job {
            Job::Archive => (config.cluster_archive.clone(), 0),
            _ => (config.cluster_backup.clone(), u64::from(config.cluster_backup_seconds) * 1000),
        }
    }

    fn run(&self, job: Job) {
        if let Err(error) = release_thread() {
            tracing::warn!(%error, "the cluster's backups use only the CPUs that no core has");
        }
        let (mut before, mut not_before, mut backoff) = (self.wanted(job), Instant::now(), BACKOFF_MIN);
        loop {
            sleep(POLL_EVERY);
            let (location, every_ms) = self.wanted(job);
            if (&location, every_ms) != (&before.0, before.1) {
                if location.is_empty()
                    && let Err(why) = self.forget_failure(job, &before.0)
                {
                    tracing::warn!(why, "the cluster's status may show a failure that no longer matters");
                }
                (before, not_before, backoff) = ((location.clone(), every_ms), Instant::now(), BACKOFF_MIN);
                self.node.archive.lock().of_cluster.remove(job.word());
            }
            if location.is_empty() || self.published.epochs().0 == 0 || self.published.is_standby() {
                continue;
            }
            let (lock, status) = match self.take_turn(job, &location, every_ms, not_before) {
                Ok(Some(turn)) => turn,
                Ok(None) => continue,
                Err(why) => {
                    // The replication thread reports a registry that fails.
                    tracing::debug!(
                        why,
                        "it is unknown whether this node should write the cluster's backups"
                    );
                    continue;
                }
            };
            let (written, turn) =
                (status.manifest, Turn { agent: self.clone(), job, status: Arc::new(Mutex::new(status)) });
            let pause = turn.work(&lock, every_ms).unwrap_or_else(|why| {
                turn.report(Err(why));
                backoff =
                    if turn.status().manifest > written { BACKOFF_MIN } else { BACKOFF_MAX.min(2 * backoff) };
                backoff
            });
            not_before = Instant::now() + pause;
        }
    }

    fn forget_failure(&self, job: Job, location: &str) -> Result<(), String> {
        let status = Status::read(&self.registry, job)?;
        if status.location != location || status.error.is_none() {
            return Ok(());
        }
        Status { error: None, ..status }.write(&self.registry, job)
    }

    fn take_turn(
        &self,
        job: Job,
        location: &str,
        every_ms: u64,
        not_before: Instant,
    ) -> Result<Option<(Lock, Status)>, String> {
        let read = || {
            let status =
                Some(Status::read(&self.registry, job)?).filter(|status| status.location == location);
            let status = status.unwrap_or_else(|| Status { location: location.into(), ..Status::default() });
            self.show(job, &status);
            Ok::<Status, String>(status)
        };
        let is_due = |status: &Status| job == Job::Archive || is_backup_due(status, every_ms, now_ms());
        if !is_due(&read()?) || Instant::now() < not_before {
            return Ok(None);
        }
        let Some(lock) = Lock::take(&self.registry, kind_of(job))? else { return Ok(None) };
        Ok(Some(read()?).filter(is_due).map(|status| (lock, status)))
    }

    /// For metrics and the console.
    fn show(&self, job: Job, status: &Status) {
        self.published.damage.note_backup(status.moment_ms);
        self.node.archive.lock().of_cluster.insert(job.word(), (status.moment_ms, status.error.clone()));
    }

    /// How this node logs in at others, at whichever site.
    pub fn login(&self) -> Login {
        let agent = self.clone();
        Arc::new(move |host, port| node_login::at(&agent.config(), host, port))
    }

    pub fn store(&self) -> Store {
        let own =
            self.config().own_address().ok().flatten().map(|(host, port)| Peer { host, port }.to_string());
        Store::new(self.registry.clone(), own.unwrap_or_else(|| self.id.clone()))
    }

    pub fn cutter(&self, kind: Option<Kind>) -> Result<Cutter, String> {
        let own = self.config().own_address()?.map(|(host, port)| Peer { host, port }.to_string());
        let others = self.node.status.snapshot().nodes;
        Cutter::new(
            self.login(),
            kind,
            own.into_iter().chain(others.iter().map(ToString::to_string)).collect(),
        )
    }
}

fn is_backup_due(last: &Status, every_ms: u64, time_ms: u64) -> bool {
    time_ms.abs_diff(last.moment_ms) >= interval_ms(every_ms, last.error.is_some())
}

fn interval_ms(every_ms: u64, has_failed: bool) -> u64 {
    if has_failed { every_ms.min(AFTER_FAILURE_MS) } else { every_ms }
}

fn kind_of(job: Job) -> Kind {
    if job == Job::Archive { Kind::Archive } else { Kind::Backups }
}

/// A job, while this node has its lock.
#[derive(Clone)]
struct Turn {
    agent: Agent,
    job: Job,
    status: Arc<Mutex<Status>>,
}

impl Turn {
    fn status(&self) -> Status {
        locked(&self.status).clone()
    }

    /// Returns for how long this node need not look again.
    fn work(&self, lock: &Lock, every_ms: u64) -> Result<Duration, String> {
        let (Status { location, manifest, .. }, kind) = (self.status(), kind_of(self.job));
        let mut cutter = self.agent.cutter(Some(kind))?;
        let own = self.clone();
        // The store's runtime calls this, and the registry needs one of its own.
        let stuck = move |why| thread::scope(|scope| drop(scope.spawn(|| own.report(Err(why)))));
        let repository = Repository::open(&location, manifest == 0, stuck)?;
        if manifest == 0 {
            repository.claim(cutter.cluster(), kind)?;
        } else if repository.manifests()?.is_empty() {
            return Err(format!(
                "{location} lacks what the cluster has written there. All nodes must see the same directory. If it is gone, choose a new location"
            ));
        }
        let open = |cutter: &mut Cutter| {
            Writing::open(&repository, (lock, kind), cutter, |what| tracing::error!("{what}"))
        };
        if kind == Kind::Archive {
            let writing = open(&mut cutter)?;
            tracing::info!(location, "this node keeps the cluster's archive");
            return archive::keep(writing, cutter, self).map(|()| Duration::ZERO);
        }
        // The time comes first: once the location is open, no cut is named earlier than its last one.
        let time_ms = retry(STALL_MAX, RETRY_AFTER, || cutter.whole_cut(), |_| true)?.time_ms;
        let mut writing = open(&mut cutter)?;
        let last_ms = writing.manifest.last_moment();
        if last_ms > time_ms + every_ms {
            return Err(format!(
                "the last backup in {location} is dated {}, which is in the future. Set the clocks right, or choose a new location",
                shown(last_ms)
            ));
        }
        // A node with a wrong clock or with another location than the others would otherwise replace all backups in minutes.
        let every = Duration::from_millis(interval_ms(every_ms, writing.failure().is_some()));
        if let Some(early) = due_in(every, last_ms, time_ms) {
            tracing::info!(
                location,
                "no backup of the cluster is due yet: the last one is of {}",
                shown(last_ms)
            );
            self.report(Ok((writing.number, last_ms, writing.failure())));
            return Ok(early);
        }
        let moment_ms = backup::make(&mut writing, &mut cutter)?;
        tracing::info!(location, bytes = repository.stored_bytes(), "a backup of the cluster was made");
        self.report(Ok((writing.number, moment_ms, writing.failure())));
        backup::keep_newest(&mut writing, self.agent.config().cluster_backup_keep).map(|()| Duration::ZERO)
    }
}

impl Host for Turn {
    fn id(&self) -> &str {
        &self.agent.id
    }

    fn config(&self) -> Option<Arc<Config>> {
        let is_wanted = |config: &Arc<Config>| config.cluster_archive == self.status().location;
        Some(self.agent.config()).filter(is_wanted).filter(|_| !self.agent.published.is_standby())
    }

    fn report(&self, outcome: Result<(u64, u64, Option<String>), String>) {
        let before = self.status();
        let status = match outcome {
            Ok((manifest, moment_ms, error)) => Status { manifest, moment_ms, error, ..before.clone() },
            Err(why) => Status { error: Some(why), ..before.clone() },
        };
        if status == before {
            return;
        }
        match &status.error {
            same if *same == before.error => {}
            Some(why) => tracing::error!(job = self.job.word(), why, "the cluster is not backed up"),
            None => tracing::info!(job = self.job.word(), "the cluster is backed up again"),
        }
        self.agent.show(self.job, &status);
        if let Err(why) = status.write(&self.agent.registry, self.job) {
            tracing::warn!(why, "the other nodes do not know how far the cluster is backed up");
        }
        *locked(&self.status) = status;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_that_lacks_a_table_is_repeated_after_an_hour_at_the_latest() {
        let (minute, hour, day) = (60_000, 3_600_000, 86_400_000);
        let whole = Status { moment_ms: day, ..Status::default() };
        let partial = Status { error: Some("it lacks the table cache".into()), ..whole.clone() };
        for (last, every_ms, after_ms) in
            [(&whole, day, day), (&partial, day, hour), (&partial, minute, minute)]
        {
            assert!(!is_backup_due(last, every_ms, day + after_ms - 1), "{last:?}, every {every_ms}");
            assert!(is_backup_due(last, every_ms, day + after_ms), "{last:?}, every {every_ms}");
        }
    }
}
