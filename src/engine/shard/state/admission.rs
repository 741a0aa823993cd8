//! Decides whether a write may run on a shard now, must wait, or is refused.

use super::Shard;
use crate::shard::call::Call;
use haypile_base::limits::COMMIT_CAPACITY_BYTES;
use haypile_commands::command::flag;
use haypile_storage::store::tx::Effect;

/// On a full disk, the log's remaining space is kept for commands that need little, like LPOP and EXPIRE, and the last
/// half of that for deletions alone. The values are fractions of a turn's maximum: see `Writer::has_capacity_for_part`.
const SPACE_FOR_SMALL_WRITES: u64 = 2;
const SPACE_FOR_DELETIONS: u64 = 8;

/// Which writes a shard accepts, given the free space on its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AcceptedWrites {
    Everything,
    /// Only writes that add no data.
    Deletions,
    Nothing,
}

impl AcceptedWrites {
    /// `deletes` means that the write adds no data.
    pub fn refuses(self, deletes: bool) -> bool {
        match self {
            AcceptedWrites::Everything => false,
            AcceptedWrites::Deletions => !deletes,
            AcceptedWrites::Nothing => true,
        }
    }
}

/// Whether the node's files are within `max_disk_bytes`, together with what is about to be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Room {
    Enough,
    /// Writes wait for evictions and compactions.
    Awaited,
    /// These have not helped, so the disk counts as full.
    Lacking,
}

/// `deletes` means that a write adds little or no data. Such a write makes room, so it does not wait for room.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WriteKind {
    /// A command on one shard, an expiry or an eviction.
    Command { deletes: bool },
    /// A small command that the pacer lets into the memtable's reserve.
    FromReserve,
    /// A commit record. `deletes` covers the effects on all shards.
    Commit { deletes_here: bool, deletes: bool },
    /// A participant record. Its commit record has already waited for room.
    Participant,
    /// A piece of a large commit, which asks the log for capacity by itself.
    Piece { deletes: bool },
    /// Like `Piece`, after the commit point. The record is in memory anyway, so it needs no space for flushes.
    CommittedPiece { deletes: bool },
    /// A record of this node's primary.
    Replicated { deletes: bool },
    /// A primary's record whose commit record is logged on this node. Readers and a promotion wait for the record, so
    /// on a full disk it goes into the log's buffer.
    Share,
}

impl WriteKind {
    pub(crate) const DELETION: WriteKind = WriteKind::Command { deletes: true };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    Accept,
    Wait,
    Refuse,
}

/// The state of a shard that decides about writes.
#[derive(Clone, Copy)]
struct Conditions {
    accepted: AcceptedWrites,
    room: Room,
    has_memory: bool,
    lacks_flush_space: bool,
    is_paused: bool,
    /// The log has capacity for a turn.
    has_capacity: bool,
    /// See `Shard::log_admits`.
    may_log: bool,
    /// The log can get no new segment, and its buffer may grow.
    may_buffer: bool,
}

impl Conditions {
    #[inline(always)]
    fn admission(self, kind: WriteKind) -> Admission {
        let fits = |deletes: bool| self.has_memory && (deletes || self.room != Room::Awaited);
        let fits_committed = |deletes| fits(deletes) || self.lacks_flush_space;
        let may_run = match kind {
            WriteKind::Command { deletes } | WriteKind::Commit { deletes_here: deletes, .. }
                if self.accepted.refuses(deletes) =>
            {
                return Admission::Refuse;
            }
            WriteKind::Command { deletes } | WriteKind::Commit { deletes, .. } => {
                fits(deletes) && self.may_log && !self.is_paused
            }
            WriteKind::FromReserve => self.may_log && !self.is_paused,
            WriteKind::Participant => fits_committed(true) && self.may_log,
            WriteKind::Piece { deletes } => fits(deletes),
            WriteKind::CommittedPiece { deletes } => fits_committed(deletes),
            WriteKind::Replicated { deletes } => {
                let has_room = deletes || self.room == Room::Enough;
                has_room && self.has_memory && !self.lacks_flush_space && self.has_capacity
            }
            WriteKind::Share => fits_committed(true) && (self.has_capacity || self.may_buffer),
        };
        if may_run { Admission::Accept } else { Admission::Wait }
    }
}

impl Shard {
    /// Inlined, so that each caller computes only the conditions that its kind of write needs.
    #[inline(always)]
    pub(crate) fn admission(&self, kind: WriteKind) -> Admission {
        let has_capacity = self.log.has_capacity();
        let conditions = Conditions {
            accepted: self.accepted_writes(),
            room: self.room,
            has_memory: !self.data.is_behind(),
            lacks_flush_space: self.lacks_flush_space,
            is_paused: self.is_paused,
            has_capacity,
            may_log: has_capacity || self.log_admits(),
            may_buffer: self.log_full && !self.is_relocating,
        };
        conditions.admission(kind)
    }

    #[inline]
    pub(crate) fn may_write(&self, kind: WriteKind) -> bool {
        self.admission(kind) == Admission::Accept
    }

    /// Whether the log has capacity for a turn. On a full disk less is enough, because only deletions are accepted.
    pub fn log_admits(&self) -> bool {
        self.log.has_capacity() || self.log_full && self.log.has_capacity_for_part(SPACE_FOR_DELETIONS)
    }

    /// Whether a command must wait because it may add data to a table that is at its ceiling.
    #[inline]
    pub(crate) fn holds_back(&self, call: &Call<'_>) -> bool {
        let tables = &self.data.bounded_tables;
        tables.has_waiting()
            && call.command.spec.has(flag::DENYOOM)
            && call.key_names().iter().any(|(table, _)| tables.waits(*table))
    }

    /// On a full disk: whether the log has capacity for this many bytes, and for deletions after them.
    pub fn has_space_beside_deletions(&self, bytes: u64) -> bool {
        self.log_full && self.log.has_capacity_beside_part(bytes, SPACE_FOR_DELETIONS)
    }

    /// Whether a full disk has used up the space for commands that need little.
    pub(crate) fn takes_only_deletions(&self) -> bool {
        self.log_full && !self.has_space_for_small_writes(0)
    }

    /// On a full disk: whether this many bytes fit into the space for commands that need little.
    pub(crate) fn has_space_for_small_writes(&self, bytes: u64) -> bool {
        self.log.has_capacity_beside_part(bytes, SPACE_FOR_SMALL_WRITES)
    }

    /// Whether a primary's record of this size fits although the disk is full, and leaves space for deletions.
    pub(crate) fn fits_though_full(&self, bytes: u64) -> bool {
        self.accepted_writes() == AcceptedWrites::Deletions
            && self.log.has_capacity_beside_part(bytes, SPACE_FOR_DELETIONS)
    }

    /// Whether the disk has no space for the next log segment or for RocksDB's files. Writes are then refused rather
    /// than delayed, since the wait could be endless. Writes that free space are still accepted.
    pub fn is_full(&self) -> bool {
        self.lacks_flush_space
            || self.room == Room::Lacking
            || (self.log_full && !self.log.has_capacity_beside_part(COMMIT_CAPACITY_BYTES, 1))
    }

    pub fn accepted_writes(&self) -> AcceptedWrites {
        if !self.is_full() {
            AcceptedWrites::Everything
        } else if !self.data.is_behind() && self.log.has_capacity_for_part(SPACE_FOR_DELETIONS) {
            AcceptedWrites::Deletions
        } else {
            AcceptedWrites::Nothing
        }
    }

    /// Whether the disk has no space for these effects. `little` means that the command adds little or no data.
    pub fn refuses(&self, effects: &[Effect], little: bool) -> bool {
        let is_short = || self.log_full && !self.log.has_capacity_for_part(SPACE_FOR_SMALL_WRITES);
        let only_deletes = || effects.iter().all(|effect| effect.change.deletes());
        !effects.is_empty()
            && match self.accepted_writes() {
                AcceptedWrites::Nothing => true,
                accepted => (accepted.refuses(little) || is_short()) && !only_deletes(),
            }
    }
}

#[cfg(test)]
mod tests {
    use super::AcceptedWrites::{Deletions, Everything, Nothing};
    use super::WriteKind::*;
    use super::*;

    #[test]
    fn each_kind_of_write_is_accepted_delayed_or_refused() {
        let well = Conditions {
            accepted: Everything,
            room: Room::Enough,
            has_memory: true,
            lacks_flush_space: false,
            is_paused: false,
            has_capacity: true,
            may_log: true,
            may_buffer: false,
        };
        let log_full =
            Conditions { accepted: Nothing, has_capacity: false, may_log: false, may_buffer: true, ..well };
        let columns = [
            well,
            Conditions { is_paused: true, ..well },
            Conditions { has_memory: false, ..well },
            Conditions { room: Room::Awaited, ..well },
            Conditions { has_capacity: false, may_log: false, ..well },
            Conditions { accepted: Deletions, room: Room::Lacking, ..well },
            Conditions { accepted: Deletions, lacks_flush_space: true, ..well },
            Conditions { accepted: Nothing, lacks_flush_space: true, has_memory: false, ..well },
            Conditions { accepted: Deletions, may_log: true, ..log_full },
            log_full,
        ];
        for (expected, kind) in [
            ("AWWWWRRRRR", Command { deletes: false }),
            ("AWWAWAARAR", Command { deletes: true }),
            ("AWAAWAAAAW", FromReserve),
            ("AWWWWRRRRR", Commit { deletes_here: false, deletes: false }),
            ("AWWWWAARAR", Commit { deletes_here: true, deletes: false }),
            ("AWWAWAARAR", Commit { deletes_here: true, deletes: true }),
            ("AAWAWAAAAW", Participant),
            ("AAWWAAAWAA", Piece { deletes: false }),
            ("AAWAAAAWAA", Piece { deletes: true }),
            ("AAWWAAAAAA", CommittedPiece { deletes: false }),
            ("AAWAAAAAAA", CommittedPiece { deletes: true }),
            ("AAWWWWWWWW", Replicated { deletes: false }),
            ("AAWAWAWWWW", Replicated { deletes: true }),
            ("AAWAWAAAAA", Share),
        ] {
            let initials = columns.map(|conditions| format!("{:?}", conditions.admission(kind)).remove(0));
            assert_eq!(String::from_iter(initials), expected, "{kind:?}");
        }
    }
}
