//! Shares a shard's write rate among its clients, while they write faster than that.
//!
//! A client owes the bytes that its writes add to the memtable, and its next write waits while it owes more than a
//! little. The rate pays off all debts in equal parts. So a client that writes less than its share never waits, and the
//! others get what it leaves.

use crate::shard::call::ClientId;
use crate::shard::state::Shard;
use haypile_base::invariant;
use haypile_base::limits::pacing::{
    ACCOUNTS_MAX, BURST_MIN_BYTES, BURST_MS, DEBT_MAX_MS, RESERVE_LASTS_MS, RESERVE_MAX_BYTES,
    RESERVE_MIN_BYTES,
};
use rustc_hash::FxHashMap;

/// For monitoring, writes are counted over this time.
const REPORT_EVERY_MS: u64 = 1000;

/// The sizes of a shard's memtable and of its log's buffer, or how much a write has added to them.
#[derive(Clone, Copy)]
pub(crate) struct Sizes {
    memtable_bytes: u64,
    log_bytes: u64,
}

impl Sizes {
    /// Ends the write batch, whose changes would otherwise count for the next client.
    #[cold]
    pub fn of(shard: &mut Shard) -> Sizes {
        shard.end_batch();
        Sizes {
            memtable_bytes: shard.data.memtable_bytes() as u64,
            log_bytes: shard.log.pending_bytes() as u64,
        }
    }

    /// What a record of this length is expected to add.
    pub fn of_record(bytes: usize) -> Sizes {
        Sizes { memtable_bytes: bytes as u64, log_bytes: bytes as u64 }
    }

    pub fn growth(self, shard: &mut Shard) -> Sizes {
        let now = Sizes::of(shard);
        let log_bytes = now.log_bytes.saturating_sub(self.log_bytes);
        // A write that happens to double a hash table does not pay for all of that.
        let memtable_bytes = now.memtable_bytes.saturating_sub(self.memtable_bytes).min(8 * log_bytes);
        Sizes { memtable_bytes, log_bytes }
    }
}

/// What small writes may add to a shard that has stopped all others.
pub(crate) fn reserve_bytes(shard: &Shard) -> u64 {
    (shard.data.flush_bytes as u64 / 8).clamp(RESERVE_MIN_BYTES, RESERVE_MAX_BYTES)
}

#[derive(Default)]
pub(crate) struct Pacer {
    /// Bytes per millisecond. None while clients write no faster than they may.
    rate: Option<u64>,
    /// The account None is for all clients beyond `ACCOUNTS_MAX`.
    debts: FxHashMap<Option<ClientId>, u64>,
    /// The debt of primaries. They get the whole rate, because a replica must not fall behind for its own clients'
    /// sake.
    replicated_bytes: u64,
    /// What clients were charged since the last `pay`.
    charged_bytes: u64,
    /// What is left of the reserve, while the shard has stopped other writes.
    reserve_left_bytes: Option<u64>,
    report: Report,
}

#[derive(Default)]
struct Report {
    ms: u64,
    paced_ms: u64,
    writes: u64,
    writes_per_second: Option<f64>,
}

impl Pacer {
    #[inline]
    pub fn is_on(&self) -> bool {
        self.rate.is_some()
    }

    /// None unless writes were paced for much of the last second.
    pub fn writes_per_second(&self) -> Option<f64> {
        self.report.writes_per_second
    }

    fn account(&self, client: ClientId) -> Option<ClientId> {
        (self.debts.len() < ACCOUNTS_MAX || self.debts.contains_key(&Some(client))).then_some(client)
    }

    pub fn admits(&self, client: ClientId) -> bool {
        let Some(rate) = self.rate else { return true };
        let (debt, sharing) = match client.conn {
            ClientId::PRIMARY => (Some(&self.replicated_bytes), 1),
            _ => (self.debts.get(&self.account(client)), self.debts.len() as u64),
        };
        debt.is_none_or(|bytes| *bytes < BURST_MIN_BYTES || *bytes < rate * BURST_MS / sharing)
    }

    /// About how long a client that is not admitted has to wait.
    pub fn wait_ms(&self, client: ClientId) -> Option<u64> {
        let rate = self.rate.filter(|_| client.conn != 0 && !self.admits(client))?;
        let paid_ms = self.debts.get(&self.account(client))? * self.debts.len() as u64 / rate;
        Some(paid_ms.saturating_sub(BURST_MS).min(DEBT_MAX_MS))
    }

    /// Whether a small write may run although the shard has stopped others. Busy clients must not use the reserve up
    /// before the next tick, so the rate drops at once.
    pub fn admits_to_reserve(&mut self, client: ClientId, reserve_bytes: u64) -> bool {
        self.rate = Some(reserve_bytes / RESERVE_LASTS_MS);
        *self.reserve_left_bytes.get_or_insert(reserve_bytes) > 0 && self.admits(client)
    }

    pub fn charge(&mut self, client: ClientId, Sizes { memtable_bytes, log_bytes }: Sizes) {
        // The node's own transactions and distributed ones have no connection that could be slowed.
        if !self.is_on() || log_bytes == 0 || client.conn == 0 || ClientId::is_distributed(client.conn) {
            return;
        }
        self.report.writes += 1;
        if client.conn == ClientId::PRIMARY {
            return self.replicated_bytes += memtable_bytes;
        }
        let mut bytes = memtable_bytes;
        if let Some(left_bytes) = &mut self.reserve_left_bytes {
            // At the bound of the disk, overwriting a key takes space too.
            bytes = bytes.max(log_bytes);
            *left_bytes = left_bytes.saturating_sub(bytes);
        }
        self.charged_bytes += bytes;
        *self.debts.entry(self.account(client)).or_default() += bytes;
    }

    /// The shard accepts all writes again.
    pub(super) fn refill_reserve(&mut self) {
        self.reserve_left_bytes = None;
    }

    /// Pays off debts for the time since the last call, in which the memtable has grown by `grown_bytes`. `limit` is
    /// the rate from now on.
    pub(super) fn pay(&mut self, limit: Option<u64>, grown_bytes: u64, elapsed_ms: u64) {
        self.report.add(elapsed_ms, self.is_on());
        let uncharged_bytes = grown_bytes.saturating_sub(std::mem::take(&mut self.charged_bytes));
        let Some(rate) = limit else {
            (self.rate, self.replicated_bytes) = (None, 0);
            return self.debts.clear();
        };
        let (allowed_bytes, debt_max_bytes) = (rate * elapsed_ms, rate * DEBT_MAX_MS);
        // Clients that have waited would otherwise all write at once, with nothing to stop them.
        let was_needed =
            self.debts.values().sum::<u64>() + self.replicated_bytes > allowed_bytes.min(rate * BURST_MS) / 2;
        self.rate = (was_needed || grown_bytes > allowed_bytes.max(rate)).then_some(rate);
        self.replicated_bytes = self.replicated_bytes.min(debt_max_bytes).saturating_sub(allowed_bytes);

        let mut left_bytes = allowed_bytes.saturating_sub(uncharged_bytes).max(allowed_bytes / 4);
        let mut debts: Vec<&mut u64> = self.debts.values_mut().collect();
        debts.sort_unstable();
        for (sharing, debt) in (1..=debts.len() as u64).rev().zip(debts) {
            // An equal share of the reserve would be too little even for a quiet client, so the smallest debts go
            // first.
            let sharing = if self.reserve_left_bytes.is_some() { 1 } else { sharing };
            let paid_bytes = left_bytes.div_ceil(sharing).min(*debt);
            (*debt, left_bytes) = ((*debt - paid_bytes).min(debt_max_bytes), left_bytes - paid_bytes);
        }
        self.debts.retain(|_, bytes| *bytes > 0);
        invariant!(rate > 0, "paced clients get to write");
        invariant!(self.debts.len() <= ACCOUNTS_MAX + 1, "further clients share one account");
    }
}

impl Report {
    fn add(&mut self, elapsed_ms: u64, is_paced: bool) {
        self.ms += elapsed_ms;
        self.paced_ms += if is_paced { elapsed_ms } else { 0 };
        if self.ms >= REPORT_EVERY_MS {
            // In INFO and the metrics, 0 means that writes are not paced.
            let rate = || (self.writes as f64 * 1000.0 / self.paced_ms as f64).max(1.0);
            *self =
                Report { writes_per_second: (self.paced_ms > self.ms / 4).then(rate), ..Report::default() };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::slot::CoreId;

    /// Each client has the size of its writes, and how many it wants in a tick of 5 ms. Returns the bytes per
    /// millisecond that each gets of 10,000.
    fn shares(clients: impl Fn(u64) -> Vec<(u64, usize, usize)>) -> Vec<u64> {
        const TICKS: u64 = 2000;
        let (mut pacer, mut written, mut grown) = (Pacer::default(), vec![0; clients(0).len()], u64::MAX);
        for tick in 0..TICKS {
            pacer.pay(Some(10_000), std::mem::take(&mut grown), 5);
            for ((conn, bytes, count), written) in clients(tick).into_iter().zip(&mut written) {
                let client = ClientId { core: CoreId(0), conn };
                for _ in 0..count {
                    if pacer.admits(client) {
                        pacer.charge(client, Sizes::of_record(bytes));
                        (*written, grown) = (*written + bytes as u64, grown + bytes as u64);
                    }
                }
            }
            assert!(pacer.debts.len() <= ACCOUNTS_MAX + 1);
        }
        written.iter().map(|bytes| bytes / TICKS / 5).collect()
    }

    #[test]
    fn busy_clients_share_by_bytes_what_a_quiet_one_leaves() {
        let got = shares(|_| vec![(1, 100, 1000), (2, 1_000_000, 10), (3, 1000, 10)]);
        assert_eq!(got[2], 2000, "it never waits");
        assert!(got[..2].iter().all(|rate| (3900..4200).contains(rate)), "{got:?}");
    }

    #[test]
    fn a_primary_comes_before_the_replicas_own_clients() {
        let got = shares(|_| vec![(1, 1000, 100), (2, 1000, 100), (ClientId::PRIMARY, 1000, 30)]);
        assert_eq!(got[2], 6000);
        assert!((3900..4200).contains(&(got[0] + got[1])), "{got:?}");
    }

    #[test]
    fn a_new_connection_for_each_write_does_not_escape() {
        let got: u64 = shares(|tick| (0..200).map(|at| (200 * tick + at, 1000, 1)).collect()).iter().sum();
        assert!((9000..11_000).contains(&got), "{got}");
    }
}
