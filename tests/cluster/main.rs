//! Nodes that form a cluster, with a registry in files, in etcd or of their own.

mod cluster;
mod cluster_faults;
mod cluster_registry;
mod console;
mod cores;
mod drain;
mod linearizable;
mod make_cluster;
mod members;
mod own_registry;
mod tables;
mod upgrade;
