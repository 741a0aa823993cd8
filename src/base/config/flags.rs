//! The command line of `haypile server`, made from the list of parameters.

use super::param::{PARAMS, Param};
use super::value::Kind;
use super::{ConfigError, toml_file};
use clap::error::ErrorKind;
use clap::{Arg, ArgAction, Command, value_parser};
use std::env::VarError;
use std::ffi::OsString;
use std::path::PathBuf;

/// The parameters that `--password-env` sets.
const PASSWORDS: [&str; 2] = ["requirepass", "masterauth"];

pub(super) struct Flags {
    pub file: Option<PathBuf>,
    pub values: Vec<(&'static Param, String)>,
    /// `--print-config`.
    pub prints: bool,
}

/// The options of `haypile server`.
pub fn command() -> Command {
    let file = Arg::new("config")
        .long("config")
        .short('c')
        .value_name("FILE")
        .value_parser(value_parser!(PathBuf))
        .help("The configuration file: TOML, or a file written for Redis or Pika. Flags override it.");
    let print = Arg::new("print-config")
        .long("print-config")
        .action(ArgAction::SetTrue)
        .help("Print a TOML file with every key, and exit. The output includes the values from --config and other flags, even passwords.");
    let password = Arg::new("password-env")
        .long("password-env")
        .value_name("VARIABLE")
        .conflicts_with_all(PASSWORDS)
        .help(
            "Take requirepass and masterauth from this environment variable, which other users cannot see.",
        );
    let flags = PARAMS.iter().map(|param| {
        Arg::new(param.flag)
            .long(param.flag)
            .value_name(value_name(&param.kind))
            .allow_hyphen_values(true)
            .help_heading(param.group.title())
            .help(format!("{} [{}]", toml_file::describe(param), toml_file::default_of(param)))
    });
    Command::new("haypile server")
        .bin_name("haypile server")
        .no_binary_name(true)
        .version(env!("CARGO_PKG_VERSION"))
        .about("Runs a node. Every flag is also a key of the configuration file.")
        .arg(file)
        .arg(print)
        .arg(password)
        .args(flags)
}

fn value_name(kind: &Kind) -> &'static str {
    match kind {
        Kind::Integer { .. } => "N",
        Kind::Bytes { .. } => "BYTES",
        Kind::Choice(_) => "WORD",
        Kind::Switch => "on|off",
        Kind::Text | Kind::Lines => "TEXT",
    }
}

pub(super) fn parse(args: impl Iterator<Item = OsString>) -> Result<Flags, ConfigError> {
    let mut matches = command().try_get_matches_from(args).map_err(|error| match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => ConfigError::Asked(error.to_string()),
        _ => ConfigError::Usage(error.to_string()),
    })?;
    let (file, prints) = (matches.remove_one("config"), matches.get_flag("print-config"));
    let password = matches.remove_one("password-env").map(password_in).transpose()?;
    let given = |param: &'static Param| {
        let password = password.clone().filter(|_| PASSWORDS.contains(&param.flag));
        matches.remove_one(param.flag).or(password).map(|value| (param, value))
    };
    Ok(Flags { file, prints, values: PARAMS.iter().filter_map(given).collect() })
}

fn password_in(variable: String) -> Result<String, ConfigError> {
    std::env::var(&variable).map_err(|error| {
        // The error's own text would show the value.
        let why = match error {
            VarError::NotPresent => "this variable is not set",
            VarError::NotUnicode(_) => "a password must be UTF-8 text",
        };
        ConfigError::Flag { flag: "password-env", value: variable, why: why.to_owned() }
    })
}
