//! What a core keeps of the commands that are under way, and what holds commands back: `gate`, `holding`, `rights`, and
//! `assigning` for the slots that this node may serve. `run/mod.rs` says which command keeps its state where.

pub(crate) mod assigning;
pub(crate) mod awaited;
pub(crate) mod coordination;
pub(crate) mod execs;
pub(crate) mod gate;
pub(crate) mod holding;
pub(crate) mod reruns;
pub(crate) mod rights;
pub(crate) mod waits;
