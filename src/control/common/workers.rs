//! The threads that read, send and receive records for the links, so that heartbeats and elections never wait for that,
//! and so that links and shards are served in parallel.
//!
//! A job owns all that it works on, and gives it back. Workers decide nothing: the replication thread makes every request
//! to a core, and learns every fact about the cluster first.

use haypile_base::knobs::Knob;
use haypile_base::limits::cores::{replica_short_job_bytes, replication_workers};
use haypile_base::sometimes;
use std::io;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::runtime::{Builder, Handle, Runtime};

/// A worker starts when all others are busy, so no link waits for another one, or for a read of a disk that hangs.
const THREADS_MAX: usize = 512;
/// It ends after so long without a job.
const IDLE_MAX: Duration = Duration::from_secs(3600);

#[derive(Clone)]
pub struct Workers {
    pool: Handle,
    cores: usize,
}

impl Workers {
    /// Dropping the runtime waits for the jobs that have begun. It is not that of the replication thread, whose blocking
    /// threads wait for disks.
    pub fn start(cores: u16) -> io::Result<(Workers, Runtime)> {
        let started = AtomicUsize::new(0);
        let runtime = Builder::new_current_thread()
            .max_blocking_threads(THREADS_MAX)
            .thread_keep_alive(IDLE_MAX)
            .thread_name_fn(move || {
                format!("replication-{}", started.fetch_add(1, Ordering::Relaxed) % THREADS_MAX)
            })
            .build()?;
        Ok((Workers { pool: runtime.handle().clone(), cores: cores.into() }, runtime))
    }

    /// Among how many the logs are divided, for all links together.
    pub fn count(&self) -> usize {
        replication_workers(self.cores)
    }

    /// Jobs with fewer bytes than this are short.
    pub fn short_job_bytes(&self) -> usize {
        Knob::ReplicaShortJobBytes.lower(replica_short_job_bytes(self.cores))
    }

    /// The job begins at once, also if its result is awaited later.
    pub fn spawn<T, J>(&self, job: J) -> impl Future<Output = T> + use<T, J>
    where
        T: Send + 'static,
        J: FnOnce() -> T + Send + 'static,
    {
        sometimes!(LinkOnWorker);
        let job = self.pool.spawn_blocking(job);
        async { job.await.expect("a panic ends the process, and the workers outlive all links") }
    }

    /// Runs a job that handles about so many bytes. If it is short, it runs here, and no other task runs meanwhile.
    pub async fn run<T: Send + 'static>(&self, bytes: usize, job: impl FnOnce() -> T + Send + 'static) -> T {
        if bytes < self.short_job_bytes() { job() } else { self.spawn(job).await }
    }
}

/// A value that goes with jobs. Its owner awaits each of them, and never cancels that.
pub struct Lendable<T>(Option<Box<T>>);

impl<T> Lendable<T> {
    pub fn new(value: T) -> Lendable<T> {
        Lendable(Some(Box::new(value)))
    }

    /// The result must be assigned back before this value is used again.
    pub fn lend(&mut self) -> Lendable<T> {
        Lendable(self.0.take())
    }
}

impl<T> Deref for Lendable<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().expect("the job has given it back")
    }
}

impl<T> DerefMut for Lendable<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.as_mut().expect("the job has given it back")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;

    #[test]
    fn a_job_that_hangs_holds_up_no_other() {
        let (workers, runtime) = Workers::start(1).unwrap();
        let (release, released) = channel();
        let hanging = workers.spawn(move || released.recv_timeout(Duration::from_secs(10)));
        let releasing = workers.spawn(move || release.send(()));
        assert_eq!(runtime.block_on(async { (hanging.await, releasing.await) }), (Ok(()), Ok(())));
    }
}
