//! Finds the Raft leader, or says why there is none and what the operator can do.
//!
//! All nodes are asked at once, so that those of a lost rack hold up nothing.

use super::links::{Links, Moved};
use super::types::LogId;
use super::{Id, LEADER_PAUSE, NodeFacts, RegistryRequest, RegistryResponse};
use crate::registry::voters::{NO_QUORUM, Voters};
use dial::refusal::Refusal;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

/// A node, and the last entry of its log.
type Survivor = (Id, Option<LogId>);

enum Said {
    Leads,
    LedBy(Option<String>, NodeFacts),
}

pub struct Search {
    links: Arc<Links>,
    asking: JoinSet<(String, io::Result<Said>)>,
    /// By address: the node that has answered there last, or the error.
    heard: BTreeMap<String, Result<Survivor, String>>,
    /// The newest that any node has named.
    voters: Option<Voters>,
}

impl Search {
    pub fn new(links: Arc<Links>, servers: Vec<String>, voters: Option<Voters>) -> Search {
        let mut search = Search { links, asking: JoinSet::new(), heard: BTreeMap::new(), voters: None };
        search.note(voters);
        search.add(servers);
        search
    }

    /// Returns the leader's address. None at `until`, or as soon as `is_over`.
    pub async fn run(&mut self, until: Instant, is_over: impl Fn() -> bool) -> Option<String> {
        while Instant::now() < until && !is_over() {
            let next = timeout_at(Instant::now() + LEADER_PAUSE, self.asking.join_next()).await;
            let Ok(next) = next else { continue };
            let (server, said) = next?.ok()?;
            let heard = match said {
                Ok(Said::Leads) => return Some(server),
                Ok(Said::LedBy(leader, facts)) => {
                    self.add(leader);
                    self.note(facts.voters);
                    Ok((facts.id, facts.last_log))
                }
                Err(why) => Err(why.to_string()),
            };
            self.heard.insert(server.clone(), heard);
            self.ask(server, LEADER_PAUSE);
        }
        None
    }

    fn note(&mut self, voters: Option<Voters>) {
        let Some(voters) = voters else { return };
        self.add(voters.addresses.values().cloned());
        if self.voters.as_ref().is_none_or(|known| known.index < voters.index) {
            self.voters = Some(voters);
        }
    }

    fn add(&mut self, servers: impl IntoIterator<Item = String>) {
        for server in servers {
            if !self.heard.contains_key(&server) {
                self.heard.insert(server.clone(), Err(format!("{server}: it does not answer")));
                self.ask(server, Duration::ZERO);
            }
        }
    }

    fn ask(&mut self, server: String, after: Duration) {
        let links = self.links.clone();
        self.asking.spawn(async move {
            sleep(after).await;
            let said = probe(&links, &server).await;
            (server, said)
        });
    }

    /// The voters that have answered at exactly one address, which is not theirs in `logged`. One that answers at two
    /// may have a copy of its data directory running.
    pub fn moved(&self, logged: &Voters) -> Moved {
        let moved = |(id, address): (&Id, &String)| {
            let mut found = self.heard.iter().filter(|(_, said)| matches!(said, Ok((of, _)) if of == id));
            let (now, _) = found.next()?;
            (now != address && found.next().is_none())
                .then(|| ((*id, address.clone()), (now.clone(), Instant::now())))
        };
        logged.addresses.iter().filter_map(moved).collect()
    }

    /// Why no leader was found. `own` is this node, which may be unable to reach itself.
    pub fn failure(&self, own: Option<Survivor>) -> String {
        let logs: BTreeMap<Id, _> = self.heard.values().flatten().copied().chain(own).collect();
        let there: BTreeSet<Id> = logs.keys().copied().collect();
        let Some(voters) = &self.voters else {
            let failed: Vec<&str> =
                self.heard.values().filter_map(|of| Some(&**of.as_ref().err()?)).collect();
            return match failed.is_empty() {
                true => "the nodes that keep the registry have no leader yet".to_owned(),
                false if failed.iter().any(|why| Refusal::Login.is_in(why)) => format!(
                    "the nodes refuse the login (-a or HAYPILE_PASSWORD for a tool, masterauth for a node): {}",
                    failed.join("; ")
                ),
                false => format!(
                    "no leader of the registry answers: {}. The cluster's address must name a node that runs",
                    failed.join("; ")
                ),
            };
        };
        let (left, lost) = (voters.named(|id| there.contains(id)), voters.named(|id| !there.contains(id)));
        if voters.sets.iter().all(|set| 2 * set.intersection(&there).count() > set.len()) {
            return format!(
                "the registry has no leader, although {} answer. If that lasts, check their disks and the network \
                 between them",
                left.join(", ")
            );
        }
        let why = |address: &&str| match self.heard.get(*address) {
            Some(Err(why)) => why.clone(),
            _ => format!("{address}: another node is there now"),
        };
        let newest = voters.ids().iter().filter_map(|id| logs.get(id)).max();
        let unknown = voters.named(|id| logs.get(id) == Some(&None));
        let otherwise = match voters.named(|id| there.contains(id) && logs.get(id) == newest).first() {
            Some(_) if left.len() > 1 && !unknown.is_empty() => format!(
                "run `haypile cluster rescue-registry` on the voter with the newest log. To have it named here, \
                 upgrade {}",
                unknown.join(", ")
            ),
            Some(address) => {
                format!("stop {address}, and run `haypile cluster rescue-registry` with its data directory")
            }
            None => "restore the cluster from a backup".to_owned(),
        };
        format!(
            "{NO_QUORUM}, so no node is failed over: {} of its {} voters are missing ({}). Bring them back. Only if \
             they are lost for good, {otherwise}",
            lost.len(),
            lost.len() + left.len(),
            lost.iter().map(why).collect::<Vec<_>>().join("; ")
        )
    }
}

async fn probe(links: &Arc<Links>, server: &str) -> io::Result<Said> {
    // In every version this changes nothing, and succeeds only on a leader with a quorum.
    let leader = match links.ask_soon(server, RegistryRequest::KeepAlive(String::new())).await {
        Ok(RegistryResponse::LedBy(leader)) => leader,
        Ok(_) => return Ok(Said::Leads),
        // Only earlier versions fail then.
        Err(error) if Refusal::NoQuorum.is_in(&error.to_string()) => None,
        Err(error) => return Err(error),
    };
    match links.ask_soon(server, RegistryRequest::Who).await? {
        RegistryResponse::Is(facts) => Ok(Said::LedBy(leader, facts)),
        _ => Err(io::Error::other(format!("{server}: it answers something else"))),
    }
}
