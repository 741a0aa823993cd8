//! Clients that work on the same keys at the same time. They keep a history of their appends to lists, and look for torn
//! writes and for scans that miss a key.

use crate::bank::{self, Bank};
use crate::history::{Episode, History, Kind, LISTS, Operation, REPLICATED, SYNCED};
use crate::machines::order;
use crate::route::{Command, Connection, Route};
use haypile_tests::args;
use haypile_tests::filling::noise;
use haypile_tests::harness::Value;
use haypile_tests::nodes::eventually;
use rand::RngExt;
use rand::distr::weighted::WeightedIndex;
use rand::seq::IndexedRandom;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, RwLock, RwLockWriteGuard};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// Strings that are always set together, sets among which members move, and keys that nobody touches.
const GROUP: [&str; 12] = ["g0", "g1", "g2", "g3", "g4", "g5", "g6", "g7", "g8", "g9", "g10", "g11"];
const SETS: [&str; 3] = ["set0", "set1", "set2"];
const MEMBERS: usize = 150;
const STAYING: usize = 30;
/// Of each kind of key that is only written.
const OTHERS: usize = 8;
const PUSH_BOTH: &str =
    "return {redis.call('rpush', ARGV[1], ARGV[3]), redis.call('rpush', ARGV[2], ARGV[3])}";

/// What a client can do, with its usual frequency. `Habits` leave some out, and favour others.
type Action = fn(&mut Worker) -> io::Result<()>;
const ACTIONS: [(u32, Action); 11] = [
    (10, |worker| worker.use_lists(1)),
    (4, |worker| worker.use_lists(rand::random_range(2..12))),
    (3, Worker::confirm),
    (2, Worker::read_at_replica),
    (2, Worker::use_group),
    (2, Worker::use_sets),
    (1, Worker::scan),
    (3, Worker::write_others),
    (2, Worker::overwrite),
    (1, Worker::rebuild),
    (1, Worker::send_before_reading),
];

/// The keys of `Worker::overwrite` have this hash tag.
pub const OVERWRITTEN: &str = "over";

/// What all clients prefer for a while.
struct Habits {
    weights: WeightedIndex<u32>,
    /// The logarithm of the size of the largest value.
    largest: f64,
    /// They use so many of the lists.
    lists: usize,
    /// They send at the same moments, so that a core runs their commands in one turn.
    are_in_step: bool,
    /// They get busy when a node logs a rare state.
    follow_logs: bool,
}

impl Habits {
    fn random() -> Habits {
        let rng = &mut rand::rng();
        let mut weights = ACTIONS.map(|(usual, _)| usual * [0, 0, 1, 1, 8].choose(rng).unwrap());
        weights[0] += 2;
        Habits {
            weights: WeightedIndex::new(weights).unwrap(),
            // Large values take long where knobs cut them into small pieces.
            largest: f64::min(rng.random_range(12.0..19.5), rng.random_range(12.0..22.0)),
            lists: *[2, LISTS].choose(rng).unwrap(),
            are_in_step: rng.random(),
            follow_logs: rng.random(),
        }
    }
}

struct Shared {
    route: Mutex<Route>,
    gets_busy: Condvar,
    /// Each client holds it while it waits for a reply.
    gate: RwLock<()>,
    stops: AtomicBool,
    lists: Vec<String>,
    habits: Mutex<Arc<Habits>>,
    /// The acknowledged values of `Worker::overwrite`.
    overwritten: Mutex<Vec<String>>,
    bank: Bank,
}

impl Shared {
    fn be_busy(&self, time: Duration) {
        let mut route = self.route.lock().unwrap();
        route.busy_until = route.busy_until.max(Some(Instant::now() + time));
        self.gets_busy.notify_all();
    }
}

pub struct Clients {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<Result<Vec<Operation>, String>>>,
    began: Instant,
}

impl Clients {
    pub fn new(route: Route) -> Clients {
        let salt = rand::random::<u16>();
        let name = |list: usize| match route.combines_keys {
            true => format!("list{}", (usize::from(salt) + list) * 7919 % 100_003),
            false => format!("{{{salt}.{}}}list{list}", list / 2),
        };
        let lists = (0..LISTS).map(name).collect();
        let shared = Shared {
            route: route.into(),
            gets_busy: Condvar::new(),
            gate: RwLock::default(),
            stops: false.into(),
            lists,
            habits: Arc::new(Habits::random()).into(),
            overwritten: Mutex::default(),
            bank: Bank::default(),
        };
        Clients { shared: shared.into(), threads: Vec::new(), began: Instant::now() }
    }

    /// Writes the keys that the clients expect.
    pub fn fill(&self) {
        let member = |number: usize| args!["SADD", SETS[number % SETS.len()], format!("member{number}")];
        let commands = (0..STAYING).map(|number| args!["SET", format!("stays{number}"), "1"]);
        let mut commands: Vec<Command> = commands.chain((0..MEMBERS).map(member)).collect();
        commands.extend(self.route().has_bank.then(bank::opening).into_iter().flatten());
        eventually("the first keys are written", || {
            let (replies, ended) = Connection::open(&self.route().clone(), 0).unwrap().call(&commands);
            ended.is_ok() && replies.iter().all(|reply| reply.error_text().is_empty())
        });
    }

    pub fn start(&mut self, count: usize) {
        for number in 0..count {
            let (shared, habits) = (self.shared.clone(), self.shared.habits.lock().unwrap().clone());
            let worker =
                Worker { shared, habits, number, connection: None, history: Vec::new(), unconfirmed: 0 };
            self.threads.push(thread::spawn(move || worker.work()));
        }
    }

    /// So one start of the nodes tries several mixes of commands.
    pub fn change_habits(&self) {
        *self.shared.habits.lock().unwrap() = Arc::new(Habits::random());
    }

    /// The unique values that were written to the keys with the tag `OVERWRITTEN` since the last call.
    pub fn take_overwritten(&self) -> Vec<String> {
        std::mem::take(&mut self.shared.overwritten.lock().unwrap())
    }

    /// The clients wait until this is dropped.
    pub fn hold(&self) -> RwLockWriteGuard<'_, ()> {
        self.shared.gate.write().unwrap()
    }

    pub fn route(&self) -> MutexGuard<'_, Route> {
        self.shared.route.lock().unwrap()
    }

    /// Before and after a fault. Returns for how long.
    pub fn be_busy(&self) -> Duration {
        let time = Duration::from_millis(*[5, 10, 10, 20, 20, 100].choose(&mut rand::rng()).unwrap());
        self.shared.be_busy(time);
        time
    }

    /// Between faults, clients send so little that they would hardly ever meet a short step of a move or a recovery.
    pub fn follow_logs(&self) {
        let shared = self.shared.clone();
        thread::spawn(move || {
            while !shared.stops.load(Relaxed) {
                order("await 0 60000");
                if shared.habits.lock().unwrap().follow_logs {
                    shared.be_busy(Duration::from_millis(3));
                }
            }
        });
    }

    /// Panics if a client has found a fault.
    pub fn transfers(&mut self) -> u64 {
        if self.threads.iter().any(JoinHandle::is_finished) {
            self.stop(Vec::new());
        }
        self.shared.bank.done.load(Relaxed)
    }

    /// All keys that clients write.
    pub fn keys(&self) -> Vec<String> {
        let others =
            (0..OTHERS).flat_map(|number| ["blob", "brief", "hash"].map(|kind| format!("{kind}{number}")));
        self.shared.lists.iter().cloned().chain(others).collect()
    }

    pub fn stop(&mut self, episodes: Vec<Episode>) -> History {
        self.shared.stops.store(true, Relaxed);
        let ended = self
            .threads
            .drain(..)
            .map(|thread| thread.join().unwrap().unwrap_or_else(|text| panic!("{text}")));
        History { operations: ended.flatten().collect(), episodes, began: self.began }
    }

    /// Compares the lists with what the clients were told.
    pub fn check(&self, history: &History) {
        let route = self.route().clone();
        let lists = Connection::open(&route, 0).unwrap().read_lists(self.shared.lists.iter().cloned());
        history.check(&lists).unwrap_or_else(|text| panic!("{text}"));
        if route.has_bank {
            self.shared.bank.check(&mut Connection::open(&route, 0).unwrap(), history);
        }
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.shared.stops.store(true, Relaxed);
    }
}

struct Worker {
    shared: Arc<Shared>,
    habits: Arc<Habits>,
    number: usize,
    connection: Option<Connection>,
    history: Vec<Operation>,
    /// From here on, the history has writes of this connection that WAIT can confirm.
    unconfirmed: usize,
}

fn require(holds: bool, what: impl FnOnce() -> String) -> io::Result<()> {
    if holds { Ok(()) } else { Err(io::Error::new(ErrorKind::InvalidData, what())) }
}

fn command(words: &[&str], keys: &[&str]) -> Command {
    [words, keys].concat().iter().map(|word| word.as_bytes().to_vec()).collect()
}

fn in_multi(commands: impl Iterator<Item = Command>) -> Vec<Command> {
    [args!["MULTI"]].into_iter().chain(commands).chain([args!["EXEC"]]).collect()
}

/// The reply for each list. `None` after an error.
fn parts(reply: &Value) -> Option<&[Value]> {
    let parts = if let Value::Array(parts) = reply { parts } else { std::slice::from_ref(reply) };
    parts.iter().all(|part| part.error_text().is_empty() && *part != Value::NilArray).then_some(parts)
}

fn last_items(parts: &[Value]) -> Vec<Option<String>> {
    parts.iter().map(|item| item.bytes().map(|_| item.said())).collect()
}

impl Worker {
    fn work(mut self) -> Result<Vec<Operation>, String> {
        let shared = self.shared.clone();
        let mut began = Instant::now();
        while !shared.stops.load(Relaxed) {
            // A slow answer means that something is going on.
            if began.elapsed() < Duration::from_millis(100) {
                let route = shared.route.lock().unwrap();
                let pause = route.pause(self.habits.are_in_step);
                drop(shared.gets_busy.wait_timeout(route, pause));
            }
            let _gate = shared.gate.read().unwrap();
            let route = shared.route.lock().unwrap().clone();
            (began, self.habits) = (Instant::now(), shared.habits.lock().unwrap().clone());
            if self.connection.as_ref().is_none_or(|open| open.route.generation != route.generation) {
                self.connection = Connection::open(&route, rand::random_range(0..route.nodes.len())).ok();
                self.unconfirmed = self.history.len();
                // Connecting may have taken long.
                if shared.route.lock().unwrap().generation != route.generation {
                    continue;
                }
            }
            let action: Action = match route.has_bank && rand::random_bool(0.6) {
                true if !route.replicas.is_empty() && rand::random_bool(0.3) => Worker::read_at_standby,
                true => |worker| worker.shared.bank.work(worker.connection.as_mut().unwrap()),
                false => ACTIONS[rand::rng().sample(&self.habits.weights)].1,
            };
            match self.connection.is_some().then(|| action(&mut self)) {
                None | Some(Ok(())) => {}
                Some(Err(error)) if error.kind() == ErrorKind::InvalidData => {
                    let now = humantime::format_rfc3339_micros(std::time::SystemTime::now());
                    return Err(format!("{error}\n{}, at {now}", self.connection().name));
                }
                Some(Err(error)) if error.kind() == ErrorKind::WouldBlock => {
                    return Err("a client has got no reply".into());
                }
                // A client may stay with a node that has refused it.
                Some(Err(error)) if error.kind() == ErrorKind::Other && rand::random_bool(0.8) => {}
                Some(Err(_)) => self.connection = None,
            }
        }
        Ok(self.history)
    }

    fn connection(&mut self) -> &mut Connection {
        self.connection.as_mut().unwrap()
    }

    /// Random lists, one or a pair.
    fn some_lists(&mut self) -> Vec<usize> {
        let list = rand::random_range(0..self.habits.lists);
        let takes_pair = !self.connection().route.is_codis && rand::random_bool(0.4);
        if takes_pair { vec![list & !1, list | 1] } else { vec![list] }
    }

    /// `item`: `None` for a read.
    fn commands(&mut self, lists: &[usize], item: Option<&str>) -> Vec<Command> {
        let declares = !self.connection().route.combines_keys || rand::random_bool(0.7);
        let keys: Vec<&str> = lists.iter().map(|list| self.shared.lists[*list].as_str()).collect();
        let single = |key: &&str| item.map_or(args!["LINDEX", key, "-1"], |item| args!["RPUSH", key, item]);
        match (&keys[..], item) {
            ([key], _) => vec![single(key)],
            ([one, two], Some(item)) if rand::random_bool(0.5) => {
                let declared: &[&str] = if declares { &["2", one, two] } else { &["1", one] };
                // A large command takes another path.
                let is_large = self.habits.largest > 14.0 && rand::random_bool(0.3);
                let unused = "x".repeat(if is_large { 70_000 } else { 0 });
                vec![command(&[&["EVAL", PUSH_BOTH], declared].concat(), &[one, two, item, &unused])]
            }
            _ => in_multi(keys.iter().map(single)),
        }
    }

    /// Appends and reads in one pipeline.
    fn use_lists(&mut self, count: usize) -> io::Result<()> {
        let (mut planned, mut commands, mut lists) = (Vec::new(), Vec::new(), self.some_lists());
        for at in 0..count {
            if rand::random_bool(0.3) {
                lists = self.some_lists();
            }
            let item = rand::random_bool(0.6).then(|| format!("{}:{}", self.number, self.history.len() + at));
            commands.extend(self.commands(&lists, item.as_deref()));
            planned.push((lists.clone(), item, commands.len() - 1));
        }
        let sent = Instant::now();
        let (replies, ended) = self.connection().call(&commands);
        for (lists, item, last) in planned {
            let reply = replies.get(last);
            let kind = match (item, reply.and_then(parts)) {
                (Some(item), Some(lengths)) => {
                    Kind::Appended(item, lengths.iter().map(|len| len.int().unwrap() as usize).collect())
                }
                (Some(item), None) => match reply.map(Value::error_text) {
                    Some(error) if !error.is_empty() && !error.contains(" may ") => {
                        Kind::Refused(item, error)
                    }
                    _ => Kind::InDoubt(item),
                },
                (None, Some(items)) => Kind::Read(last_items(items)),
                // It keeps the numbers of the items unique.
                (None, None) => Kind::Read(Vec::new()),
            };
            let lists = if kind == Kind::Read(Vec::new()) { Vec::new() } else { lists };
            self.record(sent, lists, kind, count);
        }
        ended.and_then(|()| self.connection().judge(&replies))
    }

    fn record(&mut self, sent: Instant, lists: Vec<usize>, kind: Kind, pipelined: usize) {
        let Connection { name, route, .. } = self.connection();
        let (connection, safety) = (name.clone(), route.safety);
        self.history.push(Operation {
            connection,
            sent,
            ended: Instant::now(),
            safety,
            lists,
            kind,
            pipelined,
        });
    }

    /// WAIT and WAITAOF speak of all writes of the connection. An error says once that some may be lost.
    fn confirm(&mut self) -> io::Result<()> {
        let route = &self.connection().route;
        let Some(replicas) = route.waits_for else { return Ok(()) };
        let timeout =
            if !route.replicas.is_empty() && !route.has_bank && self.number == 0 { "0" } else { "50" };
        let (command, safety) = match replicas > 0 && rand::random_bool(0.7) {
            true => (args!["WAIT", replicas.to_string(), timeout], REPLICATED),
            false => (args!["WAITAOF", "1", "0", "200"], SYNCED),
        };
        let (replies, ended) = self.connection().call(&[command]);
        ended?;
        let is_confirmed = match &replies[0] {
            Value::Int(count) => *count >= replicas as i64,
            Value::Array(counts) => counts[0] == Value::Int(1),
            _ => {
                self.unconfirmed = self.history.len();
                false
            }
        };
        let writes =
            self.history[self.unconfirmed..].iter_mut().filter(|of| matches!(of.kind, Kind::Appended(..)));
        writes.filter(|_| is_confirmed).for_each(|write| write.safety |= safety);
        Ok(())
    }

    fn read_at_replica(&mut self) -> io::Result<()> {
        let (lists, sent) = (self.some_lists(), Instant::now());
        let reads = self.commands(&lists, None);
        let replies = self.connection().call_replica(&[vec![command(&["MGET"], &GROUP)], reads].concat());
        if let Some(items) = replies.last().and_then(parts) {
            self.record(sent, lists, Kind::ReadAtReplica(last_items(items)), 1);
        }
        replies.first().map_or(Ok(()), |values| require_whole(values, "at a replica"))
    }

    fn read_at_standby(&mut self) -> io::Result<()> {
        bank::read_at_standby(self.connection()).and_then(|()| self.read_at_replica())
    }

    fn ask(&mut self, command: Command) -> io::Result<Value> {
        Ok(self.ask_all(&[command])?.remove(0))
    }

    fn ask_all(&mut self, commands: &[Command]) -> io::Result<Vec<Value>> {
        let (replies, ended) = self.connection().call(commands);
        ended.and_then(|()| self.connection().judge(&replies)).map(|()| replies)
    }

    fn use_group(&mut self) -> io::Result<()> {
        // Large values make a commit that is logged in pieces.
        let value = format!("{:08x}", rand::random::<u32>())
            .repeat(self.size().min(20_000).div_ceil(8 * GROUP.len()));
        let pairs: Vec<&str> = GROUP.iter().flat_map(|key| [*key, value.as_str()]).collect();
        match self.connection().route.is_atomic {
            false => Ok(()),
            true if rand::random_bool(0.5) => self.ask(command(&["MSET"], &pairs)).map(drop),
            true => require_whole(&self.ask(command(&["MGET"], &GROUP))?, "at the primary"),
        }
    }

    fn use_sets(&mut self) -> io::Result<()> {
        let sets: Vec<&str> = SETS.sample(&mut rand::rng(), 2).copied().collect();
        match self.connection().route.is_atomic {
            false => Ok(()),
            true if rand::random_bool(0.75) => self
                .ask(args!["SMOVE", sets[0], sets[1], format!("member{}", rand::random_range(0..MEMBERS))])
                .map(drop),
            true => {
                let count = self.ask(command(&["SUNION"], &SETS))?.items().len();
                require(count == MEMBERS, || format!("SMOVE is torn\nthe sets have {count} members"))
            }
        }
    }

    fn scan(&mut self) -> io::Result<()> {
        if self.connection().route.scans_all && rand::random() {
            let found = self.ask(args!["KEYS", "*tays*"])?;
            return require(found.items().len() == STAYING, || {
                format!("KEYS is wrong\nit has found {found:?}")
            });
        }
        let (mut cursor, mut found, count) =
            ("0".to_owned(), BTreeSet::new(), rand::random_range(3..40).to_string());
        while self.connection().route.scans_all {
            let page = self.ask(args!["SCAN", cursor, "MATCH", "stays*", "COUNT", count])?;
            found.extend(page.items()[1].items().iter().map(Value::said));
            cursor = page.items()[0].said();
            if cursor == "0" {
                return require(found.len() == STAYING, || {
                    format!("SCAN has missed a key\nit has found {found:?}")
                });
            }
        }
        Ok(())
    }

    fn size(&self) -> usize {
        2_f64.powf(rand::random_range(self.habits.largest - 8.0..self.habits.largest)) as usize
    }

    /// A pipeline that writes unique values to one key, and removes or replaces most of them at once. Only the log has all.
    fn overwrite(&mut self) -> io::Result<()> {
        let lines: &[&str] = match rand::random_range(0..4) {
            // Codis moves only the keys that it is told.
            _ if self.connection().route.is_codis => return Ok(()),
            0 => &["SET string ?"],
            1 => &["HSET hash a ?", "HSET hash b ?", "HSET hash ? 1", "HDEL hash a"],
            _ => &["RPUSH list ?", "RPUSH list ?", "LPUSH list ?", "RPOP list", "LPOP list"],
        };
        let (mut commands, mut values) = (Vec::new(), Vec::new());
        for _ in 0..rand::random_range(2..20) {
            let (line, value) =
                (lines.choose(&mut rand::rng()).unwrap(), format!("<{:016x}>", rand::random::<u64>()));
            // With this length, a collection soon outgrows its row.
            let line =
                line.replacen(' ', &format!(" {{{OVERWRITTEN}}}"), 1).replace('?', &format!("{value:.<200}"));
            values.extend(line.contains('<').then_some(value));
            commands.push(line.split(' ').map(Vec::from).collect());
        }
        self.ask_all(&commands)?;
        self.shared.overwritten.lock().unwrap().extend(values);
        Ok(())
    }

    /// A pipeline that fills a collection beyond its row, often from nothing, and reads it meanwhile. The nodes compare
    /// their caches with what is stored, and all copies must end with the same.
    fn rebuild(&mut self) -> io::Result<()> {
        let lines = match rand::random_range(0..5) {
            _ if self.connection().route.is_codis => return Ok(()),
            0 => {
                ["DEL events", "XADD events * field ?", "XRANGE events - + COUNT 3", "XTRIM events MAXLEN 9"]
            }
            1 => ["DEL scores", "ZADD scores 1 ?", "ZRANGE scores 1 3", "ZPOPMIN scores"],
            2 => ["DEL fields", "HSET fields ? 1", "HSCAN fields 0 COUNT 3", "HRANDFIELD fields"],
            3 => ["DEL members", "SADD members ?", "SSCAN members 0 COUNT 3", "SPOP members"],
            _ => ["DEL items", "RPUSH items ?", "LRANGE items 1 3", "LPOP items"],
        };
        let (rng, bytes) = (&mut rand::rng(), self.size().clamp(200, 1_500));
        let later = (0..rng.random_range(4..24)).map(|_| *[1, 1, 1, 1, 2, 3].choose(rng).unwrap());
        let command = |at: usize| {
            let value = format!("{:.<bytes$}", rand::random::<u32>());
            lines[at].split(' ').map(|word| if word == "?" { &value } else { word }.into()).collect()
        };
        self.ask_all(&[rand::random_range(0..2)].into_iter().chain(later).map(command).collect::<Vec<_>>())
            .map(drop)
    }

    /// Most client libraries send a whole pipeline before they read. This one may fill the sockets in both directions.
    fn send_before_reading(&mut self) -> io::Result<()> {
        if self.connection().route.is_codis {
            return Ok(());
        }
        let values: Vec<_> =
            (0..rand::random_range(2..12)).map(|at| noise(at, 1 << rand::random_range(6..17))).collect();
        let echo = |value: &&[u8]| match rand::random_range(0..2 * STAYING) {
            number @ ..STAYING => args!["EVAL_RO", "return ARGV[1]", "1", format!("stays{number}"), value],
            _ => args!["ECHO", value],
        };
        let replies = self.ask_all(&values.iter().map(echo).collect::<Vec<_>>())?;
        require(replies.iter().map(Value::bytes).eq(values.into_iter().map(Some)), || {
            "an echo differs".into()
        })
    }

    /// They fill logs and disks, expire, and have elements. All copies must end with the same.
    fn write_others(&mut self) -> io::Result<()> {
        let (number, size) = (rand::random_range(0..OTHERS), self.size());
        let hash = format!("hash{number}");
        let field = |_| args![rand::random_range(0..400).to_string(), size.to_string()];
        let command = match rand::random_range(0..10) {
            0..4 => {
                args!["SET", format!("blob{number}"), noise(size, size.min(1024)).repeat(1 + size / 1024)]
            }
            4..7 => {
                // The next write would hide that a key is not deleted. But Codis moves only the keys that it is told.
                let count = if self.connection().route.is_codis { 1 } else { rand::random_range(1..10) };
                let numbers =
                    (0..count).map(|at| if at == 0 { number } else { rand::random_range(0..1_000_000) });
                let set = |number| {
                    args![
                        "SET",
                        format!("brief{number}"),
                        "1",
                        "PX",
                        rand::random_range(1..3_000).to_string()
                    ]
                };
                return self.ask_all(&numbers.map(set).collect::<Vec<_>>()).map(drop);
            }
            7..9 => args!["HSET", hash]
                .into_iter()
                .chain((0..rand::random_range(1..200)).flat_map(field))
                .collect(),
            _ => args!["DEL", hash],
        };
        self.ask(command).map(drop)
    }
}

fn require_whole(values: &Value, place: &str) -> io::Result<()> {
    require(values.items().iter().all(|value| *value == values.items()[0]), || {
        let starts: Vec<String> = values.items().iter().map(|value| format!("{:.8}", value.said())).collect();
        format!("MSET is torn {place}\n{starts:?}")
    })
}
