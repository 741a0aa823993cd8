//! Asks all cores a question, from a thread that is not a core.

use haypile_base::limits;
use haypile_base::slot::CoreId;
use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse, Message};
use haypile_frontend::conn::lane::LaneMessage;
use haypile_io::runtime::doorbell::Doorbell;
use haypile_io::runtime::lanes::Lanes;
use haypile_io::runtime::sleeper::Sleeper;
use std::time::Instant;

/// The admin thread's lanes to the cores. Its number follows the last core's; the replication thread's comes
/// after it.
pub struct Cores {
    lanes: Lanes<LaneMessage>,
    doorbells: Vec<Doorbell>,
    sleeper: Sleeper,
    cores: usize,
    ticket: u64,
}

impl Cores {
    /// `lanes`: the admin thread's. `doorbells`: those of the cores, in order.
    pub fn new(lanes: Lanes<LaneMessage>, doorbells: Vec<Doorbell>, sleeper: Sleeper, cores: u16) -> Cores {
        let cores = usize::from(cores);
        assert!(lanes.core() == cores && doorbells.len() >= cores, "the cores come first");
        Cores { lanes, doorbells, sleeper, cores, ticket: 0 }
    }

    /// Returns every core's answer, in order. Waits for a bounded time; the error then names the cores that
    /// have not answered.
    pub fn ask(&mut self, ask: &CoreRequest) -> Result<Vec<CoreResponse>, String> {
        self.ticket += 1;
        let from = CoreId(self.cores as u16);
        for core in 0..self.cores {
            if self.lanes.congested(core) {
                return Err(format!("core {core} has not taken earlier questions\n"));
            }
            let message = Message::Ask { from, ticket: self.ticket, ask: ask.clone() };
            self.lanes.send(core, LaneMessage::Message(message));
        }
        let doorbells = &self.doorbells;
        self.lanes.flush(|core| doorbells[core].ring());
        let mut tells: Vec<Option<CoreResponse>> = (0..self.cores).map(|_| None).collect();
        let until = Instant::now() + limits::ADMIN_ANSWER_WAIT;
        loop {
            let ticket = self.ticket;
            self.lanes.receive(limits::MESSAGES_PER_TURN_MAX, |_, parcel| {
                // Answers to an earlier question, which was given up, are ignored.
                if let LaneMessage::Message(Message::Tell { ticket: of, core, tell }) = parcel
                    && of == ticket
                {
                    tells[usize::from(core.0)] = Some(tell);
                }
            });
            if tells.iter().all(Option::is_some) {
                return Ok(tells.into_iter().flatten().collect());
            }
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                let silent = tells.iter().enumerate().filter(|(_, tell)| tell.is_none());
                return Err(silent.map(|(core, _)| format!("core {core} does not answer\n")).collect());
            }
            let lanes = &self.lanes;
            self.sleeper
                .sleep(left, || lanes.waiting())
                .map_err(|error| format!("waiting for the cores failed: {error}\n"))?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_io::runtime::lanes::Mesh;

    /// Of two cores, the first answers one question and the second never answers.
    #[test]
    fn a_core_that_stands_still_is_named() {
        let mut mesh = Mesh::new(3, 4);
        let behind = mesh.pop().expect("made a line above");
        let _silent = mesh.pop();
        let mut answering = mesh.pop().expect("made above");
        let sleeper = Sleeper::new().expect("an eventfd");
        let (bell, bells) = (sleeper.doorbell(), vec![sleeper.doorbell(); 2]);
        let mut cores = Cores::new(behind, bells, sleeper, 2);
        let core = std::thread::spawn(move || {
            let mut questions = Vec::new();
            while questions.is_empty() {
                answering.receive(4, |_, parcel| questions.push(parcel));
                std::thread::yield_now();
            }
            let Some(LaneMessage::Message(Message::Ask { ticket, .. })) = questions.pop() else {
                panic!("a question comes");
            };
            answering.send(
                2,
                LaneMessage::Message(Message::Tell { ticket, core: CoreId(0), tell: CoreResponse::Done }),
            );
            answering.flush(|_| bell.ring());
        });
        let silent = cores.ask(&CoreRequest::Stats).map(|tells| tells.len());
        assert_eq!(silent, Err("core 1 does not answer\n".to_owned()));
        core.join().expect("it has answered");
    }
}
