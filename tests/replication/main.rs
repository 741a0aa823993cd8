//! Primaries and their replicas, failover, and slots that move between shards and nodes.

mod beyond_keys;
mod failover;
mod forward;
mod lag;
mod lost_records;
mod patches;
mod replica_transactions;
mod replication;
mod replication_chaos;
mod roles;
mod sentinel;
mod sharding;
mod shared_full_syncs;
mod slot_chaos;
mod slot_cores;
mod slot_moves;
mod sorted_set_pages;
mod tls_links;
mod workers;
