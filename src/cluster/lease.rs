//! For how long a primary may answer clients: most members have given their word not to vote against it.
//!
//! Pure. Must not know how members are asked.

use std::collections::BTreeMap;

/// So long after a beat was sent, its answer counts. Members count from when they have received it, and longer.
pub const LEASE_MS: u64 = 2_000;

/// By member: when the last beat was sent to which it has answered with its word.
#[derive(Clone, Debug, Default)]
pub struct Lease(BTreeMap<String, u64>);

impl Lease {
    /// A member has given its word. `sent_ms`: when it was asked.
    pub fn renew(&mut self, member: &str, sent_ms: u64) {
        let last = self.0.entry(member.to_owned()).or_default();
        *last = sent_ms.max(*last);
    }

    /// Until when `own` may answer for slots with these voters. `u64::MAX`: for ever, since there are no others.
    pub fn until_ms<'v>(&self, own: &str, voters: impl Iterator<Item = &'v String>) -> u64 {
        let others = voters.filter(|voter| *voter != own);
        let mut sent: Vec<u64> = others.map(|voter| self.0.get(voter).copied().unwrap_or(0)).collect();
        sent.sort_unstable_by(|a, b| b.cmp(a));
        match sent.len().div_ceil(2).checked_sub(1).and_then(|last| sent.get(last)) {
            None => u64::MAX,
            Some(0) => 0,
            Some(sent_ms) => sent_ms + LEASE_MS,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::LEASE_GRANT_MS;

    #[test]
    fn a_lease_needs_most_members_and_ends_before_their_word() {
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
