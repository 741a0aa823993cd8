//! How far a group has read: the number of its last entry, and how many entries it still has to read.
//!
//! Entries are numbered from the first one ever added. The number of an entry is known only if no entry after
//! it was deleted. The numbers are those that Redis 8.8 shows.

use super::group::known;
use super::{GroupHead, Stream};
use haypile_storage::store::row::StreamId;

impl Stream<'_> {
    /// Whether an entry at `id` or later may have been deleted with XDEL.
    fn has_gap_from(&self, id: StreamId) -> bool {
        let gap = self.head.max_deleted_id;
        self.len > 0 && gap != StreamId::MIN && id <= gap
    }

    /// Number of the entry with this id; `None` if it cannot be determined.
    fn number_of(&self, id: StreamId) -> Option<u64> {
        let head = &self.head;
        if head.entries_added == 0 {
            return Some(0);
        }
        if self.len == 0 && id <= head.last_id {
            return known(head.entries_added);
        }
        let gap = head.max_deleted_id;
        if id != StreamId::MIN && id < gap {
            return None;
        }
        if id == head.last_id {
            return known(head.entries_added);
        }
        if id > head.first_id || id > head.last_id || (gap != StreamId::MIN && gap >= head.first_id) {
            return None;
        }
        // XSETID accepts any number, so this may underflow.
        let before = head.entries_added.wrapping_sub(self.len);
        known(before.wrapping_add(u64::from(id == head.first_id)))
    }

    /// Number of entries that a group still has to read; `None` if it cannot be determined.
    pub fn lag(&self, group: &GroupHead) -> Option<i64> {
        let (added, first_id) = (self.head.entries_added, self.head.first_id);
        let read = match group.entries_read {
            _ if added == 0 || self.len == 0 => added,
            // All that the group has read, and more, is trimmed.
            _ if group.last_id < first_id && self.head.max_deleted_id < first_id => {
                added.wrapping_sub(self.len)
            }
            Some(read) if !self.has_gap_from(group.last_id) => read,
            _ => self.number_of(group.last_id)?,
        };
        Some(added.wrapping_sub(read).cast_signed())
    }

    /// Records that a group reads the entry with this id.
    pub fn advance(&self, group: &mut GroupHead, id: StreamId) {
        match group.entries_read {
            Some(read) if group.last_id >= self.head.first_id && !self.has_gap_from(group.last_id) => {
                group.entries_read = known(read.wrapping_add(1));
            }
            _ if self.head.entries_added > 0 => group.entries_read = self.number_of(id),
            _ => {}
        }
        group.last_id = id;
    }
}
