//! `haypile completions` and `haypile man`: generate shell completions and manual pages from the definitions that
//! `--help` shows.

use clap::{Command, Parser};
use clap_complete::Shell;
use std::ffi::OsString;
use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;

/// Prints a script with which a shell completes subcommands and options.
///
/// For bash, put it into ~/.local/share/bash-completion/completions/haypile; for fish, into
/// ~/.config/fish/completions/haypile.fish; for zsh, into _haypile in a directory of $fpath.
#[derive(Parser)]
#[command(bin_name = "haypile completions")]
pub struct Completions {
    shell: Shell,
}

/// Writes a manual page for haypile, and one for each subcommand.
///
/// `man -M` and MANPATH find them if DIR is called man1 and they are given its parent.
#[derive(Parser)]
#[command(bin_name = "haypile man")]
pub struct Man {
    /// It is made if it does not exist. Pages in it are replaced.
    dir: PathBuf,
}

/// Returns the script that `haypile completions` is asked for.
pub fn completions(args: impl Iterator<Item = OsString>, mut all: Command) -> Vec<u8> {
    let Completions { shell } = Completions::parse_from(args);
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut all, "haypile", &mut script);
    script
}

/// Runs `haypile man`.
pub fn man(args: impl Iterator<Item = OsString>, all: Command) -> ExitCode {
    let Man { dir } = Man::parse_from(args);
    match fs::create_dir_all(&dir).and_then(|()| clap_mangen::generate_to(all, &dir)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("haypile: {}: {error}", dir.display());
            ExitCode::FAILURE
        }
    }
}
