//! Retention: decides which sealed segments are still needed by recovery, by readers, or by the settings.

use super::Writer;
use crate::binlog::Lsn;

/// How large the log may be before segments are retired that recovery does not need, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    pub bytes: u64,
    /// The same for segments that a reader needs. It may ask for more, up to `max_bytes`.
    pub readers_bytes: u64,
    pub max_bytes: u64,
}

impl Retention {
    pub fn of(bytes: u64) -> Retention {
        Retention { bytes, readers_bytes: bytes, max_bytes: u64::MAX }
    }
}

impl Writer {
    /// Replaces `retain_bytes` of the options, from the next call of `retain` on.
    pub fn set_retention(&mut self, retention: Retention) {
        self.retention = retention;
    }

    /// Sets the oldest LSN that readers need. Segments from there on are kept beyond `retain_hours`, but not
    /// beyond `Retention::readers_bytes` plus `extra_bytes`.
    pub fn hold_for_readers(&mut self, from: Option<Lsn>, extra_bytes: u64) {
        (self.readers_from, self.readers_extra_bytes) = (from, extra_bytes);
    }

    /// Has the segment that begins with this LSN, and all before it, retired as soon as recovery does not need them.
    pub fn note_damaged(&mut self, first: Lsn) {
        self.damaged = self.damaged.max(first);
    }

    /// Retires old segments. Those that recovery needs, from `recovery_from` on, always stay.
    pub fn retain(&mut self, recovery_from: Lsn, now_ms: u64) {
        let floor = self.recovery_floor(recovery_from);
        let Retention { bytes, readers_bytes, max_bytes } = self.retention;
        let readers_bytes = readers_bytes.saturating_add(self.readers_extra_bytes).min(max_bytes);
        let mut total = self.kept_bytes();
        while let Some(oldest) = self.sealed.front()
            && oldest.last < floor
        {
            let expired = oldest.time_ms.saturating_add(self.options.retain_hours * 3_600_000) <= now_ms;
            let read = self.readers_from.is_some_and(|from| oldest.last >= from);
            let fits = if read { total <= readers_bytes } else { total <= bytes && !expired };
            if fits && oldest.first > self.damaged {
                break;
            }
            let oldest = self.sealed.pop_front().expect("it has a front");
            total -= oldest.file_bytes;
            self.retired.push(oldest.path);
        }
    }

    /// Internal: the first LSN of the oldest segment that was written within so much of this time.
    #[doc(hidden)]
    pub fn first_recent(&self, now_ms: u64, within_ms: u64) -> Lsn {
        let recent = self.sealed.iter().find(|sealed| sealed.time_ms.abs_diff(now_ms) < within_ms);
        recent.map_or(self.header.first, |sealed| sealed.first)
    }

    /// The first LSN that is not retired.
    pub fn first_kept(&self) -> Lsn {
        self.sealed.front().map_or(self.header.first, |oldest| oldest.first)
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
        while let Some(oldest) = self.sealed.pop_front_if(|oldest| oldest.last < upto) {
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
        // A start needs a segment whose name and header are durable, even if it replays nothing.
        recovery_from.min(open_from).min(group).min(self.durable.max(self.began_at))
    }

    /// Bytes in the closed segments that hold nothing but frames after this LSN.
    pub fn closed_bytes_behind(&self, lsn: Lsn) -> u64 {
        self.sealed.iter().rev().take_while(|sealed| sealed.first > lsn).map(|sealed| sealed.end).sum()
    }
}
