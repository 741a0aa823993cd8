//! Chooses where a node's files are damaged, and waits until it has got over that.

use crate::case::{Case, Event, Fault};
use crate::machines::{machine_of, order};
use crate::route::ask;
use haypile_tests::harness::Server;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use std::fs;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::Duration;

const BLOCK: usize = 4096;

/// Flips a bit or zeroes a block in a file with this extension, `sst` or `log`, if the node has one. `seed` chooses.
pub fn strike(node: &Server, extension: &str, seed: u64) {
    let (rng, is_log) = (&mut StdRng::seed_from_u64(seed), extension == "log");
    let shard = node.data_dir().join(format!("shard-{:03}", rng.random_range(0..node.options.shards)));
    let listed = fs::read_dir(shard.join(if is_log { "log" } else { "db" })).into_iter().flatten().flatten();
    let mut files: Vec<PathBuf> = listed.map(|entry| entry.path()).collect();
    files.retain(|file| file.extension().is_some_and(|own| own == extension));
    files.sort();
    // A start needs only the newest part of a log.
    let is_late = is_log && rng.random_bool(0.7);
    let Some(file) = (if is_late { files.last() } else { files.choose(rng) }) else { return };
    let bytes = fs::read(file).unwrap_or_default();
    let end = if is_log { before_tail(&bytes).unwrap_or(0) } else { bytes.len() };
    if end > 0 {
        let offset = rng.random_range(if is_late { end.saturating_sub(4 * BLOCK) } else { 0 }..end);
        let verb = ["flip", "zero"].choose(rng).unwrap();
        order(&format!("{verb} {} {} {offset}", machine_of(node), file.display()));
    }
}

/// How many bytes of a segment a durable frame calls durable. Damage behind them looks like a torn tail.
fn before_tail(segment: &[u8]) -> Option<usize> {
    let number = |at: usize| Some(u64::from_le_bytes(*segment.get(at..)?.first_chunk()?));
    let (first, mut at, mut frames) = (number(24)?, BLOCK, Vec::new());
    while number(at + 8) == Some(first + frames.len() as u64) {
        frames.push(at);
        at += (number(at)? >> 32) as usize;
    }
    let last_durable = |frame: usize| frames.get(number(frame + 16)?.checked_sub(first)? as usize).copied();
    Some(last_durable(last_durable(*frames.last()?)?)? / BLOCK * BLOCK)
}

/// Has the node verify all its files. Fails if it is still damaged then.
pub fn scrub(node: &Server) -> Result<(), String> {
    ask(node.address(), "HAYPILE-DAMAGE SCRUB")?;
    let mut status = Value::Null;
    for _ in 0..200 {
        sleep(Duration::from_millis(200));
        status = ask(node.address(), "HAYPILE-DAMAGE STATUS")?.said().parse().unwrap();
        if status["is_scrubbing"] == false && status["damaged_slots"] == 0 && status["unreplaced_files"] == 0
        {
            return Ok(());
        }
    }
    Err(status.to_string())
}

/// A replica copies a slot in which it cannot apply a patch, and that would hide copies that have diverged. `lacks_base`:
/// the event during which that was first logged, and the line.
pub fn check_bases(case: &Case, lacks_base: Option<(usize, String)>) -> Option<String> {
    let (event, line) = lacks_base?;
    let is_damage = |event: &Event| matches!(event, Event::Fault(Fault::Damage(..)));
    (!case.events.iter().take(event + 1).any(is_damage))
        .then(|| format!("a replica lacks the base of a patch\n{line}"))
}
