//! Reads what the primary sends, and collects its records for the shards. Unless there is little, a worker does that.
//!
//! The worker only changes the state machine. The link passes the records on afterwards, so to the rest of the node it is as
//! if they had arrived then.

use super::PrimaryLink;
use crate::common::wire::{LinkError, Wire};
use crate::common::workers::short_job_bytes;
use haypile_base::knobs;
use haypile_base::slot::ShardId;
use haypile_engine::scheduler::messages::ShardBatch;
use haypile_engine::scheduler::messages::run::Run;
use haypile_replication::protocol::decode::WireError;
use haypile_replication::protocol::replica::{Action, Event, Replica};
use haypile_replication::protocol::wire::Message;

/// A job reads about so much. The link then sends acknowledgements, and the shards get to work.
const READ_MAX_BYTES: usize = 1 << 20;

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
struct Received {
    has_records: bool,
    /// Copies of the records, under `HAYPILE_KNOBS`.
    to_check: Vec<ShardBatch>,
    actions: Vec<Action>,
    /// The job has stopped at this message.
    message: Option<Message>,
}

impl PrimaryLink {
    pub(super) async fn take_messages(&mut self) {
        if let Err(error) = self.read_messages().await {
            self.lost(&error.to_string());
        }
    }

    async fn read_messages(&mut self) -> Result<(), LinkError> {
        let Some(wire) = &mut self.wire else { return Ok(()) };
        let count = wire.read_at_most(short_job_bytes())?;
        if count == 0 {
            return wire.flush();
        }
        let (mut may_have_more, mut ended) = (count == short_job_bytes(), Ok(()));
        self.handle(Event::Heard);
        while let Some(mut wire) = self.wire.take() {
            let (bytes, reads) = (wire.undecoded_bytes(), std::mem::take(&mut may_have_more));
            let (mut machine, mut pending) = (self.machine.lend(), std::mem::take(&mut self.pending));
            let job = move || {
                let mut received = Received::default();
                // An error of the socket comes after what was read before it.
                let read = if reads { wire.read_all(READ_MAX_BYTES) } else { Ok(()) };
                let taken = received.take(&mut wire, &mut machine, &mut pending);
                (received, (taken, read), machine, pending, Some(wire))
            };
            let (received, (taken, read));
            (received, (taken, read), self.machine, self.pending, self.wire) =
                self.workers.run(bytes, job).await;
            let Received { has_records, to_check, actions, message } = received;
            if has_records {
                self.forget_offset_of_other();
            }
            to_check.iter().for_each(|batch| self.check_batch(batch));
            actions.into_iter().for_each(|action| self.perform(action));
            taken?;
            ended = ended.and(read);
            let Some(message) = message else { break };
            self.take_message(message).await;
        }
        if self.wire.is_some() { ended } else { Ok(()) }
    }

    async fn take_message(&mut self, message: Message) {
        match message {
            Message::Welcome { node, .. }
                if self.slots.as_ref().is_some_and(|slots| self.primaries.rule_out(&node, slots)) =>
            {
                self.lost("another node has the address of the primary");
            }
            Message::CopyBegin { ref slots, .. } => match self.begin_copy(slots).await {
                Ok(()) => self.handle(Event::Received(message)),
                Err(why) => self.lost(&why),
            },
            Message::Functions { dump } => self.side_messages.take_functions(dump),
            Message::Publish(message) => self.side_messages.take_publication(&self.machine, message),
            message => self.handle(Event::Received(message)),
        }
    }
}

impl Received {
    /// Handles the messages that were read, up to one that needs the link.
    fn take(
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
