//! What runs and answers commands. These files have the methods of `Core` that do, and call each other, since an answer
//! may let further commands run.
//!
//! `dispatch` starts each command, on the `plain` path if the gate is open. `events` takes replies and whatever else
//! happens, with `link_events` and `core_requests`. A command that takes several steps continues in one of these files:
//!
//! | kind of command | its steps | its file in `state/` |
//! |---|---|---|
//! | about the connection or the server | `server_commands`, `coordinate` | none: it is a task |
//! | on several shards, or large | `coordinate` | `coordination` |
//! | on several nodes | `distribute` | none: it is a task |
//! | MULTI and EXEC | `exec` | `execs` |
//! | a script | `scripts` | `reruns` |
//! | blocking | `blocking`, `blocking_at_nodes` | `waits`, `awaited` |
//! | on what only other nodes have | `missing_scripts`, `missing_tables` | none: it stays in the input |

mod blocking;
mod blocking_at_nodes;
mod codis_wrapper;
mod coordinate;
mod core_requests;
mod dispatch;
mod distribute;
mod events;
mod exec;
pub(crate) mod fairness;
mod large_command;
pub(crate) mod link_events;
mod missing_scripts;
mod missing_tables;
mod plain;
mod scripts;
mod server_commands;
