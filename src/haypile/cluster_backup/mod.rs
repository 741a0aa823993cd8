//! The backups, the archive and the restores of a whole cluster. FORMAT.md describes what they store.
//!
//! One process does the work, as a client of all nodes (`nodes`): the command (`backup`), or for the archive and the
//! schedule the node that holds a lock in the registry (`agent`, `archive`).
//!
//! 1. A *cut* has the position of every slot at one instant (`cut`). All nodes pause their writes, and go on when the last
//!    has done so. No clock decides what is in it.
//! 2. A location has for each slot a *base*, which is its entries at some position, and its records from there on
//!    (`manifest`, `repository`). Nothing in it says which node had the slot.
//! 3. The records up to a cut are read from the logs of whichever nodes have them (`records`). Slots for which that fails,
//!    or whose records have grown too long, get a new base (`bases`). It is stored as its difference from the last one.
//!    A slot that cannot send one costs only its own table (`damaged`).
//! 4. A cut that all slots of some table have reached is a *moment*. The manifest that lists it is written last (`writing`).
//! 5. A restore merges the base and the records of each slot, and decides the transactions that were being committed
//!    (`moment`, `changes`, `merge`). It sends the entries to the slot's primary, while the map keeps clients away
//!    (`restore`, `load`).
//!
//! # Invariants
//!
//! - A record is stored only after the one that precedes it in its slot's history. Within a term the index proves that, and
//!   between terms a log that has both (`records::Follower`).
//! - A manifest is derived from the one before, so a piece that one does not need is needed by no later one
//!   (`Writing::expire`).
//! - A restored slot gets a higher index than it has ever had, since the versions of values are made from it
//!   (`restore::begin`).

pub mod agent;
mod archive;
pub mod backup;
mod bases;
mod changes;
pub mod cut;
mod damaged;
mod load;
mod manifest;
mod merge;
pub mod moment;
pub mod nodes;
mod read_ahead;
pub mod records;
pub mod repository;
pub mod restore;
mod writing;
