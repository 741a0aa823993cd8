//! Disconnects clients whose buffers take the node above `maxmemory-clients`.

use super::{ConnIndex, Connection, Connections, WaitsFor};
use crate::conn::client::memory::BufferMemory;
use std::cmp::Reverse;

/// A stalled client is disconnected before a busy one that holds up to so many times as much.
const STALLED_WEIGHT: usize = 8;

impl Connection {
    /// Clients with a higher rank are disconnected first. The last are those that have nothing to read and send a short
    /// command, unless it is their own fault that it does not run.
    fn eviction_rank(&self, memory: &BufferMemory) -> (bool, usize) {
        let is_stalled = self.is_stalled(memory.now_ms);
        // It was the server's choice to read far behind a waiting command.
        let read_on = if self.waits_for == WaitsFor::Others { self.input.held_bytes() } else { 0 };
        let held_bytes = self.counted_bytes.saturating_sub(read_on);
        let goes_last = self.sending_bytes == 0
            && self.pending.out.is_empty()
            && memory.is_little(held_bytes.max(self.parser.wanted_bytes().unwrap_or(0)))
            && (self.awaits_memory || self.blocked || !is_stalled);
        (!goes_last, self.counted_bytes * if is_stalled { STALLED_WEIGHT } else { 1 })
    }
}

impl Connections {
    /// Disconnects the clients that hold the most, while all together hold more than `maxmemory-clients`.
    pub fn evict_if_above(&mut self) {
        if !self.memory.is_above(8) {
            return;
        }
        self.trim_buffers();
        let holders =
            self.iter().filter(|(_, connection)| connection.counted_bytes > 0 && !connection.leaving);
        let mut holders: Vec<_> = holders
            .map(|(index, connection)| (Reverse(connection.eviction_rank(&self.memory)), index.0))
            .collect();
        holders.sort_unstable();
        if let Some(greediest) =
            holders.iter().map(|(_, at)| &self.slab[*at]).max_by_key(|of| of.counted_bytes)
        {
            self.memory.spare(greediest.id, greediest.counted_bytes);
        }
        // Somewhat more than is necessary, so that the next bytes do not lead here again.
        for (_, at) in holders {
            if self.memory.is_above(7) {
                self.evict(ConnIndex(at));
            }
        }
    }

    /// Disconnects a client because of `maxmemory-clients`, and frees its buffers at once.
    pub fn evict(&mut self, index: ConnIndex) {
        let connection = &mut self[index];
        let (client, bytes) = (&connection.session.addr, connection.counted_bytes);
        tracing::warn!(
            client,
            bytes,
            "the buffers of all clients are over maxmemory-clients: connection closed"
        );
        std::mem::take(&mut connection.input).free();
        connection.pending.discard();
        self.memory.note_evicted();
        self.set_counted(index, 0);
        self.close_now(index);
    }
}
