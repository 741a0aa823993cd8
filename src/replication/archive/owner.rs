//! Whose archive it is, and how a node makes a place its own although another may try the same.

use super::location::Location;
use super::{FORMAT, names};
use haypile_storage::checkpoint::manifest::NodeIdentity;
use serde::{Deserialize, Serialize};

/// A claim that is so much older than ours was left by a crash. No request is tried for as long.
const CLAIM_LASTS_S: i64 = 3 * super::retry::RETRY_TIMEOUT.as_secs() as i64;

/// It never changes.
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
    pub async fn find(place: &Location) -> Result<Option<Owner>, String> {
        let Some(found) = place.get(names::OWNER).await? else { return Ok(None) };
        let owner: Owner =
            serde_json::from_slice(&found).map_err(|error| format!("{place}/{}: {error}", names::OWNER))?;
        match owner.format {
            FORMAT => Ok(Some(owner)),
            other => {
                Err(format!("{place}: format {other}, and this program knows {FORMAT}: use a newer one"))
            }
        }
    }

    pub async fn read(place: &Location) -> Result<Owner, String> {
        Owner::find(place).await?.ok_or_else(|| no_archive(place))
    }

    /// Fails if the place has no archive, or that of another node.
    pub async fn check(&self, place: &Location) -> Result<(), String> {
        self.is(Owner::find(place).await?, place)
    }

    /// The same, if the owner that the place names is known.
    pub fn is(&self, found: Option<Owner>, place: &Location) -> Result<(), String> {
        match found {
            Some(found) if found == *self => Ok(()),
            Some(found) => {
                Err(format!("{place} is the archive of node {}: choose another place", found.node))
            }
            None => Err(no_archive(place)),
        }
    }

    /// Begins an archive, unless this node has one there.
    pub async fn begin(&self, place: &Location) -> Result<(), String> {
        let mut found = Owner::find(place).await?;
        if found.is_none() {
            if place.is_bucket() {
                self.claim(place).await?;
            }
            // A node that has begun meanwhile has withdrawn its claim.
            if Owner::find(place).await?.is_none() {
                let own = serde_json::to_vec(self).map_err(|error| error.to_string())?;
                place.create(names::OWNER, own).await?;
            }
            found = Owner::find(place).await?;
        }
        if place.is_bucket() {
            self.withdraw(place, found.as_ref() == Some(self)).await;
        }
        self.is(found, place)
    }

    /// Many stores ignore the condition of a write, so that the last of two nodes would win. Each writes a claim and then
    /// lists them: at most one finds itself alone. Of several, all but the first by name withdraw.
    async fn claim(&self, place: &Location) -> Result<(), String> {
        let own = names::claim(&self.node);
        place.put(&own, self.node.clone()).await?;
        let claims = place.list_times(names::CLAIMS).await?;
        let now_s = claims.iter().map(|(_, time_s)| *time_s).max().unwrap_or(0);
        let other = claims.iter().find(|(name, time_s)| *name != own && now_s - time_s < CLAIM_LASTS_S);
        let Some((other, _)) = other else { return Ok(()) };
        if *other < own {
            place.remove(vec![own]).await?;
        }
        Err(format!(
            "{place}/{other}: another node is beginning an archive there. Choose another place, or remove this object if that node is gone"
        ))
    }

    /// Removes this node's claim if there is one, or all. The archive has its owner, so that they only take room.
    async fn withdraw(&self, place: &Location, all: bool) {
        let removed = async {
            let claims = place.list(names::CLAIMS).await?.into_iter().map(|(name, _)| name);
            place.remove(claims.filter(|name| all || *name == names::claim(&self.node)).collect()).await
        };
        if let Err(why) = removed.await {
            match all {
                true => tracing::warn!(why, "a claim of the archive's place stays there"),
                // It comes again with each attempt, and the place is refused anyway.
                false => tracing::debug!(why, "a claim of the archive's place stays there"),
            }
        }
    }
}

fn no_archive(place: &Location) -> String {
    format!("{place}: there is no {}: not an archive", names::OWNER)
}
