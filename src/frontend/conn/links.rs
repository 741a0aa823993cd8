//! What all links of a core to other nodes have in common: a number, a purpose and the login.

use bytes::Bytes;
use haypile_base::config::Config;
use haypile_base::resp::encode;
use rustc_hash::FxHashMap;

pub(crate) const GARBLED: &str = "it sends what no node would";

/// Says which part of the core speaks on a link.
#[derive(Clone, Copy, Default)]
pub(crate) enum Purpose {
    #[default]
    Commands,
    Subscribers,
    Transactions,
}

/// The links from their opening until their connection has closed, or could not be made.
#[derive(Default)]
pub(crate) struct Links {
    last: u64,
    purposes: FxHashMap<u64, Purpose>,
}

impl Links {
    pub fn add(&mut self, purpose: Purpose) -> u64 {
        self.last += 1;
        self.purposes.insert(self.last, purpose);
        self.last
    }

    pub fn purpose(&self, link: u64) -> Purpose {
        self.purposes.get(&link).copied().unwrap_or_default()
    }

    pub fn remove(&mut self, link: u64) -> Purpose {
        self.purposes.remove(&link).unwrap_or_default()
    }
}

/// The first command on a link, if nodes have a password.
pub(crate) fn login(config: &Config) -> Option<Bytes> {
    let (password, mut encoded) = (config.masterauth.as_bytes(), Vec::new());
    match config.node_user() {
        _ if !config.masterauth.is_set() => return None,
        [] => encode::command([&b"AUTH"[..], password].into_iter(), &mut encoded),
        user => encode::command([&b"AUTH"[..], user, password].into_iter(), &mut encoded),
    }
    Some(encoded.into())
}
