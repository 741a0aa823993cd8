//! How the nodes that the URL names form the registry's Raft group, and how they join it until the cluster
//! chooses the voters itself.

use super::member::Member;
use super::{Candidate, Id, NodeFacts, RegistryRequest, RegistryResponse, invitations};
use crate::registry::voters::ChosenBy;
use haypile_base::util::locked;
use openraft::{BasicNode, ChangeMembers};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const CHECK_EVERY: Duration = Duration::from_millis(500);
/// The interval for a node that the URL does not name.
const UNNAMED_CHECK_EVERY: Duration = Duration::from_secs(10);

const SUPERSEDED: &str = "the registry has been rescued on another node, which this one will follow. Only if that one is \
                          lost for good, stop this one, and run `haypile cluster rescue-registry` with its data directory";

impl Member {
    /// Runs until the process ends.
    pub async fn take_part(&self) {
        let (mut complete_since, mut rests_until) = (None, Instant::now());
        loop {
            let metrics = self.metrics();
            self.allow_elections();
            if metrics.current_leader != Some(self.id) {
                locked(&self.wanted).take();
            }
            let (is_in_use, has_joined, chosen_by) = {
                let known = self.url.known();
                (known.is_in_use, known.cluster_id.is_some(), known.chosen_by)
            };
            let follows_url = is_in_use && (!has_joined || chosen_by == Some(ChosenBy::Url));
            let result = match (metrics.running_state, metrics.current_leader) {
                (Err(error), _) => Err(format!("it needs a new start: {error}")),
                (_, Some(leader)) if leader == self.id => {
                    self.lead().await.map_err(|why| format!("the registry's voters do not change yet: {why}"))
                }
                _ if self.store.is_superseded() && self.votes() => Err(SUPERSEDED.to_owned()),
                (_, Some(_)) if self.votes() => Ok(()),
                _ if !follows_url || Instant::now() < rests_until => Ok(()),
                _ => self
                    .form_or_join(&mut complete_since)
                    .await
                    .map(|pause| rests_until = Instant::now() + pause),
            };
            self.note(result.err());
            sleep(CHECK_EVERY).await;
        }
    }

    fn note(&self, failed: Option<String>) {
        let mut trouble = locked(&self.trouble);
        match &failed {
            Some(why) if failed != *trouble => {
                tracing::warn!(why, "this node's part of the registry waits");
            }
            None if trouble.is_some() => tracing::info!("this node's part of the registry waits no more"),
            _ => {}
        }
        *trouble = failed;
    }

    /// Returns when to check again. `complete_since` is since when all nodes of the URL are ready to form the group.
    async fn form_or_join(&self, complete_since: &mut Option<Instant>) -> Result<Duration, String> {
        let (servers, since) = (&self.url.servers, complete_since.take());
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
            if self.url.known().chosen_by == Some(ChosenBy::Url) {
                self.join(Candidate { id: self.id, address, servers: servers.clone() }).await?;
            }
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
        let since = complete_since.insert(since.unwrap_or_else(Instant::now));
        // Only the first node of the URL initialises the group, so that two groups cannot form.
        if address == servers[0] && since.elapsed() >= invitations::WAIT {
            let members: BTreeMap<Id, BasicNode> =
                answers.iter().map(|(at, facts)| (facts.id, BasicNode::new(at))).collect();
            self.raft.initialize(members).await.map_err(|error| error.to_string())?;
        }
        Ok(CHECK_EVERY)
    }

    /// Asks each node of the URL about itself. Returns the responses by address, and the errors of the
    /// others.
    async fn ask_all(&self) -> Result<(BTreeMap<&String, NodeFacts>, Vec<String>), String> {
        let (mut answers, mut silent) = (BTreeMap::new(), Vec::new());
        let is_own = |server: &String| self.url.is_own(server);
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

    /// Adds a node to the group, on the leader. Returns once it is a voter.
    pub async fn admit(&self, candidate: Candidate) -> Result<(), String> {
        let _one = self.changing.try_lock().map_err(|_| "another node is being taken in")?;
        let metrics = self.metrics();
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<Id> = membership.voter_ids().collect();
        let address_of = |id: &Id| membership.get_node(id).map_or("", |node| &*node.addr);
        let Candidate { id, address, servers } = candidate;
        if voters.contains(&id) && address_of(&id) == address {
            return Ok(());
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
        if address_of(&self.id) == address {
            // The candidate would replace this node, and a leader never removes itself.
            self.note_own_move(&address).await?;
            return Err(format!("the node that leads was at {address}, and has only now noted its move"));
        }
        let replaced = match voters.iter().find(|voter| address_of(voter) == address) {
            Some(lost) => Some(*lost),
            None if servers.len() > voters.len() => None,
            None => {
                let voters = Vec::from_iter(voters.iter().map(|voter| (*voter, address_of(voter))));
                Some(self.lost(&servers, &voters).await?)
            }
        };
        tracing::info!(address, ?replaced, "another node is to keep the registry");
        self.catch_up(id, &address).await?;
        let stays = voters.into_iter().filter(|voter| Some(*voter) != replaced).chain([id]);
        self.change(ChangeMembers::ReplaceAllVoters(stays.collect())).await
    }

    /// Logs the address that the leader has now. Other members ask for that when they join again, but a leader does not.
    async fn note_own_move(&self, left: &str) -> Result<(), String> {
        let (answers, _) = Box::pin(self.ask_all()).await?;
        let own = answers.iter().find(|(at, facts)| facts.id == self.id && **at != left);
        let (own, _) = own.ok_or_else(|| {
            format!("the node that leads has left {left} for none of the addresses that are to keep it")
        })?;
        self.change(ChangeMembers::SetNodes(BTreeMap::from([(self.id, BasicNode::new(own))]))).await
    }

    /// Finds a member that can be replaced: it does not answer, and the URL does not name its address, or another
    /// member has moved there.
    async fn lost(&self, servers: &[String], voters: &[(Id, &str)]) -> Result<Id, String> {
        for &(id, address) in voters {
            let is_taken = voters.iter().any(|(other, at)| *other != id && *at == address);
            let is_named = servers.iter().any(|server| server == address);
            if (is_taken || !is_named) && !self.is_at(address, id).await {
                return Ok(id);
            }
        }
        let there = Vec::from_iter(voters.iter().map(|(_, address)| *address));
        Err(format!("{} keep it, and none of them is lost", there.join(", ")))
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Envelope, RegistryUrl};
    use super::*;
    use haypile_base::resp::encode;
    use haypile_io::peer::client::Client;
    use std::path::Path;
    use std::sync::{Arc, Mutex};
    use tokio::io::AsyncWriteExt;
    use tokio::net::{TcpListener, TcpStream};
    use tokio::task::{LocalSet, spawn_local};

    const PATIENCE: Duration = Duration::from_secs(60);

    /// Answers HAYPILE-REGISTRY as a node does, until the connection ends.
    async fn answer(member: Arc<Member>, stream: TcpStream) {
        let (requests, mut replies) = stream.into_split();
        let mut requests = Client::new(tokio::io::join(requests, tokio::io::sink()), 1 << 20);
        while let Ok(words) = requests.read().await {
            let request: Envelope = serde_json::from_str(&words.items()[1].text()).expect("a member sent it");
            let mut reply = Vec::new();
            match member.respond(request.ask).await {
                Ok(response) => encode::bulk(&serde_json::to_vec(&response).expect("it is JSON"), &mut reply),
                Err(why) => reply.extend(format!("-ERR {why}\r\n").bytes()),
            }
            if replies.write_all(&reply).await.is_err() {
                break;
            }
        }
    }

    /// The member never asks to join by itself, because its URL is not in use.
    fn start(file: &Path, servers: &[String], listener: TcpListener) -> Arc<Member> {
        let (config, known) = (Mutex::default(), Mutex::default());
        let url = RegistryUrl { cluster: "shop".into(), servers: servers.to_vec(), config, known };
        let member = Member::start(Arc::new(url), file).expect("it starts");
        let served = member.clone();
        spawn_local(async move {
            while let Ok((stream, _)) = listener.accept().await {
                spawn_local(answer(served.clone(), stream));
            }
        });
        member
    }

    async fn three(dir: &Path) -> (Vec<String>, [Arc<Member>; 3]) {
        let (mut listeners, mut servers) = (Vec::new(), Vec::new());
        for _ in 0..3 {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
            servers.push(listener.local_addr().expect("it is bound").to_string());
            listeners.push(listener);
        }
        let members = ["a", "b", "c"].map(|name| start(&dir.join(name), &servers, listeners.remove(0)));
        (servers, members)
    }

    #[tokio::test]
    async fn a_leader_stays_a_voter_when_a_new_node_has_its_earlier_address() {
        let test = async {
            let dir = tempfile::tempdir().expect("there is a temporary directory");
            let (servers, [new, other, leader]) = three(dir.path()).await;
            // The leader has swapped addresses with a member that has also lost its directory, and so is `new` now.
            let lost: Id = 0;
            let logged = [leader.id, other.id, lost].into_iter().zip(servers.iter().map(BasicNode::new));
            leader.raft.initialize(BTreeMap::from_iter(logged)).await.expect("it is new");
            // `other` cannot win, since it does not reach the leader.
            leader.raft.wait(Some(PATIENCE)).current_leader(leader.id, "it leads").await.expect("it wins");

            let candidate = Candidate { id: new.id, address: servers[0].clone(), servers: servers.clone() };
            let until = Instant::now() + PATIENCE;
            while let Err(why) = leader.admit(candidate.clone()).await {
                assert!(Instant::now() < until, "{why}");
                sleep(Duration::from_millis(50)).await;
            }
            let wait = other.raft.wait(Some(PATIENCE));
            let joined = wait.metrics(
                |now| matches!(&now.membership_config.membership().get_joint_config()[..], [voters] if voters.contains(&new.id)),
                "the new node votes",
            );
            joined.await.expect("it was admitted");
            let voters = other.logged_voters();
            assert_eq!(voters.sets, [BTreeSet::from([new.id, other.id, leader.id])]);
            assert_eq!(voters.addresses[&leader.id], servers[2]);
        };
        LocalSet::new().run_until(test).await;
    }

    #[tokio::test]
    async fn a_leader_whose_disk_takes_nothing_is_replaced() {
        let test = async {
            let dir = tempfile::tempdir().expect("there is a temporary directory");
            let (servers, members) = three(dir.path()).await;
            let ids = members.iter().map(|member| member.id);
            let logged = BTreeMap::from_iter(ids.zip(servers.iter().map(BasicNode::new)));
            members[0].raft.initialize(logged).await.expect("it is new");
            for member in &members {
                let wait = member.raft.wait(Some(PATIENCE));
                wait.applied_index_at_least(Some(1), "all is written").await.expect("one leads");
            }
            let leader = members[0].metrics().current_leader.expect("one leads");
            let (leaders, others): (Vec<_>, Vec<_>) = members.iter().partition(|member| member.id == leader);
            leaders[0].store.pretend_to_lag();
            let wait = others[0].raft.wait(Some(Duration::from_secs(20)));
            let elected =
                wait.metrics(|now| now.current_leader.is_some_and(|id| id != leader), "another leads");
            elected.await.expect("the first one is silent");
        };
        LocalSet::new().run_until(test).await;
    }
}
