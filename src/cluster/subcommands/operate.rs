//! `haypile cluster drain`, `replace`, `rebalance`, `move` and `events`. An order is first shown as a plan,
//! and is written once the operator confirms it.

use crate::cli::{ClusterArgs, is_confirmed, operator, wait_for};
use crate::entries::time_shown;
use crate::orders::{Order, Proposal, give, propose};
use crate::presence::all_events;
use std::process::ExitCode;

#[derive(clap::Args)]
pub struct OrderOptions {
    /// Only shows what would be done.
    #[arg(long, conflicts_with = "yes")]
    plan: bool,
    /// Does not ask whether to go on.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    of: ClusterArgs,
}

#[derive(clap::Args)]
pub struct Drain {
    /// The node's address, as `haypile cluster status` shows it.
    node: String,
    /// Stops draining the node. It keeps what it has now, and may get more copies again.
    #[arg(long)]
    cancel: bool,
    #[command(flatten)]
    how: OrderOptions,
}

#[derive(clap::Args)]
pub struct Replace {
    /// The node's address, as `haypile cluster status` shows it.
    node: String,
    #[command(flatten)]
    how: OrderOptions,
}

#[derive(clap::Args)]
pub struct Rebalance {
    /// Cancels the rebalancing and all orders of `haypile cluster move`. What has moved stays where it is, and
    /// automatic rebalancing pauses until the next `haypile cluster rebalance`.
    #[arg(long)]
    cancel: bool,
    #[command(flatten)]
    how: OrderOptions,
}

#[derive(clap::Args)]
pub struct Move {
    /// The slots, such as 0-99 or 1,4-6.
    slots: String,
    /// The table's number.
    #[arg(long, default_value_t = 0)]
    table: u32,
    /// The node's address, as `haypile cluster status` shows it.
    #[arg(long)]
    to: String,
    #[command(flatten)]
    how: OrderOptions,
}

pub fn drain(Drain { node, cancel, how }: Drain) -> Result<ExitCode, String> {
    run(if cancel { Order::Keep { node } } else { Order::Drain { node } }, &how)
}

pub fn replace(Replace { node, how }: Replace) -> Result<ExitCode, String> {
    run(Order::Replace { node }, &how)
}

pub fn rebalance(Rebalance { cancel, how }: Rebalance) -> Result<ExitCode, String> {
    run(if cancel { Order::Cancel } else { Order::Rebalance }, &how)
}

pub fn move_slots(Move { slots, table, to, how }: Move) -> Result<ExitCode, String> {
    run(Order::Move { table, slots, to }, &how)
}

fn run(order: Order, how: &OrderOptions) -> Result<ExitCode, String> {
    let registry = how.of.open()?;
    let Proposal { lines, .. } = wait_for(propose(&*registry, &order))??;
    if lines.is_empty() {
        let is_even = order == Order::Rebalance;
        println!("{}", if is_even { "everything is spread evenly" } else { "nothing has to be copied" });
        if is_even {
            return Ok(ExitCode::SUCCESS);
        }
    }
    if how.plan {
        lines.iter().for_each(|line| println!("{line}"));
        return Ok(ExitCode::SUCCESS);
    }
    if !is_confirmed(how.yes, &lines.join("\n"))? {
        return Ok(ExitCode::FAILURE);
    }
    wait_for(give(&*registry, &order, &operator()))??;
    println!("the nodes do that now: `haypile cluster status` says how far they are");
    Ok(ExitCode::SUCCESS)
}

/// Prints the last changes, and the nodes that fell silent or came back.
pub fn show_events(of: &ClusterArgs) -> Result<ExitCode, String> {
    let registry = of.open()?;
    let found = wait_for(registry.read())?.map_err(|error| error.to_string())?;
    for event in all_events(&found)? {
        println!("{} {:<22} {}", time_shown(event.at_ms), event.by, event.what);
    }
    Ok(ExitCode::SUCCESS)
}
