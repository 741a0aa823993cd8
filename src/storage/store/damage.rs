//! Finds damage in a store's SST files, and takes it out of RocksDB's way.
//!
//! RocksDB cannot compact a file with a bad block, nor open one with a bad index. So such a file is replaced by its
//! readable entries, in a store that is not open (`replace.rs`). An open store links its files to a second directory
//! for that, and its shard goes on with the result (`repair.rs`, `directories.rs`).
//!
//! The keys that the bad blocks may have had become *lost ranges* (`lost.rs`). Older values of these keys get tombstones.
//! A merge operand above a lost base counts as one, and so does a reference to a lost blob. So an entry that is found in a
//! lost range is right, and a key that is absent there is unknown. A range is no longer lost when another copy has supplied
//! its entries (`heal.rs`), or the operator has given them up (`salvage.rs`).

pub(super) mod directories;
pub(super) mod heal;
pub(super) mod lost;
pub(super) mod needed_log;
pub(super) mod repair;
pub(super) mod replace;
pub(super) mod salvage;
mod small_files;
pub(super) mod suspects;
pub(super) mod system_copy;
#[cfg(test)]
mod tests;
