//! Runs the same tests on several servers, alternating between them. Knows runs and /proc; returns outcomes.

use crate::measure::exact;
use crate::options::{Compare, Load};
use crate::outcome::{Compared, Ratio, Side, Turn, curve, title};
use crate::process::{self, Used};
use crate::run::{self, Measured, NamedRun};
use crate::server;
use crate::workload::{self, Workload};
use dial::access::{Access, Server};
use std::time::Duration;

/// A server to compare.
struct Endpoint {
    name: String,
    target: Server,
    /// Those of all its nodes; none if one is unknown.
    pids: Vec<u32>,
}

impl Endpoint {
    /// What its processes have used together.
    fn used(&self) -> Option<Used> {
        let used: Vec<Used> = self.pids.iter().map(|pid| process::used(*pid)).collect::<Option<_>>()?;
        used.into_iter().reduce(|sum, one| Used {
            cpu_s: sum.cpu_s + one.cpu_s,
            written_bytes: sum.written_bytes + one.written_bytes,
        })
    }
}

/// Runs every test on every server, for several rounds. Also returns the runs with their names, if they are to be
/// logged.
///
/// # Errors
/// An endpoint cannot be parsed, or a run fails.
pub fn compare(
    options: &Compare,
    mut shown: impl FnMut(&Compared),
) -> Result<(Vec<Compared>, Vec<NamedRun>), String> {
    let endpoints: Vec<Endpoint> =
        options.endpoints.iter().map(|text| endpoint(text, options)).collect::<Result<_, _>>()?;
    let (mut tests, mut runs) = (Vec::new(), Vec::new());
    for (test, rate) in tests_and_rates(options) {
        let mut sides: Vec<Side> =
            endpoints.iter().map(|e| Side { endpoint: e.name.clone(), ..Side::default() }).collect();
        let mut latencies: Vec<_> = endpoints.iter().map(|_| exact()).collect();
        for round in 0..options.rounds.max(1) {
            // The order alternates, so that a slow drift of the machine affects all servers alike.
            let forth = 0..endpoints.len();
            let order: Vec<usize> = if round % 2 == 0 { forth.collect() } else { forth.rev().collect() };
            // With the same numbers again, writes would find what they had written, and reads what they had cached.
            let step = if rate.is_some() { tests.len() as u64 } else { 0 };
            let seed = options.load.seed.wrapping_add(((round as u64) << 32) + (step << 48));
            let load = Load { seed, rate: rate.or(options.load.rate), ..options.load.clone() };
            for number in order {
                let endpoint = &endpoints[number];
                if rate.is_some() {
                    await_rest(&endpoints);
                }
                let (turn, run) =
                    turn(endpoint, &endpoints, work(options, &test)?, &load, options.output.quiet)?;
                sides[number].turns.push(turn);
                latencies[number].add(&run.latencies_us).expect("all have the same bounds");
                if options.output.hdr_log.is_some() {
                    runs.push((format!("{} {}", endpoint.name, title(&test, rate)), run));
                }
            }
        }
        for (side, latencies) in sides.iter_mut().zip(&latencies) {
            side.curve = curve(latencies);
        }
        let (first, rest) = sides.split_first_mut().expect("the command line asks for two servers");
        for side in rest {
            side.cpu_ratio =
                Ratio::of(&figures(side, |t| t.server_cpu_us), &figures(first, |t| t.server_cpu_us));
            let throughput = |t: &Turn| Some(t.outcome.throughput());
            side.throughput_ratio = Ratio::of(&figures(side, throughput), &figures(first, throughput));
        }
        tests.push(Compared { test, sides, rate });
        shown(tests.last().expect("one was pushed"));
    }
    Ok((tests, runs))
}

fn tests_and_rates(options: &Compare) -> Vec<(String, Option<f64>)> {
    let tests = if options.command.is_empty() { options.load.tests.clone() } else { vec!["own".to_owned()] };
    let mut rates: Vec<_> = options.rates.iter().copied().map(Some).collect();
    if rates.is_empty() {
        rates.push(None);
    }
    tests.iter().flat_map(|test| rates.iter().map(|rate| (test.clone(), *rate))).collect()
}

fn work(Compare { command, load, .. }: &Compare, test: &str) -> Result<Workload, String> {
    match command.is_empty() {
        true => workload::named(test, load.digits(), load.write_percent),
        false => workload::own(command, load.digits()),
    }
}

/// Waits for the servers' background work. One's compactions would otherwise be part of the next one's latency.
fn await_rest(endpoints: &[Endpoint]) {
    const PAUSE: Duration = Duration::from_millis(200);
    const PAUSES_MAX: usize = 150;
    const REST_SHARE: f64 = 0.2;
    let cpu_s = || endpoints.iter().filter_map(Endpoint::used).map(|used| used.cpu_s).sum::<f64>();
    for _ in 0..PAUSES_MAX {
        let before = cpu_s();
        std::thread::sleep(PAUSE);
        if cpu_s() - before <= REST_SHARE * PAUSE.as_secs_f64() {
            return;
        }
    }
    eprintln!("a server is still busy with other work");
}

fn figures(side: &Side, figure: impl Fn(&Turn) -> Option<f64>) -> Vec<Option<f64>> {
    side.turns.iter().map(figure).collect()
}

fn turn(
    endpoint: &Endpoint,
    all: &[Endpoint],
    work: Workload,
    load: &Load,
    quiet: bool,
) -> Result<(Turn, Measured), String> {
    let known = || -> f64 {
        // CPU used by the other servers is not foreign either. The same server may be listed twice.
        let mut pids: Vec<u32> =
            all.iter().flat_map(|e| e.pids.clone()).chain([std::process::id()]).collect();
        pids.sort_unstable();
        pids.dedup();
        pids.into_iter().filter_map(process::used).map(|used| used.cpu_s).sum()
    };
    let used = || (process::machine_busy_s(), known(), endpoint.used());
    let mut at_first = used();
    let measured = run::run(work, &endpoint.target, load, !quiet, || at_first = used())?;
    let (busy_before, known_before, before) = at_first;
    let (busy_after, known_after, after) = used();
    let (busy, known) = (busy_after - busy_before, known_after - known_before);
    let outcome = measured.outcome.clone();
    let operations = Some(outcome.operations as f64).filter(|operations| *operations > 0.0);
    let per_operation = |of: fn(&Used) -> f64| Some((of(&after?) - of(&before?)) / operations?);
    let turn = Turn {
        server_cpu_us: per_operation(|used| used.cpu_s * 1e6),
        written_bytes: per_operation(|used| used.written_bytes as f64),
        foreign_cpu: ((busy - known) / (outcome.seconds.max(1e-9) * process::cpus())).max(0.0),
        outcome,
    };
    Ok((turn, measured))
}

fn endpoint(text: &str, options: &Compare) -> Result<Endpoint, String> {
    let (name, target, pid) = parts(text, &options.access)
        .map_err(|why| format!("'{text}' is not name=host:port or name=host:port@pid: {why}"))?;
    let pids = match pid {
        Some(pid) => vec![pid],
        None => server::process_ids(&target, &options.load)?,
    };
    Ok(Endpoint { name, target, pids })
}

fn parts(text: &str, access: &Access) -> Result<(String, Server, Option<u32>), String> {
    let (name, address) = text.split_once('=').ok_or("it has no name")?;
    let pid = address.rsplit_once('@').and_then(|(address, pid)| Some((address, pid.parse().ok()?)));
    let (address, pid) = pid.map_or((address, None), |(address, pid)| (address, Some(pid)));
    Ok((name.to_owned(), access.server(address)?, pid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_a_name_an_address_and_perhaps_a_pid() {
        let access = Access::default();
        let (name, target, pid) = parts("redis=127.0.0.1:6379@42", &access).unwrap();
        assert_eq!(
            (name.as_str(), target.host.as_str(), target.port, pid),
            ("redis", "127.0.0.1", 6379, Some(42))
        );
        assert_eq!(parts("a=h:1", &access).unwrap().2, None);
        assert!(["127.0.0.1:6379", "a=h", "a=h:1@x"].iter().all(|text| parts(text, &access).is_err()));
    }
}
