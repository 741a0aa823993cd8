//! `haypile cluster elect`: shows what is left of slots that have lost most of their copies, and makes the
//! best copy their primary. It also writes the first map of a cluster whose nodes already have data.
//!
//! A regular election cannot do either, because a missing node may have newer records.

use crate::change::{Event, next_epoch, write};
use crate::cli::{ClusterArgs, is_confirmed, operator, server_of, wait_for};
use crate::election::{Newest, Vote, accept_loss, begin_with_data, stuck};
use crate::entries::{EPOCH, Entry, MAP, NODE_WITH_DATA, Table, entries, from_json, to_json};
use crate::inventory::missing;
use crate::layout;
use crate::map::{AddedTable, Map, NodeLocation, ReplicaGroup, UnknownFields, nodes_for};
use crate::messages::{ClusterRequest, ClusterResponse};
use crate::registry::{Found, NEW, Registry};
use crate::topology::Topology;
use dial::access::Server;
use dial::client::Failure;
use haypile_base::clock::now_ms;
use haypile_base::slot::set::{self, SlotSet, TableSlots};
use haypile_base::slot::{Slot, TableId};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::io::ErrorKind;
use std::process::ExitCode;
use std::time::Duration;

#[derive(clap::Args)]
pub struct Options {
    /// Makes the best copy the primary. What only the others had is lost. Without this, only shows what is left.
    #[arg(long)]
    accept_loss: bool,
    /// Slots of which no copy answers, or that no backup has, begin anew, without data.
    #[arg(long, requires = "accept_loss")]
    begin_empty: bool,
    /// Does not ask whether to go on.
    #[arg(long, requires = "accept_loss")]
    yes: bool,
    #[command(flatten)]
    of: ClusterArgs,
}

const ANSWER_WAIT: Duration = Duration::from_secs(5);

const NEEDS_ACCEPT_LOSS: &str = "\nnothing is changed without --accept-loss";

const WARNING: &str = "
The best copy counts from now on. What only others had is lost, also if they come back. The nodes that do not answer
must be stopped: they could go on serving what they have.";

const BEGINS: &str = "
The newest copy of each slot counts from now on. What only others have is lost, but for the backups that it came from.
The backups of single nodes are of different moments, so transactions over nodes can come back in part. They lack the
users, and the names, passwords, copies, consistency and layouts of tables. `haypile cluster backup` saves all that.";

pub fn run(options: &Options) -> Result<ExitCode, String> {
    let registry = options.of.open()?;
    let found = wait_for(registry.read())?.map_err(|error| error.to_string())?;
    let nodes: BTreeMap<String, Entry> = entries(&found)?.into_iter().collect();
    let votes = ask_all(&nodes, options)?;
    let Some(map) = found.get(MAP) else { return begin(options, &*registry, &found, &nodes, &votes) };
    let map: Map = from_json("the map", &map.value)?;
    let all: Vec<_> = stuck(&map, &votes).collect();
    if all.is_empty() {
        println!("most copies of every slot answer: there is nothing to decide");
        return Ok(ExitCode::SUCCESS);
    }
    print!("Most copies of these slots do not answer:\n{}", shown(all, &nodes, &votes));
    if !options.accept_loss {
        println!("{NEEDS_ACCEPT_LOSS}");
        return Ok(ExitCode::FAILURE);
    }
    if accept_loss(&map, &votes, options.begin_empty, (0, 0)).is_empty() {
        match votes.is_empty() {
            true => println!("\nno node answers, so none can take these slots: start one first"),
            false => println!("\nno copy of these slots answers: with --begin-empty they begin anew"),
        }
        return Ok(ExitCode::FAILURE);
    }
    if !is_confirmed(options.yes, WARNING)? {
        return Ok(ExitCode::FAILURE);
    }
    // A node with newer records may have come back while the operator was asked.
    let votes = ask_all(&nodes, options)?;
    if accept_loss(&map, &votes, options.begin_empty, (0, 0)).is_empty() {
        println!("other nodes answer by now: nothing is changed");
        return Ok(ExitCode::FAILURE);
    }
    let changed = wait_for(async {
        let (epoch, before) = next_epoch(&*registry, &map).await?;
        let changed = accept_loss(&map, &votes, options.begin_empty, (epoch, now_ms()));
        let slots = set::shown_all(&set::of(changed.keys().copied()));
        let event =
            Event::new(operator(), format!("has accepted a loss: the best copy counts for slots {slots}"));
        write(&*registry, before, &map.with(epoch, &changed), Some(event)).await?;
        Ok::<TableSlots, String>(set::of(changed.into_keys()))
    })??;
    println!("slots {} have a primary again, from which other nodes copy them", set::shown_all(&changed));
    Ok(ExitCode::SUCCESS)
}

/// Asks every node for its positions. Nodes that do not answer are left out.
fn ask_all(nodes: &BTreeMap<String, Entry>, options: &Options) -> Result<BTreeMap<String, Vote>, String> {
    let mut votes = BTreeMap::new();
    for (id, entry) in nodes {
        votes.extend(ask(&server_of(entry, &options.of.access)?)?.filter(|(node, _)| node == id));
    }
    Ok(votes)
}

/// Writes the first map of a cluster whose nodes already have data.
fn begin(
    options: &Options,
    registry: &dyn Registry,
    found: &BTreeMap<String, Found>,
    nodes: &BTreeMap<String, Entry>,
    votes: &BTreeMap<String, Vote>,
) -> Result<ExitCode, String> {
    let Table { slots, copies, consistency, .. } = Table::read(found)?;
    if let Some(silent) = missing(nodes, |id| votes.contains_key(id)) {
        return Err(format!("{silent} does not answer, and may have the newest copy of slots"));
    }
    if votes.len() < nodes_for(copies) {
        return Err(format!(
            "{copies} copies need {} nodes, and there are {}",
            nodes_for(copies),
            votes.len()
        ));
    }
    if !votes.values().any(Vote::has_data) {
        return Err(
            "no slots are shared out yet, and no node brings data: the cluster begins by itself".into()
        );
    }
    let location = |(node, vote): (&String, &Vote)| NodeLocation {
        start: vote.start.clone(),
        ..nodes[node].location(node)
    };
    let locations: Vec<NodeLocation> = votes.iter().map(location).collect();
    let layout = layout::of_first_table(votes.keys().map(|node| &nodes[node]))?;
    let mut first = Map::first_of((slots, layout), usize::from(copies), locations.clone(), now_ms());
    first = first
        .with_topology(first.epoch(), Topology::of_first_map(votes.keys().map(|node| nodes[node].topology)));
    // A backup does not record the names of tables.
    for (number, count) in slot_counts(options, nodes, votes, slots)? {
        let (name, consistency) = (format!("table{}", number.0), consistency.clone());
        let added = AddedTable {
            number,
            name,
            copies,
            consistency,
            password: None,
            others: UnknownFields::default(),
        };
        first = first.with_table_of(first.epoch(), added, (count, layout), locations.clone(), now_ms());
    }
    let map = begin_with_data(&first, votes, now_ms());
    print!(
        "The cluster has not begun, and its nodes bring data:\n{}",
        shown(map.groups().collect(), nodes, votes)
    );
    if !may_begin(options, votes.keys().map(|node| &nodes[node]))? {
        return Ok(ExitCode::FAILURE);
    }
    let now = wait_for(registry.read())?.map_err(|error| error.to_string())?;
    if !entries(&now)?.iter().map(|(id, _)| id).eq(nodes.keys()) {
        return Err(
            "other nodes have come meanwhile, which may have newer copies: run this command again".into()
        );
    }
    let (epoch, text) = (map.epoch().to_string(), to_json(&map));
    let with_data = now.get(NODE_WITH_DATA).map_or(NEW, |there| there.revision);
    let unchanged = [(MAP, NEW), (EPOCH, NEW), (NODE_WITH_DATA, with_data)];
    let entries = [(MAP, &*text), (EPOCH, &*epoch)];
    match wait_for(registry.swap(&unchanged, &entries, None))?.map_err(|error| error.to_string())? {
        true => println!("the cluster begins with this data"),
        false => {
            return Err(
                "the cluster has begun meanwhile, or another node has come: run this command again".into()
            );
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Names the slots that none of these nodes brings, and asks the operator.
fn may_begin<'e>(options: &Options, nodes: impl Iterator<Item = &'e Entry>) -> Result<bool, String> {
    let (mut all, mut brought) = (TableSlots::new(), Vec::new());
    for entry in nodes {
        let server = server_of(entry, &options.of.access)?;
        let info = |what: &[&str]| {
            let said = server.ask_once(ANSWER_WAIT, &[&["PKCLUSTER", "INFO"], what].concat());
            said.map(|said| said.text()).map_err(|why| format!("{server}: {why}"))
        };
        // A node also knows the tables of which it had no slot.
        for table in info(&["TABLE"])?
            .lines()
            .filter_map(|line| line.strip_prefix("table_id: ")?.parse().ok())
            .map(TableId)
        {
            let count = ask_slot_count(&server, table)?;
            set::add(&mut all, table, &set::all(count));
            let slot_in =
                |line: &str| line.strip_prefix("(db")?.split_once(')')?.0.split_once(':')?.1.parse().ok();
            let held = info(&["SLOT", &format!("db{}:0-{}", table.0, count.saturating_sub(1))])?;
            brought.extend(held.lines().filter_map(slot_in).map(|slot| (table, Slot(slot))));
        }
    }
    let missing = set::without(&all, &set::of(brought));
    if set::count(&missing) > 0 {
        println!("\nNo node has slots {}, so their keys are missing.", set::shown_all(&missing));
        if !options.begin_empty {
            println!(
                "nothing is changed: restore the backups of more nodes, or give these keys up with --accept-loss \
                 --begin-empty"
            );
            return Ok(false);
        }
    }
    if !options.accept_loss {
        println!("{NEEDS_ACCEPT_LOSS}");
        return Ok(false);
    }
    is_confirmed(options.yes, BEGINS)
}

/// The number of slots of each added table of which nodes bring data. With any other number, its keys would be sought
/// in the wrong slots. `usual` is that of the first table.
fn slot_counts(
    options: &Options,
    nodes: &BTreeMap<String, Entry>,
    votes: &BTreeMap<String, Vote>,
    usual: u16,
) -> Result<BTreeMap<TableId, u16>, String> {
    let mut counts: BTreeMap<TableId, (u16, &str)> = BTreeMap::new();
    for (node, vote) in votes {
        let entry = &nodes[node];
        for (table, _) in &vote.of_others {
            let count = ask_slot_count(&server_of(entry, &options.of.access)?, *table)?;
            if count > usual {
                // Every node would reject such a map.
                return Err(format!(
                    "table {} has {count} slots at {}, and no table can have more than the {usual} of table 0: \
                     restore backups of one cluster",
                    table.0, entry.address
                ));
            }
            let (known, at) = *counts.entry(*table).or_insert((count, &entry.address));
            if known != count {
                return Err(format!(
                    "table {} has {known} slots at {at} and {count} at {}, so these are different tables: restore \
                     backups that were made while it had one number",
                    table.0, entry.address
                ));
            }
        }
    }
    if counts.values().any(|(count, _)| *count != usual)
        && let Some(old) = nodes.values().find(|entry| entry.is_earlier_version())
    {
        let what = "tables with their own number of slots";
        return Err(format!("{} has an earlier version, which knows no {what}", old.address));
    }
    Ok(counts.into_iter().map(|(table, (count, _))| (table, count)).collect())
}

fn ask_slot_count(server: &Server, table: TableId) -> Result<u16, String> {
    let request = ["PKCLUSTER", "INFO", "TABLE", &table.0.to_string()];
    let said = server.ask_once(ANSWER_WAIT, &request).map_err(|why| format!("{server}: {why}"))?.text();
    let count = said.lines().find_map(|line| line.trim().strip_prefix("partition_num: ")?.parse().ok());
    count
        .filter(|count| *count > 0)
        .ok_or_else(|| format!("{server} does not say how many slots table {} has", table.0))
}

/// Asks a node for its id and positions. None if it does not answer.
fn ask(server: &Server) -> Result<Option<(String, Vote)>, String> {
    let request = ["HAYPILE-CLUSTER".to_owned(), to_json(&ClusterRequest::Has)];
    match server.ask_once(ANSWER_WAIT, &request) {
        Ok(answer) => match from_json("its answer", answer.text().as_bytes())? {
            ClusterResponse::Has(node, vote) => Ok(Some((node, vote))),
            _ => Err(format!("{server} answers something else")),
        },
        // A node that sends an invalid response is still running, so its data must not count as lost.
        Err(Failure::Lost(error)) if error.kind() != ErrorKind::InvalidData => Ok(None),
        Err(why) => Err(format!("{server}: {why}")),
    }
}

/// Describes how up to date each copy of the slots is.
fn shown(
    mut all: Vec<(&ReplicaGroup, &SlotSet)>,
    nodes: &BTreeMap<String, Entry>,
    votes: &BTreeMap<String, Vote>,
) -> String {
    let newest: BTreeMap<&String, _> = votes.iter().map(|(node, vote)| (node, vote.newest())).collect();
    let mut text = String::new();
    all.sort_by_key(|(group, slots)| (group.table, slots.first()));
    for (group, slots) in all {
        let has = |node: &String, slot: &_| -> Newest {
            newest.get(node).and_then(|of| of.get(&(group.table, *slot))).copied().unwrap_or_default()
        };
        let most = |slot: &_| group.copies().map(|node| has(node, slot)).max().unwrap_or_default();
        let put = "a String takes everything";
        let named = TableSlots::from([(group.table, slots.clone())]);
        writeln!(text, "\nslots {}", set::shown_all(&named)).expect(put);
        for node in group.copies() {
            let address = nodes.get(node).map_or(&**node, |entry| &*entry.address);
            let Some(vote) = votes.get(node) else {
                writeln!(text, "  {address:<28} does not answer").expect(put);
                continue;
            };
            if slots.iter().all(|slot| has(node, slot) == Newest::default()) {
                writeln!(text, "  {address:<28} has nothing yet").expect(put);
                continue;
            }
            let best = slots.iter().filter(|slot| has(node, slot) == most(slot)).count();
            let lacks: u64 = slots.iter().map(|slot| most(slot).1.saturating_sub(has(node, slot).1)).sum();
            let lossy =
                if vote.lossy { "; its machine was restarted, and it may lack the last second" } else { "" };
            writeln!(
                text,
                "  {address:<28} newest copy of {best} of {} slots, lacks {lacks} changes of others{lossy}",
                slots.len()
            )
            .expect(put);
        }
    }
    text
}
