//! Rate-limits the log messages about failed TLS handshakes to one for each address and reason, because a misconfigured
//! client tries again and again.

use haypile_base::util::locked;
use std::collections::BTreeMap;
use std::sync::Mutex;

/// After this time the same failure is logged again.
const AGAIN_AFTER_MS: u64 = 600_000;
/// At most this many different failures are logged within that time.
const LOGGED_MAX: usize = 100;

/// When each failure was last logged.
static LOGGED: Mutex<BTreeMap<(String, String), u64>> = Mutex::new(BTreeMap::new());

/// Whether to log now that a connection from this host has failed for this reason.
pub fn should_log(host: &str, why: &str, monotonic_ms: u64) -> bool {
    let mut logged = locked(&LOGGED);
    logged.retain(|_, at_ms| monotonic_ms.saturating_sub(*at_ms) < AGAIN_AFTER_MS);
    let what = (host.to_owned(), why.to_owned());
    let is_new = logged.len() < LOGGED_MAX && !logged.contains_key(&what);
    if is_new {
        logged.insert(what, monotonic_ms);
    }
    is_new
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_complaint_is_said_once_in_ten_minutes() {
        assert!(should_log("192.0.2.1", "a", 1_000) && should_log("192.0.2.1", "b", 1_000));
        assert!(!should_log("192.0.2.1", "a", 2_000) && should_log("192.0.2.2", "a", 2_000));
        assert!(should_log("192.0.2.1", "a", 1_000 + AGAIN_AFTER_MS));
    }
}
