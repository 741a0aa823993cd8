//! Makes a standby take writes, at the moment of its last decided round. Each step can be repeated.

use super::apply;
use super::fork::{Fork, Side};
use super::site::Positions;
use super::slots::Own;
use crate::cluster_backup::cut::Cutter;
use crate::cluster_backup::nodes::{Failure, Login};
use haypile_base::slot::TableId;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::util::locked;
use haypile_cluster::entries::time_shown;
use haypile_cluster::standby::store::Store;
use haypile_cluster::standby::{Data, Progress, Report, Stage, Standby};
use haypile_storage::store::effects::Origin;
use std::collections::BTreeSet;

/// The slots go on so far above all indexes of both clusters. An old source hardly gets there before it is stopped, and the
/// 48 bits of an index last for a million promotions.
const INDEX_MARGIN: u64 = 1 << 28;

pub struct Promotion<'p> {
    pub store: &'p Store,
    pub login: &'p Login,
    pub standby: &'p Standby,
    /// Slots need not be at one moment.
    pub accepts_torn: bool,
    /// In a switchover: the `since_ms` with which the source has handed over.
    pub after: Option<u64>,
}

impl Promotion<'_> {
    /// Refuses a standby that is known to lack something.
    pub fn check(&self, progress: &Progress) -> Result<(), String> {
        let is_due = matches!(progress.stage, Stage::Promoting(_)) || self.standby.data != Data::OfSource;
        if is_due || self.accepts_torn || progress.is_whole(self.standby) {
            return Ok(());
        }
        let slots = if progress.missing > 0 { format!("{} slots", progress.missing) } else { "slots".into() };
        Err(format!(
            "it has not copied {slots} of {} yet",
            tables_shown(self.standby.copying.iter().copied())
        ))
    }

    /// Returns the moment, or None if the data is at none of the source. After `Failure::Other` it is a standby as before.
    pub fn run(&self) -> Result<Option<u64>, Failure> {
        let stop = |progress: Progress| {
            if self.after.is_some_and(|since_ms| since_ms <= progress.given_up) {
                return Err("another command has given up this switchover".into());
            }
            let stage = if progress.stage == Stage::Following { Stage::Stopped } else { progress.stage };
            Ok(Progress { term: progress.term + 1, stage, ..progress })
        };
        let mut progress = self.store.change_progress(self.standby, &[], stop).map_err(Failure::Node)?;
        let mut own = self.load(progress.term).map_err(Failure::Node)?;
        let has_own_data = own.nodes.map.standby().is_some_and(|standby| standby.data != Data::OfSource);
        // No index is skipped, so whoever follows it can go on.
        if has_own_data && own.slots.values().all(|slot| slot.head.is_none()) {
            return self.open(&own).map(|()| None).map_err(Failure::Node);
        }
        if progress.stage == Stage::Stopped {
            if let Err(why) = apply::run(&mut own, progress.round) {
                return Err(self.drop_unfit(&own, progress.term, why));
            }
            let torn = self.torn_tables(&own, &progress);
            if !torn.is_empty() && !self.accepts_torn && !has_own_data {
                return Err(
                    self.give_up(format!("some slots of {} are at another moment", tables_shown(torn)))
                );
            }
            progress = self.begin(own, torn.is_empty()).map_err(Failure::Node)?;
            own = self.load(progress.term).map_err(Failure::Node)?;
        }
        self.finish(own, &progress).map_err(Failure::Node)
    }

    /// If the rows of damaged slots cannot be read, these count as being at another moment.
    fn load(&self, term: u32) -> Result<Own, String> {
        let load = |unfit| Own::load(self.login.clone(), self.store.known()?, self.standby, term, &unfit);
        load(TableSlots::new()).or_else(|why| {
            let unreadable = self.unreadable()?;
            if unreadable.is_empty() { Err(why) } else { load(unreadable) }
        })
    }

    fn unreadable(&self) -> Result<TableSlots, String> {
        Ok(Own::unreadable(self.login.clone(), self.store.known()?, self.standby))
    }

    /// Lets the agent go on.
    fn give_up(&self, why: String) -> Failure {
        let resume = |progress: Progress| Ok(progress.resumed());
        self.store
            .change_progress(self.standby, &[], resume)
            .map_or_else(Failure::Node, |_| Failure::Other(why))
    }

    /// After the last round could not be applied. If it never can in some slot, the next attempt leaves it as it is.
    fn drop_unfit(&self, own: &Own, term: u32, why: String) -> Failure {
        let Ok(unreadable) = self.unreadable() else { return Failure::Node(why) };
        let unfit = set::union(&unreadable, &locked(&own.nodes.unfit));
        if unfit.is_empty() {
            return Failure::Node(why);
        }
        if !self.accepts_torn {
            return self.give_up(why);
        }
        let forget = || {
            self.store
                .change_progress(self.standby, &[], |progress| Ok(Progress { whole_ms: 0, ..progress }))?;
            self.load(term)?.forget(&unfit)
        };
        Failure::Node(forget().err().unwrap_or(why))
    }

    fn torn_tables(&self, own: &Own, progress: &Progress) -> BTreeSet<TableId> {
        let differing = own.differing(progress);
        // A table without a digest has slots that are missing, or else the source has added it since, and it is empty.
        let is_torn = |table: &TableId| {
            own.nodes.map.is_copying(*table)
                || progress.whole_ms == 0
                || differing.contains(table)
                || progress.missing > 0 && !progress.digests.contains_key(&table.0)
        };
        own.slots.keys().map(|(table, _)| *table).filter(is_torn).collect()
    }

    /// From now on there is no way back.
    fn begin(&self, mut own: Own, is_whole: bool) -> Result<Progress, String> {
        own.confirm()?;
        Fork::remove(self.store)?;
        Side::OldSource.write(self.store, &own.reached().collect())?;
        let fetched = own.slots.values().filter_map(|slot| slot.held.fetched_at);
        let all =
            own.reached().map(|(_, at)| at).chain(fetched).chain(own.slots.values().map(|slot| slot.own));
        let stage = Stage::Promoting(all.map(|at| at.index).max().unwrap_or(0) + INDEX_MARGIN);
        self.store.change_progress(self.standby, &[], |progress| match progress.stage {
            Stage::Stopped => {
                Ok(Progress { stage, whole_ms: if is_whole { progress.whole_ms } else { 0 }, ..progress })
            }
            _ => Err("another process has changed the standby".into()),
        })
    }

    fn finish(&self, mut own: Own, progress: &Progress) -> Result<Option<u64>, String> {
        let Stage::Promoting(index) = progress.stage else { unreachable!("the promotion has begun") };
        own.write_each(
            |slot| slot.own.index < index,
            |writer, slot| {
                slot.own.index = index - 1;
                writer.forget(slot, Origin::PROMOTION)
            },
        )?;
        own.release()?;
        let moment_ms = Some(progress.whole_ms).filter(|ms| *ms > 0);
        match moment_ms {
            Some(moment_ms) => self.write_fork(&mut own, moment_ms)?,
            None => own.confirm()?,
        }
        self.open(&own).map(|()| moment_ms)
    }

    fn write_fork(&self, own: &mut Own, moment_ms: u64) -> Result<(), String> {
        let seeds = own.nodes.site.addresses.values().cloned().collect();
        let cut = Cutter::new(self.login.clone(), None, seeds)?.whole_cut()?;
        let all = cut.settings.slots().zip(cut.positions.iter().copied());
        let positions: Positions = all.filter(|(slot, _)| own.slots.contains_key(slot)).collect();
        if !positions.iter().eq(own.slots.values().map(|slot| (&slot.name, &slot.own))) {
            return Err("slots of the standby have changed their primary".into());
        }
        own.confirm()?;
        Side::Promoted.write(self.store, &positions)?;
        // The logs are kept for the old source, and its absence is shown.
        let logs = cut.nodes.iter().map(|(id, at)| (id.clone(), at.logs.ends.clone())).collect();
        let address = self.standby.addresses.first().cloned().unwrap_or_default();
        self.store.report(
            &self.standby.source,
            &Report { address, safe_until_ms: moment_ms, is_whole: false, follows: false, logs },
        )?;
        let (old_source, tables) =
            (self.standby.source.clone(), set::of(positions.into_keys()).into_keys().collect());
        let index = own.slots.values().map(|slot| slot.own.index).max().unwrap_or(0);
        Fork { old_source, moment_ms, index, tables, nodes: cut.nodes, positions: Vec::new() }
            .write(self.store)
    }

    fn open(&self, own: &Own) -> Result<(), String> {
        let what = format!(
            "has promoted this cluster, which was a standby since {}",
            time_shown(self.standby.since_ms)
        );
        let map = self.store.change_standby(&what, |_| Ok(None))?;
        for why in own.nodes.site.await_map(&map) {
            eprintln!("haypile: a node may refuse writes for a while: {why}");
        }
        Ok(())
    }
}

fn tables_shown(tables: impl IntoIterator<Item = TableId>) -> String {
    let numbers = Vec::from_iter(tables.into_iter().map(|table| table.0.to_string()));
    format!("{} {}", if numbers.len() == 1 { "table" } else { "tables" }, numbers.join(", "))
}
