//! A primary's lease: it may serve clients only while a majority of the voters has promised not to vote
//! against it. Pure.

use haypile_base::invariant;
use std::collections::BTreeMap;

/// How long a lease grant is valid, counted from when the heartbeat was sent. The voter counts from when it
/// received the heartbeat, and waits longer (`LEASE_GRANT_MS`).
pub const LEASE_MS: u64 = 2_000;

/// For each voter: when the last heartbeat was sent that it answered with a lease grant.
#[derive(Clone, Debug, Default)]
pub struct Lease(BTreeMap<String, u64>);

impl Lease {
    /// Records a lease grant for the heartbeat that was sent at `sent_ms`.
    pub fn renew(&mut self, member: &str, sent_ms: u64) {
        let last = self.0.entry(member.to_owned()).or_default();
        *last = sent_ms.max(*last);
    }

    /// Until when the node `own` may serve slots with these voters. `u64::MAX` if it is the only voter.
    pub fn until_ms<'v>(&self, own: &str, voters: impl Iterator<Item = &'v String>) -> u64 {
        let others = voters.filter(|voter| *voter != own);
        let mut sent: Vec<u64> = others.map(|voter| self.0.get(voter).copied().unwrap_or(0)).collect();
        sent.sort_unstable_by(|a, b| b.cmp(a));
        let until_ms = match sent.len().div_ceil(2).checked_sub(1).and_then(|last| sent.get(last)) {
            None => u64::MAX,
            Some(0) => 0,
            Some(sent_ms) => sent_ms + LEASE_MS,
        };
        invariant!(
            2 * (1 + sent.iter().filter(|sent_ms| **sent_ms + LEASE_MS >= until_ms).count()) > 1 + sent.len(),
            "a majority has granted a lease until {until_ms}: {sent:?}"
        );
        until_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::LEASE_GRANT_MS;

    #[test]
    fn a_lease_needs_a_majority_and_ends_before_their_grants() {
        const { assert!(LEASE_MS < LEASE_GRANT_MS) };
        let members = |count: usize| (0..count).map(|node| node.to_string()).collect::<Vec<_>>();
        let mut lease = Lease::default();
        assert_eq!(lease.until_ms("0", members(1).iter()), u64::MAX);
        assert_eq!(lease.until_ms("0", members(3).iter()), 0);
        lease.renew("2", 100);
        lease.renew("2", 90);
        assert_eq!(lease.until_ms("0", members(3).iter()), 100 + LEASE_MS);
        assert_eq!(lease.until_ms("0", members(5).iter()), 0, "two of five are no majority");
        lease.renew("4", 70);
        assert_eq!(lease.until_ms("0", members(5).iter()), 70 + LEASE_MS);
    }
}
