//! What a cluster decides, and the registry in which it keeps its decisions.
//!
//! The decisions are pure functions and state machines, without clocks or sockets, so `tests.rs` can run them
//! in a simulation. The module `cluster` of `haypile-control` connects them to the registry, to the other nodes
//! and to the node's roles. This crate uses only `haypile-base`, `haypile-io` and `dial`, and builds without
//! RocksDB.
//!
//! # Modules
//!
//! Each module uses only modules above it.
//!
//! | module | is for |
//! |---|---|
//! | `registry` | the key-value store for the cluster's entries: on its own nodes, in etcd, or in a file |
//! | `topology` | whether clients are shown the nodes and their slots |
//! | `map` | the cluster map and its replica groups |
//! | `copies` | which slots have the same replicas |
//! | `invariants` | what must hold between a map or a replica group and the next one |
//! | `entries` | the keys of the registry, and what nodes write there about themselves |
//! | `usage`, `clients` | a node's figures and its clients, for the console |
//! | `shared` | the functions, scripts and users that all nodes share, as the registry keeps them |
//! | `health` | whether a node that answers can also serve |
//! | `overview` | what a node knows about its cluster, for the console |
//! | `stopping` | whether a node that is told to stop waits for the others |
//! | `lease`, `member` | a primary's lease; a voter's lease grants and promises |
//! | `election` | chooses new primaries from votes |
//! | `restart` | when the data of nodes that have restarted counts |
//! | `messages` | the requests and responses between nodes |
//! | `membership` | when a replica group changes its members or its primary |
//! | `layout` | tables whose slots all have one primary |
//! | `roles` | a node's role for each slot, given the map |
//! | `change` | writes a new map, with a new epoch and an event |
//! | `first_use` | adds the table of a database that a client begins to use |
//! | `presence` | the events about nodes that fell silent or came back |
//! | `space`, `placement`, `requests`, `inventory` | the planner's input, and how it picks nodes |
//! | `voters`, `tolerance` | which nodes vote in the registry; how many nodes and racks may fail |
//! | `plan` | the planner: which copies and primaries should move |
//! | `balance` | when the cluster rebalances without an operator |
//! | `orders` | operators' orders: drain, replace, move, rebalance |
//! | `cli`, `view`, `backups`, `standby`, `subcommands` | `haypile cluster`, and what other tools need in order to reach a cluster |
//!
//! # The map, and an election
//!
//! For each slot of each table, the map (`map.rs`) names a replica group: the nodes that have copies, the
//! primary, and the epoch in which it was chosen. Every new map has a higher epoch, and is written by
//! compare-and-swap over the map that it was derived from. `haypile cluster table` (`subcommands/table.rs`)
//! writes maps with more or fewer tables, and so does a node whose client uses a new database (`first_use.rs`).
//!
//! Elections follow Raft, with two differences. One node, the cluster leader, runs all of them. And an epoch
//! from the registry takes the place of a term that candidates would count up themselves. One election covers
//! all slots of a lost primary, in all tables.
//!
//! 1. Every node reads the registry twice a second, and derives its roles from the map (`roles.rs`). Where it
//!    becomes the primary, its first record touches all these slots and has the epoch as its term, like the
//!    no-op entry of a new Raft leader.
//! 2. Every node sends a heartbeat to every other one twice a second. The response is a lease grant: a
//!    promise not to vote against the sender for three seconds (`member.rs`). A primary may serve clients
//!    while a majority of its voters has granted it a lease within the last two seconds (`lease.rs`).
//!    Heartbeats also carry each node's statistics (`overview.rs`), so the console of any node shows all of
//!    them. And they carry a newer map to a node that lacks it, because clients may be waiting for that node
//!    to take over their slots.
//! 3. If a majority of a group's voters misses the primary, the cluster leader holds a pre-vote, reserves an
//!    epoch in the registry, and asks for votes. A voter writes its promise to disk, ends its link to the old
//!    primary, and responds with its positions. For each slot, `election.rs` chooses the voter with the
//!    newest record.
//! 4. The new map is written only over the map with which the election began. Any newer map voids all
//!    promises to that election.
//! 5. A slot that an operator moves also changes hands through a new map. The old primary gives it up durably
//!    before it writes that map.
//! 6. If a member has been gone for long, the cluster leader writes into the map which nodes should have the
//!    copies instead (`plan.rs`). These nodes replicate from the primary. When they have caught up, the primary
//!    pauses the slots until a majority of the next members has all records, and then writes the new members
//!    into the map. In the same way it removes one of two members if that one is away, and chooses another
//!    *witness*, a voter without a copy (`membership.rs`). After any crash, all of this continues from the map.
//! 7. If most copies of a slot are lost, no election is possible. `haypile cluster elect` asks the nodes what
//!    they have, and writes a map without the lost copies (`subcommands/elect.rs`). It also writes the first
//!    map of a cluster whose nodes bring data from backups.
//! 8. A node that shuts down makes other nodes the primaries of its slots, during a pause as in step 6. It
//!    keeps running until all nodes have applied the new map. A node that cannot serve does the same (`health.rs`).
//! 9. A primary that restarts asks the other copies for their positions, and begins a new term in the same epoch if
//!    none is ahead. Otherwise it asks for an election (`restart.rs`).
//!
//! # A table with one primary
//!
//! 1. A table with the layout `single` has one replica group. The planner treats it as one large slot
//!    (`plan.rs`), and an order to move a part of it is refused.
//! 2. An election, and `haypile cluster elect`, prefers a voter that has the newest records of all its slots
//!    (`election.rs`). If there is none, the table is *split*. `layout.rs` says how it gets one primary again.
//! 3. A spread table that is to become single is served as before, while the planner gives all its slots the
//!    same members and primary (`placement.rs`). The map that merges its groups makes it single.
//!
//! # The registry that nodes keep
//!
//! `registry` has one trait for three kinds of store: etcd, a file, and the cluster's own nodes. Three or five
//! of them replicate the registry with Raft (`openraft`). Each node runs two threads for it: one for
//! the protocol, and one for the disk.
//!
//! 1. `registry/raft/mod.rs` sends every request to the Raft leader. Any other node responds with the
//!    leader's address. Requests arrive as HAYPILE-REGISTRY, and pass through a core and the replication
//!    thread. For a read, the leader confirms with a majority that it still leads.
//! 2. `registry/raft/store.rs` keeps the Raft log in one file, which is synced before anything is
//!    acknowledged and needs no free block on the disk (`registry/raft/log_file.rs`). The data directory's
//!    `FORMAT.md` describes it. `registry/raft/state.rs` applies the log to the entries. Only the leader
//!    tracks the time of leases, and it ends them through the log.
//! 3. The first node of the URL forms the Raft group once all others have said that they have no state either
//!    (`registry/raft/bootstrap.rs`). A member's id is stored in the file. A node that has lost the file is a
//!    new member, because it has forgotten its vote. One that has an older file must not elect a leader by it
//!    (`registry/raft/restart.rs`).
//! 4. The cluster leader chooses the voters (`voters.rs`), and the Raft leader changes them by joint consensus
//!    (`registry/raft/changes.rs`). While a node has an earlier version, those of the URL ask to vote instead.
//! 5. A node looks for the leader at the nodes that it remembers (`registry/raft/search.rs`). Its requests carry
//!    the cluster's id, so it never uses a second registry, which `registry/raft/invitations.rs` tries to prevent.
//!
//! # A copy that an operator moves
//!
//! 1. `haypile cluster drain` and the related commands (`subcommands/operate.rs`), or the console, give an
//!    order (`orders.rs`). Unless the planner finds it impossible, the order becomes a placement request in
//!    the registry (`requests.rs`). It is stored nowhere else.
//! 2. Twice a second the cluster leader plans again from the map, the placement requests and the space that
//!    the nodes report (`plan.rs`, `placement.rs`). It writes into the map as much as the nodes may copy at a
//!    time. In a replica group, `next` lists the future members, and `heir` is the leader transfer target.
//!    Changes that are no longer wanted leave the map in the same way.
//! 3. The rest is step 6 above. The primary hands a slot to the transfer target as soon as that node has
//!    caught up, even if it becomes a member only at that moment. This is how slots with a single copy move.
//! 4. When a request is fulfilled, the cluster leader removes it. An event that says who changed what is
//!    written in the same transaction as each map (`change.rs`).
//!
//! # Automatic rebalancing
//!
//! 1. Each node announces in the registry its `cluster_rebalance`, each of its starts, and its shutdown before
//!    it hands over any slot. The cluster leader records there since when each node is up (`balance.rs`).
//! 2. When no node has come or gone for a while and no placement request is open, the leader plans as for
//!    `rebalance`, with the slots that operators have moved pinned to their nodes. Unless a node has joined,
//!    it tells the planner that no node has space, so only primaries move.
//! 3. This is no placement request. As soon as a node goes, the leader plans without it again, and the
//!    unfinished changes leave the map.
//!
//! # Invariants
//!
//! A change can break one of these rules without any test failing at once. So each new map, election, plan, set of roles
//! and Raft record is checked where it is made: terms and votes always, the rest by `invariant!`.
//!
//! - A primary's lease ends before any node that granted it may vote: `LEASE_MS` in `lease.rs` is shorter
//!   than `LEASE_GRANT_MS` in `member.rs`.
//! - A promise is on disk before its vote is sent. `Member` only records it, and the caller must write it.
//! - Only a group's primary or an election changes who its members and its primary are. Merging the groups of a
//!   table changes neither, and never lowers an epoch (`merge` in `map.rs`).
//! - A start relies on nothing that it has only read: after a failed sync, Linux may keep in its cache what
//!   the disk never took. So the registry's file is written again and synced when it is opened
//!   (`LogFile::open`).
//! - Every poll reads all keys of the registry that do not begin with `~`, so only small values belong there.
//! - Field names of serialised types are stored in the registry and sent between versions, so they must not
//!   change. That is why `heir` and `start` (a boot id) keep their names, as do the registry keys `wishes`
//!   and `brought`.
//!
//! # Decided and not built
//!
//! - Copies do not move by themselves when some slots have grown, only when a node joins or is lost.
//! - Without its registry, a cluster holds no elections.

#![cfg_attr(test, allow(clippy::too_many_lines))]

pub mod audit;
pub mod backups;
pub mod balance;
pub mod change;
pub mod cli;
pub mod clients;
pub mod copies;
pub mod damage;
mod deprecated;
pub mod election;
pub mod entries;
pub mod first_use;
#[doc(hidden)]
pub mod health;
mod invariants;
pub mod inventory;
pub mod layout;
pub mod lease;
pub mod map;
pub mod member;
pub mod membership;
pub mod messages;
pub mod orders;
#[doc(hidden)]
pub mod overload;
pub mod overview;
pub mod placement;
pub mod plan;
pub mod presence;
pub mod registry;
pub mod requests;
#[doc(hidden)]
pub mod restart;
pub mod roles;
pub mod shared;
pub mod space;
#[doc(hidden)]
pub mod standby;
pub mod stopping;
pub mod subcommands;
#[cfg(test)]
mod tests;
pub mod tolerance;
pub mod topology;
pub mod usage;
pub mod view;
pub mod voters;
