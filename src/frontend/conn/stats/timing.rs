//! Measures how long commands take, from when their core starts them until their reply is ready.
//!
//! The clock is read once per command: the end of one is the start of the next.

use super::traffic::Traffic;
use crate::admin::command_table::CommandTable;
use crate::conn::client::timer::CommandTimer;
use haypile_base::clock::Moment;
use haypile_base::config::Config;
use haypile_base::limits::cores::SPARE_TIMERS_MAX;
use haypile_base::metrics::TurnStage;
use haypile_base::metrics::commands::{CommandNames, CommandStats};
use haypile_base::metrics::latency::Event;
use haypile_base::metrics::slow::{CommandLog, LoggedArgs, SlowLog, Stage};
use haypile_commands::command::flag;
use haypile_engine::scheduler::owner::Owner;
use std::time::{Duration, Instant};

/// A core's command statistics and slow log.
pub struct Timing {
    /// When the running command started.
    mark: Moment,
    pub commands: CommandStats,
    pub slow: SlowLog,
    large_requests: SlowLog,
    large_replies: SlowLog,
    /// Larger replies are shown to the `Logger`: those for COMMANDLOG, and all while hot keys are recorded.
    pub(crate) reply_threshold: i64,
    pub(crate) traffic: Traffic,
    /// Those of answered commands. On many cores, nearly every command needs one.
    #[expect(clippy::vec_box, reason = "the boxes are what is used again")]
    spare_timers: Vec<Box<CommandTimer>>,
}

impl Default for Timing {
    fn default() -> Timing {
        Timing {
            mark: Moment::now(),
            commands: CommandStats::default(),
            slow: SlowLog::default(),
            large_requests: SlowLog::default(),
            large_replies: SlowLog::default(),
            reply_threshold: 0,
            traffic: Traffic::default(),
            spare_timers: Vec::new(),
        }
    }
}

/// Notes a command for LATENCY, if it has taken long enough.
#[inline]
pub(crate) fn note_latency(owner: &mut Owner, commands: &CommandTable, called: CommandNames, nanos: u64) {
    let threshold_ms = owner.context.events.threshold_ms;
    if threshold_ms > 0 && nanos / 1_000_000 >= threshold_ms {
        let is_fast = commands.find(called[0].as_bytes()).is_some_and(|run| run.spec().has(flag::FAST));
        let event = if is_fast { Event::FastCommand } else { Event::Command };
        owner.context.events.note(event, nanos, owner.context.clock.now_ms());
    }
}

/// Stopwatch for the stages of one turn.
pub struct Stages {
    mark: Instant,
    took: [Duration; 4],
}

impl Stages {
    pub fn begin() -> Stages {
        Stages { mark: Instant::now(), took: [Duration::ZERO; 4] }
    }

    /// Attributes the time since the last call to `stage`.
    pub fn end(&mut self, stage: TurnStage) {
        let now = Instant::now();
        self.took[stage as usize] = now - self.mark;
        self.mark = now;
    }

    /// Records a turn in which something was done. The turn's length excludes the ring stage, in which the
    /// kernel may wait.
    pub fn note(self, owner: &mut Owner) {
        for (times, took) in owner.context.times.turns.iter_mut().zip(self.took) {
            times.note(took);
        }
        let now_ms = owner.context.clock.now_ms();
        let ours = self.took.iter().sum::<Duration>() - self.took[TurnStage::Ring as usize];
        owner.context.events.note(Event::Turn, ours.as_nanos() as u64, now_ms);
        owner.context.events.note(
            Event::Commit,
            self.took[TurnStage::Commit as usize].as_nanos() as u64,
            now_ms,
        );
        owner.context.stats.turns += 1;
        owner.context.stats.turn_max_us = owner.context.stats.turn_max_us.max(ours.as_micros() as u64);
    }
}

impl Timing {
    pub(crate) fn new(config: &Config) -> Timing {
        Timing { reply_threshold: config.commandlog_reply_larger_than, ..Timing::default() }
    }

    pub(crate) fn configure(&mut self, config: &Config, is_recording: bool) {
        self.reply_threshold = if is_recording { 0 } else { config.commandlog_reply_larger_than };
    }

    /// For how long the current command has run.
    pub(crate) fn running_nanos(&self) -> u64 {
        self.mark.elapsed()
    }

    pub fn log(&mut self, log: CommandLog) -> &mut SlowLog {
        match log {
            CommandLog::Slow => &mut self.slow,
            CommandLog::LargeRequest => &mut self.large_requests,
            CommandLog::LargeReply => &mut self.large_replies,
        }
    }

    /// Resets the clock before the commands of a connection run.
    pub fn start_clock(&mut self) {
        self.mark = Moment::now();
    }

    /// When the last command ended. Unlike a reading of the clock, this costs nothing.
    #[inline]
    pub(crate) fn last_moment(&self) -> Moment {
        self.mark
    }

    /// Ends a command that was answered at once; returns how many nanoseconds it took.
    pub fn lap(&mut self) -> u64 {
        let before = std::mem::replace(&mut self.mark, Moment::now());
        self.mark.since(before)
    }

    /// Ends a command that is measured elsewhere; returns when it began.
    pub fn skip(&mut self) -> Moment {
        std::mem::replace(&mut self.mark, Moment::now())
    }

    /// Starts the timer of a command that will be answered later. Its `words` are to be set.
    #[inline]
    pub fn start_timer(&mut self, called: CommandNames, stage: Stage) -> Box<CommandTimer> {
        let at = self.skip();
        let Some(mut timer) = self.spare_timers.pop() else {
            return CommandTimer::since(at, called, stage, LoggedArgs::default());
        };
        timer.reuse(at, called, stage);
        timer
    }

    /// As `start_timer`, and keeps the command's words if a log may need them.
    #[inline]
    pub(crate) fn start_timer_with_words<'a>(
        &mut self,
        config: &Config,
        called: CommandNames,
        stage: Stage,
        (count, word): (usize, impl Fn(usize) -> &'a [u8]),
    ) -> Box<CommandTimer> {
        let logged = config.slowlog_log_slower_than_us >= 0
            || config.commandlog_request_larger_than >= 0
            || config.commandlog_reply_larger_than >= 0;
        let mut timer = self.start_timer(called, stage);
        match logged {
            true => timer.words.set(count, word),
            false => timer.words = LoggedArgs::default(),
        }
        timer
    }

    #[inline]
    pub(crate) fn recycle(&mut self, timer: Box<CommandTimer>) {
        /// The words of a longer command would keep too much memory.
        const REQUEST_MAX_BYTES: u64 = 1024;
        if self.spare_timers.len() < SPARE_TIMERS_MAX && timer.words.request_bytes <= REQUEST_MAX_BYTES {
            self.spare_timers.push(timer);
        }
    }
}
