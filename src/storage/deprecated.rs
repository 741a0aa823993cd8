//! Items that haypile no longer uses, such as the earlier names of methods. They stay for programs that use the library.

use crate::binlog::Writer;
use crate::checkpoint::status::{LastSave, Saves};
use crate::store::row::Version;
use crate::store::{
    CandidateChunks, CopiedFiles, ElementRange, Elements, FlushJob, FrozenMemtable, Generation, IngestJob,
    Memtable, MemtableFiles, Piece, PrepareIngestJob, Store, StoreError, SystemRows, Trace, View, Wanted,
};
use haypile_base::limits::{READ_AHEAD_BYTES, READ_AHEAD_ENTRIES};
use haypile_base::slot::ShardId;
use std::sync::{Arc, MutexGuard};

impl Writer {
    #[deprecated(note = "use `has_capacity`")]
    pub fn has_room(&self) -> bool {
        self.has_capacity()
    }

    #[deprecated(note = "use `has_capacity_for_part`")]
    pub fn has_room_for_part(&self, part: u64) -> bool {
        self.has_capacity_for_part(part)
    }

    #[deprecated(note = "use `has_capacity_for`")]
    pub fn has_room_for(&self, bytes: u64) -> bool {
        self.has_capacity_for(bytes)
    }

    #[deprecated(note = "use `has_capacity_beside_part`")]
    pub fn has_room_beside_part(&self, bytes: u64, part: u64) -> bool {
        self.has_capacity_beside_part(bytes, part)
    }

    #[deprecated(note = "use `request_capacity_beside_turn`")]
    pub fn ask_for_room_beside_turn(&mut self, bytes: u64) {
        self.request_capacity_beside_turn(bytes)
    }
}

impl Saves {
    #[deprecated(note = "use `lock`")]
    pub fn look(&self) -> MutexGuard<'_, LastSave> {
        self.lock()
    }
}

impl Memtable {
    #[deprecated(note = "use `complete_elements`")]
    pub fn whole(&self, generation: Generation, name: &[u8], version: Version) -> Option<&Elements> {
        self.complete_elements(generation, name, version)
    }
}

impl Store {
    #[deprecated(note = "use `next_generation`")]
    pub fn next_incarnation(&self) -> Result<Generation, StoreError> {
        self.next_generation()
    }

    #[deprecated(note = "use `participant_record_applied`")]
    pub fn part_applied(&self, coordinator: ShardId) -> Result<u64, StoreError> {
        self.participant_record_applied(coordinator)
    }

    #[deprecated(note = "use `commit_record_floor`")]
    pub fn whole_floor(&self) -> Result<u64, StoreError> {
        self.commit_record_floor()
    }

    #[deprecated(note = "use `flush_job`")]
    pub fn files_job(&self, number: u64, frozen: Arc<FrozenMemtable>) -> FlushJob {
        self.flush_job(number, frozen)
    }

    #[deprecated(note = "use `ingest_job`")]
    pub fn take_job(&self, files: MemtableFiles, copied: Vec<CopiedFiles>) -> IngestJob {
        self.ingest_job(files, copied)
    }

    #[deprecated(note = "use `prepare_ingest_job`")]
    pub fn intake_job(&self, number: u64, pieces: Vec<Piece>) -> PrepareIngestJob {
        self.prepare_ingest_job(number, pieces)
    }
}

impl Wanted {
    #[deprecated(note = "use `elements_up_to`")]
    pub fn elements(range: &ElementRange) -> Wanted {
        Wanted::elements_up_to(range, READ_AHEAD_ENTRIES, READ_AHEAD_BYTES)
    }
}

impl SystemRows {
    #[deprecated(note = "use `next_generation`")]
    pub fn next_incarnation(&mut self, next: Generation) {
        self.next_generation(next)
    }

    #[deprecated(note = "use `participant_record_applied`")]
    pub fn part_applied(&mut self, coordinator: ShardId, number: u64) {
        self.participant_record_applied(coordinator, number)
    }

    #[deprecated(note = "use `commit_record_floor`")]
    pub fn whole_floor(&mut self, lsn: u64) {
        self.commit_record_floor(lsn)
    }
}

impl<'m> Trace<'m> {
    #[deprecated(note = "use `chunks`")]
    pub fn place(&self) -> CandidateChunks<'m> {
        self.chunks()
    }
}

impl<'d> View<'d> {
    #[deprecated(note = "use `generations`")]
    pub fn incarnations(&self) -> Result<Vec<Generation>, StoreError> {
        self.generations()
    }
}
