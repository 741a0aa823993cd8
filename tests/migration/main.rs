//! Moving data from and to Redis, and running behind Codis and twemproxy.

mod busy_redis;
mod cluster_import;
mod codis;
mod codis_faults;
mod from_redis;
mod kept_connections;
mod managed_redis;
mod moved_slots;
mod program;
mod redis_cluster;
mod redis_nodes;
mod to_redis;
mod twemproxy;
