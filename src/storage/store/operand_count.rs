//! RocksDB's count of the merge operands that a thread's lookups have met. The `rocksdb` crate does not offer it.

use librocksdb_sys as ffi;
use rocksdb::perf::{PerfStatsLevel, set_perf_stats};

/// Points to RocksDB's counters of the thread that has made it.
struct Counters(*mut ffi::rocksdb_perfcontext_t);

impl Drop for Counters {
    fn drop(&mut self) {
        // SAFETY: this is the only owner. The counters themselves are not touched.
        unsafe { ffi::rocksdb_perfcontext_destroy(self.0) }
    }
}

thread_local! {
    static COUNTERS: Counters = {
        set_perf_stats(PerfStatsLevel::EnableCount);
        // SAFETY: it takes nothing, and only allocates.
        Counters(unsafe { ffi::rocksdb_perfcontext_create() })
    };
}

/// It also rises in a lookup that then fails.
pub(super) fn operands_met() -> u64 {
    let metric = ffi::rocksdb_internal_merge_point_lookup_count.cast_signed();
    // SAFETY: the pointer is alive, and belongs to this thread.
    COUNTERS.with(|counters| unsafe { ffi::rocksdb_perfcontext_metric(counters.0, metric) })
}
