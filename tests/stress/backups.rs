//! A cluster is backed up and archived during faults. In the end the backups and some moments are restored beside its
//! first table, and each must have only whole transfers of money.

use crate::bank;
use crate::route::{Connection, Route};
use haypile_tests::harness::Server;
use haypile_tests::nodes::cluster::tool;
use rand::seq::IndexedRandom;
use std::thread::sleep;
use std::time::{Duration, Instant};

const RESTORED_MAX: usize = 5;

/// All nodes see it.
pub fn location(first: &Server, name: &str) -> String {
    first.data_dir().with_file_name(name).display().to_string()
}

fn accounts(route: &Route, table: usize) -> Vec<Vec<String>> {
    bank::accounts(&mut Connection::open(&Route { table, ..route.clone() }, 0).unwrap())
}

/// The accounts at a moment. An error is what the restore says.
fn restored(url: &str, route: &Route, source: &str) -> Result<Vec<Vec<String>>, String> {
    let (said, has_succeeded) = tool(url, &format!("restore {source} --table 0 --as back --copies 1"));
    let table = said
        .split_once("SELECT ")
        .filter(|_| has_succeeded)
        .and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
    let found = accounts(route, table.ok_or(said)?);
    let (said, is_removed) = tool(url, "table remove back --yes");
    assert!(is_removed, "a restored table is not removed\n{said}");
    Ok(found)
}

/// The clients have stopped, and the cluster has recovered.
pub fn check(first: &Server, url: &str, route: &Route, has_cache: bool) {
    let ([archive, backups], now) =
        (["archive", "backups"].map(|name| location(first, name)), accounts(route, 0));
    let (said, is_made) = tool(url, &format!("backup {backups}"));
    assert!(is_made, "a cluster that has recovered is not backed up\n{said}");
    assert_eq!(restored(url, route, &backups).as_ref(), Ok(&now), "the last backup differs");
    let until = Instant::now() + Duration::from_secs(90);
    loop {
        // A transfer whose client has given up may still have run.
        let (found, now) = (restored(url, route, &archive), accounts(route, 0));
        if found.as_ref() == Ok(&now) {
            break;
        }
        let status = || tool(url, "status").0;
        assert!(
            Instant::now() < until,
            "the archive does not catch up\n{found:?}\nfor {now:?}\n{}",
            status()
        );
        sleep(Duration::from_secs(10));
    }
    let listed = tool(url, &format!("backup --list {backups}")).0;
    let of_backups: Vec<&str> = listed.lines().skip(1).filter_map(|line| line.split(' ').next()).collect();
    // After some faults the archive has to read slots whole.
    let has_gaps = |errors: &str| errors.contains("the archive lacks changes");
    let records = crate::machines::tool_that_may_fail(
        &[&"binlog", &archive, &"--table=0", &"--value-bytes=0"],
        has_gaps,
    );
    // The moments before transfers, among which are the last of each outage.
    let transfers = records.lines().filter(|line| line.contains("account"));
    let mut moments: Vec<&str> =
        transfers.filter_map(|line| line.split("\"restore_at\":\"").nth(1)?.split('"').next()).collect();
    moments.sort_unstable();
    moments.dedup();
    eprintln!("{} backups, {} moments", of_backups.len(), moments.len());
    for (place, all) in [(&backups, of_backups), (&archive, moments)] {
        for at in all.sample(&mut rand::rng(), RESTORED_MAX) {
            let found = restored(url, route, &format!("{place} --at {at}"));
            // The cache may have been served while table 0 was not.
            if has_cache && found.as_ref().is_err_and(|said| said.contains("lacks the table 0")) {
                continue;
            }
            found
                .and_then(|found| bank::are_whole(&found))
                .unwrap_or_else(|why| panic!("a moment is not restored whole\n{place} {at}: {why}"));
        }
    }
}
