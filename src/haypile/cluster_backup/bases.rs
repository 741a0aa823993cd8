//! Reads the entries of slots from their primary, and stores what differs from their last bases.

use super::manifest::{Base, Extent, Manifest};
use super::merge::{Merged, stored_layer};
use super::nodes::{Failure, Node, Stream};
use super::repository::{Repository, Writer};
use haypile_base::slot::set::{self, TableSlots};
use haypile_control::cluster_backup::items::Item;
use haypile_control::cluster_backup::messages::Request;
use haypile_replication::protocol::position::SlotName;
use haypile_storage::store::transaction_records::is_record;
use std::time::Instant;

const LAYERS_MAX: usize = 8;

/// What was read from one node.
#[derive(Default)]
pub struct Read {
    pub bases: Vec<(SlotName, Base)>,
    /// The slots whose last base cannot be read.
    pub unreadable: Vec<(SlotName, String)>,
    /// The slots of which the node has lost some entries.
    pub damaged: Vec<SlotName>,
    /// Why the node has not sent all slots.
    pub failure: Option<String>,
}

pub struct Reader<'r> {
    pub repository: &'r Repository,
    pub manifest: &'r Manifest,
    /// No slot but the first is begun after this, so that the logs are read again before they grow too long.
    pub until: Instant,
}

/// The entries of a slot, once they have been compared.
#[derive(Default)]
struct Compared {
    transactions: Vec<Item>,
    /// Why the last base cannot be read. What was stored is of no use then.
    unreadable: Option<String>,
    /// What follows the entries.
    next: Option<Item>,
}

impl Reader<'_> {
    pub fn read(&self, node: &mut Node, slots: TableSlots, run: u64) -> Result<Read, String> {
        let (mut out, mut read, mut transactions) =
            (self.repository.writer(run), Read::default(), Vec::new());
        match self.read_slots(node, slots, &mut out, (&mut read, &mut transactions)) {
            Ok(()) => {}
            Err(Failure::Node(why)) => read.failure = Some(why),
            Err(Failure::Other(why)) => return Err(why),
        }
        out.end_extent()?;
        for ((_, base), rows) in read.bases.iter_mut().zip(transactions) {
            rows.iter().try_for_each(|row| out.put(row))?;
            base.transactions = out.end_extent()?;
        }
        out.finish().map(|_| read)
    }

    fn read_slots(
        &self,
        node: &mut Node,
        slots: TableSlots,
        out: &mut Writer<'_>,
        (read, rows): (&mut Read, &mut Vec<Vec<Item>>),
    ) -> Result<(), Failure> {
        let mut stream = node.stream(&Request::ReadSlots(slots.clone()))?;
        let mut item = stream.next_item()?;
        while item.is_some() && (read.bases.is_empty() || Instant::now() < self.until) {
            let (name, at) = match item {
                Some(Item::Slot(name, at)) if set::holds(&slots, name.0, name.1) => (name, at),
                _ => return Err(Failure::Node(stream.node.unexpected())),
            };
            let mut layers = self.layers_to_keep(name);
            let Compared { transactions, unreadable, next } = self.compare(&layers, &mut stream, out)?;
            layers.extend(out.end_extent()?);
            if next == Some(Item::Damaged) {
                read.damaged.push(name);
                item = stream.next_item()?;
                continue;
            }
            item = next;
            match unreadable {
                Some(why) => read.unreadable.push((name, why)),
                None => {
                    read.bases.push((
                        name,
                        Base { at, layers, transactions: None, logs_from: self.manifest.next_run },
                    ));
                    rows.push(transactions);
                }
            }
        }
        Ok(())
    }

    /// Too many differences are replaced by one, and too long ones by all entries.
    fn layers_to_keep(&self, name: SlotName) -> Vec<Extent> {
        match self.manifest.slot(name).map_or(&[][..], |slot| &slot.base.layers) {
            [first, later @ ..] if later.iter().map(|layer| layer.bytes).sum::<u64>() > first.bytes / 2 => {
                Vec::new()
            }
            all if all.len() >= LAYERS_MAX => all[..1].to_vec(),
            all => all.to_vec(),
        }
    }

    fn compare(
        &self,
        layers: &[Extent],
        stream: &mut Stream<'_>,
        out: &mut Writer<'_>,
    ) -> Result<Compared, Failure> {
        let mut merged =
            Merged::new(layers.iter().map(|layer| stored_layer(self.repository.items(*layer))).collect());
        let mut next_old = || merged.as_mut().ok()?.next_entry().map_err(|why| merged = Err(why)).ok()?;
        let (mut old, mut compared) = (next_old(), Compared::default());
        loop {
            let new = match stream.next_item()? {
                Some(Item::Entry((false, name), Some(row))) if is_record(&name) => {
                    compared
                        .transactions
                        .push(Item::Entry((false, name.to_vec().into()), Some(row.to_vec().into())));
                    continue;
                }
                Some(Item::Entry(key, Some(value))) => Some((key, value)),
                other => {
                    compared.next = other;
                    None
                }
            };
            while let Some((removed, _)) = old.take_if(|old| new.as_ref().is_none_or(|new| old.0 < new.0)) {
                out.put(&Item::Entry(removed, None))?;
                old = next_old();
            }
            let Some((key, value)) = new else { break };
            let before = old.take_if(|old| old.0 == key).inspect(|_| old = next_old());
            if before.is_none_or(|(_, before)| before != value) {
                out.put(&Item::Entry(key, Some(value)))?;
            }
        }
        Ok(Compared { unreadable: merged.err(), ..compared })
    }
}
