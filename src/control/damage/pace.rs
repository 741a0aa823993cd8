//! Runs the reads of a scrub on a thread of low priority, at the rate of `scrub_bytes_per_second`.

use crate::common::cores::Cores;
use haypile_base::limits;
use haypile_io::runtime::priority::give_way;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// How soon another rate takes effect.
const RATE_EVERY: Duration = Duration::from_millis(250);

/// The threads that share the rate: a node also reads for the comparisons of its primaries.
static READERS: AtomicU64 = AtomicU64::new(0);

/// `work` calls the function that it gets with the bytes that it has read since the last call. That sleeps, and fails once
/// nobody waits for the result.
pub async fn run<T: Send + 'static>(
    cores: &Cores,
    work: impl FnOnce(&mut dyn FnMut(u64) -> io::Result<()>) -> T + Send + 'static,
) -> Result<T, String> {
    let rate = Arc::new(AtomicU64::new(cores.config().scrub_bytes_per_second));
    let ((sender, mut receiver), published, per_second) =
        (oneshot::channel(), cores.published.clone(), rate.clone());
    let read = move || {
        give_way(limits::COPY_NICE);
        READERS.fetch_add(1, Relaxed);
        let mut last = Instant::now();
        let done = work(&mut |bytes| {
            if let Some((done, all)) = &mut published.damage.lock().scrub.progress {
                *done = (*done + bytes).min(*all);
            }
            let due = Duration::from_secs_f64(
                (bytes * READERS.load(Relaxed)) as f64 / per_second.load(Relaxed) as f64,
            );
            thread::sleep(due.saturating_sub(last.elapsed()));
            last = Instant::now();
            if sender.is_closed() { Err(io::ErrorKind::Interrupted.into()) } else { Ok(()) }
        });
        READERS.fetch_sub(1, Relaxed);
        // The server may be stopping.
        let _ = sender.send(done);
    };
    thread::Builder::new()
        .name("scrub".into())
        .spawn(read)
        .map_err(|error| format!("starting a thread: {error}"))?;
    loop {
        if let Ok(done) = timeout(RATE_EVERY, &mut receiver).await {
            return done.map_err(|error| error.to_string());
        }
        rate.store(cores.config().scrub_bytes_per_second, Relaxed);
    }
}
