//! The tasks of an archive share its directory: what one removes must not make a request of another fail.

use haypile_replication::archive::location::Location;
use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

#[test]
fn objects_are_removed_while_others_are_written_and_listed() {
    let dir = tempfile::tempdir().unwrap();
    let location = Location::parse(dir.path().to_str().unwrap(), true).unwrap();
    let until = Instant::now() + Duration::from_secs(3);
    // Two tasks for each base, and many more threads than CPUs.
    let work = |task: usize| {
        let (location, base) = (location.clone(), task / 2);
        let names = ["CURRENT", "IDENTITY"].map(|file| format!("bases/{base:013}/shard-000/db/{file}"));
        async move {
            let mut errors = Vec::new();
            while Instant::now() < until {
                errors.extend(location.put(&names[task % 2], "").await.err());
                errors.extend(location.remove(names.to_vec()).await.err());
                errors.extend(location.list("bases").await.err());
            }
            errors
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let errors = runtime.block_on(async { JoinSet::from_iter((0..16).map(work)).join_all().await });
    assert_eq!(BTreeSet::from_iter(errors.concat()), BTreeSet::new());
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "empty directories go too");
}
