//! `rescue-registry` begins a new generation of the registry: its term and its index leap beyond all that the other
//! members can reach. For Raft they then only lag, so they need no new id, and a snapshot replaces their logs.
//!
//! A member learns the new term from the first one that it asks, and keeps it with its vote. From then on it cannot
//! help to elect a leader in the earlier generation, and no log of that generation is elected in the new one.

use super::Id;
use super::types::{LogId, Vote};

/// The bits of a term or an index that count within a generation. Those above them are the generation.
const BITS: u32 = 44;

pub fn of_log(last: Option<LogId>) -> u64 {
    last.map_or(0, |last| last.index >> BITS)
}

fn of_vote(vote: &Vote) -> u64 {
    vote.leader_id.term >> BITS
}

/// Whether the vote is of a later generation than the log that reaches `last`.
pub fn is_superseded(last: Option<LogId>, vote: &Vote) -> bool {
    of_log(last) < of_vote(vote)
}

/// The vote and the last entry with which the member `id` begins a generation after all that it knows of.
pub fn next(id: Id, last: Option<LogId>, vote: &Vote) -> (Vote, LogId) {
    let first = (of_log(last).max(of_vote(vote)) + 1) << BITS;
    let vote = Vote::new(first, id);
    (vote, LogId::new(vote.leader_id, first))
}
