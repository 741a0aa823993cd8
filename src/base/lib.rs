//! The foundation of haypile: the protocol, the configuration, resource limits, and the small types that all
//! other crates share. It depends on no other crate of haypile, and has no sockets, storage or executors.
//!
//! # Modules
//!
//! Each module uses only modules that are listed before it.
//!
//! | module | contains |
//! |---|---|
//! | `util` | small helpers: atomic file replacement, progress output, password hashes, switches of fast paths |
//! | `slot` | the types for slots, tables, shards and cores; key hashes; slot sets; a node's role for each slot |
//! | `node_id`, `term`, `user_names` | the id of a node, the layout of a term, and the built-in users |
//! | `limits` | all resource limits, and the division of the memory budget |
//! | `disk_budget`, `full_tables` | the division of `max_disk_bytes`, and which tables have reached their bound |
//! | `clock` | the time of a turn |
//! | `error` | errors for clients, reasons to stop a handler, and fatal faults |
//! | `keyevent` | keyspace events and pub/sub messages |
//! | `value` | compact values in memory |
//! | `resp` | the Redis protocol: parsing commands, encoding replies, numbers and glob patterns |
//! | `config` | parameters from defaults, a file and flags; CONFIG GET, SET and REWRITE |
//! | `paging` | whether sorted sets are stored in pages |
//! | `metrics` | the counters and timings of a core, and the slow log |
//!
//! # How to add a parameter
//!
//! 1. Add a field to `Config` in `config.rs`. Its type must implement `Value` (`config/value.rs`), as `u16`,
//!    `u32`, `u64`, `i64`, `bool`, `String` and `PathBuf` do. For a choice between words, define an enum there
//!    with `choice!`.
//! 2. Add a `row!` to `PARAMS` in `config/param.rs`, next to the other rows of its group. The row gives the
//!    group, the field, the flag, Redis's or Pika's names for it, whether CONFIG SET may change it (`Live` or
//!    `AtStart`), the values it accepts, and its description. The field's name is also the key in the TOML
//!    file. Without other names, CONFIG uses the flag's. If Redis has the parameter, remove its name from
//!    `ACCEPTED` or `FIXED` in `config/inert.rs`.
//! 3. Add its default to `DEFAULTS`, further down in the same file.
//! 4. If it depends on other parameters, check that in `Config::check`, which runs at startup. For a `Live`
//!    parameter, also check it in `set` in `config/edit.rs`, as is done for `maxclients`. If it is a password,
//!    use the type `Password` and list it in `Param::is_secret`.
//! 5. Read the field where it is needed. CONFIG SET replaces `node.config` in the frontend, so read a `Live`
//!    parameter from there each time. The engine keeps copies: update those in `configure` in
//!    `src/frontend/conn/run/core_requests.rs`. The replication thread gets the new `Config` as
//!    `Message::Configured`. `git grep slowlog_max_len` shows a small example.
//! 6. Run `UPDATE_EXPECT=1 make test IN=tools ONLY=docs::`, which regenerates the list of parameters in
//!    `docs/configuration.md`, and the same with `IN=library ONLY=chart::` for the Helm chart.
//!
//! The flag, `--help`, `--print-config`, the configuration files and CONFIG GET, SET and REWRITE all work from
//! the row, and need no further code.
//!
//! # Invariants
//!
//! A change can break one of these rules without any test failing at once. The code in parentheses keeps the
//! rule.
//!
//! - Time does not change within a turn, and intervals are measured with the monotonic clock (`clock.rs`).
//! - Flags, the configuration file, `--help` and CONFIG all use the same list of parameters
//!   (`config/param.rs`). An unknown key in a TOML file is an error (`config/toml_file.rs`).
//! - A parameter whose value is computed at startup is listed in `Config::computed`. Otherwise CONFIG REWRITE
//!   would make that value permanent.
//! - The parser copies no bulk strings and never panics, whatever it receives (`resp/parse.rs`).

#![cfg_attr(test, allow(clippy::too_many_lines))]

pub mod audit;
pub mod clock;
pub mod config;
mod deprecated;
pub mod disk_budget;
pub mod error;
pub mod full_tables;
pub mod keyevent;
pub mod knobs;
pub mod limits;
pub mod meter;
pub mod metrics;
pub mod node_id;
pub mod paging;
/// Internal.
#[doc(hidden)]
pub mod patching;
pub mod resp;
pub mod slot;
pub mod term;
pub mod user_names;
pub mod util;
pub mod value;
