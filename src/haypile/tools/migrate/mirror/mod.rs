//! Keeps a target equal to a source, while the keys of both may move between servers: a cluster that follows a Redis
//! Cluster, or a Redis or Redis Cluster that follows a cluster. A cluster or a node also follows a Redis in this way if
//! that forbids PSYNC. Its keyspace events then stand in for the stream.
//!
//! The replication streams of several primaries have no common order, and a key that migrates is deleted in one and
//! created in another. So a stream only says *which* keys have changed. Their values are read as a client would read them,
//! wherever they are by then, and one thread writes them. Large values are the exception: see `copy`.
//!
//! Whatever can change keys without naming them is a *disruption*: a failover or a move of slots on either side, a lost
//! connection, FLUSHALL. All keys are then compared, while new writes go on following. The first copy is such a comparison
//! too, so nothing has to be stored for a restart.
//!
//! | module | contents |
//! |---|---|
//! | `feed` | the replication links or subscriptions to the source's primaries |
//! | `side` | a cluster or a Redis, as a client sees it |
//! | `pending` | the keys that have to be copied |
//! | `claim` | sets and checks the marker, and what is refused at the start |
//! | `copy` | copies and compares keys |
//! | `follow` | the main loop |
//! | `activity` | the writes that a Redis counts |
//! | `cutover`, `quiet_cutover` | the switch of the clients, with a pause of the source and without |
//!
//! # Invariant
//!
//! If a comparison has begun while all links were up, and has ended, and there has been no disruption since its
//! beginning, then each key that differs is pending, or will be named by a link. Only keyspace events may miss some.

mod activity;
mod claim;
mod copy;
mod cutover;
mod feed;
mod follow;
mod pending;
mod quiet_cutover;
mod side;

use super::cutover::has_finished;
use super::marker::Marker;
use super::source::SKIP_OPTION;
use super::source::link::Ended;
use super::source::redis::client::{forbids_command, lacks_command, parse_scan};
use super::target::by_key::DbKey;
use crate::tools::operator::typed;
use copy::Copier;
use dial::access::Server;
use dial::client::Failure;
use feed::Protocol;
use follow::Follower;
use haypile_cluster::cli::ClusterArgs;
use side::haypile::Haypile;
use side::primary::Request;
use side::redis::Redis;
use side::{Role, Side};
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How often the lag is measured, and from when on it is printed.
const MEASURE_EVERY: Duration = Duration::from_secs(60);
const LAG_SHOWN: Duration = Duration::from_secs(5);

const ANSWER_WAIT: Duration = Duration::from_secs(30);

/// The options of the command line.
#[derive(Clone, Copy, Default)]
pub struct Choices {
    pub replace: bool,
    pub finish: bool,
    pub skip_unsupported: bool,
    pub trust_events: bool,
}

/// Whether a Redis refuses to be replicated. A master that knows the option FAILOVER rejects it, and an older one the number
/// of arguments, so none begins to save.
pub fn forbids_psync(server: &Server) -> Result<bool, String> {
    match server.ask_once(ANSWER_WAIT, &["PSYNC", "?", "0", "FAILOVER"]) {
        Err(Failure::Refused(why)) => Ok(forbids_command(&why)),
        Err(Failure::Lost(error)) => Err(format!("{server}: {error}")),
        Ok(_) => Ok(false),
    }
}

/// Imports a Redis, or the Redis Cluster of which it is a node, into a cluster.
pub fn into_cluster(
    server: Server,
    by_events: bool,
    of: &ClusterArgs,
    choices: Choices,
) -> Result<ExitCode, String> {
    import(server, by_events, Box::new(Haypile::open(of, Role::Target)?), choices)
}

/// As `into_cluster`, into a node, and always by events: where PSYNC is allowed, the node can replicate by itself.
pub fn into_node(server: Server, node: &Server, choices: Choices) -> Result<ExitCode, String> {
    import(server, true, Box::new(Haypile::open_node(node)?), choices)
}

fn import(
    server: Server,
    by_events: bool,
    mut target: Box<dyn Side>,
    choices: Choices,
) -> Result<ExitCode, String> {
    let protocol = if by_events { Protocol::Events } else { Protocol::Redis };
    let mut source = Redis::open(server.clone(), Role::Source, protocol)?;
    if by_events {
        // Only the operator knows whether the clients have stopped, or merely have nothing to write for a moment.
        if choices.finish {
            return Err(format!(
                "{server} cannot be paused without PSYNC, so leave out --finish: stop its clients, and then type finish"
            ));
        }
        try_events(&mut source)?;
        println!(
            "{server} is followed without PSYNC, by its keyspace events: notify-keyspace-events must be KEA there"
        );
    }
    // While the address and the fingerprint are the same, the source has lost no keys.
    let marker = Marker::new(Some(format!("{server} {:016x}", source.fingerprint())));
    for index in source.search_indexes()? {
        if !choices.skip_unsupported {
            return Err(format!(
                "haypile does not support the search index {index}: {SKIP_OPTION} leaves it out"
            ));
        }
        println!("left out: search index {index}");
    }
    if choices.replace && !choices.skip_unsupported && !claim::random_keys(&mut *target)?.is_empty() {
        println!("checking the types of all keys, before anything is dropped");
        let known = [&TYPES[..], &MODULE_TYPES.map(|(kind, _)| kind)].concat();
        if let Some(key) = key_of_other_type(&mut source, &known)? {
            return Err(format!(
                "haypile does not support {key}: {SKIP_OPTION} leaves it out. Nothing was dropped"
            ));
        }
    }
    run(Box::new(source), target, marker, choices)
}

/// Fails before the target is changed, if the source refuses what is needed of it.
fn try_events(source: &mut dyn Side) -> Result<(), String> {
    for primary in source.primaries() {
        feed::events::try_subscription(&primary.server)?;
        for words in [&["SCAN", "0"], &["DUMP", "haypile:probe"], &["PTTL", "haypile:probe"]] {
            if let Some(why) = primary.ask(0, words).err().filter(|why| forbids_command(why)) {
                return Err(format!("{} is needed, but {why}", words[0]));
            }
        }
    }
    Ok(())
}

const TYPES: [&str; 7] = ["none", "string", "list", "set", "zset", "hash", "stream"];
/// Each with a command that shows whether a server has the module.
const MODULE_TYPES: [(&str, &str); 2] = [("ReJSON-RL", "JSON.TYPE"), ("MBbloom--", "BF.CARD")];

/// Describes a key that would end the migration.
fn key_of_other_type(source: &mut dyn Side, known: &[&str]) -> Result<Option<String>, String> {
    for (address, db) in source.databases() {
        let mut cursor = b"0".to_vec();
        loop {
            let (next, keys) =
                parse_scan(&source.ask_at(&address, db, &[b"SCAN", &cursor, b"COUNT", b"1000"])?)?;
            let names: Vec<DbKey> = keys.into_iter().map(|key| DbKey { db, key }).collect();
            let requests: Vec<_> =
                names.iter().map(|name| Request::new(name, &[&b"TYPE"[..], &name.key])).collect();
            for (name, answer) in names.iter().zip(source.ask(&requests)) {
                let kind = answer.map_err(|why| format!("key {name}: {why}"))?.replies[0].text();
                if !known.contains(&&*kind) {
                    return Ok(Some(format!("key {name} of type {kind}")));
                }
            }
            if next == b"0" {
                break;
            }
            cursor = next;
        }
    }
    Ok(None)
}

/// Exports to `server`, or to the Redis Cluster of which it is a node.
pub fn export(of: &ClusterArgs, server: Server, choices: Choices) -> Result<ExitCode, String> {
    let (mut source, mut target) =
        (Haypile::open(of, Role::Source)?, Redis::open(server, Role::Target, Protocol::Redis)?);
    if choices.replace && !claim::random_keys(&mut target)?.is_empty() {
        // Without arguments, the command only answers an error.
        let mut has =
            |command| !target.primaries()[0].ask(0, &[command]).is_err_and(|why| lacks_command(&why));
        let modules: Vec<_> = MODULE_TYPES.into_iter().filter(|of| has(of.1)).map(|(kind, _)| kind).collect();
        if modules.len() < MODULE_TYPES.len() {
            println!("checking the types of all keys, before anything is dropped");
            if let Some(key) = key_of_other_type(&mut source, &[&TYPES[..], &modules].concat())? {
                return Err(format!("{} lacks the module for {key}. Nothing was dropped", target.name()));
            }
        }
    }
    run(Box::new(source), Box::new(target), Marker::new(None), choices)
}

fn run(
    mut source: Box<dyn Side>,
    mut target: Box<dyn Side>,
    mut marker: Marker,
    choices: Choices,
) -> Result<ExitCode, String> {
    marker.claim(&mut *source, &mut *target, choices.replace)?;
    let (from, to) = (source.name(), target.name());
    let copier = Copier::new(source, target, &marker, choices.skip_unsupported);
    match follow(&mut Follower::new(copier, marker)?, choices) {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(Ended::Stopped) => {
            println!("ended. Nothing has changed in {from}, and {to} follows it no longer");
            Ok(ExitCode::FAILURE)
        }
        Err(ended) => Err(ended.into()),
    }
}

/// Returns when the clients can switch.
fn follow(
    follower: &mut Follower,
    Choices { finish: finishes, trust_events, .. }: Choices,
) -> Result<(), Ended> {
    let (typed, mut announced, to) = (typed(), None, follower.copier.target.name());
    let (reads_events, mut verified) = (follower.reads_events(), None);
    let hint = match (finishes, reads_events) {
        (true, _) => "",
        (false, false) => ". Type finish to move the service there",
        (false, true) => ". To move the service there, stop the clients that write, and type finish",
    };
    loop {
        let lag = match follower.settle() {
            Err(Ended::Lost(why)) if !finishes => {
                println!("it cannot finish: {why}");
                continue;
            }
            settled => settled?,
        };
        if announced.replace(follower.disruptions()) != Some(follower.disruptions()) {
            println!("everything is in {to}, and new writes follow{hint}");
        }
        if lag > LAG_SHOWN {
            println!("{to} is up to {} seconds behind", lag.as_secs());
        }
        if finishes || typed.swap(false, Ordering::Relaxed) {
            let done = match reads_events {
                true => quiet_cutover::finish(follower, trust_events, &mut verified),
                false => cutover::finish(follower),
            };
            if has_finished(done, finishes)? {
                return Ok(());
            }
        }
        let due = Instant::now() + MEASURE_EVERY;
        while announced == Some(follower.disruptions())
            && !typed.load(Ordering::Relaxed)
            && Instant::now() < due
        {
            follower.step()?;
        }
    }
}
