//! What all parts of the replication thread use: facts about the node, requests to the cores, log readers,
//! sockets, latches and workers. Nothing here knows why it is asked.

pub(crate) mod blocking;
pub(crate) mod connections;
pub(crate) mod cores;
pub(crate) mod earlier_releases;
pub(crate) mod join;
pub(crate) mod latches;
pub mod log_dir;
pub(crate) mod log_reader;
pub mod node;
pub(crate) mod openings_file;
pub(crate) mod peer_damage;
pub(crate) mod placements;
pub(crate) mod relay;
pub(crate) mod snapshot;
pub(crate) mod split_records;
#[cfg(test)]
pub(crate) mod testing;
pub(crate) mod whole_values;
pub(crate) mod wire;
pub(crate) mod workers;
