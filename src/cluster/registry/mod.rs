//! Where a cluster keeps its entries, and what nodes need of that place.
//!
//! Must not know what the entries mean.

mod content;
mod etcd;
mod file;
mod raft;

use etcd::Etcd;
use file::FileRegistry;
use haypile_base::config::Config;
use raft::RaftRegistry;
pub use raft::keep_alone;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

/// The value of a key, and the revision of its last change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    pub value: Vec<u8>,
    pub revision: u64,
}

/// The revision of a key that does not exist.
pub const NEW: u64 = 0;

pub type Answer<'r, T> = Pin<Box<dyn Future<Output = io::Result<T>> + 'r>>;

/// The entries of one cluster.
pub trait Registry: Send + Sync {
    /// The name of the cluster.
    fn cluster(&self) -> &str;

    /// Everything that is there, as of one moment.
    fn read(&self) -> Answer<'_, BTreeMap<String, Found>>;

    /// Writes entries together, unless one of the keys in `unchanged` has been changed since it had this revision.
    /// Returns whether they are written. `lease`: what is written goes with it.
    ///
    /// # Errors
    /// It is not known whether they are written.
    fn swap<'r>(
        &'r self,
        unchanged: &'r [(&'r str, u64)],
        entries: &'r [(&'r str, &'r str)],
        lease: Option<&'r str>,
    ) -> Answer<'r, bool>;

    fn remove<'r>(&'r self, key: &'r str) -> Answer<'r, ()>;

    /// Begins a lease of so many seconds; returns its name.
    fn lease(&self, seconds: u32) -> Answer<'_, String>;

    /// Prolongs a lease. False if it has ended.
    fn keep_alive<'r>(&'r self, lease: &'r str) -> Answer<'r, bool>;

    /// Answers another node about a registry that this one keeps.
    fn answer(&self, _question: Vec<u8>) -> Answer<'_, String> {
        Box::pin(async { Err(io::Error::other("this node keeps no registry")) })
    }

    /// The configuration has changed, and with it how this process logs in at other nodes, or at etcd.
    fn configure(&self, _config: &Arc<Config>) {}

    /// What people should know about a registry that this node keeps, in lines.
    fn troubles(&self) -> Vec<String> {
        Vec::new()
    }
}

const NO_LOGIN_IN_URL: &str = "the URL of a cluster has no user and password, since it is shown to others. For etcd, a \
                               node has etcd_user and etcd_password, and `haypile cluster` --etcd-user and \
                               HAYPILE_ETCD_PASSWORD";

/// Whichever it is.
pub type AnyRegistry = Arc<dyn Registry>;

/// Opens the registry that a URL names: `haypile://HOST:PORT,HOST:PORT/NAME`, `etcd://HOST:PORT,HOST:PORT/NAME`, the same
/// with `etcds://`, or `file:///DIRECTORY/NAME`. `config`: how to log in there. `data_dir`: of a node, which may
/// have to keep the registry itself.
pub fn open(url: &str, config: Arc<Config>, data_dir: Option<&Path>) -> Result<AnyRegistry, String> {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    if scheme != "file" && rest.contains('@') {
        // Without the URL, which may have a password.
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
fn servers_and_name(text: &str) -> Option<(Vec<String>, String)> {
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
