//! Finds a moment in a location, and reads the entries that slots had then.

use super::changes::Changes;
use super::manifest::{Base, Manifest, SavedSlot, named};
use super::merge::{Merged, Value, stored_layer};
use super::nodes::in_parallel;
use super::repository::{Repository, piece_name};
use bytes::Bytes;
use haypile_base::slot::TableId;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::util::progress::Progress;
use haypile_cluster::backups::{Kind, Settings};
use haypile_control::cluster_backup::items::{Item, Record};
use haypile_frontend::conn::{committed_operations, prepared_slots};
use haypile_replication::archive::fetch::shown;
use haypile_replication::protocol::position::{Position, SlotName};
use haypile_storage::store::effects::{BodyReader, Operation, SlotWide};
use haypile_storage::store::transaction_records::is_record;
use haypile_storage::store::tx::{Change, Effect};
use haypile_storage::store::{Entry, Row};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// An archive's last moment before a time stands for that time, unless it is further away.
const DISTANCE_MAX_MS: u64 = 30_000;
const CHANGES_MAX_BYTES: usize = 256 << 20;
/// How many missing pieces an error names.
const NAMED_MAX: usize = 10;

/// The place among `numbers` of the first manifest that has this time or a later one.
pub(super) fn first_reaching(
    repository: &Repository,
    numbers: &[u64],
    time_ms: u64,
) -> Result<usize, String> {
    let mut read = Ok(());
    let is_earlier = |number: &u64| {
        repository.manifest(*number).map_err(|why| read = Err(why)).is_ok_and(|of| of.last_moment() < time_ms)
    };
    let at = numbers.partition_point(is_earlier);
    read.map(|()| at)
}

pub struct Moment<'r> {
    repository: &'r Repository,
    manifest: Manifest,
    pub(super) time_ms: u64,
    pub(super) settings: Settings,
    /// No table with any of these can be restored.
    lacking: TableSlots,
}

impl<'r> Moment<'r> {
    /// The last one, or the last at or before a time.
    pub fn choose(repository: &'r Repository, at_ms: Option<u64>) -> Result<Moment<'r>, String> {
        let (numbers, is_archive) = (repository.manifests()?, repository.origin()?.1 == Kind::Archive);
        let at = at_ms.map_or(Ok(numbers.len()), |at_ms| first_reaching(repository, &numbers, at_ms))?;
        let (mut chosen, mut next_ms) = (None, None);
        for number in numbers.iter().take(at + 1).skip(at.saturating_sub(1)) {
            let manifest = repository.manifest(*number)?;
            let moments = manifest.all_moments();
            let (before, after) =
                moments.split_at(moments.partition_point(|time| at_ms.is_none_or(|at| *time <= at)));
            next_ms = after.first().copied();
            chosen = before.last().copied().map(|time_ms| (time_ms, manifest)).or(chosen);
        }
        let Some((time_ms, manifest)) = chosen else {
            return Err(match next_ms {
                Some(first_ms) => format!("{repository} begins at {}", shown(first_ms)),
                None => format!("{repository} has nothing complete yet"),
            });
        };
        match (at_ms.filter(|_| is_archive).map_or(0, |at_ms| at_ms - time_ms), next_ms) {
            (1.., None) => Err(format!("{repository} reaches to {}", shown(time_ms))),
            (DISTANCE_MAX_MS.., Some(next_ms)) => Err(format!(
                "{repository} has no moment between {} and {}: choose one of these",
                shown(time_ms),
                shown(next_ms)
            )),
            _ => {
                let (settings, lacking) = (repository.settings(&manifest)?, manifest.lacking_at(time_ms));
                Ok(Moment { repository, manifest, time_ms, settings, lacking })
            }
        }
    }

    /// The tables of which it has only the settings.
    pub(super) fn lacking_tables(&self) -> BTreeSet<TableId> {
        self.lacking.keys().copied().collect()
    }

    /// Those of them that were not left out on purpose.
    pub(super) fn failed_tables(&self) -> BTreeSet<TableId> {
        self.manifest.failed_at(self.time_ms)
    }

    /// Fails if there are such tables, which it lacks.
    pub(super) fn refuse(&self, lacking: &BTreeSet<TableId>) -> Result<(), String> {
        let Some(last_ms) = lacking.iter().map(|table| self.manifest.last_with.get(table)).min() else {
            return Ok(());
        };
        let instead = last_ms.map(|ms| format!(". Try --at {}", shown(*ms))).unwrap_or_default();
        Err(format!("the moment {} lacks {}{instead}", shown(self.time_ms), named(&self.settings, lacking)))
    }

    fn slots(&self) -> impl Iterator<Item = (SlotName, &SavedSlot)> {
        self.manifest.slots().filter(|((table, slot), _)| !set::holds(&self.lacking, *table, *slot))
    }

    /// Names the pieces that these tables need and that are missing.
    fn check_pieces(&self, tables: &BTreeSet<TableId>) -> Result<(), String> {
        let (pieces, Manifest { logs, .. }) = (self.repository.pieces()?, &self.manifest);
        let mut missing: BTreeSet<_> = logs.iter().filter_map(|log| pieces.lacking(*log)).collect();
        let (last_lost, mut slots) = (missing.last().map(|(run, _)| *run), Vec::new());
        for (name, slot) in self.slots() {
            let Base { layers, transactions, logs_from, .. } = &slot.base;
            let extents = layers.iter().filter(|_| tables.contains(&name.0)).chain(transactions);
            let lacking: Vec<_> = extents.filter_map(|extent| pieces.lacking(*extent)).collect();
            slots.extend((!lacking.is_empty() || last_lost >= Some(*logs_from)).then_some(name));
            missing.extend(lacking);
        }
        if missing.is_empty() {
            return Ok(());
        }
        let more = (missing.len() > NAMED_MAX).then(|| format!("{} more", missing.len() - NAMED_MAX));
        let names: Vec<_> = missing.into_iter().take(NAMED_MAX).map(piece_name).chain(more).collect();
        let slots = set::shown_all(&set::of(slots));
        Err(format!(
            "slots {slots} cannot be restored. Missing or cut off in {}: {}",
            self.repository,
            names.join(", ")
        ))
    }

    /// Reads all records. `within` is the directory for a temporary file.
    pub(super) fn read(&self, tables: BTreeSet<TableId>, within: &Path) -> Result<Data<'_>, String> {
        assert!(
            self.manifest.slots().map(|(name, _)| name).eq(self.settings.slots()),
            "a manifest has all slots"
        );
        let tables = &tables - &self.lacking_tables();
        self.check_pieces(&tables)?;
        let changes = Changes::new(within, CHANGES_MAX_BYTES);
        let (transactions, indexes) = Default::default();
        let mut data = Data { moment: self, tables, changes, transactions, indexes, is_in_doubt: false };
        for (name, slot) in self.slots() {
            data.indexes.insert(name, slot.base.at.index);
            for item in slot.base.transactions.iter().flat_map(|extent| self.repository.items(*extent)) {
                let Item::Entry((false, key), Some(row)) = item? else {
                    return Err(self.damaged(name, "a row is expected"));
                };
                let row = Row::decode(&row).map_err(|why| self.damaged(name, why.0))?;
                data.transactions.entry(name).or_default().insert(key, row);
            }
        }
        let progress =
            Progress::new("reading records", Some(self.manifest.logs.iter().map(|log| log.bytes).sum()));
        for log in &self.manifest.logs {
            for item in self.repository.items(*log) {
                let record = record_of(item)?;
                let saved =
                    self.manifest.slot(record.slot).filter(|_| data.indexes.contains_key(&record.slot));
                let base = saved.map(|slot| &slot.base);
                if record.cut_ms <= self.time_ms
                    && base.is_some_and(|base| log.run >= base.logs_from && record.at.index > base.at.index)
                {
                    data.apply(record)?;
                }
            }
            progress.add(log.bytes);
        }
        let rows = std::mem::take(&mut data.transactions).into_iter();
        let rows = rows.flat_map(|((table, slot), rows)| {
            rows.into_iter().map(move |(name, row)| (table, slot, name, row))
        });
        let rows: Vec<_> = rows.collect();
        let (prepared, operations) = prepared_slots(rows.clone())
            .zip(committed_operations(rows))
            .ok_or("the record of a transaction over nodes cannot be read")?;
        data.is_in_doubt = prepared.iter().any(|[(table, _), home]| {
            data.tables.contains(table) && set::holds(&self.lacking, home.0, home.1)
        });
        for operation in operations {
            match operation {
                Operation::Effect(effect) => data.apply_effect(effect, Value::Whole)?,
                Operation::Patch(effect) => data.apply_effect(effect, |patch| Value::Patches(vec![patch]))?,
                Operation::SlotWide(_) => unreachable!("a prepare record has only operations on keys"),
            }
        }
        Ok(data)
    }

    fn damaged(&self, (table, slot): SlotName, why: &str) -> String {
        format!("{}: slot {} of table {} cannot be restored: {why}", self.repository, slot.0, table.0)
    }

    /// Reads everything that a restore would.
    pub fn verify(&self, within: &Path) -> Result<String, String> {
        let data = self.read(self.manifest.tables.keys().copied().collect(), within)?;
        let progress = Progress::new("verifying", None);
        let count_keys = |name| {
            let (mut entries, mut keys, mut bytes) = (data.entries(name)?, 0, 0);
            while let Some(((element, key), value)) = entries.next_entry()? {
                (keys, bytes) = (keys + u64::from(!element), bytes + key.len() + value.len());
                Entry { element, key, value }.parts().map_err(|why| self.damaged(name, why))?;
            }
            progress.add(bytes as u64);
            Ok(keys)
        };
        let keys = in_parallel(self.settings.slots(), count_keys).into_iter().sum::<Result<u64, String>>()?;
        let mut verdict =
            format!("{}: can be restored as of {}, with {keys} keys", self.repository, shown(self.time_ms));
        if !self.lacking.is_empty() {
            verdict += &format!(", but without {}", named(&self.settings, &self.lacking_tables()));
        }
        let is_whole = self.refuse(&self.failed_tables()).and(data.check_decided(false));
        is_whole.map_err(|why| format!("{verdict}: {why}")).map(|()| verdict)
    }
}

fn record_of(item: Result<Item, String>) -> Result<Record, String> {
    let Item::Record(record) = item? else { return Err("a log has something else than records".into()) };
    Ok(record)
}

/// The data of some tables at a moment.
pub(super) struct Data<'m> {
    moment: &'m Moment<'m>,
    tables: BTreeSet<TableId>,
    changes: Changes,
    /// The prepare records and decisions of all tables, since a transaction may be decided in any.
    transactions: BTreeMap<SlotName, BTreeMap<Bytes, Row>>,
    /// Of the last record of each slot.
    indexes: BTreeMap<SlotName, u64>,
    /// One of the tables has a prepare record whose decision would be in a slot that the moment lacks.
    is_in_doubt: bool,
}

impl Data<'_> {
    pub fn check_decided(&self, accepts_torn: bool) -> Result<(), String> {
        match self.is_in_doubt && !accepts_torn {
            false => Ok(()),
            true => Err("a transaction was being committed whose decision is in a table that this moment lacks, so it may \
                come back in part. Choose another moment with --at, or pass --accept-torn".into()),
        }
    }

    fn apply(&mut self, Record { slot, at, body, .. }: Record) -> Result<(), String> {
        let moment = self.moment;
        if self.indexes.insert(slot, at.index) != Some(at.index - 1) {
            return Err(moment.damaged(slot, &format!("the record before {} is missing", at.index)));
        }
        for operation in BodyReader::new(body).map_err(|why| moment.damaged(slot, why.0))? {
            match operation.map_err(|why| moment.damaged(slot, why.0))? {
                Operation::Effect(effect) if (effect.table, effect.slot) == slot => {
                    self.apply_effect(effect, Value::Whole)?
                }
                Operation::Patch(effect)
                    if (effect.table, effect.slot) == slot && !is_record(&effect.name) =>
                {
                    self.apply_effect(effect, |patch| Value::Patches(vec![patch]))?
                }
                Operation::SlotWide(SlotWide::Flush { table, slots }) => {
                    if table == slot.0 && slots.iter().any(|range| range.holds(slot.1)) {
                        self.changes.flush(slot);
                        self.transactions.remove(&slot);
                    }
                }
                _ => return Err(moment.damaged(slot, "a record concerns another slot")),
            }
        }
        Ok(())
    }

    /// `kind` says what the bytes of the effect are.
    fn apply_effect(
        &mut self,
        Effect { table, slot, name, change, .. }: Effect,
        kind: fn(Bytes) -> Value,
    ) -> Result<(), String> {
        let (slot, name) = ((table, slot), Bytes::copy_from_slice(&name));
        let (key, value) = match change {
            change if is_record(&name) => {
                let rows = self.transactions.entry(slot).or_default();
                drop(if let Change::Put(row) = change { rows.insert(name, row) } else { rows.remove(&name) });
                return Ok(());
            }
            _ if !self.tables.contains(&table) => return Ok(()),
            Change::Put(row) => {
                let mut encoded = Vec::new();
                row.encode_into(&mut encoded);
                ((false, name), Some(encoded.into_boxed_slice().into()))
            }
            Change::Delete => ((false, name), None),
            Change::Element { version, sub, value } => (
                (true, Entry::element_key(&name, version, &sub)),
                value.as_deref().map(Bytes::copy_from_slice),
            ),
        };
        self.changes.set(slot, key, value.map_or(Value::Deleted, kind))
    }

    /// No slot had a higher one.
    pub fn highest_index(&self) -> u64 {
        self.indexes.values().copied().max().unwrap_or(0)
    }

    pub fn entries(&self, slot: SlotName) -> Result<Merged<'_>, String> {
        if self.moment.lacking.contains_key(&slot.0) {
            return Merged::new(Vec::new());
        }
        assert!(self.tables.contains(&slot.0), "the records of this table were read");
        let Moment { repository, manifest, .. } = self.moment;
        let layers = &manifest
            .slot(slot)
            .ok_or_else(|| self.moment.damaged(slot, "there is no such slot"))?
            .base
            .layers;
        Merged::new(
            self.changes
                .over(slot, layers.iter().map(|layer| stored_layer(repository.items(*layer))).collect()),
        )
    }
}

/// Shows the records that may have been written in a period, each with the last moment before it. The records of each slot
/// are in order. Fails in the end if some are missing.
pub fn each_record<E: From<String>>(
    repository: &Repository,
    (since_ms, until_ms): (u64, u64),
    mut show: impl FnMut(Record, u64) -> Result<(), E>,
) -> Result<(), E> {
    if repository.origin()?.1 != Kind::Archive {
        return Err(format!("{repository} has backups, and only an archive has all records").into());
    }
    let numbers = repository.manifests()?;
    let (mut moments, mut next_run, mut gaps) = (Vec::new(), None, Vec::new());
    let (mut reached, mut unread, mut skipped) =
        (BTreeMap::<SlotName, Position>::new(), BTreeSet::new(), BTreeSet::new());
    let mut outstanding = BTreeSet::new();
    for number in &numbers[first_reaching(repository, &numbers, since_ms)?.saturating_sub(1)..] {
        let manifest = repository.manifest(*number)?;
        let from_run = next_run.replace(manifest.next_run).unwrap_or(manifest.first_run);
        moments = moments.pop().into_iter().chain(manifest.all_moments()).collect();
        // A slot that was read whole has no records of what has happened before.
        let has_gap = manifest
            .slots()
            .any(|(name, slot)| reached.get(&name).is_some_and(|at| slot.base.at.is_after(*at)));
        if has_gap
            && let [from_ms, to_ms, ..] = moments[..]
            && to_ms > since_ms
        {
            gaps.push(format!("between {} and {}", shown(from_ms), shown(to_ms)));
        }
        let before = std::mem::take(&mut reached);
        skipped.extend(manifest.skipped.iter().copied());
        // A table that no moment has had yet begins with its bases.
        let is_followed =
            |table| manifest.last_with.contains_key(&table) && !manifest.skipped.contains(&table);
        for (name, slot) in
            manifest.slots().filter(|(name, _)| manifest.partial.is_none() || is_followed(name.0))
        {
            let is_unread =
                slot.end.is_none() && manifest.partial.is_some() && manifest.last_moment() > since_ms;
            unread.extend(is_unread.then_some(name.0));
            let known = before.get(&name).filter(|at| at.is_after(slot.base.at));
            reached.insert(name, slot.end.or(known.copied()).unwrap_or(slot.base.at));
        }
        for item in
            manifest.logs.iter().filter(|log| log.run >= from_run).flat_map(|log| repository.items(*log))
        {
            let record = record_of(item)?;
            reached.entry(record.slot).and_modify(|at| *at = record.at);
            let before_ms = moments[..moments.partition_point(|time| *time < record.cut_ms)].last();
            if let Some(before_ms) =
                before_ms.filter(|before_ms| **before_ms < until_ms && record.cut_ms >= since_ms)
            {
                show(record, *before_ms)?;
            }
        }
        // Their records come with a later manifest, if ever.
        outstanding = manifest
            .failed_at(manifest.last_moment())
            .into_iter()
            .filter(|table| is_followed(*table))
            .collect();
        if manifest.last_moment() >= until_ms {
            break;
        }
    }
    if moments.last().is_none_or(|end_ms| *end_ms < until_ms) {
        eprintln!("{repository} reaches to {} so far", moments.pop().map_or("nothing".into(), shown));
    }
    skipped.iter().for_each(|table| eprintln!("{repository} has left out table {} in this period", table.0));
    gaps.extend(unread.union(&outstanding).map(|table| format!("of table {}", table.0)));
    gaps.is_empty().ok_or_else(|| format!("the archive lacks changes {}", gaps.join(", and ")).into())
}

#[cfg(test)]
mod tests {
    use super::super::manifest::{Partial, Slots};
    use super::super::repository::print_stuck;
    use super::*;
    use haypile_base::slot::{Slot, SlotHash};
    use haypile_cluster::backups::SavedTable;
    use haypile_storage::store::effects::{BodyWriter, Origin};
    use haypile_storage::store::transaction_records::{PREPARE, RecordNames};
    use haypile_storage::store::varint;

    const SAVED: SlotName = (TableId(0), Slot(0));
    const SKIPPED: SlotName = (TableId(1), Slot(0));

    /// A prepare record in `SAVED` that is decided in `home`, as the store's FORMAT.md has it.
    fn prepare_record(home: SlotName) -> Item {
        let change = Change::Put(Row::string(vec![7_u8]));
        let effect = Effect { table: SAVED.0, slot: SAVED.1, name: "k".into(), change, existed: None };
        let (mut body, mut value, mut row) = (Vec::new(), Vec::<u8>::new(), Vec::new());
        BodyWriter::new(&mut body, Origin::TRANSACTION).effect(&effect);
        let (table, slot) = (u64::from(home.0.0), u64::from(home.1.0));
        for number in [1, table, slot, u64::from(Origin::TRANSACTION.0), body.len() as u64] {
            varint::put(&mut value, number);
        }
        value.extend_from_slice(&body);
        Row::string(value).encode_into(&mut row);
        let name = RecordNames::default().name(SlotHash::Crc32 { slots: 1 }, SAVED.1, 9, PREPARE);
        Item::Entry((false, name), Some(Bytes::from(row)))
    }

    /// Writes a backup that has only that record.
    fn backup(dir: &Path, home: SlotName) -> Result<Repository, String> {
        let repository = Repository::open(&dir.display().to_string(), true, print_stuck)?;
        repository.claim("shop", Kind::Backups)?;
        let table = |number: TableId| SavedTable {
            number,
            name: format!("table{}", number.0),
            slots: 1,
            copies: 1,
            consistency: "async".into(),
            is_single: false,
            max_disk_bytes: None,
            password: None,
            is_skipped: number == SKIPPED.0,
        };
        let settings = Settings { tables: vec![table(SAVED.0), table(SKIPPED.0)], ..Settings::default() };
        let mut manifest = Manifest {
            partial: Some(Partial { moments: vec![1], lacking: Slots(set::of([SKIPPED])) }),
            settings: repository.add_settings(1, &settings)?,
            ..Manifest::default()
        };
        manifest.set_tables(&settings, None);
        let mut out = repository.writer(2);
        out.put(&prepare_record(home))?;
        manifest.slot_mut(SAVED).base.transactions = out.finish()?;
        assert!(repository.add_manifest(1, &manifest)?);
        Ok(repository)
    }

    #[test]
    fn only_a_transaction_that_is_decided_in_a_lacking_table_needs_accept_torn() -> Result<(), String> {
        for (home, is_torn) in [(SKIPPED, true), (SAVED, false)] {
            let dir = tempfile::tempdir().expect("there is a directory for temporary files");
            let repository = backup(dir.path(), home)?;
            let moment = Moment::choose(&repository, None)?;
            let data = moment.read([SAVED.0].into(), dir.path())?;
            for refusal in [data.check_decided(false).err(), moment.verify(dir.path()).err()] {
                assert_eq!(refusal.map(|why| why.contains("--accept-torn")), is_torn.then_some(true));
            }
            data.check_decided(true)?;
            assert!(data.entries(SAVED)?.next_entry()?.is_none(), "nothing undecided is restored");
        }
        Ok(())
    }
}
