//! Conversion of streams, or parts of them, from and to the form of DUMP and RESTORE.

use super::{Consumer, Pending, PendingRange, Stream};
use crate::types::dump;
use crate::types::packed::damaged;
use crate::types::producers::{Producer, Producers};
use bytes::Bytes;
use haypile_base::error::{ClientError, Stop};
use haypile_storage::store::NAME_MAX_BYTES;
use haypile_storage::store::row::{Row, StreamId};
use haypile_storage::store::tx::{KeyRef, Tx};
use std::collections::BTreeMap;

impl Stream<'_> {
    pub fn export(&self, tx: &mut Tx<'_>) -> Result<dump::Stream, Stop> {
        let entries = self.export_entries(tx, StreamId::MIN, u64::MAX)?;
        Ok(dump::Stream { entries, ..self.export_rest(tx)? })
    }

    /// The entries from `from` on, at most `count`.
    pub fn export_entries(
        &self,
        tx: &mut Tx<'_>,
        from: StreamId,
        count: u64,
    ) -> Result<Vec<(StreamId, dump::Fields)>, Stop> {
        let mut entries = Vec::new();
        for entry in self.range(tx, from, StreamId::MAX, false, count)? {
            let texts = entry.texts()?;
            let fields = texts.as_chunks().0.iter().map(|[name, value]| (name.to_vec(), value.to_vec()));
            entries.push((entry.id, fields.collect()));
        }
        Ok(entries)
    }

    /// Everything but the entries.
    pub fn export_rest(&self, tx: &mut Tx<'_>) -> Result<dump::Stream, Stop> {
        let mut groups = Vec::new();
        for group in self.groups(tx)? {
            let stored = group.consumers(tx)?;
            let index: BTreeMap<&Bytes, usize> =
                stored.iter().enumerate().map(|(at, (name, _))| (name, at)).collect();
            let mut pending = Vec::new();
            for (id, Pending { delivered_ms, deliveries, consumer }) in
                group.pending(tx, PendingRange::ALL)?
            {
                let consumer = match consumer {
                    Some(name) => *index.get(&name).ok_or_else(damaged)?,
                    None => dump::Pending::RELEASED,
                };
                pending.push(dump::Pending { id, delivered_ms, deliveries, consumer });
            }
            let told = |(name, consumer): &(Bytes, Consumer)| dump::Consumer {
                name: name.to_vec(),
                seen_ms: consumer.seen_ms,
                active_ms: consumer.active_ms,
            };
            groups.push(dump::Group {
                name: group.name.to_vec(),
                last_id: group.head.last_id,
                entries_read: group.head.entries_read,
                pending,
                consumers: stored.iter().map(told).collect(),
            });
        }
        Ok(dump::Stream {
            entries: Vec::new(),
            length: self.len,
            last_id: self.head.last_id,
            first_id: self.head.first_id,
            max_deleted_id: self.head.max_deleted_id,
            entries_added: self.head.entries_added,
            groups,
            idempotency: self.idempotency(tx)?.export(tx)?,
        })
    }

    /// Stores the elements of a stream under a new version, and returns its row, without expiry.
    ///
    /// # Errors
    /// The name of a group or consumer is too long.
    pub fn import(tx: &mut Tx<'_>, key: KeyRef<'_>, from: &dump::Stream) -> Result<Row, Stop> {
        let mut stream = Stream::new(tx, key)?;
        stream.extend(tx, from)?;
        Ok(stream.into_row())
    }

    /// Adds the entries and groups of another stream, or of a part of one.
    ///
    /// # Errors
    /// An entry is older than what is here, a group is here already, or the name of a group or consumer is too
    /// long.
    pub fn extend(&mut self, tx: &mut Tx<'_>, from: &dump::Stream) -> Result<(), Stop> {
        let pending: usize = from.groups.iter().map(|group| group.pending.len()).sum();
        tx.spend(u32::try_from(from.entries.len() + pending).unwrap_or(u32::MAX))?;
        if self.before.is_some() && from.entries.first().is_some_and(|(id, _)| *id <= self.head.last_id) {
            return Err(ClientError::BAD_PAYLOAD.into());
        }
        for (id, fields) in &from.entries {
            let texts = fields.iter().flat_map(|(field, value)| [&field[..], &value[..]]);
            self.append(tx, *id, fields.len() as u64, texts)?;
        }
        self.head.last_id = self.head.last_id.max(from.last_id);
        self.head.max_deleted_id = self.head.max_deleted_id.max(from.max_deleted_id);
        self.head.entries_added = self.head.entries_added.max(from.entries_added);
        for group in &from.groups {
            let names = group.consumers.iter().map(|consumer| &consumer.name).chain([&group.name]);
            if names.into_iter().any(|name| name.len() > NAME_MAX_BYTES) {
                return Err(ClientError::NAME_TOO_LONG.into());
            }
            if self.group(tx, &group.name)?.is_some() {
                return Err(ClientError::BAD_PAYLOAD.into());
            }
            self.import_group(tx, group)?;
        }
        self.import_idempotency(tx, &from.idempotency)
    }

    fn import_idempotency(&self, tx: &mut Tx<'_>, from: &Producers) -> Result<(), Stop> {
        if from.is_unused() {
            return Ok(());
        }
        for Producer { name, ids } in &from.producers {
            tx.spend(u32::try_from(ids.len()).unwrap_or(u32::MAX))?;
            if ids.iter().map(|(id, _)| id).chain([name]).any(|name| name.len() > NAME_MAX_BYTES) {
                return Err(ClientError::NAME_TOO_LONG.into());
            }
        }
        let mut idempotency = self.idempotency(tx)?;
        idempotency.import(tx, from)?;
        idempotency.save(tx);
        Ok(())
    }

    fn import_group(&mut self, tx: &mut Tx<'_>, from: &dump::Group) -> Result<(), Stop> {
        let mut group = self.create_group(&from.name, from.last_id, from.entries_read);
        for dump::Consumer { name, seen_ms, active_ms } in &from.consumers {
            group.add_consumer(name, Consumer { seen_ms: *seen_ms, active_ms: *active_ms, pending: 0 });
        }
        for entry in &from.pending {
            let dump::Pending { id, delivered_ms, deliveries, .. } = *entry;
            let consumer = entry.owner().map(|at| Bytes::copy_from_slice(&from.consumers[at].name));
            group.assign(tx, id, None, &Pending { delivered_ms, deliveries, consumer })?;
        }
        group.save(tx);
        Ok(())
    }
}
