//! The commit of a distributed transaction, as its coordinator drives it: in two phases if several slots are written.

use super::attempt::Attempt;
use super::decisions;
use crate::conn::scope::{now_ms, sleep, until};
use crate::conn::transactions::links::Remote;
use crate::conn::transactions::messages::{Failure, Request, TableSlot, Work};
use haypile_base::error::ClientError;
use haypile_base::limits::distributed::{ATTEMPT_MS, SILENCE_MS};
use haypile_base::slot::assignment::Peer;
use haypile_base::{invariant, sometimes};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The pause before the home is asked again for the outcome.
const ASK_AGAIN_MS: u64 = 50;

fn unknown(peer: &Peer) -> Failure {
    ClientError::new(format!("ERR {peer} has this slot, and was lost: the command may have run there or not"))
        .into()
}

/// Waits for one response from each session. Fails if one fails, or after `ATTEMPT_MS`.
async fn all_done(remotes: impl Iterator<Item = &Remote>) -> Result<(), Failure> {
    let all = async {
        for remote in remotes {
            remote.receive().await?;
        }
        Ok(())
    };
    until(now_ms() + ATTEMPT_MS, all).await.unwrap_or(Err(Failure::Unavailable))
}

/// Applies the work of all nodes, or of none. After `Failure::Error` the outcome may be unknown. After any other
/// failure nothing was applied, so the transaction may be retried.
pub(super) async fn commit(attempt: &Attempt, mut works: BTreeMap<Arc<Peer>, Work>) -> Result<(), Failure> {
    let (readers, writers): (Vec<_>, Vec<_>) =
        attempt.nodes.iter().partition(|(peer, _)| !works.contains_key(*peer));
    // All latches are held at this point. A node that has only been read must have held them until now, and need not
    // any longer.
    readers.iter().for_each(|(_, remote)| remote.send(Request::Release { awaits_copies: false }));
    let readers = readers.into_iter().map(|(_, remote)| remote);
    let own = attempt.map.own().filter(|own| works.contains_key(*own));
    let Some((peer, mut work)) = own.and_then(|own| works.remove_entry(own)).or_else(|| works.pop_first())
    else {
        return all_done(readers).await;
    };
    let home = (work.effects[0].table, work.effects[0].slot);
    // The other slots of the home's node are prepared too, since an election may give them to different nodes.
    let effects: Vec<_> = work.effects.extract_if(.., |effect| (effect.table, effect.slot) != home).collect();
    if works.is_empty() && effects.is_empty() {
        all_done(readers).await?;
        check_all_answered(attempt);
        let committed = attempt.nodes[&peer].call(Request::Commit { work, prepared: Vec::new() });
        return match until(now_ms() + ATTEMPT_MS, committed).await {
            Some(Err(Failure::Lost)) | None => Err(unknown(&peer)),
            Some(response) => response.map(drop),
        };
    }
    if !effects.is_empty() {
        works.insert(peer.clone(), Work { effects, events: std::mem::take(&mut work.events), ..work });
    }
    let slots = works.values().flat_map(|work| &work.effects).map(|effect| (effect.table, effect.slot));
    let prepared = slots.collect::<BTreeSet<TableSlot>>().into_iter().collect();
    invariant!(attempt.nodes.contains_key(&peer), "the home's session is open before anything is prepared");
    let preparers: Vec<&Remote> = works.keys().map(|peer| &attempt.nodes[peer]).collect();
    for (remote, (_, work)) in preparers.iter().zip(works) {
        remote.send(Request::Prepare { home, work });
    }
    let outcome = match all_done(readers.chain(preparers.iter().copied())).await {
        Ok(()) => {
            check_all_answered(attempt);
            sometimes!(AllPrepared);
            decide(attempt, &peer, home, Request::Commit { work, prepared }).await?
        }
        failed => failed,
    };
    decisions::check_outcome(attempt.id, home, outcome.is_ok());
    writers.iter().for_each(|(_, remote)| remote.send(Request::Finish { commits: outcome.is_ok() }));
    if outcome.is_ok() {
        // Answer the client only when the effects are applied, because KEYS, WAIT and reads at replicas do not wait for
        // latches. A node that fails now applies them later.
        let finished = async {
            for remote in preparers {
                _ = remote.receive().await;
            }
        };
        until(now_ms() + SILENCE_MS, finished).await;
    }
    outcome
}

fn check_all_answered(Attempt { id, nodes, .. }: &Attempt) {
    invariant!(
        nodes.values().all(|remote| !remote.is_asked.get()),
        "all participants have answered before transaction {id:x} commits"
    );
}

/// Has the home log the decision. Returns whether it has, or fails if that is unknown. The participants then ask the
/// home themselves.
async fn decide(
    attempt: &Attempt,
    peer: &Arc<Peer>,
    home: TableSlot,
    commit: Request,
) -> Result<Result<(), Failure>, Failure> {
    let began_ms = now_ms();
    match until(began_ms + ATTEMPT_MS, attempt.nodes[peer].call(commit)).await {
        Some(Err(Failure::Lost)) | None => {}
        Some(response) => return Ok(response.map(drop)),
    }
    let ask = async {
        loop {
            match decisions::has_committed(attempt.id, home).await {
                Ok(has_committed) => return has_committed,
                Err(_) => sleep(ASK_AGAIN_MS).await,
            }
        }
    };
    let until_ms = (now_ms() + ATTEMPT_MS).min(began_ms + 2 * ATTEMPT_MS);
    // After the deadline, a missing decision does not prove an abort: this process may have been suspended until the
    // decision was deleted.
    match until(until_ms, ask).await {
        Some(true) => Ok(Ok(())),
        Some(false) if now_ms() <= until_ms => Ok(Err(Failure::Unavailable)),
        _ => Err(unknown(peer)),
    }
}
