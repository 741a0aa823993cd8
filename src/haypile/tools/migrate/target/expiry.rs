//! Keeps a node from deleting expired keys while an import sends commands that ran before they expired. Other clients
//! do not see these keys.

use crate::parallel::repeat_during;
use dial::access::Server;
use std::time::Duration;

/// A moment before which no key has expired. DEBUG SET-ACTIVE-EXPIRE takes 0 and 1 for off and on.
pub const EXPIRE_NOTHING_MS: u64 = 2;
/// How often the limit is sent again. A node forgets it after a few minutes, because the import may be killed.
pub const RENEW_EVERY: Duration = Duration::from_secs(5);
const ANSWER_WAIT: Duration = Duration::from_secs(60);

/// The command that lets a node delete only keys that expire up to this time, in milliseconds since the epoch.
pub fn until(ms: u64) -> [String; 3] {
    let ms = if ms == u64::MAX { "1".into() } else { ms.to_string() };
    ["DEBUG".into(), "SET-ACTIVE-EXPIRE".into(), ms]
}

/// Runs `work` while the node deletes no expired key.
pub fn while_paused<R>(node: &Server, work: impl FnOnce() -> Result<R, String>) -> Result<R, String> {
    let tell = |ms| node.ask_once(ANSWER_WAIT, &until(ms)).map(drop).map_err(|why| format!("{node}: {why}"));
    tell(EXPIRE_NOTHING_MS)?;
    let keep_on = || {
        // If the node is unreachable, `work` reports it.
        let _told = tell(EXPIRE_NOTHING_MS);
        Some(RENEW_EVERY)
    };
    let done = repeat_during(RENEW_EVERY, keep_on, work);
    // If this fails, the node forgets the limit by itself.
    let _told = tell(u64::MAX);
    done
}
