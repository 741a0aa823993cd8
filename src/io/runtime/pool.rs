//! The blocking pool: threads for work that blocks (cold reads, flushes) and must not hold up a core.
//!
//! A core submits the jobs of a turn together through its own handle. It finds the results in its own queue after its
//! doorbell has rung. Long jobs have a separate queue, and at most half of the threads run them, so the others are
//! always left for short jobs. A panic in a job ends the process, because the core would wait for its result for ever.

use super::affinity::pin_current_thread;
use super::doorbell::Doorbell;
use super::priority::give_way;
use super::sync::{Mutex, MutexGuard};
use super::thread::{self, JoinHandle, Thread};
use crossbeam_channel::{Receiver, Sender, TryRecvError, bounded};
use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, PoisonError};

pub type Job<R> = Box<dyn FnOnce() -> R + Send>;

/// A job, and the core that gets its result.
struct Work<R> {
    job: Job<R>,
    client: Arc<Client<R>>,
}

struct Client<R> {
    done: Sender<R>,
    doorbell: Doorbell,
}

impl<R> Work<R> {
    fn run(self) {
        // Fails only if the core has dropped its handle, and then the result is not needed.
        let _ = self.client.done.try_send((self.job)());
        self.client.doorbell.ring();
    }
}

/// The jobs that wait, and the threads that wait for jobs.
struct Queue<R>(Mutex<Waiting<R>>);

struct Waiting<R> {
    short: VecDeque<Work<R>>,
    long: VecDeque<Work<R>>,
    long_running: usize,
    long_running_max: usize,
    /// The last to fall asleep is woken first: what it needs is still in the CPU's caches.
    idle: Vec<Thread>,
    /// A thread has been woken and has not looked for jobs yet. It wakes the next one if it leaves any. So a core wakes
    /// one thread for all jobs of a turn, and short jobs that never block wake few more.
    waking: bool,
    /// The pool and the handles that may still submit jobs.
    open: usize,
    setup: ThreadSetup,
}

#[derive(Clone, Default)]
struct ThreadSetup {
    name: String,
    cpus: Option<Vec<usize>>,
    nice: i32,
}

impl ThreadSetup {
    fn spawn<R: Send + 'static>(self, number: usize, queue: Arc<Queue<R>>) -> io::Result<JoinHandle<()>> {
        thread::Builder::new().name(format!("{}-{number}", self.name)).spawn(move || {
            if let Some(cpus) = self.cpus {
                pin_current_thread(&cpus).expect("the CPUs given to a pool exist and are allowed");
            }
            give_way(self.nice);
            queue.work();
        })
    }
}

impl<R> Waiting<R> {
    /// The next job, and whether it is a long one.
    fn next(&mut self) -> Option<(bool, Work<R>)> {
        if self.long_running < self.long_running_max
            && let Some(work) = self.long.pop_front()
        {
            self.long_running += 1;
            return Some((true, work));
        }
        Some((false, self.short.pop_front()?))
    }

    /// The thread to wake for jobs that have come.
    fn first_thread(&mut self) -> Option<Thread> {
        let thread = self.idle.pop()?;
        self.waking = true;
        Some(thread)
    }

    /// The thread to wake for jobs that are left.
    fn next_thread(&mut self) -> Option<Thread> {
        let any =
            !self.short.is_empty() || !self.long.is_empty() && self.long_running < self.long_running_max;
        if any && !self.waking { self.first_thread() } else { None }
    }
}

impl<R> Queue<R> {
    fn lock(&self) -> MutexGuard<'_, Waiting<R>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs jobs until there will be no more.
    fn work(&self) {
        let _guard = AbortOnPanic;
        let mut waiting = self.lock();
        loop {
            if let Some((long, work)) = waiting.next() {
                let next_thread = waiting.next_thread();
                drop(waiting);
                if let Some(thread) = next_thread {
                    thread.unpark();
                }
                work.run();
                waiting = self.lock();
                waiting.long_running -= usize::from(long);
            } else if waiting.open == 0 {
                // Long jobs that are left are for the threads that have one now.
                return;
            } else {
                let this = thread::current();
                waiting.idle.push(this.clone());
                drop(waiting);
                thread::park();
                waiting = self.lock();
                waiting.waking = false;
                // A thread may wake without having been woken.
                waiting.idle.retain(|thread| thread.id() != this.id());
            }
        }
    }
}

/// The right to submit jobs.
struct Entrance<R>(Arc<Queue<R>>);

impl<R> Entrance<R> {
    fn new(queue: &Arc<Queue<R>>) -> Entrance<R> {
        queue.lock().open += 1;
        Entrance(queue.clone())
    }
}

impl<R> Drop for Entrance<R> {
    fn drop(&mut self) {
        let mut waiting = self.0.lock();
        waiting.open -= 1;
        if waiting.open == 0 {
            waiting.idle.drain(..).for_each(|thread| thread.unpark());
        }
    }
}

/// The threads, and the part of their queue that no handle has claimed yet.
pub struct Pool<R> {
    entrance: Entrance<R>,
    threads: Vec<JoinHandle<()>>,
    unclaimed: usize,
}

/// One core's access to the pool. `R` is the result type of the jobs.
pub struct PoolHandle<R> {
    entrance: Entrance<R>,
    client: Arc<Client<R>>,
    results: Receiver<R>,
    in_flight: usize,
    in_flight_max: usize,
}

impl<R: Send + 'static> Pool<R> {
    /// Starts `threads` threads named after `name`, on `cpus` if given (else wherever the caller may run),
    /// with a niceness of `nice`. All handles together may have `queue_max` jobs in flight.
    pub fn start(
        name: &str,
        threads: usize,
        queue_max: usize,
        cpus: Option<Vec<usize>>,
        nice: i32,
    ) -> io::Result<Pool<R>> {
        assert!(threads > 0, "a pool without threads would never answer");
        let queue = queue(threads);
        let entrance = Entrance::new(&queue);
        let setup = ThreadSetup { name: name.into(), cpus, nice };
        queue.lock().setup = setup.clone();
        let threads =
            (0..threads).map(|n| setup.clone().spawn(n, queue.clone())).collect::<io::Result<_>>()?;
        Ok(Pool { entrance, threads, unclaimed: queue_max })
    }

    /// Creates a handle for the core that `doorbell` wakes, with its own share of the queue, so that cores
    /// cannot fill it for each other. Panics if the shares exceed `queue_max`.
    pub fn handle(&mut self, doorbell: Doorbell, in_flight_max: usize) -> PoolHandle<R> {
        self.unclaimed =
            self.unclaimed.checked_sub(in_flight_max).expect("the handles' shares fit in the pool's queue");
        PoolHandle::new(&self.entrance.0, doorbell, in_flight_max)
    }

    /// Waits until every handle is dropped and every job has run.
    pub fn join(self) {
        drop(self.entrance);
        for thread in self.threads {
            thread.join().expect("a panic in a pool thread ends the process");
        }
    }
}

fn queue<R>(threads: usize) -> Arc<Queue<R>> {
    Arc::new(Queue(Mutex::new(Waiting {
        short: VecDeque::new(),
        long: VecDeque::new(),
        long_running: 0,
        long_running_max: threads.div_ceil(2),
        idle: Vec::with_capacity(threads),
        waking: false,
        open: 0,
        setup: ThreadSetup::default(),
    })))
}

impl<R: Send + 'static> PoolHandle<R> {
    /// Starts a thread in place of one that may never return from its job. `Pool::join` does not wait for the new one.
    pub fn add_thread(&self) -> io::Result<()> {
        let queue = &self.entrance.0;
        let setup = {
            let mut waiting = queue.lock();
            waiting.long_running_max += 1;
            waiting.setup.clone()
        };
        setup.spawn(0, queue.clone()).map(drop)
    }

    fn new(queue: &Arc<Queue<R>>, doorbell: Doorbell, in_flight_max: usize) -> PoolHandle<R> {
        let (done, results) = bounded(in_flight_max);
        let client = Arc::new(Client { done, doorbell });
        PoolHandle { entrance: Entrance::new(queue), client, results, in_flight: 0, in_flight_max }
    }

    /// How many jobs `submit` would accept.
    pub fn free_capacity(&self) -> usize {
        self.in_flight_max - self.in_flight
    }

    /// Jobs submitted whose results `completed` has not handed out.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Runs the first of these jobs on the pool, as many as `free_capacity` allows. `long` means that each may keep its
    /// thread busy for long.
    pub fn submit(&mut self, long: bool, jobs: &mut VecDeque<Job<R>>) {
        let count = self.free_capacity().min(jobs.len());
        if count == 0 {
            return;
        }
        self.in_flight += count;
        let mut waiting = self.entrance.0.lock();
        let queue = if long { &mut waiting.long } else { &mut waiting.short };
        queue.extend(jobs.drain(..count).map(|job| Work { job, client: self.client.clone() }));
        let thread = waiting.first_thread();
        drop(waiting);
        if let Some(thread) = thread {
            thread.unpark();
        }
    }

    /// Whether a result is ready. To be checked before the core sleeps.
    pub fn waiting(&self) -> bool {
        !self.results.is_empty()
    }

    /// Passes the available results to `take`, in order of completion; returns their number.
    pub fn completed(&mut self, mut take: impl FnMut(R)) -> usize {
        let mut taken = 0;
        loop {
            match self.results.try_recv() {
                Ok(result) => {
                    self.in_flight -= 1;
                    taken += 1;
                    take(result);
                }
                Err(TryRecvError::Empty) => return taken,
                Err(TryRecvError::Disconnected) => unreachable!("this handle holds a sender"),
            }
        }
    }
}

/// The jobs of a handle without threads. A test runs them, at any time and in any order.
#[doc(hidden)]
pub struct ByHand<R>(Arc<Queue<R>>);

impl<R: Send + 'static> ByHand<R> {
    /// A handle for a core, and the queue of its jobs.
    pub fn new(in_flight_max: usize) -> (PoolHandle<R>, ByHand<R>) {
        let queue = queue(1);
        let doorbell = Doorbell::new().expect("a test has descriptors");
        (PoolHandle::new(&queue, doorbell, in_flight_max), ByHand(queue))
    }

    /// The next job. Running it makes its result available to the core.
    pub fn next(&self) -> Option<Box<dyn FnOnce() + Send>> {
        let mut waiting = self.0.lock();
        let (long, work) = waiting.next()?;
        waiting.long_running -= usize::from(long);
        Some(Box::new(move || work.run()))
    }
}

/// Dropped during unwinding, after the panic's own message has been printed.
struct AbortOnPanic;

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("a job of thread '{}' panicked: ending", thread::current().name().unwrap_or("?"));
            std::process::abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::{Arc, Barrier};
    use std::time::{Duration, Instant};

    fn one<R>(job: impl FnOnce() -> R + Send + 'static) -> VecDeque<Job<R>> {
        VecDeque::from([Box::new(job) as Job<R>])
    }

    #[test]
    fn results_come_back_to_their_own_handle() {
        let mut pool = Pool::start("test-pool", 3, 64, None, 0).unwrap();
        let mut handles: Vec<PoolHandle<(usize, usize)>> =
            (0..2).map(|_| pool.handle(Doorbell::new().unwrap(), 32)).collect();
        let mut last_result = Instant::now();
        let mut got = [Vec::new(), Vec::new()];
        let mut next = [0, 0];
        while got.iter().any(|g| g.len() < 5000) {
            assert!(last_result.elapsed() < Duration::from_secs(10), "a result is lost");
            for (h, handle) in handles.iter_mut().enumerate() {
                let more = next[h]..5000.min(next[h] + handle.free_capacity());
                next[h] = more.end;
                let job = |n| Box::new(move || (h, n)) as Job<_>;
                handle.submit(false, &mut more.map(job).collect());
                handle.completed(|r| {
                    got[h].push(r);
                    last_result = Instant::now();
                });
            }
        }
        for (h, mut got) in got.into_iter().enumerate() {
            got.sort_unstable();
            assert_eq!(got, (0..5000).map(|n| (h, n)).collect::<Vec<_>>());
            assert_eq!(handles[h].in_flight(), 0);
        }
        drop(handles);
        pool.join();
    }

    #[test]
    fn the_bound_counts_jobs_until_their_result_is_taken() {
        let mut pool = Pool::start("test-pool", 1, 2, None, 0).unwrap();
        let mut handle = pool.handle(Doorbell::new().unwrap(), 2);
        let gate = Arc::new(Barrier::new(2));
        let inside = gate.clone();
        let first = move || {
            inside.wait();
            1u32
        };
        let mut jobs: VecDeque<Job<u32>> =
            VecDeque::from([Box::new(first) as Job<_>, Box::new(|| 2), Box::new(|| 3)]);
        handle.submit(false, &mut jobs);
        assert_eq!((handle.free_capacity(), jobs.len()), (0, 1), "the third waits here");
        gate.wait();
        let mut got = Vec::new();
        while got.len() < 2 {
            handle.completed(|r| got.push(r));
        }
        assert_eq!(got, [1, 2]);
        assert_eq!(handle.free_capacity(), 2);
    }

    #[test]
    fn long_jobs_leave_threads_to_short_ones() {
        let mut pool = Pool::start("test-pool", 4, 64, None, 0).unwrap();
        let mut handle = pool.handle(Doorbell::new().unwrap(), 64);
        let (end, ended) = bounded::<()>(0);
        for _ in 0..20 {
            let ended = ended.clone();
            handle.submit(true, &mut one(move || ended.recv().is_err()));
        }
        let deadline = Instant::now() + Duration::from_secs(10);
        let mut results = Vec::new();
        for short in 1..=10 {
            handle.submit(false, &mut one(|| false));
            while results.len() < short {
                handle.completed(|is_long| results.push(is_long));
                assert!(Instant::now() < deadline, "short jobs wait for long ones");
            }
        }
        assert_eq!(results, [false; 10]);
        drop(end);
        drop(handle);
        pool.join();
    }

    #[test]
    fn threads_stay_on_their_cpus() {
        let cpu = super::super::executor::cpus().unwrap()[0];
        let mut pool = Pool::start("test-pool", 1, 1, Some(vec![cpu]), 0).unwrap();
        let mut handle = pool.handle(Doorbell::new().unwrap(), 1);
        handle.submit(false, &mut one(|| std::fs::read_to_string("/proc/thread-self/status").unwrap()));
        let mut status = None;
        while status.is_none() {
            handle.completed(|r| status = Some(r));
        }
        assert!(status.unwrap().contains(&format!("Cpus_allowed_list:\t{cpu}\n")));
    }

    /// Run by `a_panicking_job_ends_the_process` in a process of its own.
    #[test]
    #[ignore = "ends its process"]
    fn child_with_a_panicking_job() {
        let mut pool = Pool::<u32>::start("doomed", 1, 1, None, 0).unwrap();
        let mut handle = pool.handle(Doorbell::new().unwrap(), 1);
        handle.submit(false, &mut one(|| panic!("the job's own words")));
        thread::sleep(Duration::from_secs(10));
    }

    #[test]
    fn a_panicking_job_ends_the_process() {
        let child = std::process::Command::new(std::env::current_exe().unwrap())
            .args(["--ignored", "--nocapture", "child_with_a_panicking_job"])
            .output()
            .unwrap();
        use std::os::unix::process::ExitStatusExt;
        assert_eq!(child.status.signal(), Some(libc::SIGABRT));
        let text = String::from_utf8_lossy(&child.stderr);
        assert!(text.contains("the job's own words") && text.contains("doomed-0"), "{text}");
    }
}
