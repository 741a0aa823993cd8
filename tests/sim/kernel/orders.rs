//! The faults that the first program can order, each by one write to `/dev/sim`. M and N are machines.
//!
//! | Order | Effect |
//! |---|---|
//! | `power-cut M` | Its processes and connections vanish, and its disk loses any part of what was not synced. |
//! | `pause M`, `resume M` | None of its threads runs in between. |
//! | `cut M N` | Packets from M to N are held back. |
//! | `hold M N` | The same for about half of the connections that are open now, as when one of several routes fails. |
//! | `heal M` | The packets of M arrive again, also the old ones. |
//! | `reset M N` | The connections between them are reset. |
//! | `hold M N COUNT`, `reset M N COUNT` | Until `heal`, that happens to a connection at one of so many packets from M to N. |
//! | `fill M BYTES [copy-on-write]`, `empty M` | Its disk has only so much room left, or enough again. |
//! | `slow M MILLISECONDS` | Each sync takes so much longer. |
//! | `starve M MILLISECONDS` | About a quarter of its threads go on up to so much too late after each wait, as when CPUs are scarce. 0 ends that. |
//! | `flip M FILE OFFSET`, `zero M FILE OFFSET` | A bit of that byte flips, or its block of 4 KiB becomes zeroes, if that is synced. |
//! | `sync M` | All that it has written is on its disk. |
//! | `snapshot M DIRECTORY COPY` | The directory is copied between two of its calls. |
//! | `step M MILLISECONDS` | Its wall clock jumps, also back. |
//! | `wobble M MILLISECONDS` | Its wall clock jumps back and forth by so much, several times a millisecond. 0 ends that. |
//! | `drift M MILLIONTHS` | Its clocks are so much too fast, or too slow. |
//! | `aim M TARGET COUNT EFFECT` | So many calls of a kind pass: `read`, `write`, `sync`, `name` or `send`. The next one fails (`error`), or is its last (`kill`, `power-cut`). |
//! | `spare M` | Takes `aim` back. |
//! | `await M MILLISECONDS [MESSAGE]` | Returns when M logs that message, or after so long. Without one, a few random messages end the wait, and the others the likelier the rarer they are. M may be 0, for the rare messages of all machines. |

use super::disk::{Harm, snapshot};
use super::machine::{Aim, Effect, Flaky, Machine, Starving, Target};
use super::state::{Caller, Kernel, MILLISECOND, Outcome, SECOND, Wait};

pub const DEVICE: &str = "/dev/sim";

fn machine(word: &str) -> Option<usize> {
    word.parse().ok().filter(|machine| *machine < Machine::COUNT)
}

fn aim(target: &str, count: &str, effect: &str) -> Option<Aim> {
    use {Effect::*, Target::*};
    let targets = [("read", Read), ("write", Write), ("sync", Sync), ("name", Name), ("send", Send)];
    let effects = [("kill", Kill), ("power-cut", PowerCut), ("error", Error)];
    Some(Aim {
        target: targets.into_iter().find(|(name, _)| *name == target)?.1,
        passing: count.parse().ok()?,
        effect: effects.into_iter().find(|(name, _)| *name == effect)?.1,
    })
}

impl Kernel {
    /// `None` if the order is not understood.
    pub fn obey(&mut self, caller: &Caller, order: &str) -> Option<Outcome> {
        let words: Vec<&str> = order.split(' ').collect();
        let [verb, number, rest @ ..] = &words[..] else { return None };
        let number = machine(number)?;
        let (now, it) = (self.now, &mut self.machines[number]);
        match (*verb, rest) {
            ("power-cut", []) if number > 0 => {
                self.end_machine(number, true).expect("its processes can be killed")
            }
            ("pause", []) if number > 0 => it.is_paused = true,
            ("resume", []) => self.resume(number),
            ("cut", [other]) => it.unreached |= 1 << machine(other)?,
            ("hold", [other]) => self.hold_some(number, machine(other)?),
            ("heal", []) => self.heal(number),
            ("reset", [other]) => self.reset_between(number, machine(other)?),
            ("hold" | "reset", [other, count]) => {
                let packets = count.parse().ok().filter(|count| *count > 0)?;
                it.flaky = Some(Flaky { to: machine(other)?, packets, resets: *verb == "reset" });
            }
            ("wobble", [time]) => it.clock.wobble = time.parse::<u64>().ok()? * MILLISECOND,
            ("fill", [bytes, kind @ ..]) => {
                (it.disk.room, it.disk.copies_on_write) =
                    (Some(bytes.parse().ok()?), kind == ["copy-on-write"]);
            }
            ("flip" | "zero", [file, offset]) => {
                let harm = if *verb == "flip" { Harm::Flip(self.rng.u8(..8)) } else { Harm::Zero };
                it.disk.damage(file.as_ref(), offset.parse().ok()?, harm).ok()?;
            }
            ("sync", []) => it.disk.sync_all(),
            ("snapshot", [directory, copy]) => snapshot(directory.as_ref(), copy.as_ref()).ok()?,
            ("empty", []) => it.disk.room = None,
            ("slow", [time]) => it.slowness = time.parse::<u64>().ok()? * MILLISECOND,
            ("starve", ["0"]) => it.starving = None,
            ("starve", [time]) => {
                let threads = self.rng.u64(..) & self.rng.u64(..);
                it.starving = Some(Starving { threads, longest: time.parse::<u64>().ok()? * MILLISECOND });
            }
            ("step", [time]) => {
                let clock = it.clock.at(now);
                clock.wall = clock.wall.checked_add_signed(time.parse::<i64>().ok()? * MILLISECOND as i64)?;
            }
            ("drift", [millionths]) => it.clock.at(now).drift = millionths.parse().ok()?,
            ("aim", [target, count, effect]) if number > 0 => it.aim = Some(aim(target, count, effect)?),
            ("spare", []) => (it.aim, it.is_doomed) = (None, false),
            ("await", [time, message @ ..]) => {
                return Some(self.await_log(caller, number, time.parse().ok()?, message.join(" ")));
            }
            _ => return None,
        }
        Some(Outcome::Return(order.len() as i64))
    }

    fn resume(&mut self, machine: usize) {
        self.machines[machine].is_paused = false;
        self.wake_all(Wait::Resume(machine));
    }

    /// The kill or the power cut that was aimed at the machine.
    pub fn strike(&mut self, machine: usize) -> Result<(), String> {
        let aim = self.machines[machine].aim.take().expect("only an aim dooms a machine");
        self.end_machine(machine, aim.effect == Effect::PowerCut)
    }

    fn end_machine(&mut self, number: usize, cuts_power: bool) -> Result<(), String> {
        self.machines[number].is_off |= cuts_power;
        let is_on_it =
            |kernel: &Kernel| kernel.processes.iter().find(|(_, of)| of.machine == number).map(|(id, _)| *id);
        while let Some(process) = is_on_it(self) {
            self.signal(process, libc::SIGKILL)?;
        }
        self.resume(number);
        if cuts_power {
            let machine = &mut self.machines[number];
            machine.boots += 1;
            machine.clock.at(self.now).monotonic = 20 * SECOND;
            machine.disk.cut_power(&mut self.rng).map_err(|error| format!("cutting the power: {error}"))?;
        }
        Ok(())
    }

    pub fn switch_on(&mut self, machine: usize) {
        if std::mem::take(&mut self.machines[machine].is_off) {
            self.send_again();
        }
    }
}
