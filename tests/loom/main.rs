//! Has loom try the orders in which threads may see each other's writes, in the protocols between cores. Looks for lost
//! wake-ups, and for values that are seen without what they stand for.
//!
//! The server's own files are compiled here, and take their atomics, locks and threads from `super`. This is a program because
//! their unit tests would not run on loom's atomics.

extern crate self as crossbeam_channel;
extern crate self as haypile_base;
extern crate self as haypile_storage;

#[allow(dead_code)]
#[path = "../../src/io/runtime/doorbell.rs"]
mod doorbell;
#[allow(dead_code)]
#[path = "../../src/io/runtime/pool.rs"]
mod pool;
#[allow(dead_code)]
#[path = "../../src/engine/scheduler/published.rs"]
mod published;

mod atomic;
mod channel;
mod doorbell_models;
mod pool_models;
mod published_models;
mod surroundings;

use channel::*;
use loom::{sync, thread};
use surroundings::*;

fn main() {
    let mut loom = loom::model::Builder::new();
    // Without a bound, the models with three threads take minutes.
    loom.preemption_bound.get_or_insert(2);
    for (name, model) in doorbell_models::ALL.iter().chain(published_models::ALL).chain(pool_models::ALL) {
        println!("loom: {name}");
        loom.check(model);
    }
}
