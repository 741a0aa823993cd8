//! Shards that cannot be opened, because a file is missing or their MANIFEST is damaged, and those whose files have a part of
//! records that their log has lost. A node sets such a shard aside if the nodes with its other copies are running, and gets it
//! from them, as after `haypile forget-disk`.
//!
//! They must run, since the same may have befallen all of them. Each would then begin empty.

use super::Purpose;
use super::damaged_logs::{ShardLog, forget_offsets};
use super::datadir::{DataDir, note_lost};
use super::slot_copies;
use crate::node_login;
use crate::parallel::retry;
use dial::client::Reply;
use haypile_base::config::{Config, InstanceMode};
use haypile_base::error::Fault;
use haypile_base::limits::OTHER_COPY_WAIT;
use haypile_base::slot::ShardId;
use haypile_base::slot::assignment::{Assignment, Peer};
use haypile_base::slot::set::{self, SlotSet};
use haypile_control::other_members;
use haypile_control::primary::replica_list::{self, Asker};
use haypile_control::replica::incomplete;
use haypile_engine::routing::files;
use haypile_io::tls::rules::TlsRules;
use haypile_storage::binlog::LogError;
use haypile_storage::store::{may_need_log, needed_lsn};
use std::collections::BTreeMap;
use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

const CURRENT: &str = "db/CURRENT";
const ANSWER_WAIT: Duration = Duration::from_secs(1);
const ASK_EVERY: Duration = Duration::from_millis(200);

/// A node that had a copy of some slots.
struct OtherCopy {
    address: Peer,
    role: Role,
}

enum Role {
    /// With its id.
    Member(String),
    Primary,
    Replica,
}

impl OtherCopy {
    /// Whether it runs, and still has that role.
    fn check(&self, config: &Config, data: &DataDir) -> Result<(), String> {
        if matches!(self.role, Role::Replica) {
            let asker = Asker::before_start(config, (data.identity.id.as_str(), &data.placement), None)?;
            return asker.copied_by_replica(&self.address).map(drop);
        }
        let server = node_login::at(config, &self.address.host, self.address.port)?;
        let info = match server.ask_once(ANSWER_WAIT, &["INFO"]).map_err(|why| why.to_string())? {
            Reply::Text(info) => String::from_utf8_lossy(&info).into_owned(),
            _ => return Err("its INFO is not understood".into()),
        };
        let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
        match &self.role {
            _ if field("incomplete_slots:") == "all" => Err("it is in a full sync".into()),
            Role::Member(id) if field("run_id:") != id => Err("another node has its address".into()),
            Role::Primary if field("loading:") != "0" => Err("it is loading".into()),
            _ => Ok(()),
        }
    }
}

/// Must precede any use of the shards. Returns whether some store lacks its file CURRENT, so that RocksDB would take it for
/// a new one.
pub(super) fn prepare(data: &DataDir) -> Result<bool, Fault> {
    let failed = |why| Fault::new("setting a shard aside", why);
    for shard in data.disks.being_set_aside().map_err(failed)? {
        data.disks.set_aside(shard).map_err(failed)?;
    }
    Ok(!data.shards_without(CURRENT)?.is_empty())
}

/// Sets the shards aside that `open` finds damaged, or none of them. Returns whether there were any.
pub(super) fn replace(
    (config, purpose): (&Config, Purpose),
    data: &DataDir,
    open: impl Fn(ShardId) -> Result<(), Fault>,
) -> Result<bool, Fault> {
    let without_current = data.shards_without(CURRENT)?;
    let damage = |shard: ShardId| match without_current.contains(&shard) {
        true => Some(format!(
            "opening shard {}: {} is missing",
            shard.0,
            data.shard(shard.0).join(CURRENT).display()
        )),
        false => match open(shard) {
            Ok(()) => missing_log(data, shard),
            // Other errors, such as a lack of space or of descriptors, pass.
            Err(fault) => Some(fault.to_string())
                .filter(|why| why.contains("Corruption") || why.contains("No such file")),
        },
    };
    let damaged: Vec<_> = data.placement.shards().filter_map(|shard| Some((shard, damage(shard)?))).collect();
    if damaged.is_empty() {
        return Ok(false);
    }
    let damaged = Damaged::new(config, data, damaged)?;
    damaged.find_copies((config, purpose), data)?;
    damaged.set_aside(config, data).map(|()| true)
}

/// Must precede recovery. Without other copies such shards stay, since all but the keys of the lost records are right.
pub(super) fn replace_torn((config, purpose): (&Config, Purpose), data: &DataDir) -> Result<(), Fault> {
    let working = data.placement.shards().filter(|shard| !data.disks.has_failed(*shard));
    let torn: Vec<_> = working.filter_map(|shard| Some((shard, lost_part(data, shard)?))).collect();
    if torn.is_empty() {
        return Ok(());
    }
    let torn = Damaged::new(config, data, torn)?;
    if let Err(fault) = torn.find_copies((config, purpose), data) {
        tracing::error!(%fault, "the keys of the lost records may have wrong elements and counts: write them anew");
        return Ok(());
    }
    torn.set_aside(config, data)
}

/// Only the log completes a flush that a crash has interrupted.
fn lost_part(data: &DataDir, shard: ShardId) -> Option<String> {
    let home = Some(data.shard(shard.0).join("db")).filter(|home| may_need_log(home))?;
    // The highest number means that it is not known.
    let needed = needed_lsn(&home).ok().filter(|lsn| *lsn != u64::MAX)?;
    let log = ShardLog::open(data, shard).ok().filter(|log| log.head.complete_lsn < needed)?;
    let is_damage = |error| matches!(error, LogError::Damage { .. });
    let is_lost = log.transactions().map_or_else(is_damage, |found| found.end.0 <= needed);
    is_lost.then(|| format!("the files of shard {} have a part of records that its log has lost", shard.0))
}

/// At least one shard, each with what is wrong.
struct Damaged {
    shards: Vec<(ShardId, String)>,
    slots: SlotSet,
    /// In sharding mode without a cluster. In a cluster, the map says where the copies are.
    roles: Option<Assignment>,
}

impl Damaged {
    fn new(config: &Config, data: &DataDir, shards: Vec<(ShardId, String)>) -> Result<Damaged, Fault> {
        let slots = shards.iter().flat_map(|(shard, _)| data.placement.slots_of(*shard)).collect();
        let roles = if config.cluster.is_empty() { files::read(&files::path(&data.path))? } else { None };
        Ok(Damaged { shards, slots, roles })
    }

    fn find_copies(&self, (config, purpose): (&Config, Purpose), data: &DataDir) -> Result<(), Fault> {
        let ((_, first), roles) = (&self.shards[0], self.roles.as_ref());
        tracing::warn!(damage = first, "a shard cannot be opened: looking for its other copies");
        // The recovery will wait for the slots of a disk that was given up, too.
        let lost = replica_list::read(&data.path).lost.into_iter().filter(|_| roles.is_some());
        let needed =
            lost.flat_map(|shard| data.placement.slots_of(shard)).chain(self.slots.clone()).collect();
        find_copies((config, purpose), data, roles, &needed).map_err(|why| Fault::new(first, why))
    }

    fn set_aside(&self, config: &Config, data: &DataDir) -> Result<(), Fault> {
        if let Some(roles) = &self.roles {
            let noted = slot_copies::note_incomplete(data, roles, &self.slots);
            noted.map_err(|why| Fault::new("setting a shard aside", why))?;
        }
        for (shard, damage) in &self.shards {
            let kept =
                set_aside(config, data, *shard).map_err(|why| Fault::new("setting a shard aside", why))?;
            tracing::error!(damage, kept = %kept.display(), "a shard is set aside, and copied from other nodes. Delete its files afterwards");
        }
        Ok(())
    }
}

/// Without any segment, nothing tells which LSNs the shard has used, so no new log can follow its files.
fn missing_log(data: &DataDir, shard: ShardId) -> Option<String> {
    let error = ShardLog::open(data, shard).ok()?.read().err()?;
    matches!(error, LogError::Emptied { .. })
        .then(|| format!("reading the log of shard {}: {error}", shard.0))
}

/// Fails with what to do, unless running nodes have all these slots. `roles`: in sharding mode without a cluster.
fn find_copies(
    (config, purpose): (&Config, Purpose),
    data: &DataDir,
    roles: Option<&Assignment>,
    slots: &SlotSet,
) -> Result<(), String> {
    let way_out = way_out(config);
    let alone = format!("no other node is known to have all of its slots. {way_out}");
    let silent = |why: String| {
        format!(
            "its other copies cannot be had ({why}). Start their nodes, and then this one. If they are lost: {way_out}"
        )
    };
    let is_sharded = config.cluster.is_empty() && config.instance_mode == InstanceMode::Sharding;
    // A directory that has run in the other mode has not had the copies that this mode would look for.
    if purpose != Purpose::Serve || is_sharded != roles.is_some() {
        return Err(alone);
    }
    if let Some(roles) = roles {
        let lacking =
            patiently(config, || slot_copies::lacking(config, data, roles, slots)).map_err(silent)?;
        let shown = set::shown_all(&lacking);
        return lacking
            .is_empty()
            .ok_or(format!("no other node is known to have the slots {shown}. {way_out}"));
    }
    let copies = other_copies(config, data, slots).map_err(|why| why.to_string())?;
    let copies = copies.filter(|copies| !copies.iter().any(Vec::is_empty)).ok_or(alone)?;
    await_running(config, data, &copies).map_err(silent)
}

fn way_out(config: &Config) -> &'static str {
    match config.cluster.is_empty() {
        true => "Put the file back, promote a replica, or restore a backup with `haypile restore`",
        false => {
            "Put the file back, or start with an empty directory: `haypile cluster status` says what is lost"
        }
    }
}

/// For each part of these slots, the nodes that have it too. None if that is unknown.
fn other_copies(
    config: &Config,
    data: &DataDir,
    slots: &SlotSet,
) -> Result<Option<Vec<Vec<OtherCopy>>>, Box<dyn Error>> {
    let id = &data.identity.id;
    if !config.cluster.is_empty() {
        let member = |(id, address): (String, String)| {
            Some(OtherCopy { address: Peer::parse(&address)?, role: Role::Member(id) })
        };
        let groups = other_members(&data.path, id, slots)?;
        return Ok(groups.map(|groups| {
            groups.into_iter().map(|of| of.into_iter().filter_map(member).collect()).collect()
        }));
    }
    let replica = |address| OtherCopy { address, role: Role::Replica };
    Ok(Some(vec![match config.primary()? {
        Some((host, port)) => vec![OtherCopy { address: Peer { host, port }, role: Role::Primary }],
        None => replica_list::read(&data.path).followers.into_iter().map(replica).collect(),
    }]))
}

/// Until one node with each part runs.
fn await_running(config: &Config, data: &DataDir, copies: &[Vec<OtherCopy>]) -> Result<(), String> {
    let mut left = Vec::from_iter(copies);
    patiently(config, || {
        let mut answers = BTreeMap::new();
        let mut runs = |copy: &OtherCopy| {
            answers.entry(copy.address.clone()).or_insert_with(|| copy.check(config, data)).is_ok()
        };
        left.retain(|copies| !copies.iter().any(&mut runs));
        let Some(copies) = left.first() else { return Ok(()) };
        let failure = |copy: &OtherCopy| {
            Some(format!("{}: {}", copy.address, answers.get(&copy.address)?.as_ref().err()?))
        };
        Err(copies.iter().filter_map(failure).collect::<Vec<_>>().join("; "))
    })
}

/// Asks again for as long as the other nodes may need to start.
fn patiently<T>(config: &Config, ask: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    TlsRules::default().load(config)?;
    retry(OTHER_COPY_WAIT, ASK_EVERY, ask, |_| true)
}

fn set_aside(config: &Config, data: &DataDir, shard: ShardId) -> Result<PathBuf, Box<dyn Error>> {
    if config.primary()?.is_some() {
        incomplete::note(&data.path, None)?;
    }
    forget_offsets(data, shard)?;
    replica_list::note_set_aside(&data.path)?;
    note_lost(&data.path, &data.placement, &[shard].into())?;
    Ok(data.disks.set_aside(shard)?)
}
