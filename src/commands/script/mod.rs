//! Runs Lua scripts and libraries of functions as Redis does: the same environment, conversions and texts.
//!
//! Must not know how a command runs, what it may touch, or where scripts are kept: it asks a `Host`, and its stores
//! are plain data.

mod args;
mod binary;
mod bit;
mod convert;
mod engine;
mod json;
mod libraries;
mod library;
mod msgpack;
mod pattern;
mod raised;
mod random;
mod redis;
mod source;
mod state;
mod store;
#[cfg(test)]
mod tests;

pub use engine::{Engine, Limits, Loading, Outcome, Run};
pub use libraries::{Libraries, Policy};
pub use library::{Function, Library, Source};
pub use source::{Flags, Script, Sha};
pub use state::Kill;
pub use store::Scripts;

use bytes::Bytes;
use haypile_base::resp::args::Args;

/// What a script can ask of the server. One run may call several commands, one after the other.
pub trait Host {
    /// Runs one command. The reply is RESP, encoded for the protocol that the script has chosen (RESP2 until it calls
    /// `redis.setresp(3)`). An error of the command is an encoded error reply.
    fn call(&mut self, args: &Args<'_>, resp3: bool) -> Result<Bytes, Stopped>;

    /// Whether the user of the script may run this command on these arguments. `None`: there is no such command.
    fn may_call(&mut self, args: &Args<'_>) -> Option<bool>;

    /// False if there is such a command, and it takes another number of arguments.
    fn fits_arity(&mut self, _args: &Args<'_>) -> bool {
        true
    }

    /// Whether a Redis has run this script before and passed it on as it is, which those before 7.0 can. It must then do
    /// exactly the same here: those seed every script alike, and write numbers with 17 digits.
    fn repeats_a_redis(&self) -> bool {
        false
    }

    /// Whether replies may be untrue from now on, since this run only serves to find the script's keys.
    fn is_trial(&self) -> bool {
        false
    }

    /// A line for the server's log.
    fn log(&mut self, level: LogLevel, message: &[u8]);
}

/// The script must end at once, without any more of its code running: its data has to be fetched first, and it will
/// be run again from its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stopped;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogLevel {
    Debug,
    Verbose,
    Notice,
    Warning,
}

/// Redis's errors for commands that scripts may not run. For hosts: a script gets them like any error of a command.
pub mod refusal {
    pub const UNKNOWN_COMMAND: &str = "ERR Unknown Redis command called from script";
    pub const WRONG_ARITY: &str = "ERR Wrong number of args calling Redis command from script";
    pub const NOT_ALLOWED: &str = "ERR This Redis command is not allowed from script";
    pub const READ_ONLY: &str = "ERR Write commands are not allowed from read-only scripts.";
    /// For EVAL_RO and FCALL_RO of something that is not marked with `no-writes`.
    pub const MAY_WRITE: &str = "ERR Can not execute a script with write flag using *_ro command.";
    pub const NO_CLUSTER: &str = "ERR Can not run script on cluster, 'no-cluster' flag is set.";
}
