//! Scripts and functions in a running node. `library/scripts.rs` compares the script engine itself with Redis.

mod busy;
mod on_nodes;
mod runs;
mod undeclared;
