//! Membership of the registry's Raft group: how the group is formed, and how a new node replaces a lost
//! member.

use super::member::Member;
use super::{Candidate, Id, NodeFacts, RegistryRequest, RegistryResponse};
use haypile_base::slot::assignment::Peer;
use haypile_io::peer::is_own_address;
use openraft::{BasicNode, ChangeMembers};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::PoisonError;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const CHECK_EVERY: Duration = Duration::from_millis(500);
/// The interval for a node that the URL does not name.
const UNNAMED_CHECK_EVERY: Duration = Duration::from_secs(10);
/// How long a new member may take to catch up.
const CATCH_UP_WAIT: Duration = Duration::from_secs(20);

impl Member {
    /// Keeps this node a member of the Raft group, if the URL names it.
    pub async fn take_part(&self) {
        loop {
            let result = self.check_membership().await;
            let pause = *result.as_ref().unwrap_or(&CHECK_EVERY);
            self.note(result.err());
            sleep(pause).await;
        }
    }

    fn note(&self, failed: Option<String>) {
        let mut trouble = self.trouble.lock().unwrap_or_else(PoisonError::into_inner);
        match &failed {
            Some(why) if failed != *trouble => {
                tracing::warn!(why, "this node does not keep the registry yet");
            }
            None if trouble.is_some() => tracing::info!("this node keeps the registry"),
            _ => {}
        }
        *trouble = failed;
    }

    /// Forms or joins the group if necessary. Returns when to check again.
    async fn check_membership(&self) -> Result<Duration, String> {
        let metrics = self.raft.metrics().borrow().clone();
        if let Err(error) = metrics.running_state {
            return Err(format!("it needs a new start: {error}"));
        }
        let is_voter = metrics.membership_config.voter_ids().any(|id| id == self.id);
        if is_voter && metrics.current_leader.is_some() {
            if metrics.current_leader == Some(self.id) {
                self.end_change().await?;
            }
            return Ok(CHECK_EVERY);
        }
        let servers = &self.url.servers;
        let (answers, silent) = self.ask_all().await?;
        // The URL may use another name for this node than its configuration does.
        let own = answers.iter().find(|(_, facts)| facts.id == self.id);
        let Some(address) = own.map(|(at, _)| (*at).clone()) else {
            // This node may be one of the silent ones, at an address where only the others can reach it.
            return match silent.is_empty() {
                true => Ok(UNNAMED_CHECK_EVERY),
                false => Err(format!(
                    "this node answers itself at none of the addresses that are to keep it, and some are silent: {}",
                    silent.join("; ")
                )),
            };
        };
        if answers.values().any(|facts| facts.has_begun) {
            self.join(Candidate { id: self.id, address, servers: servers.clone() }).await?;
            return Ok(CHECK_EVERY);
        }
        if !silent.is_empty() {
            return Err(format!(
                "all nodes that are to keep it must be there when it begins: {}",
                silent.join("; ")
            ));
        }
        if let Some((server, _)) = answers.iter().find(|(_, facts)| facts.servers != *servers) {
            return Err(format!(
                "the configuration of {server} names other nodes for it, or in another order"
            ));
        }
        // Only the first node of the URL initialises the group, so that two groups cannot form.
        if address == servers[0] {
            let members: BTreeMap<Id, BasicNode> =
                answers.iter().map(|(at, facts)| (facts.id, BasicNode::new(at))).collect();
            self.raft.initialize(members).await.map_err(|error| error.to_string())?;
        }
        Ok(CHECK_EVERY)
    }

    /// Asks each node of the URL about itself. Returns the responses by address, and the errors of the
    /// others.
    async fn ask_all(&self) -> Result<(BTreeMap<&String, NodeFacts>, Vec<String>), String> {
        let (mut answers, mut silent, config) = (BTreeMap::new(), Vec::new(), self.url.config());
        let is_own = |server: &String| Peer::parse(server).is_some_and(|peer| is_own_address(&config, &peer));
        for server in &self.url.servers {
            // This node may be unable to reach itself at the address that the others use.
            let response = match is_own(server) {
                true => Ok(self.respond(RegistryRequest::Who).await?),
                false => self.links.ask_soon(server, RegistryRequest::Who).await,
            };
            match response {
                Ok(RegistryResponse::Is(facts)) => drop(answers.insert(server, facts)),
                Ok(_) => silent.push(format!("{server}: it answers something else")),
                Err(why) => silent.push(why.to_string()),
            }
        }
        // While a cached name still leads to the node that now has its address, that node answers twice. It must
        // neither count as two members, nor take the other one's place.
        let ids: Vec<Id> = answers.values().map(|facts| facts.id).collect();
        answers.retain(|server, facts| {
            let is_certain = is_own(server) || ids.iter().filter(|id| **id == facts.id).count() == 1;
            if !is_certain {
                silent.push(format!("{server}: the same node answers at another address"));
            }
            is_certain
        });
        Ok((answers, silent))
    }

    /// Completes a membership change. If the leader died between its two steps, the group is left in joint
    /// consensus, where it needs a majority of both the old and the new members.
    async fn end_change(&self) -> Result<(), String> {
        let Ok(_one) = self.changing.try_lock() else { return Ok(()) };
        let members = self.raft.metrics().borrow().membership_config.membership().clone();
        match &members.get_joint_config()[..] {
            [_, .., last] => self.change(ChangeMembers::ReplaceAllVoters(last.clone())).await.map(drop),
            _ => Ok(()),
        }
    }

    /// Asks the leader to add this node to the group.
    async fn join(&self, candidate: Candidate) -> Result<(), String> {
        let mut why = "the nodes that keep it have no leader".to_owned();
        let mut servers = [self.url.servers.clone(), self.others()].concat();
        let mut asked = BTreeSet::new();
        while let Some(server) = servers.pop() {
            if !asked.insert(server.clone()) {
                continue;
            }
            match self.links.ask_soon(&server, RegistryRequest::Join(candidate.clone())).await {
                Ok(RegistryResponse::LedBy(leader)) => servers.extend(leader),
                Ok(_) => return Ok(()),
                Err(error) => why = error.to_string(),
            }
        }
        Err(why)
    }

    /// Adds a node to the group, on the leader. Returns true once it is a voter.
    pub async fn admit(&self, candidate: Candidate) -> Result<bool, String> {
        let _one = self.changing.try_lock().map_err(|_| "another node is being taken in")?;
        let metrics = self.raft.metrics().borrow().clone();
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<Id> = membership.voter_ids().collect();
        let address_of = |id: &Id| membership.get_node(id).map_or("", |node| &*node.addr);
        let Candidate { id, address, servers } = candidate;
        if voters.contains(&id) && address_of(&id) == address {
            return Ok(true);
        }
        if !self.is_at(&address, id).await {
            return Err(format!("the node that leads does not reach it at {address}"));
        }
        let node = BasicNode::new(&address);
        if voters.contains(&id) {
            if self.is_at(address_of(&id), id).await {
                return Err(format!("{} has its identity: the data directory is a copy", address_of(&id)));
            }
            let moved = ChangeMembers::SetNodes(BTreeMap::from([(id, node)]));
            return self.change(moved).await;
        }
        let replaced = match voters.iter().find(|voter| address_of(voter) == address) {
            Some(lost) => Some(*lost),
            None if servers.len() > voters.len() => None,
            None => Some(self.lost(&servers, voters.iter().map(|voter| (*voter, address_of(voter)))).await?),
        };
        tracing::info!(address, ?replaced, "another node is to keep the registry");
        let copied = timeout(CATCH_UP_WAIT, self.raft.add_learner(id, node, true)).await;
        copied.map_err(|_| "it does not catch up")?.map_err(|error| error.to_string())?;
        let stays = voters.into_iter().filter(|voter| Some(*voter) != replaced).chain([id]);
        self.change(ChangeMembers::ReplaceAllVoters(stays.collect())).await
    }

    /// Finds a member that can be replaced: the URL does not name it, and it does not answer.
    async fn lost(&self, servers: &[String], voters: impl Iterator<Item = (Id, &str)>) -> Result<Id, String> {
        let mut there = Vec::new();
        for (id, address) in voters {
            if !servers.iter().any(|server| server == address) && !self.is_at(address, id).await {
                return Ok(id);
            }
            there.push(address);
        }
        Err(format!("{} keep it, and none of them is lost", there.join(", ")))
    }

    async fn is_at(&self, address: &str, id: Id) -> bool {
        id == self.id
            || matches!(self.links.ask_soon(address, RegistryRequest::Who).await, Ok(RegistryResponse::Is(facts)) if facts.id == id)
    }

    async fn change(&self, members: ChangeMembers<Id, BasicNode>) -> Result<bool, String> {
        let changed = timeout(CATCH_UP_WAIT, self.raft.change_membership(members, false)).await;
        changed
            .map_err(|_| "most of those that keep it do not answer")?
            .map_err(|error| error.to_string())?;
        Ok(true)
    }
}
