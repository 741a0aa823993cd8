//! The keys that scripts read for a client that tracks keys (CLIENT TRACKING).
//!
//! The shards that own these keys must know of the client before it reads them, but only running the script
//! shows which keys they are. So a program that has read a key which is not registered yet has no effect. It
//! runs again once its keys are registered, with these keys in its argument 1 (`server_queries.rs`).

use super::server_queries::{self, put, take};
use bytes::Bytes;
use haypile_base::error::{Again, Stop};
use haypile_base::limits;
use haypile_storage::store::tx::Tx;

/// At the end of a program: stops it if it has read keys whose owners do not know that.
///
/// # Errors
/// `Again::Reads`.
pub fn check(tx: &mut Tx<'_>) -> Result<(), Stop> {
    let Some(mut reads) = tx.take_reads() else { return Ok(()) };
    let runs = server_queries::unasked();
    for run in &runs {
        if run.is_empty() {
            // The client is told to forget everything.
            return Ok(());
        }
        let mut rest = &run[..];
        while let (Some(name), Some(is_changed)) = (take(&mut rest), take(&mut rest)) {
            reads.remove(&(Bytes::copy_from_slice(name), is_changed == [1]));
        }
    }
    if reads.is_empty() {
        return Ok(());
    }
    let bytes: usize = reads.iter().map(|(name, _)| name.len() + size_of::<[u32; 3]>()).sum();
    if runs.len() >= limits::SCRIPT_TRACKED_RUNS_MAX || bytes > limits::SCRIPT_TRACKED_MAX_BYTES {
        reads.clear();
    }
    Err(Stop::Again(Again::Reads(reads.into_iter().collect())))
}

/// Adds the keys of `Again::Reads` to argument 1 of a program.
pub fn add(head: &mut Vec<u8>, reads: &[(Bytes, bool)]) {
    let mut run = Vec::new();
    for (name, is_changed) in reads {
        put(&mut run, name);
        put(&mut run, &[u8::from(*is_changed)]);
    }
    put(head, b"");
    put(head, &run);
}
