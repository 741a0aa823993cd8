//! Nodes that form a cluster, with a registry in files, in etcd or of their own.

mod applications;
mod balance;
mod cluster;
mod cluster_clients;
mod cluster_faults;
mod cluster_registry;
mod console;
mod cores;
mod distributed;
mod distributed_faults;
mod drain;
mod failed_disk;
mod kubernetes;
mod layout;
mod linearizable;
mod make_cluster;
mod members;
mod messages;
mod own_registry;
mod shared_state;
mod table_bounds;
mod table_slots;
mod tables;
mod tracking;
mod transactions;
mod upgrade;
