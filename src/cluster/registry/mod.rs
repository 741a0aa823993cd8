//! The registry: a small, linearizable key-value store with compare-and-swap and leases, in which a cluster
//! keeps its map and its other entries. It does not know what the entries mean.

mod content;
mod etcd;
mod file;
mod raft;
mod voters;

use etcd::Etcd;
use file::FileRegistry;
use haypile_base::config::Config;
use raft::RaftRegistry;
#[doc(hidden)]
pub use raft::only_reads;
pub use raft::{keep_alone, reaches_keys};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
pub use voters::{ChosenBy, NO_QUORUM, VoterChange};
pub(crate) use voters::{VOTERS, Voters};

/// The value of a key, and the revision of its last change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    pub value: Vec<u8>,
    pub revision: u64,
}

/// The revision of a key that does not exist.
pub const NEW: u64 = 0;

/// The prefix of the keys whose values are too large for every poll: `read` leaves them out, and `get` returns
/// them. It sorts after all other keys.
pub(crate) const BULK: &str = "~";
/// The most keys in one `get` or `swap`. etcd allows 128.
pub(crate) const KEYS_AT_ONCE: usize = 100;

pub type Answer<'r, T> = Pin<Box<dyn Future<Output = io::Result<T>> + 'r>>;

/// The store for the entries of one cluster.
pub trait Registry: Send + Sync {
    /// The name of the cluster.
    fn cluster(&self) -> &str;

    /// Reads all entries whose keys do not begin with `~`, as of one moment.
    fn read(&self) -> Answer<'_, BTreeMap<String, Found>>;

    /// Reads the entries with these keys, as of one moment.
    fn get<'r>(&'r self, keys: &'r [String]) -> Answer<'r, BTreeMap<String, Found>> {
        Box::pin(async { Ok(self.read().await?.into_iter().filter(|(key, _)| keys.contains(key)).collect()) })
    }

    /// Writes `entries` atomically, provided that each key in `unchanged` still has the given revision.
    /// Returns whether they were written. With a `lease`, the entries are deleted when it ends.
    ///
    /// # Errors
    /// It is unknown whether the entries were written.
    fn swap<'r>(
        &'r self,
        unchanged: &'r [(&'r str, u64)],
        entries: &'r [(&'r str, &'r str)],
        lease: Option<&'r str>,
    ) -> Answer<'r, bool>;

    fn remove<'r>(&'r self, key: &'r str) -> Answer<'r, ()>;

    /// Begins a lease of this many seconds, and returns its name.
    fn lease(&self, seconds: u32) -> Answer<'_, String>;

    /// Renews a lease. Returns false if it has already ended.
    fn keep_alive<'r>(&'r self, lease: &'r str) -> Answer<'r, bool>;

    /// Answers another node's request, if this node is one of those that keep the registry.
    fn answer(&self, _question: Vec<u8>) -> Answer<'_, String> {
        Box::pin(async { Err(io::Error::other("this node keeps no registry")) })
    }

    /// Applies a new configuration, which has the credentials for other nodes and for etcd.
    fn configure(&self, _config: &Arc<Config>) {}

    /// The addresses of the cluster's own nodes that keep the registry, as far as they are known.
    fn nodes(&self) -> Vec<String> {
        Vec::new()
    }

    /// This node's id in the Raft group, if the nodes keep the registry. It has one even while it is no member.
    fn raft_id(&self) -> Option<u64> {
        None
    }

    /// Tells the registry which cluster this node has joined, and the addresses of its nodes. Each of them is a way
    /// in, beside those of the URL.
    fn remember(&self, _cluster_id: &str, _nodes: Vec<String>) {}

    fn set_chosen_by(&self, _chosen_by: ChosenBy) {}

    /// Asks for other voters, and does not wait for them. The request may be dropped, so it must be repeated.
    fn change_voters(&self, _change: VoterChange) -> Answer<'_, ()> {
        Box::pin(async { Err(io::Error::other("the nodes do not keep this registry")) })
    }

    /// Internal: the process stops. That may take long, and others can no longer reach it, so it must not lead.
    #[doc(hidden)]
    fn resign(&self) {}

    /// Problems with this node's part of the registry, as lines for operators.
    fn troubles(&self) -> Vec<String> {
        Vec::new()
    }
}

const NO_LOGIN_IN_URL: &str = "the URL of a cluster has no user and password, since it is shown to others. For etcd, a \
                               node has etcd_user and etcd_password, and `haypile cluster` --etcd-user and \
                               HAYPILE_ETCD_PASSWORD";

/// A registry of any kind.
pub type AnyRegistry = Arc<dyn Registry>;

/// Opens the registry that a URL names: `haypile://HOST:PORT,HOST:PORT/NAME`,
/// `etcd://HOST:PORT,HOST:PORT/NAME`, the same with `etcds://`, or `file:///DIRECTORY/NAME`. `config` has the
/// credentials. A node passes its `data_dir`, because it may have to keep the registry itself.
pub fn open(url: &str, config: Arc<Config>, data_dir: Option<&Path>) -> Result<AnyRegistry, String> {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    if scheme != "file" && rest.contains('@') {
        // The message must not repeat the URL, which may contain a password.
        return Err(NO_LOGIN_IN_URL.into());
    }
    Ok(match scheme {
        "haypile" => Arc::new(RaftRegistry::open(rest, config, data_dir)?),
        "file" => Arc::new(FileRegistry::parse(rest)?),
        _ => {
            let etcd = Etcd::parse(url)?;
            etcd.configure(&config);
            Arc::new(etcd)
        }
    })
}

/// Reads `HOST:PORT,HOST:PORT/NAME`.
pub(crate) fn servers_and_name(text: &str) -> Option<(Vec<String>, String)> {
    let is_word = |name: &str| {
        !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
    };
    let is_address = |server: &str| {
        server.rsplit_once(':').is_some_and(|(host, port)| is_word(host) && port.parse::<u16>().is_ok())
    };
    let (servers, name) = text.split_once('/')?;
    let servers: Vec<String> = servers.split(',').map(str::to_owned).collect();
    (is_word(name) && servers.iter().all(|server| is_address(server))).then(|| (servers, name.to_owned()))
}
