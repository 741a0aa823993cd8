//! Simulations of both state machines, connected by a network whose behaviour depends on a seed.

mod model;
mod primary;
mod replica;
mod world;

use haypile_base::slot::set::TableSlots;
use haypile_base::slot::{Slot, TableId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use world::{Weather, World};

const FAIR: Weather = Weather {
    always: false,
    write: 500,
    sync: 200,
    roll: 0,
    purge: 0,
    cut: 0,
    part: 0,
    crash: 0,
    promote: 0,
    wide: 0,
    pace: 900,
    window_bytes: 1 << 20,
    message_max_bytes: usize::MAX,
};

/// Prints the seed of a run that fails.
struct Seed(u64);

impl Drop for Seed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("seed {}", self.0);
        }
    }
}

/// Runs a world with this seed, and then lets it become quiet.
fn run(seed: u64) -> World {
    let _seed = Seed(seed);
    let mut rng = StdRng::seed_from_u64(seed);
    let mut some = |most: u32| if rng.random_bool(0.5) { rng.random_range(0..=most) } else { 0 };
    let weather = Weather {
        always: some(1) == 1,
        write: 100 + some(600),
        sync: 20 + some(300),
        roll: some(60),
        purge: some(40),
        cut: some(20),
        part: some(15),
        crash: some(10),
        promote: some(8),
        wide: some(100),
        pace: 200 + some(750),
        window_bytes: [60, 400, 1 << 20][some(2) as usize],
        message_max_bytes: usize::MAX,
    };
    let shards: Vec<u16> = (0..rng.random_range(2..=4)).map(|_| rng.random_range(1..=3)).collect();
    // In a third of the worlds, nodes replicate only some slots.
    let mut wanted = TableSlots::new();
    for _ in 0..if seed.is_multiple_of(3) { rng.random_range(1..6) } else { 0 } {
        let (table, slot) = (rng.random_range(0..world::TABLES), rng.random_range(0..world::SLOTS));
        wanted.entry(TableId(table)).or_default().insert(Slot(slot));
    }
    let wanted = (!wanted.is_empty()).then_some(wanted);
    let mut world = World::of_slots(seed, weather, &shards, wanted);
    for _ in 0..rng.random_range(100..900) {
        world.step();
    }
    world.calm_down();
    world.settle_acknowledgements();
    world
}

#[test]
fn whatever_befalls_nodes_and_network_all_nodes_come_to_have_the_same() {
    let begun = std::time::Instant::now();
    let number = |name: &str| std::env::var(name).ok().map(|number| number.parse::<u64>().unwrap());
    let (first, count) = (number("REPLICA_SEED"), number("REPLICA_SEEDS"));
    let count = count.unwrap_or(if first.is_some() { 1 } else { 2000 });
    let first = first.unwrap_or(0);
    let (mut promotions, mut crashes, mut copied, mut sent, mut forgotten) = (0, 0, 0, 0, 0);
    let (mut dropped, mut incomplete, mut rewound, mut keys, mut joined) = (0, 0, 0, 0, 0);
    let (mut transactions, mut in_pieces, mut together, mut checked) = (0, 0, 0, 0);
    let (mut returned, mut given_up, mut runs) = (0, 0, 0);
    for seed in first..first + count {
        let world = run(seed);
        promotions += world.promotions;
        crashes += world.crashes;
        copied += world.slots_copied;
        joined += world.joined;
        sent += world.records_sent;
        runs += world.runs_applied;
        forgotten += world.forgotten;
        dropped += world.dropped;
        incomplete += world.incomplete;
        (rewound, keys) = (rewound + world.rewound, keys + world.keys);
        let of = &world.transactions;
        (transactions, in_pieces) = (transactions + of.count, in_pieces + of.in_pieces);
        (together, checked) = (together + of.together, checked + of.checked);
        returned += world.power.returned;
        given_up += world.power.given_up;
    }
    eprintln!(
        "{count} seeds, {:?}: {promotions} promotions, {crashes} crashes, {copied} slots copied, {joined} copies joined, {forgotten} forgotten, {dropped} records dropped, {incomplete} incomplete, {rewound} rewound by {keys} keys, {sent} records sent; of {transactions} transactions {in_pieces} sent in pieces, and {together} times some together, {checked} looked for; {returned} acknowledged positions lost with the power and taken back, {given_up} replicas could not give them",
        begun.elapsed()
    );
    if count > 100 {
        // Faults did happen, and in spite of them most slots were continued without a copy.
        assert!(2 * promotions > count && 2 * crashes > count && copied > count && forgotten > 0);
        assert!(sent > 10 * copied, "{sent} records sent");
        assert!(runs > 10 * count, "{runs} runs applied whole");
        assert!(joined > count / 50, "{joined} copies joined");
        assert!(dropped > count && incomplete < forgotten / 2, "{dropped} dropped, {incomplete} incomplete");
        assert!(rewound > count && keys > rewound, "{rewound} slots rewound, {keys} keys");
        assert!(returned > count && given_up < returned / 100, "{returned} taken back, {given_up} times not");
        assert!(checked > count && in_pieces < transactions / 50, "{in_pieces} of {transactions} in pieces");
    }
}

#[test]
fn a_replica_that_has_only_lost_its_connection_copies_nothing() {
    for seed in 0..20 {
        let _seed = Seed(seed);
        let mut world = World::new(seed, FAIR, &[2, 3]);
        for _ in 0..400 {
            world.step();
        }
        world.calm_down();
        world.weather = FAIR;
        for _ in 0..5 {
            world.cut_all();
            for _ in 0..100 {
                world.step();
            }
        }
        world.calm_down();
        assert_eq!(world.slots_copied, 0, "the log was there from its first record on");
        assert_eq!(world.forgotten, 0);
    }
}

#[test]
fn nodes_come_to_have_the_same_though_some_records_are_too_long_to_be_sent() {
    let mut forgotten = 0;
    for seed in 0..20 {
        let _seed = Seed(seed);
        // Most commands on four keys are longer.
        let mut world = World::new(seed, Weather { message_max_bytes: 250, ..FAIR }, &[2, 3]);
        for _ in 0..400 {
            world.step();
        }
        world.calm_down();
        forgotten += world.forgotten;
    }
    assert!(forgotten > 0);
}

#[test]
fn a_new_primary_goes_on_where_replicas_are_and_only_the_old_ones_tail_is_copied() {
    let (mut copied, mut promotions) = (0, 0);
    for seed in 0..20 {
        let _seed = Seed(seed);
        let mut world = World::new(seed, Weather { promote: 10, ..FAIR }, &[1, 2, 2]);
        while world.promotions < 3 {
            world.step();
        }
        world.calm_down();
        (copied, promotions) = (copied + world.slots_copied, promotions + world.promotions);
    }
    // Mostly one node of three had records that the others lacked; sometimes both of the others lacked some.
    // Copying everything would take twice as much.
    let slots = 2 * u64::from(world::SLOTS);
    eprintln!("{copied} slots copied, {promotions} promotions of {slots} slots");
    assert!(copied <= promotions * slots * 3 / 4, "{copied} slots copied");
}
