//! Reads the logs for a link, and sends their records. Workers do that unless there is little: several read different
//! shards, and then one has the state machine and the socket.
//!
//! The replication thread goes on meanwhile, so the node may change its roles. That is safe, because a job sends only what
//! was published when the link was last checked. To the replica it is as if the network had delayed those records.

use super::{ReplicaLink, TaskResult};
use crate::common::log_reader::{LogCursor, ReadEnd, owned};
use crate::common::wire::{LinkError, Wire};
use crate::common::workers::short_job_bytes;
use crate::primary::failed_disk;
use crate::primary::log_tail::{LogTail, LogTails};
use haypile_base::slot::ShardId;
use haypile_base::util::locked;
use haypile_base::{invariant, knobs, limits};
use haypile_engine::scheduler::published::Published;
use haypile_replication::protocol::primary::{Action, Event, LogRecord, Primary};
use haypile_replication::protocol::read::{Collector, Read, Unsent};
use haypile_replication::protocol::wire::Message;
use haypile_storage::binlog::{LogError, Lsn};
use std::sync::{Mutex, MutexGuard};
use tokio::time::sleep;

/// This many of the last records of a log are assumed to be in the page cache.
const RECENT_RECORDS: u64 = 10_000;
/// The work of a read, as bytes of a job: for its system calls, and for each record.
const READ_BYTES: usize = 2 << 10;
const RECORD_BYTES: usize = 256;
/// Reads are divided among workers only so far that each gets the work of so many short jobs.
const SHORT_JOBS_PER_WORKER: usize = 8;

/// What waits for `send_records`.
#[derive(Default)]
pub(super) struct Due {
    pub requested: Vec<LogRead>,
    /// Reads that had to wait for the disk.
    pub done: Vec<ReadDone>,
    /// These may open the window for many records.
    pub acknowledgements: Vec<Event>,
}

/// An `Action::Read`, with all that it needs.
pub(super) struct LogRead {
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

impl ReplicaLink {
    pub(super) fn request_read(&mut self, shard: ShardId, from: Lsn, bytes: usize) {
        let at = usize::from(shard.0);
        invariant!(
            self.attached.needs[at].is_some_and(|kept| kept <= from),
            "{from:?} is retained while it is read"
        );
        let log = self.logs[at].take().expect("a log is read once at a time");
        let (published, collector) = (self.published[at], self.machine.collector(shard));
        self.due.requested.push(LogRead { shard, from, bytes, published, log, collector });
    }

    /// Sends all that the windows allow, but for what must be read from the disk. Few records are only queued.
    pub(super) async fn send_records(&mut self) -> Result<(), LinkError> {
        loop {
            let Due { requested, mut done, acknowledgements: mut events } = std::mem::take(&mut self.due);
            if requested.is_empty() && done.is_empty() && events.is_empty() {
                return Ok(());
            }
            for tried in self.read_cached(requested).await {
                match tried {
                    Tried::Done(read) => done.push(read),
                    Tried::NeedsDisk(read) => self.read_from_disk(read),
                }
            }
            let reads: Vec<Read> = done.into_iter().filter_map(|done| self.has_read(done)).collect();
            let read_bytes: u64 = reads.iter().flat_map(|read| &read.unsent).map(Unsent::size_bytes).sum();
            events.extend((!reads.is_empty()).then_some(Event::Reads(reads)));
            if self.must_end() {
                return Ok(());
            }
            let bytes = (read_bytes + self.machine.held_bytes()) as usize;
            let (mut machine, mut wire) = (self.machine.lend(), self.wire.lend());
            let job = move || (send(&mut machine, &mut wire, events), machine, wire);
            let left;
            (left, self.machine, self.wire) = self.context.workers.run(bytes, job).await;
            let mut answers = Vec::new();
            left?.into_iter().for_each(|action| self.perform(action, &mut answers));
            answers.into_iter().for_each(|event| self.handle(event));
        }
    }

    /// Writes as much as the socket takes.
    pub(super) async fn flush(&mut self) -> Result<(), LinkError> {
        let (bytes, mut wire) = (self.wire.unsent_bytes(), self.wire.lend());
        let result;
        (result, self.wire) = self.context.workers.run(bytes, move || (wire.flush(), wire)).await;
        result
    }

    async fn read_cached(&self, reads: Vec<LogRead>) -> Vec<Tried> {
        let tails = self.context.replicas.log_tails.borrow().clone();
        let is_short = reads.iter().map(LogRead::job_bytes).sum::<usize>() < short_job_bytes();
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
                while disks.failed_count() == self.failed.len() {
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
        let worth =
            reads.iter().map(LogRead::job_bytes).sum::<usize>() / (SHORT_JOBS_PER_WORKER * short_job_bytes());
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

    /// None if the link ends.
    fn has_read(&mut self, ReadDone { shard, log, unsent, end }: ReadDone) -> Option<Read> {
        self.logs[usize::from(shard.0)] = Some(log);
        if knobs::are_on() {
            self.check_read(shard, &unsent);
        }
        match end {
            Ok(ReadEnd::UpTo(upto)) => return Some(Read { shard, unsent, upto }),
            Ok(ReadEnd::Gone) => self.handle(Event::Gone { shard }),
            Err(error) => self.cannot_read(shard, &error),
        }
        None
    }
}

/// Sends the records that these events allow. Returns the other actions, of which none must precede a record.
fn send(machine: &mut Primary, wire: &mut Wire, events: Vec<Event>) -> Result<Vec<Action>, LinkError> {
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
    if wire.unsent_bytes() >= short_job_bytes() {
        wire.flush()?;
    }
    Ok(left)
}
