//! The start of an import: checks the sources, and empties the cluster of what an earlier attempt has left.

use super::{Options, functions, trial};
use crate::tools::migrate::claimed::Claimed;
use crate::tools::migrate::marker::{self, IMPORT, Marker};
use crate::tools::migrate::source::redis::client::{Info, RedisSource};
use crate::tools::migrate::source::redis::codis;
use crate::tools::migrate::target::by_key::KeyRouter;
use dial::access::Server;
use dial::client::Reply;
use dial::refusal::Refusal;
use haypile_cluster::view::{Now, View};
use haypile_replication::from_redis::rdb::readable;
use std::collections::HashMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long FLUSHDB is retried, which fails while the cluster elects a primary.
const EMPTY_WAIT: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_secs(1);

pub struct Begun {
    pub view: View,
    pub nodes: Vec<Server>,
    pub sources: Vec<RedisSource>,
    /// How many keys each source has.
    pub keys: Vec<u64>,
    pub marker: Marker,
}

pub fn begin(options: &Options) -> Result<Begun, String> {
    let view = View::open(&options.of)?;
    let Now { nodes, tables, .. } = view.now()?;
    let addresses = match &options.codis {
        Some(dashboard) => codis::primaries(dashboard)?.0,
        None => options.from.clone(),
    };
    let mut router = KeyRouter::new(&nodes.clone().into());
    let (mut sources, mut keys, mut runs) = (Vec::new(), Vec::new(), HashMap::new());
    let mut dbs = Vec::new();
    for address in &addresses {
        let mut source =
            RedisSource::new(options.of.access.elsewhere(address, options.source_password.clone())?);
        let info = source.info().map_err(|why| format!("{}: {why}", source.server))?;
        let name = source.server.to_string();
        check(&info).map_err(|why| format!("{name} {why}"))?;
        let marked = source.ask(&[b"EXISTS", marker::EXPORT.as_bytes()]);
        if marked.map_err(|why| format!("{name}: {why}"))?.number() > 0 {
            return Err(marker::unfinished(&name, marker::EXPORT));
        }
        for db in info.databases().into_keys().filter(|db| !tables.contains(db)) {
            // The first command in a database adds its table.
            let added = router.ask(db, &[b"EXISTS", IMPORT.as_bytes()]);
            added.map_err(|why| format!("{name} has keys in database {db}, and the cluster says: {why}"))?;
        }
        if let Some(other) = runs.insert(info.field("run_id").to_owned(), name.clone()) {
            return Err(format!("{other} and {name} are the same server"));
        }
        dbs.extend(info.databases().into_keys());
        keys.push(info.databases().values().sum());
        sources.push(source);
    }
    functions::examine(&mut sources, &mut router, options.replace);
    let mut from: Vec<String> = sources.iter().map(|source| source.server.to_string()).collect();
    from.sort_unstable();
    let mut marker = Marker::new(Some(from.join(" ")));
    marker.claimed = Claimed::new(dbs);
    match found_keys(&mut router, &tables, &marker)? {
        Found::Nothing => {}
        Found::Own(dbs) => {
            // It names the earlier attempt's tables until they are empty.
            let mut marker = marker.clone();
            marker.claimed = Claimed::new(dbs.clone());
            if !replace_marker(&mut router, &marker)? && !options.replace {
                return Err("another program has just finished the same import".into());
            }
            println!("beginning anew what was begun before");
            // Let the commands finish that the other import has already sent.
            sleep(PAUSE);
            empty(&mut router, &dbs)?;
        }
        Found::Others(what) if !options.replace => {
            return Err(format!("the cluster has {what}: --replace drops them in all tables"));
        }
        Found::Others(_) => {
            for RedisSource { server, .. } in &sources {
                println!("reading a snapshot of {server} on trial, before anything is dropped");
                let read = trial::read_snapshot(server, options.skip_unsupported);
                read.map_err(|why| format!("{server}: {why}. Nothing was dropped"))?;
            }
            println!("dropping what is in the cluster");
            replace_marker(&mut router, &marker)?;
            empty(&mut router, &tables)?;
        }
    }
    router.ask(0, &[b"SET", IMPORT.as_bytes(), marker.text().as_bytes()])?;
    Ok(Begun { view, nodes, sources, keys, marker })
}

/// Replaces the marker of another import, which then cannot finish. False if that import has just finished.
fn replace_marker(router: &mut KeyRouter, marker: &Marker) -> Result<bool, String> {
    match router.ask(0, &[b"SET", IMPORT.as_bytes(), marker.text().as_bytes(), b"XX"]) {
        // The cluster must be emptied anyway, which frees space.
        Err(why) if matches!(Refusal::of(&why), Refusal::DiskFull | Refusal::Oom) => Ok(true),
        said => Ok(said?.text() == "OK"),
    }
}

/// Whether a server can be a source.
fn check(info: &Info) -> Result<(), String> {
    let field = |name| info.field(name);
    if !field("haypile_version").is_empty() {
        return Err(
            "is a node of haypile, and perhaps of this cluster: only Redis and Valkey are moved".into()
        );
    }
    if !field("pika_version").is_empty() {
        return Err("is a Pika: name it with --pika, and its dump with --dump".into());
    }
    if info.is_redis_cluster() {
        return Err("is of a Redis Cluster: name only one of its nodes, and no other server".into());
    }
    if field("role") != "master" {
        return Err(format!(
            "is a replica: name its primary, {}:{}",
            field("master_host"),
            field("master_port")
        ));
    }
    Ok(())
}

/// The keys that the cluster has at the start.
enum Found {
    Nothing,
    /// Only those of an earlier attempt of the same import, which has claimed these tables.
    Own(Vec<u32>),
    /// With words that name them.
    Others(String),
}

fn found_keys(router: &mut KeyRouter, tables: &[u32], marker: &Marker) -> Result<Found, String> {
    let before = router.ask(0, &[b"GET", IMPORT.as_bytes()])?.text();
    let (from, claimed) = Marker::parse(&before);
    if let Some(other) = from.filter(|_| from != marker.from.as_deref()) {
        return Ok(Found::Others(format!("keys of another import, from {other}")));
    }
    let is_own = |db: &u32| from.is_some() && claimed.has(*db);
    let (own, others): (Vec<u32>, Vec<u32>) = tables.iter().copied().partition(is_own);
    for db in others {
        if let Reply::Text(key) = router.ask(db, &[b"RANDOMKEY"])? {
            return Ok(Found::Others(format!("keys, such as \"{}\" in table {db}", readable(&key))));
        }
    }
    Ok(if own.is_empty() { Found::Nothing } else { Found::Own(own) })
}

/// FLUSHALL would also empty a table that has been added since these were checked. The marker's table comes last, so
/// that the command can be repeated if it dies here.
fn empty(router: &mut KeyRouter, tables: &[u32]) -> Result<(), String> {
    let until = Instant::now() + EMPTY_WAIT;
    for db in tables.iter().rev() {
        while let Err(why) = router.ask(*db, &[b"FLUSHDB"]) {
            if Instant::now() > until {
                return Err(format!("emptying table {db}: {why}"));
            }
            sleep(PAUSE);
        }
    }
    Ok(())
}
