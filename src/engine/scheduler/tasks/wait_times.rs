//! For SLOWLOG STAGES: what a task has waited for, by the clock of the turns.

use crate::scheduler::context::Context;
use crate::scheduler::messages::{ClientId, Message};
use haypile_base::metrics::slow::Cause;

#[derive(Default)]
pub(super) struct WaitTimes {
    /// What it waits for, and since when.
    current: Option<(Cause, u64)>,
    micros: [u64; Cause::COUNT],
    longest: Option<Cause>,
}

impl WaitTimes {
    pub fn begin(&mut self, cause: Cause, context: &Context) {
        self.end(context);
        self.current = Some((cause, context.clock.monotonic_us()));
    }

    /// Including the wait that goes on.
    pub fn total_ms(&self, context: &Context) -> u64 {
        let current_us = self.current.map_or(0, |(_, since_us)| context.clock.monotonic_us() - since_us);
        (self.micros.iter().sum::<u64>() + current_us) / 1000
    }

    fn end(&mut self, context: &Context) {
        let Some((cause, since_us)) = self.current.take() else { return };
        self.micros[cause as usize] += context.clock.monotonic_us() - since_us;
        self.longest = self.longest.into_iter().chain([cause]).max_by_key(|of| self.micros[*of as usize]);
    }
}

/// Tells the cores of clients about long waits, ahead of the replies.
#[derive(Default)]
pub struct LongWaits {
    /// A shorter wait does not explain why a command is in the slow log. None: the slow log is off.
    pub(crate) min_us: Option<u64>,
    /// For this core: the connection, the number of the reply, and the cause.
    pub own: Vec<(u64, u64, Cause)>,
}

impl LongWaits {
    /// The main cause, if a task has waited long.
    pub(super) fn cause(&self, mut times: WaitTimes, context: &Context) -> Option<Cause> {
        times.end(context);
        (times.micros.iter().sum::<u64>() >= self.min_us?).then_some(times.longest?)
    }

    pub(super) fn report(&mut self, client: ClientId, seq: u64, cause: Option<Cause>, context: &mut Context) {
        match cause.filter(|_| !ClientId::is_own(client.conn)) {
            None => {}
            Some(cause) if client.core == context.setting.core => self.own.push((client.conn, seq, cause)),
            Some(cause) => context.send(client.core, Message::Waited { conn: client.conn, seq, cause }),
        }
    }
}
