//! What the counters in a Redis's INFO say of its clients' writes, also of those that raise no keyspace event.

use super::side::Side;
use crate::tools::migrate::source::redis::client::{Info, forbids_command};

/// They change keys without naming them.
const EMPTYING: [&str; 3] = ["flushall", "flushdb", "swapdb"];
/// The beginnings of the names of other commands whose changes raise no event, or not always.
const SILENT: [&str; 9] =
    ["xack", "xautoclaim", "xclaim", "xnack", "xreadgroup", "xcfgset", "xsetid", "bf.", "debug"];

/// The beginnings of the names of commands that this program, replicas and monitors send, and that write no key.
const HARMLESS: [&str; 22] = [
    "asking",
    "auth",
    "client",
    "cluster",
    "command",
    "config",
    "dbsize",
    "dump",
    "exec",
    "exists",
    "function|dump",
    "hello",
    "info",
    "multi",
    "pexpiretime",
    "ping",
    "psubscribe",
    "pttl",
    "replconf",
    "scan",
    "select",
    "time",
];

/// Each text changes whenever such a write has run. None if a primary does not say.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Activity {
    /// Any write. It changes at the end of a save too.
    pub writes: Option<String>,
    /// Any write, and most reads.
    calls: Option<String>,
    pub emptying: Option<String>,
    pub silent: Option<String>,
}

impl Activity {
    pub fn read(source: &mut dyn Side) -> Result<Activity, String> {
        let mut all = Vec::new();
        for primary in source.primaries() {
            let mut section = |name| match primary.ask(0, &["INFO", name]) {
                Err(why) if forbids_command(&why) => Ok(String::new()),
                asked => asked.map(|reply| reply.text()),
            };
            all.push(Activity::of(&Info::parse(&section("persistence")?), &section("commandstats")?));
        }
        let joined = |part: fn(&Activity) -> Option<&str>| all.iter().map(part).collect::<Option<Vec<_>>>();
        Ok(Activity {
            writes: joined(|of| of.writes.as_deref()).map(|parts| parts.join("\n")),
            calls: joined(|of| of.calls.as_deref()).map(|parts| parts.join("\n")),
            emptying: joined(|of| of.emptying.as_deref()).map(|parts| parts.join("\n")),
            silent: joined(|of| of.silent.as_deref()).map(|parts| parts.join("\n")),
        })
    }

    pub fn has_writes_since(&self, before: &Activity) -> bool {
        let has_no_calls = self.calls.is_some() && self.calls == before.calls;
        (&self.emptying, &self.silent) != (&before.emptying, &before.silent)
            || self.writes != before.writes && !has_no_calls
    }

    fn of(persistence: &Info, commandstats: &str) -> Activity {
        let [changes, saved] =
            ["rdb_changes_since_last_save", "rdb_last_save_time"].map(|name| persistence.field(name));
        let mut stats: Vec<&str> = commandstats
            .lines()
            .filter_map(|line| line.strip_prefix("cmdstat_")?.split(',').next())
            .collect();
        stats.sort_unstable();
        let calls = |names: &[&str], wanted: bool| {
            let is_named =
                |stat: &&str| names.iter().any(|name| stat.to_ascii_lowercase().starts_with(name)) == wanted;
            (!stats.is_empty()).then(|| stats.iter().copied().filter(is_named).collect::<String>())
        };
        Activity {
            writes: (!changes.is_empty()).then(|| format!("{changes} {saved}")),
            calls: calls(&HARMLESS, false),
            emptying: calls(&EMPTYING, true),
            silent: calls(&SILENT, true),
        }
    }
}
