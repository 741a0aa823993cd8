//! A running Redis or Valkey, alone or as a group of a Codis. It sends its snapshot and its writes over a replication
//! `link`, and answers questions about single keys through a `client`.

pub mod client;
pub mod codis;
pub mod full_value;
pub mod link;
pub mod skips;
pub mod split;
