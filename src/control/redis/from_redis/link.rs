//! The connection to a Redis primary, which is made again whenever it ends. Moves bytes between the primary,
//! the protocol state machine and this server.
//!
//! One poll function does all the work, so that reading, sending and answering have a fixed order. The primary's bytes
//! are read as fast as they come; what this server cannot take yet waits in the spool.

use super::answers::{Answers, NotApplied};
use super::sink::Sink;
use super::skipping::{SKIP_OPTION, Skipping};
use super::spool::Spool;
use haypile_base::error::ClientError;
use haypile_base::invariant;
use haypile_base::knobs;
use haypile_io::tls::socket::Socket;
use haypile_replication::from_redis::commands::Command;
use haypile_replication::from_redis::stream::{self, Event, Failure, MARK_BYTES, Machine};
use haypile_replication::from_redis::unsupported::Substitute;
use haypile_replication::from_redis::{Phase, Resume, SharedStatus, Target, update};
use std::future::poll_fn;
use std::io;
use std::io::ErrorKind::{ConnectionReset, UnexpectedEof};
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Interval, MissedTickBehavior, interval, sleep, timeout};

const CONNECT_WAIT: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_secs(1);
/// The longest delay between full copies that fail. Each of them empties this server and costs the primary a
/// snapshot.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// How long this server may take to close the connection when it stops.
const CLOSE_WAIT: Duration = Duration::from_secs(3);
const READ_BYTES: usize = 64 << 10;
const ASK_EVERY: Duration = Duration::from_millis(50);
/// A longer command may have a name that is too long for this server, so the next one waits for its reply.
const ALONE_BYTES: usize = 32 << 10;

/// Replicates from a Redis primary, and reconnects after a pause whenever the connection ends. `sink` is a
/// RESP2 connection to this server that is logged in, may write, has TCP_NODELAY and is used for nothing
/// else. `skips` says for each connection whether what haypile does not support is left out, or ends the
/// connection.
///
/// It never goes on behind a write that this server has refused. It tries that write again, or stays stopped if commands
/// that were already under way have run.
///
/// It begins at `resume` if the primary can, and otherwise with a full copy, before which this server is
/// emptied. While it runs, `resume` is empty: if the future is dropped, it is unknown which commands were
/// applied, so the next call must begin anew.
///
/// Returns the error if `sink` has failed, and None when `stop` is ready. Afterwards `resume` is set if this
/// server answered all commands before it closed the connection. That is only reliable if the server closed
/// it in order to stop. Needs a tokio runtime with IO and time.
pub async fn replicate<S>(
    target: &Target,
    skips: impl Fn() -> bool,
    sink: S,
    spool_dir: &Path,
    status: &SharedStatus,
    resume: &mut Option<Resume>,
    stop: impl Future<Output = ()>,
) -> Option<io::Error>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    tokio::pin!(stop);
    let (mut sink, mut skipping, mut pause) = (Sink::new(sink), Skipping::default(), PAUSE);
    // The last error that was logged, so that it is not repeated.
    let mut last_logged = None;
    loop {
        update(status, |status| status.phase = Phase::Connecting);
        let connected = tokio::select! {
            () = &mut stop => return None,
            connected = connect(target) => connected,
        };
        let (ended, copying) = match connected {
            Ok(primary) => {
                let before = resume.take();
                let spool = Spool::new(spool_dir);
                skipping.is_allowed = skips();
                let mut link = Link::new(target, primary, before, &mut sink, spool, status, &mut skipping);
                let ended = tokio::select! {
                    () = &mut stop => Ended::Stopped,
                    ended = poll_fn(|cx| link.poll(cx)) => ended,
                };
                let ended = link.drain(ended, resume).await;
                if matches!(ended, Ended::Server(_) | Ended::Stopped) {
                    *resume = timeout(CLOSE_WAIT, link.drain_until_closed()).await.ok().flatten();
                }
                if link.copying || link.answers.has_applied_any {
                    last_logged = None;
                }
                (ended, link.copying)
            }
            Err(failure) => (Ended::Primary(failure), false),
        };
        update(status, |status| status.has_skipped_keys = skipping.has_keys());
        let is_stuck = matches!(ended, Ended::NotApplied(NotApplied::Refused(_))) && resume.is_none();
        let (why, in_vain) = match ended {
            Ended::Server(error) => return Some(error),
            Ended::Stopped => return None,
            ended => ended.explained(copying),
        };
        if last_logged.as_ref() != Some(&why) {
            tracing::warn!(host = target.host, port = target.port, why, "not replicating from the primary");
            last_logged = Some(why.clone());
        }
        update(status, |status| (status.phase, status.last_error) = (Phase::Pausing, why));
        pause = if in_vain { (2 * pause).min(PAUSE_MAX) } else { PAUSE };
        tokio::select! {
            () = &mut stop => return None,
            // A copy would empty this server, and probably fail at the same key. The operator decides.
            () = sleep(pause), if !is_stuck => {}
        }
    }
}

async fn connect(target: &Target) -> Result<Socket, Failure> {
    let connecting = Socket::connect(&target.host, target.port, target.encrypted);
    Ok(timeout(CONNECT_WAIT, connecting).await.map_err(|_| Failure::Silent)??)
}

enum Ended {
    Primary(Failure),
    /// This server has refused a command on which all later ones depend.
    Refused(String),
    /// The stream must be resumed at that command, not after it.
    NotApplied(NotApplied),
    /// The next command is one that haypile does not support. The stream must be resumed at that command, too.
    Unsupported(String),
    /// The connection to this server has failed.
    Server(io::Error),
    Stopped,
}

impl Ended {
    /// The reason, and whether the next attempt is likely to end in the same way.
    fn explained(self, copying: bool) -> (String, bool) {
        match self {
            Ended::Primary(Failure::Rdb(error)) => {
                (format!("its full copy: {}", error.with_option(SKIP_OPTION)), copying)
            }
            Ended::Unsupported(why) => (format!("its stream: {why}"), true),
            Ended::Primary(failure) => (failure.to_string(), copying),
            Ended::Refused(why) => (why, true),
            Ended::NotApplied(NotApplied::DiskFull) => (ClientError::DISK_FULL.0.into_owned(), false),
            Ended::NotApplied(NotApplied::Refused(why)) => (
                format!(
                    "its stream: {why}. Remove the cause, and REPLICAOF host port force copies everything again"
                ),
                true,
            ),
            Ended::Server(_) | Ended::Stopped => unreachable!("there is no next attempt"),
        }
    }
}

impl From<Failure> for Ended {
    fn from(failure: Failure) -> Ended {
        Ended::Primary(failure)
    }
}

struct Link<'f, S> {
    primary: Socket,
    to_primary: Vec<u8>,
    /// Nothing can be sent to the primary any more. What it has sent before can still be read.
    deaf: bool,
    /// What the primary has sent and the machine has not received.
    spool: Spool,
    /// The last `MARK_BYTES` bytes that the primary has sent.
    last: Vec<u8>,
    /// Why nothing more comes from the primary. The link ends when the spool is empty.
    lost: Option<Failure>,
    machine: Machine,
    /// An event that the sink could not take yet.
    event: Option<Event>,
    sink: &'f mut Sink<S>,
    answers: Answers<'f>,
    /// The primary wants an acknowledgement once this offset is applied.
    acknowledge_after: Option<u64>,
    seconds: Interval,
    /// When to ask for the stream while the copy has arrived but is not stored yet. The request is repeated,
    /// because the primary ignores it until it has noticed the end of the copy.
    asking: Interval,
    buffer: Box<[u8]>,
    /// Where to resume if nothing has been changed here yet.
    untouched: Option<Resume>,
    /// A full copy has begun and is not complete.
    copying: bool,
    /// This many commands at the beginning of the stream were applied before.
    done_before: u32,
    skipping: &'f mut Skipping,
    /// What runs in the place of the command in `event`, once that is decided.
    substitute: Option<Option<Substitute>>,
    /// Why the command in `event` can neither run nor be left out.
    unsupported: Option<String>,
}

impl<'f, S: AsyncRead + AsyncWrite + Unpin> Link<'f, S> {
    fn new(
        target: &Target,
        primary: Socket,
        resume: Option<Resume>,
        sink: &'f mut Sink<S>,
        spool: Spool,
        status: &'f SharedStatus,
        skipping: &'f mut Skipping,
    ) -> Link<'f, S> {
        update(status, |status| (status.phase, status.heard) = (Phase::Greeting, Some(Instant::now())));
        let mut to_primary = Vec::new();
        let mut seconds = interval(Duration::from_secs(1));
        let mut asking = interval(ASK_EVERY);
        for interval in [&mut seconds, &mut asking] {
            interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        }
        let mut machine = Machine::new(target.login.clone(), resume.clone(), &mut to_primary);
        if skipping.is_allowed {
            machine.skip_unsupported();
        }
        Link {
            primary,
            machine,
            to_primary,
            deaf: false,
            spool,
            last: Vec::new(),
            lost: None,
            event: None,
            sink,
            answers: Answers::new(status),
            acknowledge_after: None,
            seconds,
            asking,
            buffer: vec![0; READ_BYTES].into_boxed_slice(),
            done_before: resume.as_ref().map_or(0, |resume| resume.done_behind),
            untouched: resume,
            copying: false,
            skipping,
            substitute: None,
            unsupported: None,
        }
    }

    /// Does everything that can be done now. Ready when the connection has ended.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Ended> {
        loop {
            match self.round(cx) {
                Ok(true) => {}
                Ok(false) => return Poll::Pending,
                Err(ended) => return Poll::Ready(ended),
            }
        }
    }

    /// True if there was any progress.
    fn round(&mut self, cx: &mut Context<'_>) -> Result<bool, Ended> {
        let mut progress = self.serve(cx)?;
        if let Some(why) = self.answers.refused.take() {
            return Err(Ended::Refused(why));
        }
        if let Some(why) = &self.answers.not_applied {
            return Err(Ended::NotApplied(why.clone()));
        }
        let (took, wants_more) = self.take_events()?;
        if let Some(what) = &self.unsupported {
            return Err(Ended::Unsupported(what.clone()));
        }
        progress |= took | self.spool.poll(cx).map_err(Failure::Io)?;
        if wants_more && !self.spool.is_empty() {
            let bytes = self.spool.take(READ_BYTES);
            progress |= !bytes.is_empty();
            self.machine.received(bytes);
        } else if wants_more && let Some(failure) = self.lost.take() {
            return Err(failure.into());
        }
        if self.lost.is_none() && self.spool.has_capacity() {
            progress |= self.read(cx, wants_more);
        }
        let copy_came = self.machine.copy_mark().is_some_and(|mark| self.last == mark);
        if copy_came && self.asking.poll_tick(cx).is_ready() {
            // The stream must not wait in the primary's memory until the copy is stored.
            stream::acknowledge(0, &mut self.to_primary);
            progress = true;
        }
        if self.seconds.poll_tick(cx).is_ready() {
            let applied = self.answers.applied.map(|position| position.offset);
            self.machine.second(applied, wants_more, &mut self.to_primary)?;
            progress = true;
        }
        if knobs::are_on() {
            self.check();
        }
        Ok(progress | self.write(cx))
    }

    fn check(&self) {
        let applied = self.answers.applied;
        let stages = [self.untouched.is_some(), self.copying, applied.is_some()];
        invariant!(
            stages.iter().filter(|is_in| **is_in).count() <= 1,
            "no position survives a copy, or the stream after it: {stages:?}"
        );
        invariant!(
            applied
                .zip(self.machine.handed())
                .is_none_or(|(applied, handed)| applied.offset <= handed.offset),
            "{applied:?} is acknowledged only after its commands"
        );
        invariant!(
            self.substitute.is_none() || self.event == Some(Event::Command),
            "a substitute runs only in the place of its own command"
        );
        self.sink.check();
        self.spool.check();
    }

    /// Sends commands to this server and processes its replies.
    fn serve(&mut self, cx: &mut Context<'_>) -> Result<bool, Ended> {
        let answers = &mut self.answers;
        let applied_before = answers.applied;
        let progress = self.sink.poll(cx, |sent, reply| answers.hear(sent, reply)).map_err(Ended::Server)?;
        // When all commands are answered, everything between them, such as PING, is applied too.
        if answers.applied.is_some()
            && answers.not_applied.is_none()
            && self.event.is_none()
            && self.sink.idle()
            && let Some(handed) = self.machine.handed()
        {
            (answers.applied, answers.behind) = (Some(handed), self.done_before);
        }
        if progress || answers.applied != applied_before {
            answers.show();
        }
        if let (Some(after), Some(applied)) = (self.acknowledge_after, answers.applied)
            && applied.offset >= after
        {
            self.acknowledge_after = None;
            stream::acknowledge(applied.offset, &mut self.to_primary);
        }
        Ok(progress)
    }

    /// Passes events to the sink, as far as it takes them. Returns whether there was any progress, and
    /// whether more bytes of the primary are needed.
    fn take_events(&mut self) -> Result<(bool, bool), Failure> {
        let mut took = false;
        while self.sink.open() {
            let event = match self.event.take() {
                Some(event) => event,
                None => match self.machine.advance(&mut self.to_primary)? {
                    Some(event) => event,
                    None => return Ok((took, true)),
                },
            };
            if !self.take(event) {
                self.event = Some(event);
                // The sink may have sent a SELECT first, which counts as progress.
                return Ok((took || !self.sink.open(), false));
            }
            took = true;
        }
        Ok((took, false))
    }

    /// False if the event cannot be processed yet.
    fn take(&mut self, event: Event) -> bool {
        let status = self.answers.status;
        match event {
            Event::Copy => {
                tracing::info!(
                    replid = self.machine.replid(),
                    "taking a copy of everything from the primary"
                );
                let replid = self.machine.replid().to_owned();
                update(status, |status| {
                    (status.phase, status.replid) = (Phase::Copying, replid);
                    (status.has_scripts, status.skipped) = (false, 0);
                    (status.is_stopped, status.stream_errors) = (false, 0);
                    status.copies += 1;
                });
                (self.untouched, self.copying, self.done_before) = (None, true, 0);
                self.skipping.begin_copy();
                self.sink.empty();
            }
            Event::Key => {
                let key = self.machine.key();
                if !self.sink.selects(key.db) {
                    return false;
                }
                self.sink.restore(&key);
            }
            Event::Function => self.sink.load_library(self.machine.function()),
            Event::Skipped => {
                self.skipping.note_stored(self.machine.skipped(), self.machine.skipped_expire_ms(), status)
            }
            Event::Stream { resumed } => return self.sink.idle() && self.stream_begins(resumed),
            Event::Command if self.done_before > 0 => self.done_before -= 1,
            Event::Command => return self.take_command(),
            Event::Acknowledge { after } => self.acknowledge_after = Some(after),
        }
        true
    }

    /// Passes a command of the stream on; those of a transaction run as one.
    fn take_command(&mut self) -> bool {
        let command = self.machine.command();
        if ["eval", "evalsha", "script"].iter().any(|name| command.name.eq_ignore_ascii_case(name)) {
            update(self.answers.status, |status| status.has_scripts = true);
        }
        let decided = self.substitute.take().map(Ok);
        let (is_known, status) = (self.sink.knows(command.name), self.answers.status);
        let substitute = match decided.unwrap_or_else(|| self.skipping.substitute(&command, is_known, status))
        {
            Ok(substitute) => substitute,
            Err(why) => {
                self.unsupported = Some(why);
                return false;
            }
        };
        let has_begun = |sink: &mut Sink<S>, dbs| sink.in_transaction() || sink.begins(command.db, dbs);
        if !command.transaction.is_none_or(|of| has_begun(self.sink, of.dbs))
            || !self.sink.selects(command.db)
        {
            self.substitute = Some(substitute);
            return false;
        }
        let runs = substitute.as_ref().map_or(command, |Substitute { name, bytes }| Command {
            name,
            bytes,
            ..command
        });
        self.sink.command(&runs);
        if command.transaction.is_some_and(|of| of.is_last) {
            self.sink.run_transaction(command.end);
        }
        // The first command may be one that was refused before. Nothing must overtake it.
        if !self.sink.in_transaction() && (!self.answers.has_applied_any || command.bytes.len() > ALONE_BYTES)
        {
            self.sink.bar();
        }
        true
    }

    fn stream_begins(&mut self, resumed: bool) -> bool {
        (self.untouched, self.copying) = (None, false);
        self.answers.applied = self.machine.handed();
        self.answers.behind = self.done_before;
        self.acknowledge_after = Some(0);
        let (replid, offset) =
            (self.machine.replid(), self.answers.applied.map_or(0, |position| position.offset));
        tracing::info!(replid, offset, resumed, "applying the primary's stream");
        update(self.answers.status, |status| {
            (status.phase, status.replid) = (Phase::Streaming, replid.to_owned());
            status.resumptions += u64::from(resumed);
        });
        self.answers.show();
        true
    }

    /// Reads from the primary. True if there was any progress.
    fn read(&mut self, cx: &mut Context<'_>, wants_more: bool) -> bool {
        let mut read = ReadBuf::new(&mut self.buffer);
        match Pin::new(&mut self.primary).poll_read(cx, &mut read) {
            Poll::Pending => return false,
            Poll::Ready(Err(error)) => self.lost = Some(error.into()),
            Poll::Ready(Ok(())) if read.filled().is_empty() => {
                self.lost = Some(if self.copying { Failure::CopyCut } else { Failure::Closed });
            }
            Poll::Ready(Ok(())) => {
                let bytes = read.filled();
                if wants_more && self.spool.is_empty() {
                    self.machine.received(bytes);
                } else {
                    self.spool.push(bytes);
                }
                self.last.extend_from_slice(&bytes[bytes.len().saturating_sub(MARK_BYTES)..]);
                self.last.drain(..self.last.len().saturating_sub(MARK_BYTES));
                update(self.answers.status, |status| status.heard = Some(Instant::now()));
            }
        }
        true
    }

    /// Writes to the primary. True if there was any progress.
    fn write(&mut self, cx: &mut Context<'_>) -> bool {
        let mut progress = false;
        while !self.deaf && !self.to_primary.is_empty() {
            match Pin::new(&mut self.primary).poll_write(cx, &self.to_primary) {
                Poll::Pending => break,
                Poll::Ready(Ok(written)) => drop(self.to_primary.drain(..written)),
                Poll::Ready(Err(_)) => self.deaf = true,
            }
            progress = true;
        }
        if self.deaf {
            self.to_primary.clear();
        }
        progress
    }

    /// After the connection has ended: waits until this server has answered everything, and sets where to
    /// resume.
    async fn drain(&mut self, ended: Ended, resume: &mut Option<Resume>) -> Ended {
        if matches!(ended, Ended::Server(_) | Ended::Stopped) {
            return ended;
        }
        let refused = matches!(ended, Ended::Refused(_));
        let drained = poll_fn(|cx| {
            loop {
                let mut progress = match self.serve(cx) {
                    Ok(progress) => progress,
                    Err(ended) => return Poll::Ready(Err(ended)),
                };
                // Commands of the stream that have been received are still applied, so that no transaction is
                // left incomplete.
                let more = !refused
                    && !self.machine.has_failed()
                    && self.answers.refused.is_none()
                    && self.answers.not_applied.is_none()
                    && self.answers.applied.is_some();
                let mut all = true;
                if more {
                    // After an error, what was taken before it must still be sent.
                    let (took, wants_more) = self.take_events().unwrap_or((true, true));
                    progress |= took;
                    all = wants_more || self.unsupported.is_some();
                }
                if all && self.sink.idle() {
                    return Poll::Ready(Ok(()));
                }
                if !progress {
                    return Poll::Pending;
                }
            }
        });
        if let Err(ended) = drained.await {
            return ended;
        }
        self.sink.discard_transaction();
        if refused || self.answers.refused.is_some() {
            self.sink.selection_failed();
        } else if self.untouched.is_some() {
            *resume = self.untouched.take();
        } else if self.machine.has_failed() {
            // The same bytes would fail again: everything is copied.
        } else if self.machine.handed().is_some()
            || self.answers.not_applied.is_some()
            || self.unsupported.is_some()
        {
            *resume = self.resume_point();
        }
        // A refusal may have come while the connection was ending for another reason.
        let ended = self.answers.not_applied.clone().filter(|_| !refused).map_or(ended, Ended::NotApplied);
        if matches!(ended, Ended::NotApplied(NotApplied::Refused(_)) | Ended::Unsupported(_)) {
            self.answers.note_stopped();
        }
        ended
    }

    /// Reads the replies of this server until it closes the connection. Returns where to resume.
    async fn drain_until_closed(&mut self) -> Option<Resume> {
        if self.untouched.is_some() {
            return self.untouched.take();
        }
        self.sink.send_no_more();
        let closed = poll_fn(|cx| {
            loop {
                match self.serve(cx) {
                    Ok(true) => {}
                    Ok(false) => return Poll::Pending,
                    // It is reset, after the last reply, if this server has left commands unread.
                    Err(Ended::Server(error)) => {
                        return Poll::Ready(matches!(error.kind(), UnexpectedEof | ConnectionReset));
                    }
                    Err(_) => return Poll::Ready(false),
                }
            }
        });
        let heard_all = closed.await && self.answers.refused.is_none();
        self.resume_point().filter(|_| heard_all)
    }

    fn resume_point(&self) -> Option<Resume> {
        if self.answers.overtaken {
            return None;
        }
        let replid = self.machine.replid().to_owned();
        let done_behind = self.answers.behind;
        let applied = self.answers.applied.filter(|position| self.skipping.may_resume_at(position.offset));
        applied.map(|position| Resume { replid, position, done_behind })
    }
}
