//! Measures a command that will be answered later.

use haypile_base::clock::Moment;
use haypile_base::metrics::commands::CommandNames;
use haypile_base::metrics::slow::{LoggedArgs, Stage};

#[derive(Debug)]
pub struct CommandTimer {
    pub called: CommandNames,
    at: Moment,
    /// Set while the command waits on purpose: how many nanoseconds it had run before.
    ran: Option<u64>,
    pub stage: Stage,
    /// The arguments for the slow log and COMMANDLOG; empty if all logs are off.
    pub words: LoggedArgs,
    /// The user has lost the right to run the command while it was blocked, so it counts as rejected, not as run.
    pub is_forbidden: bool,
    /// What this node runs for it now: the command itself, or a step of an EXEC. `None` while it waits for
    /// another node.
    pub runs_here: Option<&'static str>,
}

impl CommandTimer {
    /// For a command that began before.
    pub fn since(at: Moment, called: CommandNames, stage: Stage, words: LoggedArgs) -> Box<CommandTimer> {
        let runs_here = Some(called[0]);
        Box::new(CommandTimer { called, at, ran: None, stage, words, is_forbidden: false, runs_here })
    }

    #[inline]
    pub(crate) fn reuse(&mut self, at: Moment, called: CommandNames, stage: Stage) {
        (self.called, self.at, self.ran, self.stage) = (called, at, None, stage);
        (self.is_forbidden, self.runs_here) = (false, Some(called[0]));
    }

    pub fn name(&self) -> &'static str {
        self.called[0]
    }

    /// Stops the timer: from now on the command waits on purpose, for a key or for replicas.
    pub fn pause(&mut self) {
        self.ran.get_or_insert(self.at.elapsed());
    }

    pub fn is_paused(&self) -> bool {
        self.ran.is_some()
    }

    /// Starts the timer again: of a command that runs several times only the last run counts.
    pub fn restart(&mut self) {
        (self.at, self.ran) = (Moment::now(), None);
    }

    /// Nanoseconds.
    pub fn took(&self) -> u64 {
        self.ran.unwrap_or_else(|| self.at.elapsed())
    }
}

#[cfg(test)]
impl CommandTimer {
    pub fn nothing() -> Box<CommandTimer> {
        CommandTimer::since(Moment::now(), ["ping", ""], Stage::Run, LoggedArgs::default())
    }
}
