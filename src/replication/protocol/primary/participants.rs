//! Finds out whether a participant record is going to be sent, so that its commit record can wait for it.
//!
//! It is not if its stream has begun behind it. The commit record says only after which LSN it was logged, and a long
//! command may have let any number of other records come in between.

use super::Primary;
use haypile_base::slot::ShardId;
use haypile_storage::binlog::{Lsn, Participant};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Comes {
    Yes,
    /// The replica has it, or gets it with a copy.
    No,
    /// Its stream has to read on.
    Unknown,
}

impl Primary {
    /// For a commit record that is the next record of the stream `coordinator`.
    pub(super) fn comes(
        &self,
        (coordinator, commit_lsn): (ShardId, Lsn),
        participant: &Participant,
    ) -> Comes {
        let stream = &self.streams[usize::from(participant.shard.0)];
        if stream.will_send_behind(participant.after) {
            return Comes::Yes;
        }
        if !stream.is_flowing() || stream.numbers.is_none() {
            return Comes::No;
        }
        let Some(latest) = self.latest_lsn((coordinator, commit_lsn), participant) else { return Comes::Yes };
        // The participant records of one coordinator shard are in the order of their commit records.
        match stream.next_participant(coordinator, commit_lsn) {
            Some(of) if of == commit_lsn => Comes::Yes,
            None if !stream.has_read_upto(latest) => Comes::Unknown,
            _ => Comes::No,
        }
    }

    /// The highest LSN that a participant record can have. None if it was not logged yet when its stream began.
    pub(super) fn latest_lsn(
        &self,
        (coordinator, commit_lsn): (ShardId, Lsn),
        participant: &Participant,
    ) -> Option<Lsn> {
        let numbers = |shard: ShardId| self.streams[usize::from(shard.0)].numbers.as_ref();
        let (of_commit, own) = (numbers(coordinator)?, numbers(participant.shard)?);
        // What a start has not logged again was on a disk that is gone.
        let is_over = commit_lsn <= of_commit.started_at || own.has_logged(coordinator, participant.number);
        is_over.then_some(own.upto)
    }
}
