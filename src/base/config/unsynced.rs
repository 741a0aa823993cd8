//! The file `unsynced`: the boots of the machine during which a node of a cluster has run without `appendfsync always`.
//!
//! After a reboot, an election must know whether the node may have lost writes that it had acknowledged. That depends on
//! the setting before the reboot, which CONFIG SET or an edit may have made another than the present one.

use super::{Config, Fsync};
use crate::limits::UNSYNCED_BOOTS_MAX;
use crate::util::atomic_file;
use crate::util::files::if_there;
use std::fs;
use std::io;

const NAME: &str = "unsynced";

/// The kernel's boot id, which changes with every reboot. Empty if it is unavailable.
pub fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

fn read(config: &Config) -> io::Result<String> {
    if_there(fs::read_to_string(config.data_dir.join(NAME))).map(Option::unwrap_or_default)
}

/// Must be called before this configuration takes effect. May wait for the disk.
pub fn note(config: &Config) -> io::Result<()> {
    if config.cluster.is_empty() || config.appendfsync == Fsync::Always {
        return Ok(());
    }
    let (known, boot) = (read(config)?, boot_id());
    if known.lines().any(|line| line == boot) {
        return Ok(());
    }
    let boots = [&*boot].into_iter().chain(known.lines()).take(UNSYNCED_BOOTS_MAX);
    let text: String = boots.flat_map(|boot| [boot, "\n"]).collect();
    atomic_file::replace(&config.data_dir.join(NAME), text.as_bytes())
}

/// Whether the node may have acknowledged writes without a sync during the boot whose id `boot` begins with.
pub fn may_have_run(config: &Config, boot: &str) -> bool {
    config.appendfsync != Fsync::Always
        || !read(config).is_ok_and(|known| !known.lines().any(|line| boot.starts_with(line)))
}
