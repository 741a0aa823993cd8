//! `haypile salvage DIR`: replaces the damaged logs of a stopped node by what can be kept of them.

use crate::server::damaged_logs::{ShardLog, finish_replacing, lost_ends};
use crate::server::datadir::DataDir;
use crate::tools::check::log::all_from;
use haypile_base::slot::set;
use haypile_base::util::atomic_file;
use haypile_cluster::cli::is_confirmed;
use haypile_control::primary::{lost_slots, replica_list};
use haypile_engine::scheduler::recovery::salvage::{Keep, Outcome};
use haypile_storage::binlog::segment::list_segments;
use haypile_storage::binlog::{self, LogError, Lsn, RealDisk};
use haypile_storage::store::needed_lsn;
use std::error::Error;
use std::path::Path;
use std::process::ExitCode;

const WARNING: &str = "These keys, and any key of these slots, may get back an earlier value, vanish or reappear. A replica \
                       that runs at the next start gives back what it has, and an archive may have it too.";

const TORN: &str = "the data files may have a part of the lost writes, so collections in these slots could be left with \
                    wrong elements and counts. Restore a backup, or pass --accept-torn and then write them anew";

/// Whether the files need no record that they lack. If that cannot be read, they may.
fn is_complete(data: &DataDir, log: &ShardLog) -> bool {
    needed_lsn(&data.shard(log.log.shard.0).join("db")).is_ok_and(|lsn| lsn <= log.head.complete_lsn)
}

pub(super) fn salvage(dir: &Path, yes: bool, accepts_torn: bool) -> Result<ExitCode, Box<dyn Error>> {
    let data = DataDir::existing(dir)?;
    finish_replacing(&data)?;
    let shards = data.placement.shards().filter(|shard| !data.disks.is_lost(*shard));
    let logs: Vec<ShardLog> = shards.map(|shard| ShardLog::open(&data, shard)).collect::<Result<_, _>>()?;
    let (mut damaged, mut lost_ends) = (Vec::new(), lost_ends(&data, &logs));
    for log in &logs {
        let lost_end = lost_ends.remove(&log.log.shard);
        let has_lost_end = lost_end.is_some();
        match lost_end.map_or_else(|| log.read().and_then(|()| read_all(log)), Err) {
            Err(damage @ LogError::Damage { .. }) => {
                let mut outcome = log.outcome(&data, Keep::IntactSlots, &logs)?;
                // Nothing tells which slots the end has written.
                outcome.slots.take_if(|_| has_lost_end);
                let report = report(&data, log, &damage, &outcome);
                print!("{report}");
                if !outcome.loses_nothing() && !accepts_torn && !is_complete(&data, log) {
                    return Err(TORN.into());
                }
                damaged.push((log, report, outcome.loses_nothing()));
            }
            read => read?,
        }
    }
    if damaged.is_empty() {
        println!("no log is damaged; for damaged data files, start the node and salvage it while it runs");
        return Ok(ExitCode::SUCCESS);
    }
    let loses_nothing = damaged.iter().all(|(.., loses_nothing)| *loses_nothing);
    if !is_confirmed(yes, if loses_nothing { "No write is lost." } else { WARNING })? {
        return Ok(ExitCode::FAILURE);
    }
    for (log, report, loses_nothing) in damaged {
        let shard = log.log.shard;
        if !loses_nothing {
            replica_list::note_lost(dir, &[shard].into())?;
            lost_slots::add(dir, &data.placement.slots_of(shard))?;
        }
        // It leaves with the damaged log.
        atomic_file::replace(&log.log.dir.join("lost.txt"), report.as_bytes())?;
        let kept = log.replace(&data, Keep::IntactSlots)?;
        println!("shard {}: salvaged; the damaged log and this list are in {}", shard.0, kept.display());
    }
    Ok(ExitCode::SUCCESS)
}

/// Reads also the part that a start does not need, as `haypile check` does.
fn read_all(ShardLog { log, head }: &ShardLog) -> Result<(), LogError> {
    let oldest = list_segments(&RealDisk, &log.dir)?.first().copied().unwrap_or(Lsn(1));
    binlog::examine(&RealDisk, log, all_from(oldest, Lsn(head.persisted_lsn)), None, &mut |_| Ok(()))
        .map(drop)
}

fn report(data: &DataDir, log: &ShardLog, damage: &LogError, outcome: &Outcome) -> String {
    let (shard, Outcome { kept, dropped, gaps, .. }) = (log.log.shard, outcome);
    let mut lines = vec![
        format!("shard {}: {damage}", shard.0),
        format!(
            "records that stay: {kept}; gaps: {gaps}; records that build on a gap and are dropped: {dropped}"
        ),
    ];
    match &outcome.slots {
        Some(slots) => lines.extend(
            slots
                .iter()
                .map(|(table, of)| format!("lost writes: table {} slots {}", table.0, set::shown(of))),
        ),
        None => lines
            .push(format!("lost writes: any table, slots {}", set::shown(&data.placement.slots_of(shard)))),
    }
    let keys = outcome.keys.iter();
    lines.extend(
        keys.map(|(table, name)| format!("lost writes: table {} key \"{}\"", table.0, name.escape_ascii())),
    );
    lines.join("\n") + "\n"
}
