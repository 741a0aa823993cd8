//! Changes the members of the registry's Raft group, on its leader.

use super::member::Member;
use super::{Id, RegistryRequest, RegistryResponse};
use crate::registry::voters::VoterChange;
use haypile_base::util::locked;
use haypile_base::{invariant, sometimes};
use openraft::{BasicNode, ChangeMembers};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::timeout;

/// How long a new member may take to catch up.
const CATCH_UP_WAIT: Duration = Duration::from_secs(20);
/// How long a leader that steps down waits for the election of another.
const STEP_DOWN_WAIT: Duration = Duration::from_secs(4);

impl Member {
    /// Makes the change that was asked for, or clears up after one that was interrupted.
    pub async fn lead(&self) -> Result<(), String> {
        let Ok(_one) = self.changing.try_lock() else { return Ok(()) };
        let members = self.metrics().membership_config.membership().clone();
        let wanted = locked(&self.wanted).take();
        let learners: BTreeSet<Id> = members.non_write_voter_ids().collect();
        match (&members.get_joint_config()[..], wanted) {
            // In joint consensus, the group needs a majority of both the old and the new voters.
            ([_, .., last], _) => self.set_voters(last.clone()).await,
            ([voters], Some(wanted)) if *voters == wanted.from => self.replace(wanted).await,
            _ if !learners.is_empty() => self.change(ChangeMembers::RemoveNodes(learners)).await,
            _ => Ok(()),
        }
    }

    async fn replace(&self, VoterChange { from, to }: VoterChange) -> Result<(), String> {
        let (known, mut reached) = (self.logged_voters().addresses, 0);
        for (id, address) in &to {
            let is_there = self.is_at(address, *id).await;
            let (is_new, has_moved) = (!from.contains(id), known.get(id).is_some_and(|at| at != address));
            if is_new && !is_there {
                return Err(format!("its leader does not reach {address}"));
            }
            if has_moved && is_there {
                self.change(ChangeMembers::SetNodes(BTreeMap::from([(*id, BasicNode::new(address))])))
                    .await?;
            }
            if is_new {
                self.catch_up(*id, address).await?;
            }
            reached += usize::from(is_there);
        }
        if 2 * reached <= to.len() {
            return Err("most of the next voters do not answer".into());
        }
        if from.iter().eq(to.keys()) {
            return Ok(());
        }
        let voters = to.values().cloned().collect::<Vec<_>>().join(" ");
        tracing::info!(voters, "the registry gets other voters");
        sometimes!(VotersChanged);
        // Also a leader that is to go stays for now, so that only nodes that stay can succeed it.
        let next: BTreeSet<Id> = to.keys().copied().chain([self.id]).collect();
        if next != from {
            self.set_voters(next).await?;
        }
        if to.contains_key(&self.id) { Ok(()) } else { self.step_down().await }
    }

    /// A leader never removes itself. If it then restarted as the only node with that entry, it would neither
    /// stand for election nor vote for the shorter logs of the others.
    async fn set_voters(&self, voters: BTreeSet<Id>) -> Result<(), String> {
        match voters.contains(&self.id) {
            true => self.change(ChangeMembers::ReplaceAllVoters(voters)).await,
            false => self.step_down().await,
        }
    }

    /// Earlier releases know no leader transfer, so this node is silent until the others have elected.
    async fn step_down(&self) -> Result<(), String> {
        sometimes!(RegistryLeaderSteppedDown);
        self.steps_down.store(true, Ordering::Relaxed);
        self.raft.runtime_config().heartbeat(false);
        let wait = self.raft.wait(Some(STEP_DOWN_WAIT));
        let elected = wait.metrics(|now| now.current_leader != Some(self.id), "another leader").await;
        self.raft.runtime_config().heartbeat(true);
        self.steps_down.store(false, Ordering::Relaxed);
        elected.map(drop).map_err(|_| "no other voter takes the lead".to_owned())
    }

    /// Sends no more heartbeats and stands for no election, for good. An only member goes on answering this node.
    pub fn resign(&self) {
        if !self.others().is_empty() {
            self.steps_down.store(true, Ordering::Relaxed);
            self.raft.runtime_config().tick(false);
        }
    }

    pub async fn catch_up(&self, id: Id, address: &str) -> Result<(), String> {
        invariant!(self.changing.try_lock().is_err(), "`lead` cannot remove a learner that is catching up");
        let copied = timeout(CATCH_UP_WAIT, self.raft.add_learner(id, BasicNode::new(address), true)).await;
        copied.map_err(|_| format!("{address} does not catch up"))?.map(drop).map_err(interrupted)
    }

    pub async fn is_at(&self, address: &str, id: Id) -> bool {
        id == self.id
            || matches!(self.links.ask_soon(address, RegistryRequest::Who).await, Ok(RegistryResponse::Is(facts)) if facts.id == id)
    }

    pub async fn change(&self, members: ChangeMembers<Id, BasicNode>) -> Result<(), String> {
        invariant!(self.changing.try_lock().is_err(), "the members change in one way at a time");
        let changed = timeout(CATCH_UP_WAIT, self.raft.change_membership(members, false)).await;
        changed.map_err(|_| "most of those that keep it do not answer")?.map(drop).map_err(interrupted)
    }
}

fn interrupted(error: impl std::fmt::Display) -> String {
    tracing::debug!(%error, "Raft refuses a change of members");
    "an election or another change came between".to_owned()
}
