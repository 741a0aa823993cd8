//! Distributed transactions: commands, transactions and scripts whose keys are on several nodes of a cluster. They use
//! two-phase locking and two-phase commit. `tests/models/transactions.py` tries the protocol in every order of events.
//! Writes whose keys have one primary but different replicas take the same way (`haypile_base::slot::copies`).
//!
//! The core of the client's connection is the *coordinator*. It opens a *session* on the primary of each key, a
//! *participant*.
//!
//! 1. **Run** (`attempt.rs`). The sessions latch their keys and send the rows. The coordinator runs the usual handler,
//!    which reads further elements and latches further keys as it needs them (`source.rs`).
//! 2. **Prepare** (`commit.rs`, `participant.rs`). One written slot is the *home*. Every other one logs its effects as
//!    a *prepare record*, and waits until that is synced and on most of its copies. Sessions that have only read
//!    confirm that they still have their latches.
//! 3. **Decide.** The home logs its own effects together with the *decision*, and waits in the same way.
//! 4. **Finish.** The others apply their effects, delete their prepare records and release their latches. Then the
//!    client is answered.
//!
//! A value that is too large for these messages is written during the first step (`unprepared.rs`).
//!
//! If only one slot is written, no record is needed. Records are hidden rows of their slots
//! (`transactions/records.rs`), so they reach replicas, new copies and backups like any key. A small change of a large
//! value is prepared and logged as a patch (`patches.rs`).
//!
//! A session without a prepare record ends with its link, or when its node loses a slot of it. One with a record is
//! then *in doubt*: it keeps its latches, and asks the primary of the home slot (`prepared.rs`). So does a new primary
//! for the records that it finds, which it latches before it serves. The home deletes a decision when no slot needs it
//! (`decisions.rs`).
//!
//! # Invariants
//!
//! - The home's session is open before anything is prepared, and no other can log the decision
//!   (`Participant::outcome`).
//! - Nothing is finished before the decision is copied, and no decision is deleted before the finish is copied.
//! - The cores get no map with a new slot before its prepared keys are latched (`Change::announce` in the crate
//!   `control`).
//! - A node applies its primaries' records without waiting for these latches (`latch` in the engine's
//!   `scheduler/multi_shard_steps.rs`).
//! - FLUSHDB keeps the decisions of its slots (`Fetch::Decisions`).

mod attempt;
mod commit;
pub(crate) mod coordinator;
mod decisions;
pub(crate) mod events;
pub(crate) mod latches;
mod listeners;
mod participant;
mod patches;
mod prepared;
mod reads;
pub(crate) mod scope;
mod shards;
mod source;
pub(crate) mod unprepared;
pub(crate) mod watching;
