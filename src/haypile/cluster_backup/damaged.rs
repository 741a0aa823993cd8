//! Decides when a backup or the archive goes on without a slot whose primary has found it damaged.

use haypile_base::limits::cluster_backup::TABLE_WAIT;
use haypile_base::slot::set::{self, TableSlots};
use haypile_cluster::backups::Kind;
use haypile_replication::protocol::position::SlotName;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Only a read tells the archive that a slot has been healed or salvaged.
const READ_AGAIN_AFTER: Duration = Duration::from_secs(60);

struct Found {
    since: Instant,
    /// When it was last read in vain. None while it is waited for.
    given_up: Option<Instant>,
}

/// The slots whose last read has met damage.
#[derive(Default)]
pub(super) struct Damaged(BTreeMap<SlotName, Found>);

impl Damaged {
    /// Returns whether this read is the one after which the slot is no longer waited for. Other copies get the time to
    /// heal it.
    pub fn note(&mut self, name: SlotName, copies: u16, now: Instant) -> bool {
        let found = self.0.entry(name).or_insert(Found { since: now, given_up: None });
        let is_overdue = copies == 1 || now.duration_since(found.since) >= TABLE_WAIT;
        is_overdue && found.given_up.replace(now).is_none()
    }

    pub fn forget(&mut self, name: SlotName) {
        self.0.remove(&name);
    }

    pub fn retain(&mut self, exists: impl Fn(SlotName) -> bool) {
        self.0.retain(|name, _| exists(*name));
    }

    /// The slots that are not to be read now. A backup has to end, so it leaves another try to the next one.
    pub fn left_out(&self, kind: Kind, now: Instant) -> TableSlots {
        let rests = |at: Instant| kind == Kind::Backups || now.duration_since(at) < READ_AGAIN_AFTER;
        set::of(self.0.iter().filter(|(_, found)| found.given_up.is_some_and(rests)).map(|(name, _)| *name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::slot::{Slot, TableId};

    const NAME: SlotName = (TableId(1), Slot(3));

    #[test]
    fn a_damaged_slot_is_waited_for_only_while_another_copy_may_heal_it() {
        let (mut damaged, began) = (Damaged::default(), Instant::now());
        assert!(!damaged.note(NAME, 3, began) && !damaged.note(NAME, 3, began + TABLE_WAIT / 2));
        assert!(damaged.left_out(Kind::Backups, began + TABLE_WAIT).is_empty());
        assert!(damaged.note(NAME, 3, began + TABLE_WAIT));
        assert_eq!(damaged.left_out(Kind::Backups, began + TABLE_WAIT), set::of([NAME]));
        assert!(Damaged::default().note(NAME, 1, began));
    }

    #[test]
    fn only_the_archive_reads_a_damaged_slot_again() {
        let (mut damaged, began) = (Damaged::default(), Instant::now());
        let later = began + READ_AGAIN_AFTER;
        assert!(damaged.note(NAME, 1, began));
        assert_eq!(damaged.left_out(Kind::Backups, later), set::of([NAME]));
        assert!(damaged.left_out(Kind::Archive, later).is_empty());
        assert!(!damaged.note(NAME, 1, later), "the same damage is no progress");
        assert_eq!(damaged.left_out(Kind::Archive, later), set::of([NAME]));
    }
}
