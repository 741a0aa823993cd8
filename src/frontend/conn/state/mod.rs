//! The state that each feature keeps on a core, with the logic that needs nothing else. `Core` owns all of
//! these structs, and none of them knows `Core`.

pub(crate) mod assigning;
pub(crate) mod awaited;
pub(crate) mod coordination;
pub(crate) mod execs;
pub(crate) mod holding;
pub(crate) mod listeners;
pub(crate) mod monitor;
pub(crate) mod pubsub;
pub(crate) mod replica_waits;
pub(crate) mod scripts;
pub(crate) mod tracking;
pub(crate) mod waits;
pub(crate) mod watches;
