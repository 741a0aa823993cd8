//! Nodes of a cluster that run, but are stale, full, stuttering or crowded.

use crate::case::{Case, Event, Fault};
use crate::machines::{machine_of, order};
use crate::plan::faults_of;
use crate::promises;
use crate::route::ask;
use haypile_tests::args;
use haypile_tests::harness::{Client, Server};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::fs;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle, sleep};
use std::time::Duration;

pub const KINDS: [&str; 5] = ["go-back", "lose-tail", "fill", "stutter", "crowd"];
pub const STALE: [&str; 2] = ["go-back", "lose-tail"];
const BLOCK: usize = 4096;

/// Begins a case with an episode in which one node has this fault. A second fault could lose writes, so it has no other.
pub fn add(case: &mut Case, kind: &str, rng: &mut StdRng) {
    let (nodes, node) = (case.nodes.len(), rng.random_range(0..case.nodes.len()));
    // Others take its slots only if they are a majority without it.
    let is_replaceable = promises::copies(case) == 3 || !case.has("--cluster-consistency=majority");
    let without = Fault::Without(node);
    let mut faults = match kind {
        "go-back" => vec![Fault::Snapshot(node), Fault::Wait(rng.random_range(300..2_000))],
        "lose-tail" => vec![Fault::Wait(300)],
        "fill" => vec![Fault::Order(format!("fill {} 1 copy-on-write", node + 1)), Fault::Wait(500)],
        "stutter" => vec![Fault::Stutter(node, rng.random_range(1_200..2_500))],
        "crowd" => {
            vec![Fault::Crowd(node), Fault::Order(format!("reset {} {}", (node + 1) % nodes + 1, node + 1))]
        }
        _ => unreachable!("{kind}"),
    };
    if STALE.contains(&kind) {
        if kind == "go-back" && rng.random_bool(0.3) {
            faults.extend(faults_of("move", node, nodes, rng).into_iter().chain([Fault::Wait(3_000)]));
        }
        faults.extend((0..nodes).filter(|_| rng.random_bool(0.7)).map(Fault::Kill));
        faults.push(if kind == "go-back" {
            Fault::GoBack(node)
        } else {
            Fault::LoseTail(node, rng.random_range(0..1000))
        });
    } else if is_replaceable || kind == "crowd" {
        faults.push(without);
    }
    case.events.splice(..0, faults.into_iter().chain([Fault::Compare]).map(Event::Fault));
    case.settings.retain(|setting| setting != kind);
    case.settings.push(kind.into());
}

fn snapshot_of(node: &Server) -> PathBuf {
    node.data_dir().with_file_name("snapshot")
}

pub fn snapshot(node: &Server) {
    if !snapshot_of(node).exists() && node.data_dir().exists() {
        order(&format!(
            "snapshot {} {} {}",
            machine_of(node),
            node.data_dir().display(),
            snapshot_of(node).display()
        ));
    }
}

/// The node must have ended.
pub fn go_back(node: &Server) {
    if snapshot_of(node).exists() {
        order(&format!("sync {}", machine_of(node)));
        fs::remove_dir_all(node.data_dir()).unwrap();
        fs::rename(snapshot_of(node), node.data_dir()).unwrap();
    }
}

/// Zeroes up to four blocks. The node must have ended.
pub fn lose_tail(node: &Server, seed: u64) {
    let rng = &mut StdRng::seed_from_u64(seed);
    let log = node.data_dir().join(format!("shard-{:03}/log", rng.random_range(0..node.options.shards)));
    let files = fs::read_dir(log).into_iter().flatten().flatten().map(|entry| entry.path());
    let Some(newest) = files.filter(|file| file.extension().is_some_and(|own| own == "log")).max() else {
        return;
    };
    let last = fs::read(&newest).unwrap().iter().rposition(|byte| *byte != 0).unwrap_or(0) / BLOCK;
    order(&format!("sync {}", machine_of(node)));
    // The first block is the header.
    for block in (1..=last).rev().take(rng.random_range(1..=4)) {
        order(&format!("zero {} {} {}", machine_of(node), newest.display(), block * BLOCK));
    }
}

/// A machine stutters until this is dropped.
pub struct Stutter(Option<(Sender<()>, JoinHandle<()>)>);

impl Stutter {
    pub fn begin(machine: usize, still: Duration) -> Stutter {
        let (goes_on, ended) = mpsc::channel();
        let stutter = move || {
            let mut has_ended = false;
            while !has_ended {
                order(&format!("pause {machine}"));
                has_ended = ended.recv_timeout(still) != Err(RecvTimeoutError::Timeout);
                order(&format!("resume {machine}"));
                sleep(still / 10);
            }
        };
        Stutter(Some((goes_on, thread::spawn(stutter))))
    }
}

impl Drop for Stutter {
    fn drop(&mut self) {
        let (goes_on, thread) = self.0.take().unwrap();
        drop(goes_on);
        thread.join().unwrap();
    }
}

/// Takes the only connection that the node has from now on. None if it does not answer.
pub fn crowd(node: &Server) -> Option<Client> {
    let mut client = Client::connect(node.address()).ok()?;
    client.call(&args!["CONFIG", "SET", "maxclients", "1"]).ok().map(|_| client)
}

/// On a new connection, as an administrator would.
pub fn make_room(node: &Server) -> Result<(), String> {
    ask(node.address(), "CONFIG SET maxclients 500").map(drop)
}
