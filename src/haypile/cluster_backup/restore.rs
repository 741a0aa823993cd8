//! `haypile cluster restore`: fills an empty cluster, or adds one table to a cluster that is in use.

use super::cut::{RETRY_AFTER, describe};
use super::load::{self, Loader};
use super::manifest::named;
use super::moment::{Data, Moment};
use super::nodes::{ANSWER_WAIT, Login, Node, in_parallel, login_like};
use super::repository::Repository;
use dial::client::{Client, Reply};
use haypile_base::limits::cluster_backup::{IDLE_MAX, STALL_MAX};
use haypile_base::util::progress::Progress;
use haypile_cluster::backups::{SavedTable, Settings};
use haypile_cluster::cli::ClusterArgs;
use haypile_cluster::map::{FIRST, Map, Restore};
use haypile_cluster::shared::messages::Request as SharedRequest;
use haypile_cluster::shared::state::decode;
use haypile_cluster::subcommands::restore::{Plan, Target};
use haypile_replication::archive::fetch::shown;
use std::path::PathBuf;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Instant, SystemTime};

/// Restored slots get an index that is so much higher than any before, which no slot reaches by other records meanwhile.
const INDEX_MARGIN: u64 = 1 << 24;
/// These locations stay those of the old cluster. So do the parameters that begin with their names: an old retention would
/// remove backups from the new cluster's own location.
const NOT_RESTORED: [&str; 2] = ["cluster_archive", "cluster_backup"];

#[derive(clap::Args)]
pub struct Options {
    /// Where the backups or the archive are: a directory on this machine, or s3://BUCKET/PREFIX.
    source: String,
    /// Restores the last moment at or before this time, such as 2026-12-19T21:04:00Z, instead of the latest.
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_rfc3339_weak)]
    at: Option<SystemTime>,
    /// Restores only the table with this name or number, as a new table. The cluster may be in use.
    #[arg(long, value_name = "NAME")]
    table: Option<String>,
    /// The name of that new table, if not its old one. Without this it also gets its old number, if that is free.
    #[arg(long = "as", value_name = "NAME", requires = "table")]
    new_name: Option<String>,
    /// Gives each table so many copies, instead of those that it had.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=5))]
    copies: Option<u16>,
    /// Leaves the cluster's users as they are.
    #[arg(long, conflicts_with = "table")]
    keep_users: bool,
    /// Leaves the cluster's parameters as they are.
    #[arg(long, conflicts_with = "table")]
    keep_parameters: bool,
    /// Takes a moment that lacks some tables because they could not be read. They begin empty.
    #[arg(long, conflicts_with = "table")]
    partial: bool,
    /// Takes a moment at which a transaction was under way that has also written a table that is lacking.
    #[arg(long)]
    accept_torn: bool,
    /// Where to sort records that do not fit into memory.
    #[arg(long, value_name = "DIR", default_value_os_t = std::env::temp_dir())]
    within: PathBuf,
    #[command(flatten)]
    of: ClusterArgs,
}

pub fn run(options: &Options) -> Result<ExitCode, String> {
    let (repository, of) = (Repository::existing(&options.source)?, &options.of);
    let (source, target) = (repository.origin()?.0, Target::read(of)?);
    let unfinished = target.map().tables().find_map(|table| target.map().restore_of(table)).cloned();
    let at_ms =
        options.at.map(|at| at.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |at| at.as_millis() as u64));
    let resumed_ms =
        unfinished.as_ref().filter(|restore| restore.cluster == source).map(|restore| restore.moment_ms);
    let moment = Moment::choose(&repository, at_ms.or(resumed_ms))?;
    let plan = match unfinished {
        Some(_) => resumed_plan(options, target.map(), (&source, &moment))?,
        None => plan(options, &await_deleted(options, &moment.settings)?, &moment.settings)?,
    };
    let tables = plan.values().map(|table| table.number).collect();
    match &options.table {
        Some(_) => moment.refuse(&(&moment.lacking_tables() & &tables))?,
        None if options.partial => {}
        None => moment
            .refuse(&moment.failed_tables())
            .map_err(|why| format!("{why}\nWith --partial, what is lacking begins empty"))?,
    }
    println!(
        "{} the state of {}",
        if unfinished.is_some() { "going on with" } else { "restoring" },
        shown(moment.time_ms)
    );
    if let Some(seconds @ 2..) = at_ms.map(|at_ms| (at_ms - moment.time_ms) / 1000) {
        println!("that is {seconds} seconds before --at: there is no moment in between");
    }
    let (empty, data) = (&moment.lacking_tables() & &tables, moment.read(tables, &options.within)?);
    data.check_decided(options.accept_torn)?;
    if !empty.is_empty() {
        println!("it has no keys of {}", named(&moment.settings, &empty));
    }
    let login = login_like(of.servers()?.swap_remove(0));
    let (plan, index) = match unfinished {
        Some(restore) => (plan, restore.index),
        None => begin(options, (&source, &moment), &data, &login)?,
    };
    let loader = Loader {
        of,
        login: &login,
        plan: &plan,
        data: &data,
        index,
        progress: Progress::new("restoring", None),
    };
    loader
        .run()
        .map_err(|why| format!("{why}\nThe restore is not complete. The same command goes on with it"))?;
    drop(loader);
    await_copies(of, &plan)?;
    let needs_login = await_nodes(of, &login)?;
    for (number, SavedTable { name, copies, consistency, .. }) in &plan {
        let name = if name.is_empty() { String::new() } else { format!(", {name}") };
        println!("table {}{name} ({copies} copies, {consistency}): SELECT {0} opens it", number.0);
    }
    if moment.settings.needs_login && !needs_login {
        println!(
            "the old cluster asked for a password, and this one does not: set requirepass and masterauth"
        );
    }
    println!("restored as of {}", shown(moment.time_ms));
    Ok(ExitCode::SUCCESS)
}

/// The tables that the options select, with their new names and copies.
fn selected(options: &Options, settings: &Settings) -> Result<Vec<SavedTable>, String> {
    let mut tables = settings.tables.clone();
    tables.iter_mut().for_each(|table| table.copies = options.copies.unwrap_or(table.copies));
    let Some(name) = &options.table else { return Ok(tables) };
    let by_name = tables.iter().find(|table| table.name == *name);
    let table = by_name
        .or_else(|| tables.iter().find(|table| table.number.0.to_string() == *name))
        .ok_or_else(|| {
            let names: Vec<_> = tables.iter().map(SavedTable::shown).collect();
            format!("there was no table {name:?} at that moment, only: {}", names.join(" "))
        })?;
    let name = Some(options.new_name.as_ref().unwrap_or(&table.name)).filter(|name| !name.is_empty());
    Ok(vec![SavedTable {
        name: name.ok_or("give the restored table a name with --as")?.clone(),
        ..table.clone()
    }])
}

/// Gives the nodes time to free the numbers of tables that were removed just now.
fn await_deleted(options: &Options, settings: &Settings) -> Result<Target, String> {
    let began = Instant::now();
    for table in selected(options, settings)?.iter().filter(|_| options.new_name.is_none()) {
        while began.elapsed() < STALL_MAX && Target::read(&options.of)?.is_deleting(table.number)? {
            sleep(RETRY_AFTER);
        }
    }
    Target::read(&options.of)
}

fn plan(options: &Options, target: &Target, settings: &Settings) -> Result<Plan, String> {
    const NOT_EMPTY: &str = "restore into a new cluster, or bring one table back with --table";
    if target.map().tables().any(|table| target.map().restore_of(table).is_some()) {
        return Err("another restore has begun meanwhile".into());
    }
    let mut plan = Plan::new();
    for table in selected(options, settings)? {
        let old = options.new_name.is_none().then_some(table.number);
        plan.insert(
            if options.table.is_some() { target.number_for(&table.name, old)? } else { table.number },
            table,
        );
    }
    if options.table.is_none() {
        if let Some(added) = target.map().added().next() {
            return Err(format!("the cluster has the table {}: {NOT_EMPTY}", added.name));
        }
        if any_node(&options.of)?.ask(&["RANDOMKEY"]).map_err(|why| why.to_string())? != Reply::Nil {
            return Err(format!("the cluster has keys: {NOT_EMPTY}"));
        }
    }
    target.check(&plan, settings).map(|()| plan)
}

/// Checks that the options mean the restore that the map has.
fn resumed_plan(options: &Options, map: &Map, (source, moment): (&str, &Moment<'_>)) -> Result<Plan, String> {
    let (selected, mut plan) = (selected(options, &moment.settings)?, Plan::new());
    for (number, restore) in map.tables().filter_map(|table| Some((table, map.restore_of(table)?))) {
        let name = map.added().find(|added| added.number == number).map_or("", |added| &added.name);
        let is_same = (&*restore.cluster, restore.moment_ms) == (source, moment.time_ms)
            && options.table.is_none() == map.restore_of(FIRST).is_some();
        let table = selected
            .iter()
            .find(|table| is_same && table.number == restore.table && table.name == name)
            .ok_or_else(|| {
                let way_out = if number == FIRST {
                    "begin with a new cluster".into()
                } else {
                    format!("`table remove {name}`")
                };
                format!(
                    "a restore of the moment {} is not complete: run its command again, or {way_out}",
                    shown(restore.moment_ms)
                )
            })?;
        plan.insert(number, SavedTable { copies: restore.copies, ..table.clone() });
    }
    Ok(plan)
}

fn any_node(of: &ClusterArgs) -> Result<Client, String> {
    let mut failures = Vec::new();
    let node = of.servers()?.iter().find_map(|server| {
        server.client(2 * STALL_MAX).map_err(|why| failures.push(format!("{server}: {why}"))).ok()
    });
    node.ok_or_else(|| failures.join("; "))
}

/// Makes the tables. Returns them, and the index that their slots get.
fn begin(
    options: &Options,
    (source, moment): (&str, &Moment<'_>),
    data: &Data<'_>,
    login: &Login,
) -> Result<(Plan, u64), String> {
    // Reading the records may have taken long.
    let (target, settings) = (Target::read(&options.of)?, &moment.settings);
    let (plan, mut highest) = (plan(options, &target, settings)?, data.highest_index());
    for member in load::members(&target, &plan, login)?.into_values() {
        highest = member?.1.values().fold(highest, |highest, at| highest.max(at.index));
    }
    if options.table.is_none() {
        restore_shared(options, settings)?;
    }
    // The random part tells this restore from an earlier one into a table with the same number.
    let (index, moment_ms) = (highest + INDEX_MARGIN + fastrand::u64(..INDEX_MARGIN), moment.time_ms);
    let restore = |table: &SavedTable| Restore {
        cluster: source.into(),
        moment_ms,
        table: table.number,
        copies: table.copies,
        index,
    };
    target.begin(
        &options.of,
        (&plan, settings),
        restore,
        &format!("{} as of {}", options.source, shown(moment_ms)),
    )?;
    Ok((plan, index))
}

fn restore_shared(options: &Options, settings: &Settings) -> Result<(), String> {
    // Also if the backup has none: a user that was deleted may still be in the files of the new nodes.
    if !options.keep_users {
        let users = settings.users.clone().unwrap_or_default();
        any_node(&options.of)?.ask(&SharedRequest::RestoreUsers(users).words()).map_err(|why| {
            format!("the users: {why}\nThe nodes and this command need a login that was valid at that moment, or else --keep-users")
        })?;
    }
    let mut node = any_node(&options.of).map_err(|why| {
        format!("the users are restored, so run this again with one of their logins: {why}")
    })?;
    let restored = match &settings.functions {
        Some(dump) => node.ask(&[&b"FUNCTION"[..], b"RESTORE", &decode(dump)?, b"FLUSH"]),
        None => node.ask(&["FUNCTION", "FLUSH"]),
    };
    restored.map_err(|why| format!("the functions: {why}"))?;
    let (left_out, parameters): (Vec<_>, Vec<_>) = settings
        .parameters
        .iter()
        .partition(|(key, _)| NOT_RESTORED.iter().any(|start| key.starts_with(start)));
    if !parameters.is_empty() && !options.keep_parameters {
        let pairs = parameters.into_iter().flat_map(|(key, value)| [key.as_str(), value]);
        let words: Vec<&str> = ["HAYPILE-CLUSTER", "CONFIG", "SET"].into_iter().chain(pairs).collect();
        node.ask(&words)
            .map_err(|why| format!("the parameters: {why}\n--keep-parameters leaves them out"))?;
    }
    for (key, value) in left_out.iter().filter(|(_, value)| !value.is_empty()) {
        let wanted = if NOT_RESTORED.contains(&key.as_str()) { "a new location" } else { value };
        println!("{key} is not restored: set it to {wanted} with `haypile cluster config set`");
    }
    Ok(())
}

fn await_copies(of: &ClusterArgs, plan: &Plan) -> Result<(), String> {
    let (mut least, mut progressed) = (usize::MAX, Instant::now());
    loop {
        match Target::read(of).map(|target| target.unsettled(plan)) {
            Ok(0) => return Ok(()),
            Ok(slots) if slots < least => {
                if least == usize::MAX {
                    println!(
                        "the data is restored, and the cluster makes its other copies, also without this command"
                    );
                }
                (least, progressed) = (slots, Instant::now());
            }
            _ if progressed.elapsed() < IDLE_MAX => sleep(RETRY_AFTER),
            slots => {
                return Err(format!(
                    "{} slots still lack copies: `haypile cluster status` says how far they are",
                    slots?
                ));
            }
        }
    }
}

/// Waits until the running nodes serve the tables. Returns whether they ask for a password.
fn await_nodes(of: &ClusterArgs, login: &Login) -> Result<bool, String> {
    let (target, began) = (Target::read(of)?, Instant::now());
    let needs_login = in_parallel(target.addresses()?, |(id, address)| {
        let mut node = Node::connect(login, Some(&id), &address, ANSWER_WAIT).ok()?;
        loop {
            let known = describe(&mut node).ok()?;
            let serves = known.is_in_force && known.map.epoch() >= target.map().epoch();
            if serves || began.elapsed() > ANSWER_WAIT {
                if !serves {
                    println!(
                        "{address} is slow to open the restored tables, and may refuse them for a while"
                    );
                }
                return Some(known.settings.needs_login);
            }
            sleep(RETRY_AFTER);
        }
    });
    Ok(!needs_login.contains(&Some(false)))
}
