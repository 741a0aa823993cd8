//! `haypile cluster drain`, `replace`, `rebalance`, `move` and `events`. An order is first shown as a plan,
//! and is written once the operator confirms it.

use crate::cli::{ClusterArgs, is_confirmed, operator, wait_for};
use crate::entries::time_shown;
use crate::inventory::Inventory;
use crate::orders::{Draining, IfSilent, Order, Proposal, draining, give, give_with, ids, propose_with};
use crate::placement::NodeState;
use crate::presence::all_events;
use crate::registry::{Registry, servers_and_name};
use crate::voters::describe_empty;
use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::{Duration, Instant};

const DRAIN_POLL_EVERY: Duration = Duration::from_millis(500);
/// `drain --wait` gives up when it could not read the registry for this long.
const UNREAD_MAX: Duration = Duration::from_secs(60);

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
// clap cannot tell a list from an optional argument after it, so `drain` does that.
#[command(mut_arg("cluster", |arg| arg.long("cluster").required(false).default_value("").hide_default_value(true)))]
pub struct Drain {
    /// The nodes' addresses, as `haypile cluster status` shows them. The cluster's address may follow.
    #[arg(required = true)]
    nodes: Vec<String>,
    /// Returns when the nodes can be stopped. Some of them may have been drained before. Silent ones are replaced.
    #[arg(long, conflicts_with_all = ["cancel", "plan"])]
    wait: bool,
    /// Stops draining the nodes. They keep what they have now, and may get more copies again.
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

pub fn drain(Drain { mut nodes, wait, cancel, mut how }: Drain) -> Result<ExitCode, String> {
    if let Some(url) = nodes.pop_if(|last| last.contains("://")) {
        how.of.cluster = url;
    }
    if nodes.is_empty() || how.of.cluster.is_empty() {
        return Err("name the nodes, and then the cluster's address unless HAYPILE_CLUSTER has it".into());
    }
    if !cancel && let Some(warning) = address_warning(&how.of, &nodes)? {
        println!("{warning}");
    }
    if !wait {
        let node = nodes.join(",");
        return run(if cancel { Order::Keep { node } } else { Order::Drain { node } }, &how);
    }
    let registry = how.of.open()?;
    let (ids, mut new) = (wait_for(ids(&*registry, &nodes))??, Vec::new());
    for (node, state) in nodes.iter().zip(wait_for(draining(&*registry, &ids))??) {
        match state {
            Draining::Blocked(why) => return Err(why),
            Draining::NotOrdered => new.push(&**node),
            Draining::UnderWay | Draining::Silent | Draining::Done => {}
        }
    }
    let order = Order::Drain { node: new.join(",") };
    if !new.is_empty() && run_with(order, IfSilent::Replace, &how)? != ExitCode::SUCCESS {
        return Ok(ExitCode::FAILURE);
    }
    wait_for(await_drained(&*registry, &ids))??;
    nodes.iter().for_each(|node| println!("{}", describe_empty(node, false)));
    Ok(ExitCode::SUCCESS)
}

/// A warning if most nodes in the cluster's address are among these, or have been drained before.
fn address_warning(of: &ClusterArgs, nodes: &[String]) -> Result<Option<String>, String> {
    let Some((named, name)) = of.cluster.strip_prefix("haypile://").and_then(servers_and_name) else {
        return Ok(None);
    };
    let known = Inventory::read(&wait_for(of.open()?.read())?.map_err(|error| error.to_string())?)?;
    let (mut leaving, mut staying) = (BTreeSet::new(), BTreeSet::new());
    for (id, node) in &known.nodes {
        let address = known.address(id);
        if node.leaves || nodes.contains(id) || nodes.contains(&address) {
            leaving.insert(address);
        } else if node.state == NodeState::There {
            staying.insert(address);
        }
    }
    let count = named.iter().filter(|address| leaving.contains(*address)).count();
    let share = if count == named.len() { "only" } else { "mostly" };
    let next = Vec::from_iter(staying.into_iter().take(3)).join(",");
    Ok((2 * count > named.len() && !next.is_empty()).then(|| {
        format!("the cluster's address names {share} nodes that leave: give tools and new nodes haypile://{next}/{name}")
    }))
}

async fn await_drained(registry: &dyn Registry, ids: &[String]) -> Result<(), String> {
    let mut read_at = Instant::now();
    loop {
        match replace_silent(registry, ids).await {
            Ok(all) if all.iter().all(|state| *state == Draining::Done) => return Ok(()),
            Ok(all) => {
                read_at = Instant::now();
                all.into_iter().try_for_each(|state| match state {
                    Draining::NotOrdered => Err("the drain was cancelled".to_owned()),
                    Draining::Blocked(why) => Err(why),
                    Draining::UnderWay | Draining::Silent | Draining::Done => Ok(()),
                })?;
            }
            Err(why) if read_at.elapsed() > UNREAD_MAX => return Err(why),
            Err(_) => {}
        }
        tokio::time::sleep(DRAIN_POLL_EVERY).await;
    }
}

/// Replaces the drained nodes that have fallen silent, and returns how far all are.
async fn replace_silent(registry: &dyn Registry, ids: &[String]) -> Result<Vec<Draining>, String> {
    let all = draining(registry, ids).await?;
    for (id, _) in ids.iter().zip(&all).filter(|(_, state)| **state == Draining::Silent) {
        give(registry, &Order::Replace { node: id.clone() }, &operator()).await?;
    }
    Ok(all)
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
    run_with(order, IfSilent::Refuse, how)
}

fn run_with(order: Order, if_silent: IfSilent, how: &OrderOptions) -> Result<ExitCode, String> {
    let registry = how.of.open()?;
    let Proposal { lines, .. } = wait_for(propose_with(&*registry, &order, if_silent))??;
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
    wait_for(give_with(&*registry, &order, if_silent, &operator()))??;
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
