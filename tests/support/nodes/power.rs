//! Simulated power cuts: a killed process finds its logs as they were when they were last known to be on disk. To a
//! cluster's node the kernel also tells another boot id.

use crate::harness::Server;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, SystemTime};

/// The contents of a directory.
pub type Files = BTreeMap<PathBuf, Vec<u8>>;

/// Runs a program that reads the start of its machine from the file `$0`.
const IN_OWN_MACHINE: &str = "mount --bind \"$0\" /proc/sys/kernel/random/boot_id && exec \"$@\"";

/// How often it is tried to catch a log that is not synced for so long.
const TRIES: usize = 20;

pub fn log_dir(server: &Server, shard: u16) -> PathBuf {
    server.data_dir().join(format!("shard-{shard:03}/log"))
}

pub fn files(dir: &Path) -> Files {
    let paths = fs::read_dir(dir).expect("it is there").map(|entry| entry.expect("it is listed").path());
    // Spare segments may go while they are listed.
    paths.filter_map(|path| Some((path.clone(), fs::read(path).ok()?))).collect()
}

/// Puts a directory back to what it held.
pub fn put_back(dir: &Path, before: &Files) {
    for path in files(dir).keys().filter(|path| !before.contains_key(*path)) {
        fs::remove_file(path).expect("it is there");
    }
    before.iter().for_each(|(path, bytes)| fs::write(path, bytes).expect("it is writable"));
}

/// The start of the node's machine.
fn boot_id(server: &Server) -> PathBuf {
    server.data_dir().with_file_name("boot_id")
}

/// Before the node is started again: its machine was, too.
pub fn start_machine(server: &Server) {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("it is later than 1970");
    fs::write(boot_id(server), format!("boot-{}\n", now.as_nanos())).expect("the directory is writable");
}

/// Has a node that is not started yet run in a machine of its own, as far as it can tell. False: only root may do that,
/// and not everywhere.
pub fn give_machine(server: &mut Server) -> bool {
    start_machine(server);
    let file = boot_id(server).to_str().expect("its name is text").to_owned();
    let under = ["unshare", "-m", "sh", "-c", IN_OWN_MACHINE, &file].map(str::to_owned);
    let tried = Command::new(&under[0]).args(&under[1..]).arg("true").stderr(Stdio::null()).status();
    let may = tried.is_ok_and(|status| status.success());
    if may {
        server.options.under = under.into();
    } else {
        crate::left_out("this user may not hide the machine's start (`unshare -m`)");
    }
    may
}

/// A number that INFO tells of the only shard.
fn lsn(server: &Server, name: &str) -> u64 {
    let text = server.client().info_text();
    let field = text.split([',', ':', '\n']).find_map(|field| field.strip_prefix(name)?.strip_prefix('='));
    field.and_then(|value| value.trim().parse().ok()).unwrap_or_else(|| panic!("no {name} in {text}"))
}

/// Cuts the power of a node of one shard. It loses the records of the last moments, `unsynced` long, if its log was not
/// synced meanwhile; else it is tried again. Returns how many it has lost.
pub fn cut_power(server: &mut Server, mut unsynced: impl FnMut() -> Duration) -> u64 {
    let dir = log_dir(server, 0);
    let mut lost = 0;
    for _ in 0..TRIES {
        let written = lsn(server, "written_lsn");
        server.signal("STOP");
        let before = files(&dir);
        server.signal("CONT");
        sleep(unsynced());
        let last = lsn(server, "written_lsn");
        if last > written && lsn(server, "durable_lsn") <= written {
            server.kill9();
            put_back(&dir, &before);
            lost = last - written;
            break;
        }
    }
    if lost == 0 {
        server.kill9();
    }
    start_machine(server);
    lost
}

/// Whether a node of a cluster has noted that it has all again that it had confirmed before its last power cut.
pub fn has_caught_up(server: &Server) -> bool {
    let boot = fs::read_to_string(boot_id(server)).expect("it was made before the first start");
    let kept = fs::read_to_string(server.data_dir().join("cluster.json")).expect("it is in a cluster");
    kept.contains(&format!("\"whole\":\"{}\"", boot.trim()))
}
