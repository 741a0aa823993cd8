//! Which node an archive belongs to, and how a node claims a location while another may be trying the same.

use super::location::Location;
use super::{FORMAT, bases, names};
use haypile_storage::checkpoint::manifest::NodeIdentity;
use serde::{Deserialize, Serialize};

/// A claim that is so much older than ours was left by a crash. No request is tried for as long.
const CLAIM_LASTS_S: i64 = 3 * super::retry::RETRY_TIMEOUT.as_secs() as i64;

/// The content of `archive.json`, which never changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Owner {
    format: u32,
    pub node: String,
}

impl Owner {
    pub fn new(node: &NodeIdentity) -> Owner {
        Owner { format: FORMAT, node: node.id.clone() }
    }

    /// None: there is no archive.
    pub async fn find(location: &Location) -> Result<Option<Owner>, String> {
        let Some(owner) = location.get_json::<Owner>(names::OWNER).await? else { return Ok(None) };
        match owner.format {
            FORMAT => Ok(Some(owner)),
            other => {
                Err(format!("{location}: format {other}, and this program knows {FORMAT}: use a newer one"))
            }
        }
    }

    pub async fn read(location: &Location) -> Result<Owner, String> {
        Owner::find(location).await?.ok_or_else(|| no_archive(location))
    }

    /// Fails if the location has no archive, or the archive of another node.
    pub async fn check(&self, location: &Location) -> Result<(), String> {
        self.is(Owner::find(location).await?, location)
    }

    /// As `check`, for an owner that was already read from the location.
    pub fn is(&self, found: Option<Owner>, location: &Location) -> Result<(), String> {
        match found {
            Some(found) if found == *self => Ok(()),
            Some(found) => {
                Err(format!("{location} is the archive of node {}: choose another place", found.node))
            }
            None => Err(no_archive(location)),
        }
    }

    /// Begins an archive, unless this node has one there.
    pub async fn begin(&self, location: &Location) -> Result<(), String> {
        let mut found = Owner::find(location).await?;
        if found.is_none() {
            if let Some(name) = bases::find_obstacle(location, &self.node).await? {
                return Err(format!(
                    "{location} is not this node's archive, but has {name}, which this node would take for its own: choose another place"
                ));
            }
            if location.is_bucket() {
                self.claim(location).await?;
            }
            // A node that has begun meanwhile has withdrawn its claim.
            if Owner::find(location).await?.is_none() {
                let own = serde_json::to_vec(self).map_err(|error| error.to_string())?;
                location.create(names::OWNER, own).await?;
            }
            found = Owner::find(location).await?;
        }
        if location.is_bucket() {
            self.withdraw(location, found.as_ref() == Some(self)).await;
        }
        self.is(found, location)
    }

    /// Many stores ignore the condition of a write, so that the last of two nodes would win. Each writes a claim and then
    /// lists them: at most one finds itself alone. Of several, all but the first by name withdraw.
    async fn claim(&self, location: &Location) -> Result<(), String> {
        let own = names::claim(&self.node);
        location.put(&own, self.node.clone()).await?;
        let claims = claims(location).await?;
        let now_s = claims.iter().map(|(_, time_s)| *time_s).max().unwrap_or(0);
        let other = claims.iter().find(|(name, time_s)| *name != own && now_s - time_s < CLAIM_LASTS_S);
        let Some((other, _)) = other else { return Ok(()) };
        if *other < own {
            location.remove(vec![own]).await?;
        }
        Err(format!(
            "{location}/{other}: another node is beginning an archive there. Choose another place, or remove this object if that node is gone"
        ))
    }

    /// Removes this node's claim, or all claims. Once the archive has an owner, claims only take up space.
    async fn withdraw(&self, location: &Location, all: bool) {
        let removed = async {
            let claims = claims(location).await?.into_iter().map(|(name, _)| name);
            location.remove(claims.filter(|name| all || *name == names::claim(&self.node)).collect()).await
        };
        if let Err(why) = removed.await {
            match all {
                true => tracing::warn!(why, "a claim of the archive's place stays there"),
                // This repeats with each attempt, and the location is refused anyway.
                false => tracing::debug!(why, "a claim of the archive's place stays there"),
            }
        }
    }
}

/// The names of the claims, with their times. A claim holds the id in its name, which no other file of such a name does.
async fn claims(location: &Location) -> Result<Vec<(String, i64)>, String> {
    let mut claims = Vec::new();
    for (name, time_s) in location.list_times(names::CLAIMS).await? {
        if location.get(&name).await?.as_deref() == names::claimant(&name).map(str::as_bytes) {
            claims.push((name, time_s));
        }
    }
    Ok(claims)
}

fn no_archive(location: &Location) -> String {
    format!("{location}: there is no {}: not an archive", names::OWNER)
}
