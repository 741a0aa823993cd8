//! The table of all commands, by name in any case.

use crate::admin;
use crate::request::Run;
use hashbrown::HashTable;
use haypile_base::metrics::commands::CommandNames;
use haypile_base::resp::args::Args;
use haypile_commands::acl;
use haypile_commands::command::{self, Keys, Spec};
use haypile_commands::program;

pub struct CommandTable {
    by_name: HashTable<(Name, Run)>,
}

impl Default for CommandTable {
    fn default() -> Self {
        program::know_others(admin::all().map(|command| &command.spec));
        acl::commands::know(specs().into_iter());
        let keys = command::all().map(Run::Keys);
        let front = admin::all().map(Run::Front);
        let mut by_name = HashTable::new();
        for run in keys.chain(front) {
            let name = Name::of(run.spec().name.as_bytes());
            by_name.insert_unique(name.hash(), (name, run), |(name, _)| name.hash());
        }
        CommandTable { by_name }
    }
}

/// The length of a name and its first eight bytes, folded to lower case. Bytes other than letters may
/// collide.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Name {
    head: u64,
    len: usize,
}

impl Name {
    fn of(name: &[u8]) -> Name {
        const LOWER: u64 = u64::from_le_bytes([b' '; 8]);
        let mut head = [0; 8];
        name.iter().zip(&mut head).for_each(|(from, to)| *to = *from);
        Name { head: u64::from_le_bytes(head) | LOWER, len: name.len() }
    }

    fn hash(self) -> u64 {
        const MIX: u64 = 0x9e37_79b9_7f4a_7c15;
        let mixed = self.head.wrapping_add(self.len as u64).wrapping_mul(MIX);
        mixed ^ mixed >> 32
    }
}

impl CommandTable {
    pub fn find(&self, name: &[u8]) -> Option<Run> {
        let wanted = Name::of(name);
        let is_it = |(known, run): &(Name, Run)| {
            *known == wanted && run.spec().name.as_bytes().eq_ignore_ascii_case(name)
        };
        self.by_name.find(wanted.hash(), is_it).map(|(_, run)| *run)
    }

    /// As `find`, for a whole call. A subcommand that has a key (MEMORY USAGE) is a command of its own,
    /// unlike its siblings.
    pub fn find_call(&self, args: &Args<'_>) -> Option<Run> {
        let run = self.find(args.get(0))?;
        let Run::Front(command) = run else { return Some(run) };
        let about_key = |sub: &&Spec| !matches!(sub.keys, Keys::None) && args.is(1, sub.name);
        if args.len() < 2 || !command.spec.subcommands.iter().any(|sub| about_key(&sub)) {
            return Some(run);
        }
        let name = format!("{}|{}", command.spec.name, String::from_utf8_lossy(args.get(1)));
        self.find(name.as_bytes())
    }

    /// The `Spec` with the number of arguments and the flags for this call: that of the subcommand, where
    /// there is one.
    pub fn spec_of(&self, run: Run, args: &Args<'_>) -> Option<&'static Spec> {
        let spec = run.spec();
        if spec.subcommands.is_empty() || args.len() < 2 {
            return Some(spec);
        }
        spec.subcommands.iter().find(|sub| args.is(1, sub.name))
    }

    /// Whether a command of this name may write, and has none of the flags `except`. An unknown one may.
    pub(crate) fn may_write(&self, name: &str, except: u32) -> bool {
        let writes = |spec: &Spec| spec.may_replicate() && !spec.has(except);
        let spec = self.find(name.as_bytes()).map(|run| run.spec());
        spec.is_none_or(|spec| writes(spec) || spec.subcommands.iter().any(writes))
    }

    /// What a call names. `None` if there is no such command or subcommand.
    pub fn called(&self, args: &Args<'_>) -> Option<CommandNames> {
        let run = self.find_call(args)?;
        self.spec_of(run, args).map(|_| run.spec().called(args))
    }
}

/// All commands, sorted by name. Subcommands are in the `Spec` of their command.
pub fn specs() -> Vec<&'static Spec> {
    let keys = command::all().map(|command| &command.spec).filter(|spec| !spec.name.contains('|'));
    let front = admin::all().map(|command| &command.spec);
    let mut specs: Vec<_> = keys.chain(front).collect();
    specs.sort_by_key(|spec| spec.name);
    specs
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::resp::testing::Words;
    use haypile_commands::acl::key_use;
    use haypile_commands::command::flag::{ANY_KEY, DANGEROUS, WRITE};
    use haypile_commands::program::caller::Caller;

    #[test]
    fn what_writes_to_keys_that_it_does_not_name_is_dangerous() {
        for spec in specs().into_iter().filter(|spec| spec.has(WRITE) && spec.has(ANY_KEY)) {
            assert!(spec.has(DANGEROUS), "{}", spec.name);
        }
    }

    #[test]
    fn every_name_is_a_command() {
        for name in key_use::listed_commands() {
            let (top, sub) = name.split_once('|').unwrap_or((name, ""));
            let spec = specs().into_iter().find(|spec| spec.name == top).unwrap_or_else(|| panic!("{name}"));
            assert!(sub.is_empty() || spec.subcommands.iter().any(|spec| spec.name == sub), "{name}");
        }
    }

    #[test]
    fn an_unknown_user_may_do_nothing() {
        drop(CommandTable::default());
        let may = |argument: &[u8], line: &str| {
            Caller::parse(argument).is_none_or(|caller| caller.may(&Words::new(line).args()))
        };
        assert!(may(b"", "GET k") && may(b"default id=1", "GET k"));
        assert!(!may(b"ann id=1", "GET k") && !may(b"ann", "GET k") && !may(b" ", "GET k"));
        let foreign = |rules: &[u8]| Caller::foreign(b"ann", rules, b"id=1");
        assert!(may(&foreign(b"~k +get"), "GET k") && !may(&foreign(b"~k +get"), "GET other"));
        assert!(may(&foreign(b"-@all (~k resetchannels +get)"), "GET k"));
        assert!(!may(&foreign(b"~* +@all nonsense"), "GET k") && !may(&foreign(b""), "GET k"));
    }
}
