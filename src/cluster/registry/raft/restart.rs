//! A member that restarts may have an older file than the one whose entries it has acknowledged. Its vote could then
//! elect a leader that lacks committed entries. So it first asks the other voters where their logs end.

use super::links::Links;
use super::types::LogId;
use super::{Id, RegistryRequest, RegistryResponse};
use haypile_base::limits::RESTART_WAIT_MS;
use haypile_base::util::locked;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const ASK_EVERY: Duration = Duration::from_millis(100);

/// Whom a member may vote for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Candidates {
    /// Some voters have not answered yet.
    Nobody,
    /// Those whose log reaches so far. The member's own is shorter.
    From(Option<LogId>),
    /// Those that Raft allows, and itself.
    Any,
}

impl Candidates {
    pub fn include(self, last_log: Option<LogId>) -> bool {
        match self {
            Candidates::Nobody => false,
            Candidates::From(least) => last_log >= least,
            Candidates::Any => true,
        }
    }
}

/// Returns when the member with this id may vote as usual, and narrows `candidates` until then. `voters`: their
/// addresses, which are unknown until Raft has read its log.
pub async fn confirm_log(
    (id, links): (Id, &Arc<Links>),
    last_log: impl Fn() -> Option<LogId>,
    voters: impl Fn() -> BTreeMap<Id, String>,
    candidates: &Mutex<Candidates>,
) {
    let catch_up = async {
        let mut ends = BTreeMap::from([(id, last_log())]);
        loop {
            let voters = voters();
            for (id, address) in &voters {
                if !ends.contains_key(id)
                    && let Ok(RegistryResponse::Is(facts)) =
                        links.ask_soon(address, RegistryRequest::Who).await
                {
                    ends.insert(facts.id, facts.last_log);
                    // Nodes may have swapped their addresses, or the voter has lost its file and has no log any more.
                    ends.extend((!voters.contains_key(&facts.id)).then_some((*id, None)));
                }
            }
            if !voters.is_empty() && voters.keys().all(|id| ends.contains_key(id)) {
                let newest = ends.values().max().copied().flatten();
                if last_log() >= newest {
                    return;
                }
                *locked(candidates) = Candidates::From(newest);
            }
            sleep(ASK_EVERY).await;
        }
    };
    // Even a longer log is not awaited for ever: it may end with entries that a lost leader never committed.
    if last_log().is_some() && timeout(Duration::from_millis(RESTART_WAIT_MS), catch_up).await.is_err() {
        tracing::info!("this node votes in the registry, although not all voters have confirmed its log");
    }
    *locked(candidates) = Candidates::Any;
}
