//! Replicates a running Pika from the position of its dump: into a single node for `haypile import --follow`, and into
//! a cluster for `haypile cluster import --pika`. The walk "A Pika that is followed" in `migrate` explains how.

mod cluster;
mod node;
mod receiver;

pub(super) use cluster::SAFE_AFTER;

use super::source::SKIP_OPTION;
use super::source::link::Ended;
use super::source::pika::dump::Database;
use super::source::pika::link::PikaLink;
use super::source::pika::position::BinlogPositions;
use super::target::expiry::{EXPIRE_NOTHING_MS, RENEW_EVERY};
use crate::parallel::repeat_during;
use crate::tools::operator::{Problem, stop_on_signal};
use cluster::ClusterReceiver;
use dial::access::Server;
use haypile_base::clock::now_ms;
use haypile_cluster::view::View;
use node::NodeReceiver;
use receiver::{Receiver, Refused, moment_ms};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

const PAUSE: Duration = Duration::from_secs(1);
/// The import has caught up when writes arrive at most this late. The clocks of the two machines may differ a little.
const LATE_S: u64 = 2;
/// Expired keys stay stored for this long, because a write to them may arrive that late.
const KEEP_MS: u64 = 60_000;

/// A Pika cannot pause writes, so the import finishes only after it has had none for this long.
const QUIET: Duration = Duration::from_secs(3);

/// Options for replicating from the Pika that has made the dump.
#[derive(clap::Args)]
pub struct PikaOptions {
    /// After the dump, replicate the writes of the Pika that has made it, until a signal ends the import. The address
    /// is the one for its clients.
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "data_dir")]
    pub follow: Option<String>,
    /// Password of the Pika (`requirepass`).
    #[arg(long, env = "PIKA_PASSWORD", hide_env_values = true)]
    pika_password: Option<String>,
}

/// A replication from a Pika: its source, its target, and when it ends.
pub struct PikaSync<'t> {
    /// The Pika's address for clients.
    address: &'t str,
    password: Option<&'t str>,
    to: To<'t>,
    /// Becomes true when the operator says that the clients have stopped. If None, only a signal ends the replication.
    left: Option<&'t AtomicBool>,
    /// A write that the target refuses is left out. Otherwise it ends the replication.
    skips: bool,
}

enum To<'t> {
    Node(&'t Server),
    Cluster(&'t View),
}

impl<'t> PikaSync<'t> {
    pub fn of_node(pika: &'t PikaOptions, to: &'t Server, skips: bool) -> PikaSync<'t> {
        let address = pika.follow.as_deref().unwrap_or_default();
        PikaSync { address, password: pika.pika_password.as_deref(), to: To::Node(to), left: None, skips }
    }

    pub fn of_cluster(
        (address, password): (&'t str, Option<&'t str>),
        to: &'t View,
        left: &'t AtomicBool,
        skips: bool,
    ) -> PikaSync<'t> {
        PikaSync { address, password, to: To::Cluster(to), left: Some(left), skips }
    }

    fn receiver(&self) -> Result<Box<dyn Receiver + 't>, String> {
        Ok(match self.to {
            To::Node(to) => Box::new(NodeReceiver::connect(to)?),
            To::Cluster(view) => Box::new(ClusterReceiver::connect(view, self.address)?),
        })
    }

    fn connect_to_pika(&self, positions: &BinlogPositions) -> Result<PikaLink, Ended> {
        PikaLink::connect(self.address, self.password, positions)
    }

    /// Loads the dump with `import` unless the target has it already, and then replicates the Pika's writes. `import`
    /// gets the time of the dump in milliseconds since the epoch, and must load all keys that had not expired then.
    pub fn run(
        &self,
        dump: impl FnOnce() -> Result<Vec<Database>, String>,
        import: impl FnOnce(&[Database], u64) -> Result<(), String>,
    ) -> Result<(), String> {
        let mut receiver = self.receiver()?;
        match receiver.stopped_at()? {
            Some(refusal) if !self.skips && receiver.positions().is_some() => return Err(stopped(&refusal)),
            Some(_) => receiver.set_stopped_at(None)?,
            None => {}
        }
        let positions = receiver.positions().cloned();
        drop(receiver);
        let begun = match positions {
            Some(positions) => {
                println!("the dump is here already; going on at {positions}");
                None
            }
            None => Some(self.begin(&dump()?, import)?),
        };
        let stop = Arc::default();
        stop_on_signal(&stop)?;
        self.replicate(begun, &stop)
    }

    fn begin(
        &self,
        databases: &[Database],
        import: impl FnOnce(&[Database], u64) -> Result<(), String>,
    ) -> Result<(Box<dyn Receiver + 't>, PikaLink), String> {
        let of_pika = |ended: Ended| format!("{}: {ended}", self.address);
        let positions = BinlogPositions::of_dump(databases.iter().map(|of| (of.number(), of.dir())))?;
        let mut link = self.connect_to_pika(&positions).map_err(of_pika)?;
        let first_s = link.first_s().map_err(of_pika)?;
        let keep_all = || self.receiver()?.expire_until(EXPIRE_NOTHING_MS);
        keep_all()?;
        let import = || import(databases, first_s.map_or_else(now_ms, moment_ms));
        let keep_on = || {
            // If the target is unreachable, the import reports it.
            let _told = keep_all();
            Some(RENEW_EVERY)
        };
        link.keep_alive_during(|| repeat_during(RENEW_EVERY, keep_on, import))?;
        let mut receiver = self.receiver()?;
        receiver.begin(positions)?;
        Ok((receiver, link))
    }

    fn replicate(
        &self,
        mut begun: Option<(Box<dyn Receiver + 't>, PikaLink)>,
        stop: &AtomicBool,
    ) -> Result<(), String> {
        let mut reporter = Reporter { address: self.address, ..Reporter::default() };
        loop {
            let both = || {
                let mut receiver = self.receiver().map_err(Ended::Lost)?;
                // Expiry must stay paused while the Pika is unreachable, too.
                receiver.expire_until(EXPIRE_NOTHING_MS).map_err(Ended::Lost)?;
                let gone = || Ended::Failed("the key with the binlog positions was deleted here".into());
                let link = self.connect_to_pika(receiver.positions().ok_or_else(gone)?)?;
                Ok((receiver, link))
            };
            let ended = begun.take().map_or_else(both, Ok);
            match ended
                .and_then(|(mut to, mut link)| self.apply_writes(&mut link, &mut *to, stop, &mut reporter))
            {
                Ok(None) | Err(Ended::Stopped) => return Ok(()),
                Ok(Some(positions)) => {
                    println!("ended at {positions}; the same command goes on there");
                    return Ok(());
                }
                Err(Ended::Failed(why)) => return Err(format!("{}: {why}", self.address)),
                Err(Ended::Lost(_)) if stop.load(Ordering::Relaxed) => return Ok(()),
                Err(Ended::Lost(why)) => reporter.lost(why),
            }
            if self.left.is_some_and(|left| left.load(Ordering::Relaxed)) {
                reporter.waits_for_quiet();
            }
            sleep(PAUSE);
        }
    }

    /// Applies the Pika's writes until the import is to stop, and returns the positions reached. None: the target has
    /// everything, and the clients have left the Pika.
    fn apply_writes(
        &self,
        link: &mut PikaLink,
        to: &mut (dyn Receiver + 't),
        stop: &AtomicBool,
        reporter: &mut Reporter<'_>,
    ) -> Result<Option<BinlogPositions>, Ended> {
        let (mut until_ms, mut told, mut written) = (EXPIRE_NOTHING_MS, Instant::now(), Instant::now());
        while !stop.load(Ordering::Relaxed) {
            let items = link.receive()?;
            if !items.is_empty() {
                let mut refused = Vec::new();
                let applied = to.apply(&items, &mut refused);
                if let Some(first) = refused.first().filter(|_| !self.skips) {
                    return Err(Ended::Failed(self.stop_at(first)));
                }
                refused.iter().for_each(|one| reporter.refused(one));
                applied?;
                link.acknowledge(&items)?;
                written = Instant::now();
            }
            let age_s = items.last().map(|item| (now_ms() / 1000).saturating_sub(item.written_s.into()));
            let is_near = to.positions().is_some_and(|positions| !link.had_more(positions));
            if is_near && age_s.is_none_or(|age| age <= LATE_S) {
                reporter.caught_up(to.positions());
                until_ms = now_ms() - KEEP_MS;
            }
            if told.elapsed() >= RENEW_EVERY {
                to.expire_until(until_ms).map_err(Ended::Lost)?;
                told = Instant::now();
            }
            if reporter.is_caught_up && self.left.is_some_and(|left| left.load(Ordering::Relaxed)) {
                if written.elapsed() > QUIET && self.has_all(to.positions())? {
                    to.expire_until(u64::MAX).and_then(|()| to.forget()).map_err(Ended::Lost)?;
                    reporter.finished();
                    return Ok(None);
                }
                reporter.waits_for_quiet();
            }
        }
        if reporter.is_caught_up {
            to.expire_until(u64::MAX).map_err(Ended::Lost)?;
        }
        Ok(Some(to.positions().cloned().unwrap_or_default()))
    }

    /// Keeps the next run from going on behind a refused write. Returns the error.
    fn stop_at(&self, Refused { command, why }: &Refused) -> String {
        let refusal = format!("{command}: {why}");
        match self.receiver().and_then(|mut to| to.set_stopped_at(Some(&refusal))) {
            Ok(()) => stopped(&refusal),
            Err(why) => format!(
                "{}. That could not be stored, so the same command would go on: {why}",
                stopped(&refusal)
            ),
        }
    }

    /// Whether the Pika has no writes after these positions.
    fn has_all(&self, positions: Option<&BinlogPositions>) -> Result<bool, Ended> {
        let Some(positions) = positions else { return Ok(false) };
        Ok(!self.connect_to_pika(positions)?.had_more(positions))
    }
}

fn stopped(refusal: &str) -> String {
    format!(
        "a write of the Pika was refused, so the data here differs: {refusal}. Remove the keys here and begin anew \
         with another dump, or go on without such writes with {SKIP_OPTION}"
    )
}

/// Prints the progress and problems of the replication, each once.
#[derive(Default)]
struct Reporter<'a> {
    address: &'a str,
    /// The names of refused commands, and the number of refused writes.
    refused: BTreeSet<String>,
    refusals: u64,
    problem: Problem,
    is_caught_up: bool,
    waits: bool,
}

impl Reporter<'_> {
    fn lost(&mut self, why: String) {
        self.is_caught_up = false;
        self.problem.report(self.address, &why);
    }

    fn refused(&mut self, Refused { command, why }: &Refused) {
        self.refusals += 1;
        let name = command.split(' ').next().unwrap_or_default().to_owned();
        if self.refused.insert(name) {
            eprintln!(
                "haypile: a write of the Pika was refused, and the data here differs from now on: {command}: {why}"
            );
        }
    }

    fn caught_up(&mut self, positions: Option<&BinlogPositions>) {
        if !std::mem::replace(&mut self.is_caught_up, true) {
            self.problem = Problem::default();
            println!("caught up, at {}", positions.unwrap_or(&BinlogPositions::default()));
        }
    }

    fn finished(&self) {
        match self.refusals {
            0 => println!("Everything is in the cluster. Send the clients there now."),
            some => println!(
                "Everything is in the cluster, but for {some} writes that were refused, as said above. Send the clients \
                 there now."
            ),
        }
    }

    fn waits_for_quiet(&mut self) {
        if !std::mem::replace(&mut self.waits, true) {
            let seconds = QUIET.as_secs();
            println!(
                "waiting until nobody has written to {} for {seconds} seconds: it must run until then",
                self.address
            );
        }
    }
}
