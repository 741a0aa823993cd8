//! `haypile cluster table`: adds, lists, changes and removes the tables of a cluster.
//!
//! The command only writes a new map. The nodes do the rest.

use crate::change::{Event, next_epoch, write};
use crate::cli::{ClusterArgs, is_confirmed, operator, wait_for};
use crate::entries::{
    Entry, NODES, TABLE, Table, all_take_settings, entries, from_json, map_of, refuse_earlier, silent,
};
use crate::first_use::blocked_numbers;
use crate::inventory::Inventory;
use crate::layout;
use crate::map::{AddedTable, FIRST, Map, UnknownFields, nodes_for};
use crate::orders::{spread, withdraw_moves};
use crate::registry::{AnyRegistry, Found};
use crate::tolerance::Tolerances;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use dial::refusal::Refusal;
use haypile_base::clock::now_ms;
use haypile_base::config::{Layout, parse_bytes};
use haypile_base::disk_budget::TABLE_MIN_BYTES;
use haypile_base::slot::TableId;
use haypile_base::user_names;
use haypile_base::util::secret::Hashed;
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use std::collections::BTreeMap;
use std::io;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long the command waits for the nodes to apply the new map.
const TAKES_PLACE_WAIT: Duration = Duration::from_secs(5);
const POLL_EVERY: Duration = Duration::from_millis(50);
/// Enough for the nodes to learn of a change, since they read the registry twice a second.
pub(super) const UNKNOWN_WAIT: Duration = Duration::from_secs(1);
/// How long the command waits for slots to move after a change of the layout or the copies. They go on moving without it.
const LAYOUT_WAIT: Duration = Duration::from_secs(15);
/// How often a change of the map is tried.
const CHANGE_TRIES: usize = 20;

#[derive(clap::Subcommand)]
pub enum TableCommand {
    /// Adds a table, and says with which number SELECT opens it.
    Add {
        name: String,
        /// Copies of each slot, the primary included.
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=5))]
        copies: u16,
        /// When a write is answered: when the primary has it (async), or most copies (majority).
        #[arg(long, default_value = "async", value_parser = ["async", "majority"])]
        consistency: String,
        /// Spreads the slots over all nodes, or gives them a single primary, so that a command, transaction or
        /// script may use any keys.
        #[arg(long, default_value = "spread", value_parser = layouts())]
        layout: Layout,
        /// The number of slots. By default, and at most, as many as the first database has.
        #[arg(long, value_parser = clap::value_parser!(u16).range(1..=16384))]
        slots: Option<u16>,
        /// The most disk space that one copy of its data may take, such as 50GiB. At this bound, the nodes'
        /// maxmemory-policy evicts its keys or refuses writes to it.
        #[arg(long, value_parser = bound)]
        max_disk_bytes: Option<u64>,
        /// Asks for a password of the table. With it, clients can log in by its name, and use only that table.
        #[arg(long)]
        ask_password: bool,
        #[command(flatten)]
        of: ClusterArgs,
    },
    /// Shows all tables.
    List {
        #[command(flatten)]
        of: ClusterArgs,
    },
    /// Gives a table another name, password, number of copies, consistency, layout or bound on the disk.
    Set {
        /// The table's name or number. The first database is 0.
        name: String,
        /// Copies of each slot, the primary included. Clients keep working while copies are made or deleted.
        #[arg(long, value_parser = clap::value_parser!(u16).range(1..=5))]
        copies: Option<u16>,
        /// When a write is answered. Exits with 1 if the table is still becoming majority after 15 seconds.
        #[arg(long, value_parser = ["async", "majority"])]
        consistency: Option<String>,
        /// Spreads the slots over all nodes, or brings them to a single primary. Clients keep working meanwhile.
        #[arg(long, value_parser = layouts())]
        layout: Option<Layout>,
        /// The most disk space that one copy of its data may take, such as 50GiB. 0 means no bound.
        #[arg(long, value_parser = bound)]
        max_disk_bytes: Option<u64>,
        /// The new name.
        #[arg(long)]
        rename: Option<String>,
        /// Asks for the table's new password. An empty line turns off logging in by the table's name.
        #[arg(long)]
        ask_password: bool,
        #[command(flatten)]
        of: ClusterArgs,
    },
    /// Removes a table with all of its data.
    Remove {
        name: String,
        /// Does not ask whether to go on.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        of: ClusterArgs,
    },
}

fn layouts() -> impl TypedValueParser<Value = Layout> {
    let named = |word: String| if word == Layout::Single.word() { Layout::Single } else { Layout::Spread };
    PossibleValuesParser::new(Layout::WORDS).map(named)
}

fn bound(text: &str) -> Result<u64, String> {
    match parse_bytes(text).ok_or("it is no size, such as 50GiB")? as u64 {
        1..TABLE_MIN_BYTES => Err(format!("a table needs at least {} MiB", TABLE_MIN_BYTES >> 20)),
        bytes => Ok(bytes),
    }
}

/// A cluster, as the registry has it.
pub(super) struct Tables {
    registry: AnyRegistry,
    /// Who makes the changes.
    by: String,
    pub(super) found: BTreeMap<String, Found>,
    pub(super) map: Map,
}

pub fn run(what: TableCommand) -> Result<ExitCode, String> {
    match what {
        TableCommand::Add { name, copies, consistency, layout, slots, max_disk_bytes, ask_password, of } => {
            let tables = Tables::read(&of)?;
            tables.all_keep(max_disk_bytes)?;
            tables.is_free(&name)?;
            let nodes = tables.nodes()?;
            let number = tables.next_number(&nodes, copies)?;
            let slots = slots.unwrap_or(tables.map.slots());
            if slots > tables.map.slots() {
                let most = tables.map.slots();
                return Err(format!("a table can have 1 to {most} slots: `default_slot_num` of the cluster"));
            }
            if layout == Layout::Single {
                tables.all_know("layouts")?;
            }
            if slots != tables.map.slots() {
                tables.all_know("tables with their own number of slots")?;
            }
            let is_weaker = copies > 1 && consistency == "async" && tables.settings(FIRST)?.1 == "majority";
            let password = if ask_password { read_password()? } else { None };
            let others = UnknownFields::default();
            let added = AddedTable { number, name: name.clone(), copies, consistency, password, others };
            let text = format!("table {}: SELECT {0} opens it", number.0);
            let what = format!("has added table {}, {name}", number.0);
            tables.change(what, |epoch, map| {
                let locations = nodes.iter().map(|(id, entry)| entry.location(id));
                let map = map.with_table_of(epoch, added.clone(), (slots, layout), locations, now_ms());
                map.with_bound(epoch, number, max_disk_bytes.unwrap_or(0))
            })?;
            await_table(&of, number, true)?;
            println!("{text}");
            if is_weaker {
                eprintln!(
                    "haypile: unlike table 0, {name} is async, so a failover can lose its last writes. To prevent \
                     that: haypile cluster table set {name} --consistency majority"
                );
            }
        }
        TableCommand::List { of } => print!("{}", Tables::read(&of)?.shown()?),
        TableCommand::Set { name, copies, consistency, layout, max_disk_bytes, rename, ask_password, of } => {
            let tables = Tables::read(&of)?;
            tables.all_keep(max_disk_bytes)?;
            let number = tables.number_of(&name)?;
            if layout == Some(Layout::Single) {
                tables.all_know("layouts")?;
            }
            let is_about_copies = copies.is_some() || consistency.is_some();
            if is_about_copies {
                tables.check_copies(number, copies)?;
            }
            if layout.is_none() && max_disk_bytes.is_none() && !is_about_copies
                || rename.is_some()
                || ask_password
            {
                tables.set_login(number, rename, ask_password)?;
            }
            if let Some(max_bytes) = max_disk_bytes {
                set_bound(&of, number, max_bytes)?;
            }
            if let Some(layout) = layout {
                set_layout(&of, number, layout)?;
            }
            if is_about_copies {
                return set_copies(&of, number, copies, consistency.as_deref());
            }
        }
        TableCommand::Remove { name, yes, of } => return remove(&of, &name, yes),
    }
    Ok(ExitCode::SUCCESS)
}

fn remove(of: &ClusterArgs, name: &str, yes: bool) -> Result<ExitCode, String> {
    let tables = Tables::read(of)?;
    let number = tables.named(name)?.number;
    tables.all_know_tables()?;
    let warning = format!("This deletes table {}, {name}, with all of its data on all nodes.", number.0);
    if !is_confirmed(yes, &warning)? {
        return Ok(ExitCode::FAILURE);
    }
    // A node that has not said yet that it has a new table would seem to have deleted it already.
    await_table(of, number, true)?;
    let what = format!("has removed table {}, {name}", number.0);
    tables.change(what, |epoch, map| map.without_table(epoch, number))?;
    // Wait for the data to be gone before another table can get this number.
    await_table(of, number, false)?;
    let after = Tables::read(of)?;
    blocked_numbers(&after.found, &after.map)?.iter().for_each(|line| println!("{line}"));
    Ok(ExitCode::SUCCESS)
}

/// Gives a table other copies or another consistency, and waits a while until it has them.
fn set_copies(
    of: &ClusterArgs,
    table: TableId,
    copies: Option<u16>,
    consistency: Option<&str>,
) -> Result<ExitCode, String> {
    let (tables, number) = (Tables::read(of)?, table.0);
    let before = tables.settings(table)?;
    let (copies, consistency) = (copies.unwrap_or(before.0), consistency.unwrap_or(&before.1));
    let (before, next) = ((before.0, &*before.1), (copies, consistency));
    if next != before {
        let what = format!("has given table {number} {copies} copies and the consistency {consistency}");
        tables.change_also_of_standby(what, |epoch, map| map.with_copies(epoch, table, before, next))?;
        sleep(UNKNOWN_WAIT);
    }
    let until = Instant::now() + LAYOUT_WAIT;
    loop {
        let now = Tables::read(of)?;
        if now.settings(table)? != (copies, consistency.to_owned()) {
            return Err(format!("another process has changed table {number} meanwhile"));
        }
        let is_unconfirmed = now.map.unconfirmed().contains_key(&table);
        if !is_unconfirmed && now.map.slots_to_resize(table) == 0 {
            println!("table {number} has {copies} copies, and is {consistency}");
            let silent = silent(&now.found)?;
            let tolerance = Tolerances::of(&now.found, &now.map, |id| !silent.contains_key(id))?.table(table);
            if let Some(of) = tolerance.filter(|of| of.nodes > 0 && of.racks == Some(0)) {
                println!(
                    "{of}: a failover needs a majority of a slot's copies and witness, and of the registry's voters"
                );
            }
            return Ok(ExitCode::SUCCESS);
        }
        if Instant::now() >= until {
            let state = match is_unconfirmed {
                true => "can still lose writes while it is becoming majority".to_owned(),
                false => format!("is changing to {copies} copies"),
            };
            println!("table {number} {state}: `haypile cluster status` says how far it is");
            return Ok(ExitCode::from(u8::from(is_unconfirmed)));
        }
        sleep(POLL_EVERY);
    }
}

fn set_bound(of: &ClusterArgs, table: TableId, max_bytes: u64) -> Result<(), String> {
    let tables = Tables::read(of)?;
    tables.number_of_existing(table)?;
    let what = match max_bytes {
        0 => format!("has removed the bound of table {}", table.0),
        _ => format!("has given table {} a bound of {max_bytes} bytes", table.0),
    };
    tables.change(what, |epoch, map| map.with_bound(epoch, table, max_bytes))?;
    sleep(UNKNOWN_WAIT);
    Ok(())
}

/// Gives a table a layout, and waits a while for its slots to move.
pub(super) fn set_layout(of: &ClusterArgs, table: TableId, layout: Layout) -> Result<(), String> {
    let before = Tables::read(of)?;
    before.number_of_existing(table)?;
    if before.map.layout(table) != layout {
        if layout == Layout::Single {
            wait_for(withdraw_moves(&*before.registry, table))??;
        }
        let what = format!("has given table {} the layout {}", table.0, layout.word());
        before.change(what, |epoch, map| map.with_layout(epoch, table, layout))?;
    }
    if layout == Layout::Spread && before.map.is_single(table) {
        wait_for(spread(&*before.registry, table))?
            .map_err(|why| format!("the layout is spread now, but slots stay where they are: {why}"))?;
    }
    let until = Instant::now() + LAYOUT_WAIT;
    while !Tables::read(of)?.has_settled(table, layout)? {
        if Instant::now() >= until {
            println!(
                "the slots of table {} are moving: `haypile cluster status` says how far they are",
                table.0
            );
            return Ok(());
        }
        sleep(POLL_EVERY);
    }
    sleep(UNKNOWN_WAIT);
    println!("table {} has the layout {}", table.0, layout.word());
    Ok(())
}

impl Tables {
    pub(super) fn read(of: &ClusterArgs) -> Result<Tables, String> {
        let registry = of.open()?;
        let found = wait_for(registry.read())?.map_err(|error| error.to_string())?;
        let map = map_of(&found)?;
        let by = match of.access.login().0 {
            user if user.is_empty() => operator(),
            user => format!("{} as {user}", operator()),
        };
        Ok(Tables { registry, by, found, map })
    }

    /// Writes the map that `next` makes. `what` is the text of the event.
    pub(super) fn change(&self, what: String, next: impl Fn(u32, &Map) -> Map) -> Result<(), String> {
        if self.map.standby().is_some() {
            return Err(
                "a standby has the tables of its source: only their copies and consistency are its own"
                    .into(),
            );
        }
        self.change_also_of_standby(what, next)
    }

    fn change_also_of_standby(&self, what: String, next: impl Fn(u32, &Map) -> Map) -> Result<(), String> {
        let (mut map, mut tries) = (self.map.clone(), 1);
        loop {
            let written = wait_for(async {
                let (epoch, before) = next_epoch(&*self.registry, &map).await?;
                let event = Event::new(&self.by, what.clone());
                write(&*self.registry, before, &next(epoch, &map), Some(event)).await
            })?;
            if written.as_ref().err().is_none_or(|why| Refusal::Forbidden.is_in(why)) || tries == CHANGE_TRIES
            {
                return written;
            }
            tries += 1;
            sleep(POLL_EVERY);
            map = map_of(&wait_for(self.registry.read())?.map_err(|error| error.to_string())?)?;
            // The nodes write maps while slots move. The caller's checks hold as long as the tables are the same.
            if !map.added().eq(self.map.added()) || map.settings(FIRST) != self.map.settings(FIRST) {
                return written;
            }
        }
    }

    /// The copies and the consistency that a table has, or is changing to.
    pub(super) fn settings(&self, table: TableId) -> Result<(u16, String), String> {
        if let Some((copies, consistency)) = self.map.settings(self.number_of_existing(table)?) {
            return Ok((copies, consistency.to_owned()));
        }
        let first = self.found.get(TABLE).ok_or("the registry has no table")?;
        from_json("the table", &first.value).map(|Table { copies, consistency, .. }| (copies, consistency))
    }

    /// Checks that the nodes can change a table's consistency, and can give it these copies.
    fn check_copies(&self, table: TableId, copies: Option<u16>) -> Result<(), String> {
        all_take_settings(&self.found, "changes of copies and consistency")?;
        let (before, there) = (self.settings(table)?.0, self.nodes_for_slots()?.len());
        match copies.filter(|copies| *copies != before && nodes_for(*copies) > there) {
            Some(copies) => {
                Err(format!("{copies} copies need {} nodes, and {there} are there", nodes_for(copies)))
            }
            None => Ok(()),
        }
    }

    fn named(&self, name: &str) -> Result<AddedTable, String> {
        let added = self.map.added().find(|added| added.name == name);
        added.cloned().ok_or_else(|| format!("there is no table {name:?}"))
    }

    /// The table with this name, or else with this number.
    fn number_of(&self, name: &str) -> Result<TableId, String> {
        let by_number = |why| self.number_of_existing(TableId(name.parse().map_err(|_| why)?));
        self.named(name).map(|added| added.number).or_else(by_number)
    }

    fn number_of_existing(&self, number: TableId) -> Result<TableId, String> {
        self.map.has_table(number).then_some(number).ok_or_else(|| format!("there is no table {}", number.0))
    }

    /// Changes the name or the password by which clients log in to a table.
    fn set_login(&self, number: TableId, rename: Option<String>, ask_password: bool) -> Result<(), String> {
        let before = self.map.added().find(|added| added.number == number);
        let before = before.ok_or("the first database has no name and no password of its own")?;
        let mut added = before.clone();
        if let Some(name) = rename {
            self.is_free(&name)?;
            added.name = name;
        }
        if ask_password {
            added.password = read_password()?;
        }
        let what = match added.name == before.name {
            true => format!("has changed table {}", before.name),
            false => format!("has renamed table {} to {}", before.name, added.name),
        };
        self.change(what, |epoch, map| map.with_settings(epoch, added.clone()))
    }

    /// Whether the slots of a table are where this layout wants them.
    fn has_settled(&self, table: TableId, layout: Layout) -> Result<bool, String> {
        let moves = Inventory::read(&self.found)?.wishes.moves;
        Ok(match layout {
            Layout::Single => self.map.is_single(table),
            Layout::Spread => moves.iter().all(|one| !one.slots.contains_key(&table)),
        })
    }

    /// Checks that a table may have this name, which is also the name of a user.
    pub(super) fn is_free(&self, name: &str) -> Result<(), String> {
        let is_word = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if name.is_empty() || !name.bytes().all(is_word) {
            return Err(format!("{name:?}: a name has letters, digits, and - _ ."));
        }
        if [user_names::DEFAULT, user_names::LIMITED].contains(&name.as_bytes()) {
            return Err(format!("every node has a user {name}"));
        }
        if self.map.added().any(|added| added.name == name) {
            return Err(format!("there is a table {name}"));
        }
        Ok(())
    }

    /// The nodes that are not silent.
    fn nodes(&self) -> Result<Vec<(String, Entry)>, String> {
        let silent = silent(&self.found)?;
        let mut nodes = entries(&self.found)?;
        nodes.retain(|(id, _)| !silent.contains_key(id));
        // A node that has just lost its directory has two ids, until the old one is found to be silent.
        let revision = |id: &str| self.found[&format!("{NODES}{id}")].revision;
        let is_replaced = |(id, entry): &(String, Entry)| {
            nodes.iter().any(|(other, its)| its.address == entry.address && revision(other) > revision(id))
        };
        Ok(nodes.iter().filter(|node| !is_replaced(node)).cloned().collect())
    }

    /// The nodes that may get slots.
    pub(super) fn nodes_for_slots(&self) -> Result<Vec<(String, Entry)>, String> {
        let drained = Inventory::read(&self.found)?.wishes.drained;
        Ok(self.nodes()?.into_iter().filter(|(id, _)| !drained.contains(id)).collect())
    }

    /// Checks that every node supports tables. Otherwise the nodes would take a map with fewer tables for one
    /// that an old node has written, and would not apply it.
    fn all_know_tables(&self) -> Result<(), String> {
        refuse_earlier(&self.found, |entry| entry.tables == 0, "knows only one table")
    }

    /// Checks that no node has an earlier version, which knows no such thing. Silent nodes may come back.
    fn all_know(&self, what: &str) -> Result<(), String> {
        refuse_earlier(&self.found, Entry::is_earlier_version, &format!("knows no {what}"))
    }

    /// Checks that every node would keep a table within this bound.
    fn all_keep(&self, max_bytes: Option<u64>) -> Result<(), String> {
        let is_too_old = |entry: &Entry| !entry.bounds_tables && max_bytes > Some(0);
        refuse_earlier(&self.found, is_too_old, "knows no bounds of tables")
    }

    /// The lowest number that is free at all of these nodes.
    pub(super) fn next_number(&self, nodes: &[(String, Entry)], copies: u16) -> Result<TableId, String> {
        if nodes.len() < nodes_for(copies) {
            let needed = nodes_for(copies);
            return Err(format!("{copies} copies need {needed} nodes, and {} are there", nodes.len()));
        }
        self.all_know_tables()?;
        let most = nodes.iter().map(|(_, entry)| entry.tables).min().unwrap_or(0);
        let all = self.map.all();
        // The data of a removed table must not come back in another one.
        let held: Vec<TableId> =
            entries(&self.found)?.into_iter().flat_map(|(_, entry)| entry.holds).collect();
        let free = (0..most).map(TableId).find(|number| !all.contains_key(number) && !held.contains(number));
        let blocked = blocked_numbers(&self.found, &self.map)?.pop();
        let full = || {
            format!("a node can have {most} tables: remove one, or raise `databases` in the configuration")
        };
        free.ok_or_else(|| blocked.unwrap_or_else(full))
    }

    fn shown(&self) -> Result<String, String> {
        let (copies, consistency) = self.settings(FIRST)?;
        let line = |number: TableId, name: &str, copies: u16, consistency: &str, password: &str| {
            let (slots, layout) = (self.map.slots_in(number), layout::shown(&self.map, number));
            let bound =
                self.map.bound(number).map(|bytes| format!(", at most {bytes} bytes")).unwrap_or_default();
            let (number, consistency) = (number.0, self.map.consistency_shown(number, consistency));
            format!(
                "{number:<6} {name:<24} {copies:>6}  {consistency:<12} {password:<8} {slots:>6}  {layout}{bound}"
            )
        };
        let mut lines = vec![
            "table  name                     copies  consistency  password  slots  layout".to_owned(),
            line(FIRST, "", copies, &consistency, ""),
        ];
        for AddedTable { number, name, copies, consistency, password, .. } in self.map.added() {
            let password = if password.is_some() { "yes" } else { "no" };
            lines.push(line(*number, name, *copies, consistency, password));
        }
        Ok(lines.join("\n") + "\n")
    }
}

/// Reads a password from standard input, without echo on a terminal. Returns its hash, or None if it is
/// empty.
fn read_password() -> Result<Option<String>, String> {
    let (input, mut line) = (io::stdin(), String::new());
    let before = tcgetattr(&input).ok();
    if let Some(before) = &before {
        println!("Password of the table:");
        let mut hidden = before.clone();
        hidden.local_modes.remove(LocalModes::ECHO);
        tcsetattr(&input, OptionalActions::Now, &hidden).map_err(|error| error.to_string())?;
    }
    let read = input.read_line(&mut line);
    if let Some(before) = &before {
        tcsetattr(&input, OptionalActions::Now, before).map_err(|error| error.to_string())?;
    }
    read.map_err(|error| error.to_string())?;
    let password = line.trim_end_matches(['\r', '\n']);
    Ok((!password.is_empty()).then(|| Hashed::of(password.as_bytes()).to_string()))
}

/// Waits until the nodes have the table, or have deleted its data, so that clients can rely on that. A node that
/// does not within the time learns of the change when it comes back.
fn await_table(of: &ClusterArgs, number: TableId, is_there: bool) -> Result<(), String> {
    let until = Instant::now() + TAKES_PLACE_WAIT;
    let has_changed = |(_, entry): &(String, Entry)| entry.holds.contains(&number) == is_there;
    while Instant::now() < until && !Tables::read(of)?.nodes()?.iter().all(has_changed) {
        sleep(POLL_EVERY);
    }
    Ok(())
}
