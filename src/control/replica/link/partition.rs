//! Replaces a connection that has lasted through a network partition.
//!
//! TCP doubles the pause between retransmissions, so after a partition such a connection can stay silent for
//! as long again. Writes that need this replica would wait for that. A cluster's heartbeats use new
//! connections, and so tell at once that the partition is over.

use super::PrimaryLink;
use haypile_base::clock::steady_ms;
use haypile_replication::protocol::status::Link;

/// After a shorter silence, TCP recovers soon enough by itself.
const PARTITION_MIN_MS: u64 = 3_000;

impl PrimaryLink {
    pub(super) fn reconnect_after_partition(&mut self) {
        let (link, is_silent) = {
            let facts = self.facts.borrow();
            (facts.link, self.cores.status.is_silent(&facts.host, facts.port))
        };
        if link != Link::Connected {
            // To repeat a full sync costs more than to wait.
            self.was_cut_off = false;
        } else if is_silent {
            // A busy primary may miss heartbeats while this connection works.
            self.was_cut_off |= steady_ms() >= self.machine.last_heard_ms() + PARTITION_MIN_MS;
        } else if std::mem::take(&mut self.was_cut_off) {
            self.lost("the primary has not answered for a while, so the connection is replaced");
        }
    }
}
