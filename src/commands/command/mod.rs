//! The commands on keys. Each is a `KeyCommand`: a `Spec` with its properties, and a handler function. There
//! is about one file for each of Redis's command groups. The crate's documentation shows how to add a
//! command.
//!
//! Handlers are synchronous functions over `Tx`. They know no sockets, cores, clocks or RocksDB. Commands
//! about the connection or the server have the same kind of `Spec`, and are in the frontend crate's `admin`
//! module.

use haypile_base::error::{ClientError, Stop};
use haypile_base::keyevent::Classes;
use haypile_base::metrics::LookUps;
use haypile_base::metrics::commands::CommandNames;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::TableId;
use haypile_storage::store::NAME_MAX_BYTES;
use haypile_storage::store::effects::Origin;
use haypile_storage::store::tx::{Scope, Tx};
use smallvec::SmallVec;

pub mod answer;
pub mod bitmap;
pub mod bloom;
pub mod codis;
#[cfg(test)]
pub(crate) mod cold_tests;
mod compare;
mod draws;
pub mod dump;
pub mod execute;
pub mod expire;
pub mod geo;
pub mod hash;
pub mod hash_expire;
mod hash_fields;
pub mod hyperloglog;
mod increx;
pub mod json;
pub mod keyspace;
pub mod lcs;
pub mod list;
pub mod list_move;
mod look_ups;
#[cfg(test)]
mod many_tests;
pub mod memory;
pub mod object;
pub mod options;
pub mod pika;
pub mod set;
pub mod sort;
pub mod stream;
pub mod string;
mod string_if;
pub mod timeout;
pub mod zset;
pub mod zset_combine;
pub mod zset_range;

/// Properties of commands, so that admission and routing need not ask the handler.
pub mod flag {
    /// Changes data.
    pub const WRITE: u32 = 1;
    /// Reads keys and changes none.
    pub const READONLY: u32 = 1 << 1;
    /// May add data, so a full disk refuses it.
    pub const DENYOOM: u32 = 1 << 2;
    /// In Redis's ACL category `@admin`.
    pub const ADMIN: u32 = 1 << 3;
    /// In Redis's ACL category `@fast`. Such a command about the server may run before the earlier commands of its
    /// connection are answered, and such a write to one key may join a write batch.
    pub const FAST: u32 = 1 << 4;
    /// Allowed before the client has logged in.
    pub const NO_AUTH: u32 = 1 << 5;
    /// Allowed while the node answers LOADING.
    pub const LOADING: u32 = 1 << 6;
    /// Redis's flag for commands that a replica runs without its primary.
    pub const STALE: u32 = 1 << 7;
    /// Scripts may not call it.
    pub const NOSCRIPT: u32 = 1 << 8;
    /// May block its client until a key is written.
    pub const BLOCKING: u32 = 1 << 9;
    /// Needs the whole strings of its keys, not only their rows, when the keys are on several shards.
    pub const WHOLE_VALUES: u32 = 1 << 10;
    /// As `WHOLE_VALUES`, for keys that may hold collections.
    pub const ANY_VALUES: u32 = 1 << 16;
    /// Its reply may be sent in parts while it is produced.
    pub const LONG_REPLY: u32 = 1 << 17;
    /// Error messages name its subcommands joined to the command as one word, as in Pika.
    pub const ONE_WORD: u32 = 1 << 18;
    /// In Redis's ACL category `@pubsub`.
    pub const PUBSUB: u32 = 1 << 11;
    /// In Redis's ACL category `@dangerous`.
    pub const DANGEROUS: u32 = 1 << 12;
    /// Redis's flag for commands that are allowed while a script is busy.
    pub const ALLOW_BUSY: u32 = 1 << 13;
    /// MONITOR does not show it.
    pub const SKIP_MONITOR: u32 = 1 << 14;
    /// Not allowed between MULTI and EXEC.
    pub const NO_MULTI: u32 = 1 << 15;
    /// Writes, but also returns what a key holds or held, so that its lookups count as hits and misses.
    pub const ANSWERS_TOO: u32 = 1 << 19;
    /// Its handler changes nothing, so it may run while earlier commands are unanswered, and may run again.
    pub const LOOKS_ONLY: u32 = 1 << 25;
    /// Is not a write, but may send something to replicas: a pub/sub message, or the writes of a script or
    /// transaction. Read-only scripts may not call it.
    pub const MAY_REPLICATE: u32 = 1 << 22;
    /// Between MULTI and EXEC it runs at once, instead of being queued.
    pub const RUNS_IN_MULTI: u32 = 1 << 24;
    /// Writes only when it names a second key, for its result: SORT and GEORADIUS.
    pub const MAY_STORE: u32 = 1 << 20;
    /// Uses keys that its arguments do not name: for users who may do everything with every key.
    pub const ANY_KEY: u32 = 1 << 26;
    /// Runs a script or function.
    pub const RUNS_SCRIPT: u32 = 1 << 30;
    /// Never joins a write batch: a Redis replica must receive it even if the next command overwrites its
    /// change.
    pub const OWN_RECORD: u32 = 1 << 23;
    /// Allowed to subscribers in RESP2.
    pub const WHILE_SUBSCRIBED: u32 = 1 << 21;
    /// Writes in steps, and takes none during a CLIENT PAUSE. So the pause must not wait for its end.
    pub const PAUSABLE: u32 = 1 << 27;
}

/// A key among a command's arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyArg {
    /// Index into the arguments.
    pub arg: usize,
    /// The table, if it is not the connection's, as in `COPY ... DB n`.
    pub table: Option<TableId>,
}

pub type KeyArgs = SmallVec<[KeyArg; 2]>;

pub type FindKeys = fn(&Args<'_>) -> Result<KeyArgs, ClientError>;

/// How to find a command's keys among its arguments.
#[derive(Clone, Copy)]
pub enum Keys {
    None,
    /// Redis's triple of first key, last key and step; a negative `last` counts from the end.
    Span {
        first: usize,
        last: i32,
        step: usize,
    },
    /// For commands that name a second table, or whose keys are at variable positions.
    Find(FindKeys),
    /// As `Find`; where `beyond` says so, the command also reads keys that only the data names.
    Beyond {
        find: FindKeys,
        beyond: fn(&Args<'_>) -> bool,
    },
}

impl Keys {
    /// Whether the command also reads keys that only the data names.
    pub fn go_beyond(&self, args: &Args<'_>) -> bool {
        matches!(self, Keys::Beyond { beyond, .. } if beyond(args))
    }

    /// The keys of a command. Its number of arguments must have been checked.
    pub fn of(&self, args: &Args<'_>) -> Result<KeyArgs, ClientError> {
        match *self {
            Keys::None => Ok(KeyArgs::new()),
            Keys::Span { first, last, step } => {
                let last =
                    if last < 0 { (args.len() as i64 + i64::from(last)) as usize } else { last as usize };
                Ok((first..=last).step_by(step).map(|arg| KeyArg { arg, table: None }).collect())
            }
            Keys::Find(find) | Keys::Beyond { find, .. } => find(args),
        }
    }
}

/// Redis's command groups, as COMMAND DOCS names them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    String,
    Bitmap,
    HyperLogLog,
    Hash,
    List,
    Set,
    SortedSet,
    Geo,
    Stream,
    Json,
    Bloom,
    Generic,
    Transactions,
    Scripting,
    Connection,
    Server,
    Cluster,
    PubSub,
}

/// The specification of a command: what is known without running it.
pub struct Spec {
    /// In lower case.
    pub name: &'static str,
    /// As in Redis: the exact number of arguments if positive, the minimum if negative; includes the name.
    pub arity: i32,
    pub flags: u32,
    pub keys: Keys,
    pub group: Group,
    pub since: &'static str,
    pub complexity: &'static str,
    pub summary: &'static str,
    pub subcommands: &'static [Spec],
}

/// Defaults for a command whose only key is its first argument; each file sets the group.
pub const ONE_KEY: Spec = Spec {
    name: "",
    arity: 0,
    flags: 0,
    keys: Keys::Span { first: 1, last: 1, step: 1 },
    group: Group::Generic,
    since: "1.0.0",
    complexity: "O(1)",
    summary: "",
    subcommands: &[],
};

impl Spec {
    /// Begins the specification of a command. What no further call sets is as in `defaults`.
    const fn of(defaults: Spec, name: &'static str, arity: i32, flags: u32) -> Spec {
        Spec { name, arity, flags, ..defaults }
    }

    const fn keys(self, keys: Keys) -> Spec {
        Spec { keys, ..self }
    }

    const fn since(self, since: &'static str) -> Spec {
        Spec { since, ..self }
    }

    const fn complexity(self, complexity: &'static str) -> Spec {
        Spec { complexity, ..self }
    }

    const fn summary(self, summary: &'static str) -> Spec {
        Spec { summary, ..self }
    }

    const fn subcommands(self, subcommands: &'static [Spec]) -> Spec {
        Spec { subcommands, ..self }
    }

    const fn run(self, run: Handler) -> KeyCommand {
        KeyCommand { spec: self, run }
    }

    pub fn has(&self, flag: u32) -> bool {
        self.flags & flag != 0
    }

    /// Whether it may send something to replicas. Such a command must not begin while writes are paused.
    pub fn may_replicate(&self) -> bool {
        self.has(flag::WRITE | flag::MAY_REPLICATE)
    }

    /// Internal: whether it may need space on the disk. A key that gets another name is written anew.
    #[doc(hidden)]
    pub fn may_take_space(&self) -> bool {
        self.has(flag::DENYOOM) || ["rename", "renamenx", "move"].contains(&self.name)
    }

    /// Whether this call may change data. One that does not holds up no reader.
    pub fn writes(&self, args: &Args<'_>) -> bool {
        let only_reads = || self.has(flag::MAY_STORE) && self.keys.of(args).is_ok_and(|keys| keys.len() < 2);
        self.has(flag::WRITE) && !only_reads()
    }

    /// Whether it changes no key but its first argument, is short, and may share a record.
    pub fn changes_one_key(&self) -> bool {
        // Redis does not count SET among the fast ones.
        let is_short = self.has(flag::FAST) || matches!(self.group, Group::String);
        is_short
            && self.flags & (flag::WRITE | flag::BLOCKING | flag::OWN_RECORD) == flag::WRITE
            && matches!(self.keys, Keys::Span { first: 1, last: 1, .. })
    }

    /// Whether its first argument is its only key, and it neither waits nor has subcommands.
    pub fn is_plain(&self) -> bool {
        matches!(self.keys, Keys::Span { first: 1, last: 1, .. })
            && !self.has(flag::BLOCKING)
            && self.subcommands.is_empty()
    }

    /// The lookups that count as hits and misses in INFO: as in Redis, only those of commands that return what
    /// keys hold.
    pub fn counted(&self, look_ups: LookUps) -> LookUps {
        if self.has(flag::READONLY | flag::ANSWERS_TOO) { look_ups } else { LookUps::default() }
    }

    /// This command's name and that of the subcommand in a call of it.
    #[inline]
    pub fn called(&self, args: &Args<'_>) -> CommandNames {
        let subcommand = self.subcommands.iter().find(|sub| args.len() > 1 && args.is(1, sub.name));
        [self.name, subcommand.map_or("", |sub| sub.name)]
    }

    /// Checks that no key name is too long to be stored. A command whose keys cannot be found says so itself.
    pub fn names_fit(&self, args: &Args<'_>) -> Result<(), ClientError> {
        let is_long = |at: usize| args.get(at).len() > NAME_MAX_BYTES;
        if (1..args.len()).any(is_long)
            && self.keys.of(args).unwrap_or_default().iter().any(|key| is_long(key.arg))
        {
            return Err(ClientError::KEY_TOO_LONG);
        }
        Ok(())
    }

    pub fn arity_allows(&self, count: usize) -> bool {
        let count = count as i64;
        let arity = i64::from(self.arity);
        if arity >= 0 { count == arity } else { count >= -arity }
    }
}

/// The key after a subcommand, if the call is long enough to have one.
fn key_after_subcommand(args: &Args<'_>) -> Result<KeyArgs, ClientError> {
    Ok((args.len() > 2).then_some(KeyArg { arg: 2, table: None }).into_iter().collect())
}

/// Refuses names that are too long for a field, member or group.
fn name_fits(name: &[u8]) -> Result<&[u8], ClientError> {
    if name.len() <= NAME_MAX_BYTES { Ok(name) } else { Err(ClientError::NAME_TOO_LONG) }
}

/// All commands on keys. A static, so that each has one address: that of a constant may differ from use to use.
static ALL: [&[KeyCommand]; 34] = [
    string::COMMANDS,
    bitmap::COMMANDS,
    hyperloglog::COMMANDS,
    hash::COMMANDS,
    hash_expire::COMMANDS,
    hash_fields::COMMANDS,
    string_if::COMMANDS,
    set::COMMANDS,
    dump::COMMANDS,
    codis::COMMANDS,
    lcs::COMMANDS,
    list::COMMANDS,
    list_move::COMMANDS,
    zset::COMMANDS,
    zset_range::COMMANDS,
    zset_combine::COMMANDS,
    geo::COMMANDS,
    sort::COMMANDS,
    keyspace::COMMANDS,
    expire::COMMANDS,
    object::COMMANDS,
    memory::COMMANDS,
    pika::COMMANDS,
    stream::COMMANDS,
    stream::read::COMMANDS,
    stream::group::COMMANDS,
    stream::claim::COMMANDS,
    stream::info::COMMANDS,
    stream::delete::COMMANDS,
    stream::nack::COMMANDS,
    stream::idempotency::COMMANDS,
    increx::COMMANDS,
    json::COMMANDS,
    bloom::COMMANDS,
];

pub fn all() -> impl Iterator<Item = &'static KeyCommand> {
    ALL.into_iter().flatten()
}

/// Runs a command on the data of its keys.
pub type Handler = fn(&mut Tx<'_>, &Args<'_>) -> Result<Reply, Stop>;

/// A command on keys: its specification and its handler.
pub struct KeyCommand {
    pub spec: Spec,
    pub run: Handler,
}

impl KeyCommand {
    /// The same command with other keys than its first argument.
    const fn with_keys(self, keys: Keys) -> KeyCommand {
        KeyCommand { spec: Spec { keys, ..self.spec }, ..self }
    }

    /// Whether this call may block. XREAD and XREADGROUP block only with the BLOCK option; the other blocking commands
    /// always may.
    pub fn may_wait(&self, args: &Args<'_>) -> bool {
        let asks = || self.spec.group != Group::Stream || (1..args.len()).any(|at| args.is(at, "block"));
        self.spec.has(flag::BLOCKING) && asks()
    }

    /// The scope for this command. On a replica, writes come only from the primary, and run as if nothing had
    /// expired, because the primary decides about expiry by its own clock.
    pub fn scope(&self, scope: Scope, is_replica: bool) -> Scope {
        let notes_misses =
            scope.notify.has(Classes::MISSED) && self.spec.has(flag::READONLY | flag::ANSWERS_TOO);
        Scope { ignore_expiry: is_replica && self.spec.has(flag::WRITE), notes_misses, ..scope }
    }

    /// The origin with which its log records are marked.
    pub fn origin(&self) -> Origin {
        match self.spec.group {
            Group::String | Group::Bitmap | Group::HyperLogLog => Origin::STRING,
            Group::Hash => Origin::HASH,
            Group::List => Origin::LIST,
            Group::Set => Origin::SET,
            Group::SortedSet | Group::Geo => Origin::SORTED_SET,
            Group::Stream => Origin::STREAM,
            Group::Json => Origin::JSON,
            Group::Bloom => Origin::BLOOM,
            _ => Origin::GENERIC,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use haypile_base::resp::testing::Words;
    use haypile_storage::store::tx::testing::{Memory, scope};

    pub(crate) fn find(words: &Words) -> &'static KeyCommand {
        all().find(|command| words.args().is(0, command.spec.name)).expect("a known command")
    }

    /// Runs commands on data in memory.
    pub(crate) struct Server {
        pub memory: Memory,
        pub table: TableId,
        pub scope: haypile_storage::store::tx::Scope,
    }

    impl Default for Server {
        fn default() -> Server {
            Server { memory: Memory::default(), table: TableId(0), scope: scope() }
        }
    }

    impl Server {
        pub(crate) fn run(&mut self, line: &str) -> Reply {
            self.run_words(&Words::new(line))
        }

        #[track_caller]
        pub(crate) fn fails(&mut self, line: &str, text: &'static str) {
            assert_eq!(self.run(line), Reply::Error(ClientError::fixed(text)), "{line}");
        }

        pub(crate) fn run_words(&mut self, words: &Words) -> Reply {
            let command = find(words);
            let scope = haypile_storage::store::tx::Scope { table: self.table, ..self.scope };
            match self.memory.run(scope, |tx| (command.run)(tx, &words.args())).0 {
                // Blocking commands do not wait in these tests.
                Ok(Reply::Blocked(blocked)) => blocked.otherwise,
                Ok(reply) => reply,
                Err(Stop::Client(error)) => Reply::Error(error),
                Err(stop) => panic!("memory answers everything: {stop:?}"),
            }
        }

        #[track_caller]
        pub(crate) fn ok(&mut self, line: &str) {
            assert_eq!(self.run(line), Reply::Ok, "{line}");
        }

        #[track_caller]
        pub(crate) fn int(&mut self, line: &str, expected: i64) {
            assert_eq!(self.run(line), Reply::Int(expected), "{line}");
        }
    }

    #[test]
    fn rows_are_whole_and_names_unique() {
        let mut names: Vec<_> = all().map(|command| command.spec.name).collect();
        let count = names.len();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), count);
        for spec in all().flat_map(|command| std::iter::once(&command.spec).chain(command.spec.subcommands)) {
            assert!(spec.arity != 0 && !spec.summary.is_empty() && !spec.since.is_empty(), "{}", spec.name);
            assert!(!(spec.has(flag::WRITE) && spec.has(flag::READONLY)), "{}", spec.name);
        }
    }
}
