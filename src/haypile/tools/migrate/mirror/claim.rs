//! Sets, checks and removes the marker in the target, and refuses a migration that would destroy something.

use super::side::Side;
use super::side::primary::Request;
use crate::tools::migrate::claimed::Claimed;
use crate::tools::migrate::libraries::Libraries;
use crate::tools::migrate::marker::{EXPORT, IMPORT, Marker, unfinished};
use crate::tools::migrate::source::link::Ended;
use crate::tools::migrate::target::by_key::DbKey;
use dial::access::Server;
use dial::client::{Failure, Reply};
use haypile_replication::from_redis::rdb::readable;
use std::collections::BTreeMap;
use std::time::Duration;

/// A server that takes longer for a write counts as paused.
const WRITE_WAIT: Duration = Duration::from_secs(5);

impl Marker {
    /// Sets the marker, unless the migration has to be refused.
    pub(super) fn claim(
        &mut self,
        source: &mut dyn Side,
        target: &mut dyn Side,
        replaces: bool,
    ) -> Result<(), String> {
        for key in [IMPORT, EXPORT] {
            if ask(source, 0, &["EXISTS", key])?.number() > 0 {
                return Err(unfinished(source.name(), key));
            }
        }
        if !source.reads_events()
            && let Some(server) = paused(source)?
        {
            return Err(format!(
                "{server} holds writes, as it does after this migration has finished. A repeat would undo all that clients \
                 have written to {} since. Only if none has switched, send CLIENT UNPAUSE to each primary of {}, and try again",
                target.name(),
                source.name()
            ));
        }
        let before = ask(target, 0, &["GET", self.key])?.text();
        let (from_before, claimed_before) = Marker::parse(&before);
        let is_repeated = from_before.is_some() && from_before == self.from.as_deref();
        if !replaces && is_repeated {
            let own = target.libraries()?;
            if own != Libraries::default()
                && let Some(name) = own.beyond(&source.libraries()?).next()
            {
                return Err(format!("{} has the library {name}: --replace drops it", target.name()));
            }
        } else if !replaces {
            let warning = match before.is_empty() {
                true => "",
                false => {
                    ". They are from an earlier attempt, and the last copy of whatever its source has lost since"
                }
            };
            if let Some(contents) = contents(&source.libraries()?, target)? {
                return Err(format!("{} has {contents}: --replace drops them all{warning}", target.name()));
            }
        }
        let mut used = if is_repeated { claimed_before.all() } else { Vec::new() };
        for db in random_keys(source)?.into_keys() {
            let selected = ask(target, db, &["EXISTS", self.key]);
            selected.map_err(|why| format!("{} has keys in database {db}, but {why}", source.name()))?;
            used.push(db);
        }
        // An import empties the others once. If it claimed them, it would later delete what others write there.
        let mut others = Vec::new();
        if replaces && self.from.is_some() {
            others.extend(random_keys(target)?.into_keys().filter(|db| *db != 0 && !used.contains(db)));
        } else if replaces {
            used.extend(target.databases().into_iter().map(|(_, db)| db));
        } else if let Some((db, key)) =
            random_keys(target)?.into_iter().find(|(db, _)| !claimed_before.has(*db))
        {
            return Err(format!("{} has {}: --replace drops them all", target.name(), described(db, &key)));
        }
        // The pause is not ended here: the writes that it holds would be confirmed to their clients, and then overwritten.
        if let Some(server) = paused(target)? {
            return Err(format!(
                "{server} holds writes, as it does after a migration. When all its clients have left, send CLIENT UNPAUSE to each master"
            ));
        }
        let condition: &[&str] = match (replaces, is_repeated) {
            (true, _) => &[],
            (false, true) => &["XX"],
            (false, false) => &["NX"],
        };
        self.claimed = Claimed::new(used);
        if ask(target, 0, &[&["SET", self.key, &self.text()], condition].concat())? == Reply::Nil {
            return Err(self.overtaken(target));
        }
        others.into_iter().try_for_each(|db| target.primaries()[0].ask(db, &["FLUSHDB"]).map(drop))
    }

    /// `Ended::Failed` if the target has another marker or none.
    pub(super) fn check(&self, target: &mut dyn Side) -> Result<(), Ended> {
        let there = ask(target, 0, &["GET", self.key]).map_err(Ended::Lost)?.text();
        (there == self.text()).ok_or_else(|| Ended::Failed(self.overtaken(target)))
    }

    pub(super) fn remove(&self, target: &mut dyn Side) -> Result<(), Ended> {
        self.check(target)?;
        ask(target, 0, &["DEL", self.key]).map(drop).map_err(Ended::Lost)
    }

    fn overtaken(&self, target: &dyn Side) -> String {
        format!(
            "{} has changed in {}: another program writes there, or it has lost keys",
            self.key,
            target.name()
        )
    }
}

/// `words[1]` is the key.
fn ask(side: &mut dyn Side, db: u32, words: &[&str]) -> Result<Reply, String> {
    let name = DbKey { db, key: words[1].into() };
    Ok(side.ask(&[Request::new(&name, words)]).remove(0)?.replies.remove(0))
}

/// A key of each database that has any.
pub(super) fn random_keys(side: &mut dyn Side) -> Result<BTreeMap<u32, Vec<u8>>, String> {
    let mut keys = BTreeMap::new();
    for (address, db) in side.databases() {
        if let Reply::Text(key) = side.ask_at(&address, db, &[b"RANDOMKEY"])? {
            keys.insert(db, key);
        }
    }
    Ok(keys)
}

fn described(db: u32, key: &[u8]) -> String {
    format!("keys, such as \"{}\" in database {db}", readable(key))
}

/// Names all databases and libraries of the target in which something would be overwritten or deleted.
fn contents(wanted: &Libraries, target: &mut dyn Side) -> Result<Option<String>, String> {
    let mut all: Vec<String> = random_keys(target)?.iter().map(|(db, key)| described(*db, key)).collect();
    all.extend(target.libraries()?.beyond(wanted).map(|name| format!("the library {name}")));
    Ok((!all.is_empty()).then(|| all.join(", and ")))
}

/// A primary that holds writes.
fn paused(side: &mut dyn Side) -> Result<Option<Server>, String> {
    for server in side.primaries().iter().map(|primary| &primary.server) {
        let mut client = server.client(WRITE_WAIT).map_err(|why| format!("{server}: {why}"))?;
        // A pause holds this like a write, but it needs no slot.
        match client.ask(&["PUBLISH", "haypile:probe", ""]) {
            Ok(_) => {}
            Err(Failure::Refused(why)) => {
                return Err(format!(
                    "{server} refuses PUBLISH haypile:probe, which shows whether it is paused: {why}"
                ));
            }
            Err(Failure::Lost(_)) => return Ok(Some(server.clone())),
        }
    }
    Ok(None)
}
