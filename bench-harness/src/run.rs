//! Runs one test on one server. Knows threads and terminals, not what is done with the outcome.

use crate::connection::{Check, Connection};
use crate::keys::{Distribution, KeySpace, Keys};
use crate::measure::{Second, Tally, coarse, exact};
use crate::options::Load;
use crate::outcome::{Latency, OperationOutcome, Outcome, SecondOutcome, curve};
use crate::process;
use crate::server::{self, Node};
use crate::template::Filling;
use crate::worker::{self, Shared, Worker};
use crate::workload::Workload;
use dial::access::Server;
use hdrhistogram::Histogram;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Write};
use std::sync::atomic::AtomicU64;
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

/// Minimum pipeline of the test `load`, which fills the key space.
const LOADING_PIPELINE: u32 = 64;

/// The outcome of a run, and the histograms that it summarises.
pub struct Measured {
    /// The summary.
    pub outcome: Outcome,
    /// All latencies in microseconds.
    pub latencies_us: Histogram<u64>,
    /// Latencies by second of the run.
    pub seconds: BTreeMap<u64, Histogram<u32>>,
}

/// A run with its name in a log of histograms.
pub type NamedRun = (String, Measured);

/// The threads of a run that has begun.
struct Running {
    shared: Arc<Shared>,
    started_unix_ms: u64,
    workers: Vec<JoinHandle<io::Result<Tally>>>,
    seconds: Receiver<Second>,
}

/// What the threads of a run have counted.
struct Counted {
    tallies: Vec<Tally>,
    seconds: BTreeMap<u64, Histogram<u32>>,
    /// Duration without the warm-up, seconds.
    length_s: f64,
    /// CPU time of this process, seconds.
    cpu_s: f64,
}

/// Runs one workload. Calls `warmed_up` once, when the warm-up is over, or when the run ends before that.
///
/// # Errors
/// The server cannot be used, or a connection fails during the run.
pub fn run(
    workload: Workload,
    target: &Server,
    load: &Load,
    progress: bool,
    warmed_up: impl FnOnce(),
) -> Result<Measured, String> {
    if workload.every_key_once && load.cluster {
        let why = "'load' asks for every key once, which with --cluster no connection could: fill with 'set'";
        return Err(why.to_owned());
    }
    let names = 10_u64.checked_pow(load.digits() as u32).filter(|names| *names < load.keyspace);
    if let Some(names) = names {
        eprintln!(
            "names of {} bytes are too short for {} keys: {names} are used",
            load.key_bytes, load.keyspace
        );
    }
    let endpoint = target.to_string();
    let running = start(workload, target, load)?;
    let (shared, started_unix_ms) = (Arc::clone(&running.shared), running.started_unix_ms);
    let counted = collect(running, &endpoint, progress, warmed_up)?;
    Ok(measured(&shared.workload, endpoint, started_unix_ms, counted))
}

/// Connects to the server and starts the threads.
fn start(workload: Workload, target: &Server, load: &Load) -> Result<Running, String> {
    let nodes = server::nodes(target, load)?;
    let threads = load.threads.min(load.connections);
    let mut rng = SmallRng::seed_from_u64(load.seed);
    let filling =
        Filling::new(load.digits(), load.value_bytes.clone(), load.random_values, load.verify, &mut rng);
    let filling = Filling { compressible: load.compressible, ..filling };
    let every_key_once = workload.every_key_once;
    let chosen = load.keys.filter(|_| !every_key_once);
    let distribution = chosen.or(workload.distribution).unwrap_or(Distribution::Uniform);
    let space = KeySpace::new(load.keyspace);
    let mut connections = connect_all(&nodes, load)?;
    let shared = Arc::new(Shared {
        workload,
        filling,
        left: AtomicU64::new(if every_key_once { load.keyspace } else { load.requests }),
        warm_up: load.warm_up(),
        length: load.seconds.filter(|_| !every_key_once).map(|s| Duration::from_secs_f64(s) + load.warm_up()),
        pipeline: if every_key_once { load.pipeline.max(LOADING_PIPELINE) } else { load.pipeline },
        check: Check {
            marked_digits: load.verify.then(|| load.digits()),
            keyspace: load.keyspace,
            no_misses: load.no_misses,
        },
        started: Instant::now(),
    });
    let interval =
        load.rate.map(|rate| Duration::from_secs_f64(f64::from(threads) * f64::from(shared.pipeline) / rate));
    let started_unix_ms =
        SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
    let (sender, seconds) = channel();
    let mut workers = Vec::new();
    for number in 0..threads {
        let share = connections.len().div_ceil((threads - number) as usize);
        let worker = Worker {
            shared: Arc::clone(&shared),
            connections: connections.drain(..share).collect(),
            interval,
            keys: Keys::new(distribution, load.keyspace, Arc::clone(&space)),
            rng: SmallRng::seed_from_u64(load.seed.wrapping_add(u64::from(number) + 1)),
            seconds: mpsc::Sender::clone(&sender),
        };
        workers.push(std::thread::spawn(move || worker::run(worker)));
    }
    Ok(Running { shared, started_unix_ms, workers, seconds })
}

/// Waits for the threads to end, and collects what they have counted.
fn collect(
    running: Running,
    endpoint: &str,
    progress: bool,
    warmed_up: impl FnOnce(),
) -> Result<Counted, String> {
    let Running { shared, workers, seconds, .. } = running;
    // Threads report no second during the warm-up, unless the run ends in it.
    let first = seconds.recv_timeout(shared.warm_up.saturating_sub(shared.started.elapsed())).ok();
    warmed_up();
    let cpu_before = own_cpu_s();
    let seconds = gather_seconds(first.into_iter().chain(seconds), &shared.workload.name, progress);
    let ended = shared.started.elapsed();
    let mut tallies = Vec::new();
    for worker in workers {
        let tally = worker.join().map_err(|_| "a thread of the load panicked".to_owned())?;
        tallies.push(tally.map_err(|error| format!("a connection to {endpoint} failed: {error}"))?);
    }
    let length_s = ended.saturating_sub(shared.warm_up).as_secs_f64();
    Ok(Counted { tallies, seconds, length_s, cpu_s: own_cpu_s() - cpu_before })
}

/// Merges the counts of all threads.
fn measured(workload: &Workload, endpoint: String, started_unix_ms: u64, counted: Counted) -> Measured {
    let Counted { tallies, seconds, length_s, cpu_s } = counted;
    let latencies_us = merged(tallies.iter().flat_map(|tally| &tally.by_operation));
    let operations = latencies_us.len();
    let by_operation = workload.operations.iter().enumerate().map(|(number, (_, operation))| {
        let histogram = merged(tallies.iter().map(|tally| &tally.by_operation[number]));
        OperationOutcome {
            name: operation.name.to_owned(),
            operations: histogram.len(),
            latency: Latency::of(&histogram),
        }
    });
    let series = seconds.iter().map(|(&second, histogram)| SecondOutcome {
        second,
        length_s: (length_s - second as f64).clamp(1e-3, 1.0),
        operations: histogram.len(),
        latency: Latency::of(histogram),
    });
    let outcome = Outcome {
        test: workload.name.clone(),
        endpoint,
        started_unix_ms,
        seconds: length_s,
        operations,
        errors: tallies.iter().map(|tally| tally.errors).sum(),
        first_error: tallies.iter().find_map(|tally| tally.first_error.clone()),
        unanswered: tallies.iter().map(|tally| tally.unanswered).sum(),
        client_cpu_us: cpu_s / (operations.max(1) as f64) * 1e6,
        latency: Latency::of(&latencies_us),
        by_operation: if workload.operations.len() > 1 { by_operation.collect() } else { Vec::new() },
        curve: curve(&latencies_us),
        series: series.collect(),
    };
    Measured { outcome, latencies_us, seconds }
}

fn own_cpu_s() -> f64 {
    process::used(std::process::id()).map_or(0.0, |used| used.cpu_s)
}

fn connect_all(nodes: &[Node], load: &Load) -> Result<Vec<Connection>, String> {
    (0..load.connections as usize)
        .map(|number| {
            let node = &nodes[number % nodes.len()];
            Ok(Connection::new(server::connect(&node.server, load)?, node.slots.clone()))
        })
        .collect()
}

fn merged<'a>(parts: impl Iterator<Item = &'a Histogram<u64>>) -> Histogram<u64> {
    let mut sum = exact();
    for part in parts {
        sum.add(part).expect("all have the same bounds");
    }
    sum
}

/// Merges the seconds of all threads until they end, and shows progress on a terminal.
fn gather_seconds(
    coming: impl Iterator<Item = Second>,
    test: &str,
    progress: bool,
) -> BTreeMap<u64, Histogram<u32>> {
    let mut seconds: BTreeMap<u64, Histogram<u32>> = BTreeMap::new();
    let mut terminal = std::io::stderr();
    let show = progress && terminal.is_terminal();
    for second in coming {
        let sum = seconds.entry(second.number).or_insert_with(coarse);
        sum.add(&second.latencies_us).expect("all have the same bounds");
        if show && !sum.is_empty() {
            let (p50, p99) = (sum.value_at_quantile(0.5), sum.value_at_quantile(0.99));
            // A failure to write to the terminal must not end the run.
            let _ = write!(
                terminal,
                "\r\x1b[K{test}: {} s, {} ops/s, p50 {p50} us, p99 {p99} us",
                second.number + 1,
                sum.len()
            );
        }
    }
    if show {
        let _ = write!(terminal, "\r\x1b[K");
    }
    seconds.retain(|_, sum| !sum.is_empty());
    seconds
}
