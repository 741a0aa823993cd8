//! `haypile cluster export`: keeps a Redis or a Redis Cluster following a whole cluster. `mirror` does the work.

use super::mirror::{self, Choices};
use haypile_cluster::cli::ClusterArgs;
use std::process::ExitCode;

#[derive(clap::Args)]
pub struct Options {
    /// A Redis or Valkey, or any node of a cluster of them: HOST:PORT, or a URL with rediss:// for TLS.
    #[arg(long, value_name = "HOST:PORT")]
    to: String,
    /// Its password. Other users can see arguments, so prefer the environment variable.
    #[arg(long, env = "TARGET_PASSWORD", hide_env_values = true)]
    target_password: Option<String>,
    /// Overwrite or delete its keys and functions. Without this option, a Redis that has any is refused.
    #[arg(long)]
    replace: bool,
    /// Finish as soon as it has caught up, instead of waiting for the word `finish` on standard input.
    #[arg(long)]
    finish: bool,
    #[command(flatten)]
    of: ClusterArgs,
}

/// Runs `haypile cluster export`.
pub fn run(options: &Options) -> Result<ExitCode, String> {
    let server = options.of.access.elsewhere(&options.to, options.target_password.clone())?;
    let choices = Choices { replace: options.replace, finish: options.finish, ..Choices::default() };
    mirror::export(&options.of, server, choices)
}
