//! Retention: decides which sealed segments are still needed by recovery, by readers, or by the settings.

use super::Writer;
use crate::binlog::Lsn;

impl Writer {
    /// Sets the oldest LSN that readers need. Segments from there on are kept beyond `retain_hours`, but not
    /// beyond `retain_bytes` plus `extra_bytes`.
    pub fn hold_for_readers(&mut self, from: Option<Lsn>, extra_bytes: u64) {
        (self.readers_from, self.readers_extra_bytes) = (from, extra_bytes);
    }

    /// Retires old segments. Those that recovery needs, from `recovery_from` on, always stay.
    pub fn retain(&mut self, recovery_from: Lsn, now_ms: u64) {
        let floor = self.recovery_floor(recovery_from);
        let mut total = (self.sealed.len() as u64 + 1) * self.options.segment_bytes;
        while let Some(oldest) = self.sealed.front()
            && oldest.last < floor
        {
            let expired = oldest.time_ms.saturating_add(self.options.retain_hours * 3_600_000) <= now_ms;
            let read = self.readers_from.is_some_and(|from| oldest.last >= from);
            let extra_bytes = if read { self.readers_extra_bytes } else { 0 };
            if total <= self.options.retain_bytes.saturating_add(extra_bytes) && (!expired || read) {
                break;
            }
            let oldest = self.sealed.pop_front().expect("it has a front");
            self.retired.push(oldest.path);
            total -= self.options.segment_bytes;
        }
    }

    /// The LSN before which segments can be purged, or None if no segment can. `recovery_from` is as for
    /// `retain`.
    pub fn purgeable(&self, recovery_from: Lsn) -> Option<Lsn> {
        let floor = self.needed_from(recovery_from);
        self.sealed.iter().rfind(|sealed| sealed.last < floor).map(|sealed| sealed.last.next())
    }

    /// The last LSN of the first sealed segment that is needed; None: there is none.
    pub fn first_needed(&self, recovery_from: Lsn) -> Option<Lsn> {
        let floor = self.needed_from(recovery_from);
        self.sealed.iter().find(|sealed| sealed.last >= floor).map(|sealed| sealed.last)
    }

    fn needed_from(&self, recovery_from: Lsn) -> Lsn {
        self.recovery_floor(recovery_from).min(self.readers_from.unwrap_or(Lsn(u64::MAX)))
    }

    /// Retires the unneeded segments that end before `before`. Returns how many segments that end before it
    /// have to stay.
    pub fn purge(&mut self, recovery_from: Lsn, before: Lsn) -> usize {
        let upto = self.purgeable(recovery_from).unwrap_or(Lsn::ZERO).min(before);
        while let Some(oldest) = self.sealed.front()
            && oldest.last < upto
        {
            let oldest = self.sealed.pop_front().expect("it has a front");
            self.retired.push(oldest.path);
        }
        self.sealed.iter().filter(|sealed| sealed.last < before).count()
    }

    /// The oldest frame that a start would read. It may be before `recovery_from`: a group that ends later may have
    /// begun there.
    fn recovery_floor(&self, recovery_from: Lsn) -> Lsn {
        let of = self.sealed.iter().rev().find(|sealed| sealed.first <= recovery_from);
        let open_from = match of {
            Some(sealed) if recovery_from < self.header.first => sealed.open_from,
            _ => self.header.open_from,
        };
        let group = self.groups.iter().copied().min().unwrap_or(self.next);
        recovery_from.min(open_from).min(group).min(self.durable.next())
    }

    /// Bytes in the closed segments that hold nothing but frames after this LSN.
    pub fn closed_bytes_behind(&self, lsn: Lsn) -> u64 {
        self.sealed.iter().rev().take_while(|sealed| sealed.first > lsn).map(|sealed| sealed.end).sum()
    }
}
