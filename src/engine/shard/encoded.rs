//! A command's changes to one shard, ready for that shard's log: a list of operations if they are few, otherwise a
//! record body that the pool has encoded.

use bytes::Bytes;
use haypile_base::knobs::Knob;
use haypile_base::limits::{COMMIT_OPS_MAX, COMMIT_PIECE_BYTES};
use haypile_base::slot::{Slot, TableId};
use haypile_storage::store::effects::{BodyReader, BodyWriter, Operation, Origin, SlotWide, append_body};
use haypile_storage::store::patch::is_same_place;
use haypile_storage::store::transaction_records::is_record;
use haypile_storage::store::tx::{Change, Effect, EncodedElements};

const SMALL_BODY_MAX_BYTES: usize = 32 << 10;

/// What a command on several shards, or on whole tables, does to one shard.
#[derive(Debug, PartialEq)]
pub struct ShardWork {
    pub origin: Origin,
    /// An effect may be followed by its patch, which the log can take instead.
    pub operations: Vec<Operation>,
}

impl ShardWork {
    /// Internal: what the log gets. A patch that follows no effect, because recovery has lost its base, is logged in any
    /// case.
    #[doc(hidden)]
    pub fn logged(&self, takes_patches: bool) -> impl Iterator<Item = &Operation> {
        let is_pair = |one: &Operation, next: &Operation| match (one, next) {
            (Operation::Effect(effect), Operation::Patch(patch)) => is_same_place(effect, patch),
            _ => false,
        };
        self.operations
            .chunk_by(is_pair)
            .filter_map(move |of| if takes_patches { of.last() } else { of.first() })
    }

    /// Internal: see `is_large`.
    #[doc(hidden)]
    pub fn is_large(&self) -> bool {
        are_large(self.operations.iter().filter_map(|operation| match operation {
            Operation::Effect(effect) => Some(effect),
            Operation::Patch(_) | Operation::SlotWide(_) => None,
        }))
    }

    /// Whether it only deletes. So does the end of a distributed transaction: its effects take the place of its prepare
    /// record.
    pub fn deletes(&self) -> bool {
        let deletes = |operation: &Operation| match operation {
            Operation::Effect(effect) | Operation::Patch(effect) => adds_no_data(effect),
            Operation::SlotWide(wide) => matches!(wide, SlotWide::Flush { .. }),
        };
        self.operations.iter().all(deletes) || self.finishes()
    }

    /// The tables in which it stores something, a prepare record included. None for the end of a distributed transaction.
    pub(crate) fn growing_tables(&self) -> impl Iterator<Item = TableId> {
        let operations = if self.finishes() { &[] } else { &self.operations[..] };
        operations.iter().filter_map(|operation| match operation {
            Operation::Effect(effect) if !effect.change.deletes() => Some(effect.table),
            _ => None,
        })
    }

    fn finishes(&self) -> bool {
        matches!(self.operations.last(), Some(Operation::Effect(effect)) if effect.change.deletes() && is_record(&effect.name))
    }
}

/// The records of distributed transactions do not count. A participant has checked for itself what they stand for.
fn adds_no_data(effect: &Effect) -> bool {
    effect.change.deletes() || is_record(&effect.name)
}

/// Effects encoded as the body of a log record, and what the owner must know without decoding them.
pub struct Encoded {
    pub body: Bytes,
    /// The number of operations for this shard. In a commit record, those of the other shards follow them.
    pub own: usize,
    /// Some of its own operations are elements; they stand before the row that names them.
    pub elements: bool,
    /// The slots that its own effects touch, ascending, each once.
    pub slots: Vec<(TableId, Slot)>,
    /// Its operations on entire tables.
    pub tables: Vec<SlotWide>,
    /// Its own operations only delete.
    pub deletes: bool,
    /// Its command may add data, and does more than delete on some shard.
    pub adds: bool,
    /// Internal: the same body with patches, which the log can take instead. It fits one piece.
    #[doc(hidden)]
    pub patched: Option<Bytes>,
}

/// What a command does to one shard: first to whole tables, then to keys.
pub struct Work<'w> {
    pub tables: &'w [SlotWide],
    pub effects: &'w [Effect],
}

impl Work<'_> {
    fn deletes(&self) -> bool {
        self.effects.iter().all(adds_no_data)
            && self.tables.iter().all(|wide| matches!(wide, SlotWide::Flush { .. }))
    }
}

impl Encoded {
    /// `others` is the work of the other shards, for a commit record. Takes time in proportion to the effects, so it is
    /// meant for the pool.
    pub fn new(origin: Origin, own: &Work<'_>, others: &[Work<'_>]) -> Encoded {
        let bytes = |work: &Work<'_>| work.effects.iter().map(size_bytes).sum::<usize>();
        let mut body = Vec::with_capacity(bytes(own) + others.iter().map(bytes).sum::<usize>());
        let mut writer = BodyWriter::new(&mut body, origin);
        for work in std::iter::once(own).chain(others) {
            work.tables.iter().for_each(|wide| writer.slot_wide(wide));
            writer.effects(work.effects);
        }
        let Work { tables, effects } = own;
        let mut slots: Vec<_> = effects.iter().map(|effect| (effect.table, effect.slot)).collect();
        slots.sort_unstable();
        slots.dedup();
        let elements = effects.iter().any(|effect| matches!(effect.change, Change::Element { .. }));
        let (deletes, adds) = (own.deletes(), !own.deletes() || !others.iter().all(Work::deletes));
        let (own, tables) = (tables.len() + effects.len(), tables.to_vec());
        Encoded { body: body.into(), own, elements, slots, tables, deletes, adds, patched: None }
    }

    /// Whether its body is so short that any shard which takes deletions has space for it.
    pub(crate) fn is_small(&self) -> bool {
        self.body.len() <= SMALL_BODY_MAX_BYTES
    }

    /// Whether a full disk takes it. A command like LPOP stores the rest of a row.
    pub(crate) fn adds_little(&self) -> bool {
        self.deletes || !self.adds && self.is_small()
    }

    /// Its own operations, if they are on keys, and so few that one turn can commit those of all shards.
    pub fn decode_if_small(&self) -> Option<ShardWork> {
        let is_small = self.own <= Knob::CommitOps.lower(COMMIT_OPS_MAX)
            && self.body.len() <= Knob::CommitPieceBytes.lower(SMALL_BODY_MAX_BYTES);
        // A `ShardWork` that stores anything counts as adding data.
        (is_small && self.tables.is_empty() && (self.adds || self.deletes)).then(|| {
            let mut work = self.decode(&self.body);
            let patched =
                self.patched.iter().flat_map(|body| self.decode(body).operations.into_iter().enumerate());
            for (at, patch) in patched.filter(|(_, of)| matches!(of, Operation::Patch(_))).rev() {
                work.operations.insert(at + 1, patch);
            }
            work
        })
    }

    /// Its own operations in one of its bodies.
    pub(crate) fn decode(&self, body: &Bytes) -> ShardWork {
        let body = BodyReader::new(body.clone()).expect("this node has encoded it");
        let origin = body.origin();
        let operations: Result<_, _> = body.take(self.own).collect();
        ShardWork { origin, operations: operations.expect("this node has encoded them") }
    }

    /// Puts elements of its keys before its operations.
    #[must_use]
    pub fn after(self, EncodedElements { mut body, count }: EncodedElements) -> Encoded {
        if count == 0 {
            return self;
        }
        body.reserve_exact(self.body.len());
        append_body(&mut body, &self.body);
        Encoded { body: body.into(), own: self.own + count, elements: true, patched: None, ..self }
    }
}

/// Whether these effects are more than one turn may commit.
pub fn is_large(effects: &[Effect]) -> bool {
    are_large(effects.iter())
}

fn are_large<'e>(effects: impl Iterator<Item = &'e Effect> + Clone) -> bool {
    effects.clone().count() > Knob::CommitOps.lower(COMMIT_OPS_MAX)
        || effects.map(size_bytes).sum::<usize>() > Knob::CommitPieceBytes.lower(COMMIT_PIECE_BYTES)
}

/// Internal: whether a full disk can prepare these effects of a command that adds no data. They create no key, as RENAME
/// would. And they must not become a large commit when the deletions of their prepare records join them, because a full
/// disk would refuse that.
#[doc(hidden)]
pub fn are_little(effects: &[Effect]) -> bool {
    let creates = |effect: &Effect| matches!(effect.change, Change::Put(_)) && effect.existed != Some(true);
    !effects.iter().any(creates)
        && 2 * effects.len() <= Knob::CommitOps.lower(COMMIT_OPS_MAX)
        && effects.iter().map(size_bytes).sum::<usize>() <= SMALL_BODY_MAX_BYTES
}

/// The approximate size of an effect in the log.
pub fn size_bytes(effect: &Effect) -> usize {
    const HEAD_BYTES: usize = 24;
    let value = match &effect.change {
        Change::Put(row) => row.weight(),
        Change::Delete => 0,
        Change::Element { sub, value, .. } => sub.len() + value.as_ref().map_or(0, Bytes::len),
    };
    HEAD_BYTES + effect.name.len() + value
}
