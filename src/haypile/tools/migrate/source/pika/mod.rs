//! A Pika: its files (`dump`), and the writes in its binlogs, which it sends over a replication `link`.

pub mod dump;
mod fixups;
pub mod link;
pub mod position;
mod protobuf;
pub mod split;
