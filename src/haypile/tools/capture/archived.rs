//! Prints the records of an archive: those of a node shard by shard, and those of a cluster slot by slot for each upload.

use super::line::{self, Shown};
use super::stored::print_record;
use super::values::Values;
use super::{Options, is_broken_pipe};
use crate::cluster_backup::moment::each_record;
use crate::cluster_backup::repository::Repository;
use crate::failure::failed;
use haypile_base::slot::ShardId;
use haypile_replication::archive::fetch::{Archive, shown};
use haypile_replication::archive::location::Location;
use haypile_replication::archive::scratch;
use haypile_storage::binlog::{Lsn, Record, Touch};
use std::error::Error;
use std::io::{self, BufWriter, Write};
use std::process::ExitCode;

type Failure = Box<dyn Error + Send + Sync>;

pub fn print(place: &str, options: &Options) -> ExitCode {
    let mut out = BufWriter::new(io::stdout().lock());
    let printed = match Repository::find(place) {
        Ok(Some(repository)) => of_cluster(&mut out, &repository, options),
        Ok(None) => of_node(&mut out, place, options),
        Err(why) => Err(why.into()),
    };
    match printed.and(out.flush().map_err(Failure::from)) {
        Err(error) if !is_broken_pipe(&*error) => failed(error),
        _ => ExitCode::SUCCESS,
    }
}

fn of_cluster(out: &mut dyn Write, repository: &Repository, options: &Options) -> Result<(), Failure> {
    if options.shard.is_some() || options.from.is_some() {
        return Err(
            "a cluster's archive has no shards and no LSNs: choose with --table, --slot, --since and --until"
                .into(),
        );
    }
    let (since_ms, mut values) = (options.since.unwrap_or(0), Values::default());
    each_record(repository, (since_ms, options.until.unwrap_or(u64::MAX)), |record, before_ms| {
        let touches = [Touch {
            table: record.slot.0,
            slot: record.slot.1,
            index: record.at.index,
            term: record.at.term,
        }];
        let body = values.expand(&touches, record.body)?;
        // The moments have decided whether it is in the period, since its node's clock may be wrong.
        if !options.holds(since_ms, &touches) {
            return Ok(());
        }
        let record = Shown {
            shard: ShardId(0),
            lsn: Lsn::ZERO,
            time_ms: record.time_ms,
            touches: &touches,
            body,
            frame: None,
        };
        let mut line = line::record(&record, options.shown_bytes())?;
        line["restore_at"] = shown(before_ms).into();
        line.as_object_mut()
            .into_iter()
            .for_each(|fields| fields.retain(|name, _| name != "shard" && name != "lsn"));
        if line["operations"].get(0).is_some() {
            writeln!(out, "{line}")?;
        }
        Ok(())
    })
}

fn of_node(out: &mut dyn Write, place: &str, options: &Options) -> Result<(), Failure> {
    let from = Lsn(options
        .from
        .as_deref()
        .map_or(Ok(0), str::parse)
        .map_err(|_| "--from: of an archive, an LSN")?);
    let period_ms = options.since.unwrap_or(0)..options.until.unwrap_or(u64::MAX);
    scratch::remove_on_signals()?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let (archive, mut gaps) = (Archive::open(Location::parse(place, false)?).await?, Vec::new());
        if options.shard.is_some_and(|shard| shard >= archive.shards()) {
            return Err(format!("--shard: the archive has {}, and the first is 0", archive.shards()).into());
        }
        for shard in
            (0..archive.shards()).filter(|shard| options.shard.is_none_or(|only| only == *shard)).map(ShardId)
        {
            let (mut printed, mut values) = (Ok(()), Values::default());
            let mut print = |record: &Record<'_>| {
                if record.lsn >= from {
                    printed = print_record(out, shard, record, options, &mut values);
                }
                printed.is_ok()
            };
            let missing = archive.each_record((shard, from), period_ms.clone(), &mut print).await?;
            gaps.extend(missing.iter().map(|lsn| format!("{}:{}", shard.0, lsn.0)));
            printed?;
        }
        gaps.is_empty()
            .ok_or_else(|| format!("the archive has gaps that begin at {}", gaps.join(", ")).into())
    })
}
