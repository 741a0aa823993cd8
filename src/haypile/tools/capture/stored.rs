//! Prints the records of a data directory's logs: shard by shard, oldest first.
//!
//! Must not know running nodes.

use super::line::{self, Frame, Shown};
use super::values::Values;
use super::{Options, dropped, is_broken_pipe};
use crate::failure::{after_output, failed_with};
use crate::server::datadir::DataDir;
use crate::tools::check;
use bytes::Bytes;
use haypile_base::slot::{ShardId, Slot, TableId};
use haypile_storage::binlog::{self, Lsn, RealDisk, Record, Touch};
use haypile_storage::store::Inspected;
use std::error::Error;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::process::ExitCode;

/// Default limit for values, since the output is read by people.
const VALUE_BYTES: usize = 256;

/// Prints the selected records.
pub fn print(path: &Path, options: &Options) -> ExitCode {
    let from = match options.from.as_deref().map_or(Ok(1), str::parse) {
        Ok(lsn) => Lsn(lsn),
        Err(_) => return failed_with(2, "--from: of a directory, an LSN"),
    };
    let mut out = BufWriter::new(io::stdout().lock());
    if let Some(file) = dropped::records_of(path) {
        return dropped::print(&file, from, options, &mut out);
    }
    let Some(dir) = check::open_dir(path) else { return ExitCode::from(2) };
    let (shards, slots) = (dir.identity.shards, dir.identity.hash().slots());
    for (name, asked, count) in [("shard", options.shard, shards), ("slot", options.slot, slots)] {
        if asked.is_some_and(|asked| asked >= count) {
            return failed_with(2, format!("--{name}: the directory has {count}, and the first is 0"));
        }
    }
    let shards = (0..shards).filter(|shard| options.shard.is_none_or(|only| only == *shard));
    let mut code = ExitCode::SUCCESS;
    for shard in shards.map(ShardId) {
        if let Err(error) = print_shard(&mut out, &dir, shard, from, options) {
            if is_broken_pipe(&*error) {
                return ExitCode::SUCCESS;
            }
            eprintln!("haypile: shard {}: {error}", shard.0);
            code = ExitCode::FAILURE;
        }
    }
    after_output(out.flush(), code)
}

fn print_shard(
    out: &mut dyn Write,
    dir: &DataDir,
    shard: ShardId,
    from: Lsn,
    wanted: &Options,
) -> Result<(), Box<dyn Error>> {
    let options = check::log::options(&dir.shard(shard.0), shard);
    let segments = binlog::segments(&RealDisk, &options.dir)?;
    let oldest = segments.first().map_or(Lsn(1), |segment| segment.first);
    if wanted.from.is_some() && from < oldest {
        eprintln!("haypile: shard {}: the log has nothing before LSN {} any more", shard.0, oldest.0);
    }
    // If the store cannot be read, the logs are still printed. Only gaps cannot be explained then.
    let head =
        Inspected::open(&dir.shard(shard.0).join("db")).and_then(|store| store.head(dir.identity.shards));
    let persisted = head.map_or(Lsn::ZERO, |head| Lsn(head.persisted_lsn));
    let mut values = Values::default();
    let mut print = |record: &Record<'_>| print_record(out, shard, record, wanted, &mut values);
    let resume = check::log::all_from(from.max(oldest), persisted);
    let found = binlog::examine(&RealDisk, &options, resume, None, &mut print)?;
    check::log::lost_end(found.last, persisted).map_or(Ok(()), |why| Err(why.into()))
}

pub(super) fn print_record(
    out: &mut dyn Write,
    shard: ShardId,
    record: &Record<'_>,
    wanted: &Options,
    values: &mut Values,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let body = values.expand(record.touches, Bytes::copy_from_slice(record.body))?;
    if wanted.holds(record.time_ms, record.touches) {
        let frame = Frame { term: record.term, first: record.first, txn: record.txn };
        let shown = Shown {
            shard,
            lsn: record.lsn,
            time_ms: record.time_ms,
            touches: record.touches,
            body,
            frame: Some(frame),
        };
        let line = line::record(&shown, wanted.shown_bytes())?;
        writeln!(out, "{line}")?;
    }
    Ok(())
}

impl Options {
    pub(super) fn shown_bytes(&self) -> usize {
        self.value_bytes.unwrap_or(VALUE_BYTES)
    }

    pub(super) fn holds(&self, time_ms: u64, touches: &[Touch]) -> bool {
        let touched = |touch: &Touch| {
            self.table.is_none_or(|table| TableId(table) == touch.table)
                && self.slot.is_none_or(|slot| Slot(slot) == touch.slot)
        };
        let in_time =
            self.since.is_none_or(|since| time_ms >= since) && self.until.is_none_or(|until| time_ms < until);
        in_time && (self.table.is_none() && self.slot.is_none() || touches.iter().any(touched))
    }
}
