//! `haypile cluster switchover`.

use super::commands::{HANDING_OVER, NO_STANDBY, Target, find_source};
use super::promote::Promotion;
use super::site::{Gateway, Site};
use crate::cluster_backup::cut::RETRY_AFTER;
use haypile_base::clock::now_ms;
use haypile_base::limits::cluster_backup::STALL_MAX;
use haypile_base::slot::set;
use haypile_cluster::cli::ClusterArgs;
use haypile_cluster::standby::store::Known;
use haypile_cluster::standby::{Data, Progress, Stage, Standby};
use haypile_control::cluster_backup::messages::SourceRequest;
use std::collections::BTreeSet;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

const POLL_EVERY: Duration = Duration::from_millis(20);
/// A switchover does not begin with a standby that is further behind, since writes would wait until it has caught up.
const LAG_MAX_MS: u64 = 10_000;
/// After so long without the source's last write, a switchover lets the source take writes again.
const HAND_OVER_WAIT: Duration = Duration::from_secs(15);

#[derive(clap::Args)]
pub struct Options {
    /// Gives up a switchover that was interrupted, so that the source takes writes again.
    #[arg(long)]
    cancel: bool,
    #[command(flatten)]
    of: ClusterArgs,
}

struct Switchover<'s> {
    target: &'s Target,
    standby: &'s Standby,
    gateway: Gateway,
    /// Of the source's nodes.
    addresses: Vec<String>,
}

pub fn run(options: &Options) -> Result<ExitCode, String> {
    let target = Target::open(&options.of)?;
    let (standby, progress) = target.standby()?;
    if standby.data == Data::HandedOver {
        return Err(HANDING_OVER.into());
    }
    if standby.tables.is_some() {
        return Err("a switchover needs a standby that follows all tables".into());
    }
    let source = find_source(&target.login, standby)
        .ok_or("the source does not answer: see `haypile cluster promote`")?;
    let handed_over_at = source.map.standby().map(|its| its.since_ms);
    let mut switchover = Switchover {
        target: &target,
        standby,
        gateway: Gateway::new(target.login.clone(), standby.source.clone()),
        addresses: standby.addresses.iter().chain(source.nodes.values()).cloned().collect(),
    };
    if options.cancel {
        // The request of the command that was interrupted may still be on its way.
        switchover.give_up(now_ms().max(handed_over_at.unwrap_or(0)))?;
        println!("the source takes writes, and this cluster follows it");
        return Ok(ExitCode::SUCCESS);
    }
    // The source may have the only good copy, and would lose it by following.
    let damaged = Site::new(target.login.clone(), target.known.addresses.clone()).damaged();
    if !damaged.is_empty() && handed_over_at.is_none() {
        let slots = set::shown_all(&damaged);
        return Err(format!(
            "nothing is changed, because slots {slots} of the standby are damaged. Try again when it has copied them"
        ));
    }
    let since_ms = match (progress.stage, handed_over_at) {
        (Stage::Promoting(_), Some(since_ms)) if progress.last_before == Some(since_ms) => since_ms,
        (Stage::Promoting(_), _) => {
            return Err(
                "a promotion has begun, without the source's last writes: `promote --force` ends it".into()
            );
        }
        (_, None) if !is_near(standby, progress) => {
            return Err(format!(
                "nothing is changed, because the standby is not within {} s of its source. Try again later: {}",
                LAG_MAX_MS / 1000,
                target.known.state
            ));
        }
        _ => {
            let since_ms = now_ms().max(handed_over_at.unwrap_or(0).max(progress.given_up) + 1);
            switchover.hand_over(since_ms).map_err(|why| switchover.fail(&why, since_ms))?;
            since_ms
        }
    };
    let (store, login) = (&target.store, &target.login);
    let promotion = Promotion { store, login, standby, accepts_torn: false, after: Some(since_ms) };
    target.promote(&promotion, |why| switchover.fail(why, since_ms))?;
    Ok(switchover.await_old_source())
}

fn is_near(standby: &Standby, progress: &Progress) -> bool {
    let behind_ms = now_ms().saturating_sub(progress.whole_ms);
    progress.stage == Stage::Following && progress.is_whole(standby) && behind_ms <= LAG_MAX_MS
}

impl Switchover<'_> {
    /// Makes the source refuse writes, and waits until the standby has its last one.
    fn hand_over(&mut self, since_ms: u64) -> Result<(), String> {
        let Target { store, known, .. } = self.target;
        let request = SourceRequest::HandOver {
            standby: known.id.clone(),
            addresses: BTreeSet::from_iter(known.addresses.values().cloned()).into_iter().collect(),
            bytes_per_second: self.standby.bytes_per_second,
            since_ms,
        };
        self.gateway.ask::<()>(&self.addresses, request).map_err(|why| format!("the source: {why}"))?;
        self.target.resume(self.standby)?;
        let began = Instant::now();
        loop {
            let state = match store.known() {
                Ok(Known { map, progress: Some(progress), state, .. }) => {
                    if progress.last_before == Some(since_ms)
                        && map.standby().is_some_and(|of| progress.is_whole(of))
                    {
                        return Ok(());
                    }
                    state
                }
                Ok(_) => return Err(NO_STANDBY.into()),
                Err(why) => why,
            };
            if began.elapsed() > HAND_OVER_WAIT {
                return Err(format!("the source's last writes have not arrived: {state}"));
            }
            sleep(POLL_EVERY);
        }
    }

    /// Gives up, and returns the command's error.
    fn fail(&mut self, why: &str, since_ms: u64) -> String {
        match self.give_up(since_ms) {
            Ok(()) => format!("{why}\nNothing is changed: the source takes writes"),
            Err(also) => format!("{why}\nThe source may refuse writes until this command succeeds: {also}"),
        }
    }

    /// Makes sure that no switchover up to this one promotes the standby, and then lets the source take writes.
    fn give_up(&mut self, since_ms: u64) -> Result<(), String> {
        self.target.store.change_progress(self.standby, &[], |progress| match progress.stage {
            Stage::Promoting(_) => Err("the promotion has begun, so the switchover can only go on".into()),
            _ => Ok(Progress { given_up: progress.given_up.max(since_ms), ..progress.resumed() }),
        })?;
        let request = SourceRequest::TakeBack { standby: self.target.known.id.clone(), since_ms };
        for why in self.gateway.ask::<Vec<String>>(&self.addresses, request)? {
            eprintln!("haypile: a node of the source may refuse writes for a while: {why}");
        }
        Ok(())
    }

    fn await_old_source(&self) -> ExitCode {
        let (old, began) = (self.standby.addresses.join(","), Instant::now());
        println!("this cluster takes writes, and has all that {old} took");
        let report = || self.target.store.report_of(&self.standby.source);
        while !report().is_ok_and(|report| report.is_some_and(|of| of.is_whole)) {
            if began.elapsed() > STALL_MAX {
                println!("{old} does not follow it yet: `haypile cluster status` there says why");
                return ExitCode::FAILURE;
            }
            sleep(RETRY_AFTER);
        }
        println!("{old} is its standby now");
        ExitCode::SUCCESS
    }
}
