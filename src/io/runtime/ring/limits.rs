//! How large the socket ring of a core is, and how often it ticks.

use super::{buffers, kernel};
use haypile_base::limits::MemoryBudget;
use haypile_base::limits::cores::idle_tick_ms;
use haypile_base::util::fast_paths::FastPath;

/// Sizes of a ring.
#[derive(Clone, Copy, Debug)]
pub struct RingLimits {
    /// Length of the submission queue; the completion queue is four times as long. Further operations wait,
    /// but none is lost.
    pub entries: u32,
    /// Number of receive buffers, a power of two up to 32768. While all are in use, sockets take turns.
    pub recv_buffers: u16,
    pub recv_buffer_bytes: u32,
    /// Time between ticks while the ring is busy.
    pub tick_ms: u32,
    /// Time between ticks while it is idle, and so the longest sleep.
    pub idle_tick_ms: u32,
}

impl RingLimits {
    /// The ring of each core.
    pub fn of(budget: &MemoryBudget) -> RingLimits {
        let (recv_buffers, recv_buffer_bytes) = budget.receive_buffers_per_core();
        let idle_tick_ms = idle_tick_ms(budget.cores);
        let tick_ms = if FastPath::FrequentTicks.is_on() { 5 } else { idle_tick_ms };
        RingLimits { entries: 1024, recv_buffers, recv_buffer_bytes, tick_ms, idle_tick_ms }
    }

    /// What Linux counts as locked memory: the queues, and the list of receive buffers, but not the buffers.
    pub(in crate::runtime) fn locked_bytes(&self) -> u64 {
        kernel::ring_bytes(self.entries) + buffers::list_bytes(self.recv_buffers)
    }
}
