//! Why encrypted connections could not begin, said once for each address and reason: who gets it wrong tries again and again.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

/// After this time it is said again.
const AGAIN_AFTER_MS: u64 = 600_000;
/// Beyond so many within that time, nothing is said.
const KEPT_MAX: usize = 100;

/// When each was said last.
static LOGGED: Mutex<BTreeMap<(String, String), u64>> = Mutex::new(BTreeMap::new());

/// Whether to say now that a connection from this host has failed for this reason.
pub fn should_log(host: &str, why: &str, monotonic_ms: u64) -> bool {
    let mut said = LOGGED.lock().unwrap_or_else(PoisonError::into_inner);
    said.retain(|_, at_ms| monotonic_ms.saturating_sub(*at_ms) < AGAIN_AFTER_MS);
    let what = (host.to_owned(), why.to_owned());
    let is_news = said.len() < KEPT_MAX && !said.contains_key(&what);
    if is_news {
        said.insert(what, monotonic_ms);
    }
    is_news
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
