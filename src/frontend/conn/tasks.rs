//! Runs futures on a core, between its other work. Whatever waits for time or for the responses to a request is
//! a task. Only hops, multi-shard transactions and blocked or forwarded commands are state machines instead.

use crossbeam_channel::{Receiver, Sender, unbounded};
use haypile_base::limits::cores::idle_tick_ms;
use haypile_io::runtime::doorbell::Doorbell;
use slab::Slab;
use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

pub(crate) type Task = Pin<Box<dyn Future<Output = ()>>>;

/// Wakes a task through a channel and the core's doorbell, because threads of the pool wake tasks too.
struct TaskWaker {
    task: usize,
    woken: Sender<usize>,
    doorbell: Option<Doorbell>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        // The receiver is gone only when the core has stopped.
        if self.woken.send(self.task).is_ok() {
            self.doorbell.iter().for_each(Doorbell::ring);
        }
    }
}

struct Entry {
    /// None while it is polled.
    task: Option<Task>,
    waker: Waker,
    deadline_ms: Option<u64>,
}

/// The tasks of a core. A task may be polled without a reason, as when it has got the number of one that has ended.
pub(crate) struct Tasks {
    all: Slab<Entry>,
    /// Unbounded, since a task is woken once for each thing that it waits for.
    woken: (Sender<usize>, Receiver<usize>),
    deadlines: BTreeSet<(u64, usize)>,
    /// The earliest deadline that the running task has named.
    deadline_ms: Option<u64>,
    pub doorbell: Option<Doorbell>,
}

impl Default for Tasks {
    fn default() -> Tasks {
        let (all, deadlines) = Default::default();
        Tasks { all, woken: unbounded(), deadlines, deadline_ms: None, doorbell: None }
    }
}

impl Tasks {
    pub fn spawn(&mut self, task: impl Future<Output = ()> + 'static) {
        let (entry, woken, doorbell) = (self.all.vacant_entry(), self.woken.0.clone(), self.doorbell.clone());
        let waker = Waker::from(Arc::new(TaskWaker { task: entry.key(), woken, doorbell }));
        entry.insert(Entry { task: Some(Box::pin(task)), waker, deadline_ms: None }).waker.wake_by_ref();
    }

    #[inline]
    pub fn has_woken(&self) -> bool {
        !self.woken.1.is_empty()
    }

    /// The next task to poll. `polled` must follow.
    pub(crate) fn next_woken(&mut self) -> Option<(usize, Task, Waker)> {
        self.woken.1.try_iter().find_map(|number| {
            let entry = self.all.get_mut(number)?;
            Some((number, entry.task.take()?, entry.waker.clone()))
        })
    }

    /// `task`: None if it has ended.
    pub(crate) fn polled(&mut self, number: usize, task: Option<Task>) {
        let deadline_ms = self.deadline_ms.take().filter(|_| task.is_some());
        let before = std::mem::replace(&mut self.all[number].deadline_ms, deadline_ms);
        if before != deadline_ms {
            before.inspect(|at_ms| _ = self.deadlines.remove(&(*at_ms, number)));
            self.deadlines.extend(deadline_ms.map(|at_ms| (at_ms, number)));
        }
        match task {
            Some(task) => self.all[number].task = Some(task),
            None => drop(self.all.remove(number)),
        }
    }

    /// Has the running task polled again at this time, by the monotonic clock.
    pub(crate) fn wake_at(&mut self, at_ms: u64) {
        self.deadline_ms = Some(self.deadline_ms.map_or(at_ms, |before| before.min(at_ms)));
    }

    /// Whether a deadline would pass before the next tick of an idle core.
    pub fn waits_for_time(&self, monotonic_ms: u64, cores: u16) -> bool {
        let next_tick_ms = monotonic_ms + u64::from(idle_tick_ms(cores));
        self.deadlines.first().is_some_and(|(first_ms, _)| *first_ms < next_tick_ms)
    }

    /// Whether there are none but the one that takes unprepared elements, which never ends.
    pub fn is_idle(&self) -> bool {
        self.all.len() <= 1
    }

    pub fn tick(&self, monotonic_ms: u64) {
        let due = self.deadlines.range(..=(monotonic_ms, usize::MAX));
        due.for_each(|(_, number)| self.all[*number].waker.wake_by_ref());
    }
}

/// A queue to one task of the same core. Each user bounds what it sends.
pub(crate) struct Mailbox<T>(Rc<RefCell<Queue<T>>>);

struct Queue<T> {
    items: VecDeque<T>,
    waker: Option<Waker>,
    is_closed: bool,
}

impl<T> Default for Mailbox<T> {
    fn default() -> Mailbox<T> {
        Mailbox(Rc::new(RefCell::new(Queue { items: VecDeque::new(), waker: None, is_closed: false })))
    }
}

impl<T> Clone for Mailbox<T> {
    fn clone(&self) -> Mailbox<T> {
        Mailbox(self.0.clone())
    }
}

impl<T> Mailbox<T> {
    /// Does nothing once it is closed.
    pub fn send(&self, item: T) {
        let mut queue = self.0.borrow_mut();
        if !queue.is_closed {
            queue.items.push_back(item);
            queue.waker.take().into_iter().for_each(Waker::wake);
        }
    }

    /// What has been sent can still be received.
    pub fn close(&self) {
        let mut queue = self.0.borrow_mut();
        queue.is_closed = true;
        queue.waker.take().into_iter().for_each(Waker::wake);
    }

    pub fn is_closed(&self) -> bool {
        self.0.borrow().is_closed
    }

    pub fn len(&self) -> usize {
        self.0.borrow().items.len()
    }

    fn poll_ready(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut queue = self.0.borrow_mut();
        if queue.is_closed || !queue.items.is_empty() {
            return Poll::Ready(());
        }
        queue.waker = Some(context.waker().clone());
        Poll::Pending
    }

    pub fn poll_receive(&self, context: &mut Context<'_>) -> Poll<Option<T>> {
        self.poll_ready(context).map(|()| self.0.borrow_mut().items.pop_front())
    }

    /// Waits until the mailbox has an item or is closed, without taking anything.
    pub async fn ready(&self) {
        poll_fn(|context| self.poll_ready(context)).await;
    }

    /// None if it is closed and empty.
    pub async fn receive(&self) -> Option<T> {
        poll_fn(|context| self.poll_receive(context)).await
    }

    /// For a mailbox that gets one item, and is never closed.
    pub async fn only_item(self) -> T {
        self.receive().await.expect("it is never closed")
    }
}

/// The result of `work`, or None if `stop` ends first.
pub(crate) async fn unless<T>(stop: impl Future<Output = ()>, work: impl Future<Output = T>) -> Option<T> {
    let (mut stop, mut work) = (pin!(stop), pin!(work));
    poll_fn(|context| match work.as_mut().poll(context) {
        Poll::Ready(result) => Poll::Ready(Some(result)),
        Poll::Pending => stop.as_mut().poll(context).map(|()| None),
    })
    .await
}

/// The waker of the running task.
pub(crate) async fn waker() -> Waker {
    poll_fn(|context| Poll::Ready(context.waker().clone())).await
}
