//! `haypile cluster set`: changes what holds for a whole cluster, by writing a new map.

use super::table::{Tables, UNKNOWN_WAIT};
use crate::cli::{ClusterArgs, is_confirmed};
use crate::entries::{Entry, Table, entries};
use crate::topology::Topology;
use haypile_base::slot::SlotHash;
use std::process::ExitCode;
use std::thread::sleep;

#[derive(clap::Args)]
pub struct Options {
    /// Whether the nodes answer CLUSTER INFO, NODES, SHARDS and SLOTS. Many clients take a node that does for a Redis
    /// Cluster.
    #[arg(long)]
    topology: Topology,
    /// Does not ask whether to go on.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    of: ClusterArgs,
}

const WARNING: &str = "\
Programs that tell a Redis Cluster from a single Redis change their behavior when they connect again. Some then look for
their data under other names: JuiceFS begins all its keys with {0} while the topology is shown.";

pub fn run(Options { topology, yes, of }: Options) -> Result<ExitCode, String> {
    let (tables, word) = (Tables::read(&of)?, topology.word());
    if topology == Topology::Hidden {
        if Table::read(&tables.found)?.hash() == SlotHash::Crc16 {
            return Err(
                "a cluster with slot_hash crc16 is for cluster clients, which need its topology".into()
            );
        }
        if let Some(earlier) = cannot_hide(&entries(&tables.found)?) {
            return Err(format!(
                "nodes of an earlier version cannot hide the topology. First upgrade {earlier}"
            ));
        }
    }
    if tables.map.topology() == topology {
        println!("the topology is {word} already");
        return Ok(ExitCode::SUCCESS);
    }
    if !is_confirmed(yes, WARNING)? {
        return Ok(ExitCode::FAILURE);
    }
    tables
        .change(format!("has set the topology to {word}"), |epoch, map| map.with_topology(epoch, topology))?;
    sleep(UNKNOWN_WAIT);
    println!("the topology is {word}: restart the clients that are connected");
    Ok(ExitCode::SUCCESS)
}

/// The addresses of the nodes whose version always shows the topology, if there are any.
fn cannot_hide(nodes: &[(String, Entry)]) -> Option<String> {
    let earlier = nodes.iter().filter(|(_, entry)| entry.topology.is_none());
    let addresses: Vec<&str> = earlier.map(|(_, entry)| &*entry.address).collect();
    (!addresses.is_empty()).then(|| addresses.join(", "))
}

/// What `haypile cluster status` says if clients may take nodes for a Redis Cluster that they are not.
pub(super) fn warning(topology: Topology, table: &Table, nodes: &[(String, Entry)]) -> Option<String> {
    const EFFECT: &str = "so clients such as StackExchange.Redis and JuiceFS take it for a Redis Cluster";
    match topology {
        _ if table.hash() == SlotHash::Crc16 => None,
        Topology::Shown => {
            Some(format!("the topology is shown, {EFFECT}: see `haypile cluster set --topology hidden`"))
        }
        Topology::Hidden => cannot_hide(nodes)
            .map(|earlier| format!("an earlier version shows the topology, {EFFECT}: upgrade {earlier}")),
    }
}
