//! Makes a case from a seed. Each seed has only some kinds of commands and faults, so that it has many of each.

use crate::case::{Case, Event, Fault, Node, Setup};
use crate::route;
use haypile_tests::args;
use haypile_tests::generator::{Generator, Step};
use haypile_tests::harness::haypile_binary;
use haypile_tests::pair::CONNECTIONS;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use std::process::Command;

/// Lower seeds damage no files.
pub const DAMAGE_FROM: u64 = 10_000_000_000;
const EVENTS: usize = 1_500;
const SLOTS: u16 = 1024;
const FAST_PATHS: [&str; 6] =
    ["write-batch", "list-ends", "plain-commands", "name-tables", "direct-reads", "piece-family"];

/// Settings, each with the chance that it is taken.
type Choices = &'static [(f64, &'static str)];
const OF_NODE: Choices = &[
    (0.2, "--io-backend=epoll"),
    (0.3, "--direct-reads=yes"),
    (0.2, "--move-connections=no"),
    (0.7, "--binlog-segment-bytes=1MiB"),
    (0.3, "--binlog-retention-bytes=0"),
];
const OF_MODEL: Choices =
    &[(0.2, "always"), (0.2, "capture"), (0.4, "redis-follows"), (0.1, "follows-redis")];
const OF_CLUSTER: Choices = &[
    (0.7, "--cluster-consistency=majority"),
    (0.25, "--cluster-layout=single"),
    (0.15, "--cluster-copies=2"),
    (0.2, "always"),
    (0.3, "--cluster-rebalance=yes --cluster-rebalance-return-seconds=1"),
    (0.2, "--cluster-replace-seconds=5"),
];

fn some_of(choices: Choices, rng: &mut StdRng) -> Vec<String> {
    let chosen = choices.iter().filter(|(chance, _)| rng.random_bool(*chance));
    chosen.flat_map(|(_, settings)| settings.split(' ').map(str::to_owned)).collect()
}

/// Each order of magnitude is as likely as the next.
fn between(least: f64, most: f64, rng: &mut StdRng) -> u64 {
    (least * (most / least).powf(rng.random())).round() as u64
}

/// What the server under test says that it has.
pub struct Catalog {
    /// With their least and greatest values.
    knobs: Vec<(String, f64, f64)>,
    pub sometimes: Vec<String>,
}

impl Catalog {
    pub fn read() -> Catalog {
        let listed =
            Command::new(haypile_binary()).arg("server").env("HAYPILE_KNOBS", "list").output().unwrap();
        let mut catalog = Catalog { knobs: Vec::new(), sometimes: Vec::new() };
        for line in String::from_utf8(listed.stdout).unwrap().lines() {
            match line.split(' ').collect::<Vec<_>>()[..] {
                ["knob", name, min, max] => {
                    catalog.knobs.push((name.into(), min.parse().unwrap(), max.parse().unwrap()))
                }
                ["sometimes", name] => catalog.sometimes.push(name.into()),
                _ => panic!("{line}"),
            }
        }
        assert!(!catalog.knobs.is_empty(), "the server has listed no knobs");
        catalog
    }

    /// `shares`: the parts of all knobs that it may get.
    fn node(&self, shares: &[f64], rng: &mut StdRng) -> Node {
        let (share, mut settings) = (*shares.choose(rng).unwrap(), some_of(OF_NODE, rng));
        for (name, min, max) in &self.knobs {
            let value = between(*min, *max, rng).min(between(*min, *max, rng));
            settings.extend(rng.random_bool(share).then(|| format!("{name}={value}")));
        }
        settings
            .extend(FAST_PATHS.iter().filter(|_| rng.random_bool(0.1)).map(|name| format!("without-{name}")));
        let shards = rng.random_range(1..=4);
        Node { shards, cores: rng.random_range(1..=shards.min(2)), settings }
    }
}

pub fn case_of(seed: u64, is_simulated: bool, catalog: &Catalog) -> Case {
    use Setup::*;
    let mut rng = StdRng::seed_from_u64(seed);
    let setups = [(Model, 9), (Replicas, 8), (Sharding, 2), (Codis, 1), (Cluster, 4)];
    let setup =
        if is_simulated { setups.choose_weighted(&mut rng, |(_, weight)| *weight).unwrap().0 } else { Model };
    let mut case = Case { schedule: is_simulated.then_some(seed), setup, ..Case::default() };
    let (counts, choices): (&[usize], Choices) = match setup {
        Model => (&[1, 2, 2, 2, 3], OF_MODEL),
        Replicas => (&[1, 1, 2, 2, 3], &[(0.35, "always")]),
        Sharding | Codis => (&[2], &[(0.5, "always")]),
        Cluster => (&[3, 3, 3, 4], OF_CLUSTER),
    };
    let shares: &[f64] = if setup == Model { &[0.05, 0.2, 0.4, 0.7] } else { &[0.0, 0.1, 0.3, 0.6] };
    case.nodes = (0..*counts.choose(&mut rng).unwrap()).map(|_| catalog.node(shares, &mut rng)).collect();
    case.settings = some_of(choices, &mut rng);
    if is_simulated && rng.random_bool([0.1, 0.4, 0.0, 0.0, 0.0][setup as usize]) {
        case.settings
            .extend(["archive".into(), format!("--archive-seconds={}", [1, 1, 5].choose(&mut rng).unwrap())]);
    }
    if setup == Replicas && case.nodes.len() > 1 && rng.random_bool(0.3) {
        case.settings.push(format!("--consensus-level={}", case.nodes.len() - 1));
    }
    if setup == Cluster && rng.random_bool(0.1) {
        case.settings.retain(|setting| setting == "always" || setting.starts_with("--cluster-consistency"));
        case.settings.push("earlier-version".into());
    } else if setup == Cluster && !case.has("--cluster-layout=single") && !seed.is_multiple_of(3) {
        case.settings.push("transactions".into());
    }
    case.clients = *if setup == Model { &[0, 0, 2, 4] } else { &[2, 4, 4, 6] }.choose(&mut rng).unwrap();
    if setup == Model {
        add_commands(&mut case, Generator::new(rng))
    } else {
        add_episodes(&mut case, &mut rng);
        let can_heal = matches!(setup, Replicas | Cluster) && !case.has("earlier-version");
        if seed >= DAMAGE_FROM && can_heal && rng.random_bool(0.5) {
            add_damage(&mut case, &mut rng);
        }
    }
    case
}

/// Damages a file in each episode. Often its node crashes before it has noticed.
fn add_damage(case: &mut Case, rng: &mut StdRng) {
    case.settings.push("damage".into());
    let events = std::mem::take(&mut case.events);
    for episode in events.split_inclusive(|event| matches!(event, Event::Fault(Fault::Compare))) {
        let (nodes, extension) = (case.nodes.len(), *["sst", "log"].choose(rng).unwrap());
        let node = rng.random_range(0..nodes);
        let mut faults =
            vec![Fault::Wait(300), Fault::Damage(node, extension.into(), rng.random_range(0..1000))];
        if let Some(kind) = ["kill", "power-cut"].get(rng.random_range(0..3)) {
            faults.extend(faults_of(kind, node, nodes, rng));
        }
        let is_outage = episode.iter().any(|event| matches!(event, Event::Fault(Fault::Without(_))));
        let faults: Vec<Event> = faults.into_iter().filter(|_| !is_outage).map(Event::Fault).collect();
        let (before, after) =
            episode.split_at(if rng.random() { 0 } else { rng.random_range(0..episode.len()) });
        case.events.extend([before, &faults, after].concat());
    }
}

/// A cluster in which money moves between nodes, through `count` faults.
pub fn bank_case_of(seed: u64, count: usize, catalog: &Catalog) -> Case {
    const KINDS: [&str; 10] =
        ["kill", "pause", "isolate", "cut", "power-cut", "move-one", "aim", "reply", "reply", "reply"];
    let rng = &mut StdRng::seed_from_u64(seed);
    let nodes: Vec<Node> = (0..[3, 3, 4][seed as usize % 3]).map(|_| catalog.node(&[0.0], rng)).collect();
    let mut settings = vec!["transactions".to_owned()];
    settings.extend(seed.is_multiple_of(2).then(|| "--cluster-consistency=majority".into()));
    // Only then may no number of power cuts lose an acknowledged write.
    settings.extend(seed.is_multiple_of(4).then(|| "always".into()));
    let (mut faults, mut ends) = (Vec::new(), Vec::new());
    for left in (0..count).rev() {
        let (kind, node) = (*KINDS.choose(rng).unwrap(), rng.random_range(0..nodes.len()));
        let mut all = faults_of(kind, node, nodes.len(), rng);
        match kind {
            "isolate" => {
                ends.extend((1..=nodes.len()).map(|machine| Fault::Order(format!("heal {machine}"))))
            }
            _ => ends.extend(all.split_off(1)),
        }
        faults.append(&mut all);
        // An election begins after three seconds.
        faults.push(Fault::Wait(if rng.random_bool(0.3) { 4_000 } else { between(2.0, 300.0, rng) }));
        // Otherwise the next fault comes on top of this one.
        if left == 0 || rng.random_bool(0.75) {
            faults.extend(ends.drain(..).chain([Fault::Transfers]));
        }
    }
    let events = faults.into_iter().map(Event::Fault).collect();
    Case {
        schedule: Some(seed),
        setup: Setup::Cluster,
        settings,
        nodes,
        clients: 4,
        events,
        ..Case::default()
    }
}

fn add_commands(case: &mut Case, mut generator: Generator) {
    generator.favour_some();
    let (rng, count) = (&mut generator.rng, if case.schedule.is_some() { 13 } else { 10 });
    let kinds: Vec<usize> = (0..rng.random_range(1..=4)).map(|_| rng.random_range(0..count)).collect();
    let (faults, pipelines) = (*[0.003, 0.01].choose(rng).unwrap(), *[0.0, 0.02, 0.2].choose(rng).unwrap());
    let mut compared = 0;
    while case.events.len() < EVENTS || generator.busy() {
        let is_free = !generator.busy();
        if is_free && generator.rng.random_bool(faults) {
            let kind = *kinds.choose(&mut generator.rng).unwrap();
            add_fault(case, kind, &mut generator);
        } else if is_free && case.events.len() > compared + 300 {
            // Later commands would hide a difference.
            compared = case.events.len();
            case.events.push(Event::Fault(Fault::Compare));
        } else if is_free && generator.rng.random_bool(pipelines) {
            case.events.extend(pipeline(&mut generator).into_iter().map(Event::Piped));
        } else {
            case.events.push(Event::Command(generator.any(CONNECTIONS)));
        }
    }
    if case.clients > 0 {
        case.events.iter_mut().for_each(spare_shared_keys);
    }
}

/// Half of all pipelines keep to one key, as those that fill a collection do.
fn pipeline(generator: &mut Generator) -> Vec<Step> {
    let rng = &mut generator.rng;
    let length = if rng.random_bool(0.03) { rng.random_range(100..1000) } else { rng.random_range(2..=50) };
    let (connection, tries) = (rng.random_range(0..CONNECTIONS), *[1, 60].choose(rng).unwrap());
    let first = generator.pipelined(connection);
    let mut next = |_| {
        (0..tries)
            .map(|_| generator.pipelined(connection))
            .find(|step| tries == 1 || step.args.get(1) == first.args.get(1))
    };
    let rest: Vec<Step> = (1..length).filter_map(&mut next).collect();
    [vec![first], rest].concat()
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

/// A fault, and after it the one that ends it, if there is one.
fn faults_of(kind: &str, node: usize, nodes: usize, rng: &mut StdRng) -> Vec<Fault> {
    let (machine, other) = (node + 1, (node + rng.random_range(1..nodes.max(2))) % nodes);
    let order = |verb: &str, rest: &dyn std::fmt::Display| {
        Fault::Order(format!("{verb} {machine} {rest}").trim_end().into())
    };
    let (start, slot) = (Fault::Start(node), rng.random_range(0..route::SLOTS));
    let mut aim = |targets: &[&str], effects: &[&str]| {
        let count = between(1.0, 40.0, rng) - 1;
        order("aim", &format!("{} {count} {}", targets.choose(rng).unwrap(), effects.choose(rng).unwrap()))
    };
    match kind {
        "aim" => {
            vec![aim(&["write", "sync", "sync", "name", "send"], &["kill", "power-cut", "power-cut"]), start]
        }
        "reply" => vec![aim(&["send"], &["power-cut"]), start],
        "error" => vec![aim(&["sync", "sync", "sync", "write", "name", "read"], &["error"]), start],
        "kill" => vec![Fault::Kill(node), start],
        "stop" => vec![Fault::Stop(node), start],
        "power-cut" => vec![order("power-cut", &""), start],
        "wipe" => vec![Fault::Wipe(node), start],
        "swap" => vec![Fault::Swap(node, other), start, Fault::Start(other)],
        "pause" => vec![order("pause", &""), order("resume", &"")],
        "cut" => vec![order("cut", &(other + 1)), order("heal", &"")],
        "isolate" => {
            let others = (1..=nodes).filter(|other| *other != machine);
            others
                .flat_map(|other| [order("cut", &other), Fault::Order(format!("cut {other} {machine}"))])
                .collect()
        }
        "reset" => vec![order("reset", &(other + 1))],
        "fill" => {
            let room = format!("{} {}", between(1.0, 1e6, rng), ["", "copy-on-write"].choose(rng).unwrap());
            vec![order("fill", &room), order("empty", &"")]
        }
        "slow" => vec![order("slow", &between(10.0, 3_000.0, rng)), order("slow", &0)],
        "step" => vec![order("step", &(between(100.0, 4e6, rng) as i64 * [1, -1].choose(rng).unwrap()))],
        "drift" => vec![order("drift", &rng.random_range(-20_000..20_000))],
        "promote" => vec![Fault::Promote],
        "full-sync" => vec![Fault::FullSync(node)],
        "move-slots" => vec![Fault::MoveSlots(slot, rng.random_range(slot..route::SLOTS), node as u16)],
        "move-many-slots" => vec![Fault::MoveSlots(slot, rng.random_range(slot..SLOTS), node as u16)],
        "move" => vec![Fault::Tool(format!(
            "move {slot}-{} --to @{node} --yes",
            rng.random_range(slot..route::SLOTS)
        ))],
        "move-one" => vec![Fault::Tool(format!("move {slot} --to @{node} --yes"))],
        "drain" => {
            [format!("drain @{node} --yes"), format!("drain @{node} --cancel --yes")].map(Fault::Tool).into()
        }
        "rebalance" => vec![Fault::Tool("rebalance --yes".into())],
        _ => unreachable!("{kind}"),
    }
}

fn add_episodes(case: &mut Case, rng: &mut StdRng) {
    let common = "aim error stop stop power-cut pause cut cut isolate reset fill fill slow step drift";
    let (own, always) = match case.setup {
        Setup::Replicas => ("promote promote promote full-sync wipe move-many-slots", ""),
        Setup::Cluster => ("move move move drain rebalance wipe swap", ""),
        _ => ("", "move-slots move-slots"),
    };
    let is_alone = case.nodes.len() == 1;
    let mut all: Vec<&str> = [common, own].iter().flat_map(|kinds| kinds.split_whitespace()).collect();
    all.retain(|kind| {
        !is_alone
            || !["cut", "isolate", "reset", "promote", "full-sync", "wipe", "pause", "drift"].contains(kind)
    });
    for _ in 0..rng.random_range(if case.setup == Setup::Cluster { 2..=3 } else { 3..=6 }) {
        let count = rng.random_range(1..=3);
        let crash = ["kill", "power-cut", "aim", ""].choose(rng).unwrap().split_whitespace();
        let kinds: Vec<&str> =
            all.choose_multiple(rng, count).copied().chain(always.split_whitespace()).chain(crash).collect();
        let mut now = 0;
        for (at, fault) in episode(&kinds, case.nodes.len(), rng) {
            case.events.extend((at > now).then(|| Event::Fault(Fault::Wait(at - now))));
            case.events.push(Event::Fault(fault));
            now = at;
        }
    }
    if case.setup == Setup::Cluster {
        case.events.extend(outage(case.nodes.len(), rng).into_iter().map(Event::Fault));
    }
    case.events.pop();
}

/// One node of a healthy cluster fails for good, often while slots move.
fn outage(nodes: usize, rng: &mut StdRng) -> Vec<Fault> {
    // WAIT counts a copy that is back before the map does.
    let mut faults = vec![Fault::Wait(5_000)];
    if let Some(kind) = ["move", "drain"].get(rng.random_range(0..4)) {
        faults.push(faults_of(kind, rng.random_range(0..nodes), nodes, rng).remove(0));
        faults.push(Fault::Wait(between(100.0, 1_500.0, rng)));
    }
    let kind = *["kill", "stop", "power-cut", "pause", "isolate", "aim", "error"].choose(rng).unwrap();
    let node = rng.random_range(0..nodes);
    let count = if kind == "isolate" { usize::MAX } else { 1 };
    faults.extend(faults_of(kind, node, nodes, rng).into_iter().take(count));
    faults.extend([Fault::Wait(500), Fault::Without(node), Fault::Compare]);
    faults
}

/// Faults with their times in milliseconds. They often hit one node again and again, or two at once.
fn episode(kinds: &[&str], nodes: usize, rng: &mut StdRng) -> Vec<(u64, Fault)> {
    let (mut faults, mut now, mut node) = (Vec::new(), 0, rng.random_range(0..nodes));
    let longest = *[50.0, 500.0, 500.0, 6_000.0].choose(rng).unwrap();
    for _ in 0..rng.random_range(2..=8) {
        now += between(longest / 50.0, longest, rng);
        node = if rng.random_bool(0.5) { node } else { rng.random_range(0..nodes) };
        let kind = *kinds.choose(rng).unwrap();
        for node in (node..).take(if nodes > 1 && rng.random_bool(0.15) { 2 } else { 1 }) {
            let mut at = now;
            for fault in faults_of(kind, node % nodes, nodes, rng) {
                faults.push((at, fault));
                at += if kind == "isolate" { 0 } else { between(longest / 50.0, longest * 10.0, rng) };
            }
        }
    }
    faults.sort_by_key(|(at, _)| *at);
    // The ends of the last faults come too late.
    let end = now + between(longest / 10.0, longest * 2.0, rng);
    faults.retain(|(at, _)| *at < end);
    faults.push((
        end + if rng.random_bool(if kinds.len() < 3 { 0.25 } else { 0.05 }) { 20_000 } else { 0 },
        Fault::Compare,
    ));
    faults
}
