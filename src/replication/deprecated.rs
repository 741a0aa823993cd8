//! Items that haypile no longer uses, such as the earlier names of methods. They stay for programs that use the library.

use crate::archive::location::{Location, Retrying};
use crate::archive::status::{ArchiveStatus, Archived};
use crate::protocol::history::DroppedTails;
use crate::protocol::primary::LogRecord;
use crate::protocol::status::{SharedStatus, Status};
use std::sync::MutexGuard;

impl Location {
    #[deprecated(note = "use `on_retry`")]
    pub fn telling(self, observer: impl Fn(Retrying) + Send + Sync + 'static) -> Location {
        self.on_retry(observer)
    }
}

impl ArchiveStatus {
    #[deprecated(note = "use `lock`")]
    pub fn look(&self) -> MutexGuard<'_, Archived> {
        self.lock()
    }
}

impl DroppedTails {
    #[deprecated(note = "use `unrelated_slots`")]
    pub fn strange(&self) -> usize {
        self.unrelated_slots()
    }
}

impl LogRecord {
    #[deprecated(note = "use `memory_bytes`")]
    pub fn room_bytes(&self) -> usize {
        self.memory_bytes()
    }
}

impl SharedStatus {
    #[deprecated(note = "use `snapshot`")]
    pub fn look(&self) -> Status {
        self.snapshot()
    }
}
