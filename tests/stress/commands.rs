//! Makes the events of `Setup::Model`: commands, pipelines, and the faults between them.

use crate::case::{Case, Event, Fault};
use crate::plan::{SLOTS, between, faults_of};
use haypile_tests::args;
use haypile_tests::generator::rules::Rule;
use haypile_tests::generator::{Generator, Step};
use haypile_tests::pair::CONNECTIONS;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

const EVENTS: usize = 1_200;
/// After so many events all data is compared, since later commands would hide a difference.
const COMPARED_AFTER: usize = 240;

pub fn add(case: &mut Case, mut rng: StdRng) {
    let count = if case.schedule.is_some() { 13 } else { 10 };
    let kinds: Vec<usize> = (0..rng.random_range(1..=4)).map(|_| rng.random_range(0..count)).collect();
    let faults = *[0.003, 0.01].choose(&mut rng).unwrap();
    while case.events.len() < EVENTS {
        // Other commands are favoured after each comparison, so that one start of the nodes tries several mixes.
        let mut generator = Generator::new(rng);
        generator.favour_some();
        let pipelines = *[0.002, 0.03, 0.3, 0.9].choose(&mut generator.rng).unwrap();
        let (uses_tables, end) = (generator.rng.random_bool(0.25), case.events.len() + COMPARED_AFTER);
        while case.events.len() < end || generator.busy() {
            let is_free = !generator.busy();
            if is_free && generator.rng.random_bool(faults) {
                let kind = *kinds.choose(&mut generator.rng).unwrap();
                add_fault(case, kind, &mut generator);
            } else if is_free && generator.rng.random_bool(pipelines) {
                case.events.extend(pipeline(&mut generator, uses_tables).into_iter().map(Event::Piped));
                // Otherwise it could be sent together with the next one.
                case.events.push(Event::Command(generator.any(CONNECTIONS)));
            } else {
                case.events.push(Event::Command(generator.any(CONNECTIONS)));
            }
        }
        case.events.push(Event::Fault(Fault::Compare));
        rng = generator.rng;
    }
    // The end of a case compares anyway.
    case.events.pop();
    if case.clients > 0 {
        case.events.iter_mut().for_each(spare_shared_keys);
    }
}

/// Most pipelines keep to one key, as those that fill a collection do, and many to a few commands.
fn pipeline(generator: &mut Generator, uses_tables: bool) -> Vec<Step> {
    let rng = &mut generator.rng;
    let length = if rng.random_bool(0.02) { rng.random_range(100..1000) } else { between(4.0, 100.0, rng) };
    let (connection, has_one_key) = (rng.random_range(0..CONNECTIONS), rng.random_bool(0.7));
    let mut steps: Vec<Step> = (0..length).map(|_| generator.pipelined(connection)).collect();
    let (rng, key) = (&mut generator.rng, steps[0].args.get(1).filter(|_| has_one_key).cloned());
    if let Some(key) = &key {
        steps.retain(|step| step.args.get(1) == Some(key));
    }
    if has_one_key && rng.random() {
        let count = rng.random_range(1..=3);
        let names: Vec<_> = steps.sample(rng, count).map(|step| step.args[0].clone()).collect();
        steps.retain(|step| names.iter().any(|name| name.eq_ignore_ascii_case(&step.args[0])));
    }
    if uses_tables || rng.random_bool(0.2) {
        steps.extend(repetitions(&steps, uses_tables, rng));
    }
    // A key that the pipeline itself creates is only in its write batch.
    if let Some(key) = key {
        match rng.random_range(0..5) {
            0 => steps.insert(0, Step::new(connection, args!["DEL", key])),
            1 | 2 => use_new_key(&mut steps, &key, rng),
            _ => {}
        }
    }
    steps
}

/// No later command writes the new key, so what has gone wrong with it is still there after flushes and faults.
fn use_new_key(steps: &mut [Step], key: &[u8], rng: &mut StdRng) {
    // The first argument may also be an option or a script.
    if key.len() < 10 && (key.contains(&b':') || key.starts_with(b"{t}")) {
        let new = [key, format!("{{t}}{}", rng.random::<u16>()).as_bytes()].concat();
        let words = steps.iter_mut().flat_map(|step| &mut step.args);
        words.filter(|word| *word == key).for_each(|word| word.clone_from(&new));
    }
}

/// A few of these commands again and again, as a program's loop sends them, also in transactions.
fn repetitions(steps: &[Step], uses_tables: bool, rng: &mut StdRng) -> Vec<Step> {
    // Whether an equal time to live is greater depends on the clock.
    let can_repeat = |step: &&Step| {
        step.args.concat().len() < 5_000 && !step.args.iter().any(|word| word == b"GT" || word == b"LT")
    };
    let step = |line: &str| Step::new(steps[0].connection, line.split(' ').map(Vec::from).collect());
    let count = rng.random_range(2..=5);
    let mut few: Vec<Step> = steps.sample(rng, count).filter(can_repeat).cloned().collect();
    let of_tables = ["SELECT 0", "SELECT 1", "SWAPDB 0 1", "SWAPDB 1 2", "FLUSHDB"];
    few.extend(of_tables.into_iter().filter(|_| uses_tables && rng.random_bool(0.6)).map(step));
    let (transactions, mut all) = (*[0.0, 0.5].choose(rng).unwrap(), Vec::new());
    for _ in 0..between(2.0, 20.0, rng) {
        let some: Vec<Step> = (0..rng.random_range(1..=4)).filter_map(|_| few.choose(rng).cloned()).collect();
        // The reply to EXEC is compared byte for byte.
        match rng.random_bool(transactions) && some.iter().all(|step| Rule::of(&step.args) == Rule::Bytes) {
            true => all.extend([vec![step("MULTI")], some, vec![step("EXEC")]].concat()),
            false => all.extend(some),
        }
    }
    all
}

fn add_fault(case: &mut Case, kind: usize, generator: &mut Generator) {
    let rng = &mut generator.rng;
    let (node, first) = (rng.random_range(0..case.nodes.len()), rng.random_range(0..SLOTS));
    let fault = match kind {
        0 => Fault::Kill(node),
        1 => Fault::Stop(node),
        2 => [Fault::Pause, Fault::Resume].choose(rng).unwrap().clone(),
        3 => Fault::FullSync(node.max(1)),
        4 => Fault::Failover,
        5 => Fault::MoveSlots(first, rng.random_range(first..SLOTS), rng.random_range(0..4)),
        6 => [Fault::Backup, Fault::Compare].choose(rng).unwrap().clone(),
        7 => {
            let micros = between(16.0, 4096.0, rng);
            return case.events.push(Event::KillDuring(micros, generator.pipelined(0)));
        }
        8 | 9 => {
            let lost = rng.random_range(0..100);
            case.events.push(Event::Fault(Fault::Promote));
            for _ in 0..lost {
                let kind = if generator.rng.random_bool(0.7) { Event::Lost } else { Event::Piped };
                case.events.push(kind(generator.pipelined(0)));
            }
            Fault::Rejoin
        }
        10 => Fault::Order(format!("power-cut {}", node + 1)),
        _ => {
            let machines = case.nodes.len() + usize::from(case.has("follows-redis"));
            let kind = *["aim", "aim", "isolate", "reset", "fill"].choose(rng).unwrap();
            let faults = faults_of(kind, rng.random_range(0..machines), machines, rng);
            let orders = faults.into_iter().filter(|fault| matches!(fault, Fault::Order(_)));
            case.events.extend(orders.take(machines).map(Event::Fault));
            Fault::Wait(between(1.0, 300.0, rng))
        }
    };
    case.events.push(Event::Fault(fault));
}

/// Replaces a command that would change the table of the shared keys. A script has its command among its arguments.
fn spare_shared_keys(event: &mut Event) {
    if let Event::Command(step) | Event::Piped(step) | Event::KillDuring(_, step) = event
        && step.args.iter().any(|word| word.eq_ignore_ascii_case(b"FLUSHALL"))
    {
        *step = Step::new(step.connection, args!["PING"]);
    }
}
