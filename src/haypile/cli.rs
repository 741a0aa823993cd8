//! The subcommands of the binary, and which function runs each. The default is `server`.

mod cluster;
mod pages;

use crate::failure::{after_output, failed_with};
use crate::server;
use crate::tools::{
    backup, capture, check, forget_disk, forget_replicas, migrate, salvage, scrub, top, tune,
};
use clap::{Command, CommandFactory};
use haypile_base::config;
use std::ffi::OsString;
use std::io::{self, Write};
use std::process::ExitCode;

struct Subcommand {
    name: &'static str,
    /// A phrase for the list of subcommands.
    what: &'static str,
    options: fn() -> Command,
    /// The arguments begin with the name.
    run: fn(&mut dyn Iterator<Item = OsString>) -> ExitCode,
}

const SUBCOMMANDS: [Subcommand; 17] = [
    Subcommand {
        name: "server",
        what: "serve; also what runs when nothing is named",
        options: config::command_line,
        run: |args| server::main(args.skip(1)),
    },
    Subcommand {
        name: "top",
        what: "watch a running server in the terminal",
        options: top::Options::command,
        run: |args| top::main(args),
    },
    Subcommand {
        name: "bench",
        what: "load a server, compare servers, draw reports",
        options: bench_harness::Options::command,
        run: |args| bench_harness::main(args),
    },
    Subcommand {
        name: "backup",
        what: "make a backup of a running server, or check one",
        options: backup::Options::command,
        run: |args| backup::main(args),
    },
    Subcommand {
        name: "restore",
        what: "make a data directory of a backup",
        options: backup::restore::Options::command,
        run: |args| backup::restore::main(args),
    },
    Subcommand {
        name: "export",
        what: "write everything that a server has to an RDB file",
        options: migrate::export::Options::command,
        run: |args| migrate::export::main(args),
    },
    Subcommand {
        name: "import",
        what: "bring the files of a Redis or Pika into a server",
        options: migrate::import::Options::command,
        run: |args| migrate::import::main(args),
    },
    Subcommand {
        name: "scrub",
        what: "have a running node or cluster verify its data and compare its copies",
        options: scrub::Options::command,
        run: |args| scrub::main(args),
    },
    Subcommand {
        name: "check",
        what: "read a data directory offline and find what is damaged",
        options: check::Options::command,
        run: |args| check::main(args),
    },
    Subcommand {
        name: "salvage",
        what: "list and give up damaged keys that no copy can heal",
        options: salvage::Options::command,
        run: |args| salvage::main(args),
    },
    Subcommand {
        name: "forget-disk",
        what: "let a node start without a disk that is lost for good",
        options: forget_disk::Options::command,
        run: |args| forget_disk::main(args),
    },
    Subcommand {
        name: "forget-replicas",
        what: "let a primary start without what only its replicas have",
        options: forget_replicas::Options::command,
        run: |args| forget_replicas::main(args),
    },
    Subcommand {
        name: "binlog",
        what: "print the records of a directory's logs, or a node's, as JSON lines",
        options: capture::Options::command,
        run: |args| capture::main(args),
    },
    Subcommand {
        name: "cluster",
        what: "show a cluster, move its copies, bring a service into it, help it after a loss",
        options: cluster::Options::command,
        run: |args| cluster::main(args),
    },
    Subcommand {
        name: "tune",
        what: "check host settings and suggest changes",
        options: tune::Options::command,
        run: |args| tune::main(args),
    },
    Subcommand {
        name: "completions",
        what: "print a script that completes these words in a shell",
        options: pages::Completions::command,
        run: |args| print(&pages::completions(args, command())),
    },
    Subcommand {
        name: "man",
        what: "write the manual pages into a directory",
        options: pages::Man::command,
        run: |args| pages::man(args, command()),
    },
];

/// The complete command line, for manual pages and shell completions.
fn command() -> Command {
    let subcommands = SUBCOMMANDS.iter().map(|Subcommand { name, what, options, .. }| {
        let options = options();
        let about = options.get_long_about().or(options.get_about()).cloned().unwrap_or_default();
        // A manual page begins with a phrase, not with sentences.
        options.name(*name).about(*what).long_about(about)
    });
    Command::new("haypile")
        .version(env!("CARGO_PKG_VERSION"))
        .about("a Redis-compatible store for data bigger than memory")
        .long_about("Without a subcommand, haypile takes the options of `server` and serves.")
        .disable_help_subcommand(true)
        .subcommands(subcommands)
}

/// Runs `haypile`. `args` begins with the program's name.
pub fn main(args: impl Iterator<Item = OsString>) -> ExitCode {
    let mut args = args.skip(1).peekable();
    let named = args.peek().and_then(|word| word.to_str()).map(str::to_owned);
    match named.as_deref() {
        None => server::main(args),
        Some("help" | "--help" | "-h") => help(),
        Some(flag) if flag.starts_with('-') => server::main(args),
        Some(word) => match SUBCOMMANDS.iter().find(|subcommand| subcommand.name == word) {
            Some(subcommand) => (subcommand.run)(&mut args),
            None => failed_with(2, format!("there is no subcommand {word:?}; `haypile help` lists them")),
        },
    }
}

fn help() -> ExitCode {
    let mut text = String::from("Usage: haypile [SUBCOMMAND] [OPTIONS]\n\n");
    for Subcommand { name, what, .. } in SUBCOMMANDS {
        text.push_str(&format!("  {name:<15} {what}\n"));
    }
    text.push_str(
        "\n`haypile SUBCOMMAND --help` tells its options. Without a subcommand they are those of `server`.\n",
    );
    print(text.as_bytes())
}

fn print(text: &[u8]) -> ExitCode {
    after_output(io::stdout().write_all(text), ExitCode::SUCCESS)
}
