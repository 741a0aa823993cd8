//! Reads what the primary sends, and collects its records for the shards. Unless there is little, a worker does that.
//!
//! The worker only changes the state machine. The link passes the records on afterwards, so to the rest of the node it is as
//! if they had arrived then.

use crate::common::wire::Wire;
use haypile_base::knobs;
use haypile_base::slot::ShardId;
use haypile_engine::scheduler::messages::ShardBatch;
use haypile_engine::scheduler::messages::replication::run::Run;
use haypile_replication::protocol::decode::WireError;
use haypile_replication::protocol::replica::{Action, Event, Replica};
use haypile_replication::protocol::wire::Message;

/// A job reads about so much. The link then sends acknowledgements, and the shards get to work.
pub(super) const READ_MAX_BYTES: usize = 1 << 20;

/// The records that have not been sent to the shards yet, by shard. Each shard's runs precede its batches.
#[derive(Default)]
pub(super) struct Pending {
    pub runs: Vec<Vec<Run>>,
    pub batches: Vec<Vec<ShardBatch>>,
}

impl Pending {
    pub fn new(shards: usize) -> Pending {
        Pending { runs: vec![Vec::new(); shards], batches: vec![Vec::new(); shards] }
    }

    pub fn is_empty(&self) -> bool {
        self.runs.iter().all(Vec::is_empty) && self.batches.iter().all(Vec::is_empty)
    }

    pub fn clear(&mut self) {
        *self = Pending::new(self.batches.len());
    }

    /// A run behind a batch is decoded, since it may become part of that batch's transaction.
    fn add_run(&mut self, shard: ShardId, run: Run) -> Result<(), WireError> {
        let at = usize::from(shard.0);
        if self.batches[at].is_empty() {
            self.runs[at].push(run);
        } else {
            self.batches[at].extend(run.batches().map_err(|error| WireError(error.0))?);
        }
        Ok(())
    }
}

/// What a job leaves to the link.
#[derive(Default)]
pub(super) struct Received {
    pub has_records: bool,
    /// Copies of the records, under `HAYPILE_KNOBS`.
    pub to_check: Vec<ShardBatch>,
    pub actions: Vec<Action>,
    /// The job has stopped at this message.
    pub message: Option<Message>,
}

impl Received {
    /// Handles the messages that were read, up to one that needs the link.
    pub fn take(
        &mut self,
        wire: &mut Wire,
        machine: &mut Replica,
        pending: &mut Pending,
    ) -> Result<(), WireError> {
        let mut actions = Vec::new();
        while self.actions.last() != Some(&Action::Disconnect)
            && let Some(message) = wire.next()?
        {
            if matches!(
                message,
                Message::Welcome { .. }
                    | Message::CopyBegin { .. }
                    | Message::Functions { .. }
                    | Message::Publish(_)
            ) {
                self.message = Some(message);
                break;
            }
            machine.handle(Event::Received(message), &mut actions);
            for action in actions.drain(..) {
                self.perform(action, pending)?;
            }
        }
        Ok(())
    }

    fn perform(&mut self, action: Action, pending: &mut Pending) -> Result<(), WireError> {
        match action {
            Action::Apply { shard, portion: batch } => {
                self.to_check.extend(knobs::are_on().then(|| batch.clone()));
                pending.batches[usize::from(shard.0)].push(batch);
            }
            Action::ApplyRun { shard, run } => {
                // A run that cannot be decoded is refused when it is applied.
                self.to_check.extend(knobs::are_on().then(|| run.batches()).into_iter().flatten().flatten());
                pending.add_run(shard, run)?;
            }
            action => {
                self.actions.push(action);
                return Ok(());
            }
        }
        self.has_records = true;
        Ok(())
    }
}
