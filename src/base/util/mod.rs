//! Small, self-contained helpers that several crates use.

pub mod atomic_file;
#[doc(hidden)]
pub mod damage;
pub mod denied;
pub mod entropy;
pub mod exit;
pub mod fast_paths;
pub mod heap;
pub mod hit_rate;
pub mod latest;
pub mod progress;
pub mod secret;
pub mod versioned;
pub mod yielding;
