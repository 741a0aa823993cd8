//! The idempotent ids that producers have used lately, so that XADD with IDMP adds an entry only once.
//!
//! An id counts while its entry is younger than the stream's duration, and while it is among the newest `max_size` of its
//! producer. Ids that no longer count are deleted by later additions. Layout: store/FORMAT.md.

use super::{Elements, sub};
use crate::types::packed::{Packed, damaged};
use crate::types::producers::{self, IdempotencyHead, Producers};
use haypile_base::error::Stop;
use haypile_storage::store::row::StreamId;
use haypile_storage::store::tx::{Subs, Tx};
use xxhash_rust::xxh3::Xxh3;

/// Each new producer has this many others checked for expiry, so about a third of the stored ones are expired at most.
const PRODUCERS_CHECKED: usize = 3;

/// The idempotent ids of a stream, including the changes of the current command.
pub struct Idempotency<'k> {
    elements: Elements<'k>,
    pub head: IdempotencyHead,
    before: IdempotencyHead,
}

#[derive(Clone, Copy, Default)]
struct Producer {
    /// How many ids it has used.
    used: u64,
    /// The time of its newest entry, milliseconds since the epoch.
    newest_ms: u64,
}

/// What an idempotent id stands for.
#[derive(Clone, Copy)]
struct Use {
    entry: StreamId,
    /// How many ids its producer had used before.
    number: u64,
}

impl<'k> Idempotency<'k> {
    pub(super) fn load(tx: &mut Tx<'_>, elements: Elements<'k>) -> Result<Idempotency<'k>, Stop> {
        let head = match elements.get(tx, &sub::idempotency())? {
            Some(stored) => {
                let [duration_s, max_size, added, duplicates] = numbers(&stored)?;
                IdempotencyHead { duration_s, max_size, added, duplicates }
            }
            None => IdempotencyHead::default(),
        };
        Ok(Idempotency { elements, head, before: head })
    }

    pub fn save(self, tx: &mut Tx<'_>) {
        if self.head != self.before {
            let IdempotencyHead { duration_s, max_size, added, duplicates } = self.head;
            self.elements.put(tx, &sub::idempotency(), stored([duration_s, max_size, added, duplicates]));
        }
    }

    /// The entry that a producer has added with this idempotent id, if that still counts.
    pub fn entry(&self, tx: &mut Tx<'_>, producer: &[u8], id: &[u8]) -> Result<Option<StreamId>, Stop> {
        let Some(stored) = self.elements.get(tx, &sub::idempotent_id(producer, id))? else { return Ok(None) };
        let (used, by) = (Use::decode(&stored)?, self.producer(tx, producer)?.ok_or_else(damaged)?);
        Ok(self.counts(used, by, tx.now_ms()).then_some(used.entry))
    }

    /// Notes that a producer has added an entry with this idempotent id.
    pub fn record(&mut self, tx: &mut Tx<'_>, name: &[u8], id: &[u8], entry: StreamId) -> Result<(), Stop> {
        let mut producer = match self.producer(tx, name)? {
            Some(producer) => producer,
            None => {
                self.drop_expired_producers(tx, name)?;
                Producer::default()
            }
        };
        let used = Use { entry, number: producer.used };
        producer = Producer { used: producer.used + 1, newest_ms: producer.newest_ms.max(entry.ms) };
        // Once in `max_size` additions, so a producer never has more than twice that many stored.
        if used.number > 0 && used.number.is_multiple_of(self.head.max_size) {
            for (sub, stored) in self.elements.all(tx, &sub::idempotent_ids(name))? {
                if !self.counts(Use::decode(&stored)?, producer, tx.now_ms()) {
                    self.elements.delete(tx, &sub);
                }
            }
        }
        self.put(tx, name, id, used);
        self.put_producer(tx, name, producer);
        self.head.added += 1;
        Ok(())
    }

    /// Forgets all idempotent ids.
    pub fn clear(&self, tx: &mut Tx<'_>) -> Result<(), Stop> {
        for (sub, _) in self.elements.all(tx, &sub::producers())? {
            self.drop_producer(tx, sub::producer_name(&sub)?)?;
        }
        Ok(())
    }

    /// The ids that count, by producer, oldest first.
    pub fn export(&self, tx: &mut Tx<'_>) -> Result<Producers, Stop> {
        let mut producers = Vec::new();
        if self.head.added == 0 {
            return Ok(Producers { head: self.head, producers });
        }
        for (sub, stored) in self.elements.all(tx, &sub::producers())? {
            let (name, producer) = (sub::producer_name(&sub)?, Producer::decode(&stored)?);
            let (prefix, mut uses) = (sub::idempotent_ids(name), Vec::new());
            for (sub, stored) in self.elements.all(tx, &prefix)? {
                let used = Use::decode(&stored)?;
                if self.counts(used, producer, tx.now_ms()) {
                    uses.push((used, sub[prefix.len()..].to_vec()));
                }
            }
            uses.sort_by_key(|(used, _)| used.number);
            let ids: Vec<_> = uses.into_iter().map(|(used, id)| (id, used.entry)).collect();
            if !ids.is_empty() {
                producers.push(producers::Producer { name: name.to_vec(), ids });
            }
        }
        producers.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(Producers { head: self.head, producers })
    }

    /// Replaces all by what another stream had.
    pub(super) fn import(&mut self, tx: &mut Tx<'_>, from: &Producers) -> Result<(), Stop> {
        if self.head.added > 0 {
            self.clear(tx)?;
        }
        let mut all = 0;
        for producers::Producer { name, ids } in &from.producers {
            let mut producer = Producer::default();
            for (id, entry) in ids {
                self.put(tx, name, id, Use { entry: *entry, number: producer.used });
                producer = Producer { used: producer.used + 1, newest_ms: producer.newest_ms.max(entry.ms) };
            }
            self.put_producer(tx, name, producer);
            all += producer.used.max(1);
        }
        // Readers take 0 to mean that nothing is stored.
        self.head = IdempotencyHead { added: from.head.added.max(all), ..from.head };
        Ok(())
    }

    fn counts(&self, used: Use, by: Producer, now_ms: u64) -> bool {
        by.used.saturating_sub(used.number) <= self.head.max_size && !self.is_expired(used.entry.ms, now_ms)
    }

    fn is_expired(&self, entry_ms: u64, now_ms: u64) -> bool {
        entry_ms.saturating_add(self.head.duration_s.saturating_mul(1000)) <= now_ms
    }

    fn producer(&self, tx: &mut Tx<'_>, name: &[u8]) -> Result<Option<Producer>, Stop> {
        self.elements.get(tx, &sub::producer(name))?.map(|stored| Producer::decode(&stored)).transpose()
    }

    fn put_producer(&self, tx: &mut Tx<'_>, name: &[u8], producer: Producer) {
        self.elements.put(tx, &sub::producer(name), stored([producer.used, producer.newest_ms]));
    }

    fn put(&self, tx: &mut Tx<'_>, producer: &[u8], id: &[u8], used: Use) {
        let value = stored([used.entry.ms, used.entry.seq, used.number]);
        self.elements.put(tx, &sub::idempotent_id(producer, id), value);
    }

    /// Producers are stored by the hash of their name, so those behind a new one are a random sample.
    fn drop_expired_producers(&self, tx: &mut Tx<'_>, new: &[u8]) -> Result<(), Stop> {
        let mut sample = Vec::new();
        let behind = Subs { from: sub::producer(new), ..Subs::of(&sub::producers()) };
        self.elements.scan(tx, &behind, |sub, stored| {
            sample.push((sub::producer_name(sub)?.to_vec(), Producer::decode(stored)?));
            Ok(sample.len() < PRODUCERS_CHECKED)
        })?;
        for (name, producer) in sample {
            if self.is_expired(producer.newest_ms, tx.now_ms()) {
                self.drop_producer(tx, &name)?;
            }
        }
        Ok(())
    }

    fn drop_producer(&self, tx: &mut Tx<'_>, name: &[u8]) -> Result<(), Stop> {
        for (sub, _) in self.elements.all(tx, &sub::idempotent_ids(name))? {
            self.elements.delete(tx, &sub);
        }
        self.elements.delete(tx, &sub::producer(name));
        Ok(())
    }
}

impl Producer {
    fn decode(stored: &[u8]) -> Result<Producer, Stop> {
        let [used, newest_ms] = numbers(stored)?;
        Ok(Producer { used, newest_ms })
    }
}

impl Use {
    fn decode(stored: &[u8]) -> Result<Use, Stop> {
        let [ms, seq, number] = numbers(stored)?;
        Ok(Use { entry: StreamId { ms, seq }, number })
    }
}

fn stored<const N: usize>(numbers: [u64; N]) -> Vec<u8> {
    numbers.map(u64::to_be_bytes).concat()
}

pub(super) fn numbers<const N: usize>(stored: &[u8]) -> Result<[u64; N], Stop> {
    let (mut packed, mut numbers) = (Packed(stored), [0; N]);
    for number in &mut numbers {
        *number = packed.u64()?;
    }
    if packed.is_empty() { Ok(numbers) } else { Err(damaged()) }
}

/// The idempotent id that IDMPAUTO derives from an entry; `texts` alternates fields and values. The order of the pairs
/// does not matter. It must be the id that Redis derives, or a producer's retry would be added twice after a migration.
pub fn content_id<'t>(mut texts: impl Iterator<Item = &'t [u8]>) -> [u8; 16] {
    let (mut sums, mut xors) = ([0_u64; 2], [0_u64; 2]);
    while let (Some(field), Some(value)) = (texts.next(), texts.next()) {
        let mut hasher = Xxh3::new();
        [field, &(field.len() as u64).to_le_bytes(), value].iter().for_each(|part| hasher.update(part));
        let hash = hasher.digest128();
        for (half, bits) in [hash as u64, (hash >> 64) as u64].into_iter().enumerate() {
            sums[half] = sums[half].wrapping_add(bits);
            xors[half] ^= bits;
        }
    }
    let (low, high) = (sums[0] ^ xors[1].rotate_left(1), sums[1] ^ xors[0].rotate_left(1));
    (u128::from(high) << 64 | u128::from(low)).to_le_bytes()
}
