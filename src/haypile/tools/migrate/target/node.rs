//! The node that `import` and `export` work with: a running server, or one that this process starts on a data
//! directory.

use crate::parallel::retry;
use crate::server::alone::{self, Access};
use crate::server::datadir::DataDir;
use dial::access::{Named, Server};
use dial::client::{Client, Failure, ask_for_status};
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

/// How long a node may take to replay its logs.
const START_WAIT: Duration = Duration::from_secs(3600);
const POLL_EVERY: Duration = Duration::from_millis(20);

#[derive(clap::Args)]
pub struct NodeOptions {
    #[command(flatten)]
    pub server: Named,
    /// A data directory that no server uses, instead of a running server.
    #[arg(long, conflicts_with_all = ["host", "port", "uri", "user", "password", "tls"])]
    data_dir: Option<PathBuf>,
}

impl NodeOptions {
    /// Whether the node runs in another process.
    pub fn is_running(&self) -> bool {
        self.data_dir.is_none()
    }

    /// Fails for a directory without data, in which a node would create an empty data set.
    pub fn existing(self) -> Result<NodeOptions, String> {
        if let Some(dir) = &self.data_dir {
            DataDir::existing(dir).map_err(|fault| fault.to_string())?;
        }
        Ok(self)
    }

    /// Runs `work` with the node, which is started before and stopped afterwards if necessary.
    pub fn with<R: Send + 'static>(
        self,
        work: impl FnOnce(&Server) -> Result<R, String> + Send + 'static,
    ) -> Result<R, String> {
        let Some(dir) = self.data_dir else { return work(&self.server.server()?) };
        alone::with_node(&dir, move |Access { port, password }| {
            let server = Server::here(port, password);
            let ping = || server.connect().and_then(|stream| ask_for_status(&stream, &["PING"]));
            retry(START_WAIT, POLL_EVERY, ping, |_| true).map_err(|why| format!("{server}: {why}"))?;
            let done = work(&server);
            // SHUTDOWN has no reply, and the connection stays open as long as this process runs.
            let sent = server.connect().and_then(|mut stream| Ok(stream.write_all(b"SHUTDOWN\r\n")?));
            sent.map_err(|why| format!("stopping the node: {why}")).and(done)
        })
    }
}

/// Whether the node at the other end is part of a cluster.
pub fn is_in_cluster(client: &mut Client) -> Result<bool, Failure> {
    let config = client.ask(&["CONFIG", "GET", "cluster"])?;
    Ok(config.items().get(1).is_some_and(|cluster| !cluster.text().is_empty()))
}
