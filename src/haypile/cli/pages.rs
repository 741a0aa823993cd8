//! `haypile completions` and `haypile man`: generate shell completions and manual pages from the definitions that
//! `--help` shows.

use crate::failure::failed;
use clap::{Command, Parser};
use clap_complete::Shell;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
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
    /// It is made if it does not exist. Pages that this command has written there are replaced.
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
    let mut all = all.disable_help_subcommand(true);
    all.build();
    let checked = fs::create_dir_all(&dir).and_then(|()| refuse_other_pages(&all, &dir));
    match checked.and_then(|()| clap_mangen::generate_to(all, &dir)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => failed(format!("{}: {error}", dir.display())),
    }
}

/// Fails if the name of a page of this command or of its subcommands is taken by something else.
fn refuse_other_pages(command: &Command, dir: &Path) -> io::Result<()> {
    let name = clap_mangen::Man::new(command.clone()).get_filename();
    let is_page = |text: &[u8]| text.is_empty() || memchr::memmem::find(text, b"\n.TH haypile").is_some();
    if fs::read(dir.join(&name)).is_ok_and(|text| !is_page(&text)) {
        return Err(io::Error::other(format!(
            "{name} is not a page that haypile has written: remove it first"
        )));
    }
    command.get_subcommands().try_for_each(|command| refuse_other_pages(command, dir))
}
