//! Reads the logs for a link, and sends their records. Workers do that unless there is little: several read different
//! shards, and then one has the state machine and the socket.
//!
//! The replication thread goes on meanwhile, so the node may change its roles. That is safe, because a job sends only what
//! was published when the link was last checked. To the replica it is as if the network had delayed those records.

use super::TaskResult;
use crate::common::log_reader::{LogCursor, ReadEnd, owned};
use crate::common::wire::{LinkError, Wire};
use crate::primary::context::PrimaryContext;
use crate::primary::failed_disk;
use crate::primary::log_tail::{LogTail, LogTails};
use haypile_base::limits;
use haypile_base::slot::ShardId;
use haypile_base::util::locked;
use haypile_engine::scheduler::published::Published;
use haypile_replication::protocol::primary::{Action, Event, LogRecord, Primary};
use haypile_replication::protocol::read::{Collector, Unsent};
use haypile_replication::protocol::wire::Message;
use haypile_storage::binlog::{LogError, Lsn};
use std::rc::Rc;
use std::sync::{Mutex, MutexGuard};
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::sleep;

/// This many of the last records of a log are assumed to be in the page cache.
const RECENT_RECORDS: u64 = 10_000;
/// The work of a read, as bytes of a job: for its system calls, and for each record.
const READ_BYTES: usize = 2 << 10;
const RECORD_BYTES: usize = 256;
/// Reads are divided among workers only so far that each gets the work of so many short jobs.
const SHORT_JOBS_PER_WORKER: usize = 8;

/// Reads the logs for one link.
pub(super) struct LogReader {
    context: Rc<PrimaryContext>,
    result_sender: UnboundedSender<TaskResult>,
    /// As the link has counted them when it began. Reads are given up if there are more, so the link must end then.
    failed_disks: usize,
    /// By shard. None while that log is being read.
    cursors: Vec<Option<Box<LogCursor>>>,
    requested: Vec<LogRead>,
    done: Vec<ReadDone>,
}

/// An `Action::Read`, with all that it needs.
struct LogRead {
    shard: ShardId,
    from: Lsn,
    bytes: usize,
    published: Lsn,
    log: Box<LogCursor>,
    collector: Collector,
}

pub(super) struct ReadDone {
    shard: ShardId,
    log: Box<LogCursor>,
    unsent: Vec<Unsent>,
    end: Result<ReadEnd, LogError>,
}

enum Tried {
    Done(ReadDone),
    NeedsDisk(LogRead),
}

impl LogRead {
    /// An estimate. The size of the records is not known before they are read.
    fn job_bytes(&self) -> usize {
        let records = (self.published.0 + 1).saturating_sub(self.from.0).min(RECENT_RECORDS);
        READ_BYTES + records as usize * RECORD_BYTES
    }

    fn tail<'t>(&self, tails: Option<&'t LogTails>) -> Option<&'t Mutex<LogTail>> {
        tails.map(|tails| &tails[usize::from(self.shard.0)])
    }

    fn try_cached(mut self, tail: Option<MutexGuard<'_, LogTail>>, published: &Published) -> Tried {
        let LogRead { from, bytes, published: upto, log, collector, .. } = &mut self;
        let show =
            |of: &LogRecord| collector.push((of.lsn, &of.touches, of.txn.as_ref()), &of.body, || of.clone());
        if let Some(end) = tail.and_then(|mut tail| tail.read(*from, *bytes, *upto, log, show)) {
            Tried::Done(self.finish(end, published))
        } else if log.is_at(*from) && upto.0.saturating_sub(from.0) <= RECENT_RECORDS {
            Tried::Done(self.read_files(published))
        } else {
            Tried::NeedsDisk(self)
        }
    }

    fn read_files(mut self, published: &Published) -> ReadDone {
        let end = self.log.scan(self.from, self.bytes, self.published, |of, bodies| {
            self.collector.push((of.lsn, of.touches, of.txn), of.body, || owned(of, bodies));
        });
        self.finish(end, published)
    }

    fn finish(self, end: Result<ReadEnd, LogError>, published: &Published) -> ReadDone {
        let LogRead { shard, log, collector, .. } = self;
        let mut unsent = collector.finish();
        failed_disk::untie(&published.disks, shard, &mut unsent);
        ReadDone { shard, log, unsent, end }
    }
}

impl LogReader {
    pub fn new(
        context: Rc<PrimaryContext>,
        result_sender: UnboundedSender<TaskResult>,
        failed_disks: usize,
    ) -> LogReader {
        let logs = &context.cores.node.logs;
        let cursors = logs.iter().map(|dir| Some(Box::new(LogCursor::new(dir.clone())))).collect();
        LogReader { context, result_sender, failed_disks, cursors, requested: Vec::new(), done: Vec::new() }
    }

    pub fn request(
        &mut self,
        shard: ShardId,
        (from, published): (Lsn, Lsn),
        bytes: usize,
        collector: Collector,
    ) {
        let log = self.cursors[usize::from(shard.0)].take().expect("a log is read once at a time");
        self.requested.push(LogRead { shard, from, bytes, published, log, collector });
    }

    /// Takes a read that had to wait for the disk.
    pub fn note_done(&mut self, read: ReadDone) {
        self.done.push(read);
    }

    pub fn is_idle(&self) -> bool {
        self.requested.is_empty() && self.done.is_empty()
    }

    /// Does the requested reads, and returns all that have ended.
    pub async fn read(&mut self) -> Vec<(ShardId, Vec<Unsent>, Result<ReadEnd, LogError>)> {
        let requested = std::mem::take(&mut self.requested);
        for tried in self.read_cached(requested).await {
            match tried {
                Tried::Done(read) => self.done.push(read),
                Tried::NeedsDisk(read) => self.read_from_disk(read),
            }
        }
        let take_back = |ReadDone { shard, log, unsent, end }| {
            self.cursors[usize::from(shard.0)] = Some(log);
            (shard, unsent, end)
        };
        self.done.drain(..).map(take_back).collect()
    }

    async fn read_cached(&self, reads: Vec<LogRead>) -> Vec<Tried> {
        let tails = self.context.replicas.log_tails.borrow().clone();
        let is_short =
            reads.iter().map(LogRead::job_bytes).sum::<usize>() < self.context.workers.short_job_bytes();
        let (mut tried, mut long) = (Vec::new(), Vec::new());
        for read in reads {
            let may_be_short = is_short && !read.log.has_open_groups();
            match may_be_short.then(|| read.tail(tails.as_ref()).map(Mutex::try_lock).transpose()) {
                Some(Ok(tail)) if tail.as_ref().is_none_or(|tail| !tail.has_open_groups()) => {
                    tried.push(read.try_cached(tail, &self.context.cores.published));
                }
                _ => long.push(read),
            }
        }
        if !long.is_empty() {
            let disks = &self.context.cores.published.disks;
            let disk_fails = async {
                while disks.failed_count() == self.failed_disks {
                    sleep(limits::REPLICA_TICK).await;
                }
            };
            tokio::select! {
                biased;
                more = self.read_on_workers(long, tails) => tried.extend(more),
                // The disk may hang, and the link ends anyway.
                () = disk_fails => {}
            }
        }
        tried
    }

    async fn read_on_workers(&self, mut reads: Vec<LogRead>, tails: Option<LogTails>) -> Vec<Tried> {
        let (workers, links) = (&self.context.workers, self.context.replicas.count());
        let worth = reads.iter().map(LogRead::job_bytes).sum::<usize>()
            / (SHORT_JOBS_PER_WORKER * workers.short_job_bytes());
        let each = reads.len().div_ceil(worth.min(workers.count() / links.max(1)).max(1));
        let mut jobs = Vec::new();
        while !reads.is_empty() {
            let part = reads.split_off(reads.len().saturating_sub(each));
            let (tails, published) = (tails.clone(), self.context.cores.published.clone());
            let read = move |read: LogRead| {
                let tail = read.tail(tails.as_ref()).map(locked);
                read.try_cached(tail, &published)
            };
            jobs.push(workers.spawn(move || Vec::from_iter(part.into_iter().map(read))));
        }
        let mut tried = Vec::new();
        for job in jobs {
            tried.extend(job.await);
        }
        tried
    }

    /// That may take long, so neither the link nor a worker waits for it.
    fn read_from_disk(&self, read: LogRead) {
        let (result_sender, published) = (self.result_sender.clone(), self.context.cores.published.clone());
        // The link may have ended.
        let job = move || drop(result_sender.send(TaskResult::Read(read.read_files(&published))));
        drop(tokio::task::spawn_blocking(job));
    }
}

/// Sends the records that these events allow. Returns the other actions, of which none must precede a record.
pub(super) fn send(
    machine: &mut Primary,
    wire: &mut Wire,
    events: Vec<Event>,
    short_job_bytes: usize,
) -> Result<Vec<Action>, LinkError> {
    let (mut actions, mut left) = (Vec::new(), Vec::new());
    events.into_iter().for_each(|event| machine.handle(event, &mut actions));
    for action in actions {
        match action {
            Action::Send(
                message @ (Message::Run(_)
                | Message::Record(_)
                | Message::Together { .. }
                | Message::Upto { .. }),
            ) => wire.queue(&message),
            action => left.push(action),
        }
    }
    // Few bytes wait for the other messages of this turn, which saves a system call.
    if wire.unsent_bytes() >= short_job_bytes {
        wire.flush()?;
    }
    Ok(left)
}
