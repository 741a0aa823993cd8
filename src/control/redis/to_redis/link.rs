//! The link to a Redis replica after its full sync: sends the command stream, and reads its acknowledgements.

use super::all_slots;
use super::full_value::{self, Sent};
use super::lag_limit::LagLimit;
use super::stream::Stream;
use crate::primary::attached::AttachedReplica;
use crate::primary::context::PrimaryContext;
use haypile_base::clock::steady_ms;
use haypile_base::invariant;
use haypile_base::knobs;
use haypile_base::limits::REPLICA_TICK;
use haypile_base::resp::number::parse_i64;
use haypile_base::resp::parse::{ParseLimits, Parser};
use haypile_base::slot::assignment::Assignment;
use haypile_io::tls::socket::Socket;
use haypile_replication::protocol::status::ReplicaStatus;
use haypile_storage::binlog::Lsn;
use std::convert::Infallible;
use std::io::{ErrorKind, IoSlice};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc::Receiver;
use tokio::time::{MissedTickBehavior, interval};

/// Like Redis's `repl-ping-replica-period`. A Redis replica takes a silent primary for dead.
const PING_EVERY: Duration = Duration::from_secs(10);
const READ_BYTES: usize = 16 << 10;
/// Log that only this replica needs may take up the free disk space divided by this.
const FREE_SHARE: u64 = 3;
/// A limit on unparsed input, since a Redis replica only sends short commands.
const SAID_MAX_BYTES: usize = 1 << 20;

/// A Redis replica, as INFO and WAIT know it.
pub struct RedisReplica<'h> {
    context: &'h Rc<PrimaryContext>,
    ticket: u64,
    attached: AttachedReplica,
}

/// Why a link has ended, and its stream if that can be resumed.
pub struct Ended {
    pub why: String,
    pub backlog: Option<Stream>,
}

impl Drop for RedisReplica<'_> {
    fn drop(&mut self) {
        self.context.replicas.forget(self.ticket);
    }
}

impl<'h> RedisReplica<'h> {
    pub fn new(context: &'h Rc<PrimaryContext>, ip: String, port: u16) -> RedisReplica<'h> {
        let shards = context.cores.node.logs.len();
        let attached = AttachedReplica {
            facts: ReplicaStatus { ip, port, acknowledged_ms: steady_ms(), ..ReplicaStatus::default() },
            is_redis: true,
            applied: vec![Lsn::ZERO; shards],
            durable: vec![Lsn::ZERO; shards],
            needs: vec![None; shards],
            wants_side_messages: true,
            has_all: true,
            ..AttachedReplica::default()
        };
        let replica = RedisReplica { context, ticket: context.cores.next_ticket(), attached };
        replica.note();
        replica
    }

    /// Retains the logs from these LSNs on, even beyond the usual limit. Otherwise the Redis would need another
    /// full sync, and then another.
    pub fn needs(&mut self, from: Vec<Option<Lsn>>) {
        let free = self.context.cores.published.disks.space().free_bytes;
        self.attached.extra_log_bytes = free / FREE_SHARE / from.len().max(1) as u64;
        self.attached.needs = from;
        self.note();
        self.context.replicas.retain_logs();
    }

    fn note(&self) {
        self.context.replicas.note(self.ticket, self.attached.clone());
    }

    /// Sends the stream, of which `sent` bytes are already sent, until the connection ends. With `begins` it
    /// starts at once, and otherwise after the first acknowledgement.
    pub async fn run(mut self, socket: Socket, stream: Stream, sent: u64, begins: bool) -> Ended {
        let mut link = Connected {
            socket,
            stream,
            sent,
            begins,
            applied: sent,
            has_copy: sent > 0,
            said: Vec::new(),
            heard: Instant::now(),
            pinged: Instant::now(),
            asked_at: None,
            full_values: None,
            lag_limit: LagLimit::default(),
            checked: None,
        };
        let Err(stop) = link.run(&mut self).await;
        match stop {
            Stop::Connection(why) => {
                Ended { why, backlog: link.full_values.is_none().then(|| link.stream.without_snapshots()) }
            }
            Stop::Stream(why) => Ended { why, backlog: None },
        }
    }
}

enum Stop {
    /// The Redis may reconnect and resume.
    Connection(String),
    /// The Redis needs another full sync.
    Stream(String),
}

struct Connected {
    socket: Socket,
    stream: Stream,
    /// Bytes of the stream that the socket has taken.
    sent: u64,
    begins: bool,
    /// Bytes of the stream that the Redis has applied.
    applied: u64,
    /// The Redis has loaded its copy: it acknowledges nothing before.
    has_copy: bool,
    /// Input from the Redis that is not parsed yet.
    said: Vec<u8>,
    heard: Instant,
    pinged: Instant,
    /// The Redis was asked to acknowledge this offset.
    asked_at: Option<u64>,
    /// Keys whose full values are being sent. No other commands are made meanwhile.
    full_values: Option<Receiver<Sent>>,
    lag_limit: LagLimit,
    /// The last assignment that was found to have all slots.
    checked: Option<Arc<Assignment>>,
}

impl Connected {
    async fn run(&mut self, replica: &mut RedisReplica<'_>) -> Result<Infallible, Stop> {
        let context = replica.context;
        let (growth, mut relayed) = (replica.attached.growth.clone(), context.relay.subscribe());
        let mut tick = interval(REPLICA_TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            self.go_on(context)?;
            if context.replicas.is_ended(replica.ticket) {
                return Err(Stop::Connection("CLIENT KILL was sent".into()));
            }
            self.note(replica);
            if knobs::are_on() {
                self.check(replica);
            }
            let has_unsent = self.begins && self.sent < self.stream.offset;
            let has_capacity = self.stream.has_capacity(self.sent);
            tokio::select! {
                ready = self.socket.ready(has_unsent) => ready.map_err(|error| Stop::Connection(error.to_string()))?,
                part = next_part(&mut self.full_values), if has_capacity => self.take_full_value(part)?,
                () = growth.notified() => {}
                // Messages from before the end of its full sync are dropped.
                messages = relayed.recv() => if self.begins {
                    messages.into_iter().for_each(|messages| messages.iter().for_each(|of| self.stream.publish(of)));
                },
                _ = tick.tick() => self.tick(context)?,
            }
        }
    }

    fn check(&self, replica: &RedisReplica<'_>) {
        let order = [self.applied, self.sent, self.stream.offset];
        invariant!(order.is_sorted(), "applied, sent and made bytes ascend: {order:?}");
        invariant!(self.has_copy || replica.attached.facts.offset == 0, "a Redis counts only with its copy");
        self.stream.check(self.sent);
    }

    /// Reads, makes and writes what is possible now.
    fn go_on(&mut self, context: &Rc<PrimaryContext>) -> Result<(), Stop> {
        if self.stream.placed != context.cores.placements.count() {
            return Err(Stop::Stream("slots have moved between the shards of this node".into()));
        }
        if let Some(assigned) = context.cores.node.assigned()
            && self.checked.as_ref().is_none_or(|checked| !Arc::ptr_eq(checked, &assigned))
        {
            all_slots::check_here(&assigned).map_err(Stop::Stream)?;
            self.checked = Some(assigned);
        }
        self.read()?;
        if !self.begins {
            return Ok(());
        }
        if self.full_values.is_none() {
            let unclear = self.stream.make(&context.cores, self.sent).map_err(Stop::Stream)?;
            if !unclear.is_empty() {
                let (cores, reader) = (context.cores.clone(), self.stream.reader());
                let lent = self.stream.lend_snapshots(&cores, &unclear);
                self.full_values = Some(full_value::begin(cores, unclear, lent, reader));
            }
        }
        while self.sent < self.stream.offset {
            match self.socket.try_write(&[IoSlice::new(self.stream.unsent(self.sent))]) {
                Ok(count) => self.sent += count as u64,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(Stop::Connection(error.to_string())),
            }
        }
        self.stream.note_sent(self.sent);
        Ok(())
    }

    fn read(&mut self) -> Result<(), Stop> {
        let mut buffer = [0; READ_BYTES];
        loop {
            match self.socket.try_read(&mut buffer) {
                Ok(0) => return Err(Stop::Connection("the connection was closed by the other side".into())),
                Ok(count) => {
                    self.heard = Instant::now();
                    self.said.extend_from_slice(&buffer[..count]);
                    self.understand()?;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(Stop::Connection(error.to_string())),
            }
        }
    }

    /// Takes acknowledgements. Empty lines only say that the Redis is still loading its copy.
    fn understand(&mut self) -> Result<(), Stop> {
        let (mut parser, limits) = (Parser::new(), ParseLimits::default());
        let mut at = 0;
        loop {
            let parsed = parser.parse(&self.said[at..], &limits);
            let Some(size) = parsed.map_err(|error| Stop::Connection(error.to_string()))? else { break };
            let args = parser.args(&self.said[at..]);
            if args.len() >= 3 && args.is(0, "replconf") && args.is(1, "ack") {
                let offset = parse_i64(args.get(2)).and_then(|offset| u64::try_from(offset).ok());
                (self.begins, self.has_copy) = (true, true);
                self.applied = self.applied.max(offset.unwrap_or_default().min(self.sent));
            }
            parser.advance();
            at += size;
        }
        self.said.drain(..at);
        match self.said.len() > SAID_MAX_BYTES {
            true => Err(Stop::Connection("it sends something that is not understood".into())),
            false => Ok(()),
        }
    }

    fn take_full_value(&mut self, part: Option<Sent>) -> Result<(), Stop> {
        match part {
            Some(Sent::Bytes(bytes)) => self.stream.push(&bytes),
            Some(Sent::Key(key, shard, upto, row)) => {
                self.stream.note_full_value(key, (shard, upto), row.as_ref())
            }
            Some(Sent::Snapshots(snapshots)) => self.stream.extend_multi(snapshots),
            Some(Sent::Failed(why)) => return Err(Stop::Stream(why)),
            None => self.full_values = None,
        }
        Ok(())
    }

    fn tick(&mut self, context: &Rc<PrimaryContext>) -> Result<(), Stop> {
        let (cores, config, now) = (&context.cores, context.cores.config(), Instant::now());
        if self.heard.elapsed() > Duration::from_secs(u64::from(config.repl_timeout_s)) {
            return Err(Stop::Connection("it has said nothing for too long".into()));
        }
        // What the Redis has already received costs nothing here, so it does not count. It may be a long list
        // that is applied as one command.
        let lacking = self.stream.behind(cores).1 + (self.stream.offset - self.sent);
        if self.begins && self.lag_limit.is_exceeded(lacking, config.client_output_buffer_limit.replica, now)
        {
            let why = format!("it is {lacking} bytes behind, more than client-output-buffer-limit allows");
            return Err(Stop::Stream(why));
        }
        let is_between = self.begins && !self.stream.is_in_multi();
        if is_between && self.pinged.elapsed() >= PING_EVERY {
            self.pinged = now;
            self.stream.command(&[b"PING"]);
        }
        if is_between
            && self.applied < self.sent
            && context.replicas.is_waited_for()
            && self.asked_at != Some(self.sent)
        {
            self.stream.command(&[b"REPLCONF", b"GETACK", b"*"]);
            self.asked_at = Some(self.stream.offset);
        }
        Ok(())
    }

    /// Reports the state that INFO and WAIT need.
    fn note(&mut self, replica: &mut RedisReplica<'_>) {
        let (records, _) = self.stream.behind(&replica.context.cores);
        let attached = &mut replica.attached;
        if self.has_copy {
            attached.applied = self.stream.applied(self.applied);
        }
        attached.needs = self.stream.needs();
        let facts = &mut attached.facts;
        facts.online = self.begins;
        facts.offset = attached.applied.iter().map(|lsn| lsn.0).sum();
        facts.behind = records;
        facts.unacknowledged_bytes = self.stream.offset - self.applied;
        facts.acknowledged_ms = steady_ms().saturating_sub(self.heard.elapsed().as_millis() as u64);
        replica.note();
    }
}

/// Never ready while no full value is being sent.
async fn next_part(full_values: &mut Option<Receiver<Sent>>) -> Option<Sent> {
    match full_values {
        Some(parts) => parts.recv().await,
        None => std::future::pending().await,
    }
}
