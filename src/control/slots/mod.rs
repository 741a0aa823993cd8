//! This node's roles for slots, and moves of slots to other nodes and shards.
//!
//! # How a slot changes hands
//!
//! The `SlotMap` of `haypile-engine` has, for each slot, this node's role (in sharding mode), its shard and
//! core, and whether commands on it must wait. Each core has a copy of that map. The replication thread
//! changes it and sends it to all cores (`change.rs`). A core confirms when no earlier command uses slots in
//! a way that the new map forbids.
//!
//! `orders.rs` has the operations on slots and the checks that refuse them. `pkcluster.rs` only translates
//! between those and the PKCLUSTER commands. Every move has the same steps (`steps.rs`): the slots are copied
//! while they are in use, snapshots for a comparison are taken during a short pause, and the slots are handed
//! over during a second pause.
//!
//! **To another node** (sharding mode, `to_node.rs`):
//!
//! 1. The other node replicates the slots. When it has caught up, the first pause fixes a moment at which the
//!    data of both sides is compared.
//! 2. In the second pause the other node syncs its logs, and this node writes the role `Leaving` to disk.
//!    From then on it does not serve the slots, even after a crash, and it keeps asking the other node until
//!    it knows that it has taken over (`settle.rs`).
//! 3. The other node becomes the primary. This node refuses commands on the slots (cluster clients get
//!    MOVED), and deletes its data.
//!
//! **To another shard of the same node** (`to_shard.rs`): the slots are copied to the new shard, where they
//! are hidden, and that shard catches up from the old shard's log. Replacing `placement.toml` commits the
//! move. A node of a cluster does this by itself if its cores are uneven (`cluster/shard_balance.rs`). That
//! includes slots which it replicates in other tables; their links are ended for the pauses.
//!
//! **Key by key**, as under Codis: see `codis`.

pub mod change;
pub(crate) mod copied;
mod deadlock;
pub mod digest;
pub mod moves;
pub mod orders;
pub mod pkcluster;
mod progress;
pub mod roles;
pub mod settle;
pub mod steps;
mod to_node;
pub mod to_shard;
