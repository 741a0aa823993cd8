//! How a thread of a node that uses the tools' client logs in at another node.

use dial::access::{Access, Server};
use haypile_base::config::Config;
use haypile_io::tls::rules::to_others;

/// The node's certificates must be loaded.
pub fn at(config: &Config, host: &str, port: u16) -> Result<Server, String> {
    let rules = config.tls_replication.then(to_others).transpose().map_err(|error| error.to_string())?;
    let [user, password] = [config.node_user(), config.masterauth.as_bytes()]
        .map(|text| String::from_utf8_lossy(text).into_owned());
    Ok(if password.is_empty() { Access::default() } else { Access::of(user, password) }.by(host, port, rules))
}
