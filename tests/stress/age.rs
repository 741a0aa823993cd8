//! A cluster whose logs roll over all the time, with a quiet table that is written only at the beginning.
//!
//! The copies of that table always agree, so copying it is needless unless a node has lost files or their last changes.

use crate::case::{Case, Event, Fault};
use crate::plan::faults_of;
use crate::route::{Connection, Route};
use haypile_tests::args;
use haypile_tests::nodes::cluster::tool;
use haypile_tests::nodes::eventually;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

const TABLE: usize = 1;
const KEYS: usize = 40;
const ROLLING_OVER: [&str; 4] =
    ["--binlog-segment-bytes=1MiB", "--binlog-retention-bytes=0", "flush-now=20", "segment-now=2"];

/// Makes a case aged, and begins it with a failover. All its nodes must have a copy of each slot.
pub fn add(case: &mut Case, rng: &mut StdRng) {
    let name = |setting: &str| setting.split('=').next().map(str::to_owned);
    for node in &mut case.nodes {
        node.settings.retain(|own| ROLLING_OVER.iter().all(|setting| name(setting) != name(own)));
        node.settings.extend(ROLLING_OVER.map(str::to_owned));
    }
    let (kind, nodes) = (["kill", "stop", "pause"].choose(rng).unwrap(), case.nodes.len());
    let node = rng.random_range(0..nodes);
    let mut faults = vec![Fault::Wait(1_000); 3];
    faults.push(faults_of(kind, node, nodes, rng).remove(0));
    faults.extend([Fault::Wait(500), Fault::Without(node), Fault::Wait(1_000), Fault::Compare]);
    case.events.splice(..0, faults.into_iter().map(Event::Fault));
    case.settings.push("aged".into());
}

/// Adds the first table beside table 0, and writes its keys.
pub fn add_table(url: &str, route: &Route, arguments: &str) {
    eventually("a table is added", || tool(url, &format!("table add {arguments}")).1);
    let writes: Vec<_> = (0..KEYS).map(|key| args!["SET", format!("key{key}"), "quiet"]).collect();
    eventually("the table is written", || {
        Connection::open(&Route { table: TABLE, ..route.clone() }, 0).is_ok_and(|mut connection| {
            let (replies, ended) = connection.call(&writes);
            ended.and_then(|()| connection.judge(&replies)).is_ok()
        })
    });
}

pub fn check_keys(route: &Route) {
    eventually("the quiet table has its keys", || {
        Connection::open(&Route { table: TABLE, ..route.clone() }, 0).is_ok_and(|mut connection| {
            connection.call(&[args!["DBSIZE"]]).0.pop().and_then(|size| size.int()) == Some(KEYS as i64)
        })
    });
}

/// Whether a line of `src/control/primary/audit.rs` says that slots of the quiet table are copied.
pub fn is_copied(line: &str) -> bool {
    names_table(line, " copied: ")
}

/// The same for the line with which a standby gives up following them.
pub fn is_copied_by_standby(line: &str) -> bool {
    names_table(line, "so they are copied which=")
}

fn names_table(line: &str, before_slots: &str) -> bool {
    let words = line.split_once(before_slots).map_or("", |(_, slots)| slots);
    words.split(' ').any(|word| word.starts_with(&format!("{TABLE}:")))
}

/// `copied`: the event during which that was first logged, and the line. `set_aside`: as in `Logs`.
pub fn check_copies(
    case: &Case,
    copied: Option<(usize, String)>,
    set_aside: Option<usize>,
) -> Option<String> {
    let (event, line) =
        copied.filter(|(event, _)| case.has("aged") && set_aside.is_none_or(|at| *event < at))?;
    let loses_files = |event: &Event| {
        ["wipe", "damage", "power-cut", "error", "fill"].iter().any(|word| event.to_string().contains(word))
    };
    (!case.events.iter().take(event + 1).any(loses_files))
        .then(|| format!("copies that agree are copied\n{line}"))
}

#[test]
fn only_a_copy_of_the_quiet_table_without_a_loss_before_it_is_needless() {
    assert!(is_copied("now INFO copied: 0-3 1:2,5") && !is_copied("now INFO copied: 0-3 11:1"));
    assert!(is_copied_by_standby("now WARN standby so they are copied which=0-3 1:2 slots=5"));
    let case: Case = "setup cluster aged\nnode 1 1\nkill 0\nwipe 1".parse().unwrap();
    assert_eq!(
        [0, 1].map(|event| check_copies(&case, Some((event, String::new())), None).is_some()),
        [true, false]
    );
    assert_eq!(
        [0, 1].map(|at| check_copies(&case, Some((0, String::new())), Some(at)).is_some()),
        [false, true]
    );
}
