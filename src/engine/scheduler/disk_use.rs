//! What the shards of a node take on the disk, and the bounds of its tables. Cores report and read it between commands,
//! and never wait for it.

use haypile_base::slot::{ShardId, TableId};
use haypile_base::util::locked;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// A node's share of a table's bound falls only this long after it has handed slots over. By then its shards have
/// measured the table without them.
const LOWER_AFTER: Duration = Duration::from_secs(3);

/// What a bound applies to: a table, or with None the whole node.
pub type Bounded = Option<TableId>;

/// What one shard takes, or all of them, in bytes.
#[derive(Clone, Debug, Default)]
pub struct Usage {
    /// Everything that is on the disk now, and the most that the next flushes and compactions make of it.
    pub disk_bytes: u64,
    pub peak_bytes: u64,
    pub data: BTreeMap<Bounded, DataUse>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct DataUse {
    pub file_bytes: u64,
    /// `file_bytes` less the deleted data that compaction has not removed yet. An estimate.
    pub bytes: u64,
    /// The part of `bytes` on shards that can evict some of it.
    pub evictable_bytes: u64,
    /// The part of `bytes` that may be deleted without the estimate knowing.
    pub guessed_bytes: u64,
    /// Of a table: what it has in memtables.
    pub unflushed_bytes: u64,
    /// All that flushes have added since the estimate began.
    pub ever_flushed_bytes: u64,
}

#[derive(Clone, Debug, Default)]
pub struct NodeUsage {
    /// None until every shard has measured its files.
    pub usage: Option<Usage>,
    /// This node's share of each table's bound, for the slots whose primary it is.
    pub table_bounds: BTreeMap<TableId, u64>,
}

pub struct DiskUse(Mutex<Reports>);

#[derive(Default)]
struct Reports {
    shards: Vec<Option<Usage>>,
    table_bounds: BTreeMap<TableId, u64>,
    /// The bounds before their last change, and until when the higher ones among them still count.
    earlier_bounds: Option<(BTreeMap<TableId, u64>, Instant)>,
    /// The shard to which slots are being copied, and the data that it had before.
    receiving: Option<(usize, BTreeMap<Bounded, DataUse>)>,
}

impl DiskUse {
    pub fn new(shards: u16) -> DiskUse {
        DiskUse(Mutex::new(Reports { shards: vec![None; usize::from(shards)], ..Reports::default() }))
    }

    pub fn set_table_bounds(&self, bounds: BTreeMap<TableId, u64>) {
        let mut reports = locked(&self.0);
        if reports.table_bounds != bounds {
            reports.earlier_bounds = Some((reports.bounds(), Instant::now() + LOWER_AFTER));
            reports.table_bounds = bounds;
        }
    }

    /// Names the shard to which slots are copied from another one, or none. Until the next call its data does not count
    /// as growing, since the copies would make the node evict or refuse writes. They do count against the bound itself.
    pub fn set_receiving(&self, shard: Option<ShardId>) {
        let mut reports = locked(&self.0);
        let at = shard.map(|shard| usize::from(shard.0));
        reports.receiving = at.and_then(|at| Some((at, reports.shards[at].as_ref()?.data.clone())));
    }

    pub fn node(&self) -> NodeUsage {
        locked(&self.0).sum()
    }

    /// Replaces the reports of some shards, and returns the node's sum. Does nothing and returns None if another thread
    /// holds the lock, since a core must not wait for it.
    pub(crate) fn report(&self, shards: impl Iterator<Item = (ShardId, Option<Usage>)>) -> Option<NodeUsage> {
        let mut reports = self.0.try_lock().ok()?;
        shards.for_each(|(shard, usage)| reports.shards[usize::from(shard.0)] = usage);
        Some(reports.sum())
    }
}

impl Reports {
    fn sum(&self) -> NodeUsage {
        let usage = self.shards.iter().enumerate().try_fold(Usage::default(), |mut sum, (at, shard)| {
            let shard = shard.as_ref()?;
            sum.disk_bytes += shard.disk_bytes;
            sum.peak_bytes += shard.peak_bytes;
            for (bounded, data) in &shard.data {
                let sum = sum.data.entry(*bounded).or_default();
                sum.file_bytes += data.file_bytes;
                let before =
                    self.receiving.as_ref().filter(|(to, _)| *to == at).and_then(|(_, of)| of.get(bounded));
                sum.bytes += before.map_or(data.bytes, |before| before.bytes.min(data.bytes));
                sum.evictable_bytes += data.evictable_bytes;
                sum.guessed_bytes += data.guessed_bytes;
                sum.unflushed_bytes += data.unflushed_bytes;
                sum.ever_flushed_bytes += data.ever_flushed_bytes;
            }
            Some(sum)
        });
        NodeUsage { usage, table_bounds: self.bounds() }
    }

    fn bounds(&self) -> BTreeMap<TableId, u64> {
        let earlier = self.earlier_bounds.as_ref().filter(|(_, until)| Instant::now() < *until);
        let earlier = |table| earlier.and_then(|(bounds, _)| bounds.get(table).copied()).unwrap_or(0);
        self.table_bounds.iter().map(|(table, bytes)| (*table, earlier(table).max(*bytes))).collect()
    }
}
