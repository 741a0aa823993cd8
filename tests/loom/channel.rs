//! What `pool.rs` uses of crossbeam's channels, with a length that loom can see.

use loom::sync::atomic::AtomicUsize;
use std::collections::VecDeque;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::{Arc, Mutex};

pub struct End<T>(Arc<(AtomicUsize, Mutex<VecDeque<T>>)>);
pub type Sender<T> = End<T>;
pub type Receiver<T> = End<T>;

pub enum TryRecvError {
    Empty,
    Disconnected,
}

pub fn bounded<T>(_: usize) -> (Sender<T>, Receiver<T>) {
    let shared = Arc::new((AtomicUsize::new(0), Mutex::default()));
    (End(shared.clone()), End(shared))
}

impl<T> End<T> {
    pub fn try_send(&self, item: T) -> Result<(), T> {
        self.0.1.lock().expect("nothing panics").push_back(item);
        self.0.0.fetch_add(1, Release);
        Ok(())
    }

    pub fn is_empty(&self) -> bool {
        self.0.0.load(Acquire) == 0
    }

    pub fn try_recv(&self) -> Result<T, TryRecvError> {
        if self.is_empty() {
            return Err(TryRecvError::Empty);
        }
        self.0.0.fetch_sub(1, Release);
        self.0.1.lock().expect("nothing panics").pop_front().ok_or(TryRecvError::Disconnected)
    }
}
