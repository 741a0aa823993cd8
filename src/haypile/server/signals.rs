//! Stops the server on SIGTERM and SIGINT. A node of a cluster may first wait until the others can do without it.

use haypile_base::clock::now_ms;
use haypile_base::error::Fault;
use haypile_cluster::overview::SharedOverview;
use haypile_cluster::registry::AnyRegistry;
use haypile_cluster::stopping::obstacle;
use haypile_frontend::conn::shared::Shared;
use haypile_io::runtime::doorbell::Doorbell;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag;
use signal_hook::iterator::Signals;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const STOPS: [i32; 2] = [SIGTERM, SIGINT];

/// How long nothing must stand against the stop. By then the silence of a node that has just died is noticed, a node
/// that has just started votes, and two nodes that were told to stop at once have heard of each other.
const STEADY: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Until the server has recovered, a signal ends it at once.
pub struct Starting(Arc<AtomicBool>);

impl Starting {
    pub fn new() -> Result<Starting, Fault> {
        let is_starting = Arc::new(AtomicBool::new(true));
        // The kernel drops a signal for which the first process of a container has no handler.
        if std::process::id() == 1 {
            for signal in STOPS {
                flag::register_conditional_shutdown(signal, 128 + signal, is_starting.clone())
                    .map_err(failed)?;
            }
        }
        Ok(Starting(is_starting))
    }

    /// From now on signals are kept for `watch`.
    pub fn end(self) -> Result<Signals, Fault> {
        let signals = Signals::new(STOPS).map_err(failed)?;
        self.0.store(false, Ordering::SeqCst);
        Ok(signals)
    }
}

fn failed(error: io::Error) -> Fault {
    Fault::new("watching for signals", error)
}

/// The wait of `cluster_stop_wait_seconds`, during which the node serves as before.
pub struct StopWait {
    pub longest: Duration,
    pub overview: Arc<SharedOverview>,
    pub registry: AnyRegistry,
}

impl StopWait {
    /// Another signal ends the wait.
    fn run(self, signals: &mut Signals) {
        let (began, since_ms) = (Instant::now(), self.overview.note_stop(now_ms()));
        tracing::info!("this node stops as soon as the other nodes are well; a second signal ends the wait");
        let (mut well_since, mut logged) = (began, None);
        while well_since.elapsed() < STEADY && signals.pending().next().is_none() {
            let found =
                self.overview.look().and_then(|seen| obstacle(&seen, &self.registry.nodes(), since_ms));
            if began.elapsed() >= self.longest {
                if let Some(why) = found {
                    tracing::warn!(why, "cluster_stop_wait_seconds are over, so this node stops anyway");
                }
                return;
            }
            if let Some(why) = &found {
                well_since = Instant::now();
                if found != logged {
                    tracing::warn!(why, "this node does not stop yet, because the cluster needs it");
                }
            }
            logged = found;
            thread::sleep(LOOK_EVERY);
        }
    }
}

/// The first signal stops the server; one during the stop makes it end without writing memtables to files.
pub fn watch(
    mut signals: Signals,
    mut wait: Option<StopWait>,
    shared: Arc<Shared>,
    doorbells: Vec<Doorbell>,
) -> Result<(), Fault> {
    let watch = move || {
        loop {
            let Some(signal) = signals.forever().next() else { return };
            if let Some(wait) = wait.take() {
                wait.run(&mut signals);
                if !shared.stop() {
                    // SHUTDOWN has ended the wait.
                    continue;
                }
                tracing::info!(signal, "stopping; another signal skips writing memtables to files");
            } else if shared.stop() {
                tracing::info!(signal, "stopping; a second signal skips writing memtables to files");
            } else {
                tracing::info!(signal, "stopping without writing memtables to files");
                shared.stop_at_once();
            }
            doorbells.iter().for_each(Doorbell::ring);
        }
    };
    thread::Builder::new().name("signals".into()).spawn(watch).map(drop).map_err(failed)
}
