//! The server as a process: `haypile server` from its command line to its exit code.
//!
//! Nothing here runs while commands are served. The crate's documentation has the walk "A crash and a start", and
//! FORMAT.md describes the data directory.

pub mod alone;
mod backend;
pub(crate) mod cpu_plan;
pub(crate) mod damaged_logs;
mod damaged_stores;
mod databases;
pub mod datadir;
mod disk_bound;
mod listen;
mod log;
mod mounts;
mod open_files;
mod opening;
mod placing;
mod pools;
mod reserve;
mod signals;
mod slot_copies;
mod start;
#[cfg(test)]
mod tests;
mod users;

use crate::failure::{after_output, failed_with};
use haypile_base::config::{Config, ConfigError, Loaded};
use haypile_base::knobs;
use haypile_base::util::fast_paths;
use haypile_frontend::conn::shared::LevelHandle;
use haypile_io::runtime::code_lock;
use mounts::Mounts;
pub(crate) use opening::fit_cores;
use signal_hook::consts::SIGHUP;
use signal_hook::flag;
use std::ffi::OsString;
use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// Why a data directory is opened.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Serve,
    /// A tool reads or fills it as it is, so no other node is asked for what it lacks.
    Tool,
}

/// Runs `haypile server` with these arguments.
pub fn main(args: impl Iterator<Item = OsString>) -> ExitCode {
    let mut loaded = match Config::load(args) {
        Ok(loaded) => loaded,
        Err(ConfigError::Asked(text)) => {
            return after_output(writeln!(io::stdout(), "{text}"), ExitCode::SUCCESS);
        }
        Err(error) => return failed_with(2, error),
    };
    let knobs = std::env::var_os(knobs::VARIABLE).map(|list| list.to_string_lossy().into_owned());
    match knobs.as_deref() {
        Some("list") => {
            print!("{}", knobs::list());
            return ExitCode::SUCCESS;
        }
        Some(_) => {}
        None => knobs::turn_off(),
    }
    if let Err(why) = fast_paths::check().and_then(|()| knobs.as_deref().map_or(Ok(()), knobs::set)) {
        return failed_with(2, why);
    }
    let mounts = Mounts::of_service(&loaded.config);
    if let Some(Err(why)) = mounts.as_ref().map(Mounts::check) {
        return failed_with(mounts::TRY_AGAIN, why);
    }
    let log_level = match log::start(&loaded.config) {
        Ok(handle) => handle,
        Err(why) => return failed_with(2, why),
    };
    if let Some(Err(why)) = mounts.as_ref().map(Mounts::note) {
        tracing::warn!(why, "the next start cannot tell whether the disk of the data directory is mounted");
    }
    for line in &loaded.ignored {
        match line.danger {
            Some(_) => tracing::warn!("{line}"),
            None => tracing::info!("{line}"),
        }
    }
    let settled = fit_cores(&mut loaded.config).and_then(|()| backend::settle(&mut loaded.config));
    match settled.and_then(|()| serve(loaded, log_level)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(text) => {
            tracing::error!("{text}");
            match mounts.is_some_and(|mounts| mounts.lacks_a_disk()) {
                true => ExitCode::from(mounts::TRY_AGAIN),
                false => ExitCode::FAILURE,
            }
        }
    }
}

fn serve(loaded: Loaded, log_level: LevelHandle) -> Result<(), String> {
    if let Err(error) = code_lock::lock() {
        tracing::info!(%error, "the kernel may drop the program's code from memory; `ulimit -l 65536` would prevent that");
    }
    // A closed terminal sends SIGHUP, and so do programs that rotate logs. As in Redis, it changes nothing: the flag is
    // never read.
    flag::register(SIGHUP, Arc::<AtomicBool>::default())
        .map_err(|error| format!("ignoring SIGHUP: {error}"))?;
    start::serve(loaded, log_level, Purpose::Serve).map_err(|fault| fault.to_string())
}
