//! Deleting entries with regard to the consumer groups that still refer to them.

use super::{Group, Keep, Stream, sub};
use haypile_base::error::Stop;
use haypile_storage::store::row::StreamId;
use haypile_storage::store::tx::Tx;

/// Number of ids that trimming reads at a time.
const BATCH: usize = 128;

/// What becomes of an entry that is pending in a group, or not yet delivered to it, when it is to be deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum References {
    /// KEEPREF: the entry is deleted and stays pending.
    #[default]
    Keep,
    /// DELREF: the entry is deleted, and is not pending any more.
    Delete,
    /// ACKED: the entry stays until every group has read and acknowledged it.
    Acked,
}

/// Groups of one stream, including the changes of the current command.
pub struct Groups<'k>(pub Vec<Group<'k>>);

impl Groups<'_> {
    /// Does what `references` asks for before an entry is deleted. Returns false if the entry must stay.
    pub fn allow_deletion(
        &mut self,
        tx: &mut Tx<'_>,
        id: StreamId,
        references: References,
    ) -> Result<bool, Stop> {
        for group in &mut self.0 {
            match references {
                References::Keep => break,
                References::Delete => drop(group.acknowledge(tx, id)?),
                References::Acked if id > group.head.last_id => return Ok(false),
                References::Acked if group.pending_at(tx, id)?.is_some() => return Ok(false),
                References::Acked => {}
            }
        }
        Ok(true)
    }

    pub fn save(self, tx: &mut Tx<'_>) {
        self.0.into_iter().for_each(|group| group.save(tx));
    }
}

/// Removes the oldest entries that the groups allow to go, at most `most`; returns how many. As in Redis, this is
/// never approximate.
pub(super) fn trim(
    stream: &mut Stream<'_>,
    tx: &mut Tx<'_>,
    keep: Keep,
    most: u64,
    references: References,
) -> Result<u64, Stop> {
    let (most, last) = match keep {
        Keep::Newest(kept) => (most.min(stream.len.saturating_sub(kept)), Some(StreamId::MAX)),
        Keep::From(id) => (most, id.previous()),
    };
    let Some(mut last) = last.filter(|_| most > 0) else { return Ok(0) };
    let mut groups = Groups(stream.groups(tx)?);
    if references == References::Acked {
        // What the slowest group has not read yet stays anyway.
        last = groups.0.iter().map(|group| group.head.last_id).fold(last, StreamId::min);
    }
    let (mut gone, mut next) = (Vec::new(), Some(stream.head.first_id));
    while let Some(from) = next.filter(|from| *from <= last && (gone.len() as u64) < most) {
        let wanted = usize::try_from(most - gone.len() as u64).map_or(BATCH, |left| left.min(BATCH));
        let ids = stream.elements.ids(tx, &sub::between(&sub::entries(), from, last), wanted)?;
        next = ids.last().filter(|_| ids.len() == wanted).and_then(|id| id.next());
        for id in ids {
            if groups.allow_deletion(tx, id, references)? {
                gone.push(id);
            }
        }
    }
    groups.save(tx);
    // Trimming does not count as deleting.
    let max_deleted_id = stream.head.max_deleted_id;
    let trimmed = stream.delete(tx, &gone)?;
    stream.head.max_deleted_id = max_deleted_id;
    Ok(trimmed)
}
