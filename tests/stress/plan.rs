//! Makes a case from a seed. Each seed has only some kinds of commands and faults, so that it has many of each.

use crate::case::{Case, Event, Fault, Node, Setup};
use crate::variables::is_wanted;
use crate::{age, bad_nodes, commands, promises, route, standby};
use haypile_tests::harness::haypile_binary;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use std::process::Command;

/// Lower seeds damage no files, and have neither bad nodes nor aged clusters.
pub const DAMAGE_FROM: u64 = 10_000_000_000;
pub const SLOTS: u16 = 1024;
const FAST_PATHS: [&str; 7] = [
    "write-batch",
    "list-ends",
    "plain-commands",
    "name-tables",
    "direct-reads",
    "piece-family",
    "blob-family",
];

/// Settings, each with the chance that it is taken.
pub type Choices = &'static [(f64, &'static str)];
const OF_NODE: Choices = &[
    (0.2, "--io-backend=epoll"),
    (0.3, "--direct-reads=yes"),
    (0.2, "--move-connections=no"),
    (0.7, "--binlog-segment-bytes=1MiB"),
    (0.3, "--binlog-retention-bytes=0"),
];
const OF_MODEL: Choices =
    &[(0.2, "always"), (0.4, "capture"), (0.4, "redis-follows"), (0.1, "follows-redis")];
const OF_CLUSTER: Choices = &[
    (0.7, "--cluster-consistency=majority"),
    (0.25, "--cluster-layout=single"),
    (0.15, "--cluster-copies=2"),
    (0.2, "always"),
    (0.3, "--cluster-rebalance=yes --cluster-rebalance-return-seconds=1"),
    (0.2, "--cluster-replace-seconds=5"),
];

pub fn some_of(choices: Choices, rng: &mut StdRng) -> Vec<String> {
    let chosen = choices.iter().filter(|(chance, _)| rng.random_bool(*chance));
    chosen.flat_map(|(_, settings)| settings.split(' ').map(str::to_owned)).collect()
}

/// Each order of magnitude is as likely as the next.
pub fn between(least: f64, most: f64, rng: &mut StdRng) -> u64 {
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
    pub fn node(&self, shares: &[f64], rng: &mut StdRng) -> Node {
        let (share, mut settings) = (*shares.choose(rng).unwrap(), some_of(OF_NODE, rng));
        // Knobs with the same first word belong to one path, whose deepest states need them all.
        let path =
            self.knobs.choose(rng).filter(|_| share > 0.0).and_then(|(name, ..)| name.split('-').next());
        for (name, min, max) in &self.knobs {
            let value = between(*min, *max, rng).min(between(*min, *max, rng));
            let is_lowered = rng.random_bool(share) || name.split('-').next() == path;
            settings.extend(is_lowered.then(|| format!("{name}={value}")));
        }
        // A case is short, and without flushes it would never meet what is in files.
        settings.extend((share > 0.0 && rng.random_bool(0.3)).then(|| "flush-now=20".into()));
        // Nor would it often meet the end of a log segment.
        settings.extend((share > 0.0 && rng.random_bool(0.3)).then(|| "segment-now=2".into()));
        // Few values of a case are large enough for patches.
        settings.extend((share > 0.0 && rng.random_bool(0.5)).then(|| "patch-small-value=1".into()));
        // Or for blobs.
        settings.extend((share > 0.0 && rng.random_bool(0.4)).then(|| "blob-bytes=16".into()));
        settings
            .extend(FAST_PATHS.iter().filter(|_| rng.random_bool(0.1)).map(|name| format!("without-{name}")));
        let shards = rng.random_range(1..=4);
        Node { shards, cores: rng.random_range(1..=shards.min(2)), settings }
    }
}

pub fn case_of(seed: u64, is_simulated: bool, catalog: &Catalog) -> Case {
    use Setup::*;
    let mut rng = StdRng::seed_from_u64(seed);
    let setups = [(Model, 7), (Replicas, 10), (Sharding, 3), (Codis, 2), (Cluster, 4)];
    let setup =
        if is_simulated { setups.choose_weighted(&mut rng, |(_, weight)| *weight).unwrap().0 } else { Model };
    if setup == Cluster && seed >= DAMAGE_FROM && seed.is_multiple_of(7) {
        return voters_case_of(seed, 2, catalog);
    }
    if setup == Cluster && seed >= DAMAGE_FROM && seed % 7 == 1 {
        return standby::case_of(seed, catalog);
    }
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
    // The values that a capture must have come from the clients.
    let may_have_none = setup == Model && !case.has("capture");
    case.clients = *if may_have_none { &[0, 0, 2, 4] } else { &[2, 4, 4, 6] }.choose(&mut rng).unwrap();
    if setup == Model {
        // Making them takes long, which a search for another setup would spend on most of its seeds.
        if is_wanted(&case) {
            commands::add(&mut case, rng);
        }
    } else {
        add_episodes(&mut case, &mut rng);
        let can_heal = matches!(setup, Replicas | Cluster) && !case.has("earlier-version");
        if seed >= DAMAGE_FROM && can_heal && rng.random_bool(0.5) {
            add_damage(&mut case, &mut rng);
        }
        if seed >= DAMAGE_FROM && case.has("transactions") && rng.random_bool(0.5) {
            add_backups(&mut case);
        }
        if seed >= DAMAGE_FROM && setup == Cluster && !case.has("earlier-version") {
            add_tables_and_bad_nodes(&mut case, &mut rng);
        }
    }
    keep_links_for_healing(&mut case);
    case
}

/// Damage is healed only from a copy that has all writes. A replica whose link drops may never be one again if its primary
/// keeps no log, since a damaged slot cannot be copied.
pub fn keep_links_for_healing(case: &mut Case) {
    let is_damaged = case.has("damage");
    for Node { settings, .. } in case.nodes.iter_mut().filter(|_| is_damaged) {
        if settings.iter().any(|setting| setting == "--binlog-retention-bytes=0") {
            settings.retain(|setting| !setting.starts_with("drop-link="));
        }
    }
}

pub fn add_tables_and_bad_nodes(case: &mut Case, rng: &mut StdRng) {
    if case.has("backups") && !case.has("damage") && rng.random() {
        case.settings.push("cache".into());
    } else {
        let count = rng.random_range(0..=2);
        let mut kinds: Vec<&str> = bad_nodes::KINDS.sample(rng, count).copied().collect();
        // Only these promise to lose nothing through a stale node.
        let is_safe = case.has("--cluster-consistency=majority") && promises::copies(case) == 3;
        if is_safe && !kinds.iter().any(|kind| bad_nodes::STALE.contains(kind)) {
            kinds.extend(bad_nodes::STALE.choose(rng));
        }
        for kind in kinds {
            bad_nodes::add(case, kind, rng);
        }
    }
    if !case.has("backups") && case.sites()[0].len() == promises::copies(case) && rng.random() {
        age::add(case, rng);
    }
}

/// Damages a file in each episode. Often its node crashes before it has noticed.
pub fn add_damage(case: &mut Case, rng: &mut StdRng) {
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

/// Gives a cluster in which money moves an archive, backups between its faults, and a node whose clock is wrong.
pub fn add_backups(case: &mut Case) {
    let rng = &mut StdRng::seed_from_u64(case.schedule.unwrap_or(0));
    case.settings
        .extend(["backups".into(), format!("--cluster-archive-seconds={}", between(1.0, 20.0, rng))]);
    let backups = (0..4).map(|_| Fault::Tool("backup @backups".into()));
    for fault in
        backups.chain(faults_of("step", rng.random_range(0..case.nodes.len()), case.nodes.len(), rng))
    {
        case.events.insert(rng.random_range(0..=case.events.len()), Event::Fault(fault));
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

/// A cluster whose registry changes its voters during faults: `rounds` times, a node is drained and then kept.
pub fn voters_case_of(seed: u64, rounds: usize, catalog: &Catalog) -> Case {
    const KINDS: [&str; 9] = ["kill", "stop", "pause", "isolate", "cut", "power-cut", "aim", "aim", "wipe"];
    let (rng, count) = (&mut StdRng::seed_from_u64(seed), 4 + seed as usize % 2);
    let nodes = (0..count).map(|_| Node { shards: 1, cores: 1, ..catalog.node(&[0.0], rng) }).collect();
    let mut faults = Vec::new();
    for drained in 0..rounds {
        for how in ["--wait", "--cancel"] {
            // A node that has just started plans nothing.
            faults.extend([Fault::Wait(5_000), Fault::Tool(format!("drain @{drained} {how} --yes"))]);
            for _ in 0..rng.random_range(1..=2) {
                let (kind, node) = (*KINDS.choose(rng).unwrap(), rng.random_range(0..count));
                faults.push(Fault::Wait(rng.random_range(300..3_500)));
                faults.extend(beginning_of(kind, node, count, rng));
            }
            // A silent voter is replaced after 13 seconds.
            let lasts = if rng.random_bool(0.3) { rng.random_range(13_000..16_000) } else { 500 };
            faults.extend([Fault::Wait(lasts), Fault::Compare]);
        }
    }
    faults.extend(outage(count, rng));
    let settings = ["voters", "--cluster-consistency=majority"].map(str::to_owned).into();
    let events = faults.into_iter().map(Event::Fault).collect();
    Case {
        schedule: Some(seed),
        setup: Setup::Cluster,
        settings,
        nodes,
        clients: 2,
        events,
        ..Case::default()
    }
}

/// A fault, and after it the one that ends it, if there is one.
pub fn faults_of(kind: &str, node: usize, nodes: usize, rng: &mut StdRng) -> Vec<Fault> {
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
        "hold" => vec![order("hold", &(other + 1)), order("heal", &"")],
        "isolate" => {
            let others = (1..=nodes).filter(|other| *other != machine);
            others
                .flat_map(|other| [order("cut", &other), Fault::Order(format!("cut {other} {machine}"))])
                .collect()
        }
        "reset" => vec![order("reset", &(other + 1))],
        "holds" | "resets" => {
            let packets = between(3.0, 30.0, rng);
            vec![order(kind.trim_end_matches('s'), &format!("{} {packets}", other + 1)), order("heal", &"")]
        }
        "wobble" => vec![order("wobble", &between(10.0, 3_000.0, rng)), order("wobble", &0)],
        "fill" => {
            // A log has its room in advance, so only with copy-on-write is it full at once.
            let kind = if rng.random_bool(0.7) { "copy-on-write" } else { "" };
            let room = format!("{} {kind}", between(1.0, 1e6, rng).min(between(1.0, 1e6, rng)));
            vec![order("fill", &room), order("empty", &"")]
        }
        "slow" => vec![order("slow", &between(10.0, 3_000.0, rng)), order("slow", &0)],
        "starve" => vec![order("starve", &between(10.0, 2_000.0, rng)), order("starve", &0)],
        "step" => vec![order("step", &(between(100.0, 4e6, rng) as i64 * [1, -1, -1].choose(rng).unwrap()))],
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

/// The kinds of faults that suit a case, each as often as it is to be chosen.
fn kinds_of(case: &Case) -> Vec<&'static str> {
    let common = "aim error stop stop power-cut fill fill slow starve step wobble";
    let is_alone = case.nodes.len() == 1;
    let between_nodes = if is_alone { "" } else { "pause cut hold holds isolate reset resets drift" };
    let own = match case.setup {
        Setup::Replicas if is_alone => "move-many-slots",
        Setup::Replicas => "promote promote promote full-sync wipe move-many-slots",
        Setup::Cluster => "move move move drain rebalance wipe swap swap",
        _ => "cut holds holds resets resets",
    };
    [common, between_nodes, own].iter().flat_map(|kinds| kinds.split_whitespace()).collect()
}

/// The kinds of faults that strike at what a case has and others lack.
fn favoured_kinds(case: &Case) -> &'static [&'static str] {
    match case.setup {
        // An archive goes by the clock, and by what a stop or a power cut leaves of the log.
        _ if case.has("archive") => &["step", "stop", "power-cut", "starve"],
        Setup::Model | Setup::Replicas if case.nodes.len() == 1 => &["fill", "error", "starve", "power-cut"],
        Setup::Model | Setup::Replicas => &["promote", "cut", "power-cut"],
        Setup::Sharding => &["resets", "power-cut"],
        Setup::Codis => &["holds"],
        Setup::Cluster => &["fill", "swap", "power-cut"],
    }
}

/// The same case until a node has logged a message during this event. A fault comes with the message, and then others.
pub fn variation(case: &Case, event: usize, node: usize, message: &str, seed: u64) -> Case {
    let (rng, nodes) = (&mut StdRng::seed_from_u64(seed), case.nodes.len());
    let mut faults = match &case.events[event] {
        Event::Fault(Fault::Compare | Fault::Transfers) => vec![Fault::Rejoin],
        Event::Fault(Fault::Wait(_) | Fault::Await(..) | Fault::Without(_)) => Vec::new(),
        Event::Fault(cause) => vec![cause.clone()],
        _ => unreachable!("only the model has commands"),
    };
    let kinds = [*["kill", "power-cut", "aim"].choose(rng).unwrap(), kinds_of(case).choose(rng).unwrap()];
    for (message, millis) in [(message, 20_000), ("", 2_000), (message, 2_000)] {
        faults.push(Fault::Await(node, millis, message.into()));
        let (kind, victim) = (*kinds.choose(rng).unwrap(), mostly(node, nodes, rng));
        faults.extend(beginning_of(kind, victim, nodes, rng));
        faults.extend([Fault::Wait(between(5.0, 6_000.0, rng)), Fault::Rejoin]);
    }
    let events = case.events[..event].iter().cloned().chain(faults.into_iter().map(Event::Fault)).collect();
    Case { events, ..case.clone() }
}

fn mostly(node: usize, nodes: usize, rng: &mut StdRng) -> usize {
    if rng.random_bool(0.5) { node } else { rng.random_range(0..nodes) }
}

/// A fault without its end.
fn beginning_of(kind: &str, node: usize, nodes: usize, rng: &mut StdRng) -> Vec<Fault> {
    let mut faults = faults_of(kind, node, nodes, rng);
    faults.truncate(if kind == "isolate" { usize::MAX } else { 1 });
    faults
}

/// One round of faults that meet each other: work of the nodes and a fault that lasts, in either order, and then a sudden
/// one. Any of them may be missing. Chance alone seldom puts such three on one node, and ends them in time for the next try.
pub fn rounds(case: &Case, rng: &mut StdRng) -> Vec<Fault> {
    const LASTING: &str =
        "cut holds holds resets resets isolate pause kill fill fill fill slow starve starve error wobble";
    const SUDDEN: &str = "kill power-cut power-cut power-cut aim aim stop stop reset step swap swap swap";
    /// What a node may meet when it starts again.
    const AT_START: &str = "step step aim error fill slow holds";
    let (work, chance) = match case.setup {
        Setup::Replicas => ("promote promote full-sync move-many-slots move-many-slots", 0.4),
        Setup::Cluster => ("move", 0.3),
        _ => ("move-slots", 0.8),
    };
    let (all, nodes) = (kinds_of(case), case.nodes.len());
    let mut one_of = |kinds: &'static str, chance: f64| {
        let suits = |kind: &&str| all.contains(kind) || ["kill", "move-slots"].contains(kind);
        let favoured = kinds.split(' ').filter(|kind| favoured_kinds(case).contains(kind)).choose(rng);
        let kind = favoured.filter(|_| rng.random()).or_else(|| kinds.split(' ').filter(suits).choose(rng));
        kind.filter(|_| rng.random_bool(chance))
    };
    let (work, sudden, at_start) = (one_of(work, chance), one_of(SUDDEN, 0.7), one_of(AT_START, 0.4));
    let lasting = one_of(LASTING, if sudden.is_some() { 0.75 } else { 1.0 });
    let mut faults = Vec::new();
    for _ in 0..if case.setup == Setup::Cluster || sudden.is_none() { 1 } else { rng.random_range(1..=4) } {
        let node = rng.random_range(0..nodes);
        let mut first = [work, lasting];
        first.shuffle(rng);
        for kind in first.into_iter().flatten() {
            let is_pair = Some(kind) == lasting
                && nodes > 2
                && rng.random_bool(if sudden.is_some() { 0.15 } else { 0.5 });
            for node in (node..).take(1 + usize::from(is_pair)) {
                faults.extend(beginning_of(kind, node % nodes, nodes, rng));
            }
            faults.push(gap(node, rng));
        }
        match sudden {
            // These cost no start of a node.
            Some(kind @ ("step" | "reset")) => {
                for _ in 0..rng.random_range(1..=12) {
                    faults.push(gap(node, rng));
                    faults.extend(faults_of(kind, node, nodes, rng));
                }
            }
            Some(kind) => {
                let victim = if rng.random() { node } else { mostly(node, nodes, rng) };
                faults.push(gap(victim, rng));
                faults.extend(beginning_of(kind, victim, nodes, rng));
                faults.push(Fault::Wait(between(
                    5.0,
                    if case.setup == Setup::Cluster { 6e3 } else { 5e2 },
                    rng,
                )));
                if let Some(kind) = at_start {
                    faults.extend(beginning_of(kind, victim, nodes, rng));
                    faults.extend([Fault::Start(victim), Fault::Wait(between(100.0, 4_000.0, rng))]);
                }
            }
            // Until all timeouts have passed.
            None => faults.push(Fault::Wait(*[3_000, 20_000, 20_000].choose(rng).unwrap())),
        }
        faults.extend([Fault::Rejoin, Fault::Wait(between(100.0, 2_000.0, rng))]);
    }
    faults.push(Fault::Compare);
    faults
}

/// The time until the next fault.
fn gap(node: usize, rng: &mut StdRng) -> Fault {
    match rng.random_bool(0.4) {
        true => Fault::Await(node, between(200.0, 2_000.0, rng), String::new()),
        false => Fault::Wait(between(2.0, 1_000.0, rng)),
    }
}

fn add_episodes(case: &mut Case, rng: &mut StdRng) {
    let all = kinds_of(case);
    let always =
        if matches!(case.setup, Setup::Sharding | Setup::Codis) { "move-slots move-slots" } else { "" };
    if case.setup == Setup::Sharding {
        // A node forwards only the commands of slots that it has had.
        case.events.extend([Fault::MoveSlots(0, route::SLOTS - 2, 1), Fault::Compare].map(Event::Fault));
    }
    for _ in 0..rng.random_range(if case.setup == Setup::Cluster { 2..=3 } else { 2..=5 }) {
        // These stop no node, so they can come on top of the others at little cost.
        for kind in ["wobble", "resets"] {
            if all.contains(&kind) && rng.random_bool(0.15) {
                let faults = beginning_of(kind, rng.random_range(0..case.nodes.len()), case.nodes.len(), rng);
                case.events.extend(faults.into_iter().chain([Fault::Wait(500)]).map(Event::Fault));
            }
        }
        if rng.random_bool(0.75) {
            case.events.extend(rounds(case, rng).into_iter().map(Event::Fault));
            continue;
        }
        let count = rng.random_range(1..=3);
        let crash = ["kill", "power-cut", "aim", ""].choose(rng).unwrap().split_whitespace();
        let kinds: Vec<&str> =
            all.sample(rng, count).copied().chain(always.split_whitespace()).chain(crash).collect();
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
    // The end of a case compares anyway, but notes no moment to restore.
    if !case.has("archive") {
        case.events.pop();
    }
}

/// One node of a healthy cluster fails for good, often while slots move.
pub fn outage(nodes: usize, rng: &mut StdRng) -> Vec<Fault> {
    // WAIT counts a copy that is back before the map does.
    let mut faults = vec![Fault::Wait(5_000)];
    if let Some(kind) = ["move", "drain"].get(rng.random_range(0..4)) {
        faults.push(faults_of(kind, rng.random_range(0..nodes), nodes, rng).remove(0));
        faults.push(Fault::Wait(between(100.0, 1_500.0, rng)));
    }
    let kind = *["kill", "stop", "power-cut", "pause", "isolate", "aim", "error"].choose(rng).unwrap();
    let node = rng.random_range(0..nodes);
    faults.extend(beginning_of(kind, node, nodes, rng));
    faults.extend([Fault::Wait(500), Fault::Without(node), Fault::Compare]);
    faults
}

/// Faults with their times in milliseconds. They often hit one node again and again, or two at once, or wait for a rare state.
fn episode(kinds: &[&str], nodes: usize, rng: &mut StdRng) -> Vec<(u64, Fault)> {
    let (mut faults, mut now, mut node) = (Vec::new(), 0, rng.random_range(0..nodes));
    let (longest, most) = *[(50.0, 25), (500.0, 8), (500.0, 8), (6_000.0, 8)].choose(rng).unwrap();
    let (in_pairs, awaiting) = (*[0.1, 0.1, 0.7].choose(rng).unwrap(), *[0.0, 0.3, 0.8].choose(rng).unwrap());
    for _ in 0..rng.random_range(2..=most) {
        now += between(longest / 50.0, longest, rng);
        node = mostly(node, nodes, rng);
        if rng.random_bool(awaiting) {
            faults.push((
                now,
                Fault::Await(mostly(node, nodes, rng), between(100.0, 2_000.0, rng), String::new()),
            ));
        }
        let kind = *kinds.choose(rng).unwrap();
        for node in (node..).take(if nodes > 1 && rng.random_bool(in_pairs) { 2 } else { 1 }) {
            let mut at = now;
            for fault in faults_of(kind, node % nodes, nodes, rng) {
                faults.push((at, fault));
                at += if kind == "isolate" { 0 } else { between(longest / 50.0, longest * 10.0, rng) };
            }
        }
    }
    faults.sort_by_key(|(at, _)| *at);
    // The ends of the last faults come too late. In some episodes these last until all timeouts have passed.
    let lasts_long = rng.random_bool(if kinds.len() < 3 { 0.25 } else { 0.05 });
    let mut end = now + if lasts_long { 1 } else { between(longest / 10.0, longest * 2.0, rng) };
    faults.retain(|(at, _)| *at < end);
    end += if lasts_long { 20_000 } else { 0 };
    // One more while the nodes recover.
    if rng.random_bool(0.3) {
        let (kind, victim) = (*kinds.choose(rng).unwrap(), mostly(node, nodes, rng));
        let recovering = [Fault::Rejoin, Fault::Await(node, 2_000, String::new())];
        faults.extend(
            recovering.into_iter().chain(beginning_of(kind, victim, nodes, rng)).map(|fault| (end, fault)),
        );
        end += between(5.0, 5_000.0, rng);
    }
    faults.push((end, Fault::Compare));
    faults
}
