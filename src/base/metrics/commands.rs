//! Statistics by command on one core: calls, durations, failures.

use super::micros::Micros;
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;

/// The names of a command and of its subcommand. The latter is empty if there is none.
pub type CommandNames = [&'static str; 2];

/// The name under which Redis shows a call, such as `get` or `config|get`.
pub fn full_name(called: CommandNames) -> String {
    called.join("|").trim_end_matches('|').to_owned()
}

/// A command's name without its subcommand's.
pub fn command_of(full_name: &str) -> &str {
    full_name.split_once('|').map_or(full_name, |(command, _)| command)
}

/// The statistics of one command.
#[derive(Clone, Debug, Default)]
pub struct CommandStat {
    /// Calls that were answered, and how long they took.
    pub times: Micros,
    /// Calls that were answered with an error when they ran.
    pub failed: u64,
    /// Calls that were refused before they ran.
    pub rejected: u64,
}

/// The commands called since the start or the last CONFIG RESETSTAT.
#[derive(Clone, Debug, Default)]
pub struct CommandStats {
    all: Vec<(CommandNames, CommandStat)>,
    by_name: FxHashMap<CommandNames, usize>,
    /// An index by the address of the names, which is faster than hashing them for each command.
    by_address: FxHashMap<[usize; 2], usize>,
    /// The last one found there: the next is often the same.
    last: Option<([usize; 2], usize)>,
}

impl CommandStats {
    /// A command has been answered.
    pub fn ran(&mut self, called: CommandNames, nanos: u64, failed: bool) {
        let stat = self.of(called);
        stat.times.note_nanos(nanos);
        stat.failed += u64::from(failed);
    }

    /// A command was refused.
    pub fn rejected(&mut self, called: CommandNames) {
        self.of(called).rejected += 1;
    }

    fn of(&mut self, called: CommandNames) -> &mut CommandStat {
        // Two names may start at the same address, so the length is mixed in.
        let address = called.map(|name| name.as_ptr().addr() ^ name.len() << 56);
        let at = match self.last {
            Some((last, at)) if last == address => at,
            _ => self.find(called, address),
        };
        &mut self.all[at].1
    }

    fn find(&mut self, called: CommandNames, address: [usize; 2]) -> usize {
        let at = *self.by_address.entry(address).or_insert_with(|| {
            *self.by_name.entry(called).or_insert_with(|| {
                self.all.push((called, CommandStat::default()));
                self.all.len() - 1
            })
        });
        self.last = Some((address, at));
        at
    }

    /// Adds another core's statistics.
    pub fn add(&mut self, other: &CommandStats) {
        for (called, theirs) in &other.all {
            let ours = self.of(*called);
            ours.times.add(&theirs.times);
            ours.failed += theirs.failed;
            ours.rejected += theirs.rejected;
        }
    }

    /// By full name.
    pub fn sorted(&self) -> BTreeMap<String, &CommandStat> {
        self.all.iter().map(|(called, stat)| (full_name(*called), stat)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cores_add_up() {
        let (mut one, mut two) = (CommandStats::default(), CommandStats::default());
        one.ran(["get", ""], 1_500, false);
        two.ran(["get", ""], 500, true);
        two.rejected(["set", ""]);
        two.ran(["config", "get"], 500, false);
        one.add(&two);
        let all = one.sorted();
        let get = all["get"];
        assert_eq!((get.times.count(), get.times.nanos(), get.failed), (2, 2_000, 1));
        assert_eq!((get.times.upto(1), get.times.max_us()), (1, 2));
        assert_eq!((all["config|get"].times.count(), all.len()), (1, 3));
        assert_eq!((all["set"].times.count(), all["set"].rejected), (0, 1));
    }
}
