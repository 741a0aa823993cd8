//! Reads and changes what the registry has about standbys, for threads that may block.

use super::{PROGRESS, Progress, Report, STANDBYS, Standby};
use crate::backups::{Lock, SavedTable};
use crate::change::{Event, next_epoch, write};
use crate::cli::{ClusterArgs, operator, wait_for};
use crate::entries::{CLUSTER, Entry, MAP, Table, entries, map_of, silent, to_json, value_of};
use crate::first_use::describe_blocked;
use crate::inventory::Inventory;
use crate::map::{AddedTable, FIRST, Map, UnknownFields, nodes_for};
use crate::registry::{AnyRegistry, Found, NEW};
use crate::voters::first_without_standbys;
use dial::refusal::Refusal;
use haypile_base::clock::now_ms;
use haypile_base::limits::standby::STANDBYS_MAX;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::Duration;

/// How often a change of the map is tried, while the nodes change it too.
const TRIES: usize = 20;
const RETRY_AFTER: Duration = Duration::from_millis(50);
const LOCK_SECONDS: u32 = 5;

type All = BTreeMap<String, Found>;

#[derive(Clone)]
pub struct Store {
    registry: AnyRegistry,
    /// Who makes the changes.
    by: String,
}

/// A cluster as its registry has it.
pub struct Known {
    pub id: String,
    pub map: Map,
    pub slot_hash: String,
    /// By id.
    pub addresses: BTreeMap<String, String>,
    /// None if it is no standby.
    pub progress: Option<Progress>,
    /// What `haypile cluster status` says of it as a standby.
    pub state: String,
}

impl Store {
    pub fn new(registry: AnyRegistry, by: String) -> Store {
        Store { registry, by }
    }

    pub fn of_command(of: &ClusterArgs) -> Result<Store, String> {
        Ok(Store { registry: of.open()?, by: operator() })
    }

    fn read(&self) -> Result<All, String> {
        wait_for(self.registry.read())?.map_err(|error| format!("the registry: {error}"))
    }

    fn get_all(&self, keys: &[&str]) -> Result<All, String> {
        let keys: Vec<String> = keys.iter().map(|key| (*key).to_owned()).collect();
        wait_for(self.registry.get(&keys))?.map_err(|error| format!("the registry: {error}"))
    }

    fn swap(&self, unchanged: &[(&str, u64)], entries: &[(&str, &str)]) -> Result<bool, String> {
        wait_for(self.registry.swap(unchanged, entries, None))?
            .map_err(|error| format!("the registry: {error}"))
    }

    pub fn known(&self) -> Result<Known, String> {
        let found = self.read()?;
        let map = map_of(&found)?;
        let own = super::lags(&found, &map, now_ms())?.into_iter().find(|lag| lag.is_own);
        let id = found.get(CLUSTER).ok_or("there is no such cluster")?;
        Ok(Known {
            id: String::from_utf8_lossy(&id.value).into_owned(),
            slot_hash: Table::read(&found)?.slot_hash,
            addresses: entries(&found)?.into_iter().map(|(id, entry)| (id, entry.address)).collect(),
            progress: map.standby().map(|standby| Progress::among(&found, standby)).transpose()?,
            state: own.map(|lag| lag.text).unwrap_or_default(),
            map,
        })
    }

    pub fn map(&self) -> Result<Map, String> {
        map_of(&self.get_all(&[MAP])?)
    }

    pub fn get<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, String> {
        value_of(&self.get_all(&[key])?, key, key)
    }

    pub fn put(&self, key: &str, value: &impl Serialize) -> Result<(), String> {
        self.swap(&[], &[(key, &to_json(value))]).map(drop)
    }

    pub fn remove(&self, key: &str) -> Result<(), String> {
        wait_for(self.registry.remove(key))?.map_err(|error| format!("the registry: {error}"))
    }

    /// The moment at which this cluster was last promoted, if all its slots were at one.
    pub fn last_moment(&self) -> Result<Option<u64>, String> {
        Ok(self.get::<Progress>(PROGRESS)?.map(|progress| progress.whole_ms).filter(|ms| *ms > 0))
    }

    /// None if another process has the lock of this name.
    pub fn lock(&self, name: &str) -> Result<Option<Lock>, String> {
        Lock::take_key(&self.registry, format!("standby/{name}"), LOCK_SECONDS)
    }

    /// Writes the progress that `change` makes, together with other entries.
    pub fn change_progress(
        &self,
        standby: &Standby,
        others: &[(&str, &str)],
        change: impl Fn(Progress) -> Result<Progress, String>,
    ) -> Result<Progress, String> {
        for _ in 0..TRIES {
            let found = self.get_all(&[PROGRESS])?;
            let next = change(Progress::among(&found, standby)?)?;
            let (revision, text) = (found.get(PROGRESS).map_or(NEW, |there| there.revision), to_json(&next));
            if self.swap(&[(PROGRESS, revision)], &[&[(PROGRESS, &*text)], others].concat())? {
                return Ok(next);
            }
        }
        Err("another process keeps changing the standby's progress".into())
    }

    /// Writes the map that `change` makes, with the epoch that it is given, unless nothing else differs.
    fn change_map(
        &self,
        what: &str,
        change: impl Fn(&All, &Map, u32) -> Result<Map, String>,
    ) -> Result<Map, String> {
        let mut tries = 1;
        loop {
            let found = self.read()?;
            let map = map_of(&found)?;
            if change(&found, &map, map.epoch())? == map {
                return Ok(map);
            }
            let written = wait_for(async {
                let (epoch, before) = next_epoch(&*self.registry, &map).await?;
                let next = change(&found, &map, epoch)?;
                write(&*self.registry, before, &next, Some(Event::new(&self.by, what))).await.map(|()| next)
            })?;
            if written.as_ref().err().is_none_or(|why| Refusal::Forbidden.is_in(why)) || tries == TRIES {
                return written;
            }
            tries += 1;
            sleep(RETRY_AFTER);
        }
    }

    /// Makes the cluster a standby, changes how it is one, or ends that. `what` is the text of the event.
    pub fn change_standby(
        &self,
        what: &str,
        change: impl Fn(Option<&Standby>) -> Result<Option<Standby>, String>,
    ) -> Result<Map, String> {
        self.change_map(what, |found, map, epoch| {
            let next = change(map.standby())?;
            if let Some(address) = first_without_standbys(found)?.filter(|_| next.is_some()) {
                return Err(format!("{address} has an earlier version, which knows no standbys"));
            }
            Ok(map.with_standby(epoch, next))
        })
    }

    /// Gives a standby the tables that it follows, as its source has them. It keeps its own copies and consistency.
    pub fn follow_tables(&self, wanted: &[SavedTable]) -> Result<Map, String> {
        self.change_map("has taken over the tables of its source", |found, map, epoch| {
            let standby = map.standby().ok_or("this cluster is no standby any more")?;
            let wanted = || wanted.iter().filter(|table| standby.follows(table.number));
            let is_kept =
                |number| wanted().any(|table| table.number == number && table.slots == map.slots_in(number));
            let mut added = map.added().map(|added| added.number);
            // A number is free again only when the nodes have deleted its data.
            if let Some(removed) = added.find(|number| standby.follows(*number) && !is_kept(*number)) {
                return Ok(map.without_table(epoch, removed));
            }
            wanted().try_fold(map.clone(), |map, table| with_table(found, &map, epoch, table))
        })
    }

    pub fn report(&self, standby: &str, report: &Report) -> Result<(), String> {
        let key = format!("{STANDBYS}{standby}");
        if self.get_all(&[&key])?.is_empty() && super::reports(&self.read()?)?.len() >= STANDBYS_MAX {
            return Err(format!("it has {STANDBYS_MAX} standbys: see `haypile cluster forget-standbys`"));
        }
        self.put(&key, report)
    }

    pub fn report_of(&self, standby: &str) -> Result<Option<Report>, String> {
        self.get(&format!("{STANDBYS}{standby}"))
    }

    /// Forgets one standby, or all. Returns how many there were.
    pub fn forget_standbys(&self, only: Option<&str>) -> Result<usize, String> {
        let is_meant =
            |key: &String| key.strip_prefix(STANDBYS).is_some_and(|id| only.is_none_or(|only| only == id));
        let keys: Vec<String> = self.read()?.into_keys().filter(is_meant).collect();
        keys.iter().try_for_each(|key| self.remove(key)).map(|()| keys.len())
    }
}

fn with_table(found: &All, map: &Map, epoch: u32, table: &SavedTable) -> Result<Map, String> {
    let (number, name, password) = (table.number, table.name.clone(), table.password.clone());
    let map = match map.added().find(|added| added.number == number) {
        Some(own) => map.with_settings(epoch, AddedTable { name, password, ..own.clone() }),
        None if number == FIRST => map.clone(),
        None => {
            let nodes = nodes_for_table(found, table)?;
            let copies = (1..=table.copies)
                .rfind(|copies| nodes_for(*copies) <= nodes.len())
                .ok_or("it has no nodes")?;
            let (consistency, others) = (table.consistency.clone(), UnknownFields::default());
            let added = AddedTable { number, name, copies, consistency, password, others };
            let locations = nodes.iter().map(|(id, entry)| entry.location(id));
            map.with_table_of(epoch, added, (table.slots, table.layout()), locations, now_ms())
        }
    };
    Ok(map.with_layout(epoch, number, table.layout()).with_bound(
        epoch,
        number,
        table.max_disk_bytes.unwrap_or(0),
    ))
}

/// The nodes that may get slots of a new table.
fn nodes_for_table(found: &All, table: &SavedTable) -> Result<Vec<(String, Entry)>, String> {
    let (silent, drained, mut nodes) =
        (silent(found)?, Inventory::read(found)?.wishes.drained, entries(found)?);
    for (_, Entry { address, tables, holds, .. }) in &nodes {
        if *tables <= table.number.0 {
            return Err(format!("{address} cannot have table {}: raise `databases` there", table.number.0));
        }
        if holds.contains(&table.number) {
            return Err(describe_blocked(address, table.number));
        }
    }
    nodes.retain(|(id, _)| !silent.contains_key(id) && !drained.contains(id));
    Ok(nodes)
}
