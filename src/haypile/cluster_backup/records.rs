//! Stores the records that bring all slots up to some cuts, and finds out which of these can be restored.
//!
//! A log also has records that a failover has dropped. Within a term, one node has written all records, so the next index
//! continues a slot. The first record of a term continues it only if its log shows the slot in the right term before.

use super::cut::{Cut, NodeAtCut, epoch_of};
use super::manifest::{LogEnds, Manifest, Partial, Slots};
use super::nodes::{ANSWER_WAIT, Failure, Login, Node, in_parallel};
use super::repository::{Repository, Writer};
use haypile_base::slot::set::{self, TableSlots};
use haypile_control::cluster_backup::items::{Item, Record};
use haypile_control::cluster_backup::messages::Request;
use haypile_replication::protocol::position::{Position, SlotName};
use rustc_hash::FxHashMap;

/// The positions that a slot has gone through.
pub struct Path {
    /// For the archive: the slot's place in `Cut::positions`.
    place: usize,
    from: Position,
    /// The last position of each term, oldest first.
    ends: Vec<Position>,
}

impl Path {
    pub fn new(from: Position) -> Path {
        Path { place: 0, from, ends: vec![from] }
    }

    pub fn end(&self) -> Position {
        self.ends[self.ends.len() - 1]
    }

    /// `term_before`: that of the slot's previous record in the log, if it is known.
    pub fn extend(&mut self, at: Position, term_before: Option<u64>) -> bool {
        let end = self.end();
        let begins_term = at.term > end.term && (end.index == 0 || term_before == Some(end.term));
        let continues = at.index == end.index + 1 && (at.term == end.term || begins_term);
        if continues {
            self.ends.pop_if(|end| end.term == at.term);
            self.ends.push(at);
        }
        continues
    }

    pub fn has(&self, at: Position) -> bool {
        !self.from.is_after(at) && self.ends.iter().any(|end| end.term == at.term && at.index <= end.index)
    }

    /// Whether the primary that wrote this record has written no later one that counts.
    fn ends_epoch_at(&self, at: Position) -> bool {
        self.ends.iter().rfind(|end| epoch_of(**end) == epoch_of(at)) == Some(&at)
    }
}

struct Follower<'c> {
    /// In none is a slot further than in the next.
    cuts: Vec<&'c Cut>,
    last: &'c Cut,
    paths: FxHashMap<SlotName, Path>,
    stored: u64,
}

impl<'c> Follower<'c> {
    fn new(manifest: &Manifest, all: &'c [Cut]) -> Follower<'c> {
        let last = all.last().filter(|last| last.failure.is_none()).expect("the last cut is whole");
        let is_after =
            |one: &Cut, other: &Cut| one.positions.iter().zip(&other.positions).any(|(a, b)| a.is_after(*b));
        let mut cuts: Vec<&Cut> = Vec::new();
        for cut in all {
            // Replicas may merely lag, but a primary that has gone back has lost records.
            while cuts.pop_if(|before| cut.failure.is_none() && is_after(before, cut)).is_some() {}
            if cuts.last().is_none_or(|before| !is_after(before, cut)) {
                cuts.push(cut);
            }
        }
        let ends =
            manifest.slots().enumerate().filter_map(|(place, (name, slot))| Some((name, place, slot.end?)));
        let ends = ends.filter(|((table, slot), ..)| !set::holds(&last.missing.0, *table, *slot));
        let paths = ends.map(|(name, place, from)| (name, Path { place, ..Path::new(from) })).collect();
        Follower { cuts, last, paths, stored: 0 }
    }

    /// The slots that still lack records.
    fn behind(&self) -> TableSlots {
        let behind =
            self.paths.iter().filter(|(_, path)| path.end().index < self.last.positions[path.place].index);
        set::of(behind.map(|(name, _)| *name))
    }

    /// Returns the record if it is to be stored.
    fn take(&mut self, record: Record, term_before: Option<u64>) -> Option<Record> {
        let path = self.paths.get_mut(&record.slot)?;
        let cut =
            self.cuts.get(self.cuts.partition_point(|cut| record.at.is_after(cut.positions[path.place])))?;
        path.extend(record.at, term_before).then_some(Record { cut_ms: cut.time_ms, ..record })
    }

    /// Reads a node's logs from where they ended `before`, or from their beginning.
    fn read(
        &mut self,
        node: &mut Node,
        (before, now): (Option<&LogEnds>, &LogEnds),
        slots: &TableSlots,
        out: &mut Writer<'_>,
    ) -> Result<(), Failure> {
        let known = before
            .filter(|before| before.boot_id == now.boot_id)
            .into_iter()
            .flat_map(|before| &before.terms);
        let known: FxHashMap<SlotName, u64> =
            known.flat_map(|(term, of)| set::each(&of.0).map(|name| (name, *term))).collect();
        for (shard, &upto) in (0..).zip(&now.ends) {
            let after = before.and_then(|before| before.ends.get(usize::from(shard)).copied()).unwrap_or(0);
            let mut terms = if after > 0 { known.clone() } else { FxHashMap::default() };
            let mut stream = node.stream(&Request::ReadLog { shard, after, upto, slots: slots.clone() })?;
            while let Some(item) = stream.next_item()? {
                match item {
                    Item::Record(record) => {
                        let term_before = terms.insert(record.slot, record.at.term);
                        if let Some(record) = self.take(record, term_before) {
                            out.put(&Item::Record(record))?;
                            self.stored += 1;
                        }
                    }
                    Item::Copied(slot, at) => drop(terms.insert(slot, at.term)),
                    Item::Gap => terms.clear(),
                    Item::Entry(..) | Item::Slot(..) | Item::Damaged => {
                        return Err(Failure::Node(stream.node.unexpected()));
                    }
                }
            }
        }
        Ok(())
    }

    /// Whether all slots that are followed have reached a cut, but for those that are `excused`.
    fn has_reached(&self, cut: &Cut, excused: &TableSlots) -> bool {
        self.paths.iter().all(|((table, slot), path)| {
            let at = cut.positions[path.place];
            path.has(at) && (!set::holds(&cut.unserved.0, *table, *slot) || path.ends_epoch_at(at))
                || set::holds(excused, *table, *slot)
        })
    }

    /// Gives the manifest the ends of its slots, and its moments.
    fn finish(&self, manifest: &mut Manifest) {
        let is_later =
            |path: &Path, cut: &Cut| cut.precedes_bases && path.from.is_after(cut.positions[path.place]);
        let is_at_last = |path: &Path| path.end() == self.last.positions[path.place];
        for (name, path) in &self.paths {
            manifest.slot_mut(*name).end =
                (is_at_last(path) || is_later(path, self.last)).then(|| path.end());
        }
        let is_lacking = |name: &SlotName| {
            self.paths.get(name).is_none_or(|path| !is_at_last(path) || is_later(path, self.cuts[0]))
        };
        let lacking = set::of(manifest.slots().map(|(name, _)| name).filter(is_lacking));
        let (whole, others): (Vec<&Cut>, Vec<&Cut>) = self.cuts.iter().partition(|cut| {
            self.paths.len() == cut.positions.len() && self.has_reached(cut, &TableSlots::new())
        });
        let partial = others
            .iter()
            .filter(|cut| lacking.len() < manifest.tables.len() && self.has_reached(cut, &lacking));
        let moments: Vec<u64> = partial.map(|cut| cut.time_ms).collect();
        manifest.moments = whole.iter().map(|cut| cut.time_ms).collect();
        manifest.partial = (!moments.is_empty()).then_some(Partial { moments, lacking: Slots(lacking) });
    }
}

/// The cuts have the tables of the manifest and the same missing slots, and the last is whole. Slots that cannot be brought
/// up to it lose their `end`. After a failure the manifest is of no use. `at_once`: each primary is read in a thread.
pub fn follow(
    manifest: &mut Manifest,
    cuts: &[Cut],
    (repository, login): (&Repository, &Login),
    at_once: bool,
) -> Result<(), Failure> {
    let (mut follower, ends) = (Follower::new(manifest, cuts), std::mem::take(&mut manifest.nodes));
    let last = follower.last;
    let read = |follower: &mut Follower<'_>, id: &String, slots: TableSlots, out: &mut Writer<'_>| {
        if set::count(&slots) == 0 {
            return Ok(());
        }
        let NodeAtCut { address, logs, .. } = &last.nodes[id];
        let mut node = Node::connect(login, Some(id), address, ANSWER_WAIT).map_err(Failure::Node)?;
        follower.read(&mut node, (ends.get(id), logs), &slots, out)
    };
    // The primaries come first, because their logs are the least likely to have records that were dropped.
    let primaries: Vec<_> = last.nodes.iter().collect();
    let parts = primaries.chunks(if at_once { 1 } else { usize::MAX }).map(|nodes| {
        let is_served =
            |(table, slot): &SlotName| nodes.iter().any(|(_, at)| set::holds(&at.served.0, *table, *slot));
        let paths = follower.paths.extract_if(|name, _| is_served(name)).collect();
        (
            nodes,
            Follower { cuts: follower.cuts.clone(), last, paths, stored: 0 },
            repository.writer(manifest.begin_run()),
        )
    });
    let parts = in_parallel(parts, |(nodes, mut part, mut out)| {
        let behind = part.behind();
        nodes
            .iter()
            .try_for_each(|(id, at)| read(&mut part, id, set::common(&behind, &at.served.0), &mut out))?;
        Ok::<_, Failure>((part.paths, out.finish()?))
    });
    for part in parts {
        let (paths, log) = part?;
        follower.paths.extend(paths);
        manifest.logs.extend(log);
    }
    manifest.logs.sort_unstable_by_key(|log| log.run);
    // A slot that has moved has its records in several logs.
    let (mut stored_before, mut out) = (None, repository.writer(manifest.begin_run()));
    while stored_before.replace(follower.stored) != Some(follower.stored) {
        for id in last.nodes.keys() {
            let slots = follower.behind();
            read(&mut follower, id, slots, &mut out)?;
        }
    }
    manifest.logs.extend(out.finish()?);
    follower.finish(manifest);
    // Missing slots go on from there when their node is back.
    if !last.missing.0.is_empty() {
        manifest.nodes = ends;
    }
    manifest.nodes.extend(last.nodes.iter().map(|(id, at)| (id.clone(), at.logs.clone())));
    manifest.cut_ms = last.time_ms;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_storage::binlog::epoch_term;

    fn at(epoch: u32, index: u64) -> Position {
        Position { term: epoch_term(epoch, 0), index }
    }

    #[test]
    fn a_new_term_does_not_continue_a_record_that_was_dropped() {
        let mut path = Path::new(at(1, 5));
        assert!(!path.extend(at(3, 6), Some(at(2, 5).term)) && !path.extend(at(3, 6), None));
        assert!(!path.extend(at(1, 7), None) && path.extend(at(1, 6), None));
        assert!(path.extend(at(3, 7), Some(at(1, 6).term)) && !path.extend(at(1, 8), None));
        assert_eq!([4, 5, 6, 7].map(|index| path.has(at(1, index))), [false, true, true, false]);
    }

    #[test]
    fn a_replica_stands_in_only_for_a_primary_that_got_no_further() {
        let mut path = Path::new(at(1, 5));
        assert!(path.ends_epoch_at(at(1, 5)));
        let restarted = Position { term: at(1, 0).term + 1, index: 6 };
        assert!(path.extend(restarted, Some(at(1, 0).term)) && path.extend(at(2, 7), Some(restarted.term)));
        assert!(!path.ends_epoch_at(at(1, 5)) && path.ends_epoch_at(restarted));
    }
}
