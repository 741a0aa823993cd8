//! What runs commands. `dispatch` starts each one, on the `plain` path if the `gate` is open, and unless `holding`
//! holds it back. A command that takes several steps continues in one of these files:
//!
//! | kind of command | its steps | its state |
//! |---|---|---|
//! | about the connection or the server | `server_commands`, `coordinate` | a task |
//! | on several shards, or large | `coordinate` | `coordination` |
//! | MULTI and EXEC | `exec` | `execs` |
//! | a script | `scripts` | `reruns` |
//! | blocking | `blocking` | `waits`, `awaited` |

pub(crate) mod awaited;
mod blocking;
mod codis_wrapper;
mod coordinate;
pub(crate) mod coordination;
mod dispatch;
mod exec;
pub(crate) mod execs;
pub(crate) mod gate;
pub(crate) mod holding;
mod large_command;
mod plain;
pub(crate) mod reruns;
mod scripts;
mod server_commands;
pub(crate) mod waits;
