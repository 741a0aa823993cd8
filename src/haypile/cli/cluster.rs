//! `haypile cluster`: dispatches its subcommands.

use crate::cluster_backup::{backup, restore};
use crate::failure::failed_with;
use crate::server::datadir::DataDir;
use crate::standby::{commands as standby, switchover};
use crate::tools::migrate::{cluster_export, cluster_import};
use clap::{Args, Parser, Subcommand};
use haypile_cluster::cli::{ClusterArgs, is_confirmed};
use haypile_cluster::registry::keep_alone;
use haypile_cluster::subcommands::{config, elect, operate, set, status, table, users};
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

/// Shows and changes a cluster, imports a running service into it, and repairs it when it cannot recover by itself.
#[derive(Parser)]
#[command(bin_name = "haypile cluster")]
pub struct Options {
    #[command(subcommand)]
    what: What,
}

#[derive(Subcommand)]
enum What {
    /// Shows the nodes, their slots, and the copies in progress. Exits with 1 if the primary of any slot does not
    /// answer.
    Status(ClusterArgs),
    /// Imports a running service into an empty cluster: all keys of Redis servers, a Redis Cluster or a Codis, and then
    /// their writes. Clients keep using the old servers until the import says that they can switch.
    Import(cluster_import::Options),
    /// Keeps a Redis or a Redis Cluster following the whole cluster, until the clients switch there.
    Export(cluster_export::Options),
    /// Empties nodes, so that they can be stopped for good. Others take their slots and their votes in the registry.
    Drain(operate::Drain),
    /// Makes other nodes copy the slots of an unreachable node at once.
    Replace(operate::Replace),
    /// Spreads copies and primaries evenly, also to nodes that have joined later.
    Rebalance(operate::Rebalance),
    /// Makes a node the primary of slots, and gives it a copy first if it has none.
    Move(operate::Move),
    /// Saves all tables, users, functions and parameters as of one moment, while clients work.
    Backup(backup::Options),
    /// Fills a new, empty cluster of any size from a backup or an archive, or brings one table back.
    Restore(restore::Options),
    /// Makes a new cluster the standby of another one, usually at another site. Also for a former source that is back.
    Follow(standby::Follow),
    /// Makes this standby take writes, and its source follow it, without losing a write.
    Switchover(switchover::Options),
    /// For a source that is lost: makes this standby take writes, with the source's state of the last moment that it has.
    Promote(standby::Promote),
    /// For standbys that are gone for good: stops showing their lag, and keeping logs for them.
    ForgetStandbys(ClusterArgs),
    /// Shows who has changed what, and when: slots, tables, users and parameters, and FLUSHALL and FLUSHDB.
    Events(ClusterArgs),
    /// For slots that have lost most of their copies for good: makes the best remaining copy their primary.
    Elect(elect::Options),
    /// For a cluster that keeps its own registry and has lost most of the registry's members for good: makes the
    /// stopped node with this data directory the only member.
    RescueRegistry(Rescue),
    /// Adds, lists and removes tables: further databases, each with its own copies and consistency.
    #[command(subcommand)]
    Table(table::TableCommand),
    /// Sets parameters for all nodes, and shows where nodes differ.
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Chooses whether clients see a single Redis, or the nodes and their slots.
    Set(set::Options),
    /// Makes the nodes of a cluster that an earlier version has created share their users.
    #[command(subcommand)]
    Users(users::UsersCommand),
}

#[derive(Args)]
struct Rescue {
    /// The data directory.
    dir: PathBuf,
    /// Does not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

impl Rescue {
    const WARNING: &str = "\
Do this on one node only. Stop the other voters, and start them after it: they could go on among themselves
otherwise. Then they follow it, and what only they knew of the cluster is lost. On voters of earlier versions,
delete the file `registry` first.";

    fn run(&self) -> Result<ExitCode, String> {
        let data = DataDir::existing(&self.dir).map_err(|fault| fault.to_string())?;
        if !is_confirmed(self.yes, Rescue::WARNING)? {
            return Ok(ExitCode::FAILURE);
        }
        keep_alone(&data.path)?;
        println!("this node keeps the registry alone, until others join it: start it");
        Ok(ExitCode::SUCCESS)
    }
}

/// Runs `haypile cluster` with these arguments.
pub fn main(args: impl Iterator<Item = OsString>) -> ExitCode {
    let done = match Options::parse_from(args).what {
        What::Status(of) => status::run(&of),
        What::Import(options) => cluster_import::run(&options),
        What::Export(options) => cluster_export::run(&options),
        What::Drain(options) => operate::drain(options),
        What::Replace(options) => operate::replace(options),
        What::Rebalance(options) => operate::rebalance(options),
        What::Move(options) => operate::move_slots(options),
        What::Backup(options) => backup::run(options),
        What::Restore(options) => restore::run(&options),
        What::Follow(options) => standby::follow(&options),
        What::Switchover(options) => switchover::run(&options),
        What::Promote(options) => standby::promote(&options),
        What::ForgetStandbys(of) => standby::forget_standbys(&of),
        What::Events(of) => operate::show_events(&of),
        What::Elect(options) => elect::run(&options),
        What::RescueRegistry(rescue) => rescue.run(),
        What::Table(what) => table::run(what),
        What::Config(what) => config::run(what),
        What::Set(options) => set::run(options),
        What::Users(what) => users::run(what),
    };
    done.unwrap_or_else(|why| failed_with(2, why))
}
