//! RocksDB's threads for compactions, which all stores of a node share. While compactions are behind, there are more.
//!
//! A thread inherits its CPUs and its niceness from the one that starts it, and RocksDB ends its newest threads first. So
//! the usual threads can stay off the cores' CPUs, while the further ones use all.

use haypile_base::limits::cores::{COMPACTION_LENT_FOR, COMPACTION_THREADS_MAX};
use rocksdb::Env;
use std::ffi::c_int;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::{io, thread};

#[derive(Clone)]
pub(super) struct CompactionThreads {
    pub env: Env,
    pub usual: c_int,
    /// To the thread that starts and ends the further ones.
    backlog: Option<SyncSender<()>>,
}

impl CompactionThreads {
    pub fn start(usual: usize) -> Result<CompactionThreads, rocksdb::Error> {
        let (mut env, usual) = (Env::new()?, bounded(usual));
        env.set_low_priority_background_threads(usual);
        Ok(CompactionThreads { env, usual, backlog: None })
    }

    /// Allows up to `most` threads after `note_backlog`, on the CPUs of the caller.
    pub fn allow(&mut self, most: usize) -> io::Result<()> {
        let ((backlog, noted), mut env, usual) = (sync_channel(1), self.env.clone(), self.usual);
        thread::Builder::new().name("backlog".into()).spawn(move || {
            while noted.recv().is_ok() {
                env.set_low_priority_background_threads(bounded(most));
                while noted.recv_timeout(COMPACTION_LENT_FOR).is_ok() {}
                env.set_low_priority_background_threads(usual);
            }
        })?;
        self.backlog = Some(backlog);
        Ok(())
    }

    /// Never waits.
    pub fn note_backlog(&self) {
        // If the queue is full, another shard has just said the same.
        let _ = self.backlog.as_ref().map(|backlog| backlog.try_send(()));
    }
}

fn bounded(threads: usize) -> c_int {
    threads.clamp(1, COMPACTION_THREADS_MAX) as c_int
}
