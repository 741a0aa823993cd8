//! Primaries and their replicas, failover, and slots that move between shards and nodes.

mod failover;
mod followed;
mod follower_transactions;
mod forward;
mod replication;
mod replication_chaos;
mod sentinel;
mod sharding;
mod shared_copies;
mod slot_chaos;
mod slot_cores;
mod slot_moves;
mod tls_links;
