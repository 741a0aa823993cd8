//! What a core records of its commands: their times, the slow log and COMMANDLOG, hot keys, and MONITOR.

pub(crate) mod command_log;
pub(crate) mod monitor;
pub(crate) mod observe;
pub(crate) mod timing;
pub(crate) mod traffic;
