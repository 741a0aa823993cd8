//! A private node that runs in a tool's own process for one piece of work. This is how tools read or fill a data
//! directory that no server uses.

use super::datadir::DataDir;
use super::{Purpose, backend, log, start};
use haypile_base::config::Config;
use haypile_base::slot::SlotHash;
use haypile_control::primary::replica_list;
use std::ffi::OsString;
use std::hash::{BuildHasher, RandomState};
use std::net::TcpListener;
use std::path::Path;
use std::thread;

/// How the work reaches the node. No other process knows the password.
#[derive(Clone, Debug)]
pub struct Access {
    pub port: u16,
    pub password: String,
}

/// Starts a node on a data directory, which is created if necessary, and stops it when `work` is done. `work` must wait
/// until the node answers, and stop it with SHUTDOWN.
///
/// # Errors
/// The error of `work`, or why the node could not start or has ended.
pub fn with_node<R: Send + 'static>(
    dir: &Path,
    work: impl FnOnce(Access) -> Result<R, String> + Send + 'static,
) -> Result<R, String> {
    let free = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr());
    let port = free.map_err(|error| format!("looking for a free port: {error}"))?.port();
    let words = (0..3).map(|_| format!("{:016x}", RandomState::new().hash_one(())));
    let access = Access { port, password: words.collect() };
    let mut loaded = Config::load(flags(dir, &access)?.into_iter()).map_err(|error| error.to_string())?;
    // The directory's own role is for its server's next start.
    loaded.config.configured_role = None;
    let level = log::start(&loaded.config)?;
    backend::settle(&mut loaded.config)?;
    let worker = thread::Builder::new().name("work".into()).spawn(move || work(access));
    let worker = worker.map_err(|error| format!("starting a thread: {error}"))?;
    start::serve(loaded, level, Purpose::Tool).map_err(|fault| fault.to_string())?;
    worker.join().map_err(|_| "the work has failed".to_owned())?
}

/// The node's command line. It is not a replica, and has only the one port.
fn flags(dir: &Path, access: &Access) -> Result<Vec<OsString>, String> {
    let mut flags: Vec<OsString> = vec!["--data-dir".into(), dir.into()];
    let mut flag = |name: &str, value: &str| flags.extend([name.into(), value.into()]);
    flag("--port", &access.port.to_string());
    flag("--bind", "127.0.0.1");
    flag("--requirepass", &access.password);
    flag("--admin-bind", "");
    flag("--shard-aware-ports", "no");
    flag("--loglevel", "warning");
    if dir.join("haypile.id").exists() {
        // The highest number of databases, because the directory may have keys in any of them.
        flag("--databases", "16384");
        let there = DataDir::existing(dir).map_err(|fault| fault.to_string())?;
        let left = replica_list::read(dir);
        if !left.stopped && !left.followers.is_empty() {
            return Err(format!(
                "{}: its server was not shut down cleanly, and replicas may have what it has lost: start it first",
                dir.display()
            ));
        }
        match there.identity.hash() {
            SlotHash::Crc16 => flag("--slot-hash", "crc16"),
            SlotHash::Crc32 { slots } => flag("--default-slot-num", &slots.to_string()),
        }
        if dir.join("slots.toml").exists() {
            flag("--instance-mode", "sharding");
        }
    }
    Ok(flags)
}
