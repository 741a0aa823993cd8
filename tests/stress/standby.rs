//! Two clusters at two sites, of which one follows the other. This file plays their operator: it switches over and promotes
//! during the faults, and afterwards does what `docs/standby.md` says.
//!
//! The clients write at the source and read at both sites. A switchover may lose nothing, and a promotion only what was
//! acknowledged after the moment that it names.

use crate::bank;
use crate::case::{Case, Event, Fault, Node, Setup};
use crate::clients::Clients;
use crate::copies::{Data, difference};
use crate::history::Episode;
use crate::plan::{self, Catalog, Choices, between};
use crate::route::{Route, ask, call, recovers};
use haypile_tests::args;
use haypile_tests::harness::{Value, assert_no_panic, haypile_binary};
use haypile_tests::nodes::cluster::tool;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::net::SocketAddr;
use std::ops::Range;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

const SETTINGS: Choices = &[
    (0.75, "--cluster-consistency=majority"),
    (0.15, "--cluster-copies=2"),
    (0.2, "always"),
    (0.2, "--cluster-rebalance=yes --cluster-rebalance-return-seconds=1"),
    (0.15, "--cluster-replace-seconds=5"),
];
/// A command that runs for longer after the faults hangs.
const COMMAND_WAIT: Duration = Duration::from_secs(150);

pub fn case_of(seed: u64, catalog: &Catalog) -> Case {
    let rng = &mut StdRng::seed_from_u64(seed);
    let count = *[6, 6, 6, 6, 6, 6, 7].choose(rng).unwrap();
    let small = |node: Node| Node { shards: node.shards.min(2), cores: 1, ..node };
    let nodes = (0..count).map(|_| small(catalog.node(&[0.0, 0.0, 0.1, 0.3], rng))).collect();
    let mut settings = plan::some_of(SETTINGS, rng);
    // Each thread that waits makes every system call of a simulation slower.
    settings.extend(["standby", "transactions", "--cold-threads=4"].map(str::to_owned));
    let mut case =
        Case { schedule: Some(seed), setup: Setup::Cluster, settings, nodes, clients: 2, ..Case::default() };
    for _ in 0..if rng.random_bool(0.2) { 2 } else { 1 } {
        let faults = episode(&case, rng);
        case.events.extend(faults.into_iter().map(Event::Fault));
    }
    match rng.random_range(0..10) {
        0 => case.events.extend(plan::outage(count, rng).into_iter().map(Event::Fault)),
        1..3 => plan::add_damage(&mut case, rng),
        3..6 => plan::add_tables_and_bad_nodes(&mut case, rng),
        6 => {
            // The faults meet the first copy, and those of the next episode a standby that is whole.
            let faults = [vec![Fault::Rejoin], plan::rounds(&case, rng)].concat();
            case.events.splice(..0, faults.into_iter().map(Event::Fault));
            case.settings.push("first-copy".into());
        }
        _ => {}
    }
    // The end of a case compares anyway.
    case.events.pop();
    plan::keep_links_for_healing(&mut case);
    case
}

/// Faults of single nodes, and among them one of a whole site and a change of the roles. Either may be missing.
fn episode(case: &Case, rng: &mut StdRng) -> Vec<Fault> {
    let mut faults = plan::rounds(case, rng);
    let [one, other] = if rng.random() { case.sites() } else { [1, 0].map(|at| case.sites()[at].clone()) };
    let pairs = one.clone().flat_map(|from| other.clone().map(move |to| (from + 1, to + 1)));
    let order = |verb: &str, (from, to): (usize, usize)| Fault::Order(format!("{verb} {from} {to}"));
    let of_site: Vec<Fault> = match rng.random_range(0..8) {
        0 => pairs.flat_map(|(from, to)| [order("cut", (from, to)), order("cut", (to, from))]).collect(),
        1 => pairs.map(|pair| order("cut", pair)).collect(),
        2 => pairs.map(|pair| order("reset", pair)).collect(),
        3 => one.map(Fault::Kill).collect(),
        4 => one.map(|node| Fault::Order(format!("power-cut {}", node + 1))).collect(),
        _ => Vec::new(),
    };
    let change = match rng.random_range(0..8) {
        0..2 => vec![Fault::Switchover(0)],
        2..4 => vec![Fault::Switchover(between(20.0, 3_000.0, rng))],
        4..7 => vec![Fault::Promote],
        _ => Vec::new(),
    };
    for mut added in [of_site, change] {
        added.push(Fault::Wait(between(5.0, 3_000.0, rng)));
        let at = rng.random_range(0..faults.len() - 2);
        faults.splice(at..at, added);
    }
    faults
}

#[derive(Clone)]
pub struct Site {
    pub nodes: Range<usize>,
    pub addresses: Vec<SocketAddr>,
    pub url: String,
}

enum State {
    /// The second site has not been told to follow, or has not confirmed it.
    Apart(Option<Running>),
    Following,
    /// These arguments have not come to an end yet, either way.
    Changing(&'static str, Option<Running>),
}

/// `haypile cluster`, in the background.
struct Running {
    child: Child,
    killed_at: Option<Instant>,
}

impl Running {
    fn start(url: &str, arguments: &str, lasts: Option<Duration>) -> Running {
        let mut command = Command::new(haypile_binary());
        command.arg("cluster").args(arguments.split(' ')).arg(url);
        let child =
            command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        Running { child, killed_at: lasts.map(|lasts| Instant::now() + lasts) }
    }

    /// What it has printed, and whether it has succeeded, if it has ended.
    fn ended(running: &mut Option<Running>) -> Option<(String, bool)> {
        let Running { child, killed_at } = running.as_mut()?;
        if killed_at.take_if(|at| *at <= Instant::now()).is_some() {
            child.kill().unwrap();
        }
        child.try_wait().unwrap()?;
        let output = running.take()?.child.wait_with_output().unwrap();
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_no_panic("haypile cluster", &said);
        Some((said, output.status.success()))
    }
}

pub struct Standby {
    /// As far as the operator knows.
    pub source: Site,
    pub standby: Site,
    state: State,
    /// When the standby last had all writes.
    caught_up: Instant,
    /// Otherwise the moment of a promotion cannot be compared with the clients' times.
    pub has_right_clocks: bool,
    /// The times whose writes the promotions may have lost.
    pub losses: Vec<Episode>,
    /// In this episode, a command that was not meant to be given up has left the roles as they were.
    has_refused: bool,
    /// What the commands have printed, for a failure's report.
    said: String,
}

impl Standby {
    pub fn new([source, standby]: [Site; 2], clients: &Clients) -> Standby {
        clients.route().replicas.clone_from(&standby.addresses);
        clients.route().may_lack_first_copy = true;
        let (state, caught_up, losses, said) =
            (State::Apart(None), Instant::now(), Vec::new(), String::new());
        Standby {
            source,
            standby,
            state,
            caught_up,
            has_right_clocks: true,
            losses,
            has_refused: false,
            said,
        }
    }

    pub fn promote(&mut self) {
        self.begin("promote --force", "promote --force", None);
    }

    /// One that is killed after an odd number of milliseconds is given up later.
    pub fn switch_over(&mut self, millis: u64) {
        let again = if millis % 2 == 1 { "switchover --cancel" } else { "switchover" };
        self.begin("switchover", again, (millis > 0).then(|| Duration::from_millis(millis)));
    }

    fn begin(&mut self, arguments: &str, again: &'static str, lasts: Option<Duration>) {
        if matches!(self.state, State::Following) {
            self.state = State::Changing(again, Some(Running::start(&self.standby.url, arguments, lasts)));
        }
    }

    /// Begins the command that is due, if there is one and none runs.
    pub fn go_on(&mut self) {
        let (arguments, running) = match &mut self.state {
            State::Apart(running @ None) => (format!("follow --no-wait {}", self.source.url), running),
            State::Changing(arguments, running @ None) => ((*arguments).to_owned(), running),
            _ => return,
        };
        *running = Some(Running::start(&self.standby.url, &arguments, None));
    }

    /// Sleeps, and meanwhile kills commands and takes their results.
    pub fn wait(&mut self, time: Duration, clients: &Clients) {
        let until = Instant::now() + time;
        while matches!(self.state, State::Apart(Some(_)) | State::Changing(_, Some(_)))
            && Instant::now() < until
        {
            sleep(until.saturating_duration_since(Instant::now()).min(Duration::from_millis(20)));
            self.take_result(clients);
        }
        sleep(until.saturating_duration_since(Instant::now()));
    }

    fn take_result(&mut self, clients: &Clients) {
        let (State::Apart(running) | State::Changing(_, running)) = &mut self.state else { return };
        let Some((said, has_succeeded)) = Running::ended(running) else { return };
        self.said += &format!("{} {said}\n", humantime::format_rfc3339_millis(SystemTime::now()));
        let says = |texts: &[&str]| texts.iter().any(|text| said.contains(text));
        match self.state {
            State::Changing(arguments, _)
                if says(&["this cluster takes writes", "is no standby: it takes"]) =>
            {
                self.swap_roles(arguments.starts_with("promote").then_some(&said), clients);
            }
            State::Changing(arguments, _)
                if says(&["the source takes writes", "nothing is changed", "is not promoted"]) =>
            {
                self.has_refused |= !arguments.ends_with("--cancel");
                self.state = State::Following;
            }
            State::Changing(..) if says(&["can only go on"]) => {
                self.state = State::Changing("switchover", None)
            }
            State::Apart(_) if has_succeeded => self.state = State::Following,
            _ => {}
        }
    }

    /// `promoted`: what the promotion has printed, if it was none of a switchover.
    fn swap_roles(&mut self, promoted: Option<&String>, clients: &Clients) {
        std::mem::swap(&mut self.source, &mut self.standby);
        let mut route = clients.route();
        (route.nodes, route.replicas) = (self.source.addresses.clone(), self.standby.addresses.clone());
        route.generation += 1;
        self.state = State::Following;
        let Some(said) = promoted else { return };
        let moment = said.split_whitespace().find_map(|word| humantime::parse_rfc3339(word).ok());
        let named = moment.filter(|_| self.has_right_clocks).map(|at| Instant::now() - at.elapsed().unwrap());
        self.losses.push(Episode {
            began: named.unwrap_or(self.caught_up).max(self.caught_up) - Duration::from_millis(1),
            repairs: Vec::new(),
            // A client may be about to send to the old source.
            ended: Instant::now() + Duration::from_millis(10),
            loses_unless: Some(0),
            tears: false,
            is_split: true,
            patience: None,
            spans_nodes: true,
        });
        self.state = State::Apart(None);
    }

    /// After the faults: repeats the commands until one site follows the other.
    pub fn settle(&mut self, clients: &Clients) {
        let began = Instant::now();
        while !matches!(self.state, State::Following) {
            assert!(began.elapsed() < COMMAND_WAIT, "the sites do not get their roles\n{}", self.described());
            self.go_on();
            self.wait(Duration::from_millis(300), clients);
        }
    }

    /// At the end of an episode. Only a fault is a reason to refuse.
    pub fn check_refusals(&mut self, is_calm: bool) {
        let is_needless = std::mem::take(&mut self.has_refused) && is_calm && self.has_right_clocks;
        assert!(!is_needless, "the roles do not change although nothing has failed\n{}", self.described());
    }

    fn described(&self) -> String {
        format!(
            "{}\n{}\n{}",
            self.said,
            tool(&self.source.url, "status").0,
            tool(&self.standby.url, "status").0
        )
    }

    /// Until a new write has reached the standby. `failed` is a node that is not asked.
    pub fn await_write(&self, failed: Option<usize>) {
        let [source, standby] = [&self.source, &self.standby].map(|site| {
            *site.nodes.clone().zip(&site.addresses).find(|(node, _)| Some(*node) != failed).unwrap().1
        });
        let (began, mark) = (Instant::now(), rand::random::<u64>().to_string());
        recovers("the source takes a write", || ask(source, &format!("SET mark {mark}")).map(drop));
        while ask(standby, "GET mark") != Ok(Value::bulk(&mark)) {
            assert!(
                began.elapsed() < Duration::from_secs(90),
                "the standby does not follow\n{}",
                self.described()
            );
            // An old source whose logs lack some of its last writes leaves the decision to the operator.
            if began.elapsed() > Duration::from_secs(6)
                && tool(&self.standby.url, "status").0.contains("--force")
            {
                tool(&self.standby.url, &format!("follow --force --no-wait {}", self.source.url));
            }
            sleep((began.elapsed() / 4).clamp(Duration::from_millis(250), Duration::from_secs(3)));
        }
    }

    /// While the clients are held: both sites must have the same keys, and only one may take writes.
    pub fn compare(&mut self, tables: usize, clients: &Clients) {
        let began = Instant::now();
        self.await_write(None);
        // A write whose client has given up may still run.
        recovers("the standby has the keys of its source", || {
            let [want, have] = [&self.source, &self.standby].map(|site| contents(site, tables));
            difference(&have?, &want?).map_or(Ok(()), Err)
        });
        for address in &self.standby.addresses {
            recovers("the standby refuses writes", || match ask(*address, "SET mark wrong") {
                Ok(_) => panic!("both sites take writes\n{}", self.described()),
                Err(why) => why.contains("READONLY").then_some(()).ok_or(why),
            });
        }
        clients.route().may_lack_first_copy = false;
        let route = Route { nodes: self.standby.addresses.clone(), ..clients.route().clone() };
        recovers("the standby runs a transaction that reads", || bank::check_sum(&route));
        self.caught_up = began;
    }
}

/// Without the keys that may expire between two looks.
fn contents(site: &Site, tables: usize) -> Result<Data, String> {
    let mut all = Data::new();
    for table in 0..tables {
        let route = Route { nodes: site.addresses.clone(), table, has_errors: true, ..Route::default() };
        let listed = call(&route, 0, &[args!["KEYS", "*"]])?.remove(0);
        let keys = Vec::from_iter(
            listed.items().iter().filter_map(Value::bytes).filter(|key| !key.starts_with(b"brief")),
        );
        let dumps = call(&route, 0, &Vec::from_iter(keys.iter().map(|key| args!["DUMP", key])))?;
        let entry = |(key, dump): (&&[u8], Value)| {
            ((table, key.to_vec()), (dump.bytes().unwrap_or_default().to_vec(), 0))
        };
        all.extend(keys.iter().zip(dumps).map(entry));
    }
    Ok(all)
}
