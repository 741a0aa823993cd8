//! What the subcommands of `haypile cluster` share: the arguments that name a cluster, connections to its
//! nodes, and the question whether to go on.

use crate::entries::{Entry, entries};
use crate::registry::{self, AnyRegistry};
use dial::access::{Access, Server};
use haypile_base::config::Config;
use haypile_base::slot::assignment::Peer;
use haypile_io::tls::rules::trust;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::{env, fs, io};
use tokio::runtime::{Builder, Runtime};

/// The cluster that a command line names.
#[derive(clap::Args)]
pub struct ClusterArgs {
    #[command(flatten)]
    pub access: Access,
    #[command(flatten)]
    etcd: EtcdLogin,
    /// The cluster, as its nodes name it: haypile://HOST:PORT,HOST:PORT/NAME, etcd://, etcds:// or file:///DIRECTORY/NAME.
    #[arg(env = "HAYPILE_CLUSTER")]
    pub(crate) cluster: String,
}

#[derive(clap::Args)]
pub struct EtcdLogin {
    /// The etcd user, if the registry is an etcd with authentication.
    #[arg(long, value_name = "NAME", env = "HAYPILE_ETCD_USER")]
    etcd_user: Option<String>,
    /// The password of that user. Prefer the environment variable, since other users can see arguments.
    #[arg(long, value_name = "PASSWORD", env = "HAYPILE_ETCD_PASSWORD", hide_env_values = true)]
    etcd_password: Option<String>,
}

impl ClusterArgs {
    pub fn new(cluster: String, access: Access, etcd: EtcdLogin) -> ClusterArgs {
        ClusterArgs { access, etcd, cluster }
    }

    /// The cluster's nodes. One that has come back with a new id counts once.
    pub fn servers(&self) -> Result<Vec<Server>, String> {
        let found = wait_for(self.open()?.read())?.map_err(|error| error.to_string())?;
        let all: BTreeMap<_, _> =
            entries(&found)?.into_iter().map(|(_, of)| (of.address.clone(), of)).collect();
        if all.is_empty() {
            return Err("there is no such cluster".into());
        }
        all.values().map(|entry| server_of(entry, &self.access)).collect()
    }

    pub fn open(&self) -> Result<AnyRegistry, String> {
        let encryption = &self.access.encryption;
        if encryption.tls || self.cluster.starts_with("etcds:") {
            trust(encryption.rules()?);
        }
        let (masteruser, masterauth) = self.access.login();
        let config = Config {
            masteruser,
            masterauth: masterauth.into(),
            tls_replication: encryption.tls,
            etcd_user: self.etcd.etcd_user.clone().unwrap_or_default(),
            etcd_password: self.etcd.etcd_password.clone().unwrap_or_default().into(),
            ..Config::default()
        };
        registry::open(&self.cluster, Arc::new(config), None)
    }
}

/// How a command-line tool connects to a node.
pub(crate) fn server_of(entry: &Entry, access: &Access) -> Result<Server, String> {
    if access.encryption.tls && !entry.tls {
        let why = "is reached without encryption, since tls_cluster is off there: leave out --tls";
        return Err(format!("{} {why}", entry.address));
    }
    let Peer { host, port } = entry.peer()?;
    let rules = entry.tls.then(|| access.encryption.rules()).transpose()?;
    Ok(access.by(&host, port, rules))
}

/// Prints a warning and asks on the terminal whether to go on. With `yes`, it does not ask.
pub fn is_confirmed(yes: bool, warning: &str) -> Result<bool, String> {
    println!("{warning}");
    if yes {
        return Ok(true);
    }
    println!("Type yes to go on:");
    let is_yes = read_answer()? == "yes";
    if !is_yes {
        println!("nothing is changed");
    }
    Ok(is_yes)
}

/// The next line that the operator types.
pub(crate) fn read_answer() -> Result<String, String> {
    let mut line = String::new();
    io::stdin().read_line(&mut line).map_err(|error| error.to_string())?;
    Ok(line.trim().to_owned())
}

/// The user who runs this program, for the events.
pub(crate) fn operator() -> String {
    let user = env::var("USER").unwrap_or_else(|_| "unknown".into());
    match fs::read_to_string("/proc/sys/kernel/hostname") {
        Ok(host) => format!("{user}@{}", host.trim()),
        Err(_) => user,
    }
}

/// Runs a future to completion, on a thread without a runtime. The thread keeps one, since its connections to the
/// registry end with it.
pub(crate) fn wait_for<T>(what: impl Future<Output = T>) -> Result<T, String> {
    thread_local!(static RUNTIME: Cell<Option<Runtime>> = const { Cell::new(None) });
    let runtime = RUNTIME.take().map_or_else(|| Builder::new_current_thread().enable_all().build(), Ok);
    let runtime = runtime.map_err(|error| error.to_string())?;
    let done = runtime.block_on(what);
    RUNTIME.set(Some(runtime));
    Ok(done)
}
