//! A case of the stress test, and the text in which it is saved: lines for the setup and each node, and then one for each event.

use haypile_tests::generator::Step;
use std::fmt::{self, Display, Write};
use std::ops::Range;
use std::str::FromStr;

#[derive(Clone, Debug, Default)]
pub struct Case {
    /// The simulator's seed. `None`: it runs in real time.
    pub schedule: Option<u64>,
    /// The past faults that the yardstick's build is to have. They are not saved.
    pub put_back: Vec<String>,
    /// It passes if it has not failed after so many simulated seconds. That is not saved either.
    pub seconds_max: Option<u64>,
    pub setup: Setup,
    /// Settings of all nodes, and the further copies that `copies.rs` names.
    pub settings: Vec<String>,
    pub nodes: Vec<Node>,
    /// How many clients work on shared keys meanwhile.
    pub clients: usize,
    pub events: Vec<Event>,
}

/// What the nodes are to each other. All but the first need the simulator.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Setup {
    /// A primary, its replica, and the replica of that. Nothing may be lost, so the primary can be compared with Redis.
    #[default]
    Model,
    /// A primary with its replicas.
    Replicas,
    Sharding,
    /// Two nodes, for which the clients play Codis's proxy.
    Codis,
    Cluster,
}

const SETUPS: [Setup; 5] = [Setup::Model, Setup::Replicas, Setup::Sharding, Setup::Codis, Setup::Cluster];

#[derive(Clone, Debug)]
pub struct Node {
    pub shards: u16,
    pub cores: u16,
    /// Flags of the server, such as `--direct-reads=yes`; knobs, such as `commit-ops=3`; the fast paths that are off;
    /// and `always` for that `appendfsync`.
    pub settings: Vec<String>,
}

/// In `Setup::Model`, nodes are numbered by their roles. An event that does not suit the moment is skipped, so any part of a
/// case is a case too.
#[derive(Clone, Debug)]
pub enum Event {
    /// Goes to the primary and to Redis.
    Command(Step),
    /// The same, in one pipeline with its neighbours of this kind.
    Piped(Step),
    /// The primary is killed so many microseconds after it was sent this command.
    KillDuring(u64, Step),
    /// Goes to the former primary after `Promote`, and must be lost.
    Lost(Step),
    Fault(Fault),
}

#[derive(Clone, Debug)]
pub enum Fault {
    /// In `Setup::Model`, the node is started again at once.
    Kill(usize),
    Stop(usize),
    Start(usize),
    /// It is killed, and loses its data directory.
    Wipe(usize),
    /// One of its files with this extension is damaged, at a place that the number chooses.
    Damage(usize, String, u64),
    /// Its directory is copied, for `GoBack`.
    Snapshot(usize),
    /// It is killed, and gets its last snapshot back. Its machine does not reboot.
    GoBack(usize),
    /// It is killed, and the newest records of one of its logs are gone although they were synced. The number chooses.
    LoseTail(usize, u64),
    /// Until the faults end, it stands still for so many milliseconds at a time, and runs for a tenth of that.
    Stutter(usize, u64),
    /// Until `Compare`, it has no free connections.
    Crowd(usize),
    /// Both are killed, and get each other's address.
    Swap(usize, usize),
    /// An order to the simulator. The first node is on machine 1.
    Order(String),
    /// `haypile cluster` with these arguments, in which `@1` stands for the address of node 1.
    Tool(String),
    /// For so many milliseconds.
    Wait(u64),
    /// Until the node logs this message, or any rare one if it is empty, but for at most so many milliseconds.
    Await(usize, u64, String),
    /// SIGSTOP and SIGCONT for the first replica.
    Pause,
    Resume,
    FullSync(usize),
    /// FAILOVER.
    Failover,
    /// The replica or the standby takes writes, and the former primary or source goes on by itself until `Rejoin`.
    Promote,
    /// With a standby. The command is killed after so many milliseconds, unless that is 0.
    Switchover(u64),
    /// In the other setups: the faults of the machines end and all nodes start, but nothing waits for them to recover.
    Rejoin,
    /// The first slot, the last slot and the shard or node. Other events go on meanwhile.
    MoveSlots(u16, u16, u16),
    /// A backup is restored and compared.
    Backup,
    /// Nodes that have ended are started, until the clients of `bank.rs` have made some more transfers.
    Transfers,
    /// If the faults have hit only this node of a cluster, the others must serve all keys without it.
    Without(usize),
    /// All faults end. The nodes must recover, and are compared.
    Compare,
}

/// A word without spaces, from which `bytes` gets the same bytes back.
fn word(bytes: &[u8]) -> String {
    let mut text = String::from(if bytes.is_empty() { "%" } else { "" });
    for byte in bytes {
        match byte {
            b'!'..=b'~' if *byte != b'%' => text.push(char::from(*byte)),
            _ => write!(text, "%{byte:02x}").unwrap(),
        }
    }
    text
}

fn bytes(word: &str) -> Option<Vec<u8>> {
    let mut parts = word.split('%').filter(|_| word != "%");
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        bytes.push(u8::from_str_radix(part.get(..2)?, 16).ok()?);
        bytes.extend(part[2..].bytes());
    }
    Some(bytes)
}

impl Display for Event {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words = |step: &Step| {
            step.args.iter().fold(step.connection.to_string(), |line, arg| line + " " + &word(arg))
        };
        match self {
            Event::Command(step) => write!(out, "command {}", words(step)),
            Event::Piped(step) => write!(out, "piped {}", words(step)),
            Event::KillDuring(micros, step) => write!(out, "kill-during {micros} {}", words(step)),
            Event::Lost(step) => write!(out, "lost {}", words(step)),
            Event::Fault(Fault::Kill(node)) => write!(out, "kill {node}"),
            Event::Fault(Fault::Stop(node)) => write!(out, "stop {node}"),
            Event::Fault(Fault::Start(node)) => write!(out, "start {node}"),
            Event::Fault(Fault::Without(node)) => write!(out, "without {node}"),
            Event::Fault(Fault::Wipe(node)) => write!(out, "wipe {node}"),
            Event::Fault(Fault::Damage(node, extension, seed)) => {
                write!(out, "damage {node} {extension} {seed}")
            }
            Event::Fault(Fault::Snapshot(node)) => write!(out, "snapshot {node}"),
            Event::Fault(Fault::GoBack(node)) => write!(out, "go-back {node}"),
            Event::Fault(Fault::LoseTail(node, seed)) => write!(out, "lose-tail {node} {seed}"),
            Event::Fault(Fault::Stutter(node, millis)) => write!(out, "stutter {node} {millis}"),
            Event::Fault(Fault::Crowd(node)) => write!(out, "crowd {node}"),
            Event::Fault(Fault::Swap(one, other)) => write!(out, "swap {one} {other}"),
            Event::Fault(Fault::Order(order)) => write!(out, "order {order}"),
            Event::Fault(Fault::Tool(words)) => write!(out, "tool {words}"),
            Event::Fault(Fault::Switchover(millis)) => write!(out, "switchover {millis}"),
            Event::Fault(Fault::Wait(millis)) => write!(out, "wait {millis}"),
            Event::Fault(Fault::Await(node, millis, message)) => {
                write!(out, "{}", format!("await {node} {millis} {message}").trim_end())
            }
            Event::Fault(Fault::FullSync(node)) => write!(out, "full-sync {node}"),
            Event::Fault(Fault::MoveSlots(first, last, shard)) => {
                write!(out, "move-slots {first} {last} {shard}")
            }
            Event::Fault(plain) => write!(out, "{}", format!("{plain:?}").to_lowercase()),
        }
    }
}

fn event(words: &[&str]) -> Option<Event> {
    let step = |words: &[&str]| {
        let (connection, args) = words.split_first()?;
        Some(Step::new(connection.parse().ok()?, args.iter().map(|arg| bytes(arg)).collect::<Option<_>>()?))
    };
    Some(Event::Fault(match words {
        ["command", rest @ ..] => return step(rest).map(Event::Command),
        ["piped", rest @ ..] => return step(rest).map(Event::Piped),
        ["lost", rest @ ..] => return step(rest).map(Event::Lost),
        ["kill-during", micros, rest @ ..] => {
            return Some(Event::KillDuring(micros.parse().ok()?, step(rest)?));
        }
        ["kill", node] => Fault::Kill(node.parse().ok()?),
        ["stop", node] => Fault::Stop(node.parse().ok()?),
        ["start", node] => Fault::Start(node.parse().ok()?),
        ["without", node] => Fault::Without(node.parse().ok()?),
        ["wipe", node] => Fault::Wipe(node.parse().ok()?),
        ["damage", node, extension @ ("sst" | "log"), seed] => {
            Fault::Damage(node.parse().ok()?, (*extension).into(), seed.parse().ok()?)
        }
        ["snapshot", node] => Fault::Snapshot(node.parse().ok()?),
        ["go-back", node] => Fault::GoBack(node.parse().ok()?),
        ["lose-tail", node, seed] => Fault::LoseTail(node.parse().ok()?, seed.parse().ok()?),
        ["stutter", node, millis] => Fault::Stutter(node.parse().ok()?, millis.parse().ok()?),
        ["crowd", node] => Fault::Crowd(node.parse().ok()?),
        ["swap", one, other] => Fault::Swap(one.parse().ok()?, other.parse().ok()?),
        ["order", words @ ..] => Fault::Order(words.join(" ")),
        ["tool", words @ ..] => Fault::Tool(words.join(" ")),
        ["switchover", millis] => Fault::Switchover(millis.parse().ok()?),
        ["wait", millis] => Fault::Wait(millis.parse().ok()?),
        ["await", node, millis, message @ ..] => {
            Fault::Await(node.parse().ok()?, millis.parse().ok()?, message.join(" "))
        }
        ["full-sync", node] => Fault::FullSync(node.parse().ok()?),
        ["move-slots", first, last, shard] => {
            Fault::MoveSlots(first.parse().ok()?, last.parse().ok()?, shard.parse().ok()?)
        }
        ["pause"] => Fault::Pause,
        ["resume"] => Fault::Resume,
        ["failover"] => Fault::Failover,
        ["promote"] => Fault::Promote,
        ["rejoin"] => Fault::Rejoin,
        ["backup"] => Fault::Backup,
        ["transfers"] => Fault::Transfers,
        ["compare"] => Fault::Compare,
        _ => return None,
    }))
}

impl Display for Case {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.schedule.iter().try_for_each(|seed| writeln!(out, "schedule {seed}"))?;
        let setup = format!("{:?}", self.setup).to_lowercase();
        writeln!(out, "{}", format!("setup {setup} {}", self.settings.join(" ")).trim_end())?;
        for Node { shards, cores, settings } in &self.nodes {
            writeln!(out, "{}", format!("node {shards} {cores} {}", settings.join(" ")).trim_end())?;
        }
        writeln!(out, "clients {}", self.clients)?;
        self.events.iter().try_for_each(|event| writeln!(out, "{event}"))
    }
}

impl Case {
    pub fn has(&self, setting: &str) -> bool {
        self.settings.iter().any(|own| own == setting)
    }

    /// The numbers of the nodes at each site. With the setting `standby`, the last three are at the second one.
    pub fn sites(&self) -> [Range<usize>; 2] {
        let first = self.nodes.len() - if self.has("standby") { 3 } else { 0 };
        [0..first, first..self.nodes.len()]
    }

    /// 0 or 1.
    pub fn site_of(&self, node: usize) -> usize {
        usize::from(self.sites()[1].contains(&node))
    }

    fn add_line(&mut self, words: &[&str]) -> Option<()> {
        match words {
            [] | ["#", ..] => {}
            ["node", shards, cores, settings @ ..] => self.nodes.push(Node {
                shards: shards.parse().ok()?,
                cores: cores.parse().ok()?,
                settings: settings.iter().map(ToString::to_string).collect(),
            }),
            ["schedule", seed] => self.schedule = Some(seed.parse().ok()?),
            ["setup", name, settings @ ..] => {
                self.setup =
                    SETUPS.into_iter().find(|setup| format!("{setup:?}").eq_ignore_ascii_case(name))?;
                self.settings = settings.iter().map(ToString::to_string).collect();
            }
            ["clients", count] => self.clients = count.parse().ok()?,
            _ => self.events.push(event(words)?),
        }
        Some(())
    }
}

impl FromStr for Case {
    type Err = String;

    fn from_str(text: &str) -> Result<Case, String> {
        let mut case = Case::default();
        for (number, line) in (1..).zip(text.lines()) {
            let words: Vec<&str> = line.split_whitespace().collect();
            case.add_line(&words).ok_or(format!("line {number} is not understood"))?;
        }
        if case.nodes.is_empty() { Err("it has no node".into()) } else { Ok(case) }
    }
}

#[test]
fn any_bytes_are_one_word() {
    for text in [&b""[..], b"%", b"%%41", b"a b\r\n\x00\xff", b"plain"] {
        assert!(!word(text).contains(char::is_whitespace) && !word(text).is_empty());
        assert_eq!(bytes(&word(text)).as_deref(), Some(text));
    }
    assert_eq!("node 1 1\nkill x".parse::<Case>().unwrap_err(), "line 2 is not understood");
}
