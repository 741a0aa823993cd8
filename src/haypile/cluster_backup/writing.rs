//! What a backup and the archive have in common: they go on from the last manifest of a location, add records and bases,
//! write the next manifest, and remove old ones.

use super::bases::{Read, Reader};
use super::cut::{Cut, Cutter};
use super::damaged::Damaged;
use super::manifest::{Extent, Manifest, SavedSlot, named};
use super::nodes::{ANSWER_WAIT, Failure, Login, Node, in_parallel};
use super::records;
use super::repository::Repository;
use haypile_base::slot::set::{self, TableSlots};
use haypile_cluster::backups::{Kind, Lock, Settings};
use haypile_control::cluster_backup::messages::Request;
use haypile_replication::protocol::position::{Position, SlotName};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long bases are read at a time.
const BASES_FOR: Duration = Duration::from_secs(20);
/// It gives up when it has read a slot so many times without reaching a moment.
const READS_MAX: u32 = 5;
/// Records that take longer to store are many.
const BUSY_AFTER: Duration = Duration::from_secs(3);

pub struct Writing<'r> {
    pub repository: &'r Repository,
    /// What the next manifest begins with.
    pub manifest: Manifest,
    /// The number of the last one, or 0.
    pub number: u64,
    /// What `Manifest::settings` has.
    pub settings: Option<Arc<Settings>>,
    /// It cannot go on, for example because another process may have written since.
    pub has_ended: bool,
    /// There may be so many records that the nodes are best read at once, although that makes more pieces.
    pub is_busy: bool,
    /// Since the last moment that had each slot.
    reads: BTreeMap<SlotName, u32>,
    damaged: Damaged,
    /// Runs that the last writer has stored without a manifest. It may only be paused, and can write that manifest until
    /// this one has taken its number.
    unfinished_runs: Range<u64>,
    lock: &'r Lock,
    login: Login,
    cluster: String,
    kind: Kind,
    /// Tells the operator of something that has been put right.
    warn: fn(String),
}

fn lacking(manifest: &Manifest, cut: &Cut, damaged: &TableSlots) -> Vec<SlotName> {
    let failed = set::union(&cut.missing.0, damaged);
    // Without another table there is no moment to go on to, so the damage stays the reason for the failure.
    let has_others =
        manifest.tables.keys().any(|table| !manifest.skipped.contains(table) && !failed.contains_key(table));
    let left_out = if has_others { &failed } else { &cut.missing.0 };
    let is_readable =
        |(table, slot): &SlotName| !manifest.skipped.contains(table) && !set::holds(left_out, *table, *slot);
    manifest
        .slots()
        .filter(|(_, slot)| slot.end.is_none())
        .map(|(name, _)| name)
        .filter(is_readable)
        .collect()
}

impl<'r> Writing<'r> {
    pub fn open(
        repository: &'r Repository,
        (lock, kind): (&'r Lock, Kind),
        cutter: &mut Cutter,
        warn: fn(String),
    ) -> Result<Writing<'r>, String> {
        repository.check_owner(cutter.cluster(), kind)?;
        let number = repository.manifests()?.pop().unwrap_or(0);
        let mut manifest = if number == 0 { Manifest::default() } else { repository.manifest(number)? };
        let after_last = manifest.next_run;
        // An unfinished backup may take as much space as the next one needs, so that goes at once.
        if number == 0 || kind == Kind::Archive {
            manifest.continue_after(repository.pieces()?.last_run());
        }
        // Manifests may only have been moved, so without any, the pieces stay until the first new manifest expires.
        let unfinished_runs = if number == 0 { 0..0 } else { after_last..manifest.next_run };
        manifest.note_moments();
        manifest.trim();
        cutter.continue_after(manifest.cut_ms);
        // Settings that cannot be read are stored again.
        let (settings, next_run) = (repository.settings(&manifest).ok().map(Arc::new), manifest.next_run);
        let (login, cluster) = (cutter.login(), cutter.cluster().to_owned());
        let mut writing = Writing {
            repository,
            manifest,
            number,
            settings,
            has_ended: false,
            is_busy: true,
            reads: BTreeMap::new(),
            damaged: Damaged::default(),
            unfinished_runs,
            lock,
            login,
            cluster,
            kind,
            warn,
        };
        repository.remove_pieces(|(run, _)| run >= next_run, || writing.check())?;
        Ok(writing)
    }

    /// Checks that this process may still write, and that the location is still there: a directory may have been unmounted.
    pub fn check(&mut self) -> Result<(), String> {
        self.has_ended |= !self.lock.is_held()?;
        if self.has_ended {
            return Err(
                "the registry was out of reach for too long, so another process may be writing there".into(),
            );
        }
        self.repository.check_owner(&self.cluster, self.kind)
    }

    /// Makes sure that the next manifest builds on nothing that is missing, or with `reads` damaged.
    pub fn forget_lost(&mut self, reads: bool) -> Result<(), String> {
        let (repository, pieces) = (self.repository, self.repository.pieces()?);
        let is_lost = |extent| {
            pieces.lacking(extent).is_some() || reads && repository.blocks(extent).any(|block| block.is_err())
        };
        let count = self.manifest.forget(is_lost);
        self.settings.take_if(|_| self.manifest.settings == Extent::default());
        if count > 0 {
            (self.warn)(format!(
                "{repository} has lost data of {count} slots, so earlier moments cannot be restored. They are stored again"
            ));
        }
        Ok(())
    }

    /// The slots that need a new base, and could send one at this cut.
    pub fn lacking(&self, cut: &Cut) -> Vec<SlotName> {
        lacking(&self.manifest, cut, &self.damaged.left_out(self.kind, Instant::now()))
    }

    /// What the last moment lacks, although it should have it.
    pub fn failure(&self) -> Option<String> {
        let failed = self.manifest.failed_at(self.manifest.last_moment());
        let settings = self.settings.as_ref().filter(|_| !failed.is_empty())?;
        Some(format!("it lacks {}, of which some slots could not be read", named(settings, &failed)))
    }

    /// Stores the records up to these cuts, which have the same settings. Writes a manifest if any of them can be restored,
    /// and returns the last such.
    pub fn advance(&mut self, cuts: &[Cut]) -> Result<Option<u64>, Failure> {
        let last = &cuts[cuts.len() - 1];
        if self.settings.as_ref() != Some(&last.settings) {
            self.manifest.settings =
                self.repository.add_settings(self.manifest.begin_run(), &last.settings)?;
            self.settings = Some(last.settings.clone());
        }
        // All records of a table that was added a moment ago are in the logs, and a base would leave a gap.
        let is_new = self.kind == Kind::Archive && !self.manifest.tables.is_empty();
        self.manifest.set_tables(&last.settings, is_new.then(Position::default));
        self.damaged.retain(|name| self.manifest.slot(name).is_some());
        self.manifest.trim();
        let (mut next, began, stored_bytes) =
            (self.manifest.clone(), Instant::now(), self.repository.stored_bytes());
        let followed = records::follow(&mut next, cuts, (self.repository, &self.login), self.is_busy);
        next.first_run = std::mem::replace(&mut self.manifest.next_run, next.next_run);
        self.is_busy = self.kind == Kind::Backups || began.elapsed() > BUSY_AFTER;
        followed.inspect_err(|_| self.discard(next.first_run, stored_bytes))?;
        let damaged = self.damaged.left_out(self.kind, Instant::now());
        let is_unfinished = !lacking(&next, last, &damaged).is_empty();
        // A backup has only one moment, so that waits for all that can be read.
        next.partial.take_if(|_| self.kind == Kind::Backups && is_unfinished);
        next.note_moments();
        let moment_ms = next.all_moments().pop();
        if moment_ms.is_some() {
            self.add_manifest(&next)?;
            let lacking = next.lacking_at(next.last_moment());
            self.reads.retain(|(table, slot), _| set::holds(&lacking, *table, *slot));
        }
        next.trim();
        self.manifest = next;
        self.keep_logs(last, self.kind == Kind::Archive || moment_ms.is_none());
        Ok(moment_ms)
    }

    fn add_manifest(&mut self, manifest: &Manifest) -> Result<(), String> {
        self.check()?;
        self.has_ended = !self.repository.add_manifest(self.number + 1, manifest)?;
        if self.has_ended {
            return Err(format!("another process has written to {}", self.repository));
        }
        // After a pause since the check, the next backup may have removed the pieces.
        if self.kind == Kind::Backups && self.lock.is_held() == Ok(false) {
            self.has_ended = true;
            self.repository.remove_manifests(&[self.number + 1])?;
            return self.check();
        }
        self.number += 1;
        let unfinished = std::mem::take(&mut self.unfinished_runs);
        if !unfinished.is_empty()
            && let Err(why) = self.repository.remove_pieces(|(run, _)| unfinished.contains(&run), || Ok(()))
        {
            tracing::debug!(why, "the pieces of an unfinished manifest stay until they expire");
        }
        Ok(())
    }

    /// Removes what a failed attempt has stored in vain, given `next_run` and `stored_bytes` before it.
    fn discard(&mut self, first_run: u64, stored_bytes: u64) {
        let (repository, used) =
            (self.repository, BTreeSet::from_iter(self.manifest.extents().map(|extent| extent.run)));
        if repository.stored_bytes() > stored_bytes
            && let Err(why) =
                repository.remove_pieces(|(run, _)| run >= first_run && !used.contains(&run), || self.check())
        {
            tracing::debug!(why, "the pieces of a failed attempt stay until they expire");
        }
    }

    /// Has the nodes keep their logs from a cut on, or no longer.
    fn keep_logs(&self, cut: &Cut, keeps: bool) {
        let asked = in_parallel(&cut.nodes, |(id, at)| {
            let request = Request::KeepLog {
                kind: self.kind,
                from: Some(if keeps { at.logs.ends.clone() } else { Vec::new() }),
            };
            Node::connect(&self.login, Some(id), &at.address, ANSWER_WAIT)?.ask(&request, &[])
        });
        for why in asked.into_iter().filter_map(Result::err) {
            tracing::debug!(why, "a node keeps as much of its log as before");
        }
    }

    /// Reads bases of some of these slots from their primaries at a cut. Fails if it gets none, and gives up none.
    pub fn read_bases(&mut self, cut: &Cut, slots: Vec<SlotName>) -> Result<(), Failure> {
        if slots.iter().any(|slot| self.reads.get(slot) >= Some(&READS_MAX)) {
            self.has_ended = true;
            return Err(Failure::Other(
                "the nodes drop their logs before these are read: raise archive_backlog_bytes".into(),
            ));
        }
        let (slots, first_run, stored_bytes) =
            (set::of(slots), self.manifest.next_run, self.repository.stored_bytes());
        let by_node = cut.nodes.iter().map(|(id, at)| (id, &at.address, set::common(&slots, &at.served.0)));
        let by_node: Vec<_> = by_node
            .filter(|(.., slots)| set::count(slots) > 0)
            .map(|of| (of, self.manifest.begin_run()))
            .collect();
        let reader = Reader {
            repository: self.repository,
            manifest: &self.manifest,
            until: Instant::now() + BASES_FOR,
        };
        let all = in_parallel(by_node, |((id, address, slots), run)| {
            match Node::connect(&self.login, Some(id), address, ANSWER_WAIT) {
                Ok(mut node) => reader.read(&mut node, slots, run),
                Err(why) => Ok(Read { failure: Some(why), ..Read::default() }),
            }
        });
        let (mut count, mut failure, mut stored, mut damaged) = (0, None, Ok(()), TableSlots::new());
        for read in all.into_iter().filter_map(|read| read.map_err(|why| stored = Err(why)).ok()) {
            count += read.bases.len() + read.unreadable.len();
            failure = failure.or(read.failure.clone());
            damaged = set::union(&damaged, &set::of(read.damaged.iter().copied()));
            self.take(read);
        }
        if !damaged.is_empty() {
            count += self.give_up(cut, &damaged);
            failure = Some(format!("slots {} are damaged on their primary", set::shown_all(&damaged)));
        }
        if failure.is_some() || stored.is_err() {
            self.discard(first_run, stored_bytes);
        }
        stored?;
        (count > 0)
            .ok_or_else(|| Failure::Node(failure.unwrap_or("the primaries do not send their slots".into())))
    }

    /// Notes that these slots are damaged. Returns how many of them are no longer waited for from now on.
    fn give_up(&mut self, cut: &Cut, damaged: &TableSlots) -> usize {
        let mut given_up = Vec::new();
        for name in set::each(damaged) {
            let table = cut.settings.tables.iter().find(|table| table.number == name.0);
            if self.damaged.note(name, table.map_or(1, |table| table.copies), Instant::now()) {
                // With an end, it would keep all records since a base that nothing can replace.
                let slot = self.manifest.slot_mut(name);
                (slot.end, slot.next) = (None, None);
                given_up.push(name);
            }
        }
        let count = given_up.len();
        if count > 0 {
            (self.warn)(format!(
                "slots {} are damaged on their primary, so their table is not saved until they are healed or salvaged",
                set::shown_all(&set::of(given_up))
            ));
        }
        count
    }

    fn take(&mut self, Read { bases, unreadable, .. }: Read) {
        if let Some((_, why)) = unreadable.first() {
            (self.warn)(format!(
                "{why}. Earlier moments cannot be restored, and {} slots are stored again",
                unreadable.len()
            ));
        }
        unreadable.into_iter().for_each(|(name, _)| *self.manifest.slot_mut(name) = SavedSlot::default());
        for (name, base) in bases {
            *self.reads.entry(name).or_default() += 1;
            self.damaged.forget(name);
            match self.manifest.slot_mut(name) {
                // The cuts that wait may be older than the new base.
                SavedSlot { end: Some(end), next, .. } if !end.is_after(base.at) => *next = Some(base),
                slot => *slot = SavedSlot { end: Some(base.at), base, next: None },
            }
        }
    }

    /// Removes the manifests before the one with this number, and the pieces that only they need.
    pub fn expire(&mut self, first_kept: u64) -> Result<(), String> {
        assert!(first_kept <= self.number, "the last manifest stays");
        let (repository, oldest) = (self.repository, self.repository.manifest(first_kept)?);
        self.check()?;
        repository.remove_manifests(&Vec::from_iter(
            repository.manifests()?.into_iter().filter(|number| *number < first_kept),
        ))?;
        let extents = oldest.extents().chain(self.manifest.extents());
        let needed: BTreeSet<_> = extents.flat_map(Extent::pieces).map(|(piece, _)| piece).collect();
        repository
            .remove_pieces(|piece| piece.0 < oldest.next_run && !needed.contains(&piece), || self.check())
    }
}
