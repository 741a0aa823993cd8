//! The databases of a target in which a migration overwrites and deletes keys: those that its source uses, and that had
//! no keys of others then. It leaves all others alone, such as a table that is added or restored while it runs.

use super::source::link::Ended;
use dial::client::Reply;
use haypile_replication::from_redis::rdb::readable;
use std::collections::BTreeSet;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claimed(BTreeSet<u32>);

impl Claimed {
    /// Database 0 is always among them, because it has the migration's marker.
    pub fn new(dbs: impl IntoIterator<Item = u32>) -> Claimed {
        Claimed(dbs.into_iter().chain([0]).collect())
    }

    pub fn has(&self, db: u32) -> bool {
        self.0.contains(&db)
    }

    pub fn all(&self) -> Vec<u32> {
        self.0.iter().copied().collect()
    }

    /// Must come before each write. `random_key` sends RANDOMKEY to the target; `Ended::Lost` has its error.
    pub fn claim(
        &mut self,
        db: u32,
        random_key: impl FnOnce() -> Result<Reply, String>,
    ) -> Result<(), Ended> {
        if !self.has(db)
            && let Reply::Text(key) = random_key().map_err(Ended::Lost)?
        {
            return Err(Ended::Failed(format!(
                "the source has begun to use database {db}, in which the target has other keys, such as \"{}\"",
                readable(&key)
            )));
        }
        self.0.insert(db);
        Ok(())
    }
}
