//! Frees large values on a thread of its own: returning hundreds of megabytes to the system, or dropping a
//! million small allocations, takes longer than a core's turn may.
//!
//! There is one thread for the process. This module does not know what it frees.

use haypile_base::limits;
use std::any::Any;
use std::io;
use std::sync::OnceLock;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;

/// From this size on, freeing a value costs more than sending it to the thread.
pub const WORTH_BYTES: usize = 256 * 1024;

static REAPER: OnceLock<SyncSender<Box<dyn Any + Send>>> = OnceLock::new();

/// Starts the thread, on the CPUs that the caller may use. Until then, values are freed in place.
pub fn start() -> io::Result<()> {
    let (send, receive) = sync_channel::<Box<dyn Any + Send>>(limits::REAPER_QUEUE_MAX);
    thread::Builder::new().name("reaper".to_owned()).spawn(move || receive.iter().for_each(drop))?;
    // In tests a process may call this twice: the first thread is used, and the second one ends with its
    // channel.
    let _ = REAPER.set(send);
    Ok(())
}

/// Drops a value on the reaper's thread. Allocates, so it is not worthwhile for small values.
pub fn free(value: impl Send + 'static) {
    if let Some(reaper) = REAPER.get() {
        // If too many values are waiting, this one is dropped here, so that memory stays bounded.
        drop(reaper.try_send(Box::new(value)));
    }
}

/// Frees a buffer, on the reaper's thread if it is large.
pub fn free_buffer(buffer: Vec<u8>) {
    if buffer.capacity() >= WORTH_BYTES {
        free(buffer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;
    use std::time::Duration;

    struct Tells(std::sync::mpsc::Sender<Option<String>>);

    impl Drop for Tells {
        fn drop(&mut self) {
            let name = thread::current().name().map(str::to_owned);
            self.0.send(name).expect("the test waits for it");
        }
    }

    #[test]
    fn what_is_freed_is_dropped_on_the_reapers_thread() {
        start().expect("a thread can be started");
        let (send, receive) = channel();
        free(Tells(send));
        let freed_by = receive.recv_timeout(Duration::from_secs(10)).expect("it is dropped");
        assert_eq!(freed_by.as_deref(), Some("reaper"));
    }
}
