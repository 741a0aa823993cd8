//! `haypile cluster follow`, `promote` and `forget-standbys`, and what `switchover` shares with them.

use super::fork::Fork;
use super::promote::Promotion;
use super::site::{Gateway, Site};
use crate::cluster_backup::cut::{RETRY_AFTER, describe, describe_at};
use crate::cluster_backup::nodes::{Failure, Login, Node, in_parallel, login_like};
use crate::parallel::retry;
use dial::client::Reply;
use haypile_base::clock::now_ms;
use haypile_base::config::parse_bytes;
use haypile_base::limits::cluster_backup::STALL_MAX;
use haypile_base::slot::TableId;
use haypile_base::slot::assignment::Peer;
use haypile_cluster::backups::{Description, Lock};
use haypile_cluster::cli::ClusterArgs;
use haypile_cluster::standby::store::{Known, Store};
use haypile_cluster::standby::{Data, Progress, Standby};
use haypile_control::cluster_backup::messages::SourceRequest;
use haypile_replication::archive::fetch::shown;
use std::collections::BTreeSet;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// A source that takes longer to answer counts as lost.
const SOURCE_WAIT: Duration = Duration::from_secs(1);

#[derive(clap::Args)]
pub struct Follow {
    /// Some nodes of the cluster to follow: HOST:PORT,HOST:PORT, or its URL if that begins with haypile://.
    source: String,
    /// Follows only the table with this name or number. May be repeated.
    #[arg(long = "table", value_name = "NAME")]
    tables: Vec<String>,
    /// The most that crosses between the sites in a second, after compression, such as 50MiB. 0 means no limit.
    #[arg(long, value_name = "BYTES", value_parser = rate)]
    max_rate: Option<u64>,
    /// For a former source: drops writes that only it has, even if its logs no longer have them to be saved.
    #[arg(long)]
    force: bool,
    /// Returns at once, instead of when all slots are copied.
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    of: ClusterArgs,
}

#[derive(clap::Args)]
pub struct Promote {
    /// Goes on although the source answers, so that both clusters take writes.
    #[arg(long)]
    force: bool,
    /// Goes on although slots are missing, or are of different moments.
    #[arg(long)]
    accept_torn: bool,
    #[command(flatten)]
    of: ClusterArgs,
}

fn rate(text: &str) -> Result<u64, String> {
    parse_bytes(text).map(|bytes| bytes as u64).ok_or_else(|| "it is no size, such as 50MiB".into())
}

/// The cluster that a command changes.
pub(super) struct Target {
    pub store: Store,
    pub login: Login,
    pub known: Known,
    /// One of these commands runs at a time.
    _lock: Lock,
}

impl Target {
    pub fn open(of: &ClusterArgs) -> Result<Target, String> {
        let (store, login) = (Store::of_command(of)?, login_like(of.servers()?.swap_remove(0)));
        // The lock of a command that was killed ends by itself.
        let take = || store.lock("command")?.ok_or("another command is changing this standby".to_owned());
        let lock = retry(STALL_MAX / 2, RETRY_AFTER, take, |_| true)?;
        Ok(Target { known: store.known()?, store, login, _lock: lock })
    }

    pub fn standby(&self) -> Result<(&Standby, &Progress), String> {
        self.known.map.standby().zip(self.known.progress.as_ref()).ok_or_else(|| NO_STANDBY.into())
    }

    /// Lets the agent go on after a promotion that was interrupted before it changed anything.
    pub fn resume(&self, standby: &Standby) -> Result<Progress, String> {
        self.store.change_progress(standby, &[], |progress| Ok(progress.resumed()))
    }

    /// Repeats the promotion through failovers. `refused` makes the error for one that the standby cannot have.
    pub fn promote(
        &self,
        promotion: &Promotion<'_>,
        refused: impl FnOnce(&str) -> String,
    ) -> Result<Option<u64>, String> {
        let began = Instant::now();
        loop {
            match promotion.run() {
                Ok(moment_ms) => return Ok(moment_ms),
                Err(Failure::Other(why)) => return Err(refused(&why)),
                Err(Failure::Node(why)) if began.elapsed() > STALL_MAX => {
                    return Err(format!(
                        "{why}\nThe promotion is not complete. The same command goes on with it"
                    ));
                }
                Err(Failure::Node(_)) => sleep(RETRY_AFTER / 3),
            }
            // The last step may have succeeded although it seemed to fail.
            if self.store.map().is_ok_and(|map| map.standby().is_none()) {
                return self.store.last_moment();
            }
        }
    }
}

pub(super) const NO_STANDBY: &str = "this cluster is no standby: it takes writes";
pub(super) const HANDING_OVER: &str = "this cluster is handing over: run `haypile cluster switchover` on the other one, with --cancel to give it up";

const ORDER: &str = "The source comes first, and the standby last";

fn refused(why: &str) -> String {
    format!("the standby is not promoted: {why}. With --accept-torn it takes writes with what it has")
}

fn addresses_of(source: &str) -> Result<Vec<String>, String> {
    let nodes = source.strip_prefix("haypile://").map_or(source, |url| url.split('/').next().unwrap_or(url));
    match nodes.split(',').all(|node| Peer::parse(node).is_some()) && !nodes.contains('/') {
        true => Ok(nodes.split(',').map(str::to_owned).collect()),
        false => Err("name the source by some of its nodes: HOST:PORT,HOST:PORT".into()),
    }
}

pub fn follow(options: &Follow) -> Result<ExitCode, String> {
    let (addresses, target) = (addresses_of(&options.source)?, Target::open(&options.of)?);
    let source = describe_at(&target.login, &addresses)
        .map_err(|why| format!("the source, which must take the standby's login: {why}"))?;
    let standby = match target.known.map.standby() {
        Some(own) => changed(options, own, &source, addresses)?,
        None => new_standby(options, &target, &source, addresses)?,
    };
    let what = format!("has made this cluster the standby of {}", standby.addresses.join(","));
    let map = target.store.change_standby(&what, |now| {
        let Some(now) = now else { return Ok(Some(standby.clone())) };
        let data = if now.data == Data::OfSource { now.data } else { standby.data };
        Ok(Some(Standby { copying: now.copying.clone(), data, ..standby.clone() }))
    })?;
    target.resume(&standby)?;
    for why in Site::new(target.login.clone(), target.known.addresses.clone()).await_map(&map) {
        eprintln!("haypile: a node may take writes for a while: {why}");
    }
    println!(
        "this cluster refuses writes now, and follows {} also without this command",
        standby.addresses.join(",")
    );
    let store = { target }.store;
    if options.no_wait { Ok(ExitCode::SUCCESS) } else { await_whole(&store) }
}

fn selected(options: &Follow, source: &Description) -> Result<Option<BTreeSet<TableId>>, String> {
    let tables = &source.settings.tables;
    let number = |name: &String| {
        let by_number = || tables.iter().find(|table| table.number.0.to_string() == *name);
        let table = tables.iter().find(|table| table.name == *name).or_else(by_number);
        table.map(|table| table.number).ok_or_else(|| format!("the source has no table {name:?}"))
    };
    (!options.tables.is_empty()).then(|| options.tables.iter().map(number).collect()).transpose()
}

/// For a cluster that is a standby already.
fn changed(
    options: &Follow,
    own: &Standby,
    source: &Description,
    addresses: Vec<String>,
) -> Result<Standby, String> {
    if own.source != source.cluster {
        return Err(format!("this cluster is the standby of another one, at {}", own.addresses.join(",")));
    }
    if own.tables != selected(options, source)? {
        return Err(
            "a standby keeps the tables with which it has begun: give the same --table as then".into()
        );
    }
    let data =
        if options.force && own.data != Data::OfSource { Data::Returned { force: true } } else { own.data };
    Ok(Standby {
        addresses,
        data,
        bytes_per_second: options.max_rate.unwrap_or(own.bytes_per_second),
        ..own.clone()
    })
}

fn new_standby(
    options: &Follow,
    target: &Target,
    source: &Description,
    addresses: Vec<String>,
) -> Result<Standby, String> {
    let (own, settings) = (&target.known, &source.settings);
    if source.cluster == own.id {
        return Err("a cluster cannot follow itself".into());
    }
    if let Some(its) = source.map.standby() {
        let whose = if its.source == own.id { "this cluster".into() } else { its.addresses.join(",") };
        return Err(format!("the source is a standby itself, of {whose}"));
    }
    if (&settings.slot_hash, source.map.slots()) != (&own.slot_hash, own.map.slots()) {
        let (hash, slots) = (&settings.slot_hash, source.map.slots());
        return Err(format!(
            "the standby needs slot_hash {hash} and default_slot_num {slots}, and has {} and {}",
            own.slot_hash,
            own.map.slots()
        ));
    }
    let (tables, bytes_per_second) = (selected(options, source)?, options.max_rate.unwrap_or(0));
    let mut gateway = Gateway::new(target.login.clone(), source.cluster.clone());
    let fork: Option<Fork> = gateway.ask(&addresses, SourceRequest::Fork { standby: own.id.clone() })?;
    let own_fork = Fork::of(&target.store, &source.cluster)?;
    if own_fork.is_some_and(|own| fork.as_ref().is_none_or(|its| its.index < own.index)) {
        return Err(format!("this cluster was promoted in place of the one that it should follow. {ORDER}"));
    }
    let (data, copying) = match fork {
        Some(fork) => {
            println!(
                "the source was promoted at {}: later writes here are dropped, and saved in the folder `dropped` of each node",
                shown(fork.moment_ms)
            );
            (Data::Returned { force: options.force }, BTreeSet::new())
        }
        None => {
            refuse_data(options, own)?;
            let all = || settings.tables.iter().map(|table| table.number).collect();
            (Data::OfSource, tables.clone().unwrap_or_else(all))
        }
    };
    let (source, since_ms) = (source.cluster.clone(), now_ms());
    Ok(Standby { source, addresses, tables, bytes_per_second, copying, data, since_ms })
}

fn refuse_data(options: &Follow, own: &Known) -> Result<(), String> {
    const NOT_EMPTY: &str = "only a new cluster can become a standby, or one whose standby was promoted";
    if let Some(added) = own.map.added().next() {
        return Err(format!("this cluster has the table {}: {NOT_EMPTY}. {ORDER}", added.name));
    }
    let mut failures = Vec::new();
    for server in options.of.servers()? {
        match server.ask_once(STALL_MAX, &["RANDOMKEY"]) {
            Ok(Reply::Nil) => return Ok(()),
            Ok(_) => return Err(format!("this cluster has keys: {NOT_EMPTY}. {ORDER}")),
            Err(why) => failures.push(format!("{server}: {why}")),
        }
    }
    Err(failures.join("; "))
}

/// Shows how far the standby is until it can be promoted.
fn await_whole(store: &Store) -> Result<ExitCode, String> {
    let (mut last, mut failing_since) = (String::new(), None);
    loop {
        sleep(RETRY_AFTER);
        let failure = match store.known() {
            Ok(Known { map, progress, state, .. }) => {
                let (standby, progress) = map.standby().zip(progress).ok_or(NO_STANDBY)?;
                if state != last {
                    println!("{state}");
                    last = state;
                }
                if progress.is_whole(standby) && standby.data == Data::OfSource {
                    return Ok(ExitCode::SUCCESS);
                }
                progress.error
            }
            Err(why) => Some(why),
        };
        failing_since = failure.as_ref().map(|_| failing_since.unwrap_or_else(Instant::now));
        if let Some(why) =
            failure.filter(|_| failing_since.is_some_and(|since| since.elapsed() > STALL_MAX / 2))
        {
            return Err(format!(
                "{why}\nThe standby keeps trying: `haypile cluster status` says how far it is"
            ));
        }
    }
}

/// The source, if one of its nodes answers.
pub(super) fn find_source(login: &Login, standby: &Standby) -> Option<Description> {
    let ask = |address: &String| describe(&mut Node::connect(login, None, address, SOURCE_WAIT)?);
    let all = in_parallel(&standby.addresses, ask);
    all.into_iter()
        .flatten()
        .filter(|known| known.cluster == standby.source)
        .max_by_key(|known| known.map.epoch())
}

pub fn promote(options: &Promote) -> Result<ExitCode, String> {
    let target = Target::open(&options.of)?;
    let (standby, progress) = target.standby()?;
    let (store, login, accepts_torn) = (&target.store, &target.login, options.accept_torn);
    let promotion = Promotion { store, login, standby, accepts_torn, after: None };
    promotion.check(progress).map_err(|why| refused(&why))?;
    if !options.force && find_source(login, standby).is_some() {
        let instead = match standby.data {
            Data::HandedOver => HANDING_OVER,
            _ => "the source answers: `haypile cluster switchover` loses no write",
        };
        return Err(format!("{instead}. With --force both may take writes"));
    }
    match target.promote(&promotion, refused)? {
        Some(moment_ms) => {
            println!("this cluster takes writes, with the source's state of {}", shown(moment_ms))
        }
        None if standby.data == Data::OfSource => {
            println!("this cluster takes writes, with slots of different moments")
        }
        None => println!("this cluster takes writes again, with its own data"),
    }
    println!(
        "keep clients from {} until `haypile cluster follow` has made it a standby",
        standby.addresses.join(",")
    );
    Ok(ExitCode::SUCCESS)
}

pub fn forget_standbys(of: &ClusterArgs) -> Result<ExitCode, String> {
    let count = Store::of_command(of)?.forget_standbys(None)?;
    println!("{count} forgotten. A standby that still follows is shown again in a second");
    Ok(ExitCode::SUCCESS)
}
