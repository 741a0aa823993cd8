//! Checks the Raft messages of other members before `openraft` gets them. It trusts its peers, and panics on some of
//! the messages that no correct one sends.

use super::types::{AppendEntriesResponse, LogId, Types, Vote};
use super::{Id, RegistryRequest, generation};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};

/// Terms and indexes are counted on from those of other members, so they must leave room for that.
const NUMBERS_END: u64 = 1 << 62;

/// Why a member refuses a request.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unfit {
    #[error("no member of the registry sends such a request")]
    Malformed,
    #[error("the registry has been rescued, and the sender's log is from before that")]
    Superseded,
    #[error(
        "this node has applied entries of the registry that the leader's log lacks, as most voters have gone back in \
         time: stop all nodes, run `haypile cluster rescue-registry` with the data directory of only one that says \
         this, and start that one first"
    )]
    Ahead,
}

/// `own` is this member's id, and `applied` the last entry that it has applied.
pub fn request(ask: &RegistryRequest, own: Id, applied: Option<LogId>) -> Result<(), Unfit> {
    let (vote, ids, is_sound): (&Vote, Vec<LogId>, bool) = match ask {
        RegistryRequest::Vote(_, request) => (&request.vote, Vec::new(), true),
        RegistryRequest::Append(_, request) => {
            let ids = request.entries.iter().map(|entry| entry.log_id);
            let ids = ids.chain(request.prev_log_id).chain(request.leader_commit);
            (&request.vote, ids.collect(), is_one_log(request))
        }
        RegistryRequest::Install(_, vote, meta, _) => (vote, Vec::from_iter(meta.last_log_id), true),
        _ => return Ok(()),
    };
    let is_huge = |id: &LogId| id.index.max(id.leader_id.term) >= NUMBERS_END;
    if !is_sound || !vote_fits(vote) || vote.leader_id.node_id == own || ids.iter().any(is_huge) {
        return Err(Unfit::Malformed);
    }
    let furthest = match ask {
        RegistryRequest::Vote(_, request) => request.last_log_id,
        _ => ids.iter().copied().max_by_key(|id| id.index),
    };
    if generation::is_superseded(furthest, vote) {
        return Err(Unfit::Superseded);
    }
    // A leader lacks committed entries if most voters have gone back in time. Its commit index would move this one
    // backwards.
    if applied.is_some_and(|applied| ids.iter().any(|id| *id > applied && id.index <= applied.index)) {
        return Err(Unfit::Ahead);
    }
    Ok(())
}

/// Whether the entries follow each other, and the committed one can be in the same log.
fn is_one_log(request: &AppendEntriesRequest<Types>) -> bool {
    let mut last = request.prev_log_id;
    for entry in &request.entries {
        let is_next = entry.log_id.index.checked_sub(1) == last.map(|last| last.index);
        if !is_next || Some(entry.log_id) <= last {
            return false;
        }
        last = Some(entry.log_id);
    }
    request.leader_commit.zip(last).is_none_or(|(commit, last)| commit >= last || commit.index < last.index)
}

pub fn vote_fits(vote: &Vote) -> bool {
    vote.leader_id.term < NUMBERS_END
}

/// What a response means for entries that follow `previous` and end with `last`. None if no member responds so.
pub fn append_result(
    response: AppendEntriesResponse,
    previous: Option<LogId>,
    last: Option<LogId>,
) -> Option<AppendResult<Types>> {
    match response {
        AppendEntriesResponse::Success => Some(Ok(last)),
        AppendEntriesResponse::Conflict => {
            previous.map(|log_id| Err(AppendError::Conflict { log_id, hint: None }))
        }
        AppendEntriesResponse::HigherVote(vote) => {
            vote_fits(&vote).then_some(Err(AppendError::HigherVote(vote)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::{Entry, EntryPayload};

    const OWN: Id = 1;
    const LEADER: Id = 2;

    fn at(term: u64, index: u64) -> LogId {
        openraft::testing::log_id::<Types>(term, LEADER, index)
    }

    fn append(previous: LogId, ids: &[LogId], commit: LogId) -> AppendEntriesRequest<Types> {
        AppendEntriesRequest {
            vote: Vote::new_committed(3, LEADER),
            prev_log_id: Some(previous),
            entries: ids.iter().map(|id| Entry { log_id: *id, payload: EntryPayload::Blank }).collect(),
            leader_commit: Some(commit),
        }
    }

    #[test]
    fn only_entries_that_continue_the_log_reach_raft() {
        let fits = |append| request(&RegistryRequest::Append(OWN, append), OWN, Some(at(2, 5))).is_ok();
        let good = || append(at(2, 5), &[at(2, 6), at(3, 7)], at(2, 6));
        assert!(fits(good()) && fits(append(at(1, 2), &[], at(3, 90))));
        assert!(!fits(append(at(2, 5), &[at(2, 7)], at(2, 5))), "a gap");
        assert!(!fits(append(at(2, 5), &[at(1, 6)], at(1, 4))), "a term falls");
        assert!(!fits(append(at(2, 5), &[at(3, 6)], at(2, 90))), "the commit is beyond the log");
        assert!(!fits(append(at(2, 3), &[at(3, 4)], at(3, 4))), "it replaces an applied entry");
        assert!(!fits(append(at(3, u64::MAX), &[], at(2, 5))));
        assert!(!fits(AppendEntriesRequest { vote: Vote::new_committed(u64::MAX, LEADER), ..good() }));
        assert!(!fits(AppendEntriesRequest { vote: Vote::new_committed(3, OWN), ..good() }));
        let members = serde_json::from_str::<openraft::Membership<Id, openraft::BasicNode>>;
        assert!(members(r#"{"configs":[[1]],"nodes":{"1":{"addr":"a:1"}}}"#).is_ok());
        assert!(members(r#"{"configs":[[1]],"nodes":{}}"#).is_err(), "a voter has no address");
    }

    #[test]
    fn a_log_from_before_a_rescue_is_not_elected_after_it() {
        let (vote, first) = generation::next(LEADER, Some(at(2, 5)), &Vote::new(2, LEADER));
        let fits = |ask| request(&ask, OWN, Some(at(3, 90))).is_ok();
        let stands = |last| RegistryRequest::Vote(OWN, openraft::raft::VoteRequest::new(vote, Some(last)));
        assert!(fits(stands(first)) && !fits(stands(at(3, 90))));
        let leads =
            |last| RegistryRequest::Append(OWN, AppendEntriesRequest { vote, ..append(last, &[], last) });
        assert!(fits(leads(first)) && !fits(leads(at(3, 90))));
    }

    #[test]
    fn only_responses_that_fit_their_request_reach_raft() {
        let fits = |response, previous| append_result(response, previous, previous).is_some();
        assert!(fits(AppendEntriesResponse::Conflict, Some(at(1, 1))));
        assert!(!fits(AppendEntriesResponse::Conflict, None));
        assert!(!fits(AppendEntriesResponse::HigherVote(Vote::new(u64::MAX, LEADER)), None));
        assert!(serde_json::from_str::<AppendEntriesResponse>(r#"{"PartialSuccess":null}"#).is_err());
    }
}
