//! The disks of `data_dirs`, for the metrics and the console. A node that has only its data directory lists none.

use super::page::{Kind, Page};
use haypile_base::metrics::CoreReport;
use haypile_base::metrics::shard::ShardStats;
use haypile_base::slot::ShardId;
use haypile_storage::disks::{DataDisk, Disks};
use serde::Serialize;

#[derive(Serialize)]
pub struct DiskFigures {
    pub path: String,
    state: &'static str,
    pub error: Option<String>,
    shards: usize,
    file_bytes: u64,
    log_bytes: u64,
    size_bytes: u64,
    free_bytes: u64,
}

pub fn figures(disks: &Disks, reports: &[CoreReport]) -> Vec<DiskFigures> {
    let of_disk = |disk: DataDisk| {
        let shards = reports.iter().flat_map(|report| &report.stats.shards);
        let shards = shards.filter(|shard| disk.shards.contains(&ShardId(shard.shard)));
        let sum = |bytes: fn(&ShardStats) -> u64| shards.clone().map(bytes).sum();
        DiskFigures {
            path: disk.path.display().to_string(),
            state: disk.state(),
            error: disk.failure.clone(),
            shards: disk.shards.len(),
            file_bytes: sum(|shard| shard.files.live_bytes),
            log_bytes: sum(|shard| shard.log_file_bytes),
            size_bytes: disk.space.size_bytes,
            free_bytes: disk.space.free_bytes,
        }
    };
    if disks.are_listed() { disks.all().into_iter().map(of_disk).collect() } else { Vec::new() }
}

type Gauge = (&'static str, &'static str, fn(&DiskFigures) -> u64);

const GAUGES: [Gauge; 5] = [
    ("haypile_disk_failed", "1 if the disk has failed.", |disk| disk.error.is_some().into()),
    ("haypile_disk_shards", "Shards on the disk.", |disk| disk.shards as u64),
    ("haypile_disk_used_bytes", "Data files and logs on the disk.", |disk| disk.file_bytes + disk.log_bytes),
    ("haypile_disk_size_bytes", "The size of the disk's file system.", |disk| disk.size_bytes),
    ("haypile_disk_free_bytes", "Free space in the disk's file system.", |disk| disk.free_bytes),
];

pub fn samples(page: &mut Page, disks: &[DiskFigures]) {
    for (name, help, figure) in GAUGES.into_iter().filter(|_| !disks.is_empty()) {
        page.by_label((name, Kind::Gauge, help), "path", disks.iter().map(|disk| (&disk.path, figure(disk))));
    }
}
