//! The frontend serves clients: it runs the event loop of each core, parses commands, decides whether and
//! where they run, and sends the replies in order. It also has the commands about the connection and the
//! server, such as INFO, CONFIG and CLIENT.
//!
//! The commands on keys are in `haypile-commands`, and the shards that run them in `haypile-engine`. Below, a
//! path is relative to this crate unless it begins with the folder of another one, such as `engine/`.
//!
//! # Modules
//!
//! Each module uses only those above it in this table.
//!
//! | module | what it has | what it must not know |
//! |---|---|---|
//! | `request` | sessions, a core's view of the node, requests to cores, routing to shards, multi-shard transactions | sockets, RocksDB |
//! | `admin` | the commands about the connection and the server; the table of all commands | sockets, shards, RocksDB |
//! | `admission` | the checks that a command must pass before it runs | how a command runs |
//! | `conn` | client connections: the event loop, dispatch, forwarding, the order of replies | what a command does |
//!
//! # Adding a command about the server
//!
//! A command that reads or writes keys belongs in `haypile-commands`. For any other command:
//!
//! 1. Add a `FrontCommand` to `COMMANDS` in the file of its subject in `admin/`. LASTSAVE in `admin/server.rs`
//!    is a small example. `row` takes the group, the name in lower case, the arity, the flags and the handler,
//!    and `docs` the first version, the complexity and a summary. COMMAND, the arity check and the ACL categories
//!    follow from these. A new file also needs its `COMMANDS` listed in `all` in `admin/mod.rs`.
//! 2. Write the handler. It gets a `Ctx`, with the session and this core's view of the node, and returns an
//!    `Answer`. Usually that is a reply: `Ok(Reply::Ok.into())`. A handler must not block its core. Scripts may
//!    call the command unless it has the flag `NOSCRIPT` or `WRITE`. Within MULTI it runs after the commands on
//!    keys, or before them with `LOOKS_ONLY`. To run atomically among them, it needs a second handler in
//!    `HANDLERS` in `commands/program/server.rs`, as TIME has.
//! 3. If the command needs data from all cores, take a request from `request/cores.rs`, and return its
//!    `on_cores` with a function that makes the reply of the responses, as SLOWLOG LEN does in
//!    `admin/slowlog.rs`. A new kind of request needs a variant of `CoreRequest`, and perhaps of `CoreResponse`, in
//!    `engine/scheduler/messages/requests.rs`, a row in `request/cores.rs`, and an arm in `handle_request` in
//!    `conn/run/core_requests.rs`. Such a command must not have the flag `FAST`, which lets it run before the earlier
//!    commands of its connection are answered.
//! 4. If the command has arguments, add their syntax to `admin/syntax.rs`.
//! 5. Add its name to `tests/docs/names.txt` at the top of the repository. Then run `UPDATE_EXPECT=1 make test
//!    IN=tools ONLY=docs::`, which adds the command to `docs/commands.md`.
//! 6. Test it at the end of its file. `Bench` in `testing.rs` runs a command without a server.
//!
//! A subcommand is a `spec` in the file's `SUBCOMMANDS`, and an entry at the same position of its
//! `SUBS`. Its line in `admin/syntax.rs` is named `command|sub`, and in `names.txt` it stands in parentheses
//! after its command.
//!
//! # Adding a field to INFO
//!
//! 1. Find the function of the section in `admin/info/sections.rs`, such as `stats` or `clients`; the
//!    replication section is in `admin/info/replication.rs`. Add a line such as `lines.field("name", value)`.
//!    Use a name of Redis only if it means the same here. Other figures go into the section `haypile`. A new
//!    section needs an entry in `SECTIONS`.
//! 2. Take the value from `Figures` (`admin/info/figures.rs`). `figures.node` has the configuration, the slot
//!    map and the replication status, and `figures.total` has the counters summed over all cores.
//!    `figures.cores` has those of each core: to show one, add it to `core_lines`, or for each shard to
//!    `shard_lines`.
//! 3. A new counter is a field of `CoreStats` in `base/metrics.rs`; list it in `CoreStats::add` too, so that
//!    it is summed. Code on a core increments it in `owner.context.stats`. A value that is computed on demand
//!    is filled in by `stats_now` in `conn/run/core_requests.rs`.
//! 4. Test it in `admin/info.rs`. To export it in `/metrics` too, add a row to `CORE` in
//!    `haypile/adminport/metrics.rs`. If operators need to know of it, describe it in `docs/monitoring.md`.
//!
//! Programs parse INFO, so a field that has been released keeps its name.
//!
//! # Walks through the code
//!
//! ## GET
//!
//! `Serving::run` in `conn/serve.rs` is the event loop of a core. In each turn it takes events from the
//! socket ring, handles them and the messages of other cores, commits, and sends replies.
//!
//! `Core` in `conn/core.rs` has everything that commands run on. MONITOR, pub/sub, pauses and the other
//! features keep their state in structs of their own, which do not know `Core`. Its public fields are part
//! of the library, so they cannot be regrouped; `Forwarder`, `Routing` and `Observer` borrow those that their jobs need.
//! `Owner` in `engine/scheduler/owner.rs` has the core's shards, and is built in the same way: its parts are given
//! shards and a `Context`, and return or send what the others need.
//!
//! | step | file | what happens |
//! |---|---|---|
//! | 1 | `conn/run/dispatch.rs` | `received` takes the bytes, and `run_commands` parses them |
//! | 2 | `admission.rs` | `admit` checks the name, the number of arguments, the login, the rights and the state of the node |
//! | 3 | `conn/run/dispatch.rs` | `key_command` finds the shard, and `one_shard` passes the command to its owner |
//! | 4 | `engine/scheduler/tasks.rs` | `Tasks::run` keeps the order of the connection's commands |
//! | 5 | `engine/scheduler/tasks.rs` | `attempt` checks the latches, and for a write whether the shard accepts it |
//! | 6 | `engine/shard/state.rs` | `Shard::run` calls the handler (`commands/command/execute.rs`) with a `Tx`, through which it reads and writes |
//! | 7 | `commands/command/string.rs` | the handler `get` makes the reply; `commands/types/string.rs` reads the value |
//! | 8 | `engine/shard/view.rs` | `TurnView` reads from the shard's own memory (`Hot`: a cache and the memtables), then from RocksDB's cache (`Store::row_cached`) |
//! | 9 | `conn/client/pending.rs` | `Pending` keeps the replies in request order |
//! | 10 | `conn/serve/sending.rs` | `send_replies` sends them at the end of the turn |
//!
//! Most commands have one key, and arrive when nothing special is going on: no MULTI, no MONITOR, no pause,
//! and so on. These take the plain path (`conn/run/plain.rs`), which replaces step 2 and `key_command`. It checks
//! the conditions of the connection and the node (`Gate` in `conn/state/gate.rs`) once for up to 16 commands of a
//! pipeline.
//!
//! The documentation of `haypile-engine` continues with SET, and with a read from disk.
//!
//! ## A hop
//!
//! 1. `one_shard` sees that another core owns the shard. It reserves an entry for the reply (`Pending::wait`)
//!    and adds the command to the `Calls` for that core.
//! 2. `Serving::send_messages` puts the message into the lane, which is the queue from one core to another,
//!    and rings the other core's `Doorbell`. This costs a system call only if that core sleeps.
//! 3. There, `Tasks::run_all` runs the commands like local ones. `Tasks::deliver` returns each reply when it
//!    is acknowledgeable.
//! 4. `Core::answer` puts the reply into its reserved entry.
//!
//! A connection whose commands nearly all hop to one core is moved to that core (`conn/serve/moving.rs`).
//!
//! ## A command for another node
//!
//! With `slot_forward`, the verdict on a command's slots (`engine/routing/access.rs`) may be that another
//! node has to run it. Most such commands have one key, and leave in a batch (`conn/forward/batch.rs`). The
//! others are forwarded singly:
//!
//! 1. `forward` in `conn/forward/forwarder.rs` reserves the entry for the reply and gives the command to
//!    `Forwarding` (`conn/forward/links.rs`), which chooses a link to that node. A link is an ordinary
//!    connection, opened by the replication thread.
//! 2. The other node takes the core for a client. It does not know the client's user, so the rights are
//!    checked before forwarding. Only a script is sent together with them (HAYPILE-SCRIPT).
//! 3. If the other node does not have the slot, it answers MOVED. The command is then sent to the node named,
//!    or runs here if the slot has come here meanwhile (`conn/forward/retries.rs`).
//! 4. If the other node is in a cluster and cannot serve the slot just now, it refuses everything on this
//!    link until a *fence* arrives. The core sends the fence ahead of its retries, so that no command
//!    overtakes another. In a cluster or not, the other node also waits for a fence when it gains slots after
//!    it has refused a command.
//!
//! In a cluster, the map says where the slots are. `conn/forward/mod.rs` lists the files for commands that several
//! nodes run, and for transactions, WATCH and WAIT. SCAN goes from slot to slot, and each page is read by the primary of
//! its first slot. A script that names no key goes to the primary of its table, if that has only one (`table_verdict` in
//! `conn/forward/routing.rs`).
//!
//! ## A cluster client
//!
//! 1. Each node publishes its ports, and which of its cores has which slots, in the registry. From these and
//!    the map, `control/cluster/client_ports.rs` makes the view (`engine/routing/cluster_view.rs`).
//! 2. `admin/cluster/view.rs` shows each core as a master, and each main port as replicas. Until all primaries
//!    have published their ports, a node shows what it knows by itself (`admin/cluster/members.rs`).
//! 3. At a core's port, a command for another node is answered with MOVED (`conn/forward/judge.rs`). It is
//!    forwarded instead while that node is silent or has not learned of its role.
//!
//! ## A command on several shards
//!
//! Such a command runs as a multi-shard transaction, and the core of its connection is the coordinator.
//! `request/multi_shard.rs` is the state machine, and `conn/run/coordinate.rs` connects it to the core. On the
//! shards' side, `engine/scheduler/multi_shard_steps.rs` latches and reads, and
//! `engine/scheduler/multi_shard_commits.rs` writes.
//!
//! 1. **Latch.** The coordinator requests latches on the keys from all shards. If one shard is busy, it
//!    releases all latches, waits for that shard alone, and tries the others again. After eight tries it
//!    takes the latches in ascending order of shards. So coordinators never deadlock.
//! 2. **Fetch.** Each shard sends the rows. For commands on collections it sends a snapshot, which is read on
//!    the pool unless the rows in memory hold the whole values.
//! 3. **Compute.** The handler runs once over the fetched data (`request/compute.rs`). It is the same handler
//!    as for one shard.
//! 4. **Commit.** The lowest shard that has changes is the coordinator shard. It logs the commit record,
//!    which has the effects on all shards. This one record is the commit point. Only then do the other shards
//!    get their participant records, and log them.
//! 5. **Release.** When all shards have confirmed, the coordinator releases the latches and answers.
//!
//! FLUSHALL and SWAPDB work in the same way, with latches on tables or shards. They change the generations of
//! slots instead of keys. A large command, which has more than about 4,000 arguments or 1 MiB, also takes
//! these steps, after the pool has located its keys (`request/large_command.rs`).
//!
//! ## A transaction, a script
//!
//! A `KeyCommand` is the unit that runs atomically. So MULTI and EVAL turn what they have to run into one
//! such command, called a *program* (`commands/program/`). It runs like any other command: within a turn, on
//! the pool, or on several shards.
//!
//! 1. `conn/run/exec.rs` queues the commands. EXEC puts them into a *block* (`commands/program/block.rs`): one
//!    command whose arguments hold the others. Its handler runs them one after the other in one `Tx`. If one
//!    fails, a savepoint rolls back what it has changed.
//! 2. WATCH makes the owners of its keys note when these change (`engine/shard/watches.rs`). The block checks
//!    that before it runs.
//! 3. A script (`commands/program/script.rs`) calls commands through `TxHost`. If some data is not in memory,
//!    the script stops and later runs again from its start, like any handler.
//! 4. A script may use keys that it has not named, if these are on its shard and no other command has latched
//!    them. Otherwise it ends with `Again::Keys`. When all earlier commands of its connection are answered, it
//!    runs again as a multi-shard transaction (`conn/run/scripts.rs`), which adds the keys that each run finds
//!    (`request/multi_shard/undeclared.rs`). After `Again::Undeclared` it runs alone, with latches on all tables.
//!    In sharding mode the first run may use only the slots of the named keys, because a pause of other slots
//!    would not wait for it. Later runs may use all slots of which the node is the primary, and begin when none
//!    of them is paused.
//! 5. A program may also contain those commands about the server that need no more than a `Tx`: PUBLISH, and
//!    the commands on all keys and on whole tables (`commands/program/server.rs`,
//!    `commands/program/tables.rs`). The latter always run alone. `storage/store/tx/tables.rs` shows a
//!    program the tables that it has emptied and swapped; in the record, these changes come first. Other
//!    commands about the connection or the server are not part of a block, and run before or after it.
//! 6. A program's pub/sub messages travel in its reply, like keyspace events. The client's core publishes
//!    them when the effects are acknowledgeable, and answers the client when they have been delivered
//!    (`notify_subscribers` in `conn/core.rs`).
//!
//! A script that calls a command which no `Tx` can answer, such as INFO, stops with `Again::Asks`, and runs
//! again with the answer among its arguments (`commands/program/server_queries.rs`). For a client that tracks
//! keys, a script runs again once the owners know which keys it reads (`commands/program/reads.rs`). When a
//! script has run for `busy-reply-threshold`, the commands that wait for its latches are refused
//! (`Owner::turn_away`).
//!
//! In a cluster, SCRIPT LOAD and the other commands that change scripts, functions or users go to the
//! replication thread, which changes them on all nodes (`admin/shared.rs`). For a script that this node lacks,
//! see `conn/run/missing_scripts.rs`.
//!
//! ## A blocked client
//!
//! 1. BLPOP finds nothing. Its core registers it with the shards of its keys (`conn/run/blocking.rs`), where it
//!    joins a queue at each key (`engine/shard/waiters.rs`).
//! 2. A write makes the key *ready* and wakes the first client in the queue, whose core runs the command
//!    again. Other commands on the key wait, without latches, until the queue is empty or a client finds
//!    nothing (`engine/shard/ready_keys.rs`). So do requests about all keys
//!    (`engine/scheduler/after_waiters.rs`).
//! 3. A blocked command with several keys must also run before the writer's next commands on its other keys.
//!    So all cores know the keys that such commands wait for. A write to one of them is a *barrier*: it
//!    starts only when the earlier commands of its connection are answered, and holds back the later ones. It
//!    is answered when the blocked clients have been served (`conn/state/awaited.rs`).
//!
//! ## A message
//!
//! Each core has a table of its subscribers (`commands/pubsub/subscriptions.rs`), and all cores share
//! counters of the subscribers on each core (`commands/pubsub/audience.rs`). If no other core has
//! subscribers, PUBLISH delivers at once. Otherwise the message goes to the first core at the end of the
//! turn, and from there to all cores with subscribers (`commands/pubsub/publishing.rs`,
//! `conn/pubsub/messages.rs`). Each of these tells the publisher's core how many receivers it had.
//!
//! In a cluster, the client's node sends a PUBLISH to all nodes (`spread_over_nodes` in
//! `conn/forward/multi_node.rs`). The messages of a script or transaction are sent by the node that has run
//! it, before it answers (`publish_at_nodes`).
//!
//! Handlers note keyspace events with `Tx::notify`. The events travel in the command's reply
//! (`Reply::Noted`), so they disappear if the reply becomes an error. `Context::note_events` takes them out
//! once the effects are part of the turn (`engine/scheduler/keyspace_events.rs`). They are published when the
//! effects are acknowledgeable.
//!
//! In a cluster, the cores report their subscribers to the other nodes (`conn/pubsub/reports.rs`). So PUBSUB, and
//! PUBLISH in a program, count the whole cluster without asking anybody (`commands/pubsub/other_nodes.rs`).
//!
//! # Invariants
//!
//! A change may break one of these rules without any test failing at once. The code that keeps a rule is
//! named in parentheses.
//!
//! - Replies leave in request order (`conn/client/pending.rs`).
//! - A command that takes a route of its own, such as a retry, runs after the earlier commands of its connection and
//!   before the later ones (`conn/client/connection/checks.rs`).
//! - A transaction waits for latches only in ascending order of nodes and shards (`request/multi_shard.rs`,
//!   `conn/distributed/`).
//! - A connection moves only between commands, and no byte is lost or reordered (`conn/serve/moving.rs`).
//! - Every command is timed exactly once (`record_immediate` and `record_deferred` in `conn/core.rs`).
//! - A condition of the connection or the node that can stop a command, or needs extra work for it, is part
//!   of the `Gate`. Otherwise the plain path would miss it (`conn/state/gate.rs`).
//! - While a write batch is open, only the next command of the batch uses its shard. `conn/run/dispatch.rs`,
//!   `run` in `conn/run/plain.rs` and the loop in `conn/serve.rs` end it before they do anything else.
//! - A message for subscribers on one core does not overtake a message that is under way between cores
//!   (`publish_here` in `conn/pubsub/messages.rs`).
//! - While writes are held, no write begins, and every write that has begun is counted
//!   (`conn/state/holding.rs`, `has_writes` in `conn/core.rs`). Work that may write in a
//!   later turn holds a `WriteGuard`, unless it is a command on one shard.
//!   CLIENT PAUSE waits for these writes, so one that itself waits for the pause has the flag `PAUSABLE`.
//! - No command begins on paused slots. A command that takes several steps is planned only after a check for
//!   a pause (`may_start_alone` in `conn/core.rs`).
//! - A blocked client is registered before its command searches for data the last time, so no wake-up is lost
//!   (`conn/run/blocking.rs`).
//! - A command that waits for a ready key holds no latch, and a blocked client waits only for earlier ones.
//!   So the client that is to be served can always run (`Waiters::obstacle` in the engine).
//! - A client that caches a value gets its invalidation only after the replies to all commands that it has
//!   sent before (`conn/pubsub/tracking.rs`). The owners of the keys know of its reads before these run
//!   (`note_reads` in `conn/run/dispatch.rs`). A new way to run commands must call that function.
//! - What a tracking client reads at another node is read on its own link, and that node sends the
//!   invalidations there (`Forwarder::pass`, `conn/forward/links/tracking.rs`). If the link is lost or refused, the
//!   node falls silent or the map changes, all values are invalidated (`conn/forward/tracking.rs`).
//! - An EXEC after a forwarded WATCH is sent on the link of that WATCH, or not at all. It is never retried
//!   (`Takes::Watched` in `conn/forward/work.rs`).
//! - CONFIG SET changes the one configuration that all cores share, never a core's own copy (`newest_config`
//!   in `request/node.rs`).
//! - Passwords are hidden wherever commands are shown (`request/redact.rs`).
//! - Code that runs a command which has not passed `admit` first checks the user's rights (`User::check`): a
//!   script for each call (`commands/program/host.rs`), EXEC (`conn/run/exec.rs`), Codis's wrapper
//!   (`conn/run/codis_wrapper.rs`) and the plain path (`conn/run/plain.rs`).
//! - A connection has the rights that its user had when the core took the last change of users
//!   (`conn/state/rights.rs`). A change is answered when all cores have taken it.
//!
//! # Decided and not built
//!
//! - **Large replies.** The reply of a command on several shards is built in memory before it is sent.

#![cfg_attr(test, allow(clippy::too_many_lines))]

pub mod admin;
pub mod admission;
pub mod conn;
mod deprecated;
pub mod request;
#[cfg(test)]
mod testing;
