//! The commands on keys and the data types behind them, together with scripts, transactions, users and
//! pub/sub.
//!
//! Code in this crate works on a `Tx`: the storage crate's view of the keys of one command, which collects
//! the command's changes. It knows no sockets, cores, clocks or RocksDB. The engine decides where and when a
//! command runs. Commands about the connection or the server, such as CLIENT and INFO, are in the frontend
//! crate.
//!
//! # How to add a command
//!
//! These steps are for a command on keys. GETDEL is a short one to copy: `git grep -iw getdel` shows every
//! place that names it. Paths that do not begin with `src/`, `tests/` or `docs/` are in this crate.
//!
//! 1. **Write the handler** in the file of its group in `command/`, such as `command/string.rs`. It parses the
//!    arguments and builds the reply, and leaves the stored layout to a function in `types/`. Parsers for
//!    common arguments are in `command/options.rs`. `Tx::notify` emits a keyspace event. To store a string,
//!    call `put_value` in `command/string.rs`, with `row.expire_ms` to keep the expiry. A handler may run
//!    several times, so it must change nothing but its `Tx`. Loop over many keys, fields or members with
//!    `Tx::for_each_together` or `Tx::map_together`, so that all that are not in memory are read at once.
//!
//!    ```text
//!    fn getdel(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
//!        let key = tx.key(args.get(1));
//!        let Some(row) = string_row(tx, key)? else { return Ok(Reply::Nil) };
//!        let value = string::read(tx, key, &row)?;
//!        tx.delete(key);
//!        tx.notify(Classes::GENERIC, "del", key);
//!        Ok(Reply::bulk(value))
//!    }
//!    ```
//!
//! 2. **Add its specification** to `COMMANDS` at the top of the same file. `ONE_KEY` supplies the defaults for
//!    a command whose only key is its first argument; otherwise set `keys`. It also sets the group, and with it
//!    the ACL category, so a file defines its own: `const ONE_KEY: Spec = Spec { group: Group::String,
//!    ..super::ONE_KEY };`. The flags are explained in `command::flag`. A command that reads several keys needs
//!    `WHOLE_VALUES` (for strings) or `ANY_VALUES` (for collections), unless their rows are enough. If you
//!    start a new file, declare it in `command/mod.rs` and add its `COMMANDS` to `ALL` there. `since` is the
//!    first version that has the command: that of Redis, or of haypile for a command of its own. `complexity`
//!    replaces the text that COMMAND DOCS takes from `ONE_KEY`.
//!
//!    ```text
//!    Spec::of(ONE_KEY, "getdel", 2, flag::WRITE | flag::FAST | flag::ANSWERS_TOO)
//!        .since("6.2.0")
//!        .summary("Returns a key's value and removes the key")
//!        .run(getdel),
//!    ```
//!
//! 3. **Describe its arguments** for COMMAND DOCS, with a line in `SYNTAX` in `src/frontend/admin/syntax.rs`.
//! 4. **Say how it uses its keys**, for ACLs and COMMAND INFO, in `USES` in `acl/key_use.rs`. You can skip
//!    this if the default is right: `RW access update` for a write, `RO access` for a read.
//! 5. **List it in the manual.** Add the name to its group in `tests/docs/names.txt`, and remove any remark in
//!    `tests/docs/remarks.txt` that calls it missing. Then run `UPDATE_EXPECT=1 make test IN=tools
//!    ONLY=docs::`, which rewrites the table in `docs/commands.md`.
//! 6. **Test it.** If Redis has the command, add a case to a file in `tests/transcripts/` (its `README.md` has
//!    the format), which runs against both haypile and Redis. Also add the command to its type's file in
//!    `tests/support/generator/`, so that the replies to random commands are compared with those of Redis. If
//!    Redis lacks it, write a test in `tests/commands/` instead. `claim.rs` there is a short example, and
//!    `tests/support/harness/client.rs` has the client. Unit tests can run it on data in memory with
//!    `command::tests::Server`. Add a line to `tests/library/complexity.txt`: `make test IN=library
//!    ONLY=complexity` checks how its work grows.
//!
//! Nothing else is needed. Logging, replication, MULTI, scripts, reads from disk and keys on several shards
//! all work from the specification and from the changes that the handler makes to its `Tx`.
//!
//! A command about the connection or the server has the same kind of specification but another kind of handler.
//! See "Adding a command about the server" in `src/frontend/lib.rs`.
//!
//! # Modules
//!
//! Each module uses only those before it.
//!
//! | module | purpose | does not know |
//! |---|---|---|
//! | `types` | the data types, over `Tx`; the format of DUMP and RDB | arguments, replies, command names |
//! | `command` | a specification and a handler for each command on keys | sockets, cores, clocks, RocksDB |
//! | `acl` | users, their rules, and what the rules allow | how a command arrives or runs |
//! | `script` | Lua scripts and function libraries, as Redis runs them | how a command runs, what a script may touch |
//! | `pubsub` | subscriptions, and the order of messages (`pubsub/mod.rs` follows one) | connections, keys |
//! | `program` | transactions and scripts, turned into single commands | sessions, cores, where they run |
//! | `change` | the changes of scripts, functions and users, as data that can be passed on | the registry, other nodes |
//!
//! # Small and large values
//!
//! A string of up to 64 KiB is stored in its row, and a longer one in pieces of 16 KiB.
//!
//! A collection is stored in its row while it has at most 128 entries and 4 KiB. Beyond that it gets a
//! version and one element for each entry, and the row keeps only the version and the count. From then on,
//! changing one field reads and writes one element. `types/map.rs` shows this for hashes and sets. A list has
//! one element for each chunk of items, and a sorted set has two for each member, or up to 1,024 members one
//! for each page of them (`types/zset/pages.rs`). Streams always use elements.
//!
//! A JSON document is text, in its row or in linked chunks (`types/json/`). A Bloom filter is a bit array, in its
//! row or in small pieces (`types/bloom/`).
//!
//! The version is part of the key of every element, so a new value never sees the elements of an old one.
//! Deleting a large collection therefore deletes only its row, and compaction removes the elements later.
//!
//! The engine combines consecutive writes to one large collection or one short string into a write batch,
//! which is logged once. Within a batch, most pushes and pops of a single item bypass their handler: they
//! change the row in the batch, and the list's chunk is written once for all of them (`types/list/edge.rs`).
//!
//! `src/storage/store/FORMAT.md` describes the bytes.
//!
//! # Transactions and scripts
//!
//! The unit of atomicity is a `KeyCommand`. So EXEC and EVAL each turn their work into a single `KeyCommand`,
//! called a *program* (`program/`). It runs like any other command: within a turn, on the thread pool, or on
//! several shards.
//!
//! 1. The frontend queues the commands after MULTI (`src/frontend/conn/run/exec.rs`). EXEC packs them into a
//!    *block* (`program/block.rs`): one command whose arguments hold the others. Its handler runs them in
//!    order on one `Tx`. If one of them fails, a savepoint rolls back that command's changes.
//! 2. WATCH makes the shards that own its keys record when these change (`src/engine/shard/watches.rs`). The
//!    block checks those records before it runs.
//! 3. A script (`program/script.rs`) calls commands through `TxHost`. If data is not in memory, the script
//!    stops and later runs again from its start, like any handler.
//! 4. A script may use keys that it has not declared, if they are on its shard and no other command holds
//!    latches on them. Otherwise it goes on as if the key were missing, to find the others, and ends with
//!    `Again::Keys` (`src/storage/store/tx/undeclared.rs`). It then runs again with latches (locks that outlast a
//!    turn) on these keys. If they are too many, or on another node, it stops with `Again::Undeclared` and
//!    latches all tables (Redis's databases). `src/frontend/lib.rs` has the rest.
//! 5. A program may also contain server commands that need nothing but a `Tx`: PUBLISH, and the commands on
//!    all keys or whole tables (`program/server.rs`, `program/tables.rs`). A program with one of the latter
//!    always runs alone. `src/storage/store/tx/tables.rs` lets the program see the tables that it has emptied
//!    or swapped, and these changes come first in its log record.
//! 6. Pub/sub messages travel in the reply, as keyspace events do. The client's core sends them once the
//!    program's writes are acknowledgeable, and replies to the client when they have been delivered
//!    (`src/frontend/conn/pubsub/messages.rs`).
//!
//! Other commands about the connection or the server are not part of a block. They run before or after it.
//!
//! A script runs again in two more cases. If it calls a command that a `Tx` cannot answer, such as INFO, it
//! stops with `Again::Asks`, and runs again with the answer among its arguments
//! (`program/server_queries.rs`). If its client tracks keys, it runs again once the owning shards know which
//! keys it reads (`program/reads.rs`).
//!
//! When a script has run for `busy-reply-threshold`, the engine refuses the commands that wait for its
//! latches.
//!
//! # Invariants
//!
//! A change can break one of these rules without any test failing at once. The place that keeps the rule is
//! in parentheses.
//!
//! Types and commands:
//!
//! - A handler is a synchronous function of its `Tx` and its arguments. It may run several times, so it must
//!   have no other side effects (`src/storage/store/tx.rs`).
//! - A run that has met `Stop::Cold` ends with `Stop::Cold`. A loop may go on to find more misses, and must then
//!   neither panic nor hang on half-made changes (`src/storage/store/tx/together.rs`).
//! - The keys of a command can be found without running it (`Keys` in `command/mod.rs`).
//! - Every member that enters or leaves the pages of a sorted set has an effect of its own, for the readers of
//!   the log (`types/zset/page_effects.rs`).
//! - An empty collection has no row. Only a stream may be empty (`types/`).
//! - A handler with a long reply runs twice. Between `Answer::new` and its last `push`, it must not read
//!   anything that another command could change (`command/answer.rs`).
//!
//! Scripts:
//!
//! - Wherever a script can catch an error, the function `landed` sees the error first. Otherwise a script
//!   that must end could catch that error and continue (`script/environment.lua`).
//! - A script never gets a Lua table that other scripts share, only a read-only proxy of it (`read_only` in
//!   `script/environment.lua`).
//! - A script can be stopped only between Lua instructions. So every function that it can call must either be
//!   quick or check by itself whether the script must end. Lua's own functions that do neither are replaced
//!   (`script/pattern.rs`, `script/environment.lua`).
//! - Rust code that builds a growing value for a script counts its bytes, and checks whether the script must
//!   end (`RunState::made`).
//!
//! # Known limits
//!
//! - COPY and RENAME copy all elements of a collection.

#![cfg_attr(test, allow(clippy::too_many_lines))]

pub mod acl;
pub mod change;
pub mod command;
pub mod deprecated;
pub mod program;
pub mod pubsub;
pub mod script;
pub mod types;
