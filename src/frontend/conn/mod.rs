//! Client connections: reads bytes from sockets, dispatches the commands in them to the shards, and sends the
//! replies in request order. This is the only module that uses both sockets and shards.
//!
//! Start with `serve`, `core` and `run/dispatch` (one command).
//!
//! Each module uses only those above it in this table, so those above `core` do not know `Core`. A function takes the
//! parts of a core that it uses, and takes `Core` only if it may run or answer a command, or needs much of it.
//! `tests/tools/house.rs` reads the table, and checks both.
//!
//! | module | what it has |
//! |---|---|
//! | `tasks` | runs futures on a core |
//! | `links` | the numbers and the login of the links to other nodes |
//! | `client` | connections, the order of their replies, their limits |
//! | `lane` | what travels between cores |
//! | `post` | a core's outbox |
//! | `pubsub` | messages and invalidations |
//! | `stats` | what is recorded of commands |
//! | `state` | the commands that are under way or held back |
//! | `shared` | what all cores share |
//! | `transactions` | the state and the messages of distributed transactions |
//! | `forward` | commands that other nodes run |
//! | `core` | `Core`, which has all of these parts |
//! | `scope` | lends it to tasks, which wait for time and for other threads |
//! | `new_tables` | asks for the table of a new database |
//! | `distributed` | the tasks of distributed transactions |
//! | `run` | runs and answers commands |
//! | `accept` | lets clients in |
//! | `serve` | the event loop of a core; sends replies, moves and closes connections |

pub mod accept;
pub(crate) mod client;
pub mod core;
mod distributed;
pub(crate) mod forward;
pub mod lane;
mod links;
mod new_tables;
mod post;
pub(crate) mod pubsub;
mod run;
mod scope;
pub mod serve;
pub mod shared;
pub(crate) mod state;
mod stats;
mod tasks;
mod transactions;

pub use transactions::records::committed_effects;
#[doc(hidden)]
pub use transactions::records::{committed_operations, prepared_operations, prepared_slots};
