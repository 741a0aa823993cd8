//! Leaves out what haypile does not support, with `replica-skip-unsupported`, and reports it.

use haypile_replication::from_redis::commands::Command;
use haypile_replication::from_redis::skipped_keys::SkippedKeys;
use haypile_replication::from_redis::unsupported::{Listed, Substitute, Unsupported, readable};
use haypile_replication::from_redis::{SharedStatus, update};

pub const SKIP_OPTION: &str = "`replica-skip-unsupported yes`";

/// What has been left out since the last copy began.
#[derive(Default)]
pub struct Skipping {
    pub is_allowed: bool,
    /// The offset behind the last command that has changed `keys`.
    changed_at: u64,
    listed: Listed,
    keys: SkippedKeys,
}

impl Skipping {
    pub fn begin_copy(&mut self) {
        *self = Skipping { is_allowed: self.is_allowed, ..Skipping::default() };
    }

    pub fn note_stored(&mut self, what: &Unsupported, expire_ms: Option<u64>, status: &SharedStatus) {
        self.keys.note_stored(what, expire_ms);
        self.note_change(0);
        self.list(what, status);
    }

    /// What must run in the place of a command of the stream. `is_known`: this server has a command of that name.
    ///
    /// # Errors
    /// It can neither run nor be left out.
    pub fn substitute(
        &mut self,
        command: &Command<'_>,
        is_known: bool,
        status: &SharedStatus,
    ) -> Result<Option<Substitute>, String> {
        let Command { name, bytes, db, .. } = *command;
        let what = match Unsupported::of(name, bytes, db) {
            None if is_known => {
                let keeping_ttl = self.keys.note(bytes, db);
                self.note_change(command.done_at);
                return Ok(keeping_ttl
                    .or_else(|| self.is_allowed.then(|| Substitute::of_any_type(name, bytes, db))?));
            }
            Some(what) if !self.is_allowed => return Err(what.refusal(SKIP_OPTION)),
            None if !self.is_allowed => {
                let name = readable(name.to_ascii_uppercase().as_bytes());
                return Err(format!(
                    "unknown command {name}: {SKIP_OPTION} leaves it out, and REPLICAOF host port force copies everything again"
                ));
            }
            Some(what) => what,
            None => {
                // It may have changed a key of a type that haypile has.
                update(status, |status| {
                    status.unknown_commands += 1;
                    // A write at which the stream has stopped is counted already.
                    status.stream_errors += u64::from(!std::mem::take(&mut status.is_stopped));
                });
                Unsupported::Command(name.to_ascii_uppercase())
            }
        };
        self.keys.note_unsupported(bytes, db);
        self.note_change(command.done_at);
        self.list(&what, status);
        Ok(Some(Substitute::of_unsupported(name, &what)))
    }

    fn note_change(&mut self, offset: u64) {
        if self.keys.take_changed() {
            self.changed_at = offset;
        }
    }

    /// False if the expiry times of skipped keys already follow commands that would come again.
    pub fn may_resume_at(&self, offset: u64) -> bool {
        self.changed_at <= offset
    }

    /// Logs and counts something that is left out, once.
    fn list(&mut self, what: &Unsupported, status: &SharedStatus) {
        if self.listed.is_new(what) {
            tracing::warn!(%what, "left out, since haypile does not support it");
            update(status, |status| status.skipped += 1);
        }
    }

    pub fn has_keys(&self) -> bool {
        !self.keys.is_empty()
    }
}
