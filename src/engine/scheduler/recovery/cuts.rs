//! Decides where the logs of a node are cut, from what each says about multi-shard transactions. Pure.

use super::LogTransactions;
use haypile_base::slot::ShardId;
use haypile_storage::binlog::Lsn;
use haypile_storage::disks::Disks;
use std::borrow::Borrow;

/// Decides where each log must end, so that together they describe a state that the node was in. Returns the first LSN
/// that is cut off, by shard.
///
/// A log ends before a participant record whose commit record is lost, and before a commit record that was made when a
/// participant's log was longer than it is now. A cut may remove what other logs depend on, so this repeats until
/// nothing changes. Nothing that is cut was stable. For that reason only the last frame of a large record is cut: other
/// records stand between its frames.
pub fn cut_what_depends_on_lost<L: Borrow<LogTransactions>>(logs: &[L]) -> Vec<Lsn> {
    cut_unless(logs, |_, _| false)
}

/// Like `cut_what_depends_on_lost`, for a node that may have gone on after a disk had failed. Its other shards have not
/// waited for the failed ones, so what they have logged is stable without them.
pub fn cut_on_disks<L: Borrow<LogTransactions>>(logs: &[L], disks: &Disks) -> Vec<Lsn> {
    let (last, failed) = (disks.last_failure(), disks.failed_before_start());
    cut_unless(logs, |(shard, lsn), on| {
        last.covers(shard, lsn.0) || failed.contains(&on) && !disks.are_together(shard, on)
    })
}

/// Internal: the logs whose lost end was no torn tail, each with what to say. Files get only stable records, so this is
/// proved if one of the `ends` would cut a record that its shard has `persisted`.
#[doc(hidden)]
pub fn lost_ends<L: Borrow<LogTransactions>>(
    logs: &[L],
    ends: &[Lsn],
    persisted: &[Lsn],
) -> Vec<(ShardId, String)> {
    if ends.iter().zip(persisted).all(|(end, persisted)| end > persisted) {
        return Vec::new();
    }
    let lost = |(shard, log): (ShardId, &L)| {
        let (end, needed) =
            (log.borrow().end, logs.iter().map(|other| other.borrow().depends_on(shard)).max()?);
        let why = || {
            format!("it ends before LSN {}, but other shards build on its records up to {}", end.0, needed.0)
        };
        (needed >= end).then(|| (shard, why()))
    };
    (0..).map(ShardId).zip(logs).filter_map(lost).collect()
}

/// `stays`: whether a record stays, whatever the log of another shard has lost.
fn cut_unless<L: Borrow<LogTransactions>>(
    logs: &[L],
    stays: impl Fn((ShardId, Lsn), ShardId) -> bool,
) -> Vec<Lsn> {
    let mut ends: Vec<Lsn> = logs.iter().map(|log| log.borrow().end).collect();
    // By log: an LSN in it, and where another log must end if that LSN is lost. The highest LSNs come last.
    let mut dependents: Vec<Vec<(Lsn, usize, Lsn)>> = vec![Vec::new(); logs.len()];
    for (at, log) in logs.iter().map(L::borrow).enumerate() {
        for part in &log.participant_records {
            dependents[usize::from(part.coordinator.0)].push((part.commit_lsn, at, part.lsn));
        }
        for commit in &log.commit_records {
            for of in &commit.participants {
                dependents[usize::from(of.shard.0)].push((of.after, at, commit.lsn));
            }
        }
    }
    for (on, dependents) in (0..).map(ShardId).zip(&mut dependents) {
        dependents.retain(|(_, at, lsn)| !stays((ShardId(*at as u16), *lsn), on));
        dependents.sort_unstable();
    }
    loop {
        let mut changed = false;
        for (on, dependents) in dependents.iter_mut().enumerate() {
            while let Some((_, at, end)) = dependents.pop_if(|(lsn, ..)| *lsn >= ends[on]) {
                changed |= end < ends[at];
                ends[at] = ends[at].min(end);
            }
        }
        if !changed {
            return ends;
        }
    }
}
