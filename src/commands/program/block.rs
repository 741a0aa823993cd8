//! A block: several commands that run as one, for EXEC. No other command sees it half done, and the log has
//! all of it or nothing.
//!
//! The engine sees one command with many arguments, so a block runs like any other command: within a turn, on
//! the pool, or on several shards. Its arguments are the name; `BEYOND` or 0, the main table and the number
//! of watched keys; for each of these its name and its `Mark`; and for each command its table, its number of
//! arguments and its index in `NUMBERED`, followed by its arguments.

use super::{NUMBERED, NUMBERS, OwnArgs, address, is_beyond, may_distribute, reads, server_queries};
use crate::command::{Group, Handler, KeyArg, KeyArgs, KeyCommand, Keys, ONE_KEY, Spec, flag};
use bytes::Bytes;
use haypile_base::error::{ClientError, Stop};
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{ShardId, TableId};
use haypile_storage::store::row::Row;
use haypile_storage::store::tx::{KeyMigration, KeyRef, Scope, Tx};
use std::cell::Cell;
use std::collections::BTreeSet;

/// The state of a watched key when WATCH was sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    pub shard: ShardId,
    /// The end of that shard's log.
    pub lsn: u64,
    pub existed: bool,
    /// When the key expires. 0: never, or not known.
    pub expire_ms: u64,
    /// The time of the WATCH if `expire_ms` is not known, otherwise 0.
    pub unknown_at_ms: u64,
}

impl Mark {
    pub const BYTES: usize = 27;

    pub fn to_bytes(&self) -> Vec<u8> {
        let [lsn, expire_ms, unknown_at_ms] =
            [self.lsn, self.expire_ms, self.unknown_at_ms].map(u64::to_le_bytes);
        [&lsn[..], &expire_ms, &[u8::from(self.existed)], &self.shard.0.to_le_bytes(), &unknown_at_ms]
            .concat()
    }

    /// `bytes` has at least `BYTES`.
    pub fn from_bytes(bytes: &[u8]) -> Mark {
        let (lsn, expire_ms, existed) = (u64_at(bytes, 0), u64_at(bytes, 8), bytes[16] != 0);
        let shard = ShardId(u16::from_le_bytes([bytes[17], bytes[18]]));
        Mark { shard, lsn, existed, expire_ms, unknown_at_ms: u64_at(bytes, 19) }
    }
}

/// A key that a connection watches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchedKey {
    pub table: TableId,
    pub name: Bytes,
    pub mark: Mark,
}

/// The specification of a block. Blocks differ only in their flags, which admission reads before they run,
/// and in their handler.
const fn block(flags: u32, run: Handler) -> KeyCommand {
    let keys = Keys::Beyond { find: keys, beyond };
    // Its keys may hold anything, and lookups are counted by each command's own row.
    let flags = flags | flag::ANY_VALUES | flag::ANSWERS_TOO;
    KeyCommand {
        spec: Spec { name: "exec", arity: -2, flags, keys, group: Group::Transactions, ..ONE_KEY },
        run,
    }
}

/// Blocks that only read, those that write, and those that add little or nothing, which a full disk takes.
const fn blocks(run: Handler) -> [KeyCommand; 3] {
    [block(0, run), block(flag::WRITE | flag::DENYOOM, run), block(flag::WRITE, run)]
}

static BLOCKS: [KeyCommand; 3] = blocks(run);
static UNLESS_MOVED: [KeyCommand; 3] = blocks(run_unless_moved);

pub const MOVES: ClientError = ClientError::fixed("ERR the specified key is being migrated");
pub const NOT_HERE: ClientError = ClientError::fixed("ERR the specified key doesn't exist");

/// A block that is being put together, and then the command that runs it with its arguments.
pub struct Block {
    args: OwnArgs,
    rows: &'static [KeyCommand; 3],
    writes: bool,
    adds: bool,
}

impl Block {
    /// `main`: the table that the whole block is sent to.
    pub fn new(main: TableId, watched: &[WatchedKey]) -> Block {
        let mut args = OwnArgs::default();
        args.push(&[b"exec"]);
        args.push(&[&[0], &main.0.to_le_bytes(), &(watched.len() as u32).to_le_bytes()]);
        for WatchedKey { table, name, mark } in watched {
            args.push(&[name]);
            args.push(&[&table.0.to_le_bytes(), &mark.to_bytes()]);
        }
        Block { args, rows: &BLOCKS, writes: false, adds: false }
    }

    /// A block of one command that runs only if this key is here and not on its way to another node. Its
    /// reply comes with a number that says so, as Codis's proxy expects. `anyway`: keys do not move one by
    /// one, so the command always runs. `unsure`: this node does not know of which keys the other node has
    /// copies.
    pub fn unless_moved(table: TableId, name: &[u8], anyway: bool, unsure: bool) -> Block {
        let mark = Mark { existed: anyway, lsn: u64::from(unsure), ..Mark::default() };
        let key = WatchedKey { table, name: Bytes::copy_from_slice(name), mark };
        Block { rows: &UNLESS_MOVED, ..Block::new(table, &[key]) }
    }

    /// As `new`, for a block without watched keys. `capacity`: the bytes and the number of arguments of its
    /// commands, including the header of each.
    pub fn with_capacity(main: TableId, capacity: (usize, usize)) -> Block {
        let mut block = Block::new(main, &[]);
        block.args.bytes.reserve(capacity.0);
        block.args.spans.reserve(capacity.1);
        block
    }

    /// The size of each command's header, in bytes.
    pub const HEAD_BYTES: usize = 12;

    pub fn push(&mut self, command: &'static KeyCommand, table: TableId, args: &Args<'_>) {
        let numbers = [table.0, args.len() as u32, NUMBERS[&address(command)]].map(u32::to_le_bytes);
        self.args.push(&[&numbers[0], &numbers[1], &numbers[2]]);
        args.iter(0).for_each(|arg| self.args.push(&[arg]));
        self.writes |= command.spec.writes(args);
        self.adds |= command.spec.has(flag::DENYOOM);
    }

    pub fn command(&self) -> &'static KeyCommand {
        &self.rows[match (self.writes, self.adds) {
            (false, _) => 0,
            (true, true) => 1,
            (true, false) => 2,
        }]
    }

    pub fn args(&self) -> &OwnArgs {
        &self.args
    }

    pub fn into_args(self) -> OwnArgs {
        self.args
    }
}

fn u32_at(arg: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(arg[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(arg: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(arg[at..at + 8].try_into().expect("eight bytes"))
}

/// The watched keys of a block: where the name stands, its table, and its mark.
fn watched<'a>(args: &Args<'a>) -> impl Iterator<Item = (usize, TableId, Mark)> + use<'a> {
    let args = *args;
    let count = u32_at(args.get(1), 5) as usize;
    (0..count).map(move |number| {
        let at = 2 + 2 * number;
        let mark = args.get(at + 1);
        (at, TableId(u32_at(mark, 0)), Mark::from_bytes(&mark[4..]))
    })
}

/// A command of a block. `at`: where its arguments begin.
struct Item<'a> {
    at: usize,
    command: &'static KeyCommand,
    table: TableId,
    args: Args<'a>,
}

fn items<'a>(args: &Args<'a>) -> impl Iterator<Item = Item<'a>> + use<'a> {
    let args = *args;
    let mut next = 2 + 2 * u32_at(args.get(1), 5) as usize;
    std::iter::from_fn(move || {
        if next >= args.len() {
            return None;
        }
        let begin = args.get(next);
        let (table, count) = (TableId(u32_at(begin, 0)), u32_at(begin, 4) as usize);
        let at = next + 1;
        next = at + count;
        let command = NUMBERED[u32_at(begin, 8) as usize];
        Some(Item { at, command, table, args: args.part(at, count) })
    })
}

pub fn has_scripts(args: &Args<'_>) -> bool {
    items(args).any(|item| item.command.spec.group == Group::Scripting)
}

/// The commands of a block, each with its table and its arguments.
pub fn commands<'a>(
    args: &Args<'a>,
) -> impl Iterator<Item = (&'static KeyCommand, TableId, Args<'a>)> + use<'a> {
    items(args).map(|item| (item.command, item.table, item.args))
}

/// Whether a block empties or swaps tables, other than through a script.
pub fn changes_tables(args: &Args<'_>) -> bool {
    items(args).any(|item| matches!(item.command.spec.name, "flushdb" | "flushall" | "swapdb"))
}

pub fn has_watched_keys(args: &Args<'_>) -> bool {
    watched(args).next().is_some()
}

/// The table in which the first script of a block begins.
pub fn table_of_script(args: &Args<'_>) -> Option<TableId> {
    items(args).find(|item| item.command.spec.group == Group::Scripting).map(|item| item.table)
}

/// The tables in which a block uses keys that it does not name. `None`: that may be any table.
pub fn whole_tables(args: &Args<'_>) -> Option<BTreeSet<TableId>> {
    if is_beyond(args) {
        return None;
    }
    let whole = items(args).filter(|item| item.command.spec.keys.go_beyond(&item.args));
    whole
        .map(|item| (!matches!(item.command.spec.name, "flushall" | "swapdb")).then_some(item.table))
        .collect()
}

fn keys(args: &Args<'_>) -> Result<KeyArgs, ClientError> {
    let main = TableId(u32_at(args.get(1), 1));
    let in_table = |table: TableId| (table != main).then_some(table);
    let mut keys: KeyArgs =
        watched(args).map(|(arg, table, _)| KeyArg { arg, table: in_table(table) }).collect();
    for item in items(args) {
        // A command whose keys cannot be found answers why, and uses none.
        let own = item.command.spec.keys.of(&item.args).unwrap_or_default();
        keys.extend(
            own.into_iter().map(|key| KeyArg {
                arg: item.at + key.arg,
                table: in_table(key.table.unwrap_or(item.table)),
            }),
        );
    }
    Ok(keys)
}

fn beyond(args: &Args<'_>) -> bool {
    is_beyond(args) || items(args).any(|item| item.command.spec.keys.go_beyond(&item.args))
}

/// Runs the command of a block made by `unless_moved`.
fn run_unless_moved(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    tx.note_misses(false);
    let (_, _, mark) = watched(args).next().expect("`unless_moved` has put it there");
    let ran = match if mark.existed { KeyLocation::Here } else { key_location(tx, args)? } {
        KeyLocation::Between => None,
        KeyLocation::There => return Ok(Reply::Array(vec![Reply::Int(0), NOT_HERE.into()])),
        KeyLocation::Here if mark.existed => Some(run_all(tx, args)?.swap_remove(0)),
        KeyLocation::Here => run_unless_copied(tx, args, mark.lsn > 0)?,
    };
    let (code, reply) = ran.map_or((1, MOVES.into()), |reply| (2, reply));
    Ok(Reply::Array(vec![Reply::Int(code), reply]))
}

/// Runs a command on keys that are here, unless it deletes one of which the other node may have a copy, or lets it end
/// earlier: the copy would come back. Such a key has to move first.
fn run_unless_copied(tx: &mut Tx<'_>, args: &Args<'_>, unsure: bool) -> Result<Option<Reply>, Stop> {
    let (main, mut copied) = (tx.scope.table, Vec::new());
    let end_of = |row: &Row| row.expire_ms.unwrap_or(u64::MAX);
    for KeyArg { arg, table } in moving_keys(tx, args)? {
        let key = tx.key_in(table.unwrap_or(main), args.get(arg));
        let moves = tx.last_change(key).unwrap_or_default().moves;
        if moves == KeyMigration::Copied || unsure && moves != KeyMigration::Uncopied {
            copied.push((key, tx.row(key)?.as_ref().map_or(0, end_of)));
        }
    }
    let savepoint = tx.savepoint();
    let reply = run_all(tx, args)?.swap_remove(0);
    for (key, end_ms) in copied {
        // A hash ends with its last field, and its row does not tell when that is.
        let ends_earlier = |row: Row| end_of(&row) < end_ms || row.field_expire_ms.is_some() && writes(args);
        if tx.row(key)?.is_none_or(ends_earlier) {
            tx.undo_to(savepoint);
            tx.must_move(key);
            return Ok(None);
        }
    }
    Ok(Some(reply))
}

fn writes(args: &Args<'_>) -> bool {
    items(args).any(|item| item.command.spec.writes(&item.args))
}

/// The keys that lie in the slot of the first, which the proxy has named. Those of other slots do not move with it.
fn moving_keys(tx: &Tx<'_>, args: &Args<'_>) -> Result<KeyArgs, ClientError> {
    let (main, mut keys) = (tx.scope.table, keys(args)?);
    let place = |key: &KeyArg| {
        let KeyRef { table, slot, .. } = tx.key_in(key.table.unwrap_or(main), args.get(key.arg));
        (table, slot)
    };
    let first = keys.first().map(place);
    keys.retain(|key| Some(place(key)) == first);
    Ok(keys)
}

/// Where a command belongs while its keys move to another node one by one.
enum KeyLocation {
    Here,
    There,
    /// Nowhere yet.
    Between,
}

/// A command runs where all of its keys are. If only some are here, the others may be on the other node, and would exist
/// twice if it made them here: so it waits until all have moved.
fn key_location(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<KeyLocation, Stop> {
    let main = tx.scope.table;
    let writes = writes(args);
    let (mut here, mut is_gone, mut waits) = (None, false, false);
    for KeyArg { arg, table } in moving_keys(tx, args)? {
        let key = tx.key_in(table.unwrap_or(main), args.get(arg));
        let is_here = tx.row(key)?.is_some();
        waits |= match tx.last_change(key).unwrap_or_default().moves {
            KeyMigration::No | KeyMigration::Uncopied => false,
            KeyMigration::Now => writes || !is_here,
            KeyMigration::Copied => !is_here,
        };
        match is_here {
            true => here = Some(key),
            false => is_gone = true,
        }
    }
    Ok(match here {
        _ if waits => KeyLocation::Between,
        Some(key) if is_gone => {
            tx.must_move(key);
            KeyLocation::Between
        }
        Some(_) => KeyLocation::Here,
        None => KeyLocation::There,
    })
}

/// Runs a block, unless a watched key has changed.
fn run(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    tx.note_misses(false);
    for (arg, table, mark) in watched(args) {
        if has_changed(tx, table, args.get(arg), mark)? {
            return Ok(Reply::NilArray);
        }
    }
    run_all(tx, args).map(Reply::Array)
}

/// Runs the commands one after the other. One that fails changes nothing, and the others run all the same.
///
/// After a miss the next commands are tried too, so that what they lack is read from disk at the same time.
fn run_all(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Vec<Reply>, Stop> {
    const ARGS_AFTER_MISS_MAX: usize = 256;
    let _known = server_queries::KnownAnswers::new(&args.get(1)[9..]);
    let Scope { table: main, now_ms, ignore_expiry, .. } = tx.scope;
    (tx.scope.beyond, tx.in_block, tx.may_distribute) = (beyond(args), true, may_distribute(args));
    // A script says for itself what it has run.
    *tx.only_removes() = items(args)
        .all(|item| item.command.spec.group == Group::Scripting || !item.command.spec.may_take_space());
    let (has_missed, mut args_after_miss) = (Cell::new(false), 0);
    let mut is_tried = |item: &Item<'_>| {
        args_after_miss += item.args.len();
        // A script could log or loop, because an earlier command has not run. OBJECT would later report uses of its
        // key that only this run has made.
        let spec = &item.command.spec;
        args_after_miss <= ARGS_AFTER_MISS_MAX
            && spec.group != Group::Scripting
            && !spec.name.starts_with("object")
    };
    let items = items(args).take_while(|item| !has_missed.get() || is_tried(item));
    let replies =
        tx.map_together(items, |tx, item| run_one(tx, &item).inspect_err(|_| has_missed.set(true)))?;
    (tx.scope.table, tx.scope.now_ms, tx.scope.ignore_expiry) = (main, now_ms, ignore_expiry);
    tx.check_latches()?;
    reads::check(tx)?;
    if *tx.only_removes() {
        tx.scope.full = None;
    }
    Ok(replies)
}

fn run_one(tx: &mut Tx<'_>, item: &Item<'_>) -> Result<Reply, Stop> {
    tx.scope.table = item.table;
    let look_ups = std::mem::take(&mut tx.look_ups);
    tx.note_misses(item.command.spec.has(flag::READONLY | flag::ANSWERS_TOO));
    let ran = tx.attempt(|tx| {
        if !matches!(item.command.spec.keys, Keys::None | Keys::Span { .. }) {
            item.command.spec.keys.of(&item.args)?;
        }
        (item.command.run)(tx, &item.args)
    });
    let own = item.command.spec.counted(tx.look_ups);
    tx.look_ups = look_ups.and(own);
    match ran {
        // A blocking command does not wait here: that would hold up every client that needs one of the block's keys.
        Ok(Reply::Blocked(blocked)) => Ok(blocked.at_once),
        Err(Stop::Client(error)) => Ok(Reply::Error(error)),
        ran => ran,
    }
}

fn has_changed(tx: &mut Tx<'_>, table: TableId, name: &[u8], mark: Mark) -> Result<bool, Stop> {
    let key = tx.key_in(table, name);
    // If the key has moved to another shard, it is no longer known whether it has changed.
    let Some(last) = tx.last_change(key).filter(|last| last.shard == mark.shard) else { return Ok(true) };
    Ok(last.lsn > mark.lsn
        || (last.emptied > mark.lsn && mark.existed)
        || (mark.expire_ms > 0 && tx.is_expired(mark.expire_ms))
        || (mark.unknown_at_ms > 0 && tx.has_expired_since(key, mark.unknown_at_ms)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::cold_tests::misses_of;
    use crate::command::tests::{Server, find};
    use haypile_base::resp::testing::Words;
    use haypile_storage::store::tx::LastChange;

    fn exec(server: &mut Server, watched: &[WatchedKey], lines: &[&str]) -> Reply {
        let mut block = Block::new(TableId(0), watched);
        for line in lines {
            let words = Words::new(line);
            block.push(find(&words), TableId(0), &words.args());
        }
        let (command, args) = (block.command(), block.args().args());
        let run = |tx: &mut Tx<'_>| (command.run)(tx, &args);
        server.memory.run(server.scope, run).0.expect("memory answers everything")
    }

    #[test]
    fn one_run_names_the_misses_of_several_commands() {
        let mut server = Server::default();
        (0..200).for_each(|at| server.int(&format!("SADD s {at}"), 1));
        let mut misses = |lines: &[&str]| {
            let mut block = Block::new(TableId(0), &[]);
            for words in lines.iter().map(|line| Words::new(line)) {
                block.push(find(&words), TableId(0), &words.args());
            }
            misses_of(&mut server, block.command(), &block.args().args())
        };
        assert_eq!(misses(&["INCR a", "INCR s", "HSET b f v", "SADD s m", "GET a"]), Some(3));
        assert_eq!(misses(&["GET a", "OBJECT IDLETIME b", "GET b"]), Some(1));
        let reads: Vec<String> = (0..1000).map(|at| format!("GET {at}")).collect();
        assert_eq!(misses(&reads.iter().map(String::as_str).collect::<Vec<_>>()), Some(129));
    }

    #[test]
    fn a_failed_command_changes_nothing_and_the_others_run() {
        let mut server = Server::default();
        let long = "x".repeat(100);
        let fields: Vec<String> = (0..200).map(|at| format!("f{at} {long}")).collect();
        let fill = format!("HSET h {}", fields.join(" "));
        let lines =
            ["SET a 1", "INCR a", "LPUSH a x", "GET a", "BLPOP none 0", &fill, "HINCRBY h f1 1", "HLEN h"];
        let Reply::Array(replies) = exec(&mut server, &[], &lines) else { panic!("it has run") };
        assert_eq!(replies[..2], [Reply::Ok, Reply::Int(2)]);
        assert!(matches!(&replies[2], Reply::Error(error) if *error == ClientError::WRONG_TYPE));
        assert_eq!(replies[3..6], [Reply::text("2"), Reply::NilArray, Reply::Int(200)]);
        assert!(matches!(&replies[6], Reply::Error(_)));
        assert_eq!(replies[7], Reply::Int(200));
        assert_eq!(server.run("HGET h f1"), Reply::text(&long));
    }

    #[test]
    fn a_block_leaves_what_its_commands_leave_one_by_one() {
        const COMMANDS: [&str; 20] = [
            "SET a 1",
            "SET a text",
            "INCR a",
            "APPEND a 7",
            "SETRANGE a 70000 x",
            "GETDEL a",
            "DEL a b",
            "RPUSH a x y",
            "LPOP a",
            "SADD b 1 2 3",
            "SADD b x",
            "SREM b 1 2 3 x",
            "PEXPIRE a 100000",
            "PERSIST a",
            "COPY a b REPLACE",
            "RENAME b a",
            "XADD a 5-1 f v",
            "XGROUP CREATE a g 0",
            "HSET b f 1",
            "HINCRBY b f x",
        ];
        let mut random = fastrand::Rng::with_seed(8);
        for _ in 0..300 {
            let count = random.usize(2..40);
            let lines: Vec<&str> = (0..count).map(|_| COMMANDS[random.usize(..COMMANDS.len())]).collect();
            let (mut one_by_one, mut block) = (Server::default(), Server::default());
            let (before, lines) = lines.split_at(count / 4);
            for line in before {
                assert_eq!(one_by_one.run(line), block.run(line));
            }
            let replies = lines.iter().map(|line| one_by_one.run(line)).collect();
            assert_eq!(exec(&mut block, &[], lines), Reply::Array(replies), "{before:?} {lines:?}");
            for look in ["DUMP a", "DUMP b", "PTTL a", "PTTL b"] {
                assert_eq!(one_by_one.run(look), block.run(look), "{look} after {before:?} {lines:?}");
            }
        }
    }

    #[test]
    fn the_log_has_one_row_of_a_key_that_is_written_often() {
        let (mut server, mut block) = (Server::default(), Block::new(TableId(0), &[]));
        for at in 0..1000 {
            let words = Words::new(&format!("SETRANGE s {at} x"));
            block.push(find(&words), TableId(0), &words.args());
        }
        let (command, args) = (block.command(), block.args().args());
        let (_, effects) = server.memory.run(server.scope, |tx| (command.run)(tx, &args));
        assert_eq!(effects.len(), 1);
        server.int("STRLEN s", 1000);
    }

    #[test]
    fn keys_of_all_commands_are_found_and_flags_are_theirs() {
        let name = Bytes::from_static(b"w");
        let watched = [WatchedKey { table: TableId(3), name, mark: Mark::default() }];
        let mut block = Block::new(TableId(0), &watched);
        for (table, line) in [(0, "MSET a 1 b 2"), (1, "GET c"), (0, "ZUNION 9 x"), (0, "COPY d e DB 2")] {
            let words = Words::new(line);
            block.push(find(&words), TableId(table), &words.args());
        }
        let args = block.args().args();
        let found = block.command().spec.keys.of(&args).unwrap();
        let found: Vec<_> = found
            .iter()
            .map(|key| (String::from_utf8_lossy(args.get(key.arg)).into_owned(), key.table))
            .collect();
        let other = |table| Some(TableId(table));
        let right =
            [("w", other(3)), ("a", None), ("b", None), ("c", other(1)), ("d", None), ("e", other(2))];
        assert_eq!(found, right.map(|(name, table)| (name.to_owned(), table)));
        assert!(block.command().spec.has(flag::DENYOOM) && block.command().spec.writes(&args));
    }

    #[test]
    fn a_command_on_a_key_that_moves_runs_where_the_key_is() {
        let mut server = Server::default();
        server.run("SET here 1");
        server.run("SADD {t}a 1");
        let (no, now, copied) = (KeyMigration::No, KeyMigration::Now, KeyMigration::Copied);
        let mut ask_of = |key: &'static str, line: &str, moves, unsure| {
            let change = (
                (TableId(0), Bytes::from_static(key.as_bytes())),
                LastChange { moves, ..LastChange::default() },
            );
            server.memory.changes = [change].into();
            let (mut block, words) =
                (Block::unless_moved(TableId(0), key.as_bytes(), false, unsure), Words::new(line));
            block.push(find(&words), TableId(0), &words.args());
            let (command, args) = (block.command(), block.args().args());
            let reply = server.memory.run(server.scope, |tx| (command.run)(tx, &args)).0;
            let Ok(Reply::Array(parts)) = reply else { panic!("two parts") };
            (parts[0].clone(), parts[1].clone())
        };
        let mut ask = |key, line: &str, moves| ask_of(key, line, moves, false);
        let (waits, gone) = ((Reply::Int(1), Reply::Error(MOVES)), (Reply::Int(0), Reply::Error(NOT_HERE)));
        assert_eq!(ask("here", "GET here", no), (Reply::Int(2), Reply::text("1")));
        assert_eq!(ask("here", "GET here", now), (Reply::Int(2), Reply::text("1")));
        assert_eq!(ask("here", "INCR here", now), waits);
        assert_eq!(ask("here", "INCR here", no), (Reply::Int(2), Reply::Int(2)));
        assert_eq!(ask("here", "INCR here", copied), (Reply::Int(2), Reply::Int(3)));
        assert_eq!(ask("here", "LPUSH here x", no), (Reply::Int(2), Reply::Error(ClientError::WRONG_TYPE)));
        assert_eq!(ask("gone", "GET gone", no), gone);
        assert_eq!(ask("gone", "GET gone", now), waits);
        assert_eq!(ask("gone", "GET gone", copied), waits);
        assert_eq!(ask("{t}a", "SMOVE {t}a {t}b 1", no), waits, "{{t}}b may be there");
        assert_eq!(ask("{t}b", "SUNIONSTORE {t}b {t}a", no), waits);
        assert_eq!(ask("{t}b", "SUNIONSTORE {t}b {t}c", no), gone);
        assert_eq!(ask("{t}a", "SUNIONSTORE {t}a {t}a", no), (Reply::Int(2), Reply::Int(1)));
        assert_eq!(ask("{t}a", "SUNIONSTORE {t}a {t}a {other}b", no), (Reply::Int(2), Reply::Int(1)));
        for (moves, unsure) in [(copied, false), (no, true)] {
            for line in ["DEL {t}a", "SPOP {t}a", "RENAME {t}a {other}b"] {
                assert_eq!(ask_of("{t}a", line, moves, unsure), waits, "{line}: its copy would come back");
            }
        }
        assert_eq!(ask_of("{t}a", "SADD {t}a 2", no, true), (Reply::Int(2), Reply::Int(1)));
        assert_eq!(ask_of("{t}a", "SPOP {t}a 1", no, true).0, Reply::Int(2));
        assert_eq!(ask_of("{t}a", "DEL {t}a", no, false), (Reply::Int(2), Reply::Int(1)));
        assert_eq!(ask_of("here", "DEL here", KeyMigration::Uncopied, true), (Reply::Int(2), Reply::Int(1)));
    }

    #[test]
    fn nothing_runs_once_a_watched_key_has_changed() {
        let mut server = Server::default();
        let now_ms = server.scope.now_ms;
        let key = (TableId(0), Bytes::from_static(b"w"));
        let mark =
            |existed, expire_ms| Mark { shard: ShardId(0), lsn: 10, existed, expire_ms, unknown_at_ms: 0 };
        let last = |lsn, emptied| Some(LastChange { lsn, emptied, ..LastChange::default() });
        for (change, mark, runs) in [
            (last(10, 0), mark(true, 0), true),
            (last(11, 0), mark(true, 0), false),
            (last(0, 11), mark(true, 0), false),
            (last(0, 11), mark(false, 0), true),
            (last(0, 0), mark(true, now_ms), false),
            (last(0, 0), mark(true, now_ms + 1), true),
            (None, mark(true, 0), false),
            (last(0, 0), Mark { shard: ShardId(300), ..mark(true, 0) }, false),
        ] {
            server.memory.changes = change.map(|change| (key.clone(), change)).into_iter().collect();
            let watched = [WatchedKey { table: key.0, name: key.1.clone(), mark }];
            let reply = exec(&mut server, &watched, &["SET a 1"]);
            assert_eq!(reply == Reply::Array(vec![Reply::Ok]), runs, "{change:?} {mark:?}");
            assert_eq!(reply == Reply::NilArray, !runs);
        }
    }
}
