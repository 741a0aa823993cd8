//! What the test programs share: server processes, a client, and models of what a server must answer.
//!
//! It does not depend on the server's code, so an edit there rebuilds no test.

pub mod certificates;
pub mod clock;
pub mod collections;
pub mod damage;
pub mod disks;
pub mod filling;
pub mod generator;
pub mod harness;
pub mod left_out;
pub mod nodes;
pub mod old;
pub mod other_files;
pub mod pair;
pub mod preload;
pub mod redis_data;
pub mod scripts;
pub mod simulator;
pub mod small_changes;

pub use left_out::left_out;

use std::path::{Path, PathBuf};

/// The top folder of the repository.
pub fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the package is in the repository")
}

/// The folder in which cargo puts programs, such as `target/debug`. Test programs are in its `build/PACKAGE/HASH/out`.
pub fn programs_dir() -> PathBuf {
    let test = std::env::current_exe().expect("Linux tells it");
    test.ancestors().nth(5).expect("the test is in a target directory").to_owned()
}
