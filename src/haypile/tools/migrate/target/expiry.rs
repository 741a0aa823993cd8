//! Has a node keep keys whose time is over for as long as commands come that were done before. Nobody else sees them.

use dial::access::Server;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

/// No key has ended before this moment. 0 and 1 are none to DEBUG SET-ACTIVE-EXPIRE.
pub const EXPIRE_NOTHING_MS: u64 = 2;
/// How often a node is told what it may delete: it forgets that after a few minutes, since this program may be killed.
pub const RENEW_EVERY: Duration = Duration::from_secs(5);
const ANSWER_WAIT: Duration = Duration::from_secs(60);

/// The command that tells a node to delete nothing whose time comes later than this, milliseconds since the epoch.
pub fn until(ms: u64) -> [String; 3] {
    let ms = if ms == u64::MAX { "1".into() } else { ms.to_string() };
    ["DEBUG".into(), "SET-ACTIVE-EXPIRE".into(), ms]
}

/// Does the work while a node deletes nothing that has expired.
pub fn while_paused<R>(node: &Server, work: impl FnOnce() -> Result<R, String>) -> Result<R, String> {
    let tell = |ms| {
        let told = node.client(ANSWER_WAIT).and_then(|mut client| client.ask(&until(ms)));
        told.map(drop).map_err(|why| format!("{node}: {why}"))
    };
    tell(EXPIRE_NOTHING_MS)?;
    let keep_on = || {
        // If nobody is there, the work says so.
        let _told = tell(EXPIRE_NOTHING_MS);
        true
    };
    let done = repeat_during(RENEW_EVERY, keep_on, work);
    // If it does not hear this, it forgets what it was told before.
    let _told = tell(u64::MAX);
    done
}

/// Does something again and again until the work is done, or until it returns false.
pub fn repeat_during<R>(
    every: Duration,
    mut again: impl FnMut() -> bool + Send,
    work: impl FnOnce() -> R,
) -> R {
    let (done, is_done) = channel::<()>();
    thread::scope(|scope| {
        let goes_on = move || is_done.recv_timeout(every) == Err(RecvTimeoutError::Timeout);
        scope.spawn(move || while goes_on() && again() {});
        let result = work();
        drop(done);
        result
    })
}
