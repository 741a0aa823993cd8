//! Measures what the clients of a table or a user take, against `client_limits`.
//!
//! All cores share one meter for each limit, and only commands under that limit lock it. A command is charged when it
//! arrives, and may start when time has paid for all that were charged before it. So clients take turns, on any core.
//!
//! In a cluster, a node learns from heartbeats what the others use. It may take what they leave, and at least as much
//! as any of them may.

use crate::clock::steady_ms;
use crate::config::client_limits::{ClientLimits, Excess, Limit, Tenant};
use crate::limits::clients::BURST_MS;
use crate::util::locked;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

static METERS: Mutex<Vec<Arc<Meter>>> = Mutex::new(Vec::new());

/// Amounts are in millionths of an operation or a byte, so that a node's share of a low rate is not rounded away.
const UNIT: i128 = 1_000_000;

/// Puts these limits in force. A table or user that had one keeps its meter.
pub fn configure(limits: &ClientLimits) {
    let mut all = locked(&METERS);
    let meter = |(tenant, limit): (&Tenant, &Limit)| {
        let known = all.iter().find(|meter| meter.tenant == *tenant).cloned();
        let meter =
            known.unwrap_or_else(|| Arc::new(Meter { tenant: tenant.clone(), state: Mutex::default() }));
        meter.now().set_limit(*limit);
        meter
    };
    *all = limits.0.iter().map(meter).collect();
}

pub fn all() -> Vec<Arc<Meter>> {
    locked(&METERS).clone()
}

/// What the clients of one node take of a limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Use {
    /// Operations and bytes, in `UNIT`s a millisecond.
    rates: [u64; 2],
    connections: u64,
}

/// By the table or user, as text.
pub type Uses = BTreeMap<String, Use>;

/// Takes note of what the other nodes use, and returns what this one has used since the last call, `elapsed_ms` ago.
pub fn share(others: &[&Uses], elapsed_ms: u64) -> Uses {
    let exchange = |meter: &Arc<Meter>| {
        let (name, mut state) = (meter.tenant.to_string(), meter.now());
        state.others = others.iter().filter_map(|uses| uses.get(&name).copied()).collect();
        state.set_rates();
        let rate =
            |bucket: &mut Bucket| (std::mem::take(&mut bucket.used) / i128::from(elapsed_ms.max(1))) as u64;
        (name, Use { rates: state.buckets.each_mut().map(rate), connections: state.counts.connections })
    };
    all().iter().map(exchange).filter(|(_, own)| *own != Use::default()).collect()
}

/// The max-min fair share of a node that wants as much as it can get.
fn fair_share(mut whole: i128, mut others: Vec<u64>) -> i128 {
    others.sort_unstable();
    let mut nodes = others.len() as i128 + 1;
    for used in others.into_iter().map(i128::from) {
        if used * nodes < whole {
            (whole, nodes) = (whole - used, nodes - 1);
        }
    }
    (whole / nodes).max(1)
}

/// A token bucket, as two sums. Their difference may reach the rate of `BURST_MS` before anything waits.
#[derive(Default)]
struct Bucket {
    /// `UNIT`s a millisecond. None: any.
    rate: Option<i128>,
    charged: i128,
    paid: i128,
    /// What was paid since `share`. Unlike the charges, it is even when a few replies are large.
    used: i128,
}

impl Bucket {
    /// The same part of the burst stays used. Otherwise a lower rate would stop all clients until it had paid for the
    /// burst of the higher one.
    fn set_rate(&mut self, rate: Option<i128>) {
        if let Some((before, now)) = std::mem::replace(&mut self.rate, rate).zip(rate) {
            let burst = (self.charged - self.paid).min(before * i128::from(BURST_MS));
            let (whole_ms, rest) = (burst / before, burst % before);
            self.paid += burst - (whole_ms * now + rest.min(now));
        }
    }

    fn pay(&mut self, elapsed_ms: u64) {
        let due = self.charged - self.paid;
        let amount = self.rate.map_or(due, |rate| due.min(rate * i128::from(elapsed_ms)));
        (self.paid, self.used) = (self.paid + amount, self.used + amount);
    }

    /// How long a command must wait before which so much was charged.
    fn wait_ms(&self, charged: i128) -> u64 {
        let owed_ms = self.rate.map_or(0, |rate| (charged - self.paid).max(0) / rate);
        u64::try_from(owed_ms).unwrap_or(u64::MAX).saturating_sub(BURST_MS - 1)
    }
}

/// The figures of this node, since the table or user has had a limit.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    pub commands: u64,
    pub bytes: u64,
    pub slowed: u64,
    pub refused: u64,
    pub connections: u64,
    pub refused_connections: u64,
}

#[derive(Default)]
struct State {
    limit: Limit,
    /// For operations and for bytes.
    buckets: [Bucket; 2],
    paid_at_ms: u64,
    others: Vec<Use>,
    counts: Counts,
}

impl State {
    fn set_limit(&mut self, limit: Limit) {
        self.limit = limit;
        self.set_rates();
    }

    fn set_rates(&mut self) {
        for (at, most) in [self.limit.ops, self.limit.bytes].into_iter().enumerate() {
            let others = self.others.iter().map(|other| other.rates[at]).collect();
            self.buckets[at].set_rate(most.map(|most| fair_share(i128::from(most) * UNIT / 1000, others)));
        }
    }

    fn is_exceeded(&self) -> bool {
        self.buckets.iter().any(|bucket| bucket.wait_ms(bucket.charged) > 0)
    }

    fn charge(&mut self, [commands, bytes]: [u64; 2]) {
        self.buckets[0].charged += i128::from(commands) * UNIT;
        self.buckets[1].charged += i128::from(bytes) * UNIT;
        self.counts.commands += commands;
        self.counts.bytes += bytes;
    }
}

pub struct Meter {
    pub tenant: Tenant,
    state: Mutex<State>,
}

impl Meter {
    fn now(&self) -> MutexGuard<'_, State> {
        let (mut state, now_ms) = (locked(&self.state), steady_ms());
        let elapsed_ms = now_ms.saturating_sub(std::mem::replace(&mut state.paid_at_ms, now_ms));
        state.buckets.iter_mut().for_each(|bucket| bucket.pay(elapsed_ms));
        state
    }

    pub fn counts(&self) -> Counts {
        locked(&self.state).counts
    }

    /// None if the table or user has all the connections that it may have.
    pub fn connect(self: &Arc<Meter>) -> Option<Account> {
        let mut state = locked(&self.state);
        let all = state
            .others
            .iter()
            .map(|other| other.connections)
            .fold(state.counts.connections, u64::saturating_add);
        if state.limit.connections.is_some_and(|most| all >= most) {
            state.counts.refused_connections += 1;
            return None;
        }
        state.counts.connections += 1;
        Some(Account { meter: self.clone(), waiting: None })
    }
}

/// A command that has been charged, and may not start yet.
struct Waiting {
    charged_before: [i128; 2],
    cost: [u64; 2],
}

/// One connection under one limit.
pub struct Account {
    pub meter: Arc<Meter>,
    waiting: Option<Waiting>,
}

impl Account {
    /// Whether the next command is refused. It is counted then.
    pub fn refuses(&self) -> bool {
        let mut state = self.meter.now();
        let refuses = state.limit.excess == Excess::Refuse && state.is_exceeded();
        state.counts.refused += u64::from(refuses);
        refuses
    }

    pub fn charge_command(&mut self, bytes: u64) {
        let (mut state, cost) = (self.meter.now(), [1, bytes]);
        let charged_before = state.buckets.each_ref().map(|bucket| bucket.charged);
        self.waiting = state.is_exceeded().then_some(Waiting { charged_before, cost });
        state.counts.slowed += u64::from(self.waiting.is_some());
        state.charge(cost);
    }

    pub fn charge_replies(&self, bytes: u64) {
        self.meter.now().charge([0, bytes]);
    }

    /// How long the command that was charged last must still wait.
    pub fn wait_ms(&mut self) -> u64 {
        let Some(Waiting { charged_before: [ops, bytes], .. }) = self.waiting else { return 0 };
        let state = self.meter.now();
        let wait_ms = state.buckets[0].wait_ms(ops).max(state.buckets[1].wait_ms(bytes));
        self.waiting.take_if(|_| wait_ms == 0);
        wait_ms
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        let mut state = locked(&self.meter.state);
        state.counts.connections -= 1;
        // Otherwise clients that give up and connect again would make the wait ever longer.
        for (bucket, cost) in
            state.buckets.iter_mut().zip(self.waiting.iter().flat_map(|waiting| waiting.cost))
        {
            bucket.paid = bucket.charged.min(bucket.paid + i128::from(cost) * UNIT);
        }
    }
}
