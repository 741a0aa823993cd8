//! `haypile cluster status`: shows the nodes, the primary and the replicas of each range of slots, and since
//! when they are.

use super::set::warning;
use crate::backups;
use crate::balance::Balancer;
use crate::cli::{ClusterArgs, server_of, wait_for};
use crate::damage::{DamagedCopies, FINDINGS, Findings};
use crate::entries::{MAP, REPORTS, TABLE, Table, entries, from_json, silent, time_shown, to_json, value_of};
use crate::first_use::blocked_numbers;
use crate::health::Health;
use crate::inventory::Inventory;
use crate::layout;
use crate::map::{AddedTable, FIRST, Map, nodes_for};
use crate::messages::{ClusterRequest, ClusterResponse};
use crate::registry::{AnyRegistry, Found};
use crate::standby;
use crate::tolerance::Tolerances;
use crate::voters::{awaited_upgrades, describe_drained, is_about_drain, lossy, slots_needing, votes};
use dial::access::Server;
use dial::client::Failure;
use dial::refusal::Refusal;
use haypile_base::clock::now_ms;
use haypile_base::config::Layout;
use haypile_base::slot::set::{self, TableSlots};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

const ANSWER_WAIT: Duration = Duration::from_secs(2);

/// A write waits for a slot that is changing hands, and so does the status.
const WRITABLE_WAIT: Duration = Duration::from_secs(2);
const WRITABLE_POLL_EVERY: Duration = Duration::from_millis(100);

/// Prints the status. Fails if any slot would not take a write, or if copies are damaged or differ.
pub fn run(of: &ClusterArgs) -> Result<ExitCode, String> {
    let (registry, until) = (of.open()?, Instant::now() + WRITABLE_WAIT);
    let (text, all_served) = loop {
        let found = wait_for(registry.read())?.map_err(|error| error.to_string())?;
        let answers = ask_nodes(&found, of, &registry)?;
        let map = value_of::<Map>(&found, MAP, "the map")?;
        if map.as_ref().is_none_or(|map| unwritable(map, &answers.health).is_empty())
            || Instant::now() >= until
        {
            break status(&found, &registry, map, answers)?;
        }
        sleep(WRITABLE_POLL_EVERY);
    };
    print!("{text}");
    Ok(if all_served { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// What is shown of a node: its address, and whether it answers.
type Node = (String, bool);

/// What the nodes say themselves, by their ids.
#[derive(Default)]
struct Answers {
    nodes: BTreeMap<String, Node>,
    locked_out: BTreeSet<String>,
    /// Earlier versions do not tell, nor does any node to a user without the right.
    health: BTreeMap<String, Health>,
}

fn ask_nodes(
    found: &BTreeMap<String, Found>,
    of: &ClusterArgs,
    registry: &AnyRegistry,
) -> Result<Answers, String> {
    let (silent, entries, mut all) = (silent(found)?, entries(found)?, Answers::default());
    for (id, entry) in &entries {
        let (address, server) = (&entry.address, server_of(entry, &of.access)?);
        // A node that has lost its data directory comes back at the same address with a new id.
        let is_replaced = silent.contains_key(id)
            && entries.iter().filter(|(_, other)| other.address == *address).count() > 1;
        let reply = server.ask_once(ANSWER_WAIT, &["PING"]);
        // The built-in registry has taken this login, so the other nodes cannot log in where it is refused.
        if !registry.nodes().is_empty()
            && matches!(&reply, Err(Failure::Refused(why)) if Refusal::of(why) == Refusal::Login)
        {
            all.locked_out.insert(id.clone());
        }
        let answers = !is_replaced && !matches!(reply, Err(Failure::Lost(_)));
        all.nodes.insert(id.clone(), (address.clone(), answers));
        if answers && let Some(health) = health_of(&server)? {
            all.health.insert(id.clone(), health);
        }
    }
    Ok(all)
}

fn health_of(server: &Server) -> Result<Option<Health>, String> {
    match server.ask_once(ANSWER_WAIT, &["HAYPILE-CLUSTER", &to_json(&ClusterRequest::Health)]) {
        Ok(answer) => match from_json("its answer", answer.text().as_bytes())? {
            ClusterResponse::Health(health) => Ok(Some(health)),
            _ => Err(format!("{server} answers something else")),
        },
        Err(Failure::Refused(why)) if !Refusal::of(&why).is_transient() => Ok(None),
        Err(_) => Ok(Some(Health::default())),
    }
}

/// The slots whose primaries say that a write would fail.
fn unwritable(map: &Map, health: &BTreeMap<String, Health>) -> TableSlots {
    let refused = map.groups().filter_map(|(group, slots)| {
        let writable = &health.get(&group.primary)?.writable;
        Some(
            slots
                .iter()
                .map(|slot| (group.table, *slot))
                .filter(|(table, slot)| !set::holds(writable, *table, *slot)),
        )
    });
    set::of(refused.flatten())
}

fn status(
    found: &BTreeMap<String, Found>,
    registry: &AnyRegistry,
    map: Option<Map>,
    Answers { nodes, locked_out, health }: Answers,
) -> Result<(String, bool), String> {
    let (silent, entries) = (silent(found)?, entries(found)?);
    let table = value_of::<Table>(found, TABLE, "the table")?;
    let (mut reports, mut findings) = (Vec::new(), BTreeMap::new());
    // The reports of nodes that do not answer may be out of date.
    for (id, _) in nodes.iter().filter(|(_, (_, answers))| *answers) {
        let of_node = value_of::<Findings>(found, &format!("{FINDINGS}{id}"), "a node's damage")?;
        findings.insert(&**id, of_node.unwrap_or_default());
        let report = value_of::<Vec<String>>(found, &format!("{REPORTS}{id}"), "a report")?;
        reports.extend(report.unwrap_or_default());
    }
    let mut said = BTreeSet::new();
    reports.retain(|line| said.insert(line.clone()));
    if let Some(map) = &map {
        reports.extend(backups::shown(found)?);
        reports.extend(standby::lags(found, map, now_ms())?.into_iter().map(|lag| lag.text));
        let known = Inventory::read(found)?;
        // What the cluster leader has reported is seconds old, and an earlier version overlooks votes.
        let drained = || known.wishes.drained.iter().filter(|id| known.entries.contains_key(*id));
        reports.retain(|line| !drained().any(|id| is_about_drain(line, &known.address(id))));
        for id in known.drained_at_their_addresses() {
            let votes = votes(found, &registry.nodes(), id)?;
            reports.push(describe_drained(&known.address(id), slots_needing(map, id), votes));
        }
        reports.extend(blocked_numbers(found, map)?);
        reports.extend(Balancer::read(found, &known)?.restrictions(&known));
        reports.extend(super::config::warning(found)?);
        reports.extend(table.as_ref().and_then(|table| warning(map.topology(), table, &entries)));
        for id in &locked_out {
            reports.push(format!("{} has another password than the others, and does not count", nodes[id].0));
        }
        let is_out = |id: &str| locked_out.contains(id) || silent.contains_key(id);
        reports.extend(tolerances(found, map, (&nodes, &health), is_out, !registry.nodes().is_empty())?);
    }
    reports.extend(ages(&nodes, &findings));
    let damaged =
        set::of(findings.values().flat_map(|of| set::each(&of.damaged).chain(set::each(&of.differing))));
    let faults =
        Faults { unwritable: map.as_ref().map(|map| unwritable(map, &health)).unwrap_or_default(), damaged };
    let (mut text, all_served) = shown(&nodes, table.as_ref(), map.as_ref(), &reports, &faults);
    let damage = map.map_or_else(Vec::new, |map| damage(&nodes, &findings, &map));
    if !damage.is_empty() {
        text.push_str(&format!("\n{}\n", damage.join("\n")));
    }
    Ok((text, all_served && damage.is_empty()))
}

/// How many nodes and racks may fail now. `is_out`: a node does not count, even if it answers.
fn tolerances(
    found: &BTreeMap<String, Found>,
    map: &Map,
    (nodes, health): (&BTreeMap<String, Node>, &BTreeMap<String, Health>),
    is_out: impl Fn(&str) -> bool,
    is_built_in: bool,
) -> Result<Vec<String>, String> {
    let is_up = |id: &str| nodes.get(id).is_some_and(|(_, answers)| *answers) && !is_out(id);
    let impairment = |id: &str| health.get(id)?.impairment;
    let all = Tolerances::with_impaired(found, map, is_up, |id| impairment(id).is_some())?;
    let mut lines = Vec::from_iter(awaited_upgrades(found)?.filter(|_| is_built_in));
    for (address, _) in lossy(found)?.into_iter().filter_map(|id| nodes.get(id)) {
        lines.push(format!("{address} may have lost writes, and does not count until it has caught up"));
    }
    for (id, (address, _)) in nodes {
        lines.extend(
            impairment(id).map(|what| format!("{address} {what}, and does not count until that ends")),
        );
    }
    match all.registry {
        Some(of) => lines.push(format!("for the registry, {of}; its voters are {}", all.voters.join(" "))),
        // A leader of an earlier version does not name the voters, on which the tables depend.
        None if is_built_in => return Ok(lines),
        None => {}
    }
    for table in map.tables() {
        let Some(of) = all.table(table) else { continue };
        let next = if of.nodes < 0 {
            ": start its nodes, or if they are lost, run `haypile cluster elect`"
        } else {
            ""
        };
        lines.push(format!("for table {}, {of}{next}", table.0));
    }
    Ok(lines)
}

/// The ages of each node's last scrub and backup, once any node has had either.
fn ages(nodes: &BTreeMap<String, Node>, findings: &BTreeMap<&str, Findings>) -> Vec<String> {
    let age = |at_s: u64| match (now_ms() / 1000).saturating_sub(at_s) / 60 {
        _ if at_s == 0 => "none".to_owned(),
        minutes @ ..120 => format!("{minutes} min ago"),
        minutes @ ..2880 => format!("{} hours ago", minutes / 60),
        minutes => format!("{} days ago", minutes / 1440),
    };
    let line = |(id, of): (&&str, &Findings)| {
        format!(
            "last scrub of {}: {}; last good backup or archive: {}",
            nodes[*id].0,
            age(of.scrubbed_s),
            age(of.backed_up_s)
        )
    };
    let any = findings.values().any(|of| of.scrubbed_s > 0 || of.backed_up_s > 0);
    findings.iter().filter(|_| any).map(line).collect()
}

/// Names the copies that are damaged or differ, and what comes next.
fn damage(nodes: &BTreeMap<String, Node>, findings: &BTreeMap<&str, Findings>, map: &Map) -> Vec<String> {
    let everywhere = DamagedCopies(findings.iter().map(|(id, of)| (*id, of)).collect()).everywhere(map);
    let mut lines = Vec::new();
    for (id, Findings { damaged, differing, unreplaced_files, .. }) in findings {
        let address = &nodes[*id].0;
        let led =
            set::of(set::each(&everywhere).filter(|(table, slot)| map.group(*table, *slot).primary == *id));
        let [led, damaged, differing] =
            [&led, &set::without(damaged, &everywhere), differing].map(set::shown_all);
        if *unreplaced_files > 0 {
            lines.push(format!(
                "{address} has damaged files that it has not replaced: INFO damage there says why"
            ));
        }
        if !damaged.is_empty() {
            lines.push(format!(
                "slots {damaged} are damaged on {address}: it fetches what is lost from another copy"
            ));
        }
        if !led.is_empty() {
            let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
            lines.push(format!(
                "all copies of slots {led} are damaged, and nothing is deleted. If they do not heal each other, \
                 restore a backup, or keep what is readable with `haypile salvage -h {host} -p {port}`"
            ));
        }
        if !differing.is_empty() {
            lines.push(format!("slots {differing} on {address} differ from another copy"));
        }
    }
    if findings.values().any(|of| !of.differing.is_empty()) {
        lines.push(
            "replace the copy that you distrust with `haypile scrub --recopy SLOTS` on its node".into(),
        );
    }
    lines
}

/// The slots that are not in order, although their primaries answer.
#[derive(Default)]
struct Faults {
    unwritable: TableSlots,
    damaged: TableSlots,
}

/// Returns the text, and whether every slot takes writes. `reports` are the nodes' own lines.
fn shown(
    nodes: &BTreeMap<String, Node>,
    table: Option<&Table>,
    map: Option<&Map>,
    reports: &[String],
    faults: &Faults,
) -> (String, bool) {
    let mut text = format!("{:<28} {:<8} {:>10} {:>7}\n", "node", "answers", "primary of", "copies");
    let put = "a String takes everything";
    for (id, (address, answers)) in nodes {
        let copied = map.map_or(0, |map| set::count(&map.copied_by(id)));
        let own = map.map_or(0, |map| map.led_by(id));
        let answers = if *answers { "yes" } else { "no" };
        writeln!(text, "{address:<28} {answers:<8} {own:>10} {:>7}", copied - own).expect(put);
    }
    let Some((table, map)) = table.zip(map) else {
        let needed = table.map_or("some".to_owned(), |table| nodes_for(table.copies).to_string());
        writeln!(text, "\nno slots are shared out yet: that needs {needed} nodes").expect(put);
        reports.iter().for_each(|line| writeln!(text, "{line}").expect(put));
        return (text, false);
    };
    let address =
        |id: &String| nodes.get(id).map_or_else(|| format!("{id}?"), |(address, _)| address.clone());
    writeln!(text, "\n{:<16} {:<28} {:<20} copied by", "slots", "primary", "since").expect(put);
    let mut missing = TableSlots::new();
    let mut ranges: Vec<_> = map.groups().collect();
    ranges.sort_by_key(|(group, slots)| (group.table, slots.first()));
    let mut lines: Vec<(String, TableSlots)> = Vec::new();
    for (group, slots) in ranges {
        if !nodes.get(&group.primary).is_some_and(|(_, answers)| *answers) {
            set::add(&mut missing, group.table, slots);
        }
        let since = time_shown(group.since_ms);
        let others = group.members.iter().filter(|member| **member != group.primary).map(address);
        let witness = group.witness.iter().map(|witness| format!("(witness {})", address(witness)));
        let others = others.chain(witness).collect::<Vec<_>>().join(" ");
        let primary = address(&group.primary);
        let line = format!("{primary:<28} {since:<20} {others}");
        // Join groups that read the same: slots that moved together may have done so in several steps.
        match lines.last_mut() {
            Some((last, all)) if *last == line && all.contains_key(&group.table) => {
                set::add(all, group.table, slots);
            }
            _ => lines.push((line, TableSlots::from([(group.table, slots.clone())]))),
        }
    }
    for (line, slots) in lines {
        writeln!(text, "{}", format!("{:<16} {line}", set::shown_all(&slots)).trim_end()).expect(put);
    }
    if !reports.is_empty() {
        writeln!(text, "\n{}", reports.join("\n")).expect(put);
    }
    let (tables, all_served) = tables(table, map, &missing, faults);
    (text + &tables, all_served)
}

/// A line for each table, and whether all are served. The primaries of the slots in `missing` do not answer.
fn tables(table: &Table, map: &Map, missing: &TableSlots, faults: &Faults) -> (String, bool) {
    let (mut text, put) = (String::new(), "a String takes everything");
    let is_split = |table| layout::collector(map, table).is_some();
    let state = |table| match missing.get(&table) {
        None if map.restore_of(table).is_some() => {
            "it is served when `haypile cluster restore` ends: run that again if it was interrupted"
                .to_owned()
        }
        None if map.is_copying(table) => "it is served when it has been copied from the source".to_owned(),
        None if is_split(table) => {
            "it is served when one node has the newest records of all slots".to_owned()
        }
        None => match (faults.unwritable.get(&table), faults.damaged.get(&table)) {
            (Some(slots), _) => format!("the primary of {} takes no writes now", set::shown(slots)),
            (None, Some(slots)) => {
                format!("every slot has a primary, but copies of {} are damaged or differ", set::shown(slots))
            }
            (None, None) => format!("all {} slots are served", map.slots_in(table)),
        },
        Some(missing) => format!("the primary of {} does not answer", set::shown(missing)),
    };
    let layout = |table| match map.layout(table) {
        Layout::Spread => String::new(),
        Layout::Single => format!(", {}", layout::shown(map, table)),
    };
    let Table { copies, consistency, .. } = table;
    let consistency = map.consistency_shown(FIRST, consistency);
    writeln!(text, "\ntable 0 ({copies} copies, {consistency}{}): {}", layout(FIRST), state(FIRST))
        .expect(put);
    for AddedTable { number, name, copies, consistency, .. } in map.added() {
        let consistency = map.consistency_shown(*number, consistency);
        let (number, layout, state) = (number.0, layout(*number), state(*number));
        writeln!(text, "table {number}, {name} ({copies} copies, {consistency}{layout}): {state}")
            .expect(put);
    }
    let waits =
        map.tables().any(|table| is_split(table) || map.restore_of(table).is_some() || map.is_copying(table));
    (text, missing.is_empty() && faults.unwritable.is_empty() && !waits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_whose_primary_does_not_answer_are_named() {
        let names = ["a", "b", "c"].map(|node| (node.to_owned(), "boot".to_owned()));
        let map = Map::first(9, 3, &names, 1_000);
        let table = Table { slots: 9, slot_hash: "crc32".into(), copies: 3, consistency: "async".into() };
        let nodes = |answers: [bool; 3]| {
            let node =
                |(at, (id, _)): (usize, &(String, String))| (id.clone(), (format!("h:{at}"), answers[at]));
            names.iter().enumerate().map(node).collect::<BTreeMap<_, _>>()
        };
        let (text, all_served) = shown(&nodes([true; 3]), Some(&table), Some(&map), &[], &Faults::default());
        assert!(
            all_served && text.ends_with("table 0 (3 copies, async): all 9 slots are served\n"),
            "{text}"
        );
        assert!(text.contains("h:1                          yes               3       6\n"), "{text}");
        assert!(
            text.contains("3-5              h:1                          1970-01-01T00:00:01Z h:0 h:2\n"),
            "{text}"
        );
        let (text, all_served) =
            shown(&nodes([true, false, true]), Some(&table), Some(&map), &[], &Faults::default());
        assert!(!all_served && text.ends_with(": the primary of 3-5 does not answer\n"), "{text}");
        let (text, all_served) = shown(&nodes([true; 3]), Some(&table), None, &[], &Faults::default());
        assert!(!all_served && text.ends_with("that needs 3 nodes\n"), "{text}");
    }
}
