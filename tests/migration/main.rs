//! Moving data from and to Redis, and running behind Codis and twemproxy.

mod busy_redis;
mod codis;
mod codis_faults;
mod takeover;
mod to_redis;
mod twemproxy;
