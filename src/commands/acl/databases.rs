//! Valkey's rules about databases: `db=1,2`, `alldbs` and `resetdbs`.

use super::commands::Command;
use crate::command::{Group, KeyArgs, Keys, flag};
use haypile_base::resp::args::Args;
use haypile_base::resp::number::parse_i64;
use haypile_base::slot::TableId;
use std::collections::BTreeSet;

/// Commands that copy or change all databases, or those that they name in ways of their own.
const ABOUT_ALL: [&str; 11] = [
    "dbslaveof",
    "failover",
    "flushall",
    "haypile-follow",
    "haypile-takeover",
    "pkcluster",
    "psync",
    "purgelogsto",
    "replicaof",
    "slaveof",
    "sync",
];

/// The databases of a selector that may not use all.
#[derive(Clone, Debug, Default)]
pub struct Databases(pub BTreeSet<u32>);

impl Databases {
    /// The rule that allows these.
    pub fn describe(&self) -> String {
        let numbers: Vec<_> = self.0.iter().map(u32::to_string).collect();
        if numbers.is_empty() { "resetdbs".to_owned() } else { format!("db={}", numbers.join(",")) }
    }

    /// Whether a call stays within them. `table`: in which it runs, if that is known.
    ///
    /// # Errors
    /// The argument that names another database; 0 if none does.
    pub fn check(
        &self,
        command: &Command,
        args: &Args<'_>,
        keys: &KeyArgs,
        table: Option<TableId>,
    ) -> Result<(), usize> {
        let name = command.name.split('|').next().unwrap_or_default();
        if ["select", "swapdb"].contains(&name) {
            let number = |at| parse_i64(args.get(at)).and_then(|number| u32::try_from(number).ok());
            let is_other = |at: &usize| !number(*at).is_some_and(|number| self.0.contains(&number));
            return (1..args.len()).find(is_other).map_or(Ok(()), Err);
        }
        let has = |table: TableId| self.0.contains(&table.0);
        let is_refused = ABOUT_ALL.contains(&name)
            || uses_database(command) && !table.is_some_and(has)
            || keys.iter().any(|key| key.table.is_some_and(|other| !has(other)));
        if is_refused { Err(0) } else { Ok(()) }
    }
}

/// Whether a command uses the data of the database in which it runs.
fn uses_database(command: &Command) -> bool {
    let has_keys = !matches!(command.spec.keys, Keys::None) && command.spec.group != Group::PubSub;
    has_keys
        || command.spec.has(flag::ANY_KEY)
        || command.category_names().any(|name| ["@keyspace", "@read", "@write"].contains(&name))
}
